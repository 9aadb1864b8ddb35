//! Who is denied, and who is frozen. A denial carries its own signature. It spreads over the tree
//! of the mesh, and repair brings it to nodes that were disconnected. Replicas drop all records
//! that it makes void, so that they hold the same state afterwards.
//!
//! ```text
//!   for ever              links close, records are refused; the node itself enters Phase::Denied
//!   with a keep list      the same, but the listed frames stay, and count unless it is frozen
//!   up to an incarnation  records are dropped; a running process starts a higher incarnation
//!   by itself             links close; nobody can go on with the key of a node that left
//!   a freeze              links close; views ignore the records; unread messages are held back
//! ```
//!
//! The operator's denial of an admin revokes that admin's denials and freezes. The nodes that it
//! denied are members again ([`super::own_exclusion`]). Their records come back from the archive,
//! or from themselves.
//!
//! A frozen node (ADR 0095) counts like a member that has stopped. It learns of the freeze when a
//! peer closes its connection. It refuses writes and keeps dialling, so that repair brings it the
//! unfreeze.

use std::collections::BTreeSet;

use bytes::Bytes;

use super::Policy;
use crate::admission::{Denial, Pass};
use crate::crdt::Store;
use crate::crdt::keep_list::KeepListPart;
use crate::error::Refused;
use crate::frame::header::MAX_AHEAD;
use crate::frame::{SignedHeader, Tag};
use crate::identity::{Incarnation, NodeId};
use crate::messages::Message;
use crate::messages::sink::Stored;
use crate::time::WallMs;

/// The row that stores a freeze or an unfreeze.
pub(crate) fn freeze_row(freeze: &Denial) -> Stored {
    Stored { key: freeze_key(freeze), bytes: Message::Denial(freeze.clone()).encode() }
}

/// The rows that store `denial`, and delete the denials of the `revoked` nodes and these `freezes`.
pub(crate) fn denial_rows(denial: &Denial, revoked: &[NodeId], freezes: &[Denial]) -> Vec<Stored> {
    let mut rows = Vec::new();
    for key in revoked.iter().map(denial_key).chain(freezes.iter().map(freeze_key)) {
        rows.push(Stored { key, bytes: Bytes::new() });
    }

    let bytes = Message::Denial(denial.clone()).encode();
    rows.push(Stored { key: denial_key(&denial.node), bytes });
    rows
}

/// The row that stores a part of a keep list.
pub(crate) fn part_row(part: &KeepListPart) -> Stored {
    Stored { key: part_key(&part.denial.node, part.index), bytes: part.encode().into() }
}

/// The rows that delete the stored keep lists of `nodes`.
pub(crate) fn deleted_part_rows(store: &Store, nodes: &[NodeId]) -> Vec<Stored> {
    let mut rows = Vec::new();
    for node in nodes {
        for index in store.stored_parts(node) {
            rows.push(Stored { key: part_key(node, index), bytes: Bytes::new() });
        }
    }
    rows
}

fn part_key(node: &NodeId, index: u16) -> Bytes {
    [&b"keep list"[..], &node.0, &index.to_be_bytes()].concat().into()
}

fn denial_key(node: &NodeId) -> Bytes {
    Bytes::copy_from_slice(&node.0)
}

fn freeze_key(freeze: &Denial) -> Bytes {
    let signer = freeze.signer().map(|admin| admin.0.to_vec()).unwrap_or_default();
    [&b"freeze"[..], &freeze.node.0, &signer].concat().into()
}

