//! The quota of one author: freed slots are reused, reuse brings back no deleted value, and the
//! limits are the same at every node.

use core::time::Duration;

use crate::common::{
    Author, agree_within, key, neighbour, seconds, set, settled, shown, sized, status,
};
use knhk_mesh_core::config::{Admission, Config, Detect};
use knhk_mesh_core::crdt::{Op, ValueKind};
use knhk_mesh_core::error::{Refused, WriteError};
use knhk_mesh_core::frame::Slot;
use knhk_mesh_core::identity::Scope;
use knhk_mesh_core::messages::Lane;
use knhk_mesh_core::node::{Phase, RETENTION};
use knhk_mesh_sim::World;

fn delete(k: &str) -> Op {
    Op::Delete { key: key(k) }
}

fn of_length(k: &str, len: usize) -> Op {
    Op::Set { key: key(k), value: vec![7; len].into(), ttl: None }
}

/// The number of records of node `of` at node `at`.
fn records(world: &World, of: usize, at: usize) -> usize {
    world.node(at).store(Scope::Mesh).entries_by(&world.id(of)).len()
}

/// Asserts that node `i` has written everything since the last call.
fn assert_written(world: &mut World, i: usize) {
    for (_, outcome) in world.take_outcomes(i) {
        outcome.unwrap();
    }
}

fn slot_of(world: &World, i: usize, k: &str) -> Slot {
    let live = world.node(i).store(Scope::Mesh);
    let live = live.live_records(ValueKind::Lww, k.as_bytes());
    live.iter().find(|live| live.author == world.id(i)).unwrap().record.head.slot
}

#[test]
fn twenty_thousand_deleted_keys_take_the_room_of_a_few() {
    let mut world = settled(2, Config::default(), 1);
    let value = "v".repeat(1_000);
    for n in 0..20_000 {
        let k = format!("key-{n}");
        world.write(0, &set(&k, &value));
        world.write(0, &delete(&k));
        if n % 20 == 19 {
            world.run_for(Duration::from_millis(20));
        }
    }
    world.run_for(seconds(1));
    assert_written(&mut world, 0);
    agree_within(&mut world, seconds(2));
    let held = records(&world, 0, 1);
    assert!(held < 1_200, "{held} records");
}

#[test]
fn twenty_thousand_expired_keys_take_the_room_of_those_that_live_at_a_time() {
    let mut world = settled(2, Config::default(), 2);
    for n in 0..20_000 {
        let brief = Some(seconds(1));
        let value = "brief".into();
        world.write(0, &Op::Set { key: key(&format!("key-{n}")), value, ttl: brief });
        if n % 20 == 19 {
            world.run_for(Duration::from_millis(10));
        }
        // The free slots are still known after a restart.
        if n % 5_000 == 4_999 {
            world.run_for(seconds(1));
            world.kill(0);
            world.restart(0, true, &[1]);
            world.run_for(seconds(1));
        }
    }
    assert_written(&mut world, 0);
    agree_within(&mut world, seconds(2));
    let held = records(&world, 0, 1);
    assert!(held < 4_800, "{held} records");
}

#[test]
fn a_full_node_says_what_holds_its_room_and_one_deletion_makes_room_for_one_key() {
    let mut world = settled(2, Config::default(), 3);
    (0..2).for_each(|i| world.node_mut(i).set_small_room(true));
    world.write(1, &set("of another", "v"));
    for n in 0..Slot::SMALL.len() {
        world.write(0, &set(&format!("key-{n}"), "v"));
        if n % 500 == 499 {
            world.run_for(Duration::from_millis(5));
        }
    }
    for n in 0..Slot::LARGE.len() {
        world.write(0, &of_length(&format!("large-{n}"), 2_000));
    }
    world.run_for(seconds(1));
    assert_written(&mut world, 0);
    let refused = |world: &mut World, op: &Op| {
        let id = world.write(0, op);
        world.run_for(Duration::from_millis(5));
        let outcomes = world.take_outcomes(0).into_iter();
        let error = outcomes.into_iter().find(|(done, _)| *done == id).unwrap().1.unwrap_err();
        assert!(matches!(error, WriteError::QuotaExceeded { .. }), "{error:?}");
        error.to_string()
    };
    let error = refused(&mut world, &set("another", "v"));
    assert!(error.contains("all 16384 slots") && error.contains("1024 bytes"), "{error}");
    let error = refused(&mut world, &of_length("another", 64_000));
    assert!(error.contains("all 256 slots") && error.contains("64000 bytes"), "{error}");
    for n in 0..100 {
        world.write(0, &delete(&format!("key-{n}")));
        world.write(0, &set(&format!("instead-{n}"), "v"));
    }
    world.write(0, &delete("large-7"));
    world.write(0, &of_length("large-instead", 64_000));
    world.run_for(seconds(1));
    assert_written(&mut world, 0);
    refused(&mut world, &set("another", "v"));
    world.write(0, &delete("of another"));
    world.run_for(seconds(1));
    assert_written(&mut world, 0);
    refused(&mut world, &set("of another", "a value gets no spare slot"));
    agree_within(&mut world, seconds(10));
    assert_eq!(shown(&world, 1, "of another"), None);
    assert_eq!(shown(&world, 1, "instead-99").as_deref(), Some("v"));
}

