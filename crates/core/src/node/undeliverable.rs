//! Returns the direct messages that cannot reach a reader to the agents that sent them (ADR 0045).
//!
//! A notice is an ordinary message: a line with the receiver and the cause, and then the content.
//! It enters the outbox in the disk write that removes the original, so a crash loses neither.

use core::time::Duration;

use super::{Node, NodeId, Now, Phase};
use crate::mail::{Mail, MailId, NOTICE, OnDisk, Received, TO_FORWARD, expiry_cutoff};
use crate::messages::Sink;
use crate::time::WallMs;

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

impl Node {
    /// The notice that `mail` has not reached its agent at the node `receiver`.
    fn notice(&self, now: Now, mail: &Mail, receiver: &NodeId, why: &str) -> Mail {
        let name = match self.member(receiver) {
            _ if *receiver == self.id() => self.settings.name.clone(),
            Some(member) => member.name,
            None => receiver.short(),
        };
        let at = if mail.to_agent.is_empty() { "" } else { "@" };
        let mut text = format!("{NOTICE}{}{at}{name}, {why}: ", mail.to_agent).into_bytes();
        text.extend_from_slice(&mail.payload);
        text.truncate(MAX_NOTICE);
        Mail {
            id: self.mail.last_id.next(self.writer_incarnation()),
            from_agent: String::new(),
            to_agent: mail.from_agent.clone(),
            time: self.stamping_time(now),
            payload: text.into(),
        }
    }

    fn queue_notice(&mut self, now: Now, to: NodeId, notice: Mail) -> OnDisk {
        self.mail.last_id = notice.id;
        self.mail.outbox.push(now.mono, to, notice)
    }

    /// Queues the notice for a message that this node has received, if it may and has the capacity.
    fn send_back(&mut self, now: Now, sender: NodeId, mail: &Mail, why: &str) -> Option<OnDisk> {
        if sender != self.id() {
            self.may_send(&sender, &mail.from_agent).ok()?;
        }
        let notice = self.notice(now, mail, &self.id(), why);
        let fits = self.mail.outbox.is_full_for(&sender, &notice).is_none();
        fits.then(|| self.queue_notice(now, sender, notice))
    }

    /// Returns the queued messages that have expired, or whose receivers are gone.
    pub(super) fn return_undelivered(&mut self, now: Now, sink: &mut dyn Sink) {
        let (me, mut on_disk) = (self.id(), Vec::new());
        for to in self.mail.outbox.due_receivers(now.mono) {
            if self.mail.outbox.bytes_for(&me) >= MAX_UNREAD_NOTICES {
                break;
            }
            let (cutoff, why) = match self.is_receiver(&to) {
                Some(false) => (WallMs(u64::MAX), "which is gone for good"),
                _ => (expiry_cutoff(self.verified_time(now)), "which did not take it in 7 days"),
            };
            // A notice for an agent of this node has nowhere to return to, so it never expires.
            let stays = |mail: &Mail| to == me && mail.is_notice();
            for mail in self.mail.outbox.give_up(&to, cutoff, stays, &mut on_disk) {
                let notice = self.notice(now, &mail, &to, why);
                on_disk.push(self.queue_notice(now, me, notice));
            }
        }
        self.store_mail(on_disk, sink);
    }

    /// Queues a notice for each message that `to` takes for a duplicate, although it lacks it.
    pub(super) fn return_lost(&mut self, now: Now, to: &NodeId, lost: &[Mail]) -> Vec<OnDisk> {
        let why = "because the disk of its sender or its receiver went back in time";
        let mut on_disk = Vec::new();
        for mail in lost {
            let notice = self.notice(now, mail, to, why);
            on_disk.push(self.queue_notice(now, self.id(), notice));
        }
        on_disk
    }

    /// If the inbox is more than half full, returns the messages that nobody has read for a week.
    pub(super) fn return_overdue(&mut self, now: Now, sink: &mut dyn Sink) {
        if now.mono < self.mail.next_search {
            return;
        }
        let overdue = self.mail.inbox.overdue(self.verified_time(now));
        if !overdue.is_empty() {
            self.mail.next_search = now.mono + SEARCH_INTERVAL;
            self.return_received(now, overdue, NOT_READ, usize::MAX, sink);
        }
    }

