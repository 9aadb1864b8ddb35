//! The outbox: direct messages that wait for their receivers, the copies of those that wait for
//! their readers, and the delivery state of recent ones.

use core::time::Duration;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

use super::MAIL_DISCOUNT;
use super::marks::{AgentTag, Marks, Progress, note};
use super::{CAPACITY, Copies, Entry, MAX_BATCH, MAX_MAILS, Mail, MailId, OnDisk, QUEUED};
use super::{deleted, key_of};
use crate::backoff::Backoff;
use crate::error::Refused;
use crate::identity::NodeId;
use crate::time::{Time, WallMs};

/// The backoff before a batch is resent, or the receiver is dialled again. It doubles up to
/// [`MAX_RETRY_DELAY`].
const FIRST_RETRY_DELAY: Duration = Duration::from_secs(2);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(30);
/// Caps the backoff while there is a link: a batch is resent after at most [`FIRST_RETRY_DELAY`]
/// plus one second per this many bytes. So a receiver whose disk works again gets it soon, and a
/// slow link is not flooded.
const RESEND_BYTES_PER_SECOND: u64 = 8 * 1_024;
/// The minimum time between two batches while the first is unacknowledged or the send budget is
/// low.
const MIN_BATCH_GAP: Duration = Duration::from_millis(4);
/// While at most this many bytes are queued, a new message is sent without waiting for the
/// acknowledgement of earlier ones. The batch repeats those, because the receiver takes every batch
/// to have no gaps.
const MAX_PIPELINED_BYTES: usize = 8 * 1_024;
/// That ends when the receiver has acknowledged nothing for this long. It is probably overloaded,
/// and each new message would repeat all earlier ones.
const MAX_PIPELINED_TIME: Duration = Duration::from_millis(500);
/// The send rate per receiver: half of what a node accepts from one peer, before its discount.
const BYTES_PER_SECOND: u64 = 2 * 1_024 * 1_024;
/// When a receiver's share is used up, each of its agents still gets a reserve divided by this.
const RESERVE_DIVISOR: usize = 8;
/// The number of messages whose states are remembered.
const MAX_SENT: usize = 1_024;

/// The delivery state of a message.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum State {
    /// It waits for the receiver.
    Queued,
    /// It waits because the inbox of the receiver is full.
    InboxFull,
    /// The receiver's node has stored it.
    Delivered,
    /// An agent has read it.
    Read,
    /// It was not delivered within seven days, the receiver has left the mesh, or it was lost
    /// because a disk went back in time.
    Expired,
}

impl State {
    /// The name in JSON.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            State::Queued => "queued",
            State::InboxFull => "inbox_full",
            State::Delivered => "delivered",
            State::Read => "read",
            State::Expired => "expired",
        }
    }
}

/// A message that this node sent.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Sent {
    /// Its id.
    pub id: MailId,
    /// The receiver.
    pub to: NodeId,
    /// The agent there; empty if it is for the node itself.
    pub to_agent: String,
    /// When it was sent.
    pub time: WallMs,
    /// Its delivery state.
    pub state: State,
}

/// Whether a receiver can get messages now.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Reach {
    /// There is a link.
    Linked,
    /// There is no link.
    Away,
}

/// What waits for one receiver: [`Outbox::backlogs`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct Backlog {
    /// The receiver.
    pub to: NodeId,
    /// The number of messages.
    pub messages: usize,
    /// The bytes that they count against the capacity.
    pub bytes: usize,
    /// The number of bytes at which further messages for this receiver are refused.
    pub limit: usize,
    /// The time of the last progress: the first message was queued, one was delivered, or the
    /// receiver came back.
    pub since: Time,
    /// Whether the receiver said that its inbox is full.
    pub is_inbox_full: bool,
}

/// The messages that wait for their receivers.
#[derive(Debug, Default)]
pub struct Outbox {
    queues: BTreeMap<NodeId, Queue>,
    /// The bytes in the queues. The copies get what these leave of the capacity.
    size: usize,
    copies: Copies,
    /// During a start: up to which ids each receiver had stored the messages on disk.
    delivered: Vec<(NodeId, Marks)>,
    sent: VecDeque<(Sent, Loss)>,
}

