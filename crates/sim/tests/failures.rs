//! Failed members leave every list in time, live ones stay whoever suspects them, and a member that
//! comes back is listed again. Some tests print their figures (`--nocapture`).

use std::time::Duration;

use knhk_mesh_core::config::{Config, Detect, Mode};
use knhk_mesh_core::frame::Slot;
use knhk_mesh_core::identity::{NodeId, Scope};
use knhk_mesh_core::partition::PartitionStatus;
use knhk_mesh_core::telemetry::Event;
use knhk_mesh_sim::adversary::Kind;
use knhk_mesh_sim::network::{Cut, Group};
use knhk_mesh_sim::{Network, NodeIx, World};

use crate::common::{seconds, set, shown, sized};

/// After this many seconds no list holds a failed member: in a mesh of up to 64, and in a larger
/// one.
const BOUND: [u64; 2] = [90, 180];

fn world(n: usize, detect: Detect, seed: u64) -> World {
    let config = Config { detect, mode: Mode::ReadOnly, ..Config::default() };
    let mut world = World::new(n, config, Network::default(), seed);
    world.run_for(seconds(30));
    world
}

fn lists(world: &World, i: NodeIx, other: NodeIx) -> bool {
    let registry = world.node(i).registry();
    let view = registry.by_id(&world.id(other)).and_then(|peer| registry.get(peer));
    view.is_some_and(|view| view.is_member())
}

fn honest_up(world: &World) -> Vec<NodeIx> {
    (0..world.len()).filter(|&i| world.is_up(i) && world.is_honest(i)).collect()
}

/// How many entries for `who` the running honest nodes have in their lists.
fn listed(world: &World, who: &[NodeIx]) -> usize {
    let in_list = |i: NodeIx| who.iter().filter(|&&o| o != i && lists(world, i, o)).count();
    honest_up(world).into_iter().map(in_list).sum()
}

fn all_list_all(world: &World) {
    let all: Vec<NodeIx> = (0..world.len()).collect();
    assert_eq!(listed(world, &all), all.len() * (all.len() - 1));
    assert!(all.iter().all(|&i| world.node(i).partition() == PartitionStatus::Healthy));
}

/// How often honest nodes reported that one of `who` failed.
fn failures(world: &World, who: &[NodeIx]) -> usize {
    let ids: Vec<NodeId> = who.iter().map(|&i| world.id(i)).collect();
    let failed = |event: &&Event| matches!(event, Event::MemberFailed(id) if ids.contains(id));
    honest_up(world).iter().map(|&i| world.events(i).iter().filter(failed).count()).sum()
}

/// The least and the greatest number of members that an honest node counts.
fn members(world: &World) -> (usize, usize) {
    let all = honest_up(world).into_iter().map(|i| world.node(i).registry().members());
    all.clone().min().zip(all.max()).unwrap()
}

/// Runs for `span` seconds while every liar of [`Kind::Suspect`] suspects all honest nodes.
fn run_suspected(world: &mut World, span: u64) {
    for _ in 0..span.div_ceil(2) {
        world.suspect_all();
        world.run_for(seconds(2));
    }
}

/// The position of the member record of `i` in its chain. Refuting a suspicion advances it.
fn record_of(world: &World, i: NodeIx) -> u64 {
    world.node(i).store(Scope::Mesh).record(&world.id(i), Slot::MEMBER).unwrap().seq.0
}

#[test]
fn failed_members_leave_the_lists_still_count_and_come_back() {
    for (n, dead) in sized(vec![(10, 8..10)], vec![(10, 8..10), (66, 50..55)]) {
        let mut world = world(n, Detect::Auto, 1);
        all_list_all(&world);
        let dead: Vec<NodeIx> = dead.collect();
        dead.iter().for_each(|&i| world.kill(i));
        let start = world.now();
        while listed(&world, &dead) > 0 {
            world.run_for(seconds(1));
            let waited = world.now().since(start).as_secs();
            assert!(waited <= BOUND[usize::from(n > 64)], "{} listings", listed(&world, &dead));
        }
        let took = world.now().since(start).as_secs();
        println!("{n} nodes, {} of them failed: in no list after {took} s", dead.len());
        world.run_for(seconds(60));
        assert_eq!(members(&world), (n, n), "they still count");
        let live = n - dead.len();
        assert_eq!(failures(&world, &dead), live * dead.len(), "each node says it once");
        assert_eq!(failures(&world, &honest_up(&world)), 0, "nobody else failed");
        dead.iter().for_each(|&i| world.restart(i, i % 2 == 0, &[0, 1]));
        world.run_for(seconds(15));
        all_list_all(&world);
        assert_eq!(failures(&world, &dead), live * dead.len(), "and not again when it is back");
        assert!(honest_up(&world).iter().all(|&i| world.node(i).suspects() == 0));
    }
}

