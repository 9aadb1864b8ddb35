//! The members that refuse the slots of protocol version 2. While one of them is present, a node
//! does not begin to use those slots (ADR 0072).

use std::collections::BTreeSet;

use crate::identity::NodeId;
use crate::membership::Announced;
use crate::records::context::MeshContext;

/// The authors whose member records declare a limit. Most nodes know of none, so the sets are
/// allocated on first use.
#[derive(Default)]
pub(crate) struct SlotLimits(Option<Box<Limited>>);

#[derive(Default)]
struct Limited {
    /// The authors that read only protocol version 1.
    outdated: BTreeSet<NodeId>,
    /// The authors that are configured for the small quota.
    small_quota: BTreeSet<NodeId>,
}

impl SlotLimits {
    /// Updates the limits of `author` from its member record; `None` if that does not count.
    pub(crate) fn update(&mut self, author: &NodeId, announced: Option<&Announced>) {
        if let Some(limited) = &mut self.0 {
            limited.outdated.remove(author);
            limited.small_quota.remove(author);
        }

        let Some(announced) = announced else { return };
        if announced.protocol < 2 {
            self.0.get_or_insert_default().outdated.insert(*author);
        }
        if announced.conduct.small_room {
            self.0.get_or_insert_default().small_quota.insert(*author);
        }
    }

    /// Whether no author has ever declared a limit.
    pub(crate) const fn is_empty(&self) -> bool {
        self.0.is_none()
    }

    /// Whether a member reads only protocol version 1.
    pub(crate) fn has_outdated_member(&self, mesh: MeshContext<'_>) -> bool {
        self.0.iter().flat_map(|limited| &limited.outdated).any(|node| mesh.is_present(node))
    }

    /// The other permanent members that have the small quota.
    pub(crate) fn with_small_quota(&self, mesh: MeshContext<'_>) -> impl Iterator<Item = NodeId> {
        let authors = self.0.iter().flat_map(|limited| &limited.small_quota).copied();
        authors.filter(move |node| mesh.is_present(node) && !mesh.policy().is_ephemeral(node))
    }
}