    /// If `batch` exceeds a share of `sender`, returns as many of its overdue messages as needed.
    pub(super) fn free_share(
        &mut self,
        now: Now,
        sender: &NodeId,
        batch: &[Mail],
        sink: &mut dyn Sink,
    ) {
        self.mail.next_share_search.retain(|_, at| now.mono < *at);

        for notices in [false, true] {
            let shortage = self.mail.inbox.shortage(sender, batch, notices);
            if shortage == 0 || self.mail.next_share_search.contains_key(&(*sender, notices)) {
                continue;
            }

            let mut places = Vec::new();
            let mut has_old = false;
            for (place, old) in self.mail.inbox.week_old(self.verified_time(now)) {
                has_old = true;
                if old.sender == *sender && old.mail.is_notice() == notices {
                    places.push(*place);
                }
            }

            let freed = self.return_received(now, places, NOT_READ, shortage + SPARE_BYTES, sink);
            if freed > 0 {
                // The sender skips the agents that were full until it hears otherwise.
                self.send_status_soon(now, sink);
            }
            if has_old && freed < shortage {
                self.mail.next_share_search.insert((*sender, notices), now.mono + SEARCH_INTERVAL);
            }
        }
    }

    /// Returns all unread direct messages to their senders. Call it before the node leaves the
    /// mesh, and then let the outbox drain.
    pub fn return_unread(&mut self, now: Now, sink: &mut impl Sink) {
        if self.phase == Phase::Ready {
            let all = self.mail.inbox.arrived_after(MailId::default()).map(|(place, _)| place);
            let why = "which left the mesh with it unread";
            self.return_received(now, all.collect(), why, usize::MAX, sink);
        }
    }

    /// Returns the message at `place` to its sender, because its readers have failed at it so many
    /// `times`. It stays in the inbox if it is a notice, or if its sender cannot get one.
    #[doc(hidden)]
    pub fn return_failed(&mut self, now: Now, place: MailId, times: u32, sink: &mut dyn Sink) {
        let Some(Received { sender, mail }) = self.mail.inbox.get(place) else { return };
        let has_sender = self.is_receiver(sender) == Some(true) && !mail.is_notice();
        if has_sender && self.phase == Phase::Ready {
            let deliveries = if times == 1 { "delivery" } else { "deliveries" };
            let why = format!("which did not finish it in {times} {deliveries}");
            self.return_received(now, vec![place], &why, usize::MAX, sink);
        }
    }

    /// Moves the messages at `places` from the inbox to the outbox, until `enough` bytes are free,
    /// and returns how many are. Those that cannot be returned stay, unless their author has left
    /// the mesh. A notice is not returned, but deleted once it is overdue.
    fn return_received(
        &mut self,
        now: Now,
        places: Vec<MailId>,
        why: &str,
        enough: usize,
        sink: &mut dyn Sink,
    ) -> usize {
        let verified = self.verified_time(now);
        let (mut on_disk, mut removed) = (Vec::new(), Vec::new());
        let mut freed = 0;

        for place in places {
            if freed >= enough {
                break;
            }
            let Some(Received { sender, mail }) = self.mail.inbox.get(place).cloned() else {
                continue;
            };

            let is_deleted = mail.from_agent == TO_FORWARD
                || (mail.is_notice() && mail.is_overdue(verified))
                || self.is_sender_gone(now, &sender);
            if !is_deleted {
                if mail.is_notice() {
                    continue;
                }
                let Some(notice) = self.send_back(now, sender, &mail, why) else { continue };
                on_disk.push(notice);
            }
            freed += mail.size();
            removed.push(place);
        }

        on_disk.extend(self.mail.inbox.delete(removed));
        self.store_mail(on_disk, sink);
        freed
    }

    /// Whether `sender` is gone for good. Replicas forget such a member in the end.
    fn is_sender_gone(&self, now: Now, sender: &NodeId) -> bool {
        match self.is_receiver(sender) {
            Some(is_member) => !is_member,
            None => {
                self.member(sender).is_none() && self.has_seen_mesh() && self.behind(now).is_none()
            }
        }
    }

    /// Returns a message that the rights of `sender` do not allow. An honest sender has checked
    /// them, but this node may have changed its name since.
    pub(super) fn return_refused(
        &mut self,
        now: Now,
        sender: NodeId,
        mail: &Mail,
    ) -> Option<OnDisk> {
        let is_owed = !mail.is_notice()
            && mail.from_agent != TO_FORWARD
            && self.is_receiver(&sender) == Some(true)
            && self.mail.outbox.bytes_for(&sender) < MAX_REFUSED_BYTES;
        is_owed.then(|| self.send_back(now, sender, mail, "for which the sender has no right"))?
    }
}