#[test]
fn a_third_of_liars_evicts_no_live_member_and_saves_no_failed_one() {
    // Beyond 32 nodes only some of the others are observers of a member.
    for (n, detect) in [(10, Detect::Fast), (sized(16, 40), Detect::Thrifty)] {
        let mut world = world(n, detect, 2);
        let liars: Vec<NodeIx> = (n - (n - 1) / 3..n).collect();
        liars.iter().for_each(|&i| world.corrupt(i, Kind::Suspect));
        let honest = honest_up(&world);
        let before: u64 = honest.iter().map(|&i| record_of(&world, i)).sum();
        run_suspected(&mut world, sized(20, 60));
        let after: u64 = honest.iter().map(|&i| record_of(&world, i)).sum();
        println!("{n} nodes, {} lie for 60 s: {} refutations", liars.len(), after - before);
        assert_eq!(failures(&world, &honest), 0, "{n} nodes");
        assert_eq!(listed(&world, &honest), honest.len() * (honest.len() - 1));
        world.kill(3);
        let start = world.now();
        while listed(&world, &[3]) > 0 {
            let waited = world.now().since(start).as_secs();
            let bound = BOUND[usize::from(detect == Detect::Thrifty)];
            assert!(waited <= bound, "{n}: {}", listed(&world, &[3]));
            run_suspected(&mut world, 2);
        }
        println!("{n} nodes: a failed one in no list after {:?}", world.now().since(start));
    }
}

#[test]
fn a_liar_that_names_a_member_nine_times_is_still_one_observer() {
    let mut world = world(10, Detect::Fast, 7);
    world.corrupt(9, Kind::Suspect);
    world.kill(0);
    // Honest members probe a silent one for a minute before they suspect it.
    for _ in 0..30 {
        world.suspect(9, &[0; 9]);
        world.run_for(seconds(1));
        assert!((1..9).all(|i| lists(&world, i, 0)), "one liar confirmed a failure alone");
    }
}

#[test]
fn a_node_trusts_its_own_probes_if_liars_prevent_a_quorum() {
    let mut world = world(10, Detect::Thrifty, 5);
    // Five of the eight live nodes confirm a failure, and four of them never send a suspicion.
    (6..10).for_each(|i| world.corrupt(i, Kind::Omit));
    let dead = [4, 5];
    dead.iter().for_each(|&i| world.kill(i));
    world.run_for(seconds(BOUND[1]));
    assert_eq!(listed(&world, &dead), 4 * 2, "four cannot confirm a failure");
    let start = world.now();
    while listed(&world, &dead) > 0 {
        assert!(world.now().since(start).as_secs() <= 240, "{}", listed(&world, &dead));
        world.run_for(seconds(5));
    }
    assert_eq!(failures(&world, &honest_up(&world)), 0);
}

#[test]
fn a_node_that_was_cut_off_and_a_new_one_hear_of_failures_soon() {
    let mut world = world(12, Detect::Fast, 3);
    world.split(1);
    world.run_for(seconds(5));
    let dead = [10, 11];
    dead.iter().for_each(|&i| world.kill(i));
    world.run_for(seconds(BOUND[0]));
    assert!(lists(&world, 0, 10), "a node that is cut off confirms nothing");
    assert!((1..10).all(|i| !lists(&world, i, 10) && !lists(&world, i, 11)));
    world.network().cuts.clear();
    let newcomer = world.add();
    world.run_for(seconds(20));
    let all: Vec<NodeIx> = (0..10).chain([newcomer]).collect();
    assert_eq!(listed(&world, &dead), 0);
    assert_eq!(listed(&world, &all), 11 * 10, "the node that was cut off is listed again");
    let back = |event: &&Event| matches!(event, Event::MemberJoined(id) if *id == world.id(10));
    for i in 1..10 {
        assert_eq!(world.events(i).iter().filter(back).count(), 1, "an old record revived it, {i}");
    }
}

