//! Access control: who is admitted, with which rights, and who is denied, frozen or retired.
//!
//! ```text
//!   proofs.rs         the proofs with which authors were admitted
//!   rights.rs         what a proof allows, and which records of an author count
//!   denials.rs        denials and freezes, which the store of the mesh replicates
//!   postponed.rs      what denials keep until the mesh has version 8
//!   own_exclusion.rs  the exclusions of this node that can end
//!   retirement.rs     the lists of members that are gone for good
//!   handover.rs       what this node sends after its own retirement
//! ```
//!
//! [`AccessControl`] holds what this node has verified. A [`Policy`] reads that together with the
//! replicated state, and answers the questions of all other parts.

mod denials;
mod handover;
mod own_exclusion;
mod postponed;
mod proofs;
mod retirement;
mod rights;
#[cfg(test)]
mod tests;

use bytes::Bytes;

use crate::admission::{Admitted, Pass, Proof, Rights};
use crate::config::{Admission, Settings};
use crate::crdt::Store;
use crate::frame::Slot;
use crate::identity::NodeId;
use crate::membership::Member;
use crate::time::WallMs;
use retirement::Retirements;

pub(crate) use denials::{deleted_part_rows, denial_rows, freeze_row, part_row};
pub(crate) use handover::Handover;
pub(crate) use own_exclusion::Interruption;
pub(crate) use postponed::Postponed;
pub(crate) use proofs::{may_prove_admission, proof_in};
pub(crate) use retirement::MAX_RETIRED;
pub use retirement::NotRetired;
pub(crate) use rights::require_send;

/// What this node has verified about the others, and its own credentials.
pub(crate) struct AccessControl {
    admitted: Admitted,
    retirements: Retirements,
    /// The proof of admission in this node's member record.
    own_proof: Bytes,
    /// The rights in that proof.
    own_rights: Rights,
    /// Whether the node does not check its own rights, as a test may ask.
    ignores_own_rights: bool,
    /// Whether a node that invited this one was denied.
    is_own_pass_void: bool,
    /// An admin's denial of this node.
    interruption: Option<Box<Interruption>>,
    postponed: Option<Box<Postponed>>,
}

/// What access control reads during one call.
#[derive(Clone, Copy)]
pub(crate) struct Context<'a> {
    pub(crate) me: NodeId,
    pub(crate) settings: &'a Settings,
    /// The state of the mesh's scope, with the member records and the denials.
    pub(crate) store: &'a Store,
}

/// A read-only view of access control, with its context.
#[derive(Clone, Copy)]
pub(crate) struct Policy<'a> {
    control: &'a AccessControl,
    pub(crate) me: NodeId,
    pub(crate) settings: &'a Settings,
    pub(crate) store: &'a Store,
}

impl AccessControl {
    pub(crate) fn new() -> Self {
        AccessControl {
            admitted: Admitted::default(),
            retirements: Retirements::default(),
            own_proof: Bytes::new(),
            own_rights: Rights::all(),
            ignores_own_rights: false,
            is_own_pass_void: false,
            interruption: None,
            postponed: None,
        }
    }

    pub(crate) const fn policy<'a>(&'a self, context: Context<'a>) -> Policy<'a> {
        let Context { me, settings, store } = context;
        Policy { control: self, me, settings, store }
    }

    pub(crate) fn postponed(&self) -> Option<&Postponed> {
        self.postponed.as_deref()
    }

    pub(crate) fn postponed_mut(&mut self) -> &mut Postponed {
        self.postponed.get_or_insert_default()
    }

    pub(crate) const fn take_postponed(&mut self) -> Option<Box<Postponed>> {
        self.postponed.take()
    }

    pub(crate) const fn own_proof(&self) -> &Bytes {
        &self.own_proof
    }

    /// Takes a proof that this node has got at the time `at`. Returns whether it is a new one.
    pub(crate) fn set_own_proof(&mut self, context: Context<'_>, proof: Bytes, at: WallMs) -> bool {
        if self.own_proof == proof {
            return false;
        }

        let own = Proof { node: context.me, at, proof };
        self.own_rights = own.rights(context.settings);
        self.own_proof = own.proof;
        self.check_own_pass(context);
        true
    }
}

impl Policy<'_> {
    /// The member record of `node`.
    pub(crate) fn member(&self, node: &NodeId) -> Option<Member> {
        Member::decode(self.store.record(node, Slot::MEMBER)?.record.payload).ok()
    }

    /// The pass with which `node` was admitted, if the mesh uses passes.
    pub(crate) fn pass_of(&self, node: &NodeId) -> Option<Pass> {
        if !matches!(self.settings.admission, Admission::Passes) {
            return None;
        }
        if *node == self.me {
            return Pass::decode(&self.control.own_proof).ok();
        }

        let known = self.control.admitted.of(core::slice::from_ref(node)).next()?;
        Pass::decode(&known.proof).ok()
    }

    /// Whether the pass of `node` makes it an ephemeral member.
    pub(crate) fn is_ephemeral(&self, node: &NodeId) -> bool {
        self.pass_of(node).is_some_and(|pass| pass.is_ephemeral())
    }

    fn is_open_mesh(&self) -> bool {
        matches!(self.settings.admission, Admission::Open)
    }
}
