//! Presence: which members are listed in the directory, and which count for the quorum (ADR 0057).
//!
//! ```text
//!                           listed                  counts
//!   runs, or has crashed    yes, until it fails     yes, until an hour after that
//!   said that it stops      while it has a link     no
//!   frozen                  no                      no
//!   ephemeral               while it has a link,    no
//!                           or its record is new
//!   left, or was retired    no                      no
//! ```
//!
//! [`Presences`] holds what this node says about itself, and which members have stopped. A
//! [`Roster`] reads that together with the member records, and tells other parts about members.

mod quorum;
mod roster;
#[cfg(test)]
pub(crate) mod tests;

use core::cmp::Reverse;
use core::time::Duration;
use std::collections::BTreeMap;

use crate::access::Policy;
use crate::identity::{NodeId, PeerIx};
use crate::links::Links;
use crate::membership::{Conduct, Membership, Presence, Reliance};
use crate::partition::OwnVote;
use crate::peer_registry::PeerRegistry;
use crate::phase::Phase;
use crate::rng::Rng;
use crate::time::{Time, WallMs};
use crate::timekeeping::Times;
use quorum::Rejoin;

pub(crate) use quorum::Return;
pub(crate) use roster::Roster;

/// An ephemeral member is gone when its member record is this old.
pub const EPHEMERAL_SILENCE: Duration = Duration::from_secs(600);
/// How often an ephemeral node writes its member record.
const RENEW_INTERVAL: Duration = Duration::from_secs(180);
/// How often a node checks for lapsed ephemeral members, and dials a member that stopped long ago.
const SWEEP_INTERVAL: Duration = Duration::from_secs(10);
/// How often a node dials a member that stopped within [`RECENT_STOP`].
const DIAL_INTERVAL: Duration = Duration::from_secs(1);
const RECENT_STOP: Duration = Duration::from_secs(3_600);

/// The presence of this node, and of the members that have stopped.
pub(crate) struct Presences {
    /// What this node's member record says about its conduct.
    pub(crate) own: Conduct,
    /// What this node's member record says about the relays that it needs.
    pub(crate) reliance: Reliance,
    /// Whether this node counts for the quorum, according to its pass.
    own_vote: OwnVote,
    /// The members that said that they stop, and when. Some may be gone since.
    stopped: BTreeMap<NodeId, WallMs>,
    rejoin: Rejoin,
    next_sweep: Time,
    next_dial: Time,
}

/// The parts of a node that presence uses during one call.
pub(crate) struct Context<'a> {
    pub(crate) now: Time,
    pub(crate) times: Times,
    pub(crate) phase: Phase,
    pub(crate) policy: Policy<'a>,
    pub(crate) links: &'a Links,
    pub(crate) registry: &'a mut PeerRegistry,
    /// Is told when the members that count have changed.
    pub(crate) membership: &'a mut Membership,
    pub(crate) rng: &'a mut Rng,
}

impl Presences {
    pub(crate) fn new() -> Self {
        Presences {
            own: Conduct::default(),
            reliance: Reliance::default(),
            own_vote: OwnVote::Counts,
            stopped: BTreeMap::new(),
            rejoin: Rejoin::default(),
            next_sweep: Time::ZERO,
            next_dial: Time::ZERO,
        }
    }

    fn roster<'a>(&'a self, context: &'a Context<'_>) -> Roster<'a> {
        Roster {
            presences: self,
            policy: context.policy,
            registry: context.registry,
            links: context.links,
            phase: context.phase,
        }
    }

    /// Notes whether this node's pass makes it an ephemeral member, which never counts.
    pub(crate) const fn set_ephemeral(&mut self, is_ephemeral: bool) {
        self.own_vote = if is_ephemeral { OwnVote::Never } else { OwnVote::Counts };
    }

    pub(crate) fn is_ephemeral(&self) -> bool {
        self.own_vote == OwnVote::Never
    }

    /// Whether this node counts for the quorum now.
    pub(crate) const fn own_vote(&self) -> OwnVote {
        if self.own.returning { OwnVote::Awaited } else { self.own_vote }
    }

    /// Stops remembering that `node` has stopped, because its records are dropped.
    pub(crate) fn remove_stopped(&mut self, node: &NodeId) {
        self.stopped.remove(node);
    }

    /// Sets whether a member that was just listed counts for the quorum.
    pub(crate) fn count_member(&self, context: &mut Context<'_>, peer: PeerIx, node: &NodeId) {
        let has_stopped = self.roster(context).conduct_of(node).is_some_and(Conduct::is_out);
        let counts = !has_stopped && !context.policy.is_ephemeral(node);
        context.registry.set_counted(peer, counts);
    }

    /// Unlists a member that has no link and has stopped or lapsed. Returns whether it is such a
    /// member.
    pub(crate) fn unlist_if_offline(&mut self, context: &mut Context<'_>, node: &NodeId) -> bool {
        let roster = self.roster(context);
        let Some((member, announced, at)) = roster.member_record(node) else { return false };
        let is_linked = roster.linked_peer(node).is_some();
        let has_lapsed = roster.has_lapsed(context.times, node);
        let is_out = announced.conduct.is_out() || context.policy.is_frozen(node);
        let has_stopped = is_out && !member.left && !has_lapsed;

        if has_stopped {
            if context.registry.is_known(node) || context.policy.admits(node, &member, at) {
                self.stopped.insert(*node, at);
            }
        } else if self.stopped.remove(node).is_some() {
            // It may count again, and is not reachable for the detector until it is a witness.
            context.membership.check_soon(context.now);
        }

        let is_offline = !is_linked && (has_stopped || has_lapsed);
        if is_offline && context.registry.forget(node) {
            context.membership.suspicions_changed();
            context.membership.check_soon(context.now);
        }
        is_offline
    }

    /// Whether the regular search for lapsed members is due. If so, this schedules the next one.
    pub(crate) fn begin_sweep(&mut self, now: Time) -> bool {
        if now < self.next_sweep {
            return false;
        }
        self.next_sweep = now + SWEEP_INTERVAL;
        true
    }

    /// Whether it is time for [`Presences::next_to_dial`].
    pub(crate) fn is_dial_due(&self, now: Time) -> bool {
        now >= self.next_dial && !self.stopped.is_empty()
    }

    /// Chooses a member that has stopped. It dials its peers when it restarts, but may fail to
    /// reach them: they may have moved, or be behind NAT.
    pub(crate) fn next_to_dial(
        &mut self,
        context: &mut Context<'_>,
        also_old: bool,
    ) -> Option<NodeId> {
        self.next_dial = context.now + DIAL_INTERVAL;

        let lately = context.times.mesh.0.saturating_sub(RECENT_STOP.as_millis() as u64);
        let mut candidates = Vec::new();
        for (node, at) in &self.stopped {
            if also_old || at.0 >= lately || context.links.is_empty() {
                candidates.push((Reverse(*at), *node));
            }
        }
        if candidates.is_empty() {
            return None;
        }

        // Those that stopped last are the most likely to be back.
        candidates.sort_unstable();
        let among = context.rng.below(candidates.len() as u32) + 1;
        let (_, node) = candidates[context.rng.below(among) as usize];

        let roster = self.roster(context);
        let is_gone = roster.presence(&node).is_none_or(|presence| presence == Presence::Gone);
        if is_gone || roster.has_lapsed(context.times, &node) {
            self.stopped.remove(&node);
            return None;
        }
        if context.registry.is_known(&node) || context.policy.is_frozen(&node) {
            return None;
        }
        Some(node)
    }
}
