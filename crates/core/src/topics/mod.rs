//! The messages that agents publish on topics. Besides its records, each author has a log of
//! messages with its own sequence numbers. Every node keeps the newest part of each log, for nodes
//! that lost or missed it.
//!
//! ```text
//!   frame of an author --add--> log --in order--> Delivery::Frame ---> subscribers
//!                                |                Delivery::Missed --'
//!                                |-- messages are missing: ask one peer at a time (repair.rs)
//!                                `-- kept up to 4 MiB an author and 64 MiB in all
//! ```
//!
//! A lost frame is noticed when the author's next frame arrives. To notice the loss of an author's
//! last frame, nodes compare a hash over the ends of all logs (`Topics::digest`). If it differs,
//! they send each other the newest header of some logs. Headers are signed, so nobody can invent
//! messages for which others would search.

mod confirmation;
mod log;
mod message;
pub(crate) mod repair;
mod succession;

use core::cmp::Reverse;
use core::ops::RangeInclusive;
use core::time::Duration;
use std::collections::BTreeMap;

use bytes::Bytes;

use crate::digest::Root;
use crate::digest::lthash::LtHash;
use crate::frame::{SignedHeader, Tag, Verified, write_head};
use crate::identity::{Incarnation, NodeId, PeerIx, Seq};
use crate::rng::Rng;
use crate::time::{Hlc, Time};
use log::{Log, Turn};
pub(crate) use message::encode;
pub use message::{Published, for_each};
use repair::{Candidate, Repair};
pub(crate) use succession::unknown_end;

/// The maximum number of bytes that are kept of one author.
pub(crate) const MAX_OF_AUTHOR: usize = 4 << 20;
/// The maximum number of bytes that are kept of all authors together.
pub(crate) const MAX_SIZE: usize = 64 << 20;
/// The maximum number of logs, two for each of 10,000 members.
const MAX_LOGS: usize = 20_000;
/// The number of incarnations per author whose logs are kept.
const KEPT_INCARNATIONS: usize = 2;
/// For this time after a new message, digests may differ because the tree is still spreading it.
const SPREAD_TIME: Duration = Duration::from_millis(50);
/// How long an overloaded tree may take from one frame of an author to the next.
const TREE_DELAY: Duration = Duration::from_secs(1);
/// The maximum number of headers that are sent at a time. Half of them are those of the newest
/// messages.
const MAX_HEADS: usize = 32;

/// What a node delivers to its subscribers. The messages of an author are delivered in order.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Delivery {
    /// A verified frame, which [`for_each`] reads.
    Frame(Bytes),
    /// Messages on any topic that the node could not get from any peer in time.
    Missed {
        /// The author.
        author: NodeId,
        /// The number of messages; 0 if it is unknown because the author crashed.
        messages: u64,
        /// They were published before this time.
        before: Hlc,
    },
}

/// A part of a log.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct Span {
    /// The author of the log.
    pub author: NodeId,
    /// The incarnation of the author.
    pub incarnation: Incarnation,
    /// The position of the first message.
    pub from: Seq,
    /// The position after the last message.
    pub to: Seq,
}

/// The logs of all authors in one scope.
#[derive(Debug)]
pub struct Topics {
    logs: BTreeMap<(NodeId, Incarnation), Log>,
    /// The bytes used by all frames.
    size: usize,
    /// When a log has to request messages next.
    ask_at: Time,
    /// The hash over the ends of all logs. It takes 2 KiB, and many scopes never have a message.
    ends: Option<Box<LtHash>>,
    /// `None` while nothing is missing.
    repair: Option<Box<Repair>>,
    /// When the last frame or header was added.
    changed: Time,
}

impl Default for Topics {
    fn default() -> Self {
        Topics {
            logs: BTreeMap::new(),
            size: 0,
            ask_at: Time::NEVER,
            ends: None,
            repair: None,
            changed: Time::ZERO,
        }
    }
}

impl Topics {
    /// Whether a frame or header contains nothing new, or is older than what is kept.
    #[must_use]
    pub(crate) fn knows(&self, tag: Tag, header: &SignedHeader) -> bool {
        let (author, incarnation) = (header.fields.author, header.fields.incarnation);
        match self.logs.get(&(author, incarnation)) {
            Some(log) => log.knows(header, tag == Tag::Frame),
            None => self.of(&author, incarnation).count() >= KEPT_INCARNATIONS,
        }
    }

