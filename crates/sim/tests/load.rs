//! Busy meshes: batches, and the pacing and the limit of links.

use knhk_mesh_core::config::{Config, Detect};
use knhk_mesh_core::error::Refused;
use knhk_mesh_sim::World;
use knhk_mesh_sim::latency::Latency;
use knhk_mesh_sim::load::{Figures, Load};
use knhk_mesh_sim::shape::Shape;

use crate::common::{agree_within, ms, seconds, set, settled, shown, sized};

/// `nodes` in one region write `per_second` times in all.
fn run(nodes: usize, per_second: usize) -> Figures {
    run_over(Latency::default(), nodes, per_second)
}

fn run_over(latency: Latency, nodes: usize, per_second: usize) -> Figures {
    let regions = latency.regions().to_vec();
    let shape =
        Shape { regions, coordinators: 0, aggregators: 0, edges: nodes, agents: 60 * per_second };
    let mut load = Load::new(shape, Config::default(), latency);
    load.time = seconds(5);
    let figures = load.run(&mut |_| ()).unwrap();
    assert_eq!(figures.writes.done, 5 * per_second as u64, "{figures:?}");
    assert_eq!((figures.writes.lost, figures.messages_refused), (0, 0), "{figures:?}");
    figures
}

#[test]
fn a_quiet_mesh_sends_each_write_at_once() {
    let figures = run(24, 80);
    assert!(figures.writes.p99_ms <= 20, "{figures:?}");
}

#[test]
fn many_busy_authors_batch_their_writes() {
    let figures = run(24, 2_000);
    assert!(figures.signatures_per_s <= 500 && figures.writes.p99_ms <= 100, "{figures:?}");
}

#[test]
fn in_a_region_with_leaders_fewer_writes_never_cost_many_more_signatures() {
    let latency = Latency::default();
    let regions = latency.regions().to_vec();
    let signatures = [90, 150, 270, 420, 2_000].map(|per_second| {
        let agents = 60 * per_second;
        let shape =
            Shape { regions: regions.clone(), coordinators: 0, aggregators: 0, edges: 24, agents };
        let mut load = Load::new(shape, Config::default(), latency.clone());
        load.leaders = 3;
        load.time = seconds(5);
        let figures = load.run(&mut |_| ()).unwrap();
        assert!(figures.writes.lost == 0 && figures.writes.p99_ms <= 500, "{figures:?}");
        figures.signatures_per_s
    });
    assert!(signatures[..4].iter().all(|count| (80..=150).contains(count)), "{signatures:?}");
    assert!(signatures[4] <= 300, "{signatures:?}");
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

#[test]
fn on_slow_links_repair_leaves_frames_in_transit_to_the_tree() {
    let nodes = sized(20, 30);
    let near = run(nodes, 600);
    let far = run_over("20-100ms".parse().unwrap(), nodes, 600);
    assert!(far.signatures_per_s <= near.signatures_per_s * 5 / 4, "{near:?} {far:?}");
}

#[test]
fn in_an_active_scope_a_lost_link_of_the_tree_is_replaced_at_once() {
    const NODES: usize = 24;
    let mut world = settled(NODES, Config::default(), 1);
    for number in 0..1_000 {
        world.write(number % NODES, &set(&format!("key-{number}"), "value"));
        world.run_for(ms(10));
    }
    let leaf = (1..NODES).find(|&node| world.node(node).links().eager() == 1).unwrap();
    let parent = world.node(leaf).links().iter().find(|link| link.eager()).unwrap().peer;
    let parent = (0..NODES).find(|&it| world.node(leaf).peer(&world.id(it)) == Some(parent));
    world.unlink(leaf, parent.unwrap());
    world.run_for(ms(10));
    world.write(0, &set("after", "value"));
    world.run_for(ms(40));
    assert_eq!(shown(&world, leaf, "after").as_deref(), Some("value"));
}

#[test]
fn a_node_at_its_limit_closes_an_idle_link_for_a_new_one() {
    const NODES: usize = 30;
    const MAX_LINKS: usize = 16;
    let config =
        Config { max_links: MAX_LINKS, chosen_links: 3, detect: Detect::Off, ..Config::default() };
    let mut world = settled(NODES, config, 1);
    let is_linked = |world: &World, node| world.links().any(|link| link == (0, node));
    let dial_next = |world: &mut World| {
        let node = (1..NODES).find(|&node| !is_linked(world, node)).unwrap();
        world.dial(node, 0);
        world.run_for(ms(20));
        node
    };
    while world.node(0).links().len() < MAX_LINKS {
        dial_next(&mut world);
    }
    // Links of the tree are not idle, and a write prunes those that it does not need.
    world.write(1, &set("key", "value"));
    world.run_for(seconds(2));
    assert_eq!(world.node(0).links().len(), MAX_LINKS);
    let last = dial_next(&mut world);
    assert!(is_linked(&world, last));
    assert_eq!(world.node(0).links().len(), MAX_LINKS);
}
