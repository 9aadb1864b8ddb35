//! Carries a denial, a freeze or a retirement to all that it concerns: the stores, gossip, the
//! disk, the directory, links and messages. [`crate::access`] has the rules.

use std::collections::{BTreeMap, BTreeSet};

use super::Node;
use super::phase::Stop;
use crate::access::{
    Interruption, MAX_RETIRED, NotRetired, deleted_part_rows, denial_rows, freeze_row,
};
use crate::admission::Denial;
use crate::error::WriteError;
use crate::frame::{Kind, RecordHead, Slot};
use crate::identity::{NodeId, PeerIx, Scope, Signer};
use crate::membership::Presence;
use crate::messages::{Close, Message, Sink};
use crate::phase::Phase;
use crate::records::gc::forgetting::is_forgotten_departure;
use crate::telemetry::Event;
use crate::time::{Hlc, Now};

impl Node {
    pub(super) fn on_denial(
        &mut self,
        now: Now,
        via: PeerIx,
        denial: &Denial,
        sink: &mut dyn Sink,
    ) {
        if !self.store(Scope::Mesh).is_news(denial)
            || is_forgotten_departure(self.mesh_context(), denial)
        {
            return;
        }

        match self.policy().check_denial(denial, self.mesh_time(now)) {
            Ok(()) => self.deny(now, denial, Some(via), sink),
            Err(why) => self.on_refused(now, via, why, sink),
        }
    }

    /// Applies a denial whose signature is valid, and forwards it.
    pub(super) fn deny(
        &mut self,
        now: Now,
        denial: &Denial,
        via: Option<PeerIx>,
        sink: &mut dyn Sink,
    ) {
        if denial.freezes().is_some() {
            if self.apply_freeze(now, denial, sink) {
                let (gossip, mut context) = self.gossip_context(Scope::Mesh, now, sink);
                gossip.push(&mut context, &Message::Denial(denial.clone()), via);
            }
            return;
        }
        if !self.store(Scope::Mesh).is_news(denial) {
            return;
        }
        if denial.node == self.id() && denial.is_for_ever() && denial.admin().is_some() {
            return self.await_revocation(denial, sink);
        }

        let mut erased = Vec::new();
        if denial.admin().is_some() && denial.node != self.id() && !denial.keeps() {
            // The node's own records must not push what it has erased out of the archive.
            erased = self.records.archive.take(&denial.node);
            self.archive_author(now, &denial.node);
        }

        // The store will not show any more what the denial has changed.
        let store = self.store(Scope::Mesh);
        let freezes = store.freezes_revoked_by(denial);
        let were_frozen: BTreeMap<NodeId, bool> =
            freezes.iter().map(|freeze| (freeze.node, self.is_frozen(&freeze.node))).collect();
        let was_void = store.voids(&denial.node, denial.up_to);
        let was_final = store.denial_of(&denial.node).is_some_and(|held| held.is_final());
        let revoked = store.revoked_by(denial);
        let outdated_lists = deleted_part_rows(store, &[&[denial.node], &revoked[..]].concat());

        if !self.merge_denial(now, denial, via, sink) {
            return;
        }
        self.store_denial(denial, &revoked, &freezes, sink);
        if !outdated_lists.is_empty() {
            self.persist(Vec::new(), outdated_lists, sink);
        }
        self.drop_denied_messages(denial);

        if !was_void {
            self.make_void(denial, sink);
        } else if denial.is_exclusion() && (!was_final || denial.list_root().is_some()) {
            // The signer has changed, on which the passes and denials of the node depend, or what
            // is kept.
            sink.emit(Event::Denied(denial.node));
        }
        self.update_invited(now, denial, &revoked, sink);
        self.merge_all_archived(now, &erased, sink);

        if !denial.is_of_itself() {
            for node in [denial.node].iter().chain(&revoked) {
                self.denial_changed(now, node, sink);
            }
        }
        for (node, was_frozen) in were_frozen {
            if was_frozen != self.is_frozen(&node) {
                self.freeze_changed(now, &node, sink);
            }
        }
        self.update_own_exclusion(denial, sink);
    }

