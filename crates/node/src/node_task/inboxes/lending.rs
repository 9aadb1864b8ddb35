//! Lends each message of an inbox to one consumer at a time, the oldest first. A message returns to
//! the inbox if its consumer is dropped before removing it.

use std::collections::{BTreeSet, VecDeque};
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use knhk_mesh_core::mail::{Inbox, MailId};
use tokio::sync::Notify;
use tokio::time::Instant;

use super::{AgentInbox, DirectMessage, InboxTable, OpenQuestions};

/// The most bytes that are copied from an inbox at a time, unless a single message is longer.
const PAGE_BYTES: usize = 256 * 1_024;
/// Added to the size of each message in a page, so that empty messages fill a page too.
const MESSAGE_OVERHEAD: usize = 256;

/// After so many failures, a consumer with `max_deliveries` gets a message alone.
const SHARED_DELIVERIES: u32 = 2;
/// After a consumer has failed, the others with `max_deliveries` get no failed message for so long.
/// A program that ends closes its readers one after another. A message that went from each to the
/// next would use up its deliveries, although none of them has begun with it.
const REDELIVERY_DELAY: Duration = Duration::from_millis(500);

/// The state behind a `Consumer`.
pub(super) struct Consumer {
    /// The most messages that it holds at a time.
    limit: usize,
    /// How many more it may hold while it is the only consumer of its inbox.
    prefetch: usize,
    /// It refuses a message that has failed so often.
    max_deliveries: u32,
    /// Whether its end counts as a failure of the messages at which it works.
    counts_failures: bool,
    /// Its reader is about to end, and gets no further message.
    is_ending: bool,
    /// When another consumer of its inbox has last ended with a failure.
    other_failed_at: Option<Instant>,
    lent: BTreeSet<MailId>,
    /// The messages that are lent to it, and that it has not fetched yet.
    ready: VecDeque<DirectMessage>,
    /// Notified when one of its messages is removed.
    freed: Arc<Notify>,
}

impl Consumer {
    fn give_up(&mut self, id: MailId) {
        self.lent.remove(&id);
        self.ready.retain(|ready| ready.id != id);
        self.freed.notify_waiters();
    }

    const fn has_max_deliveries(&self) -> bool {
        self.max_deliveries < u32::MAX
    }

    /// Whether it may get a message with so many failures only while no other one is lent. A
    /// program that ends fails all its messages, and only a delivery alone shows the cause.
    fn isolates(&self, failures: u32) -> bool {
        let shared = SHARED_DELIVERIES.min(self.max_deliveries.saturating_sub(1)).max(1);
        self.has_max_deliveries() && (shared..self.max_deliveries).contains(&failures)
    }

    /// The messages at which its reader works. It has not begun with prefetched ones.
    fn current(&self) -> impl Iterator<Item = MailId> {
        let is_fetched = |id: &MailId| self.ready.iter().all(|ready| ready.id != *id);
        self.lent.iter().copied().take(self.limit).filter(is_fetched)
    }
}

/// The next step for a consumer.
pub enum Next {
    /// This message is lent to it.
    Take(DirectMessage),
    /// Call `InboxTable::lend` in the node task.
    Fetch,
    /// There is no free message.
    WaitForTurn,
    /// The consumer is at its limit, or waits for an isolated message.
    WaitForCapacity,
    /// The next message has failed, and the consumer may be about to end too.
    WaitUntil(Instant),
}

impl AgentInbox {
    fn has_capacity(&self, number: u64) -> bool {
        self.consumers.get(&number).is_some_and(|consumer| {
            let prefetch = if self.consumers.len() == 1 { consumer.prefetch } else { 0 };
            !consumer.is_ending && consumer.lent.len() < consumer.limit.saturating_add(prefetch)
        })
    }

    fn lend(&mut self, to: u64, message: DirectMessage, open: &mut OpenQuestions) {
        let Some(consumer) = self.consumers.get_mut(&to) else { return };
        open.set_shown(message.id, true);
        self.free.remove(&message.id);
        self.lent.insert(message.id, to);
        consumer.lent.insert(message.id);
        consumer.ready.push_back(message);
    }

