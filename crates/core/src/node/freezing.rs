//! Frozen nodes (ADR 0095). A frozen node has no links, and counts like a member that has stopped.
//! Its records stay, and the view ignores them. Its unread messages are held back.
//!
//! A frozen node learns of that when a peer closes its connection. It refuses writes and keeps
//! dialling, so that repair brings it the unfreeze.

use std::collections::BTreeSet;

use bytes::Bytes;

use super::{Node, NodeId, Now, Scope};
use crate::admission::Denial;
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
        let store = self.store(Scope::Mesh);
        (store.denies(node) && store.voids(node, Incarnation(0))) || self.is_revocably_denied(node)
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

    /// Applies a freeze or an unfreeze whose signature is valid. Returns whether it was new.
    pub(super) fn apply_freeze(&mut self, now: Now, freeze: &Denial, sink: &mut dyn Sink) -> bool {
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
    pub(super) fn freeze_changed(&mut self, now: Now, node: &NodeId, sink: &mut dyn Sink) {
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
    pub(super) fn update_held_mail(&mut self, sender: &NodeId, sink: &mut dyn Sink) {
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::{Config, Settings};
    use crate::crdt::ValueKind;
    use crate::error::{StoreFault, WriteError};
    use crate::identity::{Keypair, PeerIx, Seq};
    use crate::mail::{Mail, MailId};
    use crate::messages::sink::{PersistId, WriteId};
    use crate::messages::{Input, Lane, Persist, Receipt};
    use crate::node::Restored;
    use crate::time::{Time, WallMs};

    const SENDER: NodeId = NodeId([2; 32]);
    const NOW: Now = Now { mono: Time::ZERO, wall: WallMs(1_000_000_000) };

    #[derive(Default)]
    struct Disk {
        pending: Vec<PersistId>,
    }

    impl Sink for Disk {
        fn persist(&mut self, batch: Persist) {
            self.pending.push(batch.id);
        }
        fn send(&mut self, _: &[PeerIx], _: Lane, _: &Message) {}
        fn done(&mut self, _: WriteId, _: Result<Receipt, WriteError>) {}
        fn changed(&mut self, _: Scope, _: ValueKind, _: &[u8]) {}
        fn connect(&mut self, _: NodeId, _: bool) {}
        fn disconnect(&mut self, _: PeerIx, _: Close) {}
        fn emit(&mut self, _: Event) {}
    }

    struct Receiver {
        node: Node,
        disk: Disk,
    }

    impl Receiver {
        /// A node that has stored message 1, and is writing message 2.
        fn with_pending_write() -> Self {
            let settings = Settings::new(Config { has_disk: true, ..Config::default() }).unwrap();
            let signer = Box::new(Keypair::from_secret(&[1; 32]));
            let restored = Restored { new_key: true, ..Restored::default() };
            let node = Node::new(settings, signer, &restored, 1, NOW);
            let mut receiver = Receiver { node, disk: Disk::default() };
            receiver.node.handle(NOW, Input::Timeout, &mut receiver.disk);
            while !receiver.disk.pending.is_empty() {
                receiver.complete_writes(true);
            }
            receiver.receive(1);
            receiver.complete_writes(true);
            receiver.receive(2);
            receiver
        }

        fn receive(&mut self, seq: u64) {
            let id = MailId { incarnation: Incarnation(1), seq: Seq(seq) };
            let (from_agent, to_agent) = (String::new(), String::new());
            let mail = Mail { id, from_agent, to_agent, time: NOW.wall, payload: "text".into() };
            self.node.take_mail(NOW, SENDER, &[mail], &mut self.disk);
        }

        /// Completes the pending writes, but not those that this causes.
        fn complete_writes(&mut self, is_stored: bool) {
            for id in core::mem::take(&mut self.disk.pending) {
                let result = if is_stored { Ok(()) } else { Err(StoreFault("disk full".into())) };
                self.node.handle(NOW, Input::Persisted(id, result), &mut self.disk);
            }
        }

        fn freeze_and_unfreeze(&mut self) {
            let (key, mesh) = (Keypair::from_secret(&[3; 32]), self.node.settings.mesh);
            for (frozen, serial) in [(true, 1), (false, 2)] {
                let freeze = Denial::freeze(&key, None, &mesh, SENDER, frozen, WallMs(serial));
                assert!(self.node.apply_freeze(NOW, &freeze, &mut self.disk));
                assert_eq!(self.node.inbox().count(""), 0);
            }
        }

        /// The messages that a reader sees, and the last one that is acknowledged.
        fn state(&self) -> (Vec<u64>, u64) {
            let inbox = self.node.inbox();
            let unread = inbox.unread("").map(|(_, received)| received.mail.id.seq.0).collect();
            (unread, inbox.status(&SENDER).last.seq.0)
        }
    }

    #[test]
    fn an_unfreeze_releases_mail_although_a_failed_batch_is_not_repeated() {
        for has_recovered in [true, false] {
            let mut receiver = Receiver::with_pending_write();
            receiver.complete_writes(false);
            receiver.freeze_and_unfreeze();
            receiver.complete_writes(has_recovered);
            assert_eq!(receiver.state(), (vec![1], 1));
            assert!(receiver.disk.pending.is_empty(), "no write is retried");
            receiver.receive(2);
            receiver.complete_writes(true);
            assert_eq!(receiver.state(), (vec![1, 2], 2));
        }
    }

    #[test]
    fn an_unfreeze_during_a_write_releases_mail_and_acknowledges_only_what_is_stored() {
        for (is_stored, expected) in [(true, (vec![1, 2], 2)), (false, (vec![1], 1))] {
            let mut receiver = Receiver::with_pending_write();
            receiver.freeze_and_unfreeze();
            assert_eq!(receiver.state(), (vec![], 1));
            receiver.complete_writes(is_stored);
            // The release is being written, so this batch is ignored.
            receiver.receive(3);
            receiver.complete_writes(true);
            assert_eq!(receiver.state(), expected);
        }
    }
}