    /// Gives `denial` to both stores and to gossip. Returns whether the store has taken it.
    fn merge_denial(
        &mut self,
        now: Now,
        denial: &Denial,
        via: Option<PeerIx>,
        sink: &mut dyn Sink,
    ) -> bool {
        let [mesh, region] = &mut self.replicas;
        let entry = mesh.store.deny(denial, &mut |kind, key| sink.changed(Scope::Mesh, kind, key));
        let Some(entry) = entry else { return false };
        region.store.drop_denied(denial, &mut |kind, key| sink.changed(Scope::Region, kind, key));

        let (gossip, mut context) = self.gossip_context(Scope::Mesh, now, sink);
        gossip.note_changes(&mut context, &[entry]);

        // The parts of a keep list carry their denial.
        if !denial.keeps() {
            gossip.push(&mut context, &Message::Denial(denial.clone()), via);
        }
        true
    }

    /// Stores `denial`, and deletes the stored denials of the `revoked` nodes and these `freezes`.
    fn store_denial(
        &mut self,
        denial: &Denial,
        revoked: &[NodeId],
        freezes: &[Denial],
        sink: &mut dyn Sink,
    ) {
        if denial.is_of_itself() && denial.node != self.id() {
            // Departures accumulate, so store them with the records of others, which are compacted.
            return sink.keep(&Message::Denial(denial.clone()).encode());
        }
        self.persist(Vec::new(), denial_rows(denial, revoked, freezes), sink);
    }

    /// Reports a denial that makes more incarnations void, and removes the node if it is out.
    fn make_void(&mut self, denial: &Denial, sink: &mut dyn Sink) {
        let node = &denial.node;
        let for_ever = denial.is_for_ever();
        sink.emit(if for_ever {
            Event::Denied(*node)
        } else {
            Event::Forgotten(*node, denial.up_to)
        });
        if *node == self.id() {
            return self.own_node_denied(denial, sink);
        }

        self.delayed.drop_author(node);

        // The goodbye of a node that leaves comes after its denial, over the same links.
        let is_banned = for_ever && !denial.is_of_itself();
        if is_banned || self.store(Scope::Mesh).record(node, Slot::MEMBER).is_none() {
            let why = if for_ever { Close::Denied } else { Close::Rotated };
            if self.remove_member(node, why, sink) && !is_banned {
                sink.emit(Event::MemberLeft(*node));
            }
        }
        self.membership.suspicions_changed();
    }

    /// Updates the members and the retirements that depend on the pass of the denied node, or on
    /// that of a node whose denial is `revoked`.
    fn update_invited(
        &mut self,
        now: Now,
        denial: &Denial,
        revoked: &[NodeId],
        sink: &mut dyn Sink,
    ) {
        if denial.is_for_ever() {
            self.remove_invited(&denial.node, sink);
        }

        self.retirements_changed(now, &denial.node, sink);
        if denial.is_exclusion() {
            for node in self.policy().invited_by(&[denial.node]) {
                self.retirements_changed(now, &node, sink);
            }
        }

        // A revoked denial may have kept the member record of its node.
        for node in [revoked.to_vec(), self.policy().invited_by(revoked)].concat() {
            self.retirements_changed(now, &node, sink);
            self.member_changed(now, &node, sink);
        }
    }

    /// Removes the members whose inviter was denied.
    fn remove_invited(&mut self, inviter: &NodeId, sink: &mut dyn Sink) {
        let members = self.registry.all().filter_map(|peer| Some(self.registry.get(peer)?.id));
        let invited = members.filter(|node| self.policy().has_void_pass_from(node, inviter));

        for node in Vec::from_iter(invited) {
            if self.remove_member(&node, Close::Denied, sink) {
                sink.emit(Event::MemberLeft(node));
            }
        }
    }

    /// Brings back or hides what depends on whether `node` is denied.
    fn denial_changed(&mut self, now: Now, node: &NodeId, sink: &mut dyn Sink) {
        self.restore_archived(now, node, sink);
        self.update_access(now, node, sink);
        self.note_limits(node);
        if *node != self.id() {
            let (mailbox, mut context) = self.mailbox_context(now, sink);
            mailbox.on_exclusion_changed(&mut context, node);
        }
    }

