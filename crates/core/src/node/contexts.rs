//! What each part may use of the node. A context borrows only the fields that it names, so its part
//! can change at the same time. A method would borrow the whole node, which is why some are macros.

use super::{Node, Replica};
use crate::access::Policy;
use crate::gossip::{self, Gossip};
use crate::identity::Scope;
use crate::membership::{self, Membership};
use crate::mesh_version::{self, Joining, MeshVersion};
use crate::messages::Sink;
use crate::partition::PartitionStatus;
use crate::presence::{self, Presences, Roster};
use crate::time::Now;

/// The [context](crate::access::Context) of access control.
macro_rules! access_context {
    ($node:ident) => {
        crate::access::Context {
            me: $node.registry.own_id(),
            settings: &$node.settings,
            store: &$node.replicas[0].store,
        }
    };
}

/// The [`Roster`] of the node.
macro_rules! roster {
    ($node:ident) => {
        Roster {
            presences: &$node.presences,
            policy: $node.access.policy(access_context!($node)),
            registry: &$node.registry,
            links: &$node.links,
            phase: $node.phase,
        }
    };
}

impl Node {
    pub(super) fn policy(&self) -> Policy<'_> {
        self.access.policy(access_context!(self))
    }

    pub(super) fn roster(&self) -> Roster<'_> {
        roster!(self)
    }

    pub(super) fn joining(&self) -> Joining {
        Joining {
            was_confirmed: self.was_confirmed,
            has_joined: self.has_joined,
            is_healthy: self.partition() == PartitionStatus::Healthy,
        }
    }

    pub(super) fn presence_context(&mut self, now: Now) -> (&mut Presences, presence::Context<'_>) {
        let context = presence::Context {
            now: now.mono,
            times: self.times(now),
            phase: self.phase,
            policy: self.access.policy(access_context!(self)),
            links: &self.links,
            registry: &mut self.registry,
            membership: &mut self.membership,
            rng: &mut self.rng,
        };
        (&mut self.presences, context)
    }

    pub(super) fn version_context(&mut self) -> (&mut MeshVersion, mesh_version::Context<'_>) {
        let context = mesh_version::Context {
            newest: self.tuning.protocol,
            joining: self.joining(),
            roster: roster!(self),
        };
        (&mut self.version, context)
    }

    pub(super) fn gossip_context<'a, S: Sink + ?Sized>(
        &'a mut self,
        scope: Scope,
        now: Now,
        sink: &'a mut S,
    ) -> (&'a mut Gossip, gossip::Context<'a, S>) {
        let Node { settings, registry, replicas, links, debts, rng, counters, .. } = self;
        let Replica { store, gossip, .. } = &mut replicas[scope as usize];
        let context = gossip::Context {
            now,
            settings,
            store,
            links,
            registry,
            topology: &self.topology,
            debts,
            admitted: self.access.admitted(),
            rng,
            counters,
            sink,
        };
        (gossip, context)
    }

    pub(super) fn membership_context<'a, S: Sink + ?Sized>(
        &'a mut self,
        now: Now,
        sink: &'a mut S,
    ) -> (&'a mut Membership, membership::Context<'a, S>) {
        let me = self.id();
        let mesh_time = self.mesh_time(now);
        let is_active = self.phase.takes_part();
        let converged = self.membership.partition() == PartitionStatus::Recovering
            && self.has_converged(now.mono);

        let Node { settings, registry, replicas, links, rng, membership, .. } = self;
        let context = membership::Context {
            now: now.mono,
            settings,
            is_active,
            converged,
            me,
            mesh_time,
            store: &replicas[0].store,
            registry,
            links,
            rng,
            sink,
        };
        (membership, context)
    }
}
