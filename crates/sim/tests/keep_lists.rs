//! A denial keeps what the denying node holds, and nothing that a thief signs.

use std::collections::BTreeMap;

use bytes::Bytes;
use knhk_mesh_core::admission::{Denial, ListRoot, Pass};
use knhk_mesh_core::config::Config;
use knhk_mesh_core::crdt::Op;
use knhk_mesh_core::identity::{Incarnation, Keypair, Scope, Signer as _};
use knhk_mesh_core::messages::{Lane, Message};
use knhk_mesh_core::time::WallMs;
use knhk_mesh_sim::World;

use crate::common::{Author, agree_within, key, ms, neighbour, seconds, set, settled, shown};

const SECRET: [u8; 32] = [7; 32];

/// The registers that node `i` shows.
fn view(world: &World, i: usize) -> BTreeMap<String, String> {
    let mut view = BTreeMap::new();
    for (key, _) in world.node(i).store(Scope::Mesh).keys(b"") {
        if let Some(value) = shown(world, i, &key.to_string()) {
            view.insert(key.to_string(), value);
        }
    }
    view
}

fn give(world: &mut World, to: usize, message: &Bytes) {
    world.inject(neighbour(world, to), to, Lane::Bulk, message);
}

/// What a thief signs with the key of `laptop`, which has written `a` and `b` in its start 5.
fn forgeries(world: &World, laptop: &Author, kind: u64) -> Vec<Bytes> {
    let long_ago = WallMs(world.clock().wall.0 - 60_000);
    let mut thief = Author { key: Keypair::from_secret(&SECRET), chain: laptop.chain.clone() };
    match kind {
        // The next frames, into the slots of honest records.
        0 => {}
        // An earlier start.
        1 => thief = Author::new(&SECRET, 4),
        // The numbers of the honest frames, which proves a fork.
        2 => thief = Author::new(&SECRET, 5),
        // A floor that voids all honest records.
        _ => {
            thief = Author::new(&SECRET, 6);
            thief.chain.floor = (Incarnation(6), Default::default());
        }
    }

    let mut frames = Vec::new();
    for (slot, k) in [(16, "a"), (17, "other"), (30, "new")] {
        let record = Author::record(slot, k, "by the thief", long_ago);
        frames.push(thief.frame(world, &[record]).bytes().clone());
    }
    frames
}

#[test]
fn all_nodes_show_what_the_denying_one_held_whatever_a_thief_has_given_to_others() {
    for kind in 0..4 {
        let mut world = settled(5, Config::default(), kind);
        let mut laptop = Author::new(&SECRET, 5);
        for (slot, k) in [(16, "a"), (17, "b")] {
            let frame = laptop.set(&world, slot, k, "honest");
            give(&mut world, 0, &frame);
        }
        agree_within(&mut world, seconds(60));
        let honest = view(&world, 0);
        assert_eq!(honest.len(), 2);

        // Node 3 takes the forgeries, and is offline during the denial.
        world.split(2);
        let forged = forgeries(&world, &laptop, kind);
        for frame in &forged {
            give(&mut world, 3, frame);
        }
        world.run_for(seconds(20));
        assert_ne!(view(&world, 3), honest, "kind {kind}");
        world.kill(3);

        assert!(world.deny_keeping(0, laptop.key.node_id()));
        assert!(!world.deny_keeping(0, laptop.key.node_id()));
        world.heal(2);
        world.run_for(seconds(30));
        world.restart(3, true, &[0, 4]);
        world.kill(1);
        world.restart(1, true, &[0]);
        assert_eq!(view(&world, 1), honest, "kind {kind}, from the disk");
        world.add();
        world.run_for(seconds(30));

        for frame in &forged {
            give(&mut world, 0, frame);
        }
        agree_within(&mut world, seconds(120));
        for i in 0..world.len() {
            assert_eq!(view(&world, i), honest, "kind {kind}, node {i}");
        }
    }
}

