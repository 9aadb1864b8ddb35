//! The inbox: direct messages that this node has received and nobody has read yet.
//!
//! ```text
//!   batch ─> take ─> being written ─> stored: unread, the sender is told ─> remove
//!                          '── the disk failed: written again when the sender repeats the batch
//! ```

use core::ops::Bound::{Excluded, Unbounded};
use core::ops::RangeInclusive;
use std::collections::btree_map::Entry::Occupied;
use std::collections::{BTreeMap, BTreeSet};

use super::marks::{AgentTag, MAX_BEHIND, Marks, Progress, left_out};
use super::{CAPACITY, Entry, MAX_BATCH, MAX_UNREAD, Mail, MailId, OnDisk, RECEIVED, Status};
use super::{Holes, LateReads, deleted, expiry_cutoff, key_of, key_of_last};
use crate::identity::{Incarnation, NodeId, Seq};
use crate::time::{Time, WallMs};

/// Fair sharing: a sender may use an eighth of the free capacity. So one sender gets 7 MiB, and 40
/// of them still leave space for others. Beyond that, a sender has a reserve of the same size, and
/// each receiving agent may use an eighth of what is left of it. The notices of a sender have such
/// shares of their own, so that returning old messages always frees capacity for new ones.
const SHARE_DIVISOR: usize = 8;

/// A message in an inbox.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Received {
    /// The node that sent it, as authenticated by the link.
    pub sender: NodeId,
    /// The message.
    pub mail: Mail,
}

/// What the caller has to do after the inbox was offered a batch.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Taken {
    /// Write this to disk, then call `Inbox::stored` or `Inbox::failed`.
    Write(Vec<OnDisk>),
    /// Nothing was new: send the status to the sender.
    Answer,
    /// Nothing: an earlier batch is being written, and the sender gets the status after that.
    Wait,
}

/// The unread messages, and what is known about their senders.
#[derive(Debug, Default)]
pub struct Inbox {
    unread: BTreeMap<MailId, Received>,
    /// The places (positions in the inbox) of the unread messages, by agent.
    places: BTreeMap<String, BTreeSet<MailId>>,
    /// The greatest place of a message that was stored since the start.
    newest: MailId,
    senders: BTreeMap<NodeId, Sender>,
    size: usize,
    /// Senders whose last batch was refused for all agents.
    refused: BTreeSet<NodeId>,
    /// Senders with a message that exceeded its agent's share.
    with_full: BTreeSet<NodeId>,
    /// Senders whose messages were read since they got the status.
    read: BTreeSet<NodeId>,
    /// The frozen and denied senders, and their messages on disk, which no reader sees.
    held: BTreeMap<NodeId, Vec<(MailId, Mail)>>,
}

/// An inbox that takes memory from its first change on. Many nodes never get a message.
#[derive(Default)]
pub(crate) struct LazyInbox(Option<Box<Inbox>>);

impl core::ops::Deref for LazyInbox {
    type Target = Inbox;

    fn deref(&self) -> &Inbox {
        const EMPTY: &Inbox = &Inbox {
            unread: BTreeMap::new(),
            places: BTreeMap::new(),
            newest: MailId { incarnation: Incarnation(0), seq: Seq(0) },
            senders: BTreeMap::new(),
            size: 0,
            refused: BTreeSet::new(),
            with_full: BTreeSet::new(),
            read: BTreeSet::new(),
            held: BTreeMap::new(),
        };
        self.0.as_deref().unwrap_or(EMPTY)
    }
}

impl core::ops::DerefMut for LazyInbox {
    fn deref_mut(&mut self) -> &mut Inbox {
        self.0.get_or_insert_default()
    }
}

