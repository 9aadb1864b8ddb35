//! Leaders carry each frame once to each other region, and nobody depends on them.
#![allow(clippy::print_stdout, reason = "figures for whoever runs it with --nocapture")]

use core::time::Duration;

use knhk_mesh_core::config::{Config, Detect};
use knhk_mesh_core::identity::Scope;
use knhk_mesh_core::links::Role;
use knhk_mesh_sim::adversary::Kind;
use knhk_mesh_sim::latency::Latency;
use knhk_mesh_sim::network::{Cut, Group};
use knhk_mesh_sim::spread::{self, Spread};
use knhk_mesh_sim::{Network, NodeIx, World};

use crate::common::{agree_within, ms, seconds, set, settled_over, shown};
use crate::topics::{delivered, publish};

const NODES: usize = 45;
/// Node i is in region i mod 3.
const LEADERS: [NodeIx; 9] = [0, 1, 2, 3, 4, 5, 6, 7, 8];

fn latency() -> Latency {
    "80-80ms".parse::<Latency>().unwrap().in_regions(3)
}

fn led_by(leaders: &[NodeIx], seed: u64) -> World {
    let network = Network { latency: latency(), ..Network::default() };
    let config = Config { detect: Detect::Auto, ..Config::default() };
    let mut world = settled_over(network, NODES, config, seed);
    world.elect(leaders);
    settle(&mut world);
    world
}

fn settle(world: &mut World) {
    world.run_for(seconds(5));
    (9..15).for_each(|writer| _ = update(world, writer));
    world.run_for(seconds(2));
}

fn honest(world: &World) -> impl Iterator<Item = NodeIx> {
    (0..NODES).filter(|&i| world.is_up(i) && world.is_honest(i))
}

/// How long a write takes to all honest nodes, and how often it crosses between regions.
fn update(world: &mut World, writer: NodeIx) -> (Duration, u64) {
    let crossings = |w: &World| honest(w).map(|i| w.node(i).counters().crossings).sum::<u64>();
    let before = crossings(world);
    let wrote = world.now();
    let name = wrote.0.to_string();
    world.write(writer, &set(&name, "v"));
    let all_have = |w: &mut World| honest(w).all(|i| shown(w, i, &name).is_some());
    assert!(world.run_until(wrote + seconds(5), all_have), "the write of {writer} within 5 s");
    let took = world.now().since(wrote);
    world.run_for(ms(700));
    (took, crossings(world) - before)
}

#[track_caller]
fn assert_fast_and_cheap(world: &mut World) {
    let updates: Vec<_> = (6..24).map(|writer| update(world, writer)).collect();
    assert!(updates.iter().all(|&(took, crossed)| took < ms(130) && crossed == 2), "{updates:?}");
}

#[test]
fn a_write_crosses_once_to_each_region_also_after_leaders_have_changed() {
    for seed in 1..=3 {
        let mut world = led_by(&LEADERS, seed);
        assert_fast_and_cheap(&mut world);
        world.elect(&[20, 21, 22]);
        settle(&mut world);
        assert_fast_and_cheap(&mut world);
    }
}

#[test]
fn the_other_leaders_take_over_before_a_failure_is_confirmed() {
    let mut world = led_by(&LEADERS, 1);
    world.kill(0);
    world.kill(3);
    let mut times: Vec<_> = (9..21).map(|writer| update(&mut world, writer).0).collect();
    times.sort_unstable();
    assert!(times[9] < ms(130), "{times:?}");
}

#[test]
fn records_and_messages_arrive_although_the_leaders_of_a_region_forward_nothing() {
    for kind in [Kind::Silent, Kind::Omit] {
        let mut world = led_by(&LEADERS, 1);
        [0, 3, 6].into_iter().for_each(|i| world.corrupt(i, kind));
        let updates: Vec<_> = (9..18).map(|writer| update(&mut world, writer)).collect();
        println!("{kind}: {updates:?}");
        (9..NODES).for_each(|i| drop(world.take_deliveries(i)));
        let sent: Vec<String> = (0..40).map(|count| count.to_string()).collect();
        for text in &sent {
            publish(&mut world, 9, Scope::Mesh, text);
            world.write(9, &set("changes all the time", text));
            world.run_for(ms(100));
        }
        assert!(honest(&world).all(|i| shown(&world, i, "changes all the time").is_some()));
        world.run_for(seconds(5));
        for i in 9..NODES {
            assert_eq!(delivered(&mut world, i)[&world.id(9)], sent, "node {i}, {kind}");
        }
    }
}

#[test]
fn a_region_without_leaders_stays_in_the_tree() {
    let mut world = led_by(&[0, 1, 3, 4], 1);
    let mut updates: Vec<_> = (9..24).map(|writer| update(&mut world, writer)).collect();
    updates.sort_unstable();
    assert!(updates[7].0 < ms(400), "{updates:?}");
}

#[test]
fn only_five_count_if_all_members_of_a_region_say_that_they_lead() {
    let claiming: Vec<NodeIx> = (0..NODES).step_by(3).chain([1, 2]).collect();
    let world = led_by(&claiming, 1);
    assert_eq!(world.node(1).registry().leaders_in("region-1").count(), 5);
    assert!(world.node(1).links().with_role(Role::Bridge).count() <= 5 + 1);
}

#[test]
fn a_region_that_is_cut_off_changes_its_leaders_and_catches_up() {
    let mut world = led_by(&LEADERS, 1);
    for (from, to) in [(0, 1), (1, 0), (0, 2), (2, 0)] {
        world.network().cuts.push(Cut { from: Group::Region(from), to: Group::Region(to) });
    }
    world.end_cut_links();
    world.elect(&[1, 2, 4, 5, 7, 8, 9, 12, 15]);
    world.write(18, &set("inside", "v"));
    world.write(19, &set("outside", "v"));
    world.run_for(seconds(60));
    assert!((0..NODES).all(|i| shown(&world, i, "inside").is_some() == (i % 3 == 0)));
    assert!((0..NODES).all(|i| shown(&world, i, "outside").is_some() != (i % 3 == 0)));
    world.network().cuts.clear();
    agree_within(&mut world, seconds(10));
    settle(&mut world);
    assert_fast_and_cheap(&mut world);
}

#[test]
fn a_write_reaches_three_large_regions_with_one_crossing_of_the_distance() {
    let spread = Spread { agents: 900, leaders: 3, latency: latency(), ..Spread::default() };
    let report = spread::run(&spread, &mut |_| ()).unwrap();
    assert!(report.informed >= 1.0 && report.sim_ms < 160, "{} ms", report.sim_ms);
}
