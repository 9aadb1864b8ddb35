//! The rights of this node and of the others, from their proofs of admission (ADR 0094).

use super::{Node, NodeId};
use crate::admission::Rights;
use crate::config::Admission;

impl Node {
    /// The rights of `node`, which may be this one; `None` while its proof of admission is unknown.
    /// In an open mesh, every node has all rights.
    #[must_use]
    pub fn rights_of(&self, node: &NodeId) -> Option<Rights> {
        if matches!(self.settings.admission, Admission::Open) {
            return Some(Rights::all());
        }
        if *node == self.id() {
            return Some(self.writer.rights.clone());
        }
        self.admitted.rights_of(node).cloned()
    }

    /// The rights against which this node checks its own actions.
    #[must_use]
    pub fn own_rights(&self) -> &Rights {
        static ALL: Rights = Rights::all();
        if self.writer.ignores_rights { &ALL } else { &self.writer.rights }
    }

    /// Makes the node send what its rights forbid, so that a test can see the others refuse it.
    #[doc(hidden)]
    pub const fn ignore_own_rights(&mut self) {
        self.writer.ignores_rights = true;
    }
}
