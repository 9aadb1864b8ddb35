//! The messages that this node got and that nobody has read yet.
//!
//! ```text
//!   batch ─> take ─> being written ─> stored: unread, the sender is told ─> remove
//!                          '── the disk failed: written again when the sender repeats the batch
//! ```

use core::ops::Bound::{Excluded, Unbounded};
use core::ops::RangeInclusive;
use std::collections::{BTreeMap, BTreeSet};

use super::{CAPACITY, Entry, MAX_BATCH, MAX_UNREAD, Mail, MailId, OnDisk, RECEIVED, Status};
use super::{deleted, key_of, key_of_last, oldest};
use crate::identity::NodeId;
use crate::time::WallMs;

/// The messages of a sender take at most an eighth of the room that is left. So one sender gets
/// 7 MiB, and 40 of them together leave room for others.
const PART: usize = 8;

/// A message in an inbox.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Received {
    /// The node that sent it. Its link proves that.
    pub sender: NodeId,
    /// The message.
    pub mail: Mail,
}

/// What follows from a batch.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Taken {
    /// This has to be written to disk, and then [`Inbox::stored`] to be called, or
    /// [`Inbox::failed`].
    Write(Vec<OnDisk>),
    /// There is nothing new, so the sender gets the status.
    Answer,
    /// An earlier batch is being written. The sender gets the status then.
    Wait,
}

/// The unread messages, and what is known about their senders.
#[derive(Debug, Default)]
pub struct Inbox {
    unread: BTreeMap<MailId, Received>,
    /// The places of the unread messages for each agent that has some.
    places: BTreeMap<String, BTreeSet<MailId>>,
    /// The greatest place of a message that was stored since the start.
    newest: MailId,
    senders: BTreeMap<NodeId, Sender>,
    size: usize,
    /// Senders whose last batch did not fit.
    refused: BTreeSet<NodeId>,
    /// Senders whose messages were read since they got the status.
    read: BTreeSet<NodeId>,
}

#[derive(Debug, Default)]
struct Sender {
    /// The last message that is on disk.
    last: MailId,
    unread: BTreeSet<MailId>,
    size: usize,
    /// The messages that are being written, by their places.
    writing: Vec<(MailId, Mail)>,
    has_failed: bool,
}

impl Inbox {
    /// Whether anything is known about a sender.
    #[must_use]
    pub fn knows(&self, sender: &NodeId) -> bool {
        self.senders.contains_key(sender)
    }

    /// The number of known senders.
    #[must_use]
    pub fn senders(&self) -> usize {
        self.senders.len()
    }

    /// The bytes that the unread messages of the largest sender take, and the bytes from which its
    /// next ones have to wait.
    #[must_use]
    pub fn fullest(&self) -> (usize, usize) {
        let used = self.senders.values().map(|sender| sender.size).max().unwrap_or(0);
        (used, CAPACITY.saturating_sub(self.size - used) / (PART + 1))
    }

    /// The agent whose unread messages take the most room.
    #[must_use]
    pub fn fullest_agent(&self) -> Option<&str> {
        let mut sizes = BTreeMap::<&str, usize>::new();
        for Received { mail, .. } in self.unread.values() {
            *sizes.entry(&mail.to_agent).or_default() += mail.size();
        }
        sizes.into_iter().max_by_key(|(_, size)| *size).map(|(agent, _)| agent)
    }

    /// Forgets the senders that are not members any more and have no unread messages. Returns what
    /// changes on disk.
    pub fn forget_senders(&mut self, is_member: impl Fn(&NodeId) -> bool) -> Vec<OnDisk> {
        let mut gone = Vec::new();
        self.senders.retain(|node, sender| {
            let is_over = sender.size == 0 && !is_member(node);
            gone.extend(is_over.then(|| deleted(key_of_last(node))));
            !is_over
        });
        gone
    }

