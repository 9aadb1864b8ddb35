//! What the part may read of the node around it. Both contexts are borrowed for one call.

use super::tuning::Tuning;
use crate::access::Policy;
use crate::admission::Pass;
use crate::config::Settings;
use crate::crdt::Store;
use crate::identity::{Incarnation, NodeId, Scope};
use crate::membership::{Membership, Presence};
use crate::partition::PartitionStatus;
use crate::presence::Roster;
use crate::time::{Now, WallMs};

/// The inputs to writing and freeing the node's own records in one scope.
#[derive(Clone, Copy)]
pub(crate) struct Context<'a> {
    /// The signed records of the scope.
    pub(crate) store: &'a Store,
    pub(crate) me: NodeId,
    /// Its wall time is the one for timestamps: mesh time, unless that is known to be behind.
    pub(crate) now: Now,
    /// A time that has been reached even if the node's clock is ahead. Whatever cannot be undone
    /// goes by it.
    pub(crate) verified: WallMs,
    /// Whether all members accept the wide slots.
    pub(crate) is_wide: bool,
    /// The node's incarnation, for the lineages of its records.
    pub(crate) start: Incarnation,
    /// A random number for this start, unless it is the first one of the node's key.
    pub(crate) restart: Option<u64>,
    pub(crate) tuning: &'a Tuning,
}

/// The inputs to decisions that depend on other members. Nothing can be changed through it.
#[derive(Clone, Copy)]
pub(crate) struct MeshContext<'a> {
    pub(crate) me: NodeId,
    /// By scope.
    pub(crate) stores: [&'a Store; 2],
    pub(crate) settings: &'a Settings,
    pub(crate) tuning: &'a Tuning,
    /// The members, with their presence, passes and rights.
    pub(crate) roster: Roster<'a>,
    /// The failure detector.
    pub(crate) membership: &'a Membership,
    /// Whether there can be no members besides those that this node knows.
    pub(crate) knows_all_members: bool,
}

impl<'a> MeshContext<'a> {
    pub(crate) const fn store(&self, scope: Scope) -> &'a Store {
        self.stores[scope as usize]
    }

    pub(crate) const fn policy(&self) -> Policy<'a> {
        self.roster.policy
    }

    /// Whether `node` is another node that has left or lapsed, or was retired or denied.
    pub(crate) fn is_gone(&self, node: &NodeId) -> bool {
        *node != self.me && self.roster.presence(node) == Some(Presence::Gone)
    }

    /// The time from which `node` cannot return: it has left, was retired or denied, or its
    /// pass has ended before the `verified` time. A lapsed member can still return.
    pub(crate) fn ended_at(&self, node: &NodeId, verified: WallMs) -> Option<WallMs> {
        if !self.is_gone(node) {
            return None;
        }

        let policy = self.policy();
        if policy.is_retired(node) {
            return Some(policy.retired_at(node).unwrap_or(verified));
        }

        let has_left = policy.member(node).is_none_or(|member| member.left);
        if has_left || policy.is_denied(node) {
            return Some(self.last_signed(node));
        }
        let pass = policy.pass_of(node)?;

        // A member whose inviter was denied keeps its data if it is invited again. The wait has to
        // end, because a malicious inviter may have invented any number of them.
        let grace = self.tuning.retention.as_millis() as u64;
        let void = policy.void_since(&pass).map(|since| WallMs(since.0.saturating_add(grace)));
        self.end_of_ephemeral(&pass).or(void).filter(|end| *end <= verified)
    }

    /// Whether `node` cannot return: see [`MeshContext::ended_at`].
    pub(crate) fn has_ended(&self, node: &NodeId, verified: WallMs) -> bool {
        self.ended_at(node, verified).is_some()
    }

    /// When an ephemeral pass expires. A shorter retention, as in `make explore`, moves that too.
    pub(crate) fn end_of_ephemeral(&self, pass: &Pass) -> Option<WallMs> {
        if !pass.is_ephemeral() {
            return None;
        }
        Some(pass.terms().until.before(Pass::LASTS_EPHEMERAL.saturating_sub(self.tuning.retention)))
    }

    /// The latest stamp in the newest frames of `node`; zero if there are none.
    pub(crate) fn last_signed(&self, node: &NodeId) -> WallMs {
        let heads = self.stores.iter().filter_map(|store| store.head(node));
        heads.map(|head| head.fields.hlc_max.wall()).max().unwrap_or_default()
    }

    /// Whether `node` is a member, online or not.
    pub(crate) fn is_present(&self, node: &NodeId) -> bool {
        self.roster.presence(node).is_some_and(|presence| presence != Presence::Gone)
    }

    /// Whether `node` seems to run. That chooses the collector, and is no evidence for freeing: a
    /// member stays listed if nobody can confirm its failure.
    pub(crate) fn is_online(&self, node: &NodeId) -> bool {
        let Roster { registry, links, .. } = self.roster;
        let Some(peer) = registry.by_id(node) else { return *node == self.me };

        // Without a detector or a quorum, a member that has failed stays listed.
        let is_listed = registry.get(peer).is_some_and(|view| view.is_member())
            && self.membership.detector().is_some()
            && self.membership.partition() == PartitionStatus::Healthy
            && !links.is_empty();
        let is_linked = links.get(peer).is_some();
        self.roster.presence(node) == Some(Presence::Running) && (is_linked || is_listed)
    }
}