/// Node 1 deletes what node 0 wrote. Its deletions hide the values of node 0, and stay until node 0
/// has given them up.
#[test]
fn deletions_of_the_keys_of_others_come_back_after_seven_days() {
    // Only a node that watches others compares its clock with theirs.
    let config = Config { interval: seconds(10), detect: Detect::Thrifty, ..Config::default() };
    let mut world = settled(2, config, 4);
    for n in 0..10 {
        world.write(0, &set(&format!("task-{n}"), "v"));
    }
    world.run_for(seconds(5));
    for n in 0..10 {
        world.write(1, &delete(&format!("task-{n}")));
    }
    world.run_for(seconds(60));
    world.write(1, &set("soon", "v"));
    world.run_for(seconds(5));
    let tasks: Vec<Slot> = (0..10).map(|n| slot_of(&world, 1, &format!("task-{n}"))).collect();
    assert!(!tasks.contains(&slot_of(&world, 1, "soon")), "this would revive a task");
    let retained = |world: &World| {
        let all = world.node(1).store(Scope::Mesh).live_records(ValueKind::Lww, b"task-0");
        all.iter().any(|live| live.shows(world.clock().wall))
    };
    // A restart does not begin the seven days again.
    world.run_for(seconds(3_600));
    for (ahead, is_retained) in [(RETENTION - seconds(3 * 3_600), true), (RETENTION, false)] {
        (0..2).for_each(|i| world.kill(i));
        (0..2).for_each(|i| world.set_clock_error(i, ahead.as_millis() as i64));
        world.restart(1, true, &[]);
        world.restart(0, true, &[1]);
        world.run_for(seconds(3_700));
        assert_eq!(retained(&world), is_retained);
    }
    world.run_for(seconds(2 * 3_600));
    for n in 0..10 {
        world.write(1, &set(&format!("late-{n}"), "v"));
    }
    world.run_for(seconds(5));
    let late: Vec<Slot> = (0..10).map(|n| slot_of(&world, 1, &format!("late-{n}"))).collect();
    assert!(late.iter().all(|slot| tasks.contains(slot)), "{late:?} and {tasks:?}");
    agree_within(&mut world, seconds(10));
    assert!((0..2).all(|i| (0..10).all(|n| shown(&world, i, &format!("task-{n}")).is_none())));
}

/// Node 2 is away for hours or days with the old state. Meanwhile the slots hold other keys, and
/// their author starts again, once without its disk.
#[test]
fn what_was_deleted_stays_deleted_whoever_comes_back() {
    let mut world = settled(4, Config { interval: seconds(2), ..Config::default() }, 5);
    for n in 0..50 {
        world.write(0, &set(&format!("old-{n}"), "v"));
    }
    world.write(2, &set("shared", "old"));
    agree_within(&mut world, seconds(300));
    world.write(0, &delete("shared"));
    agree_within(&mut world, seconds(300));
    world.kill(2);
    let disk = world.disk(2);
    for round in 0..3 {
        for n in 0..40 {
            world.write(0, &delete(&format!("old-{n}")));
            world.write(0, &set(&format!("new-{round}-{n}"), "v"));
            world.run_for(seconds(2));
        }
        world.kill(0);
        world.restart(0, round != 1, &[1, 3]);
        world.run_for(seconds(sized(2, 24) * 3_600));
    }
    assert_written(&mut world, 0);
    world.restart_from(2, disk, &[0, 1, 3]);
    world.run_for(seconds(600));
    agree_within(&mut world, seconds(600));
    for i in 0..4 {
        assert!((0..40).all(|n| shown(&world, i, &format!("old-{n}")).is_none()), "node {i}");
        assert!((40..50).all(|n| shown(&world, i, &format!("old-{n}")).is_some()), "node {i}");
        assert!((0..40).all(|n| shown(&world, i, &format!("new-2-{n}")).is_some()), "node {i}");
        assert_eq!(shown(&world, i, "shared"), None, "node {i}");
    }
}

