//! Clocks that are wrong for a while or for good: what a node acknowledges reaches the others.

use std::collections::BTreeSet;

use crate::common::{agree_within, seconds, set, settled, shown, status};
use knhk_mesh_core::config::{Config, Detect};
use knhk_mesh_core::error::WriteError;
use knhk_mesh_sim::World;

const HOUR_MS: i64 = 3_600_000;

fn watched(n: usize, detect: Detect, seed: u64) -> World {
    settled(n, Config { detect, ..Config::default() }, seed)
}

fn shown_by_all(world: &World, k: &str, value: &str) {
    for i in 0..world.len() {
        assert_eq!(shown(world, i, k).as_deref(), Some(value), "{k} at node {i}");
    }
}

#[test]
fn a_node_whose_clock_was_ahead_at_its_start_is_heard_once_the_clock_is_right() {
    let mut world = watched(5, Detect::Fast, 11);
    world.kill(0);
    world.set_clock_error(0, HOUR_MS);
    world.restart(0, true, &[1, 2, 3]);
    world.run_for(seconds(5));
    world.set_clock_error(0, 0);
    world.run_for(seconds(1));
    world.write(0, &set("k", "after"));
    world.run_for(seconds(5));
    shown_by_all(&world, "k", "after");
    world.kill(0);
    world.restart(0, true, &[1, 2, 3]);
    world.run_for(seconds(5));
    world.write(0, &set("k", "after a restart"));
    world.run_for(seconds(5));
    shown_by_all(&world, "k", "after a restart");
}

#[test]
fn what_was_written_while_the_clock_was_ahead_arrives_once_it_is_right() {
    for detect in [Detect::Fast, Detect::Off] {
        let mut world = watched(5, detect, 12);
        world.write(1, &set("shared", "before"));
        world.run_for(seconds(1));
        world.set_clock_error(0, HOUR_MS);
        world.write(0, &set("own", "in the jump"));
        world.write(0, &set("shared", "in the jump"));
        world.run_for(seconds(2));
        world.set_clock_error(0, 0);
        world.run_for(seconds(5));
        shown_by_all(&world, "own", "in the jump");
        shown_by_all(&world, "shared", "in the jump");
        let id = world.write(0, &set("own", "after"));
        world.run_for(seconds(2));
        assert!(world.outcome(0, id).unwrap().is_ok());
        shown_by_all(&world, "own", "after");
        // The old timestamps are invalid everywhere once the author's floor has passed them.
        world.run_for(seconds(90));
        agree_within(&mut world, seconds(5));
    }
}

#[test]
fn a_node_that_is_ahead_of_its_only_peer_is_told_so_instead_of_writing_in_vain() {
    let mut world = watched(2, Detect::Fast, 13);
    world.set_clock_error(0, HOUR_MS);
    world.run_for(seconds(10));
    let id = world.write(0, &set("k", "unseen"));
    match world.outcome(0, id).unwrap() {
        Err(why @ WriteError::WrongClock { .. }) => {
            let text = why.to_string();
            assert!(text.contains("60 min ahead of") && text.contains("timedatectl"), "{text}");
        }
        other => panic!("{other:?}"),
    }
    // Two nodes cannot find out which of their clocks is wrong, so both report it.
    let said = [0, 1].map(|i| world.node(i).clock_skew_ms(world.clock_of(i)).unwrap() / 60_000);
    assert!(matches!(said, [59..=60, -60..=-59]), "{said:?}");
    let id = world.write(1, &set("j", "seen"));
    world.run_for(seconds(2));
    assert!(world.outcome(1, id).unwrap().is_ok(), "the peer behind is heard");
    shown_by_all(&world, "j", "seen");
    world.set_clock_error(0, 0);
    world.write(0, &set("k", "seen"));
    world.run_for(seconds(2));
    shown_by_all(&world, "k", "seen");
}

#[test]
fn a_node_whose_clock_the_others_contradict_refuses_writes_and_the_others_do_not() {
    for ahead_ms in [HOUR_MS, -HOUR_MS] {
        let mut world = watched(3, Detect::Fast, 14);
        world.set_clock_error(0, ahead_ms);
        world.run_for(seconds(5));
        let id = world.write(0, &set("k", "unseen"));
        let refused = world.outcome(0, id).unwrap();
        let offset = |by: i64| (by - ahead_ms).abs() < 1_000;
        assert!(
            matches!(refused, Err(WriteError::WrongClock { ahead_ms }) if offset(*ahead_ms)),
            "{refused:?}"
        );
        let skews = [0, 1, 2].map(|i| world.node(i).clock_skew_ms(world.clock_of(i)).unwrap());
        assert!(offset(skews[0]) && skews[1].abs() < 1_000 && skews[2].abs() < 1_000, "{skews:?}");
        let id = world.write(1, &set("k", "seen"));
        world.run_for(seconds(2));
        assert!(world.outcome(1, id).unwrap().is_ok());
        shown_by_all(&world, "k", "seen");
    }
}

#[test]
fn one_liar_does_not_make_a_node_with_a_wrong_clock_start_again_and_again() {
    let mut world = watched(4, Detect::Fast, 7);
    world.kill(0);
    world.set_clock_error(0, HOUR_MS);
    world.restart(0, true, &[1, 2, 3]);
    world.run_for(seconds(5));
    let mut starts = BTreeSet::new();
    for minute in 0..20 {
        // Its clock agrees with the wrong one, and with the others.
        world.set_clock_error(3, if minute % 2 == 0 { 2 * HOUR_MS } else { 0 });
        world.run_for(seconds(60));
        starts.insert(status(&mut world, 0).incarnation);
    }
    assert!(starts.len() <= 2, "{} incarnations in 20 minutes", starts.len());
}
