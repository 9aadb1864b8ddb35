//! Whether an admin may still sign in place of the operator's key (ADR 0091).

use super::{Denial, Pass, Trust};

impl Trust {
    /// The pass of this node, if it is an admin that was not excluded.
    pub fn admin_pass(&self) -> Option<Pass> {
        self.pass().filter(|pass| pass.is_admin() && !self.excludes(pass))
    }

    /// Whether the holder of `pass` or one of its inviters was denied by somebody else.
    pub fn excludes(&self, pass: &Pass) -> bool {
        let state = self.lock();
        let excludes = |denial: &Denial| denial.is_for_ever() && !denial.is_of_itself();
        state.denials.get(&pass.terms().node).is_some_and(excludes)
            || state.has_denied_inviter(pass)
    }
}
