//! The quorum of a region with three zones, in mode `read_only`.

use knhk_mesh_core::config::{Config, Detect, Mode};
use knhk_mesh_core::error::WriteError;
use knhk_mesh_core::frame::{Kind, RecordHead, Slot};
use knhk_mesh_core::membership::{Announced, Member};
use knhk_mesh_core::messages::Lane;
use knhk_mesh_core::partition::PartitionStatus;
use knhk_mesh_core::telemetry::Event;
use knhk_mesh_core::time::Hlc;
use knhk_mesh_sim::{Network, World};

use crate::common::{Author, seconds, set};

const ZONES: [&str; 3] = ["a", "b", "c"];
/// Five, seven and eight nodes, spread evenly.
const SMALL: [[usize; 3]; 3] = [[2, 2, 1], [3, 2, 2], [3, 3, 2]];

/// So many nodes in each zone, numbered zone by zone.
fn region(sizes: [usize; 3]) -> World {
    seeded_region(sizes, 1)
}

fn seeded_region(sizes: [usize; 3], seed: u64) -> World {
    let config =
        Config { mode: Mode::ReadOnly, detect: Detect::Auto, has_disk: true, ..Config::default() };
    let mut world = World::new(0, config, Network::default(), seed);
    for (zone, size) in ZONES.into_iter().zip(sizes) {
        for _ in 0..size {
            world.set_zone(world.len(), zone);
            world.add();
        }
    }
    world.run_for(seconds(20));
    world
}

/// The nodes that accept a write.
fn writers(world: &mut World) -> Vec<usize> {
    let up = Vec::from_iter((0..world.len()).filter(|i| world.is_up(*i)));
    up.into_iter().filter(|i| writes(world, *i)).collect()
}

fn writes(world: &mut World, i: usize) -> bool {
    let id = world.write(i, &set("k", "v"));
    let deadline = world.now() + seconds(15);
    assert!(world.run_until(deadline, |world| world.outcome(i, id).is_some()), "it is answered");
    match world.outcome(i, id).unwrap() {
        Ok(_) => true,
        Err(WriteError::Partitioned { .. }) => false,
        Err(why) => panic!("{why}"),
    }
}

fn heal(world: &mut World) {
    world.cut_off(&[]);
    world.run_for(seconds(2));
    let n = world.len();
    let has_healed = world.run_until(world.now() + seconds(120), |world| {
        world.links().count() == n * (n - 1) / 2
            && (0..n).all(|i| world.node(i).partition() == PartitionStatus::Healthy)
    });
    assert!(has_healed);
    world.run_for(seconds(1));
}

fn was_partitioned(world: &mut World, i: usize) -> bool {
    world.take_events(i).iter().any(|event| matches!(event, Event::Partitioned { .. }))
}

#[test]
fn in_every_cut_a_side_writes_if_it_has_two_thirds_or_lacks_only_one_zone() {
    for sizes in SMALL {
        let mut world = region(sizes);
        let n = world.len();
        for cut in 1..1u32 << (n - 1) {
            let (left, right): (Vec<_>, Vec<_>) = (0..n).partition(|i| cut >> i & 1 == 1);
            let (small, large) =
                if left.len() < right.len() { (left, right) } else { (right, left) };
            let zone = &world.node(small[0]).settings().zone;
            let is_one_zone = small.iter().all(|i| world.node(*i).settings().zone == *zone);
            let expected = if is_one_zone || 3 * small.len() <= n { large } else { Vec::new() };

            world.cut_off(&small);
            world.run_for(seconds(1));
            assert_eq!(writers(&mut world), expected, "{small:?} of {sizes:?}");
            heal(&mut world);
        }
    }
}

/// Stops the nodes from `running` on, cuts `left` off, and starts them again in other zones.
fn return_during_cut(world: &mut World, running: usize, left: &[usize]) {
    let n = world.len();
    (running..n).for_each(|i| world.stop(i));
    world.cut_off(left);
    world.run_for(seconds(1));
    let mut wrote = writers(world);

    for i in running..n {
        let zone = ZONES.iter().position(|zone| world.node(i).settings().zone == *zone).unwrap();
        world.set_zone(i, ZONES[(zone + 1) % 3]);
        world.restart(i, true, &Vec::from_iter(0..i));
    }
    wrote.extend(writers(world));
    world.run_for(seconds(7));
    wrote.extend(writers(world));

    let on_left = wrote.iter().filter(|i| left.contains(i)).count();
    assert!(on_left == 0 || on_left == wrote.len(), "{running} of {n} ran, {left:?}: {wrote:?}");
    heal(world);
}

