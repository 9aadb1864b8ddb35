//! Drives the outbox and the inbox: sends queued direct messages, and stores incoming ones before
//! it acknowledges them. A message to the node itself takes the same path, without a link.

use core::time::Duration;
use std::collections::{BTreeMap, VecDeque};

use super::frames::MAX_WAITING;
use super::reading::{self, Reading};
use super::{Node, NodeId, Now, Phase};
use crate::access::require_send;
use crate::admission::Rights;
use crate::crdt::Key;
use crate::crdt::op::MAX_VALUE;
use crate::error::{Refused, WriteError};
use crate::identity::PeerIx;
use crate::mail::{
    Draft, Entry, Holes, Inbox, MAX_BATCH, MAX_MAILS, Mail, MailId, Marks, OnDisk, Outbox,
    Progress, Reach, Status, Taken,
};
use crate::membership::Presence;
use crate::messages::sink::{PersistId, Stored, WriteId};
use crate::messages::{Call, Close, Lane, Message, Receipt, Sink};
use crate::time::{Hlc, Time};

/// From protocol version 3 on, a node divides the bytes of a batch by this when it charges the
/// sender's rate limit (ADR 0101).
pub(super) const MAIL_DISCOUNT: u32 = 8;

/// How long read receipts are batched before they are sent.
const READ_RECEIPT_DELAY: Duration = Duration::from_millis(100);

/// A lone message is acknowledged after this delay. A reader that waits has read it by then, so one
/// status says both. It is shorter than the time after which the sender's next batch leaves anyway.
const LONE_STATUS_DELAY: Duration = Duration::from_millis(2);
/// A message is lone if its sender has sent none for this long. Others wait for the status.
const LONE_AFTER: Duration = Duration::from_millis(100);

/// The time between two batches or read receipts of an overloaded node for one peer. A packet costs
/// far more than a further message in it.
const OVERLOADED_PAUSE: Duration = Duration::from_secs(2);

/// How long a link that was dialled only for direct messages stays open.
const LINGER: Duration = Duration::from_secs(30);

/// How many more senders than members are remembered. After a restart, the node may not know all
/// members yet.
const EXTRA_SENDERS: usize = 1_024;

/// A [`Progress`] is sent as a [`Call`] answer with this id. It cannot be a new variant of
/// [`Message`], because released programs match on that enum exhaustively.
const PROGRESS: u64 = u64::MAX;

pub(super) const fn is_progress(call: &Call) -> bool {
    call.is_answer && call.id == PROGRESS
}

/// A write of one sender's messages that has not completed.
pub(super) struct PendingWrite {
    id: PersistId,
    sender: NodeId,
    /// Whether it only moves messages that were held back to new places.
    is_release: bool,
    /// Whether the batch had one short message, so that the sender has no backlog.
    is_single: bool,
}

/// The direct messages of a node.
#[derive(Default)]
pub(super) struct Mailbox {
    pub(super) outbox: Outbox,
    pub(super) inbox: Inbox,
    pub(super) reading: Reading,
    pub(super) last_id: MailId,
    /// Messages that were sent before the node was ready.
    waiting: VecDeque<(WriteId, Draft)>,
    /// At most one for each sender, because its completion acknowledges all that was accepted.
    pub(super) writing: VecDeque<PendingWrite>,
    /// When to send the batched read receipts.
    status_due: Option<Time>,
    /// The senders of lone messages, and when they get their status.
    lone: VecDeque<(Time, NodeId)>,
    /// The nodes that were dialled for direct messages, and when to end the links with them.
    dialled: BTreeMap<NodeId, Time>,
    /// Until then, the inbox is not searched again for messages to return.
    pub(super) next_search: Time,
    /// The same for each share that had too few old messages: a sender, and whether it is that of
    /// its notices.
    pub(super) next_share_search: BTreeMap<(NodeId, bool), Time>,
}

impl Mailbox {
    fn is_writing(&self, sender: &NodeId) -> bool {
        self.writing.iter().any(|write| write.sender == *sender)
    }