#[derive(Debug, Default)]
struct Sender {
    /// Which messages are on disk.
    marks: Marks,
    unread: BTreeSet<MailId>,
    /// The ids at which the sender is owed [`LateReads`].
    unreported: BTreeSet<MailId>,
    size: usize,
    /// The part of `size` that notices take.
    notices_size: usize,
    /// `size`, broken down by receiving agent.
    sizes: BTreeMap<AgentTag, usize>,
    /// The agents whose next message did not fit, with what that message needs.
    full: BTreeMap<AgentTag, Demand>,
    /// The messages that are being written, by their places, and the marks after them.
    writing: Vec<(MailId, Mail)>,
    next_marks: Option<Marks>,
    /// The holes below the marks, and those after the running write if it changes them.
    holes: Holes,
    next_holes: Option<Holes>,
    /// Whether this process has stored a batch of the sender.
    has_stored: bool,
    /// Whether the sender has seen the holes on its current link.
    knows_holes: bool,
    has_failed: bool,
    /// When its last batch was stored.
    stored_at: Option<Time>,
    /// The messages that were held back and are being moved, by their new places. They are separate
    /// from `writing`, which may hold a failed batch that must not be acknowledged.
    releasing: Vec<(MailId, Mail)>,
}

/// The bytes that a message needs, and in which share of its sender.
#[derive(Clone, Copy, Debug)]
struct Demand {
    size: usize,
    is_notice: bool,
}

impl Demand {
    fn of(mail: &Mail) -> Self {
        Demand { size: mail.size(), is_notice: mail.is_notice() }
    }
}

impl Sender {
    /// The bytes of its notices, or of its other messages.
    const fn size_of(&self, notices: bool) -> usize {
        if notices { self.notices_size } else { self.size - self.notices_size }
    }

    /// How many bytes of this sender have to leave an inbox that holds `used` bytes, so that a
    /// `demand` for `agent` fits.
    fn shortage(&self, agent: AgentTag, demand: Demand, used: usize) -> usize {
        let share = CAPACITY.saturating_sub(used) / SHARE_DIVISOR;
        let own = self.size_of(demand.is_notice);
        let of_agent = self.sizes.get(&agent).copied().unwrap_or(0) + demand.size;

        let in_share = (own + demand.size).saturating_sub(share);
        let in_reserve = (own + of_agent * SHARE_DIVISOR).saturating_sub(2 * share);
        in_share.min(in_reserve)
    }

    fn has_capacity(&self, agent: AgentTag, demand: Demand, used: usize) -> bool {
        self.shortage(agent, demand, used) == 0
    }

    fn count(&mut self, mail: &Mail) {
        self.size += mail.size();
        if mail.is_notice() {
            self.notices_size += mail.size();
        }
        *self.sizes.entry(AgentTag::of(&mail.to_agent)).or_default() += mail.size();
    }

    fn uncount(&mut self, mail: &Mail) {
        self.size -= mail.size();
        if mail.is_notice() {
            self.notices_size -= mail.size();
        }
        if let Occupied(mut size) = self.sizes.entry(AgentTag::of(&mail.to_agent)) {
            *size.get_mut() -= mail.size();
            if *size.get() == 0 {
                size.remove();
            }
        }
    }

