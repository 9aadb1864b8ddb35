//! The parts of the quorum that depend on member records: whether one zone is missing, and when a
//! node counts again after a clean stop. ADR 0135 has the safety argument.
//!
//! The others may keep writing without a node that has stopped. So in mode `read_only`, a restarted
//! node writes and counts again only when it has links with so many counted members that the rest
//! can neither form a quorum, nor become one through other returning nodes.

use core::time::Duration;

use super::{Context, Presences, Roster};
use crate::config::Mode;
use crate::identity::NodeId;
use crate::membership::Presence;
use crate::partition::{Detector, WATCH_ALL_UP_TO, is_one_of_enough_zones, may_count_again};
use crate::time::{Time, WallMs};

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

/// How far a returning node has got.
#[derive(PartialEq, Eq, Debug)]
pub(crate) enum Return {
    /// It has met enough members, and counts again.
    Done,
    /// It still waits, and has to dial these members.
    Waiting { dial: Vec<NodeId> },
}

impl Presences {
    /// Reads from the records that were on disk how the last process of this node ended.
    pub(crate) fn restore(&mut self, context: &Context<'_>) {
        let roster = self.roster(context);
        let me = &context.policy.me;
        let last = roster.announced_by(me).map(|last| last.conduct).unwrap_or_default();
        let announced_at = roster.announced_at(me);

        self.own.returning = last.is_out()
            && context.policy.settings.mode == Mode::ReadOnly
            && context.membership.detector().is_some()
            && roster.counted_members().next().is_some();

        if last.stopped && !last.returning {
            self.rejoin.stopped_at = announced_at;
        }
    }

    /// Checks whether this returning node has met enough members. It `was_confirmed` if a peer has
    /// had the same records.
    pub(crate) fn try_to_count_again(
        &mut self,
        context: &Context<'_>,
        was_confirmed: bool,
    ) -> Return {
        let roster = self.roster(context);
        let (met, unmet): (Vec<_>, Vec<_>) =
            roster.counted_members().partition(|node| roster.has_met(node));
        if met.is_empty() {
            self.rejoin.met = None;
            return self.end_return_if(unmet.is_empty());
        }

        // In a large region nobody has links with half of the members, and samples decide instead.
        let is_small = met.len() + unmet.len() <= WATCH_ALL_UP_TO;
        if is_small && !may_count_again(met.len(), unmet.len(), roster.tie_rivals().is_empty()) {
            self.rejoin.met = None;
            return Return::Waiting { dial: self.unmet_to_dial(context, met.len(), unmet) };
        }

        // A member that seems to count may have stopped too, with its newer record still in
        // transit.
        let wait = if was_confirmed { RECORD_WAIT } else { RECORD_WAIT_UNDER_LOAD };
        let met_at = *self.rejoin.met.get_or_insert(context.now);
        self.end_return_if(context.now.since(met_at) >= wait)
    }

    const fn end_return_if(&mut self, counts: bool) -> Return {
        if !counts {
            return Return::Waiting { dial: Vec::new() };
        }
        self.own.returning = false;
        Return::Done
    }

    /// In its first seconds, a node dials only as many members as gossip needs. If there are more,
    /// its writes would be refused before it has met half of them.
    fn unmet_to_dial(
        &mut self,
        context: &Context<'_>,
        met: usize,
        unmet: Vec<NodeId>,
    ) -> Vec<NodeId> {
        let dials_all_anyway = met + unmet.len() <= context.policy.settings.wanted_links();
        if dials_all_anyway || context.now < self.rejoin.next_dial {
            return Vec::new();
        }

        self.rejoin.next_dial = context.now + DIAL_INTERVAL;
        unmet
    }
}

impl Roster<'_> {
    /// The other members of the region that may be writing. A returning node waits for them.
    pub(crate) fn counted_members(self) -> impl Iterator<Item = NodeId> {
        let listed = self.registry.all().filter(move |peer| self.registry.is_counted(*peer));
        let listed = listed.filter_map(move |peer| self.registry.get(peer)).map(|peer| peer.id);
        listed.chain(self.registry.failed().copied()).filter(move |node| self.shares_region(node))
    }

    /// The other members of the region that have stopped, and may count again, each with the time
    /// of its member record.
    fn members_that_may_return(&self) -> Vec<(NodeId, WallMs)> {
        let mut members = Vec::new();
        for (node, at) in &self.presences.stopped {
            if *node != self.policy.me
                && self.shares_region(node)
                && !self.policy.is_ephemeral(node)
                && !self.policy.is_frozen(node)
                && self.presence(node) != Some(Presence::Gone)
            {
                members.push((*node, *at));
            }
        }
        members
    }

    fn shares_region(&self, node: &NodeId) -> bool {
        self.policy.member(node).is_some_and(|member| member.region == self.policy.settings.region)
    }

    fn has_met(&self, node: &NodeId) -> bool {
        self.linked_peer(node).is_some()
    }

    /// The stopped members for which this returning node waits, if it has met exactly half of the
    /// counted ones. It counts again when they are started or retired.
    pub(crate) fn awaited_stopped_members(&self) -> Vec<NodeId> {
        let met = self.counted_members().filter(|node| self.has_met(node)).count();
        let is_tie = self.presences.own.returning && 2 * met == self.counted_members().count();
        if is_tie { self.tie_rivals() } else { Vec::new() }
    }

    /// The members that could be returning out of this node's reach, and would win a tie there.
    /// All compare the same signed timestamps, so wrong clocks cannot let two sides win.
    fn tie_rivals(&self) -> Vec<NodeId> {
        let mut rivals = Vec::new();
        let own_stop = self.presences.rejoin.stopped_at.map(|at| (at, self.policy.me));
        for (node, at) in self.members_that_may_return() {
            if self.has_met(&node) {
                continue;
            }

            if own_stop.is_none_or(|own| own < (at, node)) {
                rivals.push(node);
            }
        }
        rivals
    }

    /// Whether at least a third of the other counted members are missing, all in one of enough
    /// zones.
    pub(crate) fn lacks_one_zone(&self, detector: &Detector, now: Time) -> bool {
        if !detector.watches_all() {
            return false;
        }

        // While two thirds are reachable, no record has to be read.
        let region = &self.policy.settings.region;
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

        let mut zones = vec![self.policy.settings.zone.clone()];
        let mut missing_zones = Vec::new();
        for (node, is_missing) in nodes {
            let Some(member) = self.policy.member(&node) else { return false };
            if is_missing {
                missing_zones.push(member.zone.clone());
            }
            zones.push(member.zone);
        }
        is_one_of_enough_zones(&missing_zones, &zones)
    }
}