    pub(super) fn next_timeout(&self, phase: Phase) -> Time {
        match phase {
            Phase::Recovering | Phase::Starting => Time::NEVER,
            _ if !self.waiting.is_empty() => Time::ZERO,
            Phase::Ready => {
                let ends = self.dialled.values().copied();
                let lone = self.lone.front().map(|(due, _)| *due);
                ends.chain(self.status_due).chain(lone).fold(self.outbox.next_timeout(), Time::min)
            }
            _ => Time::NEVER,
        }
    }
}

impl Node {
    /// The direct messages that nobody has read yet.
    #[must_use]
    pub const fn inbox(&self) -> &Inbox {
        &self.mail.inbox
    }

    /// The direct messages that this node sent.
    #[must_use]
    pub const fn outbox(&self) -> &Outbox {
        &self.mail.outbox
    }

    /// Queues a direct message. It is sent at the next timeout, which is due at once.
    pub(super) fn on_send(&mut self, now: Now, id: WriteId, draft: &Draft, sink: &mut dyn Sink) {
        let waiting = self.mail.waiting.len();
        if waiting >= MAX_WAITING {
            return sink.done(id, Err(WriteError::Busy { waiting }));
        }
        self.send_deferred(now, sink);
        self.mail.waiting.push_back((id, draft.clone()));
        self.send_waiting(now, sink);
    }

    fn send_waiting(&mut self, now: Now, sink: &mut dyn Sink) {
        while !matches!(self.phase, Phase::Recovering | Phase::Starting)
            && let Some((id, draft)) = self.mail.waiting.pop_front()
        {
            let excluded = self.policy().own_exclusion();
            let queued = self
                .shown_phase()
                .refuses_writes()
                .or(excluded)
                .map_or_else(|| self.queue(now, draft), Err);
            match queued {
                Ok((receipt, on_disk)) => {
                    self.persist(vec![(id, receipt)], to_store(vec![on_disk]), sink);
                }
                Err(why) => sink.done(id, Err(why)),
            }
        }
    }

    fn queue(&mut self, now: Now, draft: Draft) -> Result<(Receipt, OnDisk), WriteError> {
        let Draft { to, to_agent, from_agent, payload } = draft;
        let len = payload.len();
        if len > MAX_VALUE {
            return Err(WriteError::TooLarge { len, max: MAX_VALUE });
        }
        if self.is_receiver(&to) != Some(true) {
            return Err(WriteError::NoReceiver);
        }
        self.may_send(&to, &to_agent)?;
        let id = self.mail.last_id.next(self.writer_incarnation());
        let time = self.stamping_time(now).max(self.writer.clock.last().wall());
        let mail = Mail { id, from_agent, to_agent, time, payload };
        if let Some(waiting) = self.mail.outbox.is_full_for(&to, &mail) {
            return Err(WriteError::OutboxFull { waiting });
        }
        let receipt = self.mail_receipt(now, &to, Some(id))?;
        self.mail.last_id = id;
        Ok((receipt, self.mail.outbox.push(now.mono, to, mail)))
    }

    pub(super) fn mail_receipt(
        &self,
        now: Now,
        to: &NodeId,
        id: Option<MailId>,
    ) -> Result<Receipt, WriteError> {
        let incarnation = id.map_or(self.writer_incarnation(), |id| id.incarnation);
        let hlc = Hlc::at(self.mesh_time(now));
        Ok(Receipt { key: Key::new(to.to_string())?, incarnation, seq: id.map(|id| id.seq), hlc })
    }

    /// Whether `node` is a member, maybe one that failed. `None` if nothing is known about it,
    /// which can be so for a while after a restart.
    pub(super) fn is_receiver(&self, node: &NodeId) -> Option<bool> {
        let peer = self.registry.by_id(node).and_then(|peer| self.registry.get(peer));
        if *node == self.id() || peer.is_some_and(|peer| peer.is_member()) {
            return Some(true);
        }
        // After a restart, the stored record of an ephemeral member may be outdated, so that it
        // only seems to have lapsed.
        let may_be_back = self.is_ephemeral(node)
            && !self.is_denied(node)
            && (self.links.is_empty() || self.replicas[0].gossip.is_catching_up());
        let is_member = self.presence(node)? != Presence::Gone;
        (is_member || !may_be_back).then_some(is_member)
    }

