//! Lends each message of an inbox to one reader at a time, the oldest first.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;
use std::sync::Arc;

use knhk_mesh_core::mail::{Inbox, MailId};
use tokio::sync::Notify;

use super::{AgentInbox, DirectMessage, InboxTable, OpenQuestions};

/// The most bytes that are copied from an inbox at a time, unless a single message is longer.
const PAGE: usize = 256 * 1_024;
/// What a message counts in a page besides its content, so that empty ones fill it too.
const MESSAGE_COST: usize = 256;

pub(super) struct Consumer {
    limit: usize,
    lent: BTreeSet<MailId>,
    /// A message that is lent to it, and that it has not fetched yet.
    ready: Option<DirectMessage>,
    /// Rings when one of its messages is removed.
    room: Arc<Notify>,
}

/// What a consumer has to do.
pub(crate) enum Next {
    Take(DirectMessage),
    /// Call [`InboxTable::lend`] in the node task.
    Fetch,
    WaitForTurn,
    WaitForRoom,
}

impl AgentInbox {
    fn lend(&mut self, to: u64, message: DirectMessage, open: &mut OpenQuestions) {
        let Some(consumer) = self.consumers.get_mut(&to) else { return };
        open.set_shown(message.id, true);
        self.free.remove(&message.id);
        self.lent.insert(message.id, to);
        consumer.lent.insert(message.id);
        consumer.ready = Some(message);
    }

    /// The question at `place` has ended. If a reader has fetched it, it takes that reader's room
    /// until it is removed. Otherwise the reader would get further messages while it is busy.
    pub(super) fn end_question(&mut self, place: MailId) {
        let consumer = self.lent.get(&place).and_then(|to| self.consumers.get(to));
        if consumer.is_some_and(|it| it.ready.as_ref().is_none_or(|ready| ready.id != place)) {
            self.questions.remove(&place);
        } else {
            self.forget(place);
        }
    }

    /// The message at `place` has left the inbox.
    fn forget(&mut self, place: MailId) {
        self.questions.remove(&place);
        self.free.remove(&place);
        if let Some(consumer) = self.lent.remove(&place).and_then(|to| self.consumers.get_mut(&to))
        {
            consumer.lent.remove(&place);
            consumer.ready.take_if(|ready| ready.id == place);
            consumer.room.notify_waiters();
        }
    }
}

impl InboxTable {
    /// Adds a reader that has up to `limit` messages at a time. Returns its number, what wakes it
    /// when it is its turn, and what wakes it when it has room.
    pub(crate) fn add_consumer(
        &mut self,
        agent: &str,
        limit: usize,
    ) -> (u64, Arc<Notify>, Arc<Notify>) {
        self.begin_reading(agent);
        self.last_consumer += 1;
        let (number, room) = (self.last_consumer, Arc::<Notify>::default());
        let consumer = Consumer { limit, lent: BTreeSet::new(), ready: None, room: room.clone() };
        let entry = self.entry(agent);
        entry.consumers.insert(number, consumer);
        (number, Arc::clone(&entry.turn), room)
    }

    /// What the consumer has not removed is free for the others.
    pub(crate) fn remove_consumer(&mut self, agent: &str, number: u64) {
        let Some(entry) = self.by_agent.get_mut(agent) else { return };
        for place in entry.consumers.remove(&number).into_iter().flat_map(|it| it.lent) {
            entry.lent.remove(&place);
            entry.free.insert(place);
            self.open.set_shown(place, false);
        }
        self.pass_turn(agent);
        self.end_reading(agent);
    }

    /// Wakes the next consumer if there may be something for it.
    pub(crate) fn pass_turn(&self, agent: &str) {
        let may_have_more = |entry: &&AgentInbox| !entry.has_no_more || !entry.free.is_empty();
        self.by_agent.get(agent).filter(may_have_more).inspect(|entry| entry.turn.notify_one());
    }

