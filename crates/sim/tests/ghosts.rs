//! Members that left, were purged or were forgotten disappear from the lists, from the quorum and
//! from the state, and old copies do not bring them back.

use core::time::Duration;

use crate::common::{Author, agree_within, seconds, set, settled, shown, sized, status};
use knhk_mesh_core::config::{Config, Detect, Mode};
use knhk_mesh_core::frame::{Kind, RecordHead, Slot};
use knhk_mesh_core::identity::{Incarnation, Scope};
use knhk_mesh_core::membership::Member;
use knhk_mesh_core::messages::Lane;
use knhk_mesh_core::telemetry::Event;
use knhk_mesh_core::time::Hlc;

fn watching() -> Config {
    Config { detect: Detect::Fast, mode: Mode::ReadOnly, ..Config::default() }
}

/// Node 2 is off while so many nodes leave that their goodbyes are forgotten.
#[test]
fn a_disk_older_than_all_goodbyes_brings_nobody_back() {
    // Seeds 7 and 8 check that two nodes do not refuse each other's repair sessions for ever.
    sized(7..8, 6..9).for_each(|seed| restart_with_an_old_disk(seed, false));
}

#[test]
fn a_node_that_drops_the_records_of_such_a_disk_knows_that_it_may_lack_names_of_files() {
    restart_with_an_old_disk(7, true);
}

fn restart_with_an_old_disk(seed: u64, have_all_forgotten: bool) {
    let mut world = settled(4, watching(), seed);
    world.write(3, &set("ghost", "v"));
    world.write(0, &set("lasts", "v"));
    world.run_for(seconds(2));
    world.kill(2);
    world.purge(3);
    world.run_for(seconds(2));
    world.kill(3);
    for number in 0..4_100_u32 {
        let mut secret = [9; 32];
        secret[..4].copy_from_slice(&number.to_le_bytes());
        let goodbye = Member { left: true, ..Member::default() }.encode();
        let at = Hlc::at(world.clock().wall);
        let head =
            RecordHead { ephemeral: true, ..RecordHead::new(Slot::MEMBER, Kind::MEMBER, at) };
        let frame = Author::new(&secret, 1).frame(&world, &[head.encode(&goodbye)]).bytes().clone();
        world.inject(1, 0, Lane::Delta, &frame);
        world.run_for(Duration::from_millis(2));
    }
    let ghost = world.id(3);
    assert!(world.node(0).store(Scope::Mesh).head(&ghost).is_none(), "it is forgotten");
    if have_all_forgotten {
        agree_within(&mut world, seconds(60));
    }
    world.restart(2, true, &[0, 1]);
    assert_eq!(shown(&world, 2, "ghost").as_deref(), Some("v"));
    world.run_for(seconds(10));
    agree_within(&mut world, seconds(10));
    for i in 0..3 {
        assert_eq!(shown(&world, i, "ghost"), None, "node {i}");
        assert_eq!(shown(&world, i, "lasts").as_deref(), Some("v"));
        assert_eq!(world.node(i).registry().members(), 3, "node {i}");
    }
    if have_all_forgotten {
        assert!(world.node(2).is_refetching() && !world.node(0).is_refetching());
    }

    // When all restart, nobody has newer records, and everybody keeps what it has.
    (0..3).for_each(|i| world.kill(i));
    (1..3).for_each(|i| world.restart(i, true, &[]));
    world.dial(1, 2);
    world.run_for(seconds(20));
    assert!((1..3).all(|i| shown(&world, i, "lasts").as_deref() == Some("v")));
}

#[test]
fn a_purge_takes_the_records_and_a_goodbye_leaves_them() {
    let mut world = settled(5, watching(), 2);
    world.write(3, &set("three", "3"));
    world.write(4, &set("four", "4"));
    world.run_for(seconds(2));
    // Node 0 is away and comes back with the old state.
    world.split(1);
    world.leave(3);
    world.purge(4);
    world.run_for(seconds(20));
    [3, 4].iter().for_each(|&i| world.kill(i));
    world.heal(1);
    world.run_for(seconds(10));
    agree_within(&mut world, seconds(10));
    let goodbye = [3, 4].map(|i| world.id(i));
    for i in 0..3 {
        assert_eq!(world.node(i).registry().members(), 3, "node {i}");
        assert_eq!(shown(&world, i, "three").as_deref(), Some("3"));
        assert_eq!(shown(&world, i, "four"), None, "no old copy brings it back to node {i}");
        let told = world.events(i).iter().filter(|event| match event {
            Event::MemberLeft(id) | Event::MemberFailed(id) => goodbye.contains(id),
            _ => false,
        });
        assert_eq!(told.count(), 2, "once each, node {i}");
    }
    world.restart(4, true, &[0]);
    world.run_for(seconds(10));
    assert_eq!(shown(&world, 4, "four"), None, "not even its own disk does");
    world.write(4, &set("four", "again"));
    world.run_for(seconds(2));
    assert_eq!(shown(&world, 0, "four").as_deref(), Some("again"));
    assert_eq!(world.node(0).registry().members(), 4);
}

