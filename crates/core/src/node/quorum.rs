//! The parts of the quorum that depend on member records: whether one zone is missing, and when a
//! node counts again after a clean stop. ADR 0135 has the safety argument.
//!
//! The others may keep writing without a node that has stopped. So in mode `read_only`, a restarted
//! node writes and counts again only when it has links with so many counted members that the rest
//! can neither form a quorum, nor become one through other returning nodes.

use core::time::Duration;

use super::{Node, NodeId, Now, Scope};
use crate::config::Mode;
use crate::frame::Slot;
use crate::identity::PeerIx;
use crate::membership::Presence;
use crate::messages::{Lane, Message, Sink};
use crate::partition::{WATCH_ALL_UP_TO, is_one_of_enough_zones, may_count_again};
use crate::time::{Time, WallMs};

/// Below this protocol version, a returning node counts again once it has met more than a third.
const MAJORITY_VERSION: u8 = 5;
/// How long a returning node waits for newer member records of its linked peers: if it has already
/// agreed with some peer, and if it has not because many nodes are writing.
const RECORD_WAIT: Duration = Duration::from_millis(250);
const RECORD_WAIT_UNDER_LOAD: Duration = Duration::from_secs(2);
/// How often a returning node dials the members that it has not met.
const DIAL_INTERVAL: Duration = Duration::from_secs(2);

/// The state of a node that has restarted after a clean stop.
#[derive(Default)]
pub(super) struct Rejoin {
    /// When it stopped counting. `None` if a later start has overwritten that record.
    stopped_at: Option<WallMs>,
    /// Since when it has links with enough members that seem to count.
    met: Option<Time>,
    next_dial: Time,
}

impl Node {
    /// Reads from the records that were on disk how the last process of this node ended.
    pub(super) fn restore_presence(&mut self) {
        let last = self.announced_by(&self.id()).map(|last| last.conduct).unwrap_or_default();
        self.presences.own.returning = last.is_out()
            && self.settings.mode == Mode::ReadOnly
            && self.membership.detector().is_some()
            && self.counted_members().next().is_some();

        if last.stopped && !last.returning {
            self.presences.rejoin.stopped_at = self.announced_at(&self.id());
        }
    }

    /// The other members of the region that may be writing. A returning node waits for them.
    pub fn counted_members(&self) -> impl Iterator<Item = NodeId> {
        let listed = self.registry.all().filter(|peer| self.registry.is_counted(*peer));
        let listed = listed.filter_map(|peer| self.registry.get(peer)).map(|peer| peer.id);
        listed.chain(self.registry.failed().copied()).filter(|node| self.shares_region(node))
    }

    /// The other members of the region that have stopped, and may count again, each with the time
    /// of its member record.
    fn members_that_may_return(&self) -> Vec<(NodeId, WallMs)> {
        let mut members = Vec::new();
        for (node, at) in &self.presences.stopped {
            if *node != self.id()
                && self.shares_region(node)
                && !self.is_ephemeral(node)
                && !self.is_frozen(node)
                && self.presence(node) != Some(Presence::Gone)
            {
                members.push((*node, *at));
            }
        }
        members
    }

    fn shares_region(&self, node: &NodeId) -> bool {
        self.member(node).is_some_and(|member| member.region == self.settings.region)
    }

    fn has_met(&self, node: &NodeId) -> bool {
        self.peer(node).is_some_and(|peer| self.has_link(peer))
    }

    /// Sends a new peer the member record of a returning node. That peer may be returning too, and
    /// would count this node as met. Repair can take longer than [`RECORD_WAIT`].
    pub(super) fn send_returning_record(&self, peer: PeerIx, sink: &mut dyn Sink) {
        let store = self.store(Scope::Mesh);
        if self.is_returning()
            && let Some(entry) = store.entry_at(&self.id(), Slot::MEMBER)
            && let Some(record) = store.export_alone(entry)
        {
            sink.send(&[peer], Lane::Bulk, &Message::exported(record));
        }
    }

