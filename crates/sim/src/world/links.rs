//! Links between machines. A dial succeeds if both nodes run, the network connects them, and the
//! handshake ends in time. A link ends when a node closes it or a cut separates its ends.

use core::cmp::Reverse;
use core::time::Duration;

use knhk_mesh_core::messages::Input;
use knhk_mesh_core::rng::{Rng, mix};

use super::{NodeIx, World};
use crate::engine::Ms;
use crate::engine::shard::Request;
use crate::network::Group;

/// How many messages a handshake takes, one after the other.
const HANDSHAKE_MESSAGES: Ms = 3;
/// Milliseconds after which a handshake fails, as for a real link.
const HANDSHAKE_TIMEOUT: Ms = 3_000;
/// How often a handshake is tried in that time if its messages are lost.
const TRIES: usize = 3;

/// A dial whose handshake ends at `ms`.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Dial {
    pub(super) ms: Ms,
    order: u64,
    from: NodeIx,
    to: NodeIx,
}

impl World {
    /// All links, each with the smaller index first.
    pub fn links(&self) -> impl Iterator<Item = (NodeIx, NodeIx)> + '_ {
        self.links.iter().copied()
    }

    /// How many dials all nodes have begun.
    #[must_use]
    pub const fn dials_begun(&self) -> u64 {
        self.dials_begun
    }

    /// Node `a` dials node `b`.
    pub fn dial(&mut self, a: NodeIx, b: NodeIx) {
        self.dials_begun += 1;
        self.count += 1;
        let ms = self.engine.now + self.handshake_ms(a, b).min(HANDSHAKE_TIMEOUT);
        self.dials.push(Reverse(Dial { ms, order: self.count, from: a, to: b }));
    }

    fn handshake_ms(&self, a: NodeIx, b: NodeIx) -> Ms {
        let shared = &self.engine.shared;
        let way = shared.network.latency.min_ms(a, b).max(shared.network.latency.min_ms(b, a));
        HANDSHAKE_MESSAGES * (way + shared.slowness[a] + shared.slowness[b])
    }

    /// Whether a handshake succeeds with the network as it is at its end.
    fn connects(&self, Dial { order, from, to, .. }: &Dial) -> bool {
        let network = &self.engine.shared.network;
        let losses = [network.loss_between(*from, *to), network.loss_between(*to, *from)];
        let arrives = (1.0 - losses[0]) * (1.0 - losses[1]);
        let mut rng = Rng::new(mix(self.seed ^ mix(*order)));
        network.connects(*from, *to)
            && !self.engine.shared.separates(*from, *to)
            && self.handshake_ms(*from, *to) <= HANDSHAKE_TIMEOUT
            && (0..TRIES).any(|_| !rng.chance(1.0 - arrives))
    }

    /// Cuts the nodes below `at` off from the others, and ends the links between them.
    pub fn split(&mut self, at: NodeIx) {
        self.network().split(at);
        self.end_cut_links();
    }

    /// Cuts `nodes` off from the others, in place of those of the last call. No link ends by that.
    pub fn cut_off(&mut self, nodes: &[NodeIx]) {
        let mut is_cut_off = vec![false; self.len()];
        nodes.iter().for_each(|&i| is_cut_off[i] = true);
        self.engine.shared.is_cut_off = is_cut_off;
    }

    /// Ends the links that cuts have interrupted.
    pub fn end_cut_links(&mut self) {
        let network = &self.engine.shared.network;
        let cut: Vec<_> =
            self.links.iter().filter(|(a, b)| !network.connects(*a, *b)).copied().collect();
        for (a, b) in cut {
            self.unlink(a, b);
        }
    }

    /// Removes all cuts. After a split, each of the first `dials` nodes dials a node on the other
    /// side.
    pub fn heal(&mut self, dials: usize) {
        let cuts = core::mem::take(&mut self.network().cuts);
        let at = cuts.iter().find_map(|cut| match cut.from {
            Group::Range(0, at) if at < self.len() => Some(at),
            _ => None,
        });
        let Some(at) = at else { return };
        for i in 0..dials.min(at) {
            let other = at + self.rng.below((self.len() - at) as u32) as usize;
            self.dial(i, other);
        }
    }

    /// Ends the link between two nodes.
    pub fn unlink(&mut self, a: NodeIx, b: NodeIx) {
        self.links.remove(&(a.min(b), a.max(b)));
        for (me, other) in [(a, b), (b, a)] {
            let other = self.engine.host(other).node.id();
            if self.engine.host(me).up
                && let Some(peer) = self.engine.host(me).node.peer(&other)
            {
                self.handle(me, Input::LinkDown(peer));
            }
        }
    }

    /// Dials and closes the links that nodes have requested, which may lead to more requests.
    pub(super) fn grant_requests(&mut self) {
        loop {
            let requests = self.engine.take_requests();
            if requests.is_empty() {
                return;
            }
            for request in requests {
                match request {
                    Request::Connect { from, to } => self.dial(from, to),
                    Request::Close { a, b } => self.unlink(a, b),
                }
            }
        }
    }

    /// Tells the nodes the round-trip times of their links as often as the shell does.
    pub(super) fn measure_links(&mut self) {
        const EVERY: Ms = 5_000;
        let now = self.engine.now;
        if now < self.next_measuring {
            return;
        }
        self.next_measuring = now + EVERY;
        let mut rng = Rng::new(mix(self.seed) ^ now);
        for (me, other) in self.links.iter().flat_map(|&(a, b)| [(a, b), (b, a)]) {
            let Some(peer) = self.node(me).peer(&self.id(other)) else { continue };
            if !self.is_up(me) {
                continue;
            }

            let (shard, local, shared) = self.engine.place(me);
            let there = shared.network.latency.one_way_ms(me, other, &mut rng);
            let back = shared.network.latency.one_way_ms(other, me, &mut rng);
            let ms = there + back + 2 * (shared.slowness[me] + shared.slowness[other]);
            shard.call(now, local, shared, Input::Rtt(peer, Duration::from_millis(ms)));
        }
    }

    /// Ends the handshake of a dial.
    pub(super) fn answer(&mut self, dial: Dial) {
        let Dial { from, to, .. } = dial;
        let both = from != to && self.is_up(from) && self.is_up(to);
        let ids = [from, to].map(|i| self.engine.host(i).node.id());
        if !both || !self.connects(&dial) {
            if self.is_up(from) {
                self.handle(from, Input::DialFailed(ids[1]));
            }
            return;
        }
        self.links.insert((from.min(to), from.max(to)));
        self.handle(from, Input::LinkUp { node: ids[1], dialled: true });
        self.handle(to, Input::LinkUp { node: ids[0], dialled: false });
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::network::{Cut, Network};
    use knhk_mesh_core::config::Config;
    use knhk_mesh_core::time::Time;

    /// How many of a hundred dials from node 0 to node 1 succeed if node 1 is slow.
    fn successes(network: Network, slow_ms: u64) -> usize {
        let mut world = World::new(2, Config::default(), network, 3);
        world.slow_down(1, Duration::from_millis(slow_ms));
        world.run_until(Time::from_ms(20), |_| false);
        let mut linked = 0;
        for _ in 0..100 {
            world.unlink(0, 1);
            world.dial(0, 1);
            let end = world.now() + Duration::from_millis(HANDSHAKE_TIMEOUT);
            linked += usize::from(world.run_until(end, |world| world.links().next().is_some()));
        }
        linked
    }

    #[test]
    fn a_dial_fails_if_its_messages_are_lost_or_take_too_long() {
        let half = (Cut { from: Group::Range(0, 1), to: Group::Range(1, 2) }, 0.8);
        let lossy = Network { lossy: vec![half], ..Network::default() };
        assert_eq!(successes(Network::default(), 0), 100);
        assert_eq!(successes(Network::default(), 900), 100);
        assert_eq!(successes(Network::default(), 2_000), 0);
        // A share of 0.8^3 fails, but the node itself dials as well.
        assert!((30..100).contains(&successes(lossy, 0)));
    }
}
