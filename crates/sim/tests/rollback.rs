//! Nodes whose disks go back in time, and which first meet a member that was offline meanwhile.

use std::collections::BTreeMap;

use bytes::Bytes;
use knhk_mesh_core::config::{Admission, Config};
use knhk_mesh_core::crdt::Op;
use knhk_mesh_core::identity::Scope;
use knhk_mesh_core::mail::State;
use knhk_mesh_core::node::{Phase, Tuning};
use knhk_mesh_sim::World;

use crate::common::{agree_within, incr, key, seconds, set, settled, shown, status};

const AUTHOR: usize = 0;
const HOLDER: usize = 1;
const STALE: usize = 2;

/// A mesh whose stale member is offline, and the disk of the author.
fn with_backup(nodes: usize) -> (World, BTreeMap<Bytes, Bytes>) {
    let config = Config { admission: Admission::Passes, has_disk: true, ..Config::default() };
    let mut world = settled(nodes, config, 1);
    world.run_for(seconds(3));
    assert_eq!(world.node(AUTHOR).mesh_version(), knhk_mesh_core::PROTOCOL_VERSION);

    (STALE..nodes).for_each(|node| world.kill(node));
    let backup = world.disk(AUTHOR);
    (world, backup)
}

/// Restores the author beside the stale member, while the holder is offline.
fn restore(world: &mut World, backup: BTreeMap<Bytes, Bytes>) {
    world.run_for(seconds(2));
    world.kill(AUTHOR);
    world.kill(HOLDER);
    world.restart(STALE, true, &[]);
    world.restart_from(AUTHOR, backup, &[STALE]);
    let is_ready = |world: &mut World| status(world, AUTHOR).phase == Phase::Ready;
    assert!(world.run_until(world.now() + seconds(30), is_ready));
}

fn use_slots(world: &mut World, slots_per_pool: u32) {
    world.node_mut(AUTHOR).set_tuning(Tuning { slots_per_pool, ..Tuning::default() });
}

fn write_all(world: &mut World, ops: &[Op]) {
    for op in ops {
        let id = world.write(AUTHOR, op);
        world.run_for(seconds(2));
        assert!(matches!(world.outcome(AUTHOR, id), Some(Ok(_))), "{op:?}");
    }
}

#[test]
fn values_counts_and_retirements_stay_although_the_author_never_returns() {
    let (mut world, backup) = with_backup(5);
    let [first, second] = [3, 4].map(|node| world.id(node));
    use_slots(&mut world, 4);
    write_all(&mut world, &[set("old", "kept"), incr("sold", 100)]);
    world.retire(AUTHOR, first, true).unwrap();

    restore(&mut world, backup);
    use_slots(&mut world, 4);
    world.retire(AUTHOR, second, true).unwrap();
    write_all(&mut world, &[incr("sold", 1), set("new", "kept")]);
    world.kill(AUTHOR);

    for _ in 0..2 {
        world.restart(HOLDER, true, &[STALE]);
        agree_within(&mut world, seconds(10));
        for node in [HOLDER, STALE] {
            assert!(shown(&world, node, "old").is_some() && shown(&world, node, "new").is_some());
            let store = world.node(node).store(Scope::Mesh);
            assert_eq!(store.counter(&key("sold"), world.clock().wall), Some(101));
            assert!(world.node(node).is_retired(&first) && world.node(node).is_retired(&second));
        }
        world.kill(HOLDER);
    }
}

#[test]
fn peers_return_what_a_full_node_replaces_unseen_and_a_lost_share_is_reported() {
    let (mut world, backup) = with_backup(3);
    use_slots(&mut world, 1);
    write_all(&mut world, &[set("old", "kept"), incr("sold", 1)]);

    restore(&mut world, backup);
    use_slots(&mut world, 1);
    let [delete_a, delete_b] = ["a", "b"].map(|name| Op::Delete { key: key(name) });
    write_all(&mut world, &[set("a", "1"), set("b", "2"), delete_a, delete_b]);
    write_all(&mut world, &[set("c", "3"), set("d", "4")]);

    world.restart(HOLDER, true, &[AUTHOR]);
    world.run_for(seconds(5));
    agree_within(&mut world, seconds(10));
    let values = ["old", "a", "b", "c", "d"].map(|name| shown(&world, HOLDER, name).is_some());
    assert_eq!(values, [true, false, false, true, true]);
    assert_eq!(world.node(AUTHOR).rollback().unwrap().lost_keys, ["sold"]);
}

#[test]
fn forgotten_increments_of_a_share_that_a_full_node_folds_are_reported() {
    let (mut world, _) = with_backup(3);
    use_slots(&mut world, 1);
    write_all(&mut world, &[incr("sold", 1)]);
    world.kill(AUTHOR);
    world.restart(AUTHOR, true, &[HOLDER]);
    use_slots(&mut world, 1);
    world.run_for(seconds(10));
    write_all(&mut world, &[incr("sold", 10)]);
    let backup = world.disk(AUTHOR);
    write_all(&mut world, &[incr("sold", 100)]);

    restore(&mut world, backup);
    use_slots(&mut world, 1);
    write_all(&mut world, &[incr("sold", 1_000)]);
    world.restart(HOLDER, true, &[AUTHOR]);
    world.run_for(seconds(5));
    agree_within(&mut world, seconds(10));

    let store = world.node(HOLDER).store(Scope::Mesh);
    assert_eq!(store.counter(&key("sold"), world.clock().wall), Some(1_011));
    assert_eq!(world.node(AUTHOR).rollback().unwrap().lost_keys, ["sold"]);
}

#[test]
fn the_increment_of_a_full_node_spares_the_other_record_in_the_slot_of_its_share() {
    let (mut world, backup) = with_backup(3);
    use_slots(&mut world, 1);
    write_all(&mut world, &[set("old", "kept")]);

    restore(&mut world, backup);
    use_slots(&mut world, 1);
    write_all(&mut world, &[incr("sold", 1), set("new", "kept")]);
    world.restart(HOLDER, true, &[AUTHOR]);
    agree_within(&mut world, seconds(10));

    world.kill(AUTHOR);
    world.restart(AUTHOR, true, &[HOLDER]);
    use_slots(&mut world, 1);
    world.run_for(seconds(10));
    world.write(AUTHOR, &incr("sold", 1));
    agree_within(&mut world, seconds(10));
    assert!(shown(&world, HOLDER, "old").is_some() && shown(&world, HOLDER, "new").is_some());
}

#[test]
fn messages_that_their_receiver_has_lost_arrive_again() {
    let (mut world, backup) = with_backup(3);
    let states =
        |world: &World| Vec::from_iter(world.node(HOLDER).outbox().sent().map(|sent| sent.state));
    world.send_mail(HOLDER, world.id(AUTHOR), "lost");
    world.run_for(seconds(1));
    assert_eq!(states(&world), [State::Delivered]);

    world.kill(AUTHOR);
    world.restart_from(AUTHOR, backup, &[HOLDER]);
    world.run_for(seconds(20));
    assert_eq!(world.node(AUTHOR).inbox().count(""), 1);

    for _ in 0..3 {
        world.send_mail(HOLDER, world.id(AUTHOR), "later");
        world.run_for(seconds(1));
    }
    assert_eq!(states(&world), [State::Delivered; 4]);
    assert_eq!(world.node(AUTHOR).inbox().count(""), 4);
}
