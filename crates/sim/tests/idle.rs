//! Idle nodes send their roots with heartbeats and skip checks, and neither repair nor failure
//! detection gets slower by that.

use std::time::Duration;

use knhk_mesh_core::config::{Config, Detect};
use knhk_mesh_core::partition::PartitionStatus;
use knhk_mesh_sim::World;

use crate::common::{ms, seconds, set, settled, shown, sized, status};

/// A world that has been idle for a time that depends on the seed.
fn idle(nodes: usize, seed: u64) -> World {
    let mut world = settled(nodes, Config { detect: Detect::Thrifty, ..Config::default() }, seed);
    world.run_for(seconds(40) + ms(1_370 * seed));
    world
}

#[test]
fn an_idle_node_has_few_timeouts_and_stays_converged() {
    // With rounds and checks at their usual intervals, there would be 86 in 30 s.
    for (nodes, limit) in [(10, 25), (30, 40)] {
        let mut world = idle(nodes, 1);
        let before = world.tally();
        for _ in 0..300 {
            world.run_for(ms(100));
            assert!(status(&mut world, 0).converged, "{nodes} nodes");
        }

        let after = world.tally();
        let timers = (after.events - before.events) - (after.messages - before.messages);
        assert!(timers < limit * nodes as u64, "{timers} timers of {nodes} nodes in 30 s");
    }
}

#[test]
fn an_idle_node_that_has_missed_a_write_gets_it_from_the_rounds_of_the_others() {
    for seed in 0..sized(4, 20) {
        let mut world = idle(12, seed);
        // This is too short for any node to notice, and longer than the rounds after a change.
        world.cut_off(&[11]);
        world.write(0, &set("k", "v"));
        world.run_for(seconds(2));
        assert_eq!(shown(&world, 11, "k"), None);

        world.cut_off(&[]);
        world.run_for(seconds(2));
        assert_eq!(shown(&world, 11, "k").as_deref(), Some("v"), "seed {seed}");
    }
}

#[test]
fn an_idle_node_notices_a_partition_as_early_as_its_timeout_allows() {
    // The silence of 7.5 s, and two checks that fail.
    let limit = Duration::from_millis(7_500 + 2 * 500 + 10);
    for seed in 0..sized(4, 20) {
        let mut world = idle(10, seed);
        world.cut_off(&[9]);
        world.run_for(limit);
        assert_ne!(world.node(9).partition(), PartitionStatus::Healthy, "seed {seed}");
        assert_eq!(world.node(0).partition(), PartitionStatus::Healthy, "seed {seed}");
    }
}