    fn linked_peer(&self, node: &NodeId) -> Option<PeerIx> {
        self.registry.by_id(node).filter(|peer| self.links.get(*peer).is_some())
    }

    /// Sends what is due, and dials the receivers without a link.
    pub(super) fn mail_timeout(&mut self, now: Now, sink: &mut dyn Sink) {
        self.send_waiting(now, sink);
        if self.mail.next_timeout(self.phase) > now.mono {
            return;
        }
        self.return_undelivered(now, sink);
        let me = self.id();
        // Take the outbox out of `self`, because `reach` borrows the node.
        let mut outbox = core::mem::take(&mut self.mail.outbox);
        let reach = |node: &NodeId| match node {
            node if *node == me || self.linked_peer(node).is_some() => Reach::Linked,
            _ => Reach::Away,
        };
        let (has_token, discount) =
            (self.send_budget.has_token(now), |to: &NodeId| self.mail_discount(to));
        let steps = outbox.due_at_pace(now.mono, has_token, discount, reach);
        self.mail.outbox = outbox;
        for (to, batch) in steps {
            match (batch, self.linked_peer(&to)) {
                (Some(batch), _) if to == me => self.take_mail(now, me, &batch, sink),
                (Some(batch), Some(peer)) => {
                    let count = batch.len();
                    let len: usize = batch.iter().map(Mail::wire_len).sum();
                    self.spend(now, len / self.mail_discount(&to) as usize);
                    sink.send(&[peer], Lane::Bulk, &Message::Mail(batch));
                    if sink.is_overloaded() && len < MAX_BATCH / 2 && count < MAX_MAILS / 2 {
                        self.mail.outbox.back_off(&to, OVERLOADED_PAUSE);
                    }
                }
                _ => self.dial_for_mail(now, to, sink),
            }
        }
        self.send_lone_statuses(now, now.mono, sink);
        if self.mail.status_due.is_some_and(|at| at <= now.mono) {
            self.mail.status_due = None;
            for sender in self.mail.inbox.take_news() {
                if sender == me || self.linked_peer(&sender).is_some() {
                    self.send_status(now, &sender, sink);
                } else if self.registry.by_id(&sender).is_some() {
                    // The sender gets its status when the link is up. Until then, keep dialling.
                    self.dial_for_mail(now, sender, sink);
                    self.mail.inbox.tell_again(sender);
                    self.mail.status_due = Some(now.mono + LINGER);
                }
            }
        }
        self.end_mail_links(now, sink);
    }

    fn mail_discount(&self, to: &NodeId) -> u32 {
        if self.gives_discounts(to) { MAIL_DISCOUNT } else { 1 }
    }

    fn dial_for_mail(&mut self, now: Now, node: NodeId, sink: &mut dyn Sink) {
        self.mail.dialled.insert(node, now.mono + LINGER);
        sink.connect(node, false);
    }

    /// Ends the links that were dialled for direct messages, unless gossip uses them now.
    fn end_mail_links(&mut self, now: Now, sink: &mut dyn Sink) {
        let due = self.mail.dialled.iter().filter(|(_, at)| **at <= now.mono);
        for node in due.map(|(node, _)| *node).collect::<Vec<_>>() {
            let link = self.linked_peer(&node).and_then(|peer| self.links.get(peer));
            let is_used = link.is_some_and(|it| it.used_until > now.mono || it.carries_frames());
            if is_used || self.mail.outbox.waits_for(&node) {
                self.mail.dialled.insert(node, now.mono + LINGER);
                continue;
            }
            self.mail.dialled.remove(&node);
            if let Some(link) = link.filter(|link| !link.chosen()) {
                self.end_link(link.peer, Close::Rotated, sink);
            }
        }
    }

