//! Only neighbours exchange heartbeats, and every node notices a partition in time all the same.

use knhk_mesh_core::config::{Config, Detect};
use knhk_mesh_core::partition::PartitionStatus;
use knhk_mesh_sim::network::{Cut, Group};
use knhk_mesh_sim::{NodeIx, World};

use crate::common::{seconds, settled, sized};

const NODES: usize = 50;

/// A world at rest, and its nodes in the order of their ids.
fn ring(detect: Detect, seed: u64) -> (World, Vec<NodeIx>) {
    let mut world = settled(NODES, Config { detect, ..Config::default() }, seed);
    world.run_for(seconds(20 + seed));
    let mut ring: Vec<NodeIx> = (0..NODES).collect();
    ring.sort_by_key(|&i| world.id(i));
    (world, ring)
}

fn cut(world: &mut World, senders: &[NodeIx], receivers: &[NodeIx]) {
    let only = |i: &NodeIx| Group::Range(*i, i + 1);
    for from in senders.iter().map(only) {
        world.network().cuts.extend(receivers.iter().map(|to| Cut { from, to: only(to) }));
    }
}

fn healthy(world: &World) -> usize {
    (0..NODES).filter(|&i| world.node(i).partition() == PartitionStatus::Healthy).count()
}

#[test]
fn a_node_notices_a_partition_although_all_its_neighbours_are_on_its_side() {
    for (detect, limit) in [(Detect::Fast, seconds(1)), (Detect::Thrifty, seconds(10))] {
        for seed in 0..sized(2, 4) {
            let (mut world, ring) = ring(detect, seed);
            // Neither side has two thirds.
            let (one, other) = ring.split_at(17);
            cut(&mut world, one, other);
            if seed % 2 == 0 {
                cut(&mut world, other, one);
            }
            world.run_for(limit);
            assert_eq!(healthy(&world), 0, "{detect:?}, seed {seed}");
            world.network().cuts.clear();
            world.run_for(seconds(4) + limit);
            assert_eq!(healthy(&world), NODES, "{detect:?}, seed {seed}");
        }
    }
}

#[test]
fn an_idle_node_among_fifty_sends_few_messages_and_notices_a_single_broken_link() {
    let (mut world, ring) = ring(Detect::Fast, 1);
    let before = world.tally().messages;
    world.run_for(seconds(30));
    let rate = (world.tally().messages - before) / 30 / NODES as u64;
    assert!(rate < 32, "{rate} messages a second; heartbeats to all would be 100");
    let peer = world.node(ring[0]).peer(&world.id(ring[25])).unwrap();
    cut(&mut world, &ring[25..26], &ring[..1]);
    world.run_for(seconds(9));
    assert_eq!(world.node(ring[0]).reaches(peer, world.clock()), Some(false));
}
