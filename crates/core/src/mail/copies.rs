//! The sender's copies of the messages that are delivered and not read yet (ADR 0171).
//!
//! A copy stays in the disk row of the queued message. One further row for each receiver says up to
//! which ids those rows are copies. Without it, the messages are sent again, and the receiver drops
//! them as duplicates.

use core::ops::Bound::Excluded;
use core::time::Duration;
use std::collections::BTreeMap;

use bytes::Bytes;

use super::marks::{Marks, Progress};
use super::{Mail, MailId, OnDisk, QUEUED, deleted, key_of};
use crate::backoff::Backoff;
use crate::codec::Writer;
use crate::identity::NodeId;
use crate::time::Time;

/// The first byte of the key and of the content on disk.
const DELIVERED: u8 = 69;
/// The backoff before a receiver is asked for its status again.
const FIRST_RETRY_DELAY: Duration = Duration::from_secs(2);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(30);

/// The copies for all receivers.
#[derive(Debug, Default)]
pub(crate) struct Copies {
    by_receiver: BTreeMap<NodeId, OfReceiver>,
    size: usize,
    /// The receivers that may have lost messages since their last status, and when to ask them.
    checks: BTreeMap<NodeId, (Time, Backoff)>,
}

/// The copies for one receiver. There is at least one.
#[derive(Debug, Default)]
struct OfReceiver {
    mails: BTreeMap<MailId, Mail>,
    size: usize,
}

impl Copies {
    /// Whether stored `bytes` are the row that says which messages a receiver has stored.
    pub(crate) fn is_entry(bytes: &[u8]) -> bool {
        bytes.first() == Some(&DELIVERED)
    }

    pub(super) fn insert(&mut self, to: NodeId, mail: Mail) {
        let copies = self.by_receiver.entry(to).or_default();
        copies.size += mail.size();
        self.size += mail.size();
        copies.mails.insert(mail.id, mail);
    }

    /// Removes a copy from memory. If it was the last one for `to`, so goes the row of `to`.
    fn take(&mut self, to: &NodeId, id: MailId, on_disk: &mut Vec<OnDisk>) -> Option<Mail> {
        let copies = self.by_receiver.get_mut(to)?;
        let mail = copies.mails.remove(&id)?;
        copies.size -= mail.size();
        self.size -= mail.size();

        if copies.mails.is_empty() {
            self.by_receiver.remove(to);
            self.checks.remove(to);
            on_disk.push(deleted(key_of_receiver(to)));
        }
        Some(mail)
    }

    /// Removes a copy from memory and from the disk.
    fn delete(&mut self, to: &NodeId, id: MailId, on_disk: &mut Vec<OnDisk>) -> Option<Mail> {
        let mail = self.take(to, id, on_disk)?;
        on_disk.push(deleted(key_of(QUEUED, id)));
        Some(mail)
    }

    /// Deletes and returns all copies for `to`.
    pub(super) fn delete_all(&mut self, to: &NodeId, on_disk: &mut Vec<OnDisk>) -> Vec<Mail> {
        let Some(copies) = self.by_receiver.get(to) else { return Vec::new() };
        let ids = Vec::from_iter(copies.mails.keys().copied());
        ids.into_iter().filter_map(|id| self.delete(to, id, on_disk)).collect()
    }

    /// Deletes copies until they take at most `capacity` bytes. The oldest of the receiver with the
    /// most go first, so that one idle reader does not cost all others theirs.
    pub(super) fn shrink_to(&mut self, capacity: usize, on_disk: &mut Vec<OnDisk>) {
        while self.size > capacity {
            let largest = self.by_receiver.iter().max_by_key(|(_, copies)| copies.size);
            let Some((&to, copies)) = largest else { return };
            let Some((&oldest, _)) = copies.mails.first_key_value() else { return };
            self.delete(&to, oldest, on_disk);
        }
    }

