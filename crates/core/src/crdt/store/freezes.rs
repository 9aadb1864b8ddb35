//! Stored freezes and unfreezes (ADR 0095). They are entries of the mesh scope like denials. A
//! replica keeps the latest of each signer for each node, so that revoking an admin brings back
//! exactly the statement that the admin had overruled.

use sha2::{Digest as _, Sha256};

use super::{Content, EntryIx, NONE, NodeId, Slot, Store};
use crate::admission::Denial;
use crate::digest::{Position, author_salt};
use crate::rng::mix;

fn key_of(freeze: &Denial) -> (NodeId, Option<NodeId>) {
    (freeze.node, freeze.signer())
}

impl Store {
    pub(super) fn is_newer_freeze(&self, freeze: &Denial) -> bool {
        let Some(restrictions) = &self.restrictions else { return true };
        let Some((held, _)) = restrictions.freezes.get(&key_of(freeze)) else { return true };
        held.freeze_rank() < freeze.freeze_rank()
    }

    pub(super) fn put_freeze(&mut self, freeze: &Denial) -> EntryIx {
        self.remove_freeze(freeze);

        let signer = freeze.signer().map_or(1, |admin| author_salt(&admin.0));
        let at = Position::of(author_salt(&freeze.node.0) ^ mix(signer), Slot::DENIAL.0);
        let bytes = freeze.encode();
        let id = Sha256::digest(&bytes).into();
        let content = Content::Freeze(Box::new((at, bytes)));
        let entry = self.add_marker(NONE, NONE, Slot::DENIAL, id, content);

        let restrictions = self.restrictions.get_or_insert_default();
        restrictions.freezes.insert(key_of(freeze), (freeze.clone(), entry));
        entry
    }

    pub(super) fn remove_freeze(&mut self, freeze: &Denial) {
        let Some(restrictions) = &mut self.restrictions else { return };
        if let Some((_, entry)) = restrictions.freezes.remove(&key_of(freeze)) {
            self.remove_entry(entry, &mut |_, _| ());
        }
    }

    /// The freezes and unfreezes that `denial` revokes.
    pub(crate) fn freezes_revoked_by(&self, denial: &Denial) -> Vec<Denial> {
        self.freezes().filter(|held| denial.revokes(held)).cloned().collect()
    }

    /// All freezes and unfreezes, sorted by node. Some may be overruled.
    pub(crate) fn freezes(&self) -> impl Iterator<Item = &Denial> {
        let held = self.restrictions.iter().flat_map(|restrictions| restrictions.freezes.values());
        held.map(|(freeze, _)| freeze)
    }

    /// The freeze or unfreeze of `node` that is in force.
    #[must_use]
    pub fn freeze_of(&self, node: &NodeId) -> Option<&Denial> {
        let freezes = &self.restrictions.as_ref()?.freezes;
        let later = freezes.range((*node, None)..).map(|(_, (freeze, _))| freeze);
        later.take_while(|freeze| freeze.node == *node).max_by_key(|freeze| freeze.freeze_rank())
    }
}
