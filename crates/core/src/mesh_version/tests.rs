//! The rules of the mesh version, without a node.

use super::*;
use crate::presence::tests::Mesh;

const JOINED: Joining = Joining { was_confirmed: true, has_joined: true, is_healthy: true };

/// The version of a node that reads version 9, beside members that read `protocols`.
fn version_beside(protocols: &[u8], joining: Joining) -> u8 {
    let mut mesh = Mesh::new();
    for (secret, protocol) in (2..).zip(protocols) {
        let mut announced = Announced::new(1);
        announced.protocol = *protocol;
        mesh.add(secret, &announced);
    }

    let mut version = MeshVersion::new();
    version.check(&Context { newest: 9, roster: mesh.roster(), joining }, Time::ZERO);
    version.current()
}

#[test]
fn the_mesh_moves_to_the_highest_version_that_all_members_read() {
    assert_eq!(version_beside(&[9, 9], JOINED), 9);
    assert_eq!(version_beside(&[9, 8], JOINED), 8);
    assert_eq!(version_beside(&[9, 7], JOINED), 7);
    assert_eq!(version_beside(&[], JOINED), 9);
}

#[test]
fn old_member_records_keep_no_mesh_below_the_oldest_version() {
    for protocol in 1..OLDEST_PROTOCOL_VERSION {
        assert_eq!(version_beside(&[9, protocol], JOINED), OLDEST_PROTOCOL_VERSION);
    }
}

#[test]
fn a_node_that_may_not_know_all_members_keeps_its_version() {
    assert_eq!(version_beside(&[9, 9], Joining { has_joined: false, ..JOINED }), 7);
    assert_eq!(version_beside(&[9, 9], Joining { is_healthy: false, ..JOINED }), 7);
}
