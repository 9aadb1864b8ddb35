//! Exclusions of this node that can end: an admin's denial of it, and the denial of its inviter.
//!
//! An admin's denial is kept in memory, and deletes nothing here. The node stops writing and keeps
//! dialling. A member that knows of the revocation accepts a link, and repair brings it.

use super::{Node, NodeId, Phase, Scope};
use crate::admission::Denial;
use crate::error::WriteError;
use crate::messages::{Close, Sink};
use crate::telemetry::Event;

#[derive(Default)]
pub(super) struct OwnExclusion {
    denial: Option<Box<Interruption>>,
    /// Whether a node that invited this one was denied.
    is_pass_void: bool,
}

/// An admin's denial of this node, and what the node was doing.
struct Interruption {
    denial: Denial,
    phase: Phase,
    recovers_silently: bool,
}

impl Node {
    /// The denial of this node by an admin, which the operator's key can revoke.
    #[must_use]
    pub fn revocable_denial(&self) -> Option<&Denial> {
        self.exclusion.denial.as_deref().map(|it| &it.denial)
    }

    pub(super) fn is_revocably_denied(&self, node: &NodeId) -> bool {
        self.revocable_denial().is_some_and(|denial| denial.node == *node)
    }

    /// The denial of `node` that is in force.
    #[must_use]
    pub fn denial_of(&self, node: &NodeId) -> Option<Denial> {
        let own = self.revocable_denial().filter(|denial| denial.node == *node);
        own.cloned().or_else(|| self.store(Scope::Mesh).denial_of(node))
    }

    /// Whether this node needs a new pass, because its inviter was denied.
    #[must_use]
    pub const fn is_pass_void(&self) -> bool {
        self.exclusion.is_pass_void
    }

    pub(super) fn check_own_pass(&mut self) {
        let pass = self.pass_of(&self.id());
        self.exclusion.is_pass_void = pass.is_some_and(|pass| self.is_of_denied(&pass));
    }

    /// Why this node writes and sends nothing, if it was retired or frozen, or its pass is void.
    pub(super) fn own_exclusion(&self) -> Option<WriteError> {
        let me = self.id();
        let is_out = self.is_retired(&me) || self.is_pass_void();
        let frozen = || self.is_frozen(&me).then_some(WriteError::Frozen);
        is_out.then_some(WriteError::Denied).or_else(frozen)
    }

    /// Whether the node is recovering its records, or was when an admin denied it.
    pub(super) fn lacks_own_records(&self) -> bool {
        self.exclusion.denial.as_ref().map_or(self.phase, |it| it.phase) == Phase::Recovering
    }

    /// Stops taking part, because an admin has denied this node.
    pub(super) fn await_revocation(&mut self, denial: &Denial, sink: &mut dyn Sink) {
        if let Some(earlier) = &mut self.exclusion.denial {
            earlier.denial = denial.clone();
        } else {
            let (denial, recovers_silently) = (denial.clone(), self.recovers_silently());
            let node = denial.node;
            self.exclusion.denial =
                Some(Box::new(Interruption { denial, phase: self.phase, recovers_silently }));
            sink.emit(Event::Denied(node));
        }
        self.stop_taking_part(sink);
    }

    /// Handles a `denial` that was just stored, which may end an exclusion or begin one.
    pub(super) fn update_own_exclusion(&mut self, denial: &Denial, sink: &mut dyn Sink) {
        self.check_own_pass();
        let ends =
            |own: &Denial| denial.revokes(own) || (denial.is_final() && denial.node == own.node);
        let Some(ended) = self.exclusion.denial.take_if(|own| ends(&own.denial)) else { return };
        if self.is_denied(&self.id()) {
            return;
        }
        self.phase = ended.phase;
        if self.phase == Phase::Recovering {
            // A recovery asks each peer when its link comes up.
            self.recovery = Some(Box::default());
            if ended.recovers_silently {
                self.answer_only_when_recovered();
            }
            let links: Vec<_> = self.linked().collect();
            links.into_iter().for_each(|peer| self.end_link(peer, Close::Silent, sink));
        } else if self.phase.takes_part() {
            // The others have dropped the records of this incarnation, or archived them.
            self.start_above(self.writer_incarnation());
        }
    }
}
