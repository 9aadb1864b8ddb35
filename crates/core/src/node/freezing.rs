//! Frozen nodes (ADR 0095). A frozen node has no links, and counts like a member that has stopped.
//! Its records stay, and the view ignores them. Its unread messages are held back.
//!
//! A frozen node learns of that when a peer closes its connection. It refuses writes and keeps
//! dialling, so that repair brings it the unfreeze.

use std::collections::BTreeSet;

use bytes::Bytes;

use super::{Node, NodeId, Now, Scope};
use crate::admission::Denial;
use crate::error::WriteError;
use crate::identity::Incarnation;
use crate::messages::sink::Stored;
use crate::messages::{Close, Message, Sink};
use crate::telemetry::Event;

/// The key under which the disk stores a freeze or an unfreeze.
pub(super) fn disk_key(freeze: &Denial) -> Bytes {
    let signer = freeze.signer().map(|admin| admin.0.to_vec()).unwrap_or_default();
    [&b"freeze"[..], &freeze.node.0, &signer].concat().into()
}

impl Node {
    /// Whether the operator or an admin has frozen `node`.
    #[must_use]
    pub fn is_frozen(&self, node: &NodeId) -> bool {
        self.store(Scope::Mesh).freeze_of(node).is_some_and(|it| it.freezes() == Some(true))
    }

    /// Whether `node` is frozen, or was denied by the operator or an admin. A node that left or was
    /// retired is not excluded.
    #[must_use]
    pub fn is_excluded(&self, node: &NodeId) -> bool {
        self.is_denied_by_others(node) || self.is_frozen(node)
    }

    fn is_denied_by_others(&self, node: &NodeId) -> bool {
        // A node that left keeps its first incarnations.
        self.is_denied(node) && self.store(Scope::Mesh).voids(node, Incarnation(0))
    }

    /// The nodes for which [`Node::is_excluded`] holds, sorted. O(denials).
    #[must_use]
    pub fn excluded(&self) -> Vec<NodeId> {
        let store = self.store(Scope::Mesh);
        let named = store.denied_nodes().chain(store.freezes().map(|it| it.node));
        let excluded: BTreeSet<_> = named.filter(|node| self.is_excluded(node)).collect();
        excluded.into_iter().collect()
    }

    /// The nodes that are frozen and not denied, sorted.
    #[must_use]
    pub fn frozen(&self) -> Vec<NodeId> {
        let mut nodes: Vec<_> = self.store(Scope::Mesh).freezes().map(|it| it.node).collect();
        nodes.dedup();
        nodes.retain(|node| self.is_frozen(node) && !self.is_denied_by_others(node));
        nodes
    }

    /// Why this node writes and sends nothing, if it was retired or frozen.
    pub(super) fn own_exclusion(&self) -> Option<WriteError> {
        let me = self.id();
        let retired = self.is_retired(&me).then_some(WriteError::Denied);
        retired.or_else(|| self.is_frozen(&me).then_some(WriteError::Frozen))
    }

    /// Applies a freeze or an unfreeze whose signature is valid. Returns whether it was new.
    pub(super) fn apply_freeze(&mut self, now: Now, freeze: &Denial, sink: &mut impl Sink) -> bool {
        let was_frozen = self.is_frozen(&freeze.node);
        let Some(entry) = self.replicas[0].store.deny(freeze, &mut |_, _| ()) else { return false };
        let (gossip, mut context) = self.gossip_context(Scope::Mesh, now, sink);
        gossip.note_changes(&mut context, &[entry]);
        let bytes = Message::Denial(freeze.clone()).encode();
        self.persist(Vec::new(), vec![Stored { key: disk_key(freeze), bytes }], sink);
        if was_frozen != self.is_frozen(&freeze.node) {
            self.freeze_changed(now, &freeze.node, sink);
        }
        true
    }

    /// Handles that `node` has become frozen, or has ceased to be.
    pub(super) fn freeze_changed(&mut self, now: Now, node: &NodeId, sink: &mut impl Sink) {
        let is_frozen = self.is_frozen(node);
        sink.emit(if is_frozen { Event::Frozen(*node) } else { Event::Unfrozen(*node) });
        self.update_access(now, node, sink);
        self.retirements_changed(now, node, sink);
        if *node == self.id() {
            return;
        }
        self.update_held_mail(node, sink);
        if is_frozen {
            self.forget_member(node, Close::Denied, sink);
            self.unlist_if_absent(now, node);
        } else {
            self.member_changed(now, node, sink);
            if self.is_receiver(node) == Some(true) {
                sink.connect(*node, true);
            }
        }
        self.membership.suspicions_changed();
        self.membership.check_soon(now.mono);
    }

    /// Holds back, releases or deletes the unread messages of `sender`, whose exclusion may have
    /// changed.
    pub(super) fn update_held_mail(&mut self, sender: &NodeId, sink: &mut impl Sink) {
        if !self.is_excluded(sender) {
            return self.release_mail(sender, sink);
        }
        self.mail.inbox.hold(sender);
        if self.store(Scope::Mesh).denial_of(sender).is_some_and(|denial| denial.is_final()) {
            let on_disk = self.mail.inbox.delete_held(|from, _| from == sender);
            self.store_mail(on_disk, sink);
        }
    }

    /// Holds back the messages on disk whose senders are excluded.
    pub(super) fn restore_held_mail(&mut self) {
        let me = self.id();
        for sender in self.excluded().into_iter().filter(|node| *node != me) {
            self.mail.inbox.hold(&sender);
        }
    }
}
