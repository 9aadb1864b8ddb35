//! Returns the direct messages that cannot reach a reader to the agents that sent them (ADR 0045).
//!
//! A notice is an ordinary message: a line with the receiver and the cause, and then the content.
//! It enters the outbox in the disk write that removes the original, so a crash loses neither.

use core::time::Duration;

use super::{Context, Mailbox};
use crate::identity::NodeId;
use crate::mail::{Mail, MailId, NOTICE, OnDisk, Received, TO_FORWARD, expiry_cutoff};
use crate::time::WallMs;

const GONE: &str = "which is gone for good";
const NOT_READ: &str = "which did not read it in 7 days";
/// The longest notice. It has space for the longest message that can be sent, and fits a batch.
const MAX_NOTICE: usize = 65_000;
/// The minimum time between two searches for old messages in a crowded inbox.
const SEARCH_INTERVAL: Duration = Duration::from_secs(10);
/// A sender that lacks a right gets notices while fewer bytes wait for it, so that a member without
/// rights cannot fill the outbox.
const MAX_REFUSED_BYTES: usize = 1 << 20;
/// Beyond these bytes of notices that wait for the own inbox, messages stay queued for their
/// receivers, so that unread notices do not take the capacity for all others.
const MAX_UNREAD_NOTICES: usize = 8 << 20;

/// A full share is freed by this many bytes more than a batch needs, so that not every batch
/// causes a search.
const SPARE_BYTES: usize = 256 << 10;

impl Mailbox {
    /// The notice that `mail` has not reached its agent at the node `receiver`.
    fn notice(&self, context: &Context<'_>, mail: &Mail, receiver: &NodeId, why: &str) -> Mail {
        let name = context.roster.policy.name_of(receiver).unwrap_or_else(|| receiver.short());
        let at = if mail.to_agent.is_empty() { "" } else { "@" };
        let mut text = format!("{NOTICE}{}{at}{name}, {why}: ", mail.to_agent).into_bytes();
        text.extend_from_slice(&mail.payload);
        text.truncate(MAX_NOTICE);

        Mail {
            id: self.last_id.next(context.incarnation),
            from_agent: String::new(),
            to_agent: mail.from_agent.clone(),
            time: context.times.stamping,
            payload: text.into(),
            written: Default::default(),
        }
    }

    fn queue_notice(&mut self, context: &Context<'_>, to: NodeId, notice: Mail) -> OnDisk {
        self.last_id = notice.id;
        self.outbox.push(context.now, to, notice)
    }

    /// Queues the notice for a message that this node has received, if it may and has the capacity.
    fn send_back(
        &mut self,
        context: &Context<'_>,
        sender: NodeId,
        mail: &Mail,
        why: &str,
    ) -> Option<OnDisk> {
        if sender != context.me() {
            context.roster.policy.may_send(&sender, &mail.from_agent).ok()?;
        }

        let notice = self.notice(context, mail, &context.me(), why);
        if self.outbox.is_full_for(&sender, &notice).is_some() {
            return None;
        }
        Some(self.queue_notice(context, sender, notice))
    }

    /// Returns the queued messages that have expired, or whose receivers are gone.
    pub(super) fn return_undelivered(&mut self, context: &mut Context<'_>) {
        let me = context.me();
        let mut on_disk = Vec::new();

        for to in self.outbox.due_receivers(context.now) {
            if self.outbox.bytes_for(&me) >= MAX_UNREAD_NOTICES {
                break;
            }

            let (cutoff, why) = match context.is_receiver(&to) {
                Some(false) => (WallMs(u64::MAX), GONE),
                _ => (expiry_cutoff(context.times.verified), "which did not take it in 7 days"),
            };
            // A notice for an agent of this node has nowhere to return to, so it never expires.
            let stays = |mail: &Mail| to == me && mail.is_notice();
            for mail in self.outbox.give_up(&to, cutoff, stays, &mut on_disk) {
                let notice = self.notice(context, &mail, &to, why);
                on_disk.push(self.queue_notice(context, me, notice));
            }
        }

        context.store(on_disk);
    }

    /// Returns the messages that `to` had stored and not read, now that it is gone.
    pub(super) fn return_copies(&mut self, context: &mut Context<'_>, to: &NodeId) {
        let (me, policy) = (context.me(), context.roster.policy);
        let mut on_disk = Vec::new();

        // A member that leaves returns its unread messages itself.
        let has_left = policy.member(to).is_some_and(|member| member.left)
            || policy.store.denial_of(to).is_some_and(|denial| denial.is_of_itself());
        if has_left {
            self.outbox.delete_copies(to, false, &mut on_disk);
        } else if self.outbox.bytes_for(&me) < MAX_UNREAD_NOTICES {
            for mail in self.outbox.delete_copies(to, true, &mut on_disk) {
                let notice = self.notice(context, &mail, to, GONE);
                on_disk.push(self.queue_notice(context, me, notice));
            }
        }
        context.store(on_disk);
    }