#[test]
fn at_most_one_side_writes_however_many_nodes_return_on_each_and_change_their_zone() {
    for sizes in SMALL {
        let mut world = region(sizes);
        let n = world.len();
        // The nodes that run longest come first, so that they are still in their first zone.
        for running in (1..n).rev() {
            for running_left in 0..=running / 2 {
                for first_returning_left in running..=n {
                    let left = Vec::from_iter((0..running_left).chain(first_returning_left..n));
                    return_during_cut(&mut world, running, &left);
                }
            }
        }
    }
}

#[test]
fn members_that_return_together_do_not_count_each_other_whichever_record_repair_brings_last() {
    for seed in 1..=40 {
        let mut world = seeded_region([3, 3, 2], seed);
        return_during_cut(&mut world, 1, &[1, 2, 3, 4, 5, 6, 7]);
    }
}

#[test]
fn writes_go_on_without_a_zone_and_after_a_survivor_has_restarted() {
    for sizes in SMALL.into_iter().chain([[22, 21, 21], [31, 17, 16], [32, 17, 16], [36, 22, 22]]) {
        let mut world = region(sizes);
        let survivors = Vec::from_iter(sizes[0]..world.len());
        let last = world.len() - 1;
        (0..sizes[0]).for_each(|i| world.kill(i));
        world.run_for(seconds(30));
        assert_eq!(writers(&mut world), survivors, "{sizes:?}");
        assert!(survivors.iter().all(|i| !was_partitioned(&mut world, *i)), "{sizes:?}");

        for is_clean in [true, false] {
            match is_clean {
                true => world.stop(last),
                false => world.kill(last),
            }
            world.run_for(seconds(2));
            world.restart(last, true, &[last - 1]);
            world.run_for(seconds(20));
            assert_eq!(writers(&mut world), survivors, "{sizes:?}, clean: {is_clean}");

            if is_clean && survivors.len() - 1 > sizes[0] {
                assert!((sizes[0]..last).all(|i| !was_partitioned(&mut world, i)), "{sizes:?}");
            }
        }
    }
}

#[test]
fn a_write_right_after_a_restart_succeeds_with_more_members_than_gossip_needs() {
    let mut world = region([12, 12, 12]);
    world.stop(0);
    world.restart(0, true, &[1]);
    assert!(writes(&mut world, 0));
}

#[test]
fn the_node_that_stopped_last_breaks_a_tie_and_restarts_do_not_make_another_one_the_last() {
    let mut world = region([3, 2, 1]);
    world.stop(0);
    world.stop(5);
    world.split(3);
    for _ in 0..2 {
        world.restart(0, true, &[1]);
        world.run_for(seconds(10));
        assert!(writers(&mut world).is_empty() && world.node(0).is_returning());
        assert_eq!(world.node(0).awaited_stopped_members(), [world.id(5)]);
        world.stop(0);
    }

    world.restart(5, true, &[4]);
    world.run_for(seconds(10));
    assert_eq!(writers(&mut world), [3, 4, 5]);
}

#[test]
fn an_old_member_record_does_not_keep_a_region_from_outliving_a_zone() {
    let mut world = region([1, 2, 1]);
    world.kill(0);
    let mut fifth = Author::new(&[1; 32], 1);
    for protocol in [4, 5] {
        let mut versions = Announced::new(4);
        versions.protocol = protocol;
        let member = Member { name: "fifth".into(), ..world.node(1).member(&world.id(0)).unwrap() };
        let head = RecordHead::new(Slot::MEMBER, Kind::MEMBER, Hlc::at(world.clock().wall));
        let frame = fifth.frame(&world, &[head.encode(&versions.encode_with(member))]);
        world.inject(1, 2, Lane::Bulk, frame.bytes());
        world.run_for(seconds(20));
        assert_eq!(writers(&mut world).len(), 3, "protocol {protocol}");
    }
}
