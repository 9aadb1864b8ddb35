//! Exclusions of this node that can end: an admin's denial of it, and the denial of its inviter.
//!
//! An admin's denial is kept in memory, and deletes nothing here. The node stops writing and keeps
//! dialling. A member that knows of the revocation accepts a link, and repair brings it.

use super::{AccessControl, Context, Policy};
use crate::admission::Denial;
use crate::error::WriteError;
use crate::identity::NodeId;
use crate::phase::Phase;

/// An admin's denial of this node, and what the node was doing.
pub(crate) struct Interruption {
    pub(crate) denial: Denial,
    pub(crate) phase: Phase,
    pub(crate) recovers_silently: bool,
}

impl AccessControl {
    /// The denial of this node by an admin, which the operator's key can revoke.
    pub(crate) fn revocable_denial(&self) -> Option<&Denial> {
        Some(&self.interruption.as_ref()?.denial)
    }

    pub(super) fn revocable_denial_of(&self, node: &NodeId) -> Option<&Denial> {
        self.revocable_denial().filter(|denial| denial.node == *node)
    }

    /// The phase in which an admin has denied this node.
    pub(crate) fn interrupted_phase(&self) -> Option<Phase> {
        Some(self.interruption.as_ref()?.phase)
    }

    pub(crate) const fn is_own_pass_void(&self) -> bool {
        self.is_own_pass_void
    }

    pub(super) fn check_own_pass(&mut self, context: Context<'_>) {
        let policy = self.policy(context);
        let pass = policy.pass_of(&context.me);
        self.is_own_pass_void = pass.is_some_and(|pass| policy.is_of_denied(&pass));
    }

    /// Notes that an admin has denied this node. Returns whether the node was not denied before.
    pub(crate) fn interrupt(&mut self, interruption: Interruption) -> bool {
        // The node has to return to what it did before the first denial.
        if let Some(earlier) = &mut self.interruption {
            earlier.denial = interruption.denial;
            return false;
        }

        self.interruption = Some(Box::new(interruption));
        true
    }

    /// Handles a `denial` that was just stored, which may end an exclusion or begin one. Returns
    /// what the node was doing, if it may go on with that.
    pub(crate) fn update_own_exclusion(
        &mut self,
        context: Context<'_>,
        denial: &Denial,
    ) -> Option<Box<Interruption>> {
        self.check_own_pass(context);

        let own = self.revocable_denial()?;
        let is_replaced = denial.is_final() && denial.node == own.node;
        if !denial.revokes(own) && !is_replaced {
            return None;
        }

        let ended = self.interruption.take();
        if self.policy(context).is_denied(&context.me) {
            return None;
        }
        ended
    }
}

impl Policy<'_> {
    /// Why this node writes and sends nothing, if it was retired or frozen, or its pass is void.
    pub(crate) fn own_exclusion(&self) -> Option<WriteError> {
        if self.is_retired(&self.me) || self.control.is_own_pass_void {
            return Some(WriteError::Denied);
        }
        self.is_frozen(&self.me).then_some(WriteError::Frozen)
    }
}