/// Writes at node `i` as fast as it accepts writes.
fn write_all(world: &mut World, i: usize, ops: impl IntoIterator<Item = Op>) {
    for (n, op) in ops.into_iter().enumerate() {
        world.write(i, &op);
        if n % 200 == 199 {
            world.run_for(Duration::from_millis(50));
        }
    }
    world.run_for(seconds(2));
    assert_written(world, i);
}

/// The deleting node knows nothing of the older write, and its other writes are of all kinds.
#[test]
fn a_deletion_holds_after_thirty_days_apart_and_fifty_thousand_other_writes() {
    let mut world = settled(3, Config::default(), 8);
    world.write(0, &set("small", "first"));
    world.write(0, &of_length("large", 60_000));
    world.run_for(seconds(2));
    world.split(2);
    ["small", "large"].into_iter().for_each(|k| _ = world.write(2, &set(k, "older")));
    world.run_for(seconds(2));
    world.kill(2);
    write_all(&mut world, 0, ["small", "large"].map(delete));
    for day in 1..=30 {
        (0..3).for_each(|i| world.set_clock_error(i, day * 86_400_000));
        let writes = (0..850).flat_map(|n| {
            let k = format!("key-{day}-{n}");
            // There are more of the large ones than slots for them.
            [of_length(&k, if n % 13 == 0 { 4_400 } else { 10 }), delete(&k)]
        });
        write_all(&mut world, 0, writes);
        if day == 15 {
            world.stop(0);
            world.restart(0, true, &[1]);
        }
    }
    world.heal(0);
    world.restart(2, true, &[0, 1]);
    world.run_for(seconds(1));
    agree_within(&mut world, seconds(120));
    let older = world.node(0).store(Scope::Mesh).live_records(ValueKind::Lww, b"small");
    assert!(older.iter().any(|live| live.author == world.id(2)), "the older write has arrived");
    for (i, k) in (0..3).flat_map(|i| [(i, "small"), (i, "large")]) {
        assert_eq!(shown(&world, i, k), None, "{k} at node {i}");
    }
}

#[test]
fn the_wide_slots_come_back_from_the_disk_and_from_peers() {
    let mut world = settled(3, Config::default(), 9);
    let sizes = [(17_000, 10), (300, 2_000), (40, 64_000)];
    for (count, len) in sizes {
        write_all(&mut world, 0, (0..count).map(|n| of_length(&format!("{len}-{n}"), len)));
    }
    for with_disk in [true, false] {
        agree_within(&mut world, seconds(60));
        world.kill(0);
        world.restart(0, with_disk, &[1, 2]);
        world.write(0, &of_length(&format!("after-{with_disk}"), 10));
        world.run_for(seconds(15));
        assert_written(&mut world, 0);
    }
    agree_within(&mut world, seconds(60));
    assert_eq!(world.node(2).store(Scope::Mesh).keys(b"").len(), 17_342);
    let now = world.clock_of(0);
    let used = world.node_mut(0).slots_in_use(now, Scope::Mesh).map(|it| (it.used, it.slots));
    assert_eq!(used, [(17_002, 147_456), (44, 16_384), (296, 1_792)]);
}

#[test]
fn a_node_with_the_small_room_refuses_the_further_slots_and_blames_nobody() {
    let mut world = settled(2, Config::default(), 10);
    world.node_mut(0).set_small_room(true);
    let wide = Author::new(&[99; 32], 1).set(&world, Slot::MEDIUM.start, "k", "v");
    world.inject(1, 0, Lane::Delta, &wide);
    world.run_for(seconds(1));
    assert_eq!(shown(&world, 0, "k"), None);
    let registry = world.node(0).registry();
    assert!(registry.get(registry.by_id(&world.id(1)).unwrap()).unwrap().reputation >= 1.0);
    world.inject(0, 1, Lane::Delta, &wide);
    world.run_for(seconds(1));
    assert_eq!(shown(&world, 1, "k").as_deref(), Some("v"));
}

