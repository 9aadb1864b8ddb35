//! Whether an admin may still sign in place of the operator's key (ADR 0091), and who is excluded.

use knhk_mesh_core::identity::NodeId;

use super::{Denial, Pass, Trust};

impl Trust {
    /// The pass of this node, if it is an admin that was not excluded.
    pub fn admin_pass(&self) -> Option<Pass> {
        self.pass().filter(|pass| pass.is_admin() && !self.excludes(pass))
    }

    /// Whether the holder of `pass` is excluded, or one of its inviters was denied.
    pub fn excludes(&self, pass: &Pass) -> bool {
        self.is_excluded(&pass.terms().node) || self.state.lock().has_denied_inviter(pass)
    }

    /// Whether `node` is frozen, or was denied by somebody else. [`Trust::changes`] tells when that
    /// may have changed.
    pub fn is_excluded(&self, node: &NodeId) -> bool {
        let state = self.state.lock();
        state.denials.get(node).is_some_and(Denial::is_exclusion) || state.frozen.contains_key(node)
    }

    /// Sets the freeze or unfreeze of `node` that is in force in the node's state.
    pub fn set_freeze(&self, node: NodeId, freeze: Option<&Denial>) {
        let freeze = freeze.filter(|freeze| freeze.freezes() == Some(true));
        let before = match freeze {
            Some(freeze) => self.state.lock().frozen.insert(node, freeze.clone()),
            None => self.state.lock().frozen.remove(&node),
        };
        if before.is_some() != freeze.is_some() {
            self.changes.send_modify(|count| *count += 1);
        }
    }
}