/// Whether a message was lost, because the disk of its receiver or its sender went back in time.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Loss {
    None,
    /// It was acknowledged on the current link. A disk goes back only with a restart, so a status
    /// on that link which says otherwise has been overtaken.
    RuledOut,
    /// The receiver does not acknowledge it any more. That status may only be late.
    Probable,
    /// The receiver has reported a hole with its id.
    Certain,
}

/// The messages for one receiver.
#[derive(Debug)]
struct Queue {
    mails: BTreeMap<MailId, Mail>,
    size: usize,
    /// The same messages by agent.
    by_agent: BTreeMap<AgentTag, AgentQueue>,
    /// The agents whose inboxes are full.
    full: BTreeSet<AgentTag>,
    /// When to send the next batch, or the last one again.
    next: Time,
    /// The next batch has to wait until then, so that the receiver is not flooded.
    paced: Time,
    /// When the last batch was sent; `None` if there was no link.
    left: Option<Time>,
    backoff: Backoff,
    /// When the first message was queued, the last one was delivered, or the receiver came back.
    since: Time,
    is_full: bool,
    /// Whether the next batch is due because a link has come up.
    has_new_link: bool,
}

/// The messages for one agent.
#[derive(Debug, Default)]
struct AgentQueue {
    ids: BTreeSet<MailId>,
    size: usize,
}

impl Queue {
    fn new(now: Time) -> Self {
        let (mails, by_agent, full, size, left, is_full) = Default::default();
        let backoff = Backoff::new(FIRST_RETRY_DELAY, MAX_RETRY_DELAY);
        Queue {
            mails,
            size,
            by_agent,
            full,
            next: now,
            paced: now,
            left,
            backoff,
            since: now,
            is_full,
            has_new_link: false,
        }
    }

    fn insert(&mut self, mail: Mail) {
        let agent_queue = self.by_agent.entry(AgentTag::of(&mail.to_agent)).or_default();
        agent_queue.ids.insert(mail.id);
        agent_queue.size += mail.size();
        self.size += mail.size();
        self.mails.insert(mail.id, mail);
    }

    fn remove(&mut self, id: MailId) -> Option<Mail> {
        let mail = self.mails.remove(&id)?;
        let agent = AgentTag::of(&mail.to_agent);
        if let Some(agent_queue) = self.by_agent.get_mut(&agent) {
            agent_queue.ids.remove(&id);
            agent_queue.size -= mail.size();
            if agent_queue.ids.is_empty() {
                self.by_agent.remove(&agent);
            }
        }
        self.size -= mail.size();
        Some(mail)
    }

    /// Removes and returns the messages up to `marks`.
    fn take_stored(&mut self, marks: &Marks) -> Vec<Mail> {
        let mut ids = Vec::new();
        for (agent, agent_queue) in &self.by_agent {
            ids.extend(agent_queue.ids.range(..=marks.of(*agent)).copied());
        }
        ids.into_iter().filter_map(|id| self.remove(id)).collect()
    }

    fn full_agent_queues(&self) -> impl Iterator<Item = &AgentQueue> {
        self.full.iter().filter_map(|agent| self.by_agent.get(agent))
    }

    /// The size of the messages for agents that are not full.
    fn sendable(&self) -> usize {
        self.size - self.full_agent_queues().map(|agent_queue| agent_queue.size).sum::<usize>()
    }

    fn send_now(&mut self, now: Time) {
        self.next = self.paced.max(now);
        self.backoff.reset();
        self.since = now;
        self.has_new_link = false;
    }

    fn batch(&self) -> Vec<Mail> {
        let mut len = 0;
        let fits = |mail: &&Mail| {
            len += mail.wire_len();
            len <= MAX_BATCH
        };
        // If every agent is full, send a batch anyway, to probe whether one has capacity.
        if [0, self.size].contains(&self.sendable()) {
            return self.mails.values().take(MAX_MAILS).take_while(fits).cloned().collect();
        }
        let by_agent = self.by_agent.iter().filter(|(agent, _)| !self.full.contains(agent));
        let ids: BTreeSet<_> =
            by_agent.flat_map(|(_, agent_queue)| agent_queue.ids.iter().take(MAX_MAILS)).collect();
        let (note, mails) = (note(&self.full), ids.into_iter().filter_map(|id| self.mails.get(id)));
        [&note].into_iter().chain(mails).take(MAX_MAILS).take_while(fits).cloned().collect()
    }

