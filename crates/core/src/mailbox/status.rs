//! The status with which a receiver tells a sender which of its messages are stored, and which were
//! read: when it is sent, and what the sender does with it.

use core::time::Duration;

use super::sending::{LINGER, OVERLOADED_PAUSE};
use super::{Context, Mailbox};
use crate::error::Refused;
use crate::identity::{NodeId, PeerIx};
use crate::mail::{Progress, Status};
use crate::messages::{Call, Lane, Message, Sink};
use crate::presence::Roster;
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

    /// Sends the statuses that were delayed, because the node leaves.
    pub(crate) fn send_last_statuses(&mut self, context: &mut Context<'_>) {
        self.send_lone_statuses(context, Time::NEVER);
        for sender in self.inbox.take_news() {
            self.send_status(context, &sender);
        }
    }

    /// Tells a sender which of its messages are stored, and which were read.
    pub(super) fn send_status(&mut self, context: &mut Context<'_>, sender: &NodeId) {
        let progress = self.inbox.progress(sender);
        if *sender == context.me() {
            return self.apply_progress(context, sender, &progress);
        }
        let Some(peer) = context.roster.linked_peer(sender) else { return };

        let message = if progress.is_plain() {
            Message::MailStatus(self.inbox.status(sender))
        } else {
            Message::Call(Call { id: PROGRESS, is_answer: true, body: progress.encode() })
        };
        context.spend(0);
        context.sink.send(&[peer], Lane::Control, &message);
    }

    /// Asks `node` with an empty batch whether it still has the messages that it had stored. It
    /// may have been restored, and then does not know this node any more.
    pub(crate) fn ask_for_status(&self, roster: &Roster<'_>, node: &NodeId, sink: &mut dyn Sink) {
        if let Some(peer) = roster.linked_peer(node)
            && self.outbox.has_unread_at(node)
            && !self.outbox.waits_for(node)
        {
            sink.send(&[peer], Lane::Bulk, &Message::Mail(Vec::new()));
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
        let lost = self.outbox.queued_in_holes(from, told);
        let mut on_disk = self.outbox.on_progress(context.now, from, told);

        if lost.is_empty() {
            // After a power loss the messages are sent again, and the receiver drops duplicates.
            context.store_unsynced(on_disk);
        } else {
            on_disk.extend(self.return_lost(context, from, &lost));
            context.store(on_disk);
        }
    }
}