    /// Selects the messages of a batch that are new and fit, and adds their size to `used`. Also
    /// returns whether the rest was refused because too many agents are behind.
    fn accept<'a>(
        &mut self,
        batch: &'a [Mail],
        is_allowed: &dyn Fn(&Mail) -> bool,
        used: &mut usize,
    ) -> (Vec<&'a Mail>, bool) {
        // The agents for which some message up to the end of this batch is not stored.
        let mut lagging: BTreeMap<_, _> =
            left_out(batch).into_iter().map(|tag| (tag, self.marks.of(tag))).collect();
        let is_known = |tag: &&AgentTag| self.marks.behind.contains_key(tag);
        let mut behind =
            self.marks.behind.len() + lagging.keys().filter(|tag| !is_known(tag)).count();
        let (mut accepted, mut end) = (Vec::new(), MailId::default());
        let (mut is_refused, mut is_blocked) = (behind > MAX_BEHIND, false);
        for mail in batch {
            let agent = AgentTag::of(&mail.to_agent);
            let is_new = mail.id > self.marks.of(agent) && !lagging.contains_key(&agent);
            let is_new = is_new && is_allowed(mail);
            if is_new && !is_refused && self.has_capacity(agent, Demand::of(mail), *used) {
                self.full.remove(&agent);
                self.count(mail);
                *used += mail.size();
                accepted.push(mail);
            } else if is_new && !is_refused {
                behind += usize::from(!self.marks.behind.contains_key(&agent));
                (is_refused, is_blocked) = (behind > MAX_BEHIND, true);
                if !is_refused {
                    lagging.insert(agent, self.marks.of(agent).max(end));
                    self.full.insert(agent, Demand::of(mail));
                }
            }
            if is_refused {
                break;
            }
            end = mail.id;
        }
        let mut marks = self.marks.clone();
        marks.advance(end, &lagging);
        self.full.retain(|agent, _| marks.behind.contains_key(agent));
        // A batch that only finds an inbox full again is not worth a commit.
        let is_useless = accepted.is_empty() && is_blocked;
        self.next_marks = (marks != self.marks && !is_useless).then_some(marks);
        if self.next_marks.is_some() {
            self.note_holes(batch, end);
        }
        (accepted, is_refused)
    }

    /// Notes the holes that `batch` leaves, which is handled up to the id `end`.
    fn note_holes(&mut self, batch: &[Mail], end: MailId) {
        let mut holes = self.holes.clone();
        let mut last = self.marks.last;
        let mut is_continued = self.has_stored;

        for mail in batch.iter().take_while(|mail| mail.id <= end) {
            if mail.id > last {
                if !is_continued || mail.id.incarnation != last.incarnation {
                    holes.add(last, mail.id);
                }
                is_continued = true;
                last = mail.id;
            } else if mail.id > self.marks.of(AgentTag::of(&mail.to_agent)) {
                holes.shorten(mail.id);
            }
        }

        if holes == self.holes {
            // A batch begins after the last id only once a status, with the holes, has arrived.
            self.knows_holes |= batch.first().is_some_and(|first| first.id > self.marks.last);
        } else {
            self.knows_holes = false;
            self.next_holes = Some(holes);
        }
    }
}

impl Inbox {
    /// Whether anything is known about a sender.
    #[must_use]
    pub(crate) fn knows(&self, sender: &NodeId) -> bool {
        self.senders.contains_key(sender)
    }

    /// The number of known senders.
    #[must_use]
    pub(crate) fn senders(&self) -> usize {
        self.senders.len()
    }

    /// The bytes used by the sender with the most unread data, and that sender's limit.
    #[must_use]
    pub fn fullest(&self) -> (usize, usize) {
        let sizes = self.senders.values().map(|it| it.size_of(false).max(it.size_of(true)));
        let used = sizes.max().unwrap_or(0);
        (used, CAPACITY.saturating_sub(self.size - used) / (SHARE_DIVISOR + 1))
    }

    /// The agent whose unread messages take the most space.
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
    pub(crate) fn forget_senders(&mut self, is_member: impl Fn(&NodeId) -> bool) -> Vec<OnDisk> {
        let mut gone = Vec::new();
        self.senders.retain(|node, sender| {
            let is_over = sender.size == 0 && !is_member(node);
            gone.extend(is_over.then(|| deleted(key_of_last(node))));
            if is_over && !sender.marks.behind.is_empty() {
                gone.push(Marks::default().on_disk(node));
            }
            if is_over && !sender.holes.is_empty() {
                gone.push(Holes::default().on_disk(node));
            }
            !is_over
        });
        gone
    }

    /// Accepts the new messages of a batch, as far as they fit. `next` allocates the next place.
    /// If the inbox is more than half full, this first drops what nobody has read for a week.
    #[cfg(test)]
    pub(crate) fn take(
        &mut self,
        now: WallMs,
        from: NodeId,
        batch: &[Mail],
        next: impl FnMut() -> MailId,
    ) -> Taken {
        if self.is_writing(&from) {
            return Taken::Wait;
        }
        let dropped = self.delete(self.overdue(now));
        match self.take_allowed(now, now, from, batch, &|_| true, next) {
            Taken::Write(mut on_disk) => {
                // A caller restores with `Entry::decode`, which has no variant for holes.
                on_disk.retain(|(key, _)| !Holes::is_entry(key));
                Taken::Write([dropped, on_disk].concat())
            }
            _ if !dropped.is_empty() => Taken::Write(dropped),
            taken => taken,
        }
    }