    /// Ends the question `id`. If a consumer has fetched it, it counts against that consumer's
    /// limit until it is removed. Otherwise the consumer would get further messages while it is
    /// busy.
    pub(super) fn end_question(&mut self, id: MailId) {
        let consumer = self.lent.get(&id).and_then(|to| self.consumers.get(to));
        if consumer.is_some_and(|holder| holder.ready.iter().all(|ready| ready.id != id)) {
            self.questions.remove(&id);
        } else {
            self.forget(id);
        }
    }

    /// Forgets the message `id`, which has left the inbox.
    fn forget(&mut self, id: MailId) {
        self.questions.remove(&id);
        self.free.remove(&id);
        self.refused.remove(&id);
        if let Some(consumer) = self.lent.remove(&id).and_then(|to| self.consumers.get_mut(&to)) {
            consumer.give_up(id);
        }
        self.wake_held_back();
    }

    /// Lets the consumers that wait for an isolated message look again.
    fn wake_held_back(&mut self) {
        if std::mem::take(&mut self.has_held_back) {
            for consumer in self.consumers.values() {
                consumer.freed.notify_waiters();
            }
        }
    }

    fn may_have_more(&self) -> bool {
        !self.has_no_more || !self.free.is_empty()
    }
}

impl InboxTable {
    /// Whether a consumer has to wait, because a message is lent alone or is about to be.
    fn is_held_back(&self, agent: &str, number: u64) -> bool {
        let Some(entry) = self.by_agent.get(agent) else { return false };
        let Some(consumer) = entry.consumers.get(&number) else { return false };
        if !consumer.has_max_deliveries() {
            return false;
        }
        if entry.lent_alone.is_some_and(|id| entry.lent.contains_key(&id)) {
            return true;
        }

        let is_busy = |other: &Consumer| other.has_max_deliveries() && !other.lent.is_empty();
        let next = entry.free.first();
        next.is_some_and(|id| consumer.isolates(self.failures_of(*id)))
            && entry.consumers.values().any(is_busy)
    }

    /// The end of [`REDELIVERY_DELAY`], if a consumer has to wait for it.
    fn delayed_until(&self, agent: &str, number: u64) -> Option<Instant> {
        let entry = self.by_agent.get(agent)?;
        let consumer = entry.consumers.get(&number)?;
        let end = consumer.other_failed_at? + REDELIVERY_DELAY;
        let has_failed = self.failures_of(*entry.free.first()?) > 0;
        (consumer.has_max_deliveries() && has_failed && Instant::now() < end).then_some(end)
    }

    /// Lends `message`, and notes whether it has to stay alone.
    fn lend_to(&mut self, agent: &str, number: u64, message: DirectMessage) {
        let failures = self.failures_of(message.id);
        let Some(entry) = self.by_agent.get_mut(agent) else { return };
        if entry.consumers.get(&number).is_some_and(|consumer| consumer.isolates(failures)) {
            entry.lent_alone = Some(message.id);
        }
        entry.lend(number, message, &mut self.open);
    }

    /// Adds a consumer that holds up to `limit` messages at a time. Returns its number, the
    /// notifier for new messages, and the notifier for the removal of one of its own.
    pub fn add_consumer(&mut self, agent: &str, limit: usize) -> (u64, Arc<Notify>, Arc<Notify>) {
        self.begin_reading(agent);
        self.last_consumer += 1;
        let (number, freed) = (self.last_consumer, Arc::<Notify>::default());
        let consumer = Consumer {
            limit,
            prefetch: 0,
            max_deliveries: u32::MAX,
            counts_failures: true,
            is_ending: false,
            other_failed_at: None,
            lent: BTreeSet::new(),
            ready: VecDeque::new(),
            freed: freed.clone(),
        };

        let entry = self.entry(agent);
        entry.free.append(&mut entry.refused);
        entry.consumers.insert(number, consumer);
        (number, Arc::clone(&entry.turn), freed)
    }

    /// Sets how many messages the consumer `number` of `agent` may borrow ahead.
    pub fn set_prefetch(&mut self, agent: &str, number: u64, prefetch: usize) {
        if let Some(consumer) = self.entry(agent).consumers.get_mut(&number) {
            consumer.prefetch = prefetch;
        }
    }

    /// Makes that consumer refuse a message that has failed `count` times.
    pub fn set_max_deliveries(&mut self, agent: &str, number: u64, count: u32) {
        if let Some(consumer) = self.entry(agent).consumers.get_mut(&number) {
            consumer.max_deliveries = count;
        }
    }

