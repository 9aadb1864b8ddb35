//! Delivery in a busy mesh: gaps are found at any rate of writes, and rotation cuts no tree.

use core::time::Duration;

use bytes::Bytes;
use knhk_mesh_core::config::{Config, Detect};
use knhk_mesh_core::identity::Scope;
use knhk_mesh_core::messages::{Call, Lane, Message};
use knhk_mesh_sim::World;
use knhk_mesh_sim::adversary::Kind;
use knhk_mesh_sim::spread::{self, Spread};

use crate::common::{key, ms, seconds, set, settled, sized};

const NODES: usize = 24;
/// The rounds that the manual promises for so many nodes.
const BOUND: Duration = Duration::from_millis(800);
/// The nodes from this one on stay honest, and write.
const FIRST_WRITER: usize = 8;

/// Writes new keys at a steady rate, and measures each until all honest nodes show it.
struct Writers {
    scope: Scope,
    per_second: u32,
    written: usize,
}

impl Writers {
    const fn new(scope: Scope, per_second: u32) -> Self {
        Writers { scope, per_second, written: 0 }
    }

    /// Writes for `span`, and returns the delay of the slowest write.
    fn run(&mut self, world: &mut World, span: Duration) -> Duration {
        let honest = Vec::from_iter((0..world.len()).filter(|&node| world.is_honest(node)));
        let mut open = Vec::new();
        let mut slowest = Duration::ZERO;
        let mut count = 0;

        for step in 1.. {
            let elapsed = ms(5 * step);
            while count < elapsed.min(span).as_millis() * u128::from(self.per_second) / 1_000 {
                let name = format!("key-{}", self.written);
                let writer = FIRST_WRITER + self.written * 7 % (world.len() - FIRST_WRITER);
                world.write_in(writer, self.scope, &set(&name, "value"));
                open.push((key(&name), world.now(), honest.clone()));
                self.written += 1;
                count += 1;
            }
            world.run_for(ms(5));

            let wall = world.clock().wall;
            for (key, began, lacking) in &mut open {
                lacking.retain(|&at| world.node(at).store(self.scope).get(key, wall).is_none());
                slowest = slowest.max(world.now().since(*began));
            }
            open.retain(|(.., lacking)| !lacking.is_empty());
            if (elapsed >= span && open.is_empty()) || slowest > seconds(5) {
                break;
            }
        }
        slowest
    }
}

#[test]
fn when_a_third_stops_forwarding_every_write_meets_the_bound_at_any_rate() {
    for seed in 1..=sized(1, 5) {
        for (per_second, kind) in [(30, Kind::Omit), (100, Kind::Silent), (1_000, Kind::Omit)] {
            let mut world = settled(NODES, Config::default(), seed);
            let mut writers = Writers::new(Scope::Mesh, per_second);
            // Sessions need this long to back off.
            writers.run(&mut world, seconds(3));

            (0..FIRST_WRITER).for_each(|node| world.corrupt(node, kind));
            let slowest = writers.run(&mut world, seconds(2));
            assert!(slowest <= BOUND, "{slowest:?} at {per_second} a second, seed {seed}");
        }
    }
}

#[test]
fn a_burst_reaches_the_nodes_to_which_the_tree_of_an_idle_region_brings_nothing() {
    for seed in 1..=sized(1, 5) {
        let mut world = settled(NODES, Config::default(), seed);
        Writers::new(Scope::Region, 5).run(&mut world, seconds(2));
        world.run_for(seconds(10));

        (0..FIRST_WRITER).for_each(|node| world.corrupt(node, Kind::Silent));
        let mut burst = Writers { written: 100, ..Writers::new(Scope::Region, 500) };
        let slowest = burst.run(&mut world, seconds(2));
        assert!(slowest <= BOUND, "{slowest:?}, seed {seed}");
    }
}

#[test]
fn a_mesh_is_as_quiet_after_a_load_as_before() {
    let mut world = settled(NODES, Config::default(), 1);
    let messages_when_idle = |world: &mut World| {
        world.run_for(seconds(10));
        let before = world.tally().messages;
        world.run_for(seconds(20));
        world.tally().messages - before
    };

    let before = messages_when_idle(&mut world);
    Writers::new(Scope::Mesh, 200).run(&mut world, seconds(2));
    let after = messages_when_idle(&mut world);
    assert!(after <= before * 11 / 10, "{after} instead of {before}");
}

#[test]
fn a_peer_that_always_claims_to_lack_everything_gets_a_limited_number_of_offers() {
    let mut world = settled(NODES, Config::default(), 1);
    Writers::new(Scope::Mesh, 400).run(&mut world, seconds(1));

    // The scope of the mesh, the longest span, a salt, and no frame.
    let body = Bytes::from_static(&[0, 255, 255, 0, 0, 0, 0, 0, 0]);
    let filter = Message::Call(Call { id: u64::MAX - 1, is_answer: true, body }).encode();
    let before = world.tally().bytes;
    for _ in 0..10_000 {
        world.inject(0, FIRST_WRITER, Lane::Digest, &filter);
    }
    world.run_for(ms(50));

    // The budget of a peer is 4 MiB a second.
    let sent = world.tally().bytes - before;
    assert!((1 << 20..5 << 20).contains(&sent), "{sent} bytes");
}

#[test]
fn links_that_are_replaced_do_not_cut_the_tree_of_a_region() {
    let mut world = settled(72, Config { detect: Detect::Auto, ..Config::default() }, 1);
    let mut writers = Writers::new(Scope::Region, sized(2, 15));
    // The region has just stopped growing, so all nodes close their surplus links at once. That can
    // take a link of the tree, and a write then needs a repair.
    let slowest = writers.run(&mut world, seconds(1));
    assert!(slowest <= BOUND, "{slowest:?}");

    let slowest = writers.run(&mut world, seconds(60));
    assert!(slowest < ms(40), "{slowest:?}");
}

#[test]
fn single_updates_pass_a_silent_third_and_lost_messages_in_a_second() {
    let spread = Spread {
        agents: sized(200, 1_000),
        fanout: 10,
        loss: 0.1,
        adversaries: vec![(Kind::Silent, 0.33)],
        updates: sized(30, 200),
        ..Spread::default()
    };
    let report = spread::run(&spread, &mut |_| ()).unwrap();
    let is_in_time = |delay: &Option<u64>| delay.is_some_and(|ms| ms <= 1_000);
    assert!(report.further_ms.iter().all(is_in_time), "{:?}", report.further_ms);
}