    /// Schedules the retry after a batch was sent. The batch is empty if there was no link.
    fn schedule_retry(&mut self, now: Time, batch: &[Mail], has_token: bool) {
        let len: usize = batch.iter().map(Mail::wire_len).sum();
        // A full inbox reports when it has capacity, and so does a receiver that comes back, so
        // these retries can be slow.
        let longest = match batch.is_empty() || self.is_full || self.sendable() == 0 {
            true => MAX_RETRY_DELAY,
            false => FIRST_RETRY_DELAY + Duration::from_secs(len as u64 / RESEND_BYTES_PER_SECOND),
        };
        self.next = now + self.backoff.next_delay().min(longest);
        let time =
            Duration::from_nanos(len as u64 * (1_000_000_000 / BYTES_PER_SECOND)) / MAIL_DISCOUNT;
        let is_early = has_token && !batch.is_empty();
        self.paced = now + if is_early { time } else { time.max(MIN_BATCH_GAP) };
        self.left = (!batch.is_empty()).then_some(now);
    }
}

impl Outbox {
    /// If `mail` does not fit, returns the bytes already queued for `to`. One receiver may
    /// use at most as much as remains free for all others, plus a small reserve for each of its
    /// agents.
    #[must_use]
    pub(crate) fn is_full_for(&self, to: &NodeId, mail: &Mail) -> Option<usize> {
        let (queue, left) = (self.queues.get(to), CAPACITY.saturating_sub(self.size));
        let waiting = queue.map_or(0, |queue| queue.size);
        let is_in_reserve = || {
            let agent_queue =
                queue.and_then(|queue| queue.by_agent.get(&AgentTag::of(&mail.to_agent)));
            agent_queue.map_or(0, |agent_queue| agent_queue.size) + mail.size()
                <= left.saturating_sub(waiting / 2) / RESERVE_DIVISOR
        };
        (waiting + mail.size() > left && !is_in_reserve()).then_some(waiting)
    }

    /// Adds a message, and returns what has to be on disk before it is acknowledged.
    pub(crate) fn push(&mut self, now: Time, to: NodeId, mail: Mail) -> OnDisk {
        let entry = Entry::Queued(to, mail);
        let on_disk = entry.encode();
        if let Entry::Queued(to, mail) = entry {
            self.restore(now, to, mail);
        }
        on_disk
    }

    /// Adds a message that is on disk.
    pub(crate) fn restore(&mut self, now: Time, to: NodeId, mail: Mail) {
        if self.sent.len() == MAX_SENT {
            self.sent.pop_front();
        }
        let queue = self.queues.entry(to).or_insert_with(|| Queue::new(now));
        let is_full = queue.is_full || queue.full.contains(&AgentTag::of(&mail.to_agent));
        let (id, to_agent, time) = (mail.id, mail.to_agent.clone(), mail.time);
        let state =
            if is_full && !queue.mails.is_empty() { State::InboxFull } else { State::Queued };
        self.sent.push_back((Sent { id, to, to_agent, time, state }, Loss::None));
        if queue.mails.is_empty() || (queue.sendable() == 0 && !is_full) {
            queue.send_now(now);
        } else if let Some(left) = queue.left
            && !is_full
            && now.since(queue.since) < MAX_PIPELINED_TIME
            && queue.sendable() + mail.size() <= MAX_PIPELINED_BYTES
        {
            queue.next = queue.next.min(queue.paced.max(left + MIN_BATCH_GAP));
        }
        self.size += mail.size();
        queue.insert(mail);
    }

    /// Restores a row for which [`Copies::is_entry`] holds.
    pub(crate) fn restore_delivered(&mut self, bytes: &[u8]) -> Result<(), Refused> {
        self.delivered.push(Marks::decode(bytes)?);
        Ok(())
    }