    /// The messages that `told` acknowledges, although `from` has lost them.
    pub(super) fn in_holes(&self, from: &NodeId, told: &Progress) -> Vec<&Mail> {
        let Some(copies) = self.by_receiver.get(from) else { return Vec::new() };

        let mut lost = Vec::new();
        for (after, before) in told.holes.exact() {
            for (_, mail) in copies.mails.range((Excluded(after), Excluded(before))) {
                if told.acknowledges(mail) {
                    lost.push(mail);
                }
            }
        }
        lost
    }

    /// Deletes the copies of the messages that were read, or that lie in holes.
    pub(super) fn delete_finished(
        &mut self,
        from: &NodeId,
        told: &Progress,
        on_disk: &mut Vec<OnDisk>,
    ) {
        let Some(copies) = self.by_receiver.get(from) else { return };
        let mut ids = Vec::from_iter(self.in_holes(from, told).into_iter().map(|mail| mail.id));

        // Look only where the status can report a read, because a backlog may be long.
        let listed = copies.mails.range(..=told.status.listed_up_to());
        let late = (told.late_reads.ranges())
            .flat_map(|(after, before)| copies.mails.range((Excluded(after), Excluded(before))));
        for (&id, mail) in listed.chain(late) {
            if told.has_read(id) && told.acknowledges(mail) {
                ids.push(id);
            }
        }

        for id in ids {
            self.delete(from, id, on_disk);
        }
    }

    /// Ends the check of `from`, if there is one, and takes the messages that it no longer
    /// acknowledges. Their rows stay on disk. Without a check, such a status is only late.
    pub(super) fn take_missing(
        &mut self,
        from: &NodeId,
        told: &Progress,
        on_disk: &mut Vec<OnDisk>,
    ) -> Vec<Mail> {
        if self.checks.remove(from).is_none() {
            return Vec::new();
        }
        let Some(copies) = self.by_receiver.get(from) else { return Vec::new() };

        let mut missing = Vec::new();
        for (&id, mail) in copies.mails.range(told.marks.of_all()..) {
            if !told.acknowledges(mail) {
                missing.push(id);
            }
        }
        missing.into_iter().filter_map(|id| self.take(from, id, on_disk)).collect()
    }

    /// The row which says that `to` has stored the messages up to `marks`; `None` without copies.
    pub(super) fn row_of(&self, to: &NodeId, marks: &Marks) -> Option<OnDisk> {
        // After a rollback of this node, the receiver's marks may cover ids that are yet to come.
        let (&newest, _) = self.by_receiver.get(to)?.mails.last_key_value()?;
        let mut marks = marks.clone();
        marks.last = marks.last.min(newest);
        marks.behind.retain(|_, mark| *mark < newest);

        let key = key_of_receiver(to);
        let mut w = Writer::default();
        marks.write(w.bytes(&key));
        Some((key, w.into_vec().into()))
    }

    /// Makes a check of `to` due at once, if there are copies for it.
    pub(super) fn check(&mut self, to: &NodeId) {
        if self.by_receiver.contains_key(to) {
            let backoff = Backoff::new(FIRST_RETRY_DELAY, MAX_RETRY_DELAY);
            self.checks.insert(*to, (Time::ZERO, backoff));
        }
    }

    pub(super) fn has_check(&self, to: &NodeId) -> bool {
        self.checks.contains_key(to)
    }

    pub(super) fn next_check(&self) -> Time {
        self.checks.values().map(|(due, _)| *due).min().unwrap_or(Time::NEVER)
    }

    /// Returns the receivers whose check is due, and schedules its retry.
    pub(super) fn due_checks(&mut self, now: Time) -> Vec<NodeId> {
        let mut receivers = Vec::new();
        for (to, (due, backoff)) in &mut self.checks {
            if *due <= now {
                *due = now + backoff.next_delay();
                receivers.push(*to);
            }
        }
        receivers
    }
}

fn key_of_receiver(to: &NodeId) -> Bytes {
    [&[DELIVERED][..], &to.0].concat().into()
}
