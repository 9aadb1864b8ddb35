//! What the part may read of the node around it. Both contexts are borrowed for one call.

use super::tuning::Tuning;
use crate::access::Policy;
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
    /// Whether all members accept the slots of protocol version 2.
    pub(crate) is_wide: bool,
    /// Whether values that others hide are retained. Before protocol version 3, the others could
    /// not free the slots of their deletions meanwhile.
    pub(crate) retains: bool,
    /// The node's incarnation, if its records get a lineage: from protocol version 6 on.
    pub(crate) start: Option<Incarnation>,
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
    /// The protocol version of the mesh.
    pub(crate) version: u8,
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

    /// Whether `node` is a member, online or not.
    pub(crate) fn is_present(&self, node: &NodeId) -> bool {
        self.roster.presence(node).is_some_and(|presence| presence != Presence::Gone)
    }

    /// Whether `node` runs, and this node would have noticed its failure.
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

    /// Whether all other members announce at least this protocol version, offline ones too.
    pub(crate) fn all_announce(&self, version: u8) -> bool {
        self.roster.announced_by_members().all(|(_, announced)| announced.protocol >= version)
    }
}
