//! Tells the stores which records of an author count (ADR 0095). That follows from the replicated
//! state alone: from the proof in the author's member record, and from the freezes. The proof that
//! admitted the author may be another one on each replica, so it does not decide.

use super::admitted::proof_in;
use super::{Node, NodeId, Now, Scope};
use crate::admission::Proof;
use crate::config::Admission;
use crate::crdt::store::Access;
use crate::frame::Slot;
use crate::messages::Sink;
use crate::time::WallMs;

impl Node {
    /// The access of `author` in each scope.
    fn access_of(&self, author: &NodeId) -> [Access; 2] {
        let mesh = self.store(Scope::Mesh);
        let access = if self.is_frozen(author) {
            Access::Frozen
        } else if matches!(self.settings.admission, Admission::Open) {
            Access::ALL
        } else if let Some(member) = mesh.record(author, Slot::MEMBER) {
            proof_in(author, &member.record).map_or(Access::Unproven, |proof| self.access_by(proof))
        } else if *author == self.id() {
            Access::ALL
        } else if let Some(rights) = self.admitted.rights_of(author)
            && mesh.may_have_forgotten()
        {
            // An author that left long ago may have lost its goodbye, and still have records in the
            // region.
            return [Access::Unproven, Access::Rights(rights.clone())];
        } else {
            Access::Unproven
        };
        [access.clone(), access]
    }

    fn access_by(&self, proof: Proof) -> Access {
        let known = self.admitted.of(core::slice::from_ref(&proof.node)).next();
        let is_known = known.is_some_and(|known| known.proof == proof.proof);
        // What a member wrote stays when its pass or certificate ends.
        let (proof, fallback) = match self.settings.admission {
            Admission::Passes => (Proof { at: WallMs(0), ..proof }, None),
            _ => (proof.clone(), self.rights_of(&proof.node)),
        };
        if is_known || proof.is_valid(&self.settings) {
            return Access::Rights(proof.rights(&self.settings));
        }
        fallback.map_or(Access::Unproven, Access::Rights)
    }

    /// Updates the access of `author`, whose member record or freeze may have changed.
    pub(super) fn update_access(&mut self, now: Now, author: &NodeId, sink: &mut dyn Sink) {
        let mut has_changed = false;
        for (scope, access) in Scope::ALL.into_iter().zip(self.access_of(author)) {
            let store = &mut self.replicas[scope as usize].store;
            has_changed |=
                store.set_access(author, &access, &mut |kind, key| sink.changed(scope, kind, key));
        }
        if has_changed {
            // Its erasures may have begun or ceased to count.
            if let Some(swept) = &mut self.swept {
                swept.authors.clear();
                swept.has_applied_lists = false;
            }
            self.restore_archived(now, author, sink);
        }
    }

    /// Sets the access of all authors whose records were on disk.
    pub(super) fn restore_access(&mut self) {
        let authors = self.replicas.iter().flat_map(|replica| replica.store.authors());
        for author in authors.copied().collect::<std::collections::BTreeSet<_>>() {
            let accesses = self.access_of(&author);
            for (replica, access) in self.replicas.iter_mut().zip(accesses) {
                replica.store.set_access(&author, &access, &mut |_, _| ());
            }
        }
    }

    /// Sets the access of an author that is new to `scope`, before its first records are merged.
    pub(super) fn prepare_access(
        &mut self,
        now: Now,
        scope: Scope,
        author: &NodeId,
        sink: &mut dyn Sink,
    ) {
        if self.restricts_authors() && self.store(scope).head(author).is_none() {
            self.update_access(now, author, sink);
        }
    }

    /// Whether the view may ignore records of any author.
    pub(super) fn restricts_authors(&self) -> bool {
        !matches!(self.settings.admission, Admission::Open)
            || self.store(Scope::Mesh).freezes().next().is_some()
    }
}