    /// Handles a batch of direct messages. The sender repeats it if there is no answer.
    pub(super) fn on_mail(&mut self, now: Now, via: PeerIx, batch: &[Mail], sink: &mut dyn Sink) {
        // An empty batch only asks for the status. After a restore, it may come before the sender's
        // member record, and it is not repeated.
        if batch.is_empty()
            && let Some(sender) = self.registry.get(via).map(|peer| peer.id)
        {
            return self.send_status(now, &sender, sink);
        }

        let is_retired = self.has_retired_link(via);
        let sender =
            self.registry.get(via).filter(|it| it.is_member() || is_retired).map(|it| it.id);
        if let Some(sender) = sender
            && self.phase == Phase::Ready
        {
            self.take_mail(now, sender, batch, sink);
        }
    }

    pub(super) fn take_mail(
        &mut self,
        now: Now,
        sender: NodeId,
        batch: &[Mail],
        sink: &mut dyn Sink,
    ) {
        if self.mail.is_writing(&sender) {
            return;
        }
        // The node's own messages were checked when they were queued, or are notices.
        let rights =
            if sender == self.id() { Some(Rights::all()) } else { self.rights_of(&sender) };
        let Some(rights) = rights else { return };
        self.return_overdue(now, sink);
        self.free_share(now, &sender, batch, sink);
        let Mailbox { inbox, .. } = &self.mail;
        if !inbox.knows(&sender) && inbox.senders() >= self.registry.members() + EXTRA_SENDERS {
            let mut inbox = core::mem::take(&mut self.mail.inbox);
            let forgotten = inbox.forget_senders(|node| self.is_receiver(node) == Some(true));
            self.mail.inbox = inbox;
            self.store_mail(forgotten, sink);
        }
        let wall = self.stamping_time(now);
        let verified = self.verified_time(now);
        let incarnation = self.writer_incarnation();
        let Mailbox { inbox, last_id, .. } = &mut self.mail;
        let next = reading::places(last_id, incarnation);
        let name = &self.settings.name;
        let is_allowed = |mail: &Mail| require_send(&rights, &mail.to_agent, name).is_ok();
        let is_refused = |mail: &&Mail| !is_allowed(mail) && !inbox.acknowledges(&sender, mail);
        let mut refused = Vec::from_iter(batch.iter().filter(is_refused));
        match inbox.take_allowed(wall, verified, sender, batch, &is_allowed, next) {
            Taken::Write(mut on_disk) => {
                refused.retain(|mail| inbox.acknowledges(&sender, mail));
                on_disk
                    .extend(refused.iter().filter_map(|it| self.return_refused(now, sender, it)));
                let id = self.persist(Vec::new(), to_store(on_disk), sink);
                let is_single = matches!(batch, [mail] if mail.wire_len() < MAX_BATCH / 8);
                let write = PendingWrite { id, sender, is_release: false, is_single };
                self.mail.writing.push_back(write);
            }
            Taken::Answer => self.send_status(now, &sender, sink),
            Taken::Wait => {}
        }
    }

    /// Gives the messages of `sender` that were held back to their readers. They get new places,
    /// because readers may have passed the old ones.
    pub(super) fn release_mail(&mut self, sender: &NodeId, sink: &mut dyn Sink) {
        if self.mail.is_writing(sender) {
            // `mail_persisted` calls this again when that write has ended.
            return;
        }
        let incarnation = self.writer_incarnation();
        let Mailbox { inbox, last_id, .. } = &mut self.mail;
        let on_disk = inbox.release(sender, reading::places(last_id, incarnation));
        if !on_disk.is_empty() {
            let id = self.persist(Vec::new(), to_store(on_disk), sink);
            let write = PendingWrite { id, sender: *sender, is_release: true, is_single: false };
            self.mail.writing.push_back(write);
        }
    }

