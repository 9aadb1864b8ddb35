//! Lends each message of an inbox to one reader at a time, the oldest first.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;
use std::sync::Arc;

use knhk_mesh_core::mail::{Inbox, MailId};
use tokio::sync::Notify;

use super::{Desk, Desks, DirectMessage, OpenQuestions};

/// The most bytes that are copied from an inbox at a time, unless a single message is longer.
const PAGE: usize = 256 * 1_024;
/// What a message counts in a page besides its content, so that empty ones fill it too.
const MESSAGE_COST: usize = 256;

pub(super) struct Borrower {
    limit: usize,
    lent: BTreeSet<MailId>,
    /// A message that is lent to it, and that it has not fetched yet.
    ready: Option<DirectMessage>,
    /// Rings when one of its messages is removed.
    room: Arc<Notify>,
}

/// What a borrower has to do.
pub(crate) enum Next {
    Take(DirectMessage),
    /// Call [`Desks::lend`] in the node task.
    Fetch,
    WaitForTurn,
    WaitForRoom,
}

impl Desk {
    fn lend(&mut self, to: u64, message: DirectMessage, open: &mut OpenQuestions) {
        let Some(borrower) = self.borrowers.get_mut(&to) else { return };
        open.set_shown(message.id, true);
        self.free.remove(&message.id);
        self.lent.insert(message.id, to);
        borrower.lent.insert(message.id);
        borrower.ready = Some(message);
    }

    /// The question at `place` has ended. If a reader has fetched it, it takes that reader's room
    /// until it is removed. Otherwise the reader would get further messages while it is busy.
    pub(super) fn end_question(&mut self, place: MailId) {
        let borrower = self.lent.get(&place).and_then(|to| self.borrowers.get(to));
        if borrower.is_some_and(|it| it.ready.as_ref().is_none_or(|ready| ready.id != place)) {
            self.questions.remove(&place);
        } else {
            self.forget(place);
        }
    }

    /// The message at `place` has left the inbox.
    fn forget(&mut self, place: MailId) {
        self.questions.remove(&place);
        self.free.remove(&place);
        if let Some(borrower) = self.lent.remove(&place).and_then(|to| self.borrowers.get_mut(&to))
        {
            borrower.lent.remove(&place);
            borrower.ready.take_if(|ready| ready.id == place);
            borrower.room.notify_waiters();
        }
    }
}

impl Desks {
    /// Adds a reader that has up to `limit` messages at a time. Returns its number, what wakes it
    /// when it is its turn, and what wakes it when it has room.
    pub(crate) fn add_borrower(
        &mut self,
        agent: &str,
        limit: usize,
    ) -> (u64, Arc<Notify>, Arc<Notify>) {
        self.begin_reading(agent);
        self.last_borrower += 1;
        let (number, room) = (self.last_borrower, Arc::<Notify>::default());
        let borrower = Borrower { limit, lent: BTreeSet::new(), ready: None, room: room.clone() };
        let desk = self.desk(agent);
        desk.borrowers.insert(number, borrower);
        (number, Arc::clone(&desk.turn), room)
    }

    /// What the borrower has not removed is free for the others.
    pub(crate) fn remove_borrower(&mut self, agent: &str, number: u64) {
        let Some(desk) = self.desks.get_mut(agent) else { return };
        for place in desk.borrowers.remove(&number).into_iter().flat_map(|it| it.lent) {
            desk.lent.remove(&place);
            desk.free.insert(place);
            self.open.set_shown(place, false);
        }
        self.pass_turn(agent);
        self.end_reading(agent);
    }

    /// Wakes the next borrower if there may be something for it.
    pub(crate) fn pass_turn(&self, agent: &str) {
        let may_have_more = |desk: &&Desk| !desk.has_no_more || !desk.free.is_empty();
        self.desks.get(agent).filter(may_have_more).inspect(|desk| desk.turn.notify_one());
    }

    /// How many messages a borrower has.
    pub(crate) fn borrowed(&self, agent: &str, number: u64) -> usize {
        let borrower = self.desks.get(agent).and_then(|desk| desk.borrowers.get(&number));
        borrower.map_or(0, |borrower| borrower.lent.len())
    }

    pub(crate) fn next(&mut self, agent: &str, number: u64) -> Next {
        let Some(desk) = self.desks.get_mut(agent) else { return Next::WaitForRoom };
        let Some(borrower) = desk.borrowers.get_mut(&number) else { return Next::WaitForRoom };
        if let Some(message) = borrower.ready.take() {
            return Next::Take(message);
        }
        if borrower.lent.len() >= borrower.limit {
            return Next::WaitForRoom;
        }
        if !desk.has_no_more {
            return Next::Fetch;
        }
        let Some(first) = desk.free.first() else { return Next::WaitForTurn };
        let Some(question) = self.open.message(*first).cloned() else { return Next::Fetch };
        desk.lend(number, question, &mut self.open);
        self.next(agent, number)
    }

    /// Lends the oldest message that is not lent, if the borrower still has room.
    pub(crate) fn lend(&mut self, agent: &str, number: u64, inbox: &Inbox) {
        let Some(desk) = self.desks.get_mut(agent) else { return };
        let has_room = |it: &Borrower| it.ready.is_none() && it.lent.len() < it.limit;
        if !desk.borrowers.get(&number).is_some_and(has_room) {
            return;
        }
        let mut free = None;
        while free.is_none()
            && let Some(&place) = desk.free.first()
        {
            let stored = || inbox.get(place).map(|received| DirectMessage::copy(place, received));
            free = self.open.message(place).cloned().or_else(stored);
            if free.is_none() {
                // The inbox has removed it to make room.
                desk.free.remove(&place);
            }
        }
        let mut stored = inbox.unread_after(agent, desk.lent_up_to).peekable();
        let older = stored.next_if(|(place, _)| free.as_ref().is_none_or(|it| *place < it.id));
        desk.has_no_more = stored.peek().is_none();
        desk.lent_up_to = older.map(|(place, _)| place).or(desk.lent_up_to);
        if let Some(message) = older.map(|(place, it)| DirectMessage::copy(place, it)).or(free) {
            desk.lend(number, message, &mut self.open);
        }
    }

    /// A message for `agent` was stored.
    pub(in crate::node_task) fn arrived(&mut self, agent: &str) {
        if let Some(desk) = self.desks.get_mut(agent) {
            desk.has_no_more = false;
            desk.ring();
        }
    }

    /// The messages at these places leave the inbox. Questions can still be answered.
    pub(crate) fn remove(&mut self, agent: &str, places: &RangeInclusive<MailId>) {
        let Some(desk) = self.desks.get_mut(agent) else { return };
        let lent = desk.lent.range(places.clone()).map(|(place, _)| place);
        for place in Vec::from_iter(lent.chain(desk.free.range(places.clone())).copied()) {
            desk.forget(place);
            self.open.set_shown(place, true);
        }
    }

    pub(crate) fn has_unread(&self, agent: &str, inbox: &Inbox) -> bool {
        inbox.count(agent) + self.questions_for(agent) > 0
    }

    fn questions_for(&self, agent: &str) -> usize {
        self.desks.get(agent).map_or(0, |desk| desk.questions.len())
    }

    /// The oldest messages and questions for `agent`, lent or not, and the number of the others.
    pub(crate) fn page(&mut self, agent: &str, inbox: &Inbox) -> (Vec<DirectMessage>, usize) {
        let places = self.desks.get(agent).into_iter().flat_map(|desk| &desk.questions);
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