    /// Takes the messages of a batch that are new, as far as there is room. `next` returns the
    /// place of the next one.
    pub fn take(
        &mut self,
        now: WallMs,
        from: NodeId,
        batch: &[Mail],
        mut next: impl FnMut() -> MailId,
    ) -> Taken {
        let is_writing = |sender: &Sender| !sender.writing.is_empty() && !sender.has_failed;
        if self.senders.get(&from).is_some_and(is_writing) {
            return Taken::Wait;
        }
        let mut on_disk = self.make_room(now);
        let sender = self.senders.entry(from).or_default();
        if sender.has_failed {
            sender.has_failed = false;
            // Messages of others may have been stored meanwhile, and their reader removes
            // everything up to their places. So these messages need later ones.
            for (place, _) in &mut sender.writing {
                on_disk.push(deleted(key_of(RECEIVED, *place)));
                *place = next();
            }
        } else {
            self.refused.remove(&from);
            for mail in batch.iter().filter(|mail| mail.id > sender.last) {
                if sender.size + mail.size() > CAPACITY.saturating_sub(self.size) / PART {
                    self.refused.insert(from);
                    break;
                }
                sender.size += mail.size();
                self.size += mail.size();
                let time = mail.time.min(now);
                sender.writing.push((next(), Mail { time, ..mail.clone() }));
            }
        }
        let entry = |(place, mail): &(MailId, Mail)| {
            Entry::Received(*place, Received { sender: from, mail: mail.clone() }).encode()
        };
        on_disk.extend(sender.writing.iter().map(entry));
        on_disk.extend(sender.writing.last().map(|(_, last)| Entry::Last(from, last.id).encode()));
        if on_disk.is_empty() { Taken::Answer } else { Taken::Write(on_disk) }
    }

    /// If more than half of the room is taken, removes messages that nobody read for a week.
    fn make_room(&mut self, now: WallMs) -> Vec<OnDisk> {
        if self.size <= CAPACITY / 2 {
            return Vec::new();
        }
        let oldest = oldest(now);
        let all = self.unread.iter();
        let old = all.take_while(|(_, received)| received.mail.time < oldest);
        let places = old.map(|(place, _)| *place).collect();
        self.delete(places)
    }

    /// What [`Inbox::take`] returned is on disk.
    pub fn stored(&mut self, from: &NodeId) {
        let Some(sender) = self.senders.get_mut(from) else { return };
        sender.has_failed = false;
        for (place, mail) in sender.writing.drain(..) {
            sender.last = mail.id;
            sender.unread.insert(mail.id);
            self.newest = self.newest.max(place);
            self.places.entry(mail.to_agent.clone()).or_default().insert(place);
            self.unread.insert(place, Received { sender: *from, mail });
        }
    }

    /// The disk failed. The messages are written again when the sender repeats them.
    pub fn failed(&mut self, from: &NodeId) {
        if let Some(sender) = self.senders.get_mut(from) {
            sender.has_failed = true;
        }
    }

    /// Adds a message that is on disk.
    pub fn restore(&mut self, place: MailId, received: Received) {
        let sender = self.senders.entry(received.sender).or_default();
        sender.unread.insert(received.mail.id);
        sender.size += received.mail.size();
        self.size += received.mail.size();
        self.places.entry(received.mail.to_agent.clone()).or_default().insert(place);
        self.unread.insert(place, received);
    }

    /// Restores the last message that was stored from a sender.
    pub fn restore_last(&mut self, sender: NodeId, last: MailId) {
        self.senders.entry(sender).or_default().last = last;
    }

    /// What to tell a sender.
    #[must_use]
    pub fn status(&self, of: &NodeId) -> Status {
        let Some(sender) = self.senders.get(of) else { return Status::default() };
        Status {
            last: sender.last,
            is_full: self.refused.contains(of),
            unread: sender.unread.iter().take(MAX_UNREAD).copied().collect(),
        }
    }