    fn is_writing(&self, from: &NodeId) -> bool {
        self.senders.get(from).is_some_and(|it| it.next_marks.is_some() && !it.has_failed)
    }

    /// Whether the status for `from` covers `mail`, or will when the running write has ended.
    pub(crate) fn acknowledges(&self, from: &NodeId, mail: &Mail) -> bool {
        let marks = self.senders.get(from).map(|it| it.next_marks.as_ref().unwrap_or(&it.marks));
        marks.is_some_and(|marks| mail.id <= marks.of(AgentTag::of(&mail.to_agent)))
    }

    /// Like [`Inbox::take`], but drops no unread message. Those that are not allowed are
    /// acknowledged and not stored, so that they block no later ones. The messages of excluded
    /// senders expire by the `verified` time.
    pub(crate) fn take_allowed(
        &mut self,
        now: WallMs,
        verified: WallMs,
        from: NodeId,
        batch: &[Mail],
        is_allowed: &dyn Fn(&Mail) -> bool,
        mut next: impl FnMut() -> MailId,
    ) -> Taken {
        if self.is_writing(&from) {
            return Taken::Wait;
        }
        let mut on_disk = self.expire_held(verified);
        let sender = self.senders.entry(from).or_default();
        if core::mem::take(&mut sender.has_failed) {
            // Assign new places. Messages of other senders may have been stored meanwhile, and a
            // reader removes everything up to the place that it has read.
            for (place, _) in &mut sender.writing {
                on_disk.push(deleted(key_of(RECEIVED, *place)));
                *place = next();
            }
        } else {
            let (accepted, is_refused) = sender.accept(batch, is_allowed, &mut self.size);
            let placed = |mail: &Mail| (next(), Mail { time: mail.time.min(now), ..mail.clone() });
            sender.writing = accepted.into_iter().map(placed).collect();
            if is_refused {
                self.refused.insert(from)
            } else {
                self.refused.remove(&from)
            };
            if !sender.full.is_empty() {
                self.with_full.insert(from);
            }
        }
        let entry = |(place, mail): &(MailId, Mail)| {
            Entry::Received(*place, Received { sender: from, mail: mail.clone() }).encode()
        };
        on_disk.extend(sender.writing.iter().map(entry));
        if let Some(marks) = &sender.next_marks {
            on_disk.push(Entry::Last(from, marks.of_all()).encode());
            let is_plain = marks.behind.is_empty() && sender.marks.behind.is_empty();
            on_disk.extend((!is_plain).then(|| marks.on_disk(&from)));
            on_disk.extend(sender.next_holes.iter().map(|holes| holes.on_disk(&from)));
        }
        if on_disk.is_empty() { Taken::Answer } else { Taken::Write(on_disk) }
    }

    /// If the inbox is more than half full, removes the week-old messages of excluded senders.
    fn expire_held(&mut self, now: WallMs) -> Vec<OnDisk> {
        if self.size <= CAPACITY / 2 {
            return Vec::new();
        }
        self.delete_held(|_, mail| mail.time < expiry_cutoff(now))
    }

    /// If the inbox is more than half full, the places of the messages that are over a week old.
    pub(crate) fn overdue(&self, now: WallMs) -> Vec<MailId> {
        if self.size <= CAPACITY / 2 {
            return Vec::new();
        }
        self.week_old(now).map(|(place, _)| *place).collect()
    }

    /// The messages that are over a week old, in order of arrival.
    pub(crate) fn week_old(&self, now: WallMs) -> impl Iterator<Item = (&MailId, &Received)> {
        self.unread.iter().take_while(move |(_, it)| it.mail.time < expiry_cutoff(now))
    }