    /// Whether this returning node has met enough members. If not, it dials the others.
    pub(super) fn try_to_count_again(&mut self, now: Now, sink: &mut dyn Sink) -> bool {
        let (met, unmet): (Vec<_>, Vec<_>) =
            self.counted_members().partition(|node| self.has_met(node));
        if met.is_empty() {
            self.presences.rejoin.met = None;
            return unmet.is_empty();
        }

        // In a large region nobody has links with half of the members, and samples decide instead.
        let is_small = met.len() + unmet.len() <= WATCH_ALL_UP_TO;
        if is_small && !may_count_again(met.len(), unmet.len(), self.tie_rivals().is_empty()) {
            self.presences.rejoin.met = None;
            self.dial_unmet(now, met.len(), &unmet, sink);
            return false;
        }

        // A member that seems to count may have stopped too, with its newer record still in
        // transit.
        let wait = if self.was_confirmed { RECORD_WAIT } else { RECORD_WAIT_UNDER_LOAD };
        now.mono.since(*self.presences.rejoin.met.get_or_insert(now.mono)) >= wait
    }

    /// The stopped members for which this returning node waits, if it has met exactly half of the
    /// counted ones. It counts again when they are started or retired.
    #[must_use]
    pub fn awaited_stopped_members(&self) -> Vec<NodeId> {
        let met = self.counted_members().filter(|node| self.has_met(node)).count();
        let is_tie = self.is_returning() && 2 * met == self.counted_members().count();
        if is_tie { self.tie_rivals() } else { Vec::new() }
    }

    /// The members that could be returning out of this node's reach, and would win a tie there.
    /// All compare the same signed timestamps, so wrong clocks cannot let two sides win.
    fn tie_rivals(&self) -> Vec<NodeId> {
        let mut rivals = Vec::new();
        let own_stop = self.presences.rejoin.stopped_at.map(|at| (at, self.id()));
        for (node, at) in self.members_that_may_return() {
            if self.has_met(&node) {
                continue;
            }

            // An outdated node takes every tie as won.
            let is_outdated =
                self.announced_by(&node).is_none_or(|said| said.protocol < MAJORITY_VERSION);
            if is_outdated || own_stop.is_none_or(|own| own < (at, node)) {
                rivals.push(node);
            }
        }
        rivals
    }

    /// In its first seconds, a node dials only as many members as gossip needs. If there are more,
    /// its writes would be refused before it has met half of them.
    fn dial_unmet(&mut self, now: Now, met: usize, unmet: &[NodeId], sink: &mut dyn Sink) {
        let dials_all_anyway = met + unmet.len() <= self.settings.wanted_links();
        if dials_all_anyway || now.mono < self.presences.rejoin.next_dial {
            return;
        }
        self.presences.rejoin.next_dial = now.mono + DIAL_INTERVAL;

        let (membership, mut context) = self.membership_context(now, sink);
        for node in unmet {
            membership.dial_urgently(&mut context, *node);
        }
    }

    /// Tells the partition detector before each check whether a majority is a quorum.
    pub(super) fn update_zone_quorum(&mut self, now: Time) {
        if self.membership.detector().is_some_and(|detector| detector.is_due(now)) {
            let lacks_one_zone = self.lacks_one_zone(now);
            self.membership.set_lacks_one_zone(lacks_one_zone);
        }
    }

    /// Whether at least a third of the other counted members are missing, all in one of enough
    /// zones, and no outdated member could return on their side.
    fn lacks_one_zone(&self, now: Time) -> bool {
        let Some(detector) = self.membership.detector() else { return false };
        if !detector.watches_all() {
            return false;
        }

        // While two thirds are reachable, no record has to be read.
        let region = &self.settings.region;
        let failed = self.registry.members_in(region) - self.registry.count_in(region) - 1;
        let missing = failed + detector.unreachable(now);
        if missing == 0 || 3 * missing < failed + detector.witnesses().count() {
            return false;
        }

        let mut nodes = Vec::new();
        for peer in detector.witnesses().filter_map(|peer| self.registry.get(peer)) {
            nodes.push((peer.id, detector.watches(peer.ix, now) == Some(false)));
        }
        let failed = self.registry.failed().filter(|node| self.shares_region(node));
        nodes.extend(failed.map(|node| (*node, true)));
        // A zone whose only member is restarting is still a zone.
        nodes.extend(self.members_that_may_return().into_iter().map(|(node, _)| (node, false)));

        let mut zones = vec![self.settings.zone.clone()];
        let mut missing_zones = Vec::new();
        for (node, is_missing) in nodes {
            let Some(member) = self.member(&node) else { return false };
            if member.wire_version < MAJORITY_VERSION {
                return false;
            }
            if is_missing {
                missing_zones.push(member.zone.clone());
            }
            zones.push(member.zone);
        }
        is_one_of_enough_zones(&missing_zones, &zones)
    }
}
