//! Passes round-trip times to the latency groups, and reports on them.

use core::time::Duration;

use super::{Node, NodeId, Now};
use crate::config::Strategy;
use crate::identity::PeerIx;
use crate::links::Link;
use crate::messages::Sink;
use crate::peer_registry::RttStats;
use crate::telemetry::{Event, Operation, Regrouping};

/// How far the linked peers of a node are, and which of them its rounds prefer.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct TopologyStatus {
    /// The configured strategy.
    pub strategy: Strategy,
    /// The number of rebalancings since the start.
    pub rebalances: u32,
    /// The linked peers, nearest group first.
    pub peers: Vec<PeerDistance>,
    /// The last changes and the time since each, oldest first.
    pub changes: Vec<(Regrouping, Duration)>,
}

/// How far a linked peer is.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct PeerDistance {
    /// The id of the peer.
    pub node: NodeId,
    /// The round-trip time of its group; `None` until the link was measured three times.
    pub group: Option<Duration>,
    /// Whether it is among the peers that the strategy prefers.
    pub preferred: bool,
    /// Its round-trip times; `None` if none was measured.
    pub rtt: Option<RttStats>,
}

impl Node {
    pub(super) fn on_rtt(&mut self, now: Now, peer: PeerIx, rtt: Duration, sink: &mut dyn Sink) {
        if self.has_link(peer)
            && self.registry.observe_rtt(peer, rtt)
            && let Some(change) = self.topology.measured(peer, &self.registry, now.mono)
        {
            sink.emit(Event::Regrouped(change));
        }
    }

    pub(super) fn rebalance(&mut self, now: Now, sink: &mut dyn Sink) {
        if !self.topology.is_due(self.counters.rounds) {
            return;
        }
        sink.begin(Operation::Rebalance);
        for change in self.topology.rebalance(self.counters.rounds, &self.registry, now.mono) {
            sink.emit(Event::Regrouped(change));
        }
        sink.end(Operation::Rebalance);
    }

    /// The latency groups, and their recent changes.
    #[must_use]
    pub fn topology(&self, now: Now) -> TopologyStatus {
        let Node { topology, registry, settings, links, .. } = self;
        let trusted = links.iter().filter(|link| !link.distrusted()).map(|link| link.peer);
        let preference = topology.preference(settings.strategy, trusted, registry, settings);
        let describe = |link: &Link| {
            Some(PeerDistance {
                node: registry.get(link.peer)?.id,
                group: topology.group_of(link.peer),
                preferred: !link.distrusted() && !preference.is_far(link.peer),
                rtt: registry.round_trips(link.peer).and_then(|trips| trips.stats()),
            })
        };
        let mut peers: Vec<PeerDistance> = links.iter().filter_map(describe).collect();
        peers.sort_unstable_by_key(|peer| (peer.group.unwrap_or(Duration::MAX), peer.node));
        let changes = topology.history().iter().map(|&(at, change)| (change, now.mono.since(at)));
        TopologyStatus {
            strategy: settings.strategy,
            rebalances: topology.rebalances(),
            peers,
            changes: changes.collect(),
        }
    }
}