#[test]
fn a_forgotten_node_is_gone_everywhere_and_may_come_back_as_a_new_member() {
    let mut world = settled(10, watching(), 3);
    world.write(9, &set("ghost", "v"));
    world.run_for(seconds(2));
    let dead = 9;
    let node = world.id(9);
    world.kill(dead);
    world.run_for(seconds(1));
    world.split(2);
    world.run_for(seconds(2));
    let up_to = world.node(5).store(Scope::Mesh).record(&node, Slot::MEMBER).unwrap().incarnation;
    world.deny(4, node, up_to);
    world.run_for(seconds(20));
    assert!((2..9).all(|i| shown(&world, i, "ghost").is_none()));
    assert!((2..9).all(|i| world.node(i).registry().members() == 9), "n without it");
    assert_eq!(shown(&world, 0, "ghost").as_deref(), Some("v"), "nobody told those yet");
    world.heal(2);
    world.run_for(seconds(10));
    agree_within(&mut world, seconds(10));
    assert!((0..9).all(|i| world.node(i).registry().members() == 9));
    assert!((0..9).all(|i| world.node(i).store(Scope::Mesh).record(&node, Slot::MEMBER).is_none()));
    world.restart(dead, true, &[0]);
    world.run_for(seconds(10));
    agree_within(&mut world, seconds(10));
    assert!((0..10).all(|i| world.node(i).registry().members() == 10), "a new member");
    assert_eq!(shown(&world, dead, "ghost"), None);
    assert!(status(&mut world, dead).incarnation > up_to);
}

#[test]
fn a_live_node_that_is_forgotten_starts_anew() {
    let mut world = settled(5, watching(), 4);
    world.write(2, &set("before", "v"));
    world.run_for(seconds(2));
    let node = world.id(2);
    let up_to = Incarnation(status(&mut world, 2).incarnation.0 + 1_000);
    world.deny(0, node, up_to);
    world.run_for(seconds(5));
    world.write(2, &set("after", "v"));
    world.run_for(seconds(5));
    agree_within(&mut world, seconds(10));
    for i in 0..5 {
        assert_eq!(world.node(i).registry().members(), 5, "node {i}");
        assert_eq!(shown(&world, i, "before"), None);
        assert_eq!(shown(&world, i, "after").as_deref(), Some("v"));
    }
    assert!(status(&mut world, 2).incarnation > up_to);
}

#[test]
fn joined_lost_and_left_are_reported_at_transitions_only() {
    for seed in 10..12 {
        let thrifty = Config { detect: Detect::Thrifty, ..watching() };
        let mut world = settled(8, thrifty, seed);
        let mut rng = knhk_mesh_core::rng::Rng::new(seed);
        let mut left = Vec::new();
        for _ in 0..40 {
            let i = 1 + rng.below(world.len() as u32 - 1) as usize;
            match (rng.below(6), world.is_up(i)) {
                (0, true) => world.kill(i),
                (1, true) if !left.contains(&i) && left.len() < 4 => {
                    world.leave(i);
                    left.push(i);
                }
                (2, _) => drop(world.add()),
                (3, _) => world.split(2),
                (4, _) => world.heal(2),
                (_, false) if !left.contains(&i) => world.restart(i, true, &[0]),
                _ => {}
            }
            world.run_for(seconds(5 + u64::from(rng.below(90))));
        }
        let mut listed = std::collections::BTreeMap::new();
        for event in world.events(0) {
            match event {
                Event::MemberJoined(id) => {
                    assert_ne!(listed.insert(*id, true), Some(true), "joined twice, seed {seed}");
                }
                Event::MemberFailed(id) => {
                    assert_eq!(listed.insert(*id, false), Some(true), "lost twice, seed {seed}");
                }
                Event::MemberLeft(id) => {
                    // It was a member until now, whether it was reported as lost or not.
                    assert!(listed.remove(id).is_some(), "left twice, seed {seed}");
                }
                _ => {}
            }
        }
        let lists = |id| world.node(0).registry().by_id(id).is_some();
        assert!(listed.iter().all(|(id, is)| lists(id) == *is), "the sum is the list");
        assert!(listed.values().any(|is| *is));
    }
}

#[test]
fn denials_of_both_sides_of_a_split_are_in_force_everywhere_after_the_heal() {
    let mut world = settled(10, watching(), 5);
    world.split(5);
    world.run_for(seconds(2));
    let one = world.id(1);
    let other = world.id(8);
    let for_ever = Incarnation(u64::MAX);
    // Two machines use the operator's key at the same time.
    world.deny(0, other, for_ever);
    world.deny(9, one, for_ever);
    world.run_for(seconds(5));
    assert!(world.node(2).is_denied(&other) && !world.node(2).is_denied(&one));
    world.heal(5);
    world.run_for(seconds(10));
    for i in (0..10).filter(|i| ![1, 8].contains(i)) {
        assert!(world.node(i).is_denied(&one) && world.node(i).is_denied(&other), "node {i}");
        assert_eq!(world.node(i).registry().members(), 8, "node {i}");
    }
    let denied = |i: usize| i == 1 || i == 8;
    assert!(world.links().all(|(a, b)| !denied(a) && !denied(b)), "nobody links with them");
    // A start finds the denials on the disk.
    world.kill(3);
    world.restart(3, true, &[]);
    assert!(world.node(3).is_denied(&one) && world.node(3).is_denied(&other));
}
