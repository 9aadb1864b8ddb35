//! Direct messages. The mailbox sends what is in the outbox, and stores incoming messages in the
//! inbox before it acknowledges them. A message to the node itself takes the same path, without a
//! link.
//!
//! ```text
//!   send --> outbox, disk --> batch ----------> inbox, disk --> a reader removes it
//!   sending.rs     ^                            receiving.rs    reading.rs
//!                  '-- status: stored, read <------'---------------'
//!                      status.rs
//!   expired, refused or unread --> a notice for the sender: undeliverable.rs
//! ```

mod context;
mod reading;
mod receiving;
mod sending;
mod status;
#[cfg(test)]
mod tests;
mod undeliverable;

use std::collections::{BTreeMap, VecDeque};

use crate::error::Refused;
use crate::identity::{NodeId, PeerIx};
use crate::mail::{Copies, Draft, Entry, Holes, Inbox, LazyInbox, MailId, Marks, Outbox};
use crate::messages::sink::WriteId;
use crate::phase::Phase;
use crate::position::Written;
use crate::time::Time;
use reading::Reading;
use receiving::PendingWrite;

pub(crate) use context::Context;
pub(crate) use status::is_progress;

/// The direct messages of a node.
#[derive(Default)]
pub(crate) struct Mailbox {
    outbox: Outbox,
    inbox: LazyInbox,
    reading: Reading,
    /// The last id of a message that was sent, or the last place in the inbox.
    last_id: MailId,
    /// Messages that were sent before the node was ready.
    waiting: VecDeque<(WriteId, Draft, Written)>,
    /// At most one for each sender, because its completion acknowledges all that was accepted.
    writing: VecDeque<PendingWrite>,
    /// When to send the batched read receipts.
    status_due: Option<Time>,
    /// The senders of lone messages, and when they get their status.
    lone: VecDeque<(Time, NodeId)>,
    /// The nodes that were dialled for direct messages, and when to end the links with them.
    dialled: BTreeMap<NodeId, Time>,
    /// Until then, the inbox is not searched again for messages to return.
    next_search: Time,
    /// The same for each share that had too few old messages: a sender, and whether it is that of
    /// its notices.
    next_share_search: BTreeMap<(NodeId, bool), Time>,
}

impl Mailbox {
    pub(crate) fn inbox(&self) -> &Inbox {
        &self.inbox
    }

    pub(crate) const fn outbox(&self) -> &Outbox {
        &self.outbox
    }

    /// Restores one stored entry of the outbox or inbox.
    pub(crate) fn restore(&mut self, now: Time, bytes: &[u8]) -> Result<(), Refused> {
        if Marks::is_entry(bytes) {
            let (sender, marks) = Marks::decode(bytes)?;
            self.inbox.restore_marks(sender, marks);
        } else if Holes::is_entry(bytes) {
            let (sender, holes) = Holes::decode(bytes)?;
            self.inbox.restore_holes(sender, holes);
        } else if Copies::is_entry(bytes) {
            self.outbox.restore_delivered(bytes)?;
        } else {
            match Entry::decode(bytes)? {
                Entry::Queued(to, mail) => self.outbox.restore(now, to, mail),
                Entry::Received(place, received) => self.inbox.restore(place, received),
                Entry::Last(sender, last) => self.inbox.restore_last(sender, last),
            }
        }
        Ok(())
    }

    /// Call this after the last [`Mailbox::restore`].
    pub(crate) fn finish_restore(&mut self) {
        self.outbox.finish_restore();
    }

    /// When to call [`Mailbox::on_timeout`] next.
    pub(crate) fn next_timeout(&self, phase: Phase) -> Time {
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

    /// Sends what is due, and dials the receivers without a link. Returns the peers whose links are
    /// not needed any more.
    pub(crate) fn on_timeout(&mut self, context: &mut Context<'_>) -> Vec<PeerIx> {
        self.queue_waiting(context);
        if self.next_timeout(context.roster.phase) > context.now {
            return Vec::new();
        }

        self.run_checks(context);
        self.return_undelivered(context);
        self.send_batches(context);
        self.send_lone_statuses(context, context.now);
        self.send_read_receipts(context);
        self.take_idle_links(context)
    }

    /// On a new link, sends the inbox status and whatever is queued for `node`.
    pub(crate) fn on_link_up(&mut self, context: &mut Context<'_>, node: &NodeId) {
        self.outbox.retry_on_new_link(context.now, node);
        if self.outbox.awaits_status_of(node) && !self.outbox.waits_for(node) {
            self.ask_for_status(context, node);
        }
        self.outbox.expect_losses_at(node);

        if self.inbox.knows(node) {
            self.inbox.told(node);
            self.inbox.repeat_holes(node);
            self.inbox.repeat_late_reads(node);
            self.send_status(context, node);
        }
    }
}