    /// Records that the tree has brought a frame, and delays requests for later ones. Those are
    /// probably in transit, and a request would add to the load that delays them.
    pub(crate) fn expect_more(&mut self, header: &SignedHeader, now: Time) {
        if let Some(log) = self.logs.get_mut(&(header.fields.author, header.fields.incarnation)) {
            log.tree_until = now + TREE_DELAY;
        }
    }

    /// Whether no later frame of its log has arrived.
    #[must_use]
    pub(crate) fn ends_with(&self, header: &SignedHeader) -> bool {
        let log = self.logs.get(&(header.fields.author, header.fields.incarnation));
        log.is_some_and(|log| log.last_frame() == Some(header.fields.seq_lo))
    }

    /// The logs of `author` from the incarnation `since` on.
    fn of(&self, author: &NodeId, since: Incarnation) -> impl Iterator<Item = &Log> {
        self.logs.range((*author, since)..=(*author, Incarnation(u64::MAX))).map(|(_, log)| log)
    }

    /// Adds a verified frame or header, and appends what can be delivered to `out`. Returns false
    /// if it contains nothing new.
    pub(crate) fn add(&mut self, now: Time, message: &Verified, out: &mut Vec<Delivery>) -> bool {
        let header = message.header();
        if self.knows(message.tag(), header) {
            return false;
        }
        let (author, incarnation) = (header.fields.author, header.fields.incarnation);
        let turn = self.first_turn(&header.fields);
        let old_id = self.logs.get(&(author, incarnation)).map(Log::id);
        let log = self.logs.entry((author, incarnation));
        let log = log.or_insert_with(|| Log::new(header.clone(), now, turn));
        let before = log.size;
        let frame = (message.tag() == Tag::Frame).then(|| message.bytes());
        log.add(now, header, frame, out);

        let ends = self.ends.get_or_insert_default();
        if let Some(old_id) = &old_id {
            ends.remove(old_id);
        }
        ends.add(&log.id());

        self.changed = now;
        self.ask_at = self.ask_at.min(log.ask_at);
        self.size += log.size - before;
        self.limit_logs(&author, now, out);
        self.take_turns(&author, now, &mut Vec::new(), out);
        self.trim(&author, MAX_OF_AUTHOR, now, out);
        if self.size > MAX_SIZE {
            self.enforce_capacity(now, out);
        }
        true
    }

    /// Adds a frame of this node. Its subscribers subscribed after its start, so they have missed
    /// nothing of earlier processes, and need not wait for those logs.
    pub(crate) fn add_own(&mut self, now: Time, frame: &Verified, out: &mut Vec<Delivery>) {
        let fields = &frame.header().fields;
        self.add(now, frame, out);
        self.stop_waiting((fields.author, fields.incarnation), now, out);
        out.retain(|delivery| matches!(delivery, Delivery::Frame(_)));
    }

    /// The frames of all logs in order, and their newest headers.
    pub(crate) fn saved(&self) -> impl Iterator<Item = Bytes> {
        let logs = self.logs.values();
        logs.flat_map(|log| log.frames().cloned().chain([write_head(&log.head, None)]))
    }

    /// Restores one item of [`Topics::saved`], in order, as if it had been delivered.
    pub(crate) fn restore(&mut self, now: Time, message: &Verified) {
        let fields = &message.header().fields;
        let (key, out) = ((fields.author, fields.incarnation), &mut Vec::new());
        self.add(now, message, out);
        self.stop_waiting(key, now, out);
        if message.tag() == Tag::Frame
            && let Some(log) = self.logs.get_mut(&key)
        {
            log.skip_to(fields.seq_lo, now, out);
        }
    }

    fn limit_logs(&mut self, author: &NodeId, now: Time, out: &mut Vec<Delivery>) {
        if self.of(author, Incarnation(0)).count() > KEPT_INCARNATIONS {
            let all = (*author, Incarnation(0))..=(*author, Incarnation(u64::MAX));
            let mut keys = self.logs.range(all).map(|(key, _)| *key);
            let (oldest, second) = (keys.next(), keys.next());
            second.into_iter().for_each(|second| self.stop_waiting(second, now, out));
            if let Some(until) = oldest.map(|oldest| self.logs[&oldest].head.fields.hlc_max)
                && let Some(next) = second.and_then(|second| self.logs.get_mut(&second))
            {
                next.incomplete_until = next.incomplete_until.max(until);
            }
            self.remove(oldest);
        }
        if self.logs.len() > MAX_LOGS {
            let oldest = self.logs.iter().min_by_key(|(_, log)| log.advanced);
            let oldest = oldest.map(|(key, _)| *key);
            self.remove(oldest);
        }
    }