    fn own_node_denied(&mut self, denial: &Denial, sink: &mut dyn Sink) {
        // The denial does not cover this incarnation: the node is leaving now, or has restarted
        // since.
        if !denial.void().contains(&self.writer_incarnation()) {
            return;
        }
        if denial.is_for_ever() {
            self.stop_taking_part(sink);
        } else {
            self.start_above(denial.up_to);
        }
    }

    /// Stops all activity, because this node was denied or retired.
    pub(super) fn stop_taking_part(&mut self, sink: &mut dyn Sink) {
        self.halt(Stop::Denied);
        self.refuse_waiting(&WriteError::Denied, sink);
        self.end_all_links(Close::Denied, sink);
    }

    /// Stops taking part, because an admin has denied this node.
    fn await_revocation(&mut self, denial: &Denial, sink: &mut dyn Sink) {
        let interruption = Interruption {
            denial: denial.clone(),
            phase: self.phase(),
            recovers_silently: self.recovers_silently(),
        };
        if self.access.interrupt(interruption) {
            sink.emit(Event::Denied(denial.node));
        }
        self.stop_taking_part(sink);
    }

    /// Handles a `denial` that was just stored, which may end an exclusion or begin one.
    fn update_own_exclusion(&mut self, denial: &Denial, sink: &mut dyn Sink) {
        // A node that has left while it was denied does not return with the revocation.
        if self.phase() == Phase::Left {
            return;
        }

        let Some(ended) = self.access.update_own_exclusion(access_context!(self), denial) else {
            return;
        };

        self.resume_phase(ended.phase);
        if ended.phase == Phase::Recovering {
            if ended.recovers_silently {
                self.answer_only_when_recovered();
            }
            // A recovery asks each peer when its link comes up.
            self.end_all_links(Close::Silent, sink);
        } else if ended.phase.takes_part() {
            // The others have dropped the records of this incarnation, or archived them.
            self.start_above(self.writer_incarnation());
        }
    }

    /// Whether the node is recovering its records, or was when it left or an admin denied it.
    pub(super) fn lacks_own_records(&self) -> bool {
        self.is_recovering() || self.access.interrupted_phase() == Some(Phase::Recovering)
    }

    /// Applies a freeze or an unfreeze whose signature is valid. Returns whether it was new.
    fn apply_freeze(&mut self, now: Now, freeze: &Denial, sink: &mut dyn Sink) -> bool {
        let was_frozen = self.is_frozen(&freeze.node);
        let Some(entry) = self.replicas[0].store.deny(freeze, &mut |_, _| ()) else { return false };

        let (gossip, mut context) = self.gossip_context(Scope::Mesh, now, sink);
        gossip.note_changes(&mut context, &[entry]);
        self.persist(Vec::new(), vec![freeze_row(freeze)], sink);

        if was_frozen != self.is_frozen(&freeze.node) {
            self.freeze_changed(now, &freeze.node, sink);
        }
        true
    }

    /// Handles that `node` has become frozen, or has ceased to be.
    fn freeze_changed(&mut self, now: Now, node: &NodeId, sink: &mut dyn Sink) {
        let is_frozen = self.is_frozen(node);
        sink.emit(if is_frozen { Event::Frozen(*node) } else { Event::Unfrozen(*node) });
        self.update_access(now, node, sink);
        self.retirements_changed(now, node, sink);
        if *node == self.id() {
            return;
        }

        let (mailbox, mut context) = self.mailbox_context(now, sink);
        mailbox.on_exclusion_changed(&mut context, node);
        if is_frozen {
            self.remove_member(node, Close::Denied, sink);
            self.unlist_if_offline(now, node);
        } else {
            self.member_changed(now, node, sink);
            let (_, context) = self.mailbox_context(now, sink);
            if context.is_receiver(node) == Some(true) {
                sink.connect(*node, true);
            }
        }

        self.membership.suspicions_changed();
        self.membership.check_soon(now.mono);
    }

