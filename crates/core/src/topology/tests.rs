//! How groups follow the measured times, and whom the strategies draw.

use super::preference::Preference;
use super::*;
use crate::config::Config;
use crate::identity::{Incarnation, NodeId};
use crate::peer_registry::PeerInfo;
use crate::rng::Rng;

struct Fixture {
    topology: Topology,
    registry: PeerRegistry,
    rounds: u32,
}

impl Fixture {
    /// Peers at these milliseconds. Peers 0-3 are in another region, and 4-7 in another zone.
    fn new(times: &[u64]) -> Self {
        let registry = PeerRegistry::new(NodeId([255; 32]), (&Config::default()).into());
        let mut fixture = Fixture { topology: Topology::default(), registry, rounds: 0 };
        for (n, &ms) in times.iter().enumerate() {
            let info = PeerInfo {
                leads: false,
                id: NodeId([n as u8; 32]),
                name: String::new(),
                addresses: Vec::new(),
                region: if n < 4 { "other" } else { "local" }.into(),
                zone: if (4..8).contains(&n) { "other" } else { "" }.into(),
                incarnation: Incarnation(1),
            };
            fixture.registry.register(info, Time::ZERO).unwrap();
            fixture.measure(n, ms, 3);
        }
        fixture
    }

    fn measure(&mut self, n: usize, ms: u64, times: usize) {
        for _ in 0..times {
            self.registry.observe_rtt(PeerIx::new(n, 0), Duration::from_millis(ms));
            self.topology.measured(PeerIx::new(n, 0), &self.registry, Time::ZERO);
        }
    }

    /// The peers that move after `rounds` more rounds, their new groups, and why.
    fn after(&mut self, rounds: u32) -> Vec<(u8, u128, Cause)> {
        self.rounds += rounds;
        let changes = self.topology.rebalance(self.rounds, &self.registry, Time::ZERO);
        changes.iter().map(|one| (one.node.0[0], one.to.as_millis(), one.cause)).collect()
    }

    fn preference(&self, strategy: Strategy) -> Preference {
        self.topology.preference(strategy, self.registry.all(), &self.registry, &Config::default())
    }
}

#[test]
fn a_lasting_change_moves_a_peer_at_the_hundredth_round_and_a_short_one_does_not() {
    let mut fixture = Fixture::new(&[1, 2, 80, 80]);
    fixture.measure(0, 500, 5);
    fixture.measure(1, 85, 6);
    assert_eq!(fixture.after(99), []);
    assert_eq!(fixture.after(1), [(1, 80, Cause::Slower)]);
    fixture.measure(1, 2, 1);
    assert_eq!(fixture.after(99), []);
    assert_eq!(fixture.after(1), [(1, 1, Cause::Faster)]);
}

#[test]
fn a_peer_that_wavers_around_either_limit_moves_once() {
    let mut fixture = Fixture::new(&[90; 4]);
    let mut waver = |times: [u64; 2]| -> Vec<_> {
        let step = |ms| {
            fixture.measure(0, ms, 6);
            fixture.after(100)
        };
        times.repeat(10).into_iter().flat_map(step).collect()
    };
    assert_eq!(waver([135, 165]), [(0, 165, Cause::Slower)]);
    assert_eq!(waver([132, 108]), [(0, 90, Cause::Merged)]);
}

#[test]
fn new_links_do_not_push_a_move_out_of_the_history() {
    let mut fixture = Fixture::new(&[1, 1]);
    fixture.measure(0, 80, 6);
    fixture.after(100);
    for _ in 0..100 {
        fixture.topology.link_down(PeerIx::new(1, 0));
        fixture.measure(1, 1, 1);
    }
    let history = fixture.topology.history();
    assert_eq!((history.len(), history[0].1.cause), (HISTORY, Cause::Slower));
}

#[test]
fn each_strategy_draws_its_share_of_near_peers() {
    let fixture = Fixture::new(&[[1; 4], [40; 4], [90; 4]].concat());
    let all: Vec<PeerIx> = fixture.registry.all().collect();
    let mut rng = Rng::new(1);
    for (strategy, expected) in [
        (Strategy::Random, [2_000, 2_000, 2_000]),
        (Strategy::Latency, [5_750, 125, 125]),
        (Strategy::Hybrid, [5_200, 400, 400]),
        (Strategy::Geographic, [125, 125, 5_750]),
    ] {
        let preference = fixture.preference(strategy);
        let mut drawn = Vec::new();
        (0..6_000).for_each(|_| preference.draw(&all, 1, &mut rng, &mut drawn));
        for (group, expected) in expected.into_iter().enumerate() {
            let hits = drawn.iter().filter(|peer| peer.index() / 4 == group).count();
            assert!(hits.abs_diff(expected) < 4 * expected.isqrt(), "{strategy:?}: {hits}");
        }
        drawn.clear();
        preference.draw(&all, 20, &mut rng, &mut drawn);
        drawn.sort_unstable();
        assert_eq!(drawn, all);
    }
}

#[test]
fn two_very_near_peers_do_not_make_all_others_far() {
    let fixture = Fixture::new(&[1, 1, 40, 40, 90]);
    let preference = fixture.preference(Strategy::Latency);
    let far: Vec<bool> = fixture.registry.all().map(|peer| preference.is_far(peer)).collect();
    assert_eq!(far, [false, false, false, false, true]);
}

#[test]
fn far_peers_get_only_their_share_of_a_round_that_near_ones_cannot_fill() {
    let Fixture { topology, registry, .. } = Fixture::new(&[&[1; 5][..], &[80; 12]].concat());
    let config = Config { fanout: 10, ..Config::default() };
    let preference = topology.preference(Strategy::Hybrid, registry.all(), &registry, &config);
    let all: Vec<PeerIx> = registry.all().collect();
    let mut rng = Rng::new(1);
    for (among, far) in [(&all[..], 2), (&all[5..], 3)] {
        let mut round = Vec::new();
        preference.draw(among, 10, &mut rng, &mut round);
        preference.limit_far(&mut round, 10, &mut rng);
        assert_eq!(round.iter().filter(|peer| peer.index() >= 5).count(), far);
    }
}