    /// Makes the end of that consumer no failure of its messages.
    pub fn ignore_failures(&mut self, agent: &str, number: u64) {
        if let Some(consumer) = self.entry(agent).consumers.get_mut(&number) {
            consumer.counts_failures = false;
        }
    }

    /// Notes that the reader of the message `id` will begin with no further one.
    pub fn note_last(&mut self, agent: &str, id: MailId) {
        let Some(entry) = self.by_agent.get_mut(agent) else { return };
        if let Some(consumer) = entry.lent.get(&id).and_then(|to| entry.consumers.get_mut(to)) {
            consumer.is_ending = true;
            consumer.counts_failures = false;
        }
    }

    /// Moves the message `id` to this consumer, if another one holds it.
    pub fn take_over(&mut self, agent: &str, number: u64, id: MailId) {
        let entry = self.entry(agent);
        let Some(holder) = entry.lent.get_mut(&id) else { return };
        if let Some(former) = entry.consumers.get_mut(&std::mem::replace(holder, number)) {
            former.give_up(id);
            // Its reader has not begun with the others.
            former.counts_failures = false;
        }
        entry.consumers.entry(number).and_modify(|consumer| _ = consumer.lent.insert(id));
    }

    /// Removes a consumer, and frees its messages for the others.
    pub fn remove_consumer(&mut self, agent: &str, number: u64) {
        let Some(entry) = self.by_agent.get_mut(agent) else { return };
        let mut failed = Vec::new();
        if let Some(consumer) = entry.consumers.remove(&number) {
            if consumer.counts_failures {
                failed.extend(consumer.current());
            }
            for id in consumer.lent {
                entry.lent.remove(&id);
                entry.free.insert(id);
                self.open.set_shown(id, false);
            }
        }
        if !failed.is_empty() {
            for other in entry.consumers.values_mut() {
                other.other_failed_at = Some(Instant::now());
            }
        }
        entry.wake_held_back();

        for id in failed {
            self.note_failure(agent, id);
        }
        self.pass_turn(agent);
        self.end_reading(agent);
    }

    /// Wakes the next consumer if there may be something for it.
    pub fn pass_turn(&self, agent: &str) {
        if let Some(entry) = self.by_agent.get(agent).filter(|entry| entry.may_have_more()) {
            entry.turn.notify_one();
        }
    }

    /// How many messages a consumer holds.
    pub fn borrowed(&self, agent: &str, number: u64) -> usize {
        let consumer = self.by_agent.get(agent).and_then(|entry| entry.consumers.get(&number));
        consumer.map_or(0, |consumer| consumer.lent.len())
    }

    /// The next step for the consumer `number` of `agent`.
    pub fn next(&mut self, agent: &str, number: u64) -> Next {
        let is_held_back = self.is_held_back(agent, number);
        let delayed_until = self.delayed_until(agent, number);
        let Some(entry) = self.by_agent.get_mut(agent) else { return Next::WaitForCapacity };
        let Some(consumer) = entry.consumers.get_mut(&number) else { return Next::WaitForCapacity };
        if let Some(message) = consumer.ready.pop_front() {
            let id = message.id;
            let failures = self.failures.get(&id).map_or(0, |failures| failures.count);
            if failures < consumer.max_deliveries {
                return Next::Take(message);
            }

            // The node task returns it in the turn of that fetch.
            consumer.give_up(id);
            entry.lent.remove(&id);
            entry.wake_held_back();
            entry.refused.insert(id);
            self.refused.push((id, failures));
            return Next::Fetch;
        }
        if !entry.has_capacity(number) {
            return Next::WaitForCapacity;
        }
        if is_held_back && entry.may_have_more() {
            // This is no idle time. A consumer without `max_deliveries` may take the turn.
            entry.has_held_back = true;
            entry.turn.notify_one();
            return Next::WaitForCapacity;
        }
        if let Some(end) = delayed_until {
            // A consumer that has begun since may take the turn.
            entry.turn.notify_one();
            return Next::WaitUntil(end);
        }
        if !entry.has_no_more {
            return Next::Fetch;
        }
        let Some(first) = entry.free.first() else { return Next::WaitForTurn };
        let Some(question) = self.open.message(*first).cloned() else { return Next::Fetch };
        self.lend_to(agent, number, question);
        self.next(agent, number)
    }