    /// How many bytes of the `notices` of `from`, or else of its other messages, have to leave so
    /// that those in `batch` fit.
    pub(crate) fn shortage(&self, from: &NodeId, batch: &[Mail], notices: bool) -> usize {
        let Some(sender) = self.senders.get(from) else { return 0 };
        // Most senders are far below their share, and their batches need no look.
        if sender.size < 4 * MAX_BATCH {
            return 0;
        }

        let mut demand = Demand { size: 0, is_notice: notices };
        let mut shortage = 0;
        for mail in batch.iter().filter(|mail| mail.is_notice() == notices) {
            let agent = AgentTag::of(&mail.to_agent);
            if mail.id > sender.marks.of(agent) {
                demand.size += mail.size();
                shortage = shortage.max(sender.shortage(agent, demand, self.size + demand.size));
            }
        }
        shortage
    }

    /// Hides the messages of `from` from readers, also those that are stored later.
    pub(crate) fn hold(&mut self, from: &NodeId) {
        let of_sender = self.unread.iter().filter(|(_, received)| received.sender == *from);
        let places: Vec<MailId> = of_sender.map(|(place, _)| *place).collect();
        let taken = places.into_iter().filter_map(|place| Some((place, self.unlist(&place)?.mail)));
        let taken: Vec<_> = taken.collect();
        self.held.entry(*from).or_default().extend(taken);
    }

    /// Whether [`Inbox::hold`] is in force for `from`.
    pub(crate) fn is_held(&self, from: &NodeId) -> bool {
        self.held.contains_key(from)
    }

    /// Ends [`Inbox::hold`]. The messages get new places from `next`, and readers see them after
    /// [`Inbox::released`]. Returns what changes on disk.
    pub(crate) fn release(
        &mut self,
        from: &NodeId,
        mut next: impl FnMut() -> MailId,
    ) -> Vec<OnDisk> {
        let held = self.held.remove(from).filter(|held| !held.is_empty());
        let (Some(held), Some(sender)) = (held, self.senders.get_mut(from)) else {
            return Vec::new();
        };
        let mut on_disk = Vec::new();
        for (old, mail) in held {
            let place = next();
            on_disk.push(deleted(key_of(RECEIVED, old)));
            let received = Received { sender: *from, mail: mail.clone() };
            on_disk.push(Entry::Received(place, received).encode());
            sender.releasing.push((place, mail));
        }
        on_disk
    }

    /// Reports that the write of the changes from [`Inbox::release`] has ended.
    pub(crate) fn released(&mut self, from: &NodeId) {
        let Some(sender) = self.senders.get_mut(from) else { return };
        let messages = core::mem::take(&mut sender.releasing);
        self.list(from, messages);
    }

    /// Deletes the held messages that `goes` selects. Returns what changes on disk.
    pub(crate) fn delete_held(&mut self, goes: impl Fn(&NodeId, &Mail) -> bool) -> Vec<OnDisk> {
        let mut on_disk = Vec::new();
        for (from, held) in &mut self.held {
            for (place, mail) in held.extract_if(.., |(_, mail)| goes(from, mail)) {
                self.size -= mail.size();
                if let Some(sender) = self.senders.get_mut(from) {
                    sender.uncount(&mail);
                    sender.unread.remove(&mail.id);
                }
                on_disk.push(deleted(key_of(RECEIVED, place)));
            }
        }
        on_disk
    }

    /// Takes the message at `place` from those that readers see.
    fn unlist(&mut self, place: &MailId) -> Option<Received> {
        let received = self.unread.remove(place)?;
        if let Some(places) = self.places.get_mut(&received.mail.to_agent)
            && places.remove(place)
            && places.is_empty()
        {
            self.places.remove(&received.mail.to_agent);
        }
        Some(received)
    }

    /// Reports that the changes from [`Inbox::take`] are on disk.
    pub(crate) fn stored(&mut self, from: &NodeId) {
        let Some(sender) = self.senders.get_mut(from) else { return };
        sender.has_failed = false;
        if let Some(marks) = sender.next_marks.take() {
            sender.has_stored |= marks.last > sender.marks.last;
            sender.marks = marks;
        }
        if let Some(holes) = sender.next_holes.take() {
            sender.holes = holes;
        }
        let messages = core::mem::take(&mut sender.writing);
        sender.unread.extend(messages.iter().map(|(_, mail)| mail.id));
        self.list(from, messages);
    }