    /// How many messages a consumer has.
    pub(crate) fn borrowed(&self, agent: &str, number: u64) -> usize {
        let consumer = self.by_agent.get(agent).and_then(|entry| entry.consumers.get(&number));
        consumer.map_or(0, |consumer| consumer.lent.len())
    }

    pub(crate) fn next(&mut self, agent: &str, number: u64) -> Next {
        let Some(entry) = self.by_agent.get_mut(agent) else { return Next::WaitForRoom };
        let Some(consumer) = entry.consumers.get_mut(&number) else { return Next::WaitForRoom };
        if let Some(message) = consumer.ready.take() {
            return Next::Take(message);
        }
        if consumer.lent.len() >= consumer.limit {
            return Next::WaitForRoom;
        }
        if !entry.has_no_more {
            return Next::Fetch;
        }
        let Some(first) = entry.free.first() else { return Next::WaitForTurn };
        let Some(question) = self.open.message(*first).cloned() else { return Next::Fetch };
        entry.lend(number, question, &mut self.open);
        self.next(agent, number)
    }

    /// Lends the oldest message that is not lent, if the consumer still has room.
    pub(crate) fn lend(&mut self, agent: &str, number: u64, inbox: &Inbox) {
        let Some(entry) = self.by_agent.get_mut(agent) else { return };
        let has_room = |it: &Consumer| it.ready.is_none() && it.lent.len() < it.limit;
        if !entry.consumers.get(&number).is_some_and(has_room) {
            return;
        }
        let mut free = None;
        while free.is_none()
            && let Some(&place) = entry.free.first()
        {
            let stored = || inbox.get(place).map(|received| DirectMessage::copy(place, received));
            free = self.open.message(place).cloned().or_else(stored);
            if free.is_none() {
                // The inbox has removed it to make room.
                entry.free.remove(&place);
            }
        }
        let mut stored = inbox.unread_after(agent, entry.lent_up_to).peekable();
        let older = stored.next_if(|(place, _)| free.as_ref().is_none_or(|it| *place < it.id));
        entry.has_no_more = stored.peek().is_none();
        entry.lent_up_to = older.map(|(place, _)| place).or(entry.lent_up_to);
        if let Some(message) = older.map(|(place, it)| DirectMessage::copy(place, it)).or(free) {
            entry.lend(number, message, &mut self.open);
        }
    }

    /// A message for `agent` was stored.
    pub(in crate::node_task) fn arrived(&mut self, agent: &str) {
        if let Some(entry) = self.by_agent.get_mut(agent) {
            entry.has_no_more = false;
            entry.wake_readers();
        }
    }

    /// The messages at these places leave the inbox. Questions can still be answered.
    pub(crate) fn remove(&mut self, agent: &str, places: &RangeInclusive<MailId>) {
        let Some(entry) = self.by_agent.get_mut(agent) else { return };
        let lent = entry.lent.range(places.clone()).map(|(place, _)| place);
        for place in Vec::from_iter(lent.chain(entry.free.range(places.clone())).copied()) {
            entry.forget(place);
            self.open.set_shown(place, true);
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
        let places = self.by_agent.get(agent).into_iter().flat_map(|entry| &entry.questions);
        let mut questions = places.filter_map(|place| self.open.message(*place)).peekable();
        let mut stored = inbox.unread(agent).peekable();
        let (mut page, mut len) = (Vec::new(), 0);
        while len < PAGE {
            let question = questions.peek().map(|question| question.id);
            let older = stored.next_if(|(place, _)| question.is_none_or(|other| *place < other));
            let older = older.map(|(place, received)| DirectMessage::copy(place, received));
            let Some(message) = older.or_else(|| questions.next().cloned()) else { break };
            len += MESSAGE_COST + message.payload.len();
            page.push(message);
        }
        page.iter().for_each(|message| self.open.set_shown(message.id, true));
        let left = inbox.count(agent) + self.questions_for(agent) - page.len();
        (page, left)
    }
}