    /// Handles the result of the disk writes up to `id`.
    pub(super) fn mail_persisted(
        &mut self,
        now: Now,
        id: PersistId,
        is_stored: bool,
        sink: &mut dyn Sink,
    ) {
        self.mail.reading.persisted(id, is_stored);
        while self.mail.writing.front().is_some_and(|first| first.id <= id)
            && let Some(write) = self.mail.writing.pop_front()
        {
            let PendingWrite { sender, is_release, is_single, .. } = write;
            if is_release {
                // Even if the write failed: no sender repeats released messages, and they are still
                // on disk at their old places.
                self.mail.inbox.released(&sender);
            } else if is_stored {
                self.mail.inbox.stored(&sender);
            } else {
                self.mail.inbox.failed(&sender);
            }
            if is_stored || is_release {
                self.acknowledge(now, sender, is_single, sink);
                sink.mail();
            }
            if self.mail.inbox.is_held(&sender) && !self.is_excluded(&sender) {
                self.release_mail(&sender, sink);
            }
        }
    }

    /// Acknowledges a batch that was stored: at once, unless it is a lone message.
    fn acknowledge(&mut self, now: Now, sender: NodeId, is_single: bool, sink: &mut dyn Sink) {
        let previous = self.mail.inbox.note_batch(&sender, now.mono);
        let is_lone = is_single && previous.is_none_or(|at| now.mono.since(at) >= LONE_AFTER);

        if is_lone && self.phase == Phase::Ready && self.linked_peer(&sender).is_some() {
            self.mail.lone.push_back((now.mono + LONE_STATUS_DELAY, sender));
        } else {
            self.send_status(now, &sender, sink);
        }
    }

    /// Acknowledges the lone messages that are due `until` then.
    fn send_lone_statuses(&mut self, now: Now, until: Time, sink: &mut dyn Sink) {
        while let Some(&(due, sender)) = self.mail.lone.front()
            && due <= until
        {
            self.mail.lone.pop_front();
            if self.linked_peer(&sender).is_some() {
                self.mail.inbox.told(&sender);
            }
            self.send_status(now, &sender, sink);
        }
    }

    /// Sends the statuses that were delayed, because the node leaves.
    pub(super) fn send_last_statuses(&mut self, now: Now, sink: &mut dyn Sink) {
        self.send_lone_statuses(now, Time::NEVER, sink);
        for sender in self.mail.inbox.take_news() {
            self.send_status(now, &sender, sink);
        }
    }

    /// Tells a sender which of its messages are stored, and which were read.
    fn send_status(&mut self, now: Now, sender: &NodeId, sink: &mut dyn Sink) {
        let mut progress = self.mail.inbox.progress(sender);
        if *sender == self.id() {
            self.apply_progress(now, sender, &progress, sink);
        } else if let Some(peer) = self.linked_peer(sender) {
            self.spend(now, 0);
            let mut protocol = 1;
            if !progress.is_plain() {
                protocol = self.announced_by(sender).map_or(1, |announced| announced.protocol);
            }
            if protocol < 6 {
                progress = progress.without_holes();
            }

            let message = match !progress.is_plain() && protocol >= 2 {
                true => {
                    Message::Call(Call { id: PROGRESS, is_answer: true, body: progress.encode() })
                }
                false => Message::MailStatus(self.mail.inbox.status(sender)),
            };
            sink.send(&[peer], Lane::Control, &message);
        }
    }

    pub(super) fn on_mail_progress(
        &mut self,
        now: Now,
        via: PeerIx,
        call: &Call,
        sink: &mut dyn Sink,
    ) {
        let from = self.registry.get(via).map(|peer| peer.id).ok_or(Refused::UnknownPeer);
        match from.and_then(|from| Ok((from, Progress::decode(&call.body)?))) {
            Ok((from, progress)) => self.apply_progress(now, &from, &progress, sink),
            Err(why) => self.on_refused(now, via, why, sink),
        }
    }

    pub(super) fn on_mail_status(
        &mut self,
        now: Now,
        via: PeerIx,
        status: &Status,
        sink: &mut dyn Sink,
    ) {
        if let Some(from) = self.registry.get(via).map(|peer| peer.id) {
            self.apply_progress(now, &from, &Progress::of(status), sink);
        }
    }