    /// After all rows are restored, takes the delivered messages out of the queues.
    pub(crate) fn finish_restore(&mut self) {
        for (to, marks) in core::mem::take(&mut self.delivered) {
            let Some(queue) = self.queues.get_mut(&to) else { continue };
            let mails = queue.take_stored(&marks);
            self.set_states(&mails, State::Delivered);

            for mail in mails {
                self.size -= mail.size();
                self.copies.insert(to, mail);
            }
            self.copies.check(&to);
        }
    }

    fn set_states(&mut self, mails: &[Mail], state: State) {
        if mails.is_empty() {
            return;
        }

        let ids: BTreeSet<MailId> = mails.iter().map(|mail| mail.id).collect();
        for (sent, loss) in &mut self.sent {
            if ids.contains(&sent.id) {
                sent.state = state;
                *loss = Loss::None;
            }
        }
    }

    /// Deletes the copies whose capacity the queued messages need. Returns the disk changes.
    pub(crate) fn delete_surplus_copies(&mut self) -> Vec<OnDisk> {
        let mut on_disk = Vec::new();
        self.copies.shrink_to(CAPACITY.saturating_sub(self.size), &mut on_disk);
        on_disk
    }

    /// Deletes and returns the copies for `to`, whose messages `are_lost` or else have returned.
    /// Appends the disk changes to `on_disk`.
    pub(crate) fn delete_copies(
        &mut self,
        to: &NodeId,
        are_lost: bool,
        on_disk: &mut Vec<OnDisk>,
    ) -> Vec<Mail> {
        let mails = self.copies.delete_all(to, on_disk);
        if are_lost {
            self.set_states(&mails, State::Expired);
        }
        mails
    }

    /// Has `to` asked for its status until it answers, if it has unread messages of this node.
    pub(crate) fn check_copies(&mut self, to: &NodeId) {
        self.copies.check(to);
    }

    /// Whether `to` has yet to answer a check.
    pub(crate) fn awaits_status_of(&self, to: &NodeId) -> bool {
        self.copies.has_check(to)
    }

    /// The receivers that have to be asked for their status now.
    pub(crate) fn due_checks(&mut self, now: Time) -> Vec<NodeId> {
        self.copies.due_checks(now)
    }

    /// When to call [`Outbox::due`] and [`Outbox::due_checks`] next.
    #[must_use]
    pub(crate) fn next_timeout(&self) -> Time {
        self.queues.values().map(|queue| queue.next).fold(self.copies.next_check(), Time::min)
    }

    /// Returns the receivers that are due, each with a batch, or with `None` if there is no link.
    /// If the send budget `has_token`, the next batch may follow as soon as this one is
    /// acknowledged.
    pub(crate) fn due(
        &mut self,
        now: Time,
        has_token: bool,
        reach: impl Fn(&NodeId) -> Reach,
    ) -> Vec<(NodeId, Option<Vec<Mail>>)> {
        self.queues.retain(|_, queue| !queue.mails.is_empty() || queue.next > now);
        let mut steps = Vec::new();
        for (to, queue) in self.queues.iter_mut().filter(|(_, queue)| queue.next <= now) {
            let batch = (reach(to) == Reach::Linked).then(|| queue.batch());
            let sent = batch.as_deref().unwrap_or_default();
            queue.schedule_retry(now, sent, has_token);

            // If the new link has ended already, another dial at once would repeat that for ever.
            let had_new_link = core::mem::take(&mut queue.has_new_link);
            if batch.is_some() || !had_new_link {
                steps.push((*to, batch));
            }
        }
        steps
    }

    /// Delays the next batch for `to` by `pause`, and the retry of the last one too.
    pub(crate) fn back_off(&mut self, to: &NodeId, pause: Duration) {
        if let Some(queue) = self.queues.get_mut(to) {
            queue.paced = queue.paced + pause;
            queue.next = queue.next + pause;
        }
    }

    /// What waits for each receiver.
    pub fn backlogs(&self) -> impl Iterator<Item = Backlog> {
        let waiting = self.queues.iter().filter(|(_, queue)| !queue.mails.is_empty());
        waiting.map(|(to, queue)| Backlog {
            to: *to,
            messages: queue.mails.len(),
            bytes: queue.size,
            limit: Self::room_beside(self.size - queue.size),
            since: queue.since,
            is_inbox_full: queue.is_full || queue.full_agent_queues().next().is_some(),
        })
    }

