//! The members that refuse the wide slots. While one of them is present, a node does not begin to
//! use those slots (ADR 0072).

use std::collections::BTreeSet;

use crate::identity::NodeId;
use crate::membership::Announced;
use crate::records::context::MeshContext;

/// The authors that are configured for the small quota.
#[derive(Default)]
pub(crate) struct SlotLimits(BTreeSet<NodeId>);

impl SlotLimits {
    /// Updates the limit of `author` from its member record; `None` if that does not count.
    pub(crate) fn update(&mut self, author: &NodeId, announced: Option<&Announced>) {
        if announced.is_some_and(|announced| announced.conduct.small_room) {
            self.0.insert(*author);
        } else {
            self.0.remove(author);
        }
    }

    /// The other permanent members that have the small quota.
    pub(crate) fn with_small_quota(&self, mesh: MeshContext<'_>) -> impl Iterator<Item = NodeId> {
        let authors = self.0.iter().copied();
        authors.filter(move |node| mesh.is_present(node) && !mesh.policy().is_ephemeral(node))
    }
}