    /// Lends the oldest free message to the consumer, if that is still below its limit. One with
    /// prefetch gets up to a page of messages.
    pub(crate) fn lend(&mut self, agent: &str, number: u64, inbox: &Inbox) {
        let consumer = self.by_agent.get(agent).and_then(|entry| entry.consumers.get(&number));
        let Some(consumer) = consumer.filter(|consumer| consumer.ready.is_empty()) else { return };
        let mut left = if consumer.prefetch > 0 { PAGE_BYTES } else { 1 };
        while left > 0
            && let Some(len) = self.lend_one(agent, number, inbox)
        {
            left = left.saturating_sub(MESSAGE_OVERHEAD + len);
        }
    }

    /// Returns the length of the message that was lent.
    fn lend_one(&mut self, agent: &str, number: u64, inbox: &Inbox) -> Option<usize> {
        if self.is_held_back(agent, number) || self.delayed_until(agent, number).is_some() {
            return None;
        }
        let entry = self.by_agent.get_mut(agent).filter(|entry| entry.has_capacity(number))?;
        let mut free = None;
        while free.is_none()
            && let Some(&id) = entry.free.first()
        {
            let stored = || inbox.get(id).map(|received| DirectMessage::copy(id, received));
            free = self.open.message(id).cloned().or_else(stored);
            if free.is_none() {
                // The inbox has evicted or returned it.
                entry.free.remove(&id);
                self.failures.remove(&id);
            }
        }
        let mut stored = inbox.unread_after(agent, entry.lent_up_to).peekable();
        let older = stored.next_if(|(id, _)| free.as_ref().is_none_or(|free| *id < free.id));
        entry.has_no_more = stored.peek().is_none();
        entry.lent_up_to = older.map(|(id, _)| id).or(entry.lent_up_to);
        let message = older.map(|(id, received)| DirectMessage::copy(id, received)).or(free)?;
        let len = message.payload.len();
        self.lend_to(agent, number, message);
        Some(len)
    }

    /// Wakes the readers of `agent`, for which a message was stored.
    pub(in crate::node_task) fn arrived(&mut self, agent: &str) {
        if let Some(entry) = self.by_agent.get_mut(agent) {
            entry.has_no_more = false;
            entry.wake_readers();
        }
    }

    /// Forgets these messages, which leave the inbox. Questions among them can still be answered.
    pub fn remove(&mut self, agent: &str, ids: &RangeInclusive<MailId>) {
        let Some(entry) = self.by_agent.get_mut(agent) else { return };
        let lent = entry.lent.range(ids.clone()).map(|(id, _)| id);
        let others = entry.free.range(ids.clone()).chain(entry.refused.range(ids.clone()));
        let removed: Vec<MailId> = lent.chain(others).copied().collect();
        for id in removed {
            entry.forget(id);
            self.failures.remove(&id);
            self.open.set_shown(id, true);
        }
    }

    pub(crate) fn has_unread(&self, agent: &str, inbox: &Inbox) -> bool {
        inbox.count(agent) + self.questions_for(agent) > 0
    }

    fn questions_for(&self, agent: &str) -> usize {
        self.by_agent.get(agent).map_or(0, |entry| entry.questions.len())
    }

    /// The oldest messages and questions for `agent`, lent or not, and the number of the others.
    pub(crate) fn page(&mut self, agent: &str, inbox: &Inbox) -> (Vec<DirectMessage>, usize) {
        let ids = self.by_agent.get(agent).into_iter().flat_map(|entry| &entry.questions);
        let mut questions = ids.filter_map(|id| self.open.message(*id)).peekable();
        let mut stored = inbox.unread(agent).peekable();
        let (mut page, mut len) = (Vec::new(), 0);
        while len < PAGE_BYTES {
            let question = questions.peek().map(|question| question.id);
            let older = stored.next_if(|(id, _)| question.is_none_or(|other| *id < other));
            let older = older.map(|(id, received)| DirectMessage::copy(id, received));
            let Some(message) = older.or_else(|| questions.next().cloned()) else { break };
            len += MESSAGE_OVERHEAD + message.payload.len();
            page.push(message);
        }
        page.iter().for_each(|message| self.open.set_shown(message.id, true));
        let left = inbox.count(agent) + self.questions_for(agent) - page.len();
        (page, left)
    }
}