    fn remove(&mut self, key: Option<(NodeId, Incarnation)>) {
        if let Some(log) = key.and_then(|key| self.logs.remove(&key)) {
            self.size -= log.size;
            self.ends.iter_mut().for_each(|ends| ends.remove(&log.id()));
        }
    }

    /// Drops the oldest frames of `author` until the rest takes at most `max_size` bytes.
    fn trim(&mut self, author: &NodeId, max_size: usize, now: Time, out: &mut Vec<Delivery>) {
        let mut size: usize = self.of(author, Incarnation(0)).map(|log| log.size).sum();
        if size <= max_size {
            return;
        }
        let all = (*author, Incarnation(0))..=(*author, Incarnation(u64::MAX));
        // A log can drop its frames only when it is open.
        let waiting = self.of(author, Incarnation(0)).filter(|log| log.turn == Turn::Waits);
        if waiting.map(|log| log.size).sum::<usize>() > max_size {
            self.stop_waiting(*all.end(), now, out);
        }
        for (_, log) in self.logs.range_mut(all) {
            let before = log.size;
            while size - (before - log.size) > max_size && log.drop_oldest(now, out) {}
            size -= before - log.size;
            self.size -= before - log.size;
        }
    }

    /// Evicts the oldest frames of the largest authors until an eighth of [`MAX_SIZE`] is free
    /// (max-min fairness). So an author cannot displace the messages of those that write less.
    fn enforce_capacity(&mut self, now: Time, out: &mut Vec<Delivery>) {
        let mut sizes: BTreeMap<NodeId, usize> = BTreeMap::new();
        for ((author, _), log) in &self.logs {
            *sizes.entry(*author).or_default() += log.size;
        }
        let mut ascending: Vec<usize> = sizes.values().copied().collect();
        ascending.sort_unstable();
        let mut remaining = MAX_SIZE - MAX_SIZE / 8;
        let mut share = 0;
        for (i, size) in ascending.iter().enumerate() {
            share = remaining / (ascending.len() - i);
            if *size > share {
                break;
            }
            remaining -= size;
        }
        for (author, _) in sizes.iter().filter(|(_, size)| **size > share) {
            self.trim(author, share, now, out);
        }
    }

    /// Drops everything that `author` published up to the incarnation `up_to`.
    #[cfg(test)]
    pub(crate) fn forget(&mut self, author: &NodeId, up_to: Incarnation) {
        self.drop_range(author, &(Incarnation(0)..=up_to));
    }

    /// Drops everything that `author` published in these incarnations.
    pub(crate) fn drop_range(&mut self, author: &NodeId, void: &RangeInclusive<Incarnation>) {
        let kept = self.of(author, *void.start()).map(|log| (*author, log.head.fields.incarnation));
        let keys: Vec<_> = kept.filter(|key| void.contains(&key.1)).collect();
        keys.into_iter().for_each(|key| self.remove(Some(key)));
    }

    /// When to call [`Topics::missing`] next.
    #[must_use]
    pub(crate) const fn next_timeout(&self) -> Time {
        self.ask_at
    }

    fn has_gap(&self, author: &NodeId) -> bool {
        self.of(author, Incarnation(0)).any(|log| log.ask_at < Time::NEVER)
    }

    /// Records that `peer` has sent what was just added: a missing frame (`is_repair`), or else a
    /// frame or header that may show a gap.
    pub(crate) fn note_sender(&mut self, author: NodeId, peer: PeerIx, is_repair: bool, now: Time) {
        if is_repair && let Some(repair) = &mut self.repair {
            repair.note_new_frame(&author, peer);
        }
        if self.has_gap(&author) {
            self.repair.get_or_insert_default().note_news(author, peer, is_repair, now);
        }
    }

    pub(crate) fn repair(&mut self) -> Option<&mut Repair> {
        self.repair.as_deref_mut()
    }

    /// Whether this node lacks messages in `span` too, and is getting them.
    pub(crate) fn is_fetching(&self, span: &Span, now: Time) -> bool {
        self.logs.get(&(span.author, span.incarnation)).is_some_and(|log| log.next < span.to)
            && self.repair.as_ref().is_some_and(|repair| repair.is_fetching(&span.author, now))
    }

    /// Runs the timers of the logs. Call [`Topics::next_requests`] afterwards.
    pub(crate) fn on_timeout(&mut self, now: Time, out: &mut Vec<Delivery>) {
        for span in self.missing(now, out) {
            self.repair.get_or_insert_default().set_due(span.author);
        }
    }