#[test]
fn a_list_of_several_parts_keeps_every_record_and_none_is_missing_meanwhile() {
    let mut world = settled(4, Config::default(), 1);
    for number in 0..2_100 {
        world.write(3, &set(&format!("k{number}"), "v"));
        world.run_for(ms(150));
    }
    agree_within(&mut world, seconds(60));
    world.kill(3);

    assert!(world.deny_keeping(0, world.id(3)));
    let denial = world.node(0).denial_of(&world.id(3)).unwrap();
    assert!(denial.list_root().unwrap().parts > 1);
    for _ in 0..50 {
        world.run_for(ms(10));
        assert_eq!(view(&world, 1).len(), 2_100);
    }

    let later = world.add();
    world.run_for(seconds(30));
    agree_within(&mut world, seconds(120));
    assert_eq!(view(&world, later).len(), 2_100);
    assert!(world.node(later).is_denied(&world.id(3)));
    assert_eq!(world.node(later).registry().members(), 4);
}

#[test]
fn a_later_freeze_undoes_what_was_kept_and_a_denial_after_it_deletes_that() {
    let mut world = settled(4, Config::default(), 2);
    let (laptop, all) = (world.id(3), 0..3);
    world.write(0, &set("replaced", "good"));
    world.write(0, &set("deleted", "good"));
    agree_within(&mut world, seconds(60));
    let before = view(&world, 0);

    world.write(3, &set("replaced", "bad"));
    world.write(3, &Op::Delete { key: key("deleted") });
    world.run_for(seconds(1));
    agree_within(&mut world, seconds(60));
    let kept = view(&world, 0);
    assert_eq!(kept, BTreeMap::from([("replaced".into(), "bad".into())]));
    world.kill(3);
    assert!(world.deny_keeping(0, laptop));

    for (is_frozen, expected) in [(true, &before), (false, &kept), (true, &before)] {
        world.run_for(seconds(5));
        world.freeze(1, laptop, is_frozen);
        agree_within(&mut world, seconds(60));
        assert!(all.clone().all(|i| view(&world, i) == *expected), "frozen: {is_frozen}");
    }

    assert!(world.deny_keeping(2, laptop));
    agree_within(&mut world, seconds(60));
    world.kill(1);
    world.restart(1, true, &[0]);
    for i in all {
        assert_eq!(world.node(i).store(Scope::Mesh).entries_by(&laptop), [0; 0]);
        assert_eq!(view(&world, i), before);
    }
}

#[test]
fn a_node_that_reads_no_keep_lists_gets_no_link_once_there_is_one() {
    let mut world = settled(3, Config::default(), 4);
    let (laptop, runner) = (world.id(2), Keypair::from_secret(&SECRET).node_id());
    assert_eq!(world.node(1).outdated_version(&runner), None);

    world.kill(2);
    assert!(world.deny_keeping(0, laptop));
    agree_within(&mut world, seconds(60));
    assert_eq!(world.node(1).outdated_version(&runner), Some(0));
    assert_eq!(world.node(1).outdated_version(&laptop), None);
}

#[test]
fn a_list_that_an_admin_has_dated_in_the_future_is_refused() {
    let mut world = settled(3, Config::default(), 5);
    let (admin, mesh) = (Keypair::from_secret(&SECRET), world.node(0).settings().mesh);
    let pass = Pass::for_admin(world.operator(), None, &mesh, admin.node_id());
    let (node, now) = (world.id(2), world.clock().wall);
    let plain = Denial::by_admin(&admin, pass, &mesh, node, Denial::FOR_EVER, now);

    for (at, is_taken) in [(WallMs(u64::MAX), false), (now, true)] {
        let denial = plain.with_list(&admin, &mesh, ListRoot { hash: [1; 32], parts: 2 }, at);
        world.inject(0, 1, Lane::Bulk, &Message::Denial(denial).encode());
        assert_eq!(world.node(1).is_denied(&node), is_taken);
    }
}

#[test]
fn of_two_denials_during_a_partition_one_decides_for_all_nodes() {
    let mut world = settled(4, Config::default(), 3);
    let mut laptop = Author::new(&SECRET, 5);
    let both = laptop.set(&world, 16, "both", "v");
    give(&mut world, 0, &both);
    agree_within(&mut world, seconds(60));

    world.split(2);
    for (to, slot, k) in [(0, 17, "first"), (2, 18, "second")] {
        let frame = laptop.set(&world, slot, k, "v");
        give(&mut world, to, &frame);
        assert!(world.deny_keeping(to, laptop.key.node_id()));
        world.run_for(seconds(5));
    }
    world.heal(2);
    agree_within(&mut world, seconds(120));
    for i in 0..4 {
        assert_eq!(Vec::from_iter(view(&world, i).into_keys()), ["both", "second"]);
    }
}