    fn apply_progress(&mut self, now: Now, from: &NodeId, told: &Progress, sink: &mut dyn Sink) {
        let lost = self.mail.outbox.queued_in_holes(from, told);
        let mut on_disk = self.mail.outbox.on_progress(now.mono, from, told);
        if !lost.is_empty() {
            on_disk.extend(self.return_lost(now, from, &lost));
            self.store_mail(on_disk, sink);
        } else if !on_disk.is_empty() {
            // After a power loss the messages are sent again, and the receiver drops duplicates.
            let batch = self.next_batch(Vec::new(), to_store(on_disk), sink);
            sink.persist_unsynced(batch);
        }
    }

    /// Whether `node` was dialled for direct messages. A link with it does not count among those
    /// that the node chooses for gossip.
    pub(super) fn was_dialled_for_mail(&self, node: &NodeId) -> bool {
        self.mail.dialled.contains_key(node)
    }

    /// Retries the messages for `node` at once: its member record is new, so it may have restarted.
    pub(super) fn mail_receiver_back(&mut self, now: Now, node: &NodeId) {
        if self.linked_peer(node).is_none() {
            self.mail.outbox.retry(now.mono, node);
        }
    }

    /// Asks `node` with an empty batch whether it still has the messages that it had stored. It
    /// may have been restored, and then does not know this node any more.
    pub(super) fn ask_for_mail_status(&self, node: &NodeId, sink: &mut dyn Sink) {
        if let Some(peer) = self.linked_peer(node)
            && self.mail.outbox.has_unread_at(node)
            && !self.mail.outbox.waits_for(node)
        {
            sink.send(&[peer], Lane::Bulk, &Message::Mail(Vec::new()));
        }
    }

    /// On a new link, sends the inbox status and whatever is queued for `node`.
    pub(super) fn mail_link_up(&mut self, now: Now, node: &NodeId, sink: &mut dyn Sink) {
        self.mail.outbox.retry(now.mono, node);
        if self.mail.inbox.knows(node) {
            self.mail.inbox.told(node);
            self.mail.inbox.repeat_holes(node);
            self.send_status(now, node, sink);
        }
        self.ask_for_mail_status(node, sink);
    }

    /// Schedules the read receipts.
    pub(super) fn send_status_soon(&mut self, now: Now, sink: &dyn Sink) {
        let delay = if sink.is_overloaded() { OVERLOADED_PAUSE } else { READ_RECEIPT_DELAY };
        let soon = now.mono + delay;
        self.mail.status_due = Some(self.mail.status_due.map_or(soon, |at| at.min(soon)));
    }

    pub(super) fn store_mail(&mut self, on_disk: Vec<OnDisk>, sink: &mut dyn Sink) {
        if !on_disk.is_empty() {
            self.persist(Vec::new(), to_store(on_disk), sink);
        }
    }

    /// Restores one stored entry of the outbox or inbox.
    pub(super) fn restore_mail(&mut self, now: Now, bytes: &[u8]) {
        if Marks::is_entry(bytes) {
            return match Marks::decode(bytes) {
                Ok((sender, marks)) => self.mail.inbox.restore_marks(sender, marks),
                Err(why) => self.counters.refuse(why),
            };
        }
        if Holes::is_entry(bytes) {
            return match Holes::decode(bytes) {
                Ok((sender, holes)) => self.mail.inbox.restore_holes(sender, holes),
                Err(why) => self.counters.refuse(why),
            };
        }
        match Entry::decode(bytes) {
            Ok(Entry::Queued(to, mail)) => self.mail.outbox.restore(now.mono, to, mail),
            Ok(Entry::Received(place, received)) => self.mail.inbox.restore(place, received),
            Ok(Entry::Last(sender, last)) => self.mail.inbox.restore_last(sender, last),
            Err(why) => self.counters.refuse(why),
        }
    }
}

pub(super) fn to_store(on_disk: Vec<OnDisk>) -> Vec<Stored> {
    on_disk.into_iter().map(|(key, bytes)| Stored { key, bytes }).collect()
}