    /// The requests that have to be sent now.
    pub(crate) fn next_requests(
        &mut self,
        candidates: &[Candidate],
        rng: &mut Rng,
        now: Time,
    ) -> Vec<(PeerIx, Vec<Span>)> {
        let Some(mut repair) = self.repair.take() else { return Vec::new() };
        if !repair.retain(|author| self.has_gap(author)) {
            return Vec::new();
        }

        let requests =
            repair.next_requests(candidates, |author| self.gaps_of(author, now), rng, now);
        self.repair = Some(repair);
        requests
    }

    /// The messages that are overdue. Logs that have timed out skip their gaps, unless the node
    /// still expects them from a peer.
    pub(crate) fn missing(&mut self, now: Time, out: &mut Vec<Delivery>) -> Vec<Span> {
        let mut missing = Vec::new();
        if now < self.ask_at {
            return missing;
        }
        self.ask_at = Time::NEVER;
        let mut waiting = Vec::new();
        for ((author, _), log) in &mut self.logs {
            let is_searching = self.repair.as_ref().is_some_and(|it| it.is_searching(author));
            log.ask(now, is_searching, &mut missing, out);
            match log.turn {
                Turn::Waits => waiting.push(*author),
                _ => self.ask_at = self.ask_at.min(log.ask_at),
            }
        }
        waiting.dedup();
        waiting.iter().for_each(|author| self.take_turns(author, now, &mut missing, out));
        missing
    }

    /// The frames with messages in `span`, oldest first.
    pub(crate) fn frames_in(&self, span: &Span) -> impl Iterator<Item = &Bytes> {
        let log = self.logs.get(&(span.author, span.incarnation));
        log.into_iter().flat_map(|log| log.frames_in(span))
    }

    /// The frames that were delivered and are kept; those of an author are in order.
    pub fn kept(&self) -> impl Iterator<Item = &Bytes> {
        self.logs.values().flat_map(Log::delivered)
    }

    /// A time after which [`Topics::kept`] lacks no message that was skipped or dropped; `None` if
    /// it lacks none at all.
    #[must_use]
    pub fn incomplete_until(&self) -> Option<Hlc> {
        self.logs.values().map(|log| log.incomplete_until).max().filter(|until| *until > Hlc(0))
    }

    /// A hash over the ends of all logs.
    #[must_use]
    pub(crate) fn digest(&self) -> Root {
        self.ends.as_ref().map_or(Root::EMPTY, |ends| ends.root())
    }

    /// Whether a message is so new that peers may still get it over the tree.
    #[must_use]
    pub(crate) fn is_spreading(&self, now: Time) -> bool {
        self.quiet_for(now) < SPREAD_TIME
    }

    /// The time since the last frame or header was added.
    pub(crate) const fn quiet_for(&self, now: Time) -> Duration {
        now.since(self.changed)
    }

    /// Sets whether `author` has left, for its present logs.
    pub(crate) fn set_departed(&mut self, author: &NodeId, is_departed: bool) {
        let all = (*author, Incarnation(0))..=(*author, Incarnation(u64::MAX));
        for (_, log) in self.logs.range_mut(all) {
            log.is_departed = is_departed;
        }
    }

    /// The authors that have left, once for each of their logs.
    pub(crate) fn departed(&self) -> impl Iterator<Item = NodeId> {
        self.logs.iter().filter(|(_, log)| log.is_departed).map(|((author, _), _)| *author)
    }

    /// The newest headers of some logs, for a peer with another digest: those that changed last,
    /// and a random sample of the rest, so that the peer gets all of them eventually.
    #[must_use]
    pub(crate) fn heads(&self, rng: &mut Rng) -> Vec<Bytes> {
        let mut logs: Vec<&Log> = self.logs.values().collect();
        logs.sort_by_key(|log| Reverse(log.advanced));
        let rest = logs.split_off(logs.len().min(MAX_HEADS / 2));
        let indexes: Vec<usize> = (0..rest.len()).collect();
        let mut chosen = Vec::new();
        rng.sample(&indexes, MAX_HEADS / 2, &mut chosen);
        logs.extend(chosen.into_iter().map(|i| rest[i]));
        logs.into_iter().map(|log| write_head(&log.head, None)).collect()
    }

    /// The number of logs.
    #[must_use]
    pub fn len(&self) -> usize {
        self.logs.len()
    }

    /// Whether there are no messages.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.logs.is_empty()
    }
}

#[cfg(test)]
mod tests;
