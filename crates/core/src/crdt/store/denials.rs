//! Stored denials: statements by the operator, an admin or a node itself, that some incarnations of
//! the node are void. A denial has no author and no sequence number. It is an entry of the mesh
//! scope, so that repair brings it to every node. Those of the operator and of admins are not
//! limited in number. Of the denials by nodes that left, a replica keeps the latest 4,096, so that
//! replicas agree whatever the order of arrival.

use sha2::{Digest as _, Sha256};

use super::keep_lists::StoredList;
use super::{EntryIx, Hash, NodeId, OnChange, Slot, Store};
use crate::admission::Denial;
use crate::digest::{Position, author_salt};
use crate::identity::Incarnation;

impl Store {
    /// Whether `Store::deny` would change anything.
    #[must_use]
    pub fn is_news(&self, denial: &Denial) -> bool {
        for admin in denial.admins() {
            if self.denial_of(&admin).is_some_and(|held| held.revokes(denial)) {
                return false;
            }
        }

        if denial.freezes().is_some() {
            return self.is_newer_freeze(denial);
        }
        if let Some(held) = self.denial_of(&denial.node) {
            return denial.supersedes(&held);
        }

        // At the limit, a departure that is older than all kept ones would be dropped at once.
        if denial.is_of_itself()
            && let Some(restrictions) = &self.restrictions
            && restrictions.left.len() >= self.max_departed as usize
            && let Some(oldest) = restrictions.left.first()
        {
            return *oldest < (denial.at, denial.node);
        }
        true
    }

    /// The nodes whose denials `denial` revokes.
    pub(crate) fn revoked_by(&self, denial: &Denial) -> Vec<NodeId> {
        if !denial.is_final() {
            return Vec::new();
        }

        let mut revoked = Vec::new();
        for (node, (void, _)) in &self.denials {
            // Departures are many, and need not be decoded.
            if *void.start() != Incarnation(0) {
                continue;
            }
            if let Some(held) = self.denial_of(node)
                && denial.revokes(&held)
            {
                revoked.push(held.node);
            }
        }
        revoked
    }

    /// Stores a denial whose signature is valid, and drops the records that it makes void and the
    /// denials and freezes that it revokes. Returns the new entry, or `None` if nothing changed.
    pub(crate) fn deny(&mut self, denial: &Denial, on: OnChange<'_>) -> Option<EntryIx> {
        if !self.is_news(denial) {
            return None;
        }
        if denial.freezes().is_some() {
            return Some(self.put_freeze(denial));
        }

        for freeze in self.freezes_revoked_by(denial) {
            self.remove_freeze(&freeze);
        }
        self.remove_denial(&denial.node, on);
        for node in self.revoked_by(denial) {
            self.remove_denial(&node, on);
        }

        let bytes = denial.encode();
        let id: Hash = Sha256::digest(&bytes).into();
        let entry = self.put_denial(id, bytes.into());
        self.denials.insert(denial.node, (denial.void(), entry));
        self.drop_denied(denial, on);
        if denial.keeps() {
            let lists = &mut self.restrictions.get_or_insert_default().keep_lists;
            lists.insert(denial.node, StoredList::default());
        }

        if denial.is_of_itself() {
            let left = &mut self.restrictions.get_or_insert_default().left;
            left.insert((denial.at, denial.node));
            if let Some((_, first)) = left.first().copied()
                && left.len() > self.max_departed as usize
            {
                self.remove_denial(&first, on);
            }
        }
        Some(entry)
    }

    /// Drops the records that `denial` makes void. If somebody kept using the key of a node that
    /// left, this drops all of the node's records, and repair brings back the valid ones.
    pub(crate) fn drop_denied(&mut self, denial: &Denial, on: OnChange<'_>) {
        // Its list decides, once that is complete.
        if denial.keeps() {
            return;
        }

        let last = self.head(&denial.node).map(|head| head.fields.incarnation);
        if !denial.is_of_itself() || last.is_some_and(|last| last >= denial.from) {
            self.drop_up_to(&denial.node, denial.up_to, on);
        }
    }

    pub(crate) fn remove_denial(&mut self, node: &NodeId, on: OnChange<'_>) {
        if let Some(held) = self.denial_of(node)
            && let Some((_, entry)) = self.denials.remove(node)
        {
            self.restrictions.get_or_insert_default().left.remove(&(held.at, *node));
            self.remove_entry(entry, on);
            self.remove_keep_list(node);
        }
    }

    /// Whether a denial made the records of `node` in `incarnation` void.
    #[must_use]
    pub fn voids(&self, node: &NodeId, incarnation: Incarnation) -> bool {
        self.denials.get(node).is_some_and(|(void, _)| void.contains(&incarnation))
    }

    /// Whether `node` is denied for ever.
    #[must_use]
    pub fn denies(&self, node: &NodeId) -> bool {
        self.voids(node, Denial::FOR_EVER)
    }

    /// The denial of `node`.
    #[must_use]
    pub fn denial_of(&self, node: &NodeId) -> Option<Denial> {
        let (_, entry) = self.denials.get(node)?;
        Denial::decode(self.entries.get(*entry as usize)?.bytes()).ok()
    }

    /// The nodes that have a denial of any kind.
    pub(crate) fn denied_nodes(&self) -> impl Iterator<Item = NodeId> {
        self.denials.keys().copied()
    }

    /// All denials, sorted by node.
    pub fn denials(&self) -> impl Iterator<Item = Denial> {
        self.denials.keys().filter_map(|node| self.denial_of(node))
    }
}

/// The position of a denial in the digest tree. Its bytes begin with the id of the node.
pub(super) fn position(denial: &[u8]) -> Position {
    let node = denial.first_chunk().unwrap_or(&[0; 32]);
    Position::of(author_salt(node), Slot::DENIAL.0)
}