#[test]
fn crashes_do_not_raise_the_quorum_for_ever() {
    let mut world = world(9, Detect::Thrifty, 4);
    let mut dead = Vec::new();
    for _ in 0..2 {
        let fresh: Vec<NodeIx> = (0..9).map(|_| world.add()).collect();
        fresh.iter().for_each(|&i| world.dial(i, 0));
        world.run_for(seconds(20));
        // One of nine crashes, the others say goodbye.
        world.kill(fresh[0]);
        fresh[1..].iter().for_each(|&i| world.leave(i));
        world.run_for(seconds(2));
        fresh.iter().for_each(|&i| world.kill(i));
        dead.push(fresh[0]);
        world.run_for(seconds(BOUND[1]));
        assert_eq!(listed(&world, &dead), 0);
        // If more than a third crashed within an hour, that would be a partition.
        world.run_for(seconds(1_000));
    }
    let most = members(&world);
    world.run_for(seconds(3_700));
    println!("9 nodes, 2 crashes in 18 short lives: n was {most:?}, then {:?}", members(&world));
    assert_eq!(members(&world), (9, 9));
    for i in 0..9 {
        assert_eq!(world.node(i).partition(), PartitionStatus::Healthy);
        assert_eq!(world.node(i).registry().failed().len(), 0);
    }
    world.restart(dead[0], true, &[0]);
    world.run_for(seconds(60));
    assert_eq!(members(&world), (10, 10), "a member that comes back counts");
}

#[test]
fn a_member_that_only_one_node_cannot_reach_stays() {
    let mut world = world(10, Detect::Fast, 2);
    let a = Group::Range(3, 4);
    let b = Group::Range(7, 8);
    world.network().cuts = vec![Cut { from: a, to: b }];
    world.run_for(seconds(200));
    all_list_all(&world);
    assert_eq!(failures(&world, &honest_up(&world)), 0);
}

#[test]
fn a_long_split_loses_nobody_for_good() {
    let mut world = world(10, Detect::Fast, 3);
    world.network().split(3);
    world.run_for(seconds(200));
    let listed = |world: &World, i| (0..10).filter(|&o| o != i && lists(world, i, o)).count();
    assert_eq!(listed(&world, 5), 6, "the majority takes the minority off its lists");
    assert_eq!(listed(&world, 0), 9, "the minority confirms nothing");
    world.network().cuts.clear();
    world.run_for(seconds(5));
    all_list_all(&world);
}

#[test]
fn all_restart_at_once_and_all_are_there() {
    let mut world = world(10, Detect::Fast, 4);
    (0..10).for_each(|i| world.kill(i));
    (0..10).for_each(|i| world.restart(i, true, &[(i + 1) % 10, (i + 5) % 10]));
    world.run_for(seconds(15));
    all_list_all(&world);
    assert!(world.agrees());
}

#[test]
fn nodes_that_say_goodbye_leave_nothing_in_the_lists() {
    let mut world = world(6, Detect::Fast, 5);
    for _ in 0..10 {
        let fresh: Vec<NodeIx> = (0..6).map(|_| world.add()).collect();
        world.run_for(seconds(4));
        fresh.iter().for_each(|&i| world.leave(i));
        world.run_for(seconds(2));
        fresh.iter().for_each(|&i| world.kill(i));
    }
    world.run_for(seconds(5));
    for i in 0..6 {
        assert_eq!(world.node(i).registry().members(), 6, "node {i}");
        assert_eq!(world.node(i).partition(), PartitionStatus::Healthy);
        let alarm = |event: &Event| matches!(event, Event::Partitioned { .. });
        assert!(!world.events(i).iter().any(alarm));
    }
}

#[test]
fn slow_nodes_and_nodes_with_wrong_clocks_stay_members() {
    let mut world = world(10, Detect::Fast, 6);
    world.slow_down(4, Duration::from_millis(400));
    world.set_clock_error(5, 600_000);
    world.set_clock_error(6, -600_000);
    world.run_for(seconds(90));
    all_list_all(&world);
    assert_eq!(failures(&world, &honest_up(&world)), 0);
    // The other two refuse writes.
    world.write(4, &set("k", "v"));
    world.run_for(seconds(8));
    assert!((0..10).all(|i| shown(&world, i, "k").is_some()), "the slow one is heard");
}