    /// The agents at `to` for which messages wait because their inboxes are full.
    pub fn full_agents(&self, to: &NodeId) -> impl Iterator<Item = &str> + use<'_> {
        self.queues.get(to).into_iter().flat_map(|queue| {
            let firsts = queue
                .full_agent_queues()
                .filter_map(|agent_queue| queue.mails.get(agent_queue.ids.first()?));
            firsts.map(|mail| mail.to_agent.as_str())
        })
    }

    /// The capacity for one receiver, if the messages for all others take `others` bytes.
    #[must_use]
    pub const fn room_beside(others: usize) -> usize {
        CAPACITY.saturating_sub(others) / 2
    }

    /// Whether there are messages for `to`.
    #[must_use]
    pub fn waits_for(&self, to: &NodeId) -> bool {
        self.queues.get(to).is_some_and(|queue| !queue.mails.is_empty())
    }

    /// The messages that wait, with their receivers. Those for one receiver are in order.
    pub fn queued(&self) -> impl Iterator<Item = (&NodeId, &Mail)> {
        self.queues.iter().flat_map(|(to, queue)| queue.mails.values().map(move |mail| (to, mail)))
    }

    /// The receivers for which [`Outbox::due`] would do something at `now`.
    pub(crate) fn due_receivers(&self, now: Time) -> Vec<NodeId> {
        let is_due = |queue: &Queue| queue.next <= now && !queue.mails.is_empty();
        self.queues.iter().filter(|(_, queue)| is_due(queue)).map(|(to, _)| *to).collect()
    }

    /// Removes and returns the messages for `to` that were sent before `cutoff`, unless one
    /// `stays`. Appends the disk changes to `on_disk`.
    pub(crate) fn give_up(
        &mut self,
        to: &NodeId,
        cutoff: WallMs,
        stays: impl Fn(&Mail) -> bool,
        on_disk: &mut Vec<OnDisk>,
    ) -> Vec<Mail> {
        let Some(queue) = self.queues.get_mut(to) else { return Vec::new() };
        let old = queue.mails.values().take_while(|mail| mail.time < cutoff);
        let mails = Vec::from_iter(old.filter(|mail| !stays(mail)).cloned());
        if mails.is_empty() {
            return mails;
        }
        for mail in &mails {
            queue.remove(mail.id);
            self.size -= mail.size();
        }
        self.set_states(&mails, State::Expired);
        on_disk.extend(mails.iter().map(|mail| deleted(key_of(QUEUED, mail.id))));
        mails
    }

    /// The bytes that wait for `to`.
    pub(crate) fn bytes_for(&self, to: &NodeId) -> usize {
        self.queues.get(to).map_or(0, |queue| queue.size)
    }

    /// Sends to `node` at once over a new link, but does not dial at once if that link ends first.
    pub(crate) fn retry_on_new_link(&mut self, now: Time, node: &NodeId) {
        if let Some(queue) = self.queues.get_mut(node) {
            queue.send_now(now);
            queue.has_new_link = true;
        }
    }

    /// Sends to `node` or dials it at once, because it may be back.
    pub(crate) fn retry(&mut self, now: Time, node: &NodeId) {
        if let Some(queue) = self.queues.get_mut(node) {
            queue.send_now(now);
        }
    }

    /// `to` has a new link, so it may have restarted with an older disk.
    pub(crate) fn expect_losses_at(&mut self, to: &NodeId) {
        // A check keeps its backoff. Otherwise a node that closes each link at once, as it does
        // with a frozen member, would be dialled without a pause.
        if !self.copies.has_check(to) {
            self.copies.check(to);
        }
        for (sent, loss) in &mut self.sent {
            if sent.to == *to && *loss == Loss::RuledOut {
                *loss = Loss::None;
            }
        }
    }

    /// The messages that `told` acknowledges, although `from` has lost or never stored them.
    pub(crate) fn in_holes(&self, from: &NodeId, told: &Progress) -> Vec<Mail> {
        if told.holes.is_empty() {
            return Vec::new();
        }

        let mut lost = Vec::from_iter(self.copies.in_holes(from, told).into_iter().cloned());
        let Some(queue) = self.queues.get(from) else { return lost };
        for (&id, mail) in queue.mails.range(..=told.marks.last) {
            if told.holes.contain(id) && told.acknowledges(mail) {
                lost.push(mail.clone());
            }
        }
        lost
    }

    fn update_states(&mut self, from: &NodeId, told: &Progress) {
        let Progress { status, marks, full, holes, .. } = told;
        let is_per_agent = !marks.behind.is_empty() || !full.is_empty();

        for (sent, loss) in &mut self.sent {
            let is_final = matches!(sent.state, State::Read | State::Expired);
            if (is_final && *loss != Loss::Probable) || sent.to != *from {
                continue;
            }
            let agent = is_per_agent.then(|| AgentTag::of(&sent.to_agent));
            let is_acknowledged = sent.id <= agent.map_or(marks.last, |agent| marks.of(agent));
            if !is_acknowledged && *loss == Loss::RuledOut {
                continue;
            }
            let was_delivered = sent.state == State::Delivered || *loss == Loss::Probable;

            *loss = match is_acknowledged {
                true if !was_delivered && holes.contain(sent.id) => Loss::Certain,
                true if holes.contain_exactly(sent.id) => Loss::Certain,
                true => Loss::RuledOut,
                false if was_delivered => Loss::Probable,
                false => Loss::None,
            };
            sent.state = match is_acknowledged {
                _ if matches!(loss, Loss::Probable | Loss::Certain) => State::Expired,
                true if told.has_read(sent.id) => State::Read,
                true => State::Delivered,
                _ if status.is_full || agent.is_some_and(|tag| full.contains(&tag)) => {
                    State::InboxFull
                }
                _ => State::Queued,
            };
        }
    }

    /// Handles a receiver's acknowledgement. Returns the disk changes. A receiver that `is_own`
    /// node has the same disk, so no copies are kept for it.
    pub(crate) fn on_progress(
        &mut self,
        now: Time,
        from: &NodeId,
        told: &Progress,
        is_own: bool,
    ) -> Vec<OnDisk> {
        let mut on_disk = Vec::new();
        self.copies.delete_finished(from, told, &mut on_disk);
        let missing = self.copies.take_missing(from, told, &mut on_disk);
        let mut have_copies_changed = !missing.is_empty();
        self.queue_again(now, from, missing);
        self.update_states(from, told);

        for mail in self.take_stored(now, from, told) {
            if is_own || told.has_read(mail.id) || told.holes.contain(mail.id) {
                on_disk.push(deleted(key_of(QUEUED, mail.id)));
            } else {
                self.copies.insert(*from, mail);
                have_copies_changed = true;
            }
        }

        if have_copies_changed {
            on_disk.extend(self.copies.row_of(from, &told.marks));
        }
        on_disk
    }

    /// Queues messages that `to` had stored, and has lost. They keep their ids, so it drops them
    /// if its status was only late.
    fn queue_again(&mut self, now: Time, to: &NodeId, mails: Vec<Mail>) {
        if mails.is_empty() {
            return;
        }

        self.set_states(&mails, State::Queued);
        let queue = self.queues.entry(*to).or_insert_with(|| Queue::new(now));
        for mail in mails {
            self.size += mail.size();
            queue.insert(mail);
        }
        queue.send_now(now);
    }

    /// Takes the messages that `told` acknowledges out of their queue, and lets the next ones go.
    fn take_stored(&mut self, now: Time, from: &NodeId, told: &Progress) -> Vec<Mail> {
        let Progress { status, marks, full, .. } = told;
        let Some(queue) = self.queues.get_mut(from) else { return Vec::new() };
        let stored = queue.take_stored(marks);
        self.size -= stored.iter().map(Mail::size).sum::<usize>();

        let was_full = core::mem::replace(&mut queue.is_full, status.is_full);
        let has_progress = was_full || !stored.is_empty() || queue.full != *full;
        queue.full.clone_from(full);
        if has_progress && !status.is_full && (queue.sendable() > 0 || queue.mails.is_empty()) {
            queue.send_now(now);
        }
        stored
    }

    /// The last 1,024 messages, oldest first, including those restored from disk at the start.
    pub fn sent(&self) -> impl Iterator<Item = &Sent> {
        self.sent.iter().map(|(sent, _)| sent)
    }
}
