//! The status with which a receiver tells a sender which of its messages are stored, and which were
//! read: when it is sent, and what the sender does with it.

use core::time::Duration;

use super::sending::{LINGER, OVERLOADED_PAUSE};
use super::{Context, Mailbox};
use crate::error::Refused;
use crate::identity::{NodeId, PeerIx};
use crate::mail::{LATE_READS_VERSION, Progress, Status};
use crate::membership::Presence;
use crate::messages::{Call, Lane, Message};
use crate::time::Time;

/// How long read receipts are batched before they are sent.
const READ_RECEIPT_DELAY: Duration = Duration::from_millis(100);

/// A lone message is acknowledged after this delay. A reader that waits has read it by then, so one
/// status says both. It is shorter than the time after which the sender's next batch leaves anyway.
const LONE_STATUS_DELAY: Duration = Duration::from_millis(2);
/// A message is lone if its sender has sent none for this long. Others wait for the status.
const LONE_AFTER: Duration = Duration::from_millis(100);

/// A [`Progress`] is sent as a [`Call`] answer with this id.
const PROGRESS: u64 = u64::MAX;

pub(crate) const fn is_progress(call: &Call) -> bool {
    call.is_answer && call.id == PROGRESS
}

impl Mailbox {
    /// Acknowledges a batch that was stored: at once, unless it is a lone message.
    pub(super) fn acknowledge(
        &mut self,
        context: &mut Context<'_>,
        sender: NodeId,
        is_single: bool,
    ) {
        let now = context.now;
        let previous = self.inbox.note_batch(&sender, now);
        let is_lone = is_single && previous.is_none_or(|at| now.since(at) >= LONE_AFTER);

        if is_lone && context.is_ready() && context.roster.linked_peer(&sender).is_some() {
            self.lone.push_back((now + LONE_STATUS_DELAY, sender));
        } else {
            self.send_status(context, &sender);
        }
    }

    /// Acknowledges the lone messages that are due `until` then.
    pub(super) fn send_lone_statuses(&mut self, context: &mut Context<'_>, until: Time) {
        while let Some(&(due, sender)) = self.lone.front()
            && due <= until
        {
            self.lone.pop_front();
            if context.roster.linked_peer(&sender).is_some() {
                self.inbox.told(&sender);
            }
            self.send_status(context, &sender);
        }
    }

    pub(super) fn schedule_read_receipts(&mut self, context: &Context<'_>) {
        let delay =
            if context.sink.is_overloaded() { OVERLOADED_PAUSE } else { READ_RECEIPT_DELAY };
        let soon = context.now + delay;
        self.status_due = Some(self.status_due.map_or(soon, |at| at.min(soon)));
    }

    /// Sends the read receipts, if they are due.
    pub(super) fn send_read_receipts(&mut self, context: &mut Context<'_>) {
        if self.status_due.is_none_or(|at| at > context.now) {
            return;
        }
        self.status_due = None;

        for sender in self.inbox.take_news() {
            if sender == context.me() || context.roster.linked_peer(&sender).is_some() {
                self.send_status(context, &sender);
            } else if context.roster.registry.by_id(&sender).is_some() {
                // The sender gets its status when the link is up. Until then, keep dialling.
                self.dial(context, sender);
                self.inbox.tell_again(sender);
                self.status_due = Some(context.now + LINGER);
            }
        }
    }

    /// Sends the statuses that were delayed, because the node stops.
    pub(crate) fn send_last_statuses(&mut self, context: &mut Context<'_>) {
        self.send_lone_statuses(context, Time::NEVER);
        for sender in self.inbox.take_news() {
            self.send_status(context, &sender);
        }
    }

    /// Tells a sender which of its messages are stored, and which were read.
    pub(super) fn send_status(&mut self, context: &mut Context<'_>, sender: &NodeId) {
        let peer = context.roster.linked_peer(sender);
        if peer.is_none() && *sender != context.me() {
            return;
        }

        let mut progress = self.inbox.progress(sender);
        progress.late_reads = self.inbox.take_late_reads(sender);

        // The version of the mesh is not enough: a node of an older release may join later.
        if !progress.late_reads.is_empty()
            && context.roster.announced_by(sender).is_none_or(|it| it.protocol < LATE_READS_VERSION)
        {
            while !progress.late_reads.is_empty() {
                progress.late_reads = self.inbox.take_late_reads(sender);
            }
        }

        loop {
            match peer {
                Some(peer) => self.send_progress(context, sender, peer, &progress),
                None => self.apply_progress(context, sender, &progress),
            }

            progress.late_reads = self.inbox.take_late_reads(sender);
            if progress.late_reads.is_empty() {
                return;
            }
        }
    }

    fn send_progress(
        &self,
        context: &mut Context<'_>,
        sender: &NodeId,
        peer: PeerIx,
        progress: &Progress,
    ) {
        let message = if progress.is_plain() {
            Message::MailStatus(self.inbox.status(sender))
        } else {
            Message::Call(Call { id: PROGRESS, is_answer: true, body: progress.encode() })
        };
        context.spend(0);
        context.sink.send(&[peer], Lane::Control, &message);
    }

    /// Finds out whether `node` still has the unread messages of this node. Call it when `node` may
    /// have restarted with another disk, or may be gone.
    pub(crate) fn check_receiver(&mut self, node: &NodeId) {
        self.outbox.check_copies(node);
    }

    /// Asks the receivers whose check is due for their status, with an empty batch. One that has
    /// lost its disk does not know this node any more, and so sends none by itself.
    pub(super) fn run_checks(&mut self, context: &mut Context<'_>) {
        for to in self.outbox.due_checks(context.now) {
            if context.is_sender_gone(&to) {
                self.return_copies(context, &to);
                continue;
            }
            // The next batch gets a status anyway.
            if self.outbox.waits_for(&to) {
                continue;
            }

            self.ask_for_status(context, &to);
        }
    }

    /// Sends an empty batch, or dials a running node so that the new link carries one.
    pub(super) fn ask_for_status(&mut self, context: &mut Context<'_>, to: &NodeId) {
        if let Some(peer) = context.roster.linked_peer(to) {
            context.sink.send(&[peer], Lane::Bulk, &Message::Mail(Vec::new()));
        } else if context.roster.presence(to) == Some(Presence::Running) {
            self.dial(context, *to);
        }
    }

    /// Handles a call for which [`is_progress`] holds.
    pub(crate) fn on_progress(
        &mut self,
        context: &mut Context<'_>,
        via: PeerIx,
        call: &Call,
    ) -> Result<(), Refused> {
        let from = context.roster.registry.get(via).ok_or(Refused::UnknownPeer)?.id;
        self.apply_progress(context, &from, &Progress::decode(&call.body)?);
        Ok(())
    }

    pub(crate) fn on_status(&mut self, context: &mut Context<'_>, via: PeerIx, status: &Status) {
        if let Some(peer) = context.roster.registry.get(via) {
            self.apply_progress(context, &peer.id, &Progress::of(status));
        }
    }

    fn apply_progress(&mut self, context: &mut Context<'_>, from: &NodeId, told: &Progress) {
        let lost = self.outbox.in_holes(from, told);
        let mut on_disk = self.outbox.on_progress(context.now, from, told, *from == context.me());

        if lost.is_empty() {
            // After a power loss the messages are sent again, and the receiver drops duplicates.
            context.store_unsynced(on_disk);
        } else {
            on_disk.extend(self.return_lost(context, from, &lost));
            context.store(on_disk);
        }
    }
}