    /// Records that a batch of `from` was stored, and returns when the one before it was.
    pub(crate) fn note_batch(&mut self, from: &NodeId, now: Time) -> Option<Time> {
        self.senders.get_mut(from)?.stored_at.replace(now)
    }

    /// Shows stored messages to readers, unless those of `from` are held back.
    fn list(&mut self, from: &NodeId, messages: Vec<(MailId, Mail)>) {
        for (place, mail) in messages {
            self.newest = self.newest.max(place);
            if let Some(held) = self.held.get_mut(from) {
                held.push((place, mail));
                continue;
            }
            self.places.entry(mail.to_agent.clone()).or_default().insert(place);
            self.unread.insert(place, Received { sender: *from, mail });
        }
    }

    /// Reports that the write failed. The messages are written again when the sender repeats them.
    pub(crate) fn failed(&mut self, from: &NodeId) {
        if let Some(sender) = self.senders.get_mut(from) {
            sender.has_failed = true;
        }
    }

    /// Adds a message that is on disk.
    pub(crate) fn restore(&mut self, place: MailId, received: Received) {
        let sender = self.senders.entry(received.sender).or_default();
        sender.unread.insert(received.mail.id);
        sender.count(&received.mail);
        self.size += received.mail.size();
        self.places.entry(received.mail.to_agent.clone()).or_default().insert(place);
        self.unread.insert(place, received);
    }

    /// Restores the last message that was stored from a sender.
    pub(crate) fn restore_last(&mut self, sender: NodeId, last: MailId) {
        let marks = &mut self.senders.entry(sender).or_default().marks;
        marks.last = marks.last.max(last);
    }

    pub(crate) fn restore_marks(&mut self, sender: NodeId, marks: Marks) {
        self.senders.entry(sender).or_default().marks = marks;
    }

    pub(crate) fn restore_holes(&mut self, sender: NodeId, holes: Holes) {
        self.senders.entry(sender).or_default().holes = holes;
    }

    /// Puts the holes into each status for `sender` again, because it may have restarted.
    pub(crate) fn repeat_holes(&mut self, sender: &NodeId) {
        if let Some(sender) = self.senders.get_mut(sender) {
            sender.knows_holes = false;
        }
    }

    /// Owes `sender` all late reads again, because it may have missed some.
    pub(crate) fn repeat_late_reads(&mut self, sender: &NodeId) {
        if let Some(sender) = self.senders.get_mut(sender) {
            sender.unreported = sender.unread.iter().skip(MAX_UNREAD - 1).copied().collect();
        }
    }

    /// Takes the late reads for one status to `sender`. They are empty when none are left.
    pub(crate) fn take_late_reads(&mut self, sender: &NodeId) -> LateReads {
        let Some(sender) = self.senders.get_mut(sender) else { return LateReads::default() };
        LateReads::take(&mut sender.unreported, &sender.unread)
    }

    /// The acknowledgement for a sender.
    #[must_use]
    pub fn status(&self, of: &NodeId) -> Status {
        let Some(sender) = self.senders.get(of) else { return Status::default() };
        Status {
            last: sender.marks.of_all(),
            is_full: self.refused.contains(of) || !sender.full.is_empty(),
            unread: sender.unread.iter().take(MAX_UNREAD).copied().collect(),
        }
    }

    /// The per-agent acknowledgement, for a sender that can skip agents whose inbox is full.
    pub(crate) fn progress(&self, of: &NodeId) -> Progress {
        let Some(sender) = self.senders.get(of) else { return Progress::default() };
        let (last, is_full) = (sender.marks.last, self.refused.contains(of));
        let status = Status { last, is_full, ..self.status(of) };
        Progress {
            status,
            marks: sender.marks.clone(),
            full: sender.full.keys().copied().collect(),
            holes: if sender.knows_holes { Holes::default() } else { sender.holes.clone() },
            late_reads: LateReads::default(),
        }
    }

