//! Admission of authors, in a mesh that requires proofs. An author's records are accepted only once
//! its proof is known, so that records of invented keys take no memory.
//!
//! ```text
//!   a new member          its first record is its member record, which contains the proof
//!   repair by a session   the proofs of all authors come before their records
//! ```
//!
//! A message that arrives before the proof is refused, and a later session brings both. So replicas
//! accept the same records in any order. A proof is kept as long as the replicas hold anything of
//! its author, also without the member record, which a conviction removes.

use core::slice;
use std::collections::BTreeSet;

use bytes::Bytes;

use super::{AccessControl, Context, Policy};
use crate::admission::{Admitted, Pass, Proof};
use crate::config::{Admission, Settings};
use crate::error::Refused;
use crate::frame::{Record, Slot, Unverified, Verified};
use crate::identity::NodeId;
use crate::membership::Member;
use crate::messages::Message;
use crate::time::WallMs;

/// Whether a message contains a member record, which may prove that its author was admitted.
pub(crate) fn may_prove_admission(message: &Unverified) -> bool {
    message.records().any(|(_, record)| record.head.slot == Slot::MEMBER)
}

/// The proof in a member record.
pub(crate) fn proof_in(author: &NodeId, record: &Record<'_>) -> Option<Proof> {
    let member = Member::decode(record.payload).ok()?;
    Some(Proof { node: *author, at: record.head.hlc.wall(), proof: member.proof })
}

impl AccessControl {
    pub(crate) const fn admitted(&self) -> &Admitted {
        &self.admitted
    }

    /// Admits the node of `proof` if that is valid. Returns whether the node is admitted.
    pub(crate) fn admit(&mut self, settings: &Settings, proof: &Proof) -> bool {
        self.admitted.admit(settings, proof)
    }

    /// Takes the proof from a new member record of `author`, if it is valid.
    pub(crate) fn renew_proof(
        &mut self,
        settings: &Settings,
        author: &NodeId,
        record: &Record<'_>,
    ) {
        if let Some(proof) = proof_in(author, record) {
            self.admitted.renew(settings, &proof);
        }
    }

    /// Admits the authors whose proofs a peer sends before their records.
    pub(crate) fn on_proofs(
        &mut self,
        settings: &Settings,
        proofs: &[Proof],
    ) -> Result<(), Refused> {
        // An honest peer may have checked some with roots that this node does not have.
        let may_be_invalid = matches!(settings.admission, Admission::Proofs(_));

        for proof in proofs {
            if !self.admit(settings, proof) && !may_be_invalid {
                return Err(Refused::Signature);
            }
        }
        Ok(())
    }

    /// Whether the author of `message` is admitted, if need be by the member record in it.
    pub(crate) fn admit_author(&mut self, context: Context<'_>, message: &Verified) -> bool {
        let author = &message.header().fields.author;
        if self.policy(context).is_admitted(author) {
            return true;
        }

        let mut records = message.leaves().iter().filter_map(|leaf| message.record(leaf));
        let member = records.find(|record| record.head.slot == Slot::MEMBER);
        member.is_some_and(|record| self.admit_by_record(context.settings, author, &record))
    }

    /// Whether `author` is admitted, if need be by its member record in the store.
    pub(crate) fn admit_stored_author(&mut self, context: Context<'_>, author: &NodeId) -> bool {
        if self.policy(context).is_admitted(author) {
            return true;
        }

        let member = context.store.record(author, Slot::MEMBER);
        member.is_some_and(|live| self.admit_by_record(context.settings, author, &live.record))
    }

    fn admit_by_record(
        &mut self,
        settings: &Settings,
        author: &NodeId,
        record: &Record<'_>,
    ) -> bool {
        proof_in(author, record).is_some_and(|proof| self.admit(settings, &proof))
    }

    /// Drops the proofs of all nodes but `authors`. They would accumulate otherwise, and a peer
    /// could send every proof that it knows.
    pub(crate) fn retain_proofs(&mut self, authors: &BTreeSet<&NodeId>) {
        self.admitted.retain(|node| authors.contains(node));
    }

    /// The message with the proof that `author` was admitted.
    pub(crate) fn proof_message(&self, author: &NodeId) -> Option<Bytes> {
        let proof = self.admitted.of(slice::from_ref(author)).next()?;
        Some(Message::Proofs(vec![proof.clone()]).encode())
    }
}

impl Policy<'_> {
    /// Whether the records of `author` are accepted.
    pub(crate) fn is_admitted(&self, author: &NodeId) -> bool {
        self.is_open_mesh() || *author == self.me || self.control.admitted.contains(author)
    }

    /// Whether `node` became a member by signing the record `member` at the time `at`.
    pub(crate) fn admits(&self, node: &NodeId, member: &Member, at: WallMs) -> bool {
        if matches!(self.settings.admission, Admission::Passes)
            && let Ok(pass) = Pass::decode(&member.proof)
        {
            let region = pass.terms().region.as_ref();
            if region.is_some_and(|region| *region != member.region) || self.is_of_denied(&pass) {
                return false;
            }
        }
        if self.is_denied(node) || self.is_retired(node) {
            return false;
        }

        let proof = Proof { node: *node, at, proof: member.proof.clone() };
        self.control.admitted.is_valid(self.settings, &proof)
    }
}
