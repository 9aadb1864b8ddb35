//! Latency groups, and rounds that prefer near peers. `--nocapture` shows the figures.
#![allow(clippy::print_stdout, reason = "the figures are those of ADR 0048")]

use core::time::Duration;

use crate::common::{ms, seconds, set, shown, sized, status};
use knhk_mesh_core::config::{Config, Delivery, Strategy};
use knhk_mesh_core::telemetry::{Cause, Event, Regrouping};
use knhk_mesh_sim::adversary::Kind;
use knhk_mesh_sim::latency::Latency;
use knhk_mesh_sim::{Network, World};

const SITES: usize = 4;

/// Four sites, each at different distances from the others. Node i is at site i mod 4. A jitter of
/// 22 % on top is 10 % to either side of the mean.
fn sites() -> Network {
    let ways = "regions = ['a', 'b', 'c', 'd']\njitter = 0.22\n\
        one_way_ms = [[1, 18, 40, 72], [18, 1, 72, 40], [40, 72, 1, 18], [72, 40, 18, 1]]";
    Network { latency: Latency::from_toml("sites", ways).unwrap(), ..Network::default() }
}

/// All nodes name the same region, so only their measurements tell the sites apart.
fn measured(nodes: usize, config: Config, seed: u64) -> World {
    let mut world = World::standing(nodes, config, sites(), seed);
    world.run_for(seconds(25));
    world
}

/// The adjusted Rand index of the groups of node `i` against the sites (Hubert and Arabie, 1985).
fn rand_index(world: &World, i: usize) -> f64 {
    let peers = world.node(i).topology(world.clock()).peers;
    let labels = peers.iter().filter_map(|p| Some((p.group?, world.by_id(&p.node)? % SITES)));
    let labels: Vec<_> = labels.collect();
    assert!(4 * labels.len() >= 3 * peers.len(), "only new links have no group");
    let mut pairs = [[0.0; 2]; 2];
    for (at, a) in labels.iter().enumerate() {
        for b in &labels[..at] {
            pairs[usize::from(a.0 == b.0)][usize::from(a.1 == b.1)] += 1.0;
        }
    }
    let [[apart, split], [mixed, together]] = pairs;
    2.0 * (apart * together - split * mixed)
        / ((apart + split) * (split + together) + (apart + mixed) * (mixed + together))
}

fn least_rand_index(world: &World) -> f64 {
    (0..world.len()).map(|i| rand_index(world, i)).min_by(f64::total_cmp).unwrap()
}

/// The changes at node `i`, without the first group of each link.
fn moves(world: &World, i: usize) -> Vec<Regrouping> {
    let moved = |event: &Event| match event {
        Event::Regrouped(change) if change.cause != Cause::Measured => Some(*change),
        _ => None,
    };
    world.events(i).iter().filter_map(moved).collect()
}

#[test]
fn planted_groups_are_found() {
    let index = least_rand_index(&measured(200, Config::default(), 1));
    println!("least adjusted Rand index of 200 nodes: {index:.3}");
    assert!(index >= 0.95);
}

#[test]
fn no_peer_changes_its_group_in_an_hour_unless_its_distance_changes() {
    let mut world = measured(24, Config::default(), 2);
    world.run_for(seconds(3_600));
    let moved: usize = (0..24).map(|i| moves(&world, i).len()).sum();
    let rebalances: u32 = (0..24).map(|i| world.node(i).topology(world.clock()).rebalances).sum();
    let index = least_rand_index(&world);
    println!("one hour: {moved} moves in {rebalances} rebalancings, least index {index:.3}");
    assert!(moved == 0 && rebalances > 500 && index >= 0.95);

    world.slow_down(0, ms(100));
    world.run_for(seconds(200));
    let seen: Vec<_> = (1..24).map(|i| moves(&world, i)).filter(|all| !all.is_empty()).collect();
    assert!(seen.len() >= 5, "{seen:?}");
    for all in seen {
        assert_eq!((all.len(), all[0].node, all[0].cause), (1, world.id(0), Cause::Slower));
    }
}

/// The mean round-trip time of the links that digests take, with a write after every `pause`.
fn mean_rtt_ms(strategy: Strategy, pause: Duration) -> f64 {
    let mut world = measured(60, Config { strategy, ..Config::default() }, 3);
    let before = world.tally();
    for count in 0..30 {
        world.write(count, &set("key", "value"));
        world.run_for(pause);
    }
    assert!(world.node(0).counters().selections[strategy as usize] > 30);
    let after = world.tally();
    2.0 * (after.digest_ms - before.digest_ms) as f64 / (after.digests - before.digests) as f64
}

#[test]
fn an_exchange_takes_less_than_half_as_long_as_with_random_peers() {
    for pause in [ms(100), seconds(1)] {
        let [random, hybrid, latency] = [Strategy::Random, Strategy::Hybrid, Strategy::Latency]
            .map(|strategy| mean_rtt_ms(strategy, pause));
        println!(
            "mean RTT, a write every {pause:?}: \
             random {random:.1} ms, hybrid {hybrid:.1} ms, latency {latency:.1} ms"
        );
        assert!(hybrid < random / 2.0 && latency < hybrid);
    }
}

/// The median and the longest time in which a write reaches all honest nodes, after a third of the
/// nodes fell silent.
fn delivery_times(strategy: Strategy, delivery: Delivery, seeds: u64) -> [Duration; 2] {
    let mut times = Vec::new();
    for seed in 0..seeds {
        let mut world = measured(60, Config { strategy, delivery, ..Config::default() }, seed);
        // The tree loses its spare links first, so that the silent nodes cut it.
        world.write(0, &set("key", "first"));
        world.run_for(seconds(2));
        (40..60).for_each(|i| world.corrupt(i, Kind::Silent));
        for writer in 0..10 {
            let value = writer.to_string();
            let wrote = world.now();
            world.write(writer, &set("key", &value));
            let all_have_it = |world: &mut World| {
                (0..40).all(|i| shown(world, i, "key").as_ref() == Some(&value))
            };
            assert!(world.run_until(wrote + seconds(5), all_have_it));
            times.push(world.now().since(wrote));
            world.run_for(ms(500));
        }
    }
    times.sort_unstable();
    [times[times.len() / 2], times[times.len() - 1]]
}

#[test]
fn delivery_with_a_third_silent_is_as_with_random_peers() {
    let seeds = sized(2, 4);
    for delivery in [Delivery::TreeAndRounds, Delivery::RoundsOnly] {
        let random = delivery_times(Strategy::Random, delivery, seeds);
        let hybrid = delivery_times(Strategy::Hybrid, delivery, seeds);
        println!("{delivery:?}, median and longest: random {random:?}, hybrid {hybrid:?}");
        assert!(hybrid[0] <= random[0].mul_f64(1.1));
        // The longest of forty times varies much more than their median.
        assert!(hybrid[1] <= random[1].mul_f64(1.5));
    }
}

#[test]
fn a_node_that_is_far_from_all_others_still_learns_that_they_agree() {
    let config = Config { strategy: Strategy::Latency, ..Config::default() };
    let mut world = World::standing(10, config, Network::default(), 4);
    world.slow_down(0, ms(40));
    world.write(1, &set("key", "value"));
    world.run_for(seconds(25));
    let mut converged = 0;
    for _ in 0..100 {
        world.run_for(seconds(1));
        if status(&mut world, 0).converged {
            converged += 1;
        }
    }
    assert!(converged >= 95);
}
