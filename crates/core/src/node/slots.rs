//! The node's quota of slots, and the context in which [`crate::records`] writes into them.

use super::{Node, SlotUse, Tuning};
use crate::identity::{NodeId, Scope};
use crate::records::write::ScopeWriter;
use crate::records::{Context, Records};
use crate::rng::mix;
use crate::time::Now;

impl Node {
    /// Makes this node refuse the wide slots, so that an author costs it at
    /// most 36 MiB in each scope. Other nodes do not start to use those slots while it is a member.
    pub const fn set_small_room(&mut self, is_small: bool) {
        self.presences.own.small_room = is_small;
    }

    /// The other members whose setting of [`Node::set_small_room`] differs from this node's.
    /// A stored member record of protocol version 1 does not tell.
    #[must_use]
    pub fn members_with_other_room(&self) -> Vec<NodeId> {
        if !self.has_small_room() {
            return self.records.slot_limits.with_small_quota(self.mesh_context()).collect();
        }

        let mut members = Vec::new();
        for (node, announced) in self.announced_by_members() {
            if announced.protocol > 1 && !announced.conduct.small_room && !self.is_ephemeral(&node)
            {
                members.push(node);
            }
        }
        members
    }

    /// Whether this node refuses the wide slots: see [`Node::set_small_room`].
    #[must_use]
    pub const fn has_small_room(&self) -> bool {
        self.presences.own.small_room
    }

    /// How many slots for small, medium and large values this node uses in `scope`. A class that
    /// the mesh does not have yet has no slots.
    pub fn slots_in_use(&mut self, now: Now, scope: Scope) -> [SlotUse; 3] {
        let (writer, ctx) = self.writer_and_context(now, scope);
        writer.slots_in_use(ctx)
    }

    /// Call this before the first input, and before [`Node::found_mesh`].
    #[doc(hidden)]
    pub fn set_tuning(&mut self, tuning: Tuning) {
        if tuning != *self.tuning {
            // Only the search gets here, and each of its runs is a process.
            self.tuning = Box::leak(Box::new(tuning));
            self.records.sweep.restart();
        }
    }

    /// Updates the slot limits of `author` from its member record.
    pub(super) fn note_limits(&mut self, author: &NodeId) {
        let counts = *author != self.id()
            && !self.is_denied(author)
            && self.member(author).is_none_or(|member| !member.left);
        let announced = if counts { self.announced_by(author) } else { None };
        self.records.slot_limits.update(author, announced.as_ref());
    }

    /// Whether the node writes into the wide slots.
    fn may_use_wide_slots(&self, scope: Scope) -> bool {
        if self.has_small_room() {
            return false;
        }

        // Once wide slots are in use, they stay in use. A member that refuses them later already
        // lacks records, and must not shrink this node's quota.
        if self.records.writer.scope(scope).slots().uses_wide_slots() {
            return true;
        }

        self.records.slot_limits.with_small_quota(self.mesh_context()).next().is_none()
    }

    pub(super) fn records_context(
        &mut self,
        now: Now,
        scope: Scope,
    ) -> (&mut Records, Context<'_>) {
        let times = self.times(now);
        let has_past = self.records.writer.process().past.may_exist;
        let context = Context {
            store: &self.replicas[scope as usize].store,
            me: self.id(),
            now: Now { wall: times.stamping, ..now },
            verified: times.verified,
            is_wide: self.may_use_wide_slots(scope),
            start: self.writer_incarnation(),
            restart: has_past.then(|| mix(self.writer_incarnation().0)),
            tuning: self.tuning,
        };
        (&mut self.records, context)
    }

    pub(super) fn writer_and_context(
        &mut self,
        now: Now,
        scope: Scope,
    ) -> (&mut ScopeWriter, Context<'_>) {
        let (records, context) = self.records_context(now, scope);
        (records.writer.scope_mut(scope), context)
    }
}
