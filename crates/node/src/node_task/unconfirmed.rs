//! Counts the writes of this process that no peer is known to hold. A node that shuts down then
//! knows whether it has to wait for a peer, and what stays behind if none answers.

use std::collections::HashMap;

use knhk_mesh_core::identity::{PeerIx, Scope};
use knhk_mesh_core::messages::Digest;
use knhk_mesh_core::messages::sink::WriteId;

use super::NodeTask;

/// The writes of values, counters, sets and names of files, and messages on topics.
#[derive(Default)]
pub struct UnconfirmedWrites {
    /// Those that the node has accepted, and not answered yet.
    pending: HashMap<WriteId, Scope>,
    /// By scope, how many have succeeded since a peer was last known to hold all.
    acknowledged: [usize; 2],
    /// By scope, whether a peer has held all at any time. Until then, it may also lack what an
    /// earlier process has written.
    was_confirmed: [bool; 2],
    /// By scope, the topic messages since the node has had no link. A peer confirms others only
    /// when it is asked.
    published_offline: [usize; 2],
}

impl UnconfirmedWrites {
    pub(super) fn begin(&mut self, id: WriteId, scope: Scope) {
        self.pending.insert(id, scope);
    }

    pub(super) fn end(&mut self, id: WriteId, has_succeeded: bool) {
        if let Some(scope) = self.pending.remove(&id)
            && has_succeeded
        {
            self.acknowledged[scope as usize] += 1;
        }
    }

    /// Notes that a peer holds all own records of `scope`.
    pub(super) const fn confirm(&mut self, scope: Scope) {
        self.acknowledged[scope as usize] = 0;
        self.was_confirmed[scope as usize] = true;
    }

    /// Counts a topic message that is published while the node has no link.
    pub(super) const fn note_published_offline(&mut self, scope: Scope) {
        self.published_offline[scope as usize] += 1;
    }

    /// Notes that the node has a link, over which those messages are repaired.
    pub(super) const fn link_up(&mut self) {
        self.published_offline = [0; 2];
    }

    /// Whether a write is accepted, and not answered yet.
    pub fn has_pending(&self) -> bool {
        !self.pending.is_empty()
    }

    /// The number of acknowledged writes in `scope` that are not confirmed.
    pub const fn count(&self, scope: Scope) -> usize {
        self.acknowledged[scope as usize]
    }

    /// The number of messages in `scope` that were published while offline.
    pub const fn published_offline(&self, scope: Scope) -> usize {
        self.published_offline[scope as usize]
    }

    /// Whether a peer is known to hold all own records of `scope`, also those of earlier processes.
    pub const fn is_confirmed(&self, scope: Scope) -> bool {
        self.was_confirmed[scope as usize] && self.count(scope) == 0
    }
}

impl NodeTask {
    /// Takes the digest of a permanent member as a confirmation, if its root is the own one.
    pub(super) fn confirm_writes_by(&mut self, peer: PeerIx, digest: &Digest) {
        let Some(scope) = self.node.settings().scope_of(digest.scope) else { return };
        if self.effects.writers.unconfirmed.is_confirmed(scope)
            || !self.node.registry().is_counted(peer)
        {
            return;
        }

        // Without a disk, a write is acknowledged before the root shows it.
        if self.node.shows(self.node.mark()) && digest.root == self.node.root(scope) {
            self.effects.writers.unconfirmed.confirm(scope);
        }
    }
}