    /// The unread messages for `agent` in order of arrival. The empty name stands for the node
    /// itself.
    pub fn unread<'a>(&'a self, agent: &'a str) -> impl Iterator<Item = (MailId, &'a Received)> {
        self.unread_after(agent, None)
    }

    /// Like [`Inbox::unread`], starting after a place.
    pub fn unread_after<'a>(
        &'a self,
        agent: &str,
        after: Option<MailId>,
    ) -> impl Iterator<Item = (MailId, &'a Received)> + use<'a> {
        let rest = (after.map_or(Unbounded, Excluded), Unbounded);
        let places = self.places.get(agent).into_iter().flat_map(move |all| all.range(rest));
        places.filter_map(|place| Some((*place, self.unread.get(place)?)))
    }

    /// The unread messages for all agents after a place, in order of arrival.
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

    /// The number of unread messages of each agent that has some, sorted by name.
    pub fn counts(&self) -> impl Iterator<Item = (&str, usize)> {
        self.places.iter().map(|(agent, places)| (agent.as_str(), places.len()))
    }

    /// [`Inbox::counts`] as a map.
    #[must_use]
    pub fn agents(&self) -> BTreeMap<&str, usize> {
        self.counts().collect()
    }

    /// Removes the messages for `agent` up to a place, because somebody has read them. Returns what
    /// changes on disk.
    #[cfg(test)]
    pub(crate) fn remove(&mut self, agent: &str, up_to: MailId) -> Vec<OnDisk> {
        self.delete(self.places_in(agent, &(MailId::default()..=up_to)))
    }

    /// The places of the unread messages for `agent` in a range.
    pub(crate) fn places_in(&self, agent: &str, range: &RangeInclusive<MailId>) -> Vec<MailId> {
        // `BTreeSet::range` panics if the start is above the end.
        if range.is_empty() {
            return Vec::new();
        }

        let Some(places) = self.places.get(agent) else { return Vec::new() };
        places.range(range.clone()).copied().collect()
    }

    pub(crate) fn delete(&mut self, places: Vec<MailId>) -> Vec<OnDisk> {
        for place in &places {
            let Some(Received { sender: from, mail }) = self.unlist(place) else { continue };
            self.size -= mail.size();
            if let Some(sender) = self.senders.get_mut(&from) {
                sender.uncount(&mail);
                sender.unread.remove(&mail.id);
                if LateReads::is_late(&sender.unread, mail.id) {
                    sender.unreported.insert(mail.id);
                }
            }
            self.read.insert(from);
        }
        places.into_iter().map(|place| deleted(key_of(RECEIVED, place))).collect()
    }

    /// Marks the sender as still owed its status, because there was no link to send it on.
    pub(crate) fn tell_again(&mut self, sender: NodeId) {
        self.read.insert(sender);
    }

    /// Records that the sender was sent its status.
    pub(crate) fn told(&mut self, sender: &NodeId) {
        self.read.remove(sender);
    }

    /// The senders that have to get their status, because messages were read or there is space
    /// again.
    pub(crate) fn take_news(&mut self) -> BTreeSet<NodeId> {
        let share = CAPACITY.saturating_sub(self.size) / SHARE_DIVISOR;
        let size = |node: &NodeId| self.senders.get(node).map_or(0, |sender| sender.size);
        let (have_capacity, refused): (BTreeSet<NodeId>, BTreeSet<NodeId>) =
            self.refused.iter().partition(|node| size(node) + MAX_BATCH <= share);
        self.refused = refused;
        self.read.extend(have_capacity);
        self.with_full.retain(|node| {
            let Some(sender) = self.senders.get_mut(node) else { return false };
            let mut full = core::mem::take(&mut sender.full);
            let before = full.len();
            full.retain(|agent, demand| !sender.has_capacity(*agent, *demand, self.size));
            self.read.extend((full.len() < before).then_some(*node));
            sender.full = full;
            !sender.full.is_empty()
        });
        core::mem::take(&mut self.read)
    }
}