    /// Queues a notice for each message that `to` takes for a duplicate, although it lacks it.
    pub(super) fn return_lost(
        &mut self,
        context: &Context<'_>,
        to: &NodeId,
        lost: &[Mail],
    ) -> Vec<OnDisk> {
        let why = "because the disk of its sender or its receiver went back in time";
        let mut on_disk = Vec::new();
        for mail in lost {
            let notice = self.notice(context, mail, to, why);
            on_disk.push(self.queue_notice(context, context.me(), notice));
        }
        on_disk
    }

    /// If the inbox is more than half full, returns the messages that nobody has read for a week.
    pub(super) fn return_overdue(&mut self, context: &mut Context<'_>) {
        if context.now < self.next_search {
            return;
        }

        let overdue = self.inbox.overdue(context.times.verified);
        if !overdue.is_empty() {
            self.next_search = context.now + SEARCH_INTERVAL;
            self.return_received(context, overdue, NOT_READ, usize::MAX);
        }
    }

    /// If `batch` exceeds a share of `sender`, returns as many of its overdue messages as needed.
    pub(super) fn free_share(
        &mut self,
        context: &mut Context<'_>,
        sender: &NodeId,
        batch: &[Mail],
    ) {
        self.next_share_search.retain(|_, at| context.now < *at);

        for notices in [false, true] {
            let shortage = self.inbox.shortage(sender, batch, notices);
            if shortage == 0 || self.next_share_search.contains_key(&(*sender, notices)) {
                continue;
            }

            let mut places = Vec::new();
            let mut has_old = false;
            for (place, old) in self.inbox.week_old(context.times.verified) {
                has_old = true;
                if old.sender == *sender && old.mail.is_notice() == notices {
                    places.push(*place);
                }
            }

            let freed = self.return_received(context, places, NOT_READ, shortage + SPARE_BYTES);
            if freed > 0 {
                // The sender skips the agents that were full until it hears otherwise.
                self.schedule_read_receipts(context);
            }
            if has_old && freed < shortage {
                self.next_share_search.insert((*sender, notices), context.now + SEARCH_INTERVAL);
            }
        }
    }

    /// Returns all unread messages to their senders, because the node leaves the mesh.
    pub(crate) fn return_unread(&mut self, context: &mut Context<'_>) {
        if context.is_ready() {
            let all = self.inbox.arrived_after(MailId::default()).map(|(place, _)| place);
            let why = "which left the mesh with it unread";
            self.return_received(context, all.collect(), why, usize::MAX);
        }
    }

    /// Returns the message at `place` to its sender, because its readers have failed at it so many
    /// `times`. It stays in the inbox if it is a notice, or if its sender cannot get one.
    pub(crate) fn return_failed(&mut self, context: &mut Context<'_>, place: MailId, times: u32) {
        let Some(Received { sender, mail }) = self.inbox.get(place) else { return };
        let has_sender = context.is_receiver(sender) == Some(true) && !mail.is_notice();
        if has_sender && context.is_ready() {
            let deliveries = if times == 1 { "delivery" } else { "deliveries" };
            let why = format!("which did not finish it in {times} {deliveries}");
            self.return_received(context, vec![place], &why, usize::MAX);
        }
    }

    /// Moves the messages at `places` from the inbox to the outbox, until `enough` bytes are free,
    /// and returns how many are. Those that cannot be returned stay, unless their author has left
    /// the mesh. A notice is not returned, but deleted once it is overdue.
    fn return_received(
        &mut self,
        context: &mut Context<'_>,
        places: Vec<MailId>,
        why: &str,
        enough: usize,
    ) -> usize {
        let verified = context.times.verified;
        let (mut on_disk, mut removed) = (Vec::new(), Vec::new());
        let mut freed = 0;

        for place in places {
            if freed >= enough {
                break;
            }
            let Some(Received { sender, mail }) = self.inbox.get(place).cloned() else {
                continue;
            };

            let is_deleted = mail.from_agent == TO_FORWARD
                || (mail.is_notice() && mail.is_overdue(verified))
                || context.is_sender_gone(&sender);
            if !is_deleted {
                if mail.is_notice() {
                    continue;
                }
                let Some(notice) = self.send_back(context, sender, &mail, why) else { continue };
                on_disk.push(notice);
            }
            freed += mail.size();
            removed.push(place);
        }

        on_disk.extend(self.inbox.delete(removed));
        context.store(on_disk);
        freed
    }

    /// Returns a message that the rights of `sender` do not allow. An honest sender has checked
    /// them, but this node may have changed its name since.
    pub(super) fn return_refused(
        &mut self,
        context: &Context<'_>,
        sender: NodeId,
        mail: &Mail,
    ) -> Option<OnDisk> {
        let is_owed = !mail.is_notice()
            && mail.from_agent != TO_FORWARD
            && context.is_receiver(&sender) == Some(true)
            && self.outbox.bytes_for(&sender) < MAX_REFUSED_BYTES;
        if !is_owed {
            return None;
        }
        self.send_back(context, sender, mail, "for which the sender has no right")
    }
}