impl Policy<'_> {
    /// Checks the date and the signature of a denial that a peer has sent.
    pub(crate) fn check_denial(&self, denial: &Denial, mesh_time: WallMs) -> Result<(), Refused> {
        // Only the latest departures are kept, so one dated in the future would displace others.
        // A freeze with such a date could not be taken back, nor a list be replaced by an admin.
        let latest = mesh_time.0.saturating_add(MAX_AHEAD.as_millis() as u64);
        let is_list_of_admin = denial.list_root().is_some() && denial.admin().is_some();
        let is_dated = denial.is_of_itself() || denial.freezes().is_some() || is_list_of_admin;
        if is_dated && denial.at.0 > latest {
            return Err(Refused::Future);
        }

        match &self.settings.genesis.admission_key {
            Some(key) if denial.check(key, &self.settings.mesh).is_ok() => Ok(()),
            _ => Err(Refused::Signature),
        }
    }

    /// Checks that no denial makes the records of a signed message void.
    pub(crate) fn check_frame(&self, tag: Tag, header: &SignedHeader) -> Result<(), Refused> {
        let author = &header.fields.author;
        if !self.store.keeps(author) {
            return self.check_not_void(author, header.fields.incarnation);
        }

        // A thief can fork any kept frame, and the proof of that would drop all of them.
        let list = self.store.keep_list(author);
        if tag == Tag::Conviction
            || list.is_some_and(|list| !list.has_frame(&header.id(&self.settings.mesh)))
        {
            return Err(Refused::NotAdmitted);
        }
        Ok(())
    }

    /// Checks that no denial covers this incarnation of `author`.
    pub(crate) fn check_not_void(
        &self,
        author: &NodeId,
        incarnation: Incarnation,
    ) -> Result<(), Refused> {
        if !self.store.voids(author, incarnation) {
            return Ok(());
        }
        Err(if self.is_denied(author) { Refused::NotAdmitted } else { Refused::Floored })
    }

    /// Whether `node` is denied for ever.
    pub(crate) fn is_denied(&self, node: &NodeId) -> bool {
        self.store.denies(node) || self.control.revocable_denial_of(node).is_some()
    }

    /// The denial of `node` that is in force.
    pub(crate) fn denial_of(&self, node: &NodeId) -> Option<Denial> {
        self.control.revocable_denial_of(node).cloned().or_else(|| self.store.denial_of(node))
    }

    /// Whether the holder of `pass` is excluded, because a node that invited it was denied.
    pub(crate) fn is_of_denied(&self, pass: &Pass) -> bool {
        self.void_since(pass).is_some()
    }

    /// The time of a denial that excludes the holder of `pass` together with its inviter.
    pub(crate) fn void_since(&self, pass: &Pass) -> Option<WallMs> {
        let mut denials = pass.inviters().filter_map(|node| self.store.denial_of(&node));
        denials.find(|denial| denial.excludes_holder_of(pass)).map(|denial| denial.at)
    }

    /// Whether the pass in the member record of `node` depends on `inviter`, and is void.
    pub(crate) fn has_void_pass_from(&self, node: &NodeId, inviter: &NodeId) -> bool {
        let Some(member) = self.member(node) else { return false };
        let Ok(pass) = Pass::decode(&member.proof) else { return false };
        pass.inviters().any(|other| other == *inviter) && self.is_of_denied(&pass)
    }

    /// The authors whose passes depend on one of `inviters`.
    pub(crate) fn invited_by(&self, inviters: &[NodeId]) -> Vec<NodeId> {
        let mut invited = Vec::new();
        if inviters.is_empty() {
            return invited;
        }

        for author in self.store.authors() {
            if let Some(pass) = self.pass_of(author)
                && pass.inviters().any(|node| inviters.contains(&node))
            {
                invited.push(*author);
            }
        }
        invited
    }

    /// Whether the operator or an admin has frozen `node`.
    pub(crate) fn is_frozen(&self, node: &NodeId) -> bool {
        self.store.freeze_of(node).is_some_and(|freeze| freeze.freezes() == Some(true))
    }

    /// Whether `node` is frozen, or was denied by the operator or an admin.
    pub(crate) fn is_excluded(&self, node: &NodeId) -> bool {
        self.is_denied_by_others(node) || self.is_frozen(node)
    }

    fn is_denied_by_others(&self, node: &NodeId) -> bool {
        // A node that left keeps its first incarnations.
        (self.store.denies(node) && self.store.voids(node, Incarnation(0)))
            || self.control.revocable_denial_of(node).is_some()
    }

    /// The nodes that are excluded, sorted.
    pub(crate) fn excluded(&self) -> Vec<NodeId> {
        let named = self.store.denied_nodes().chain(self.store.freezes().map(|freeze| freeze.node));
        let excluded: BTreeSet<_> = named.filter(|node| self.is_excluded(node)).collect();
        excluded.into_iter().collect()
    }

    /// The nodes that are frozen and not denied, sorted.
    pub(crate) fn frozen(&self) -> Vec<NodeId> {
        let mut nodes: Vec<_> = self.store.freezes().map(|freeze| freeze.node).collect();
        nodes.dedup();
        nodes.retain(|node| self.is_frozen(node) && !self.is_denied_by_others(node));
        nodes
    }
}