/// Node 3 is retired, and node 2 is away while its values are deleted.
#[test]
fn deleting_what_a_retired_node_wrote_frees_its_room_everywhere_and_for_good() {
    let mut world = settled(4, Config { admission: Admission::Passes, ..Config::default() }, 11);
    write_all(&mut world, 3, (0..200).map(|n| of_length(&format!("result-{n}"), 1_000)));
    agree_within(&mut world, seconds(10));
    world.kill(3);
    world.retire(0, world.id(3), true).unwrap();
    world.run_for(seconds(2));
    world.stop(2);
    write_all(&mut world, 0, (1..200).map(|n| delete(&format!("result-{n}"))));
    world.run_for(seconds(15));
    let held = |world: &World, i: usize| world.node(i).holdings(Scope::Mesh, &world.id(3)).0;
    assert_eq!([0, 1, 2].map(|i| held(&world, i)), [1, 1, 200]);
    world.restart(2, true, &[0, 1]);
    world.run_for(seconds(20));
    let before = records(&world, 0, 1);
    write_all(&mut world, 0, (0..199).map(|n| set(&format!("new-{n}"), "v")));
    assert_eq!(records(&world, 0, 1), before, "the deletions have given up their slots");
    // The disk of node 1 still has the values, and node 3 brings them as well.
    world.kill(1);
    [1, 3].into_iter().for_each(|i| world.restart(i, true, &[0, 2]));
    assert_eq!(held(&world, 1), 1);
    world.run_for(seconds(30));
    world.kill(3);
    agree_within(&mut world, seconds(10));
    for i in 0..3 {
        assert_eq!(held(&world, i), 1, "node {i}");
        assert!(shown(&world, i, "result-0").is_some() && shown(&world, i, "result-1").is_none());
    }
}

/// 11 MB: more than one answer, one session and one queue of a link hold.
#[test]
fn a_node_without_its_disk_takes_megabytes_back() {
    let mut world = settled(4, Config::default(), 6);
    for n in 0..5_000 {
        world.write(0, &of_length(&format!("small-{n}"), 1_024));
        if n % 100 == 99 {
            world.run_for(Duration::from_millis(5));
        }
    }
    for n in 0..100 {
        world.write(0, &of_length(&format!("large-{n}"), 64_000));
        world.run_for(Duration::from_millis(5));
    }
    assert_written(&mut world, 0);
    agree_within(&mut world, seconds(60));
    world.kill(0);
    world.restart(0, false, &[1, 2, 3]);
    world.write(0, &set("first", "v"));
    world.run_for(seconds(30));
    assert_written(&mut world, 0);
    agree_within(&mut world, seconds(30));
    assert_eq!(status(&mut world, 0).phase, Phase::Ready);
    assert_eq!(records(&world, 0, 2), 5_000 + 100 + 1 + 2);
}

/// At 4 MiB a second, neither would end in time, even with all bursts.
#[test]
fn forty_megabytes_reach_a_peer_and_a_newcomer_within_seconds() {
    let mut world = settled(2, Config::default(), 12);
    for n in 0..640 {
        world.write(0, &of_length(&format!("large-{n}"), 64_000));
        world.run_for(Duration::from_millis(2));
    }
    world.run_for(seconds(1));
    assert_written(&mut world, 0);
    assert_eq!(world.node(1).store(Scope::Mesh).keys(b"large-").len(), 640);

    let new = world.add();
    world.run_for(seconds(4));
    assert_eq!(world.node(new).store(Scope::Mesh).keys(b"large-").len(), 640);
    for i in 0..3 {
        assert_eq!(world.node(i).counters().refused_for(Refused::Rate), 0, "node {i}");
    }
}

/// A member forked its records and is gone. What is left of it is the proof, without a member
/// record that would show that it was admitted.
#[test]
fn a_newcomer_accepts_the_same_authors_as_those_who_were_there() {
    let config = Config { admission: Admission::Passes, ..Config::default() };
    let mut world = settled(6, config, 7);
    for i in 0..6 {
        world.write(i, &set(&format!("of-{i}"), "v"));
    }
    agree_within(&mut world, seconds(5));
    let incarnation = status(&mut world, 5).incarnation;
    world.kill(5);
    let fork = Author::new(&world.secret(5), incarnation.0).set(&world, 40, "fork", "v");
    world.inject(neighbour(&world, 0), 0, Lane::Delta, &fork);
    world.run_for(seconds(10));
    agree_within(&mut world, seconds(5));
    let convicted = world.node(0).store(Scope::Mesh).convictions_of(&world.id(5));
    assert_eq!((convicted, shown(&world, 0, "of-5")), (1, None));
    let before = world.roots([0]);
    let stranger = Author::new(&[99; 32], 1).set(&world, 16, "k", "v");
    world.inject(neighbour(&world, 0), 0, Lane::Delta, &stranger);
    assert_eq!(world.roots([0]), before);
    let new = world.add();
    world.run_for(seconds(10));
    agree_within(&mut world, seconds(5));
    assert_eq!(world.node(new).store(Scope::Mesh).author_count(), 7);
}