    /// Tells the mesh that `node` is gone for good. The caller has made sure that it is not here.
    /// `operator` is needed unless this node is an inviter.
    ///
    /// # Errors
    /// [`NotRetired`].
    pub fn retire(
        &mut self,
        now: Now,
        node: NodeId,
        operator: Option<&dyn Signer>,
        sink: &mut impl Sink,
    ) -> Result<(), NotRetired> {
        let operator =
            operator.filter(|key| Some(key.node_id()) == self.settings.genesis.admission_key);
        if operator.is_none() && !self.policy().may_retire(&node) {
            return Err(NotRetired::NotAllowed);
        }

        if let Some(why) = self.phase().refuses_writes() {
            return Err(why.into());
        }
        if self.is_retired(&self.id()) {
            return Err(WriteError::Denied.into());
        }
        if self.phase() != Phase::Ready {
            return Err(WriteError::Busy { waiting: self.waiting_writes().0 }.into());
        }

        let mut nodes = BTreeSet::from_iter(self.policy().retired_by_this_node().copied());
        let is_new = nodes.insert(node);
        if nodes.len() > MAX_RETIRED {
            return Err(NotRetired::Full);
        }

        if is_new {
            self.write_single(now, &self.policy().retirement_payload(&[node].into(), operator));
        }
        let head = RecordHead::new(Slot::RETIRED, Kind::RETIRED, Hlc::default());
        self.put(now, Scope::Mesh, head, &self.policy().retirement_payload(&nodes, operator), sink);
        self.sign_pending(now, sink);
        Ok(())
    }

    /// Without a free slot, the retirement is only in the list of all.
    fn write_single(&mut self, now: Now, payload: &[u8]) {
        let hlc = self.own_stamp(now);
        let (writer, ctx) = self.writer_and_context(now, Scope::Mesh);
        if let Ok(slot) = writer.take_slot(ctx, payload.len(), true) {
            let head = RecordHead::new(slot.number(), Kind::RETIRED, hlc);
            writer.push_new(ctx, slot, head, "", payload);
        }
    }

    /// Handles a change of the list of `author`, or of its right to have one.
    pub(super) fn retirements_changed(&mut self, now: Now, author: &NodeId, sink: &mut dyn Sink) {
        for node in self.access.read_retirements(access_context!(self), author) {
            if !self.is_retired(&node) {
                if let Some(peer) = self.peer(&node).filter(|peer| self.has_retired_link(*peer)) {
                    self.end_link(peer, Close::Rotated, sink);
                }
                self.member_changed(now, &node, sink);
            } else if self.remove_member(&node, Close::Rotated, sink) {
                sink.emit(Event::MemberLeft(node));
                self.membership.suspicions_changed();
            }
            self.retry_mail(now, &node);
        }
    }

    /// Keeps the links of this node, if it is retired, for another ten seconds.
    #[doc(hidden)]
    pub const fn prolong_handover(&mut self) {
        self.handover.prolong();
    }

    /// If this node is retired, hands over its records, and then closes its links.
    pub(super) fn retirement_timeout(&mut self, now: Now, sink: &mut dyn Sink) {
        if !self.access.has_retirements() {
            return;
        }
        let me = self.id();
        if !self.phase().takes_part() || self.presence(&me) != Some(Presence::Gone) {
            return self.handover.prolong();
        }

        let stores = self.replicas.each_ref().map(|replica| &replica.store);
        if self.handover.on_timeout(now.mono, &me, stores, &self.links, sink) {
            self.stop_taking_part(sink);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::{Config, Settings};
    use crate::crdt::ValueKind;
    use crate::error::StoreFault;
    use crate::identity::{Incarnation, Keypair, Seq};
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
            let mail = Mail {
                id,
                from_agent,
                to_agent,
                time: NOW.wall,
                payload: "text".into(),
                written: Default::default(),
            };
            let (mailbox, mut context) = self.node.mailbox_context(NOW, &mut self.disk);
            mailbox.receive(&mut context, SENDER, &[mail]);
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
        for disk_works_again in [true, false] {
            let mut receiver = Receiver::with_pending_write();
            receiver.complete_writes(false);
            receiver.freeze_and_unfreeze();
            receiver.complete_writes(disk_works_again);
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