    /// The unread messages for `agent` in the order of their arrival. Those for the node itself are
    /// for the agent without a name.
    pub fn unread<'a>(&'a self, agent: &'a str) -> impl Iterator<Item = (MailId, &'a Received)> {
        self.unread_after(agent, None)
    }

    /// Does the same as [`Inbox::unread`] for the messages behind a place.
    pub fn unread_after<'a>(
        &'a self,
        agent: &str,
        after: Option<MailId>,
    ) -> impl Iterator<Item = (MailId, &'a Received)> + use<'a> {
        let rest = (after.map_or(Unbounded, Excluded), Unbounded);
        let places = self.places.get(agent).into_iter().flat_map(move |all| all.range(rest));
        places.filter_map(|place| Some((*place, self.unread.get(place)?)))
    }

    /// The unread messages for all agents behind a place. Messages arrive in the order of their
    /// places.
    pub fn arrived_after(&self, after: MailId) -> impl Iterator<Item = (MailId, &Received)> {
        self.unread.range((Excluded(after), Unbounded)).map(|(place, received)| (*place, received))
    }

    /// The unread message at a place.
    #[must_use]
    pub fn get(&self, place: MailId) -> Option<&Received> {
        self.unread.get(&place)
    }

    pub(crate) const fn newest(&self) -> MailId {
        self.newest
    }

    /// The number of unread messages for `agent`.
    #[must_use]
    pub fn count(&self, agent: &str) -> usize {
        self.places.get(agent).map_or(0, BTreeSet::len)
    }

    /// The agents with unread messages in the order of their names, and the number of these.
    pub fn counts(&self) -> impl Iterator<Item = (&str, usize)> {
        self.places.iter().map(|(agent, places)| (agent.as_str(), places.len()))
    }

    /// The agents with unread messages, and the number of these.
    #[must_use]
    pub fn agents(&self) -> BTreeMap<&str, usize> {
        self.counts().collect()
    }

    /// Removes the messages for `agent` up to a place, because somebody has read them. Returns what
    /// changes on disk.
    pub fn remove(&mut self, agent: &str, up_to: MailId) -> Vec<OnDisk> {
        self.delete(self.places_in(agent, &(MailId::default()..=up_to)))
    }

    /// The places of the unread messages for `agent` in a range.
    pub(crate) fn places_in(&self, agent: &str, range: &RangeInclusive<MailId>) -> Vec<MailId> {
        let all = self.places.get(agent).filter(|_| !range.is_empty());
        all.into_iter().flat_map(|all| all.range(range.clone())).copied().collect()
    }

    pub(crate) fn delete(&mut self, places: Vec<MailId>) -> Vec<OnDisk> {
        for place in &places {
            let Some(Received { sender: from, mail }) = self.unread.remove(place) else { continue };
            self.size -= mail.size();
            if let Some(places) = self.places.get_mut(&mail.to_agent)
                && places.remove(place)
                && places.is_empty()
            {
                self.places.remove(&mail.to_agent);
            }
            if let Some(sender) = self.senders.get_mut(&from) {
                sender.size -= mail.size();
                sender.unread.remove(&mail.id);
            }
            self.read.insert(from);
        }
        places.into_iter().map(|place| deleted(key_of(RECEIVED, place))).collect()
    }

    /// There was no link with this sender, which still has to get its status.
    pub fn tell_again(&mut self, sender: NodeId) {
        self.read.insert(sender);
    }

    /// This sender gets its status now.
    pub fn told(&mut self, sender: &NodeId) {
        self.read.remove(sender);
    }

    /// The senders that have to get their status, because messages were read or there is room
    /// again.
    pub fn take_news(&mut self) -> BTreeSet<NodeId> {
        let most = CAPACITY.saturating_sub(self.size) / PART;
        let size = |node: &NodeId| self.senders.get(node).map_or(0, |sender| sender.size);
        let (have_room, refused): (BTreeSet<NodeId>, BTreeSet<NodeId>) =
            self.refused.iter().partition(|node| size(node) + MAX_BATCH <= most);
        self.refused = refused;
        self.read.extend(have_room);
        core::mem::take(&mut self.read)
    }
}
