//! The rules of the mesh version, without a node.

use super::*;
use crate::presence::tests::Mesh;

const JOINED: Joining = Joining { was_confirmed: true, has_joined: true, is_healthy: true };

/// The version of a node that reads version 7, beside members that read `protocols`.
fn version_beside(protocols: &[u8], joining: Joining) -> u8 {
    let mut mesh = Mesh::new();
    for (secret, protocol) in (2..).zip(protocols) {
        let mut announced = Announced::new(1);
        announced.protocol = *protocol;
        mesh.add(secret, &announced);
    }

    let mut version = MeshVersion::new();
    version.check(&Context { newest: 7, roster: mesh.roster(), joining }, Time::ZERO);
    version.current()
}

#[test]
fn the_mesh_moves_to_the_highest_version_that_all_members_read() {
    assert_eq!(version_beside(&[7, 7], JOINED), 7);
    assert_eq!(version_beside(&[7, 5], JOINED), 5);
    assert_eq!(version_beside(&[], JOINED), 7);
}

#[test]
fn a_node_that_may_not_know_all_members_keeps_its_version() {
    assert_eq!(version_beside(&[7, 7], Joining { has_joined: false, ..JOINED }), 1);
    assert_eq!(version_beside(&[7, 7], Joining { is_healthy: false, ..JOINED }), 1);
}
