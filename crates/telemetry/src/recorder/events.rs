//! Emits telemetry events for the core's events, for elections and for convergence.

use std::mem::replace;
use std::time::Duration;

use knhk_mesh::identity::{NodeId, Scope};
use knhk_mesh::leaders::Group;
use knhk_mesh::status::Refused;
use knhk_mesh_core::node::Node;
use knhk_mesh_core::telemetry::Event;
use knhk_mesh_core::time::{Now, Time};

use super::Recorder;
use crate::region::Notice;
use crate::registry::{self, ByzantineType, PeerRemovalReason, event, metric};

/// The minimum time between two convergence events.
const CONVERGED_EVENT_INTERVAL: Duration = Duration::from_secs(10);

#[derive(Default)]
pub(super) struct Convergence {
    /// The node's counters of merged records and of digests, as of the last turn.
    merged: u64,
    digests: u32,
    /// The time and round of the last change; `None` once the peers' digests have confirmed it.
    changed: Option<(Time, u32)>,
    next_event: Time,
}

impl Convergence {
    /// Whether the node has a change that its peers have not confirmed.
    pub(super) const fn is_pending(&self) -> bool {
        self.changed.is_some()
    }
}

impl Recorder {
    fn emit(&self, event: registry::Event) {
        if self.region.exports_events {
            self.region.add_event(event.clone());
        }
        // Fails only if there is no subscriber.
        let _ = self.notices.send(Notice::Event(event));
    }

    pub(super) fn report(&mut self, event: Event, node: &Node, now: Now) {
        let id = &self.id;
        let removed = |peer: NodeId, why| event::peer_removed(id, &peer.to_string(), why);
        let mut byzantine = |peer: NodeId, kind, evidence: &str| {
            self.new.record(metric::byzantine_detected(kind), 1.0);
            event::byzantine_detected(id, &peer.to_string(), kind, evidence)
        };
        let event = match event {
            Event::MemberJoined(peer) => {
                let view = node.peer(&peer).and_then(|peer| node.registry().get(peer));
                event::peer_registered(id, &peer.to_string(), view.map_or("", |view| view.region))
            }
            Event::MemberFailed(peer) => removed(peer, PeerRemovalReason::Timeout),
            Event::MemberStopped(peer) => removed(peer, PeerRemovalReason::Explicit),
            Event::MemberLeft(peer) => {
                let denial = node.store(Scope::Mesh).denial_of(&peer);
                match denial.is_some_and(|denial| !denial.is_of_itself()) {
                    true => removed(peer, PeerRemovalReason::Evicted),
                    false => removed(peer, PeerRemovalReason::Explicit),
                }
            }
            Event::Convicted(peer, incarnation) => {
                let evidence = format!("contradicting frames in incarnation {}", incarnation.0);
                byzantine(peer, ByzantineType::Equivocation, &evidence)
            }
            Event::Distrusted(peer, why @ (Refused::Signature | Refused::Root)) => {
                byzantine(peer, ByzantineType::InvalidSignature, &why.to_string())
            }
            Event::Distrusted(peer, why) => {
                byzantine(peer, ByzantineType::Malformed, &why.to_string())
            }
            Event::Partitioned { reachable, required } => {
                self.new.record(metric::partition_detected(), 1.0);
                if let Some(silence) = node.detector().and_then(|d| d.latest_silence(now.mono)) {
                    self.new.record(metric::partition_detection_time(), silence.as_secs_f64());
                }
                event::partition_detected(id, reachable.into(), required.into())
            }
            Event::Healed { recovery_ms } => {
                let seconds = f64::from(recovery_ms) / 1_000.0;
                self.new.record(metric::partition_recovery_time(), seconds);
                event::partition_recovered(id, seconds)
            }
            _ => return,
        };
        self.emit(event);
    }

    /// Only the winner reports an election, so that it is counted once.
    pub(super) fn track_leader(&mut self, scope: Scope, group: &Group) {
        let old = self.groups[scope as usize].replace(group.clone());
        let election = |group: &Group| (group.epoch, group.term, group.leader);
        if group.leader != self.node || old.as_ref().map(election) == Some(election(group)) {
            return;
        }
        self.new.record(metric::region_leader_elections(scope.into()), 1.0);
        if let Some(old) = old.filter(|old| old.leader != self.node) {
            self.emit(event::leader_lost(&self.id, scope.into(), &old.leader.to_string()));
        }
        self.emit(event::leader_elected(&self.id, scope.into(), group.term as i64));
    }

    pub(super) fn track_convergence(&mut self, node: &mut Node, now: Now) {
        let last = &mut self.convergence;
        let counters = node.counters();
        let round = counters.rounds;
        let has_digest = replace(&mut last.digests, counters.digests) != counters.digests;
        if replace(&mut last.merged, counters.merged) != counters.merged {
            last.changed = Some((now.mono, round));
            return;
        }
        if !has_digest {
            return;
        }
        let Some((since, first_round)) = last.changed else { return };
        let status = node.status(now);
        if !status.converged || !status.lag.is_zero() {
            return;
        }
        last.changed = None;
        let seconds = now.mono.since(since).as_secs_f64();
        self.new.record(metric::gossip_convergence_time(), seconds);
        self.new.record(metric::gossip_convergence_rounds(), (round - first_round).into());
        if self.region.exports_events && now.mono >= last.next_event {
            last.next_event = now.mono + CONVERGED_EVENT_INTERVAL;
            self.region.add_event(event::gossip_converged(&self.id, round.into(), seconds));
        }
    }
}
