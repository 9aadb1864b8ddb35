//! Puts the [`Pacer`] between a node and the [`Sink`] of its caller.

use super::Node;
use crate::identity::PeerIx;
use crate::messages::Sink;
use crate::pacer::{PacedSink, Pacer, RateLimit, topic_scopes, work_of};
use crate::time::{Now, Time};

impl Node {
    /// Calls `act` with a sink that paces what is sent.
    pub(super) fn paced(
        &mut self,
        now: Now,
        sink: &mut dyn Sink,
        act: impl FnOnce(&mut Node, &mut dyn Sink),
    ) {
        // In a nested call, the sink is paced already.
        let Some(mut pacer) = self.pacer.take() else { return act(self, sink) };
        pacer.release(now.mono, sink);
        act(self, &mut PacedSink { inner: sink, pacer: &mut pacer, now: now.mono });

        while let Some(peer) = self.changed_peers.pop() {
            if self.has_link(peer) {
                self.update_limit(&mut pacer, peer, now.mono);
            } else {
                pacer.remove_link(peer);
            }
        }
        self.counters.congested = self.counters.congested.saturating_add(pacer.take_dropped());
        self.pacer = Some(pacer);
    }

    /// Until its member record has arrived, a peer is assumed to have the limit of this node.
    fn update_limit(&self, pacer: &mut Pacer, peer: PeerIx, now: Time) {
        let announced = self.registry.get(peer).and_then(|it| self.announced_by(&it.id));
        let per_second = announced.map_or(self.settings.rate_limit_per_peer, |it| it.rate_limit);
        let limit = RateLimit { per_second, is_retired: self.has_retired_link(peer) };
        pacer.set_limit(peer, limit, now);
    }

    /// The bytes that a signed message counts against the rate limit, at both ends of a link.
    pub(super) fn work_of(&self, signed: &[u8]) -> usize {
        work_of(signed, topic_scopes(&self.settings))
    }

    /// Charges the send budget for a message of `len` bytes, as a peer will.
    pub(super) fn spend(&mut self, now: Now, len: usize) {
        self.send_budget.spend(now.mono, len, &self.settings);
    }

    /// Sends the frames that wait for tokens, because the node stops.
    pub(super) fn flush_pacer(&mut self, sink: &mut dyn Sink) {
        if let Some(pacer) = &mut self.pacer {
            pacer.flush(sink);
        }
    }
}
