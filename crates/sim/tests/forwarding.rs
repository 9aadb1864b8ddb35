//! A node stores and forwards records of kinds that it does not know: they reach nodes that do.

use crate::common::{agree_within, seconds};
use knhk_mesh_core::config::Config;
use knhk_mesh_core::frame::{Chain, Job, Kind, RecordHead, Slot, Unverified, sign_frame, verify};
use knhk_mesh_core::identity::{Incarnation, Keypair, Scope, ScopeId, Signer as _};
use knhk_mesh_core::messages::Lane;
use knhk_mesh_core::time::Hlc;
use knhk_mesh_sim::{Network, World};

/// With `overwritten`, one record of the frame is replaced on the way, so the others travel with
/// Merkle proofs.
fn crosses_three_nodes(overwritten: bool) {
    let config = Config { chosen_links: 1, fanout: 1, ..Config::default() };
    let mut world = World::new(3, config, Network::default(), 1);
    world.split(2);
    world.run_for(seconds(5));
    let author = Keypair::from_secret(&[9; 32]);
    let wall = world.clock().wall;
    let settings = std::sync::Arc::clone(world.node(0).settings());
    let unknown = |slot, payload: &[u8]| {
        let trace = Some([7; 24]);
        let head = RecordHead::new(Slot(slot), Kind(200), Hlc::at(wall));
        RecordHead { trace, ephemeral: true, ..head }.encode(payload)
    };
    let records: Vec<_> = (0..4).map(|i| unknown(20 + i, b"of a later version")).collect();
    let mut chain = Chain::start(ScopeId::MESH, Incarnation(1), Default::default());
    let frame = sign_frame(&mut chain, &records, &settings.mesh, &author);
    world.inject(1, 0, Lane::Delta, frame.bytes());
    if overwritten {
        let newer = sign_frame(&mut chain, &[unknown(21, b"newer")], &settings.mesh, &author);
        world.inject(1, 0, Lane::Delta, newer.bytes());
    }
    // A is gone before B and C meet.
    world.run_for(seconds(5));
    world.kill(0);
    world.heal(0);
    world.dial(1, 2);
    agree_within(&mut world, seconds(5));

    let id = author.node_id();
    let store = world.node(2).store(Scope::Mesh);
    let last = store.record(&id, Slot(23)).unwrap();
    assert_eq!(
        (last.record.head.kind, last.record.payload),
        (Kind(200), &b"of a later version"[..])
    );
    assert_eq!(last.record.head.trace, Some([7; 24]));
    let sent_on = store.export(&store.entries_by(&id), usize::MAX).messages;
    assert!(!sent_on.is_empty());
    for bytes in &sent_on {
        let message = Unverified::read(bytes).unwrap();
        assert!(verify(Job::new(message, settings.mesh)).is_ok());
    }
}

#[test]
fn records_of_unknown_kinds_cross_three_nodes_whole() {
    crosses_three_nodes(false);
}

#[test]
fn records_of_unknown_kinds_cross_three_nodes_as_proofs() {
    crosses_three_nodes(true);
}
