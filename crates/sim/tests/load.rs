//! Busy meshes: batches, and the pacing of links.

use knhk_mesh_core::config::Config;
use knhk_mesh_core::error::Refused;
use knhk_mesh_sim::latency::Latency;
use knhk_mesh_sim::load::{Figures, Load};
use knhk_mesh_sim::shape::Shape;

use crate::common::{agree_within, ms, seconds, set, settled, shown};

/// `nodes` in one region write `per_second` times in all.
fn run(nodes: usize, per_second: usize) -> Figures {
    let regions = vec!["local".into()];
    let shape =
        Shape { regions, coordinators: 0, aggregators: 0, edges: nodes, agents: 60 * per_second };
    let mut load = Load::new(shape, Config::default(), Latency::default());
    load.time = seconds(5);
    let figures = load.run(&mut |_| ()).unwrap();
    assert_eq!(figures.writes.done, 5 * per_second as u64, "{figures:?}");
    assert_eq!((figures.writes.lost, figures.messages_refused), (0, 0), "{figures:?}");
    figures
}

#[test]
fn a_quiet_mesh_sends_each_write_at_once() {
    let figures = run(24, 200);
    assert!(figures.writes.p99_ms <= 20, "{figures:?}");
}

#[test]
fn many_busy_authors_batch_their_writes() {
    let figures = run(24, 2_000);
    assert!(figures.signatures_per_s <= 300 && figures.writes.p99_ms <= 500, "{figures:?}");
}

#[test]
fn honest_nodes_refuse_nothing_of_each_other_although_they_forward_frames() {
    const NODES: usize = 20;
    let config = Config { rate_limit_per_peer: 50, ..Config::default() };
    let mut world = settled(NODES, config, 1);
    let mut writes = Vec::new();
    // Twice the rate limit, for longer than its burst.
    for number in 0..3_000 {
        let node = number % NODES;
        writes.push((node, world.write(node, &set(&format!("key-{number}"), "value"))));
        world.run_for(ms(10));
    }
    agree_within(&mut world, seconds(5));
    assert!(writes.iter().all(|&(node, id)| matches!(world.outcome(node, id), Some(Ok(_)))));
    for node in 0..NODES {
        assert_eq!(world.node(node).counters().refused_for(Refused::Rate), 0, "node {node}");
        assert_eq!(shown(&world, node, "key-2999").as_deref(), Some("value"));
    }
}
