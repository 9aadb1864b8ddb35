//! Idle nodes send their roots with heartbeats and skip checks, and neither repair nor failure
//! detection gets slower by that.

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
    for (nodes, limit) in [(10, 30), (30, 40)] {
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
fn idle_nodes_notice_a_partition_as_early_as_their_timeout_allows() {
    // The silence of 7.5 s and two checks that fail; a roll call adds a check.
    for (nodes, minority, limit) in [(10, 1, ms(8_510)), (30, 9, ms(9_010))] {
        for seed in 0..sized(3, 20) {
            let mut world = idle(nodes, seed);
            world.cut_off(&Vec::from_iter(0..minority));
            world.run_for(limit);

            for node in 0..nodes {
                let is_healthy = world.node(node).partition() == PartitionStatus::Healthy;
                assert_eq!(is_healthy, node >= minority, "node {node} of {nodes}, seed {seed}");
            }
        }
    }
}

#[test]
fn rounds_that_were_late_before_a_node_became_idle_do_not_slow_a_later_update() {
    let mut world = settled(10, Config { detect: Detect::Thrifty, ..Config::default() }, 1);
    for node in 0..10 {
        world.slow_down(node, ms(50));
    }
    world.run_for(seconds(30));
    for node in 0..10 {
        world.slow_down(node, ms(0));
    }
    world.run_for(seconds(60));

    let rounds = status(&mut world, 0).counters.rounds;
    world.write(0, &set("k", "v"));
    world.run_for(ms(110));
    assert!(status(&mut world, 0).counters.rounds > rounds);
}
