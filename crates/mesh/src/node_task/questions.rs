//! Carries questions and their answers over the links, as requests that the node task answers
//! itself (ADR 0066).
//!
//! ```text
//!   ask ─► node task ─► link ─► node task ─► post ─► reader ─► reply ─► node task ─► link ─► ...
//! ```
//!
//! Nothing is repeated: a question lives on one link, and fails at both ends when that ends. So
//! nothing may be dropped on the way either. All of it takes the bulk lane, which keeps the order
//! and leaves the control lane to heartbeats and Raft, and uses half of the rate that peers allow.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use knhk_mesh_core::config::is_name;
use knhk_mesh_core::crdt::op::MAX_VALUE;
use knhk_mesh_core::identity::NodeId;
use knhk_mesh_core::mail::MailId;
use knhk_mesh_core::messages::{Call, Lane, Message};
use knhk_mesh_core::node::Phase;
use knhk_mesh_core::time::WallMs;
use tokio::sync::oneshot;
use tokio::time::Instant;

use super::TaskContext;
use super::inboxes::{Asker, DirectMessage, Ending, ReplyError};
use super::spans::Step;
use crate::dropped::Dropped;
use crate::protocol::{Answer, ForPost, Question, Request, Unanswerable, encode};

/// The longest wait for an answer: as long as a message waits for its receiver.
pub(crate) const LONGEST_WAIT: Duration = Duration::from_secs(7 * 24 * 3_600);
/// The most questions of this node that wait for answers.
const MAX_ASKED: usize = 65_536;
/// How far a node sends ahead of its rate. A peer allows the same time at twice the rate.
const BURST: Duration = Duration::from_secs(8);
/// The longest that a question or an answer waits for its link.
const MOST_DELAY: Duration = Duration::from_secs(5);
/// The pause while a link is dialled or its lane is full.
const PAUSE: Duration = Duration::from_millis(10);
/// How often the links with open questions are checked. One that is silent twice is lost.
const WATCH_EVERY: Duration = Duration::from_millis(250);
const NEW_LINK: Duration = Duration::from_secs(2);

pub(crate) type Answered = Result<Bytes, Unanswerable>;

/// The part that only the node task uses.
#[derive(Default)]
pub(crate) struct Questions {
    /// The questions of this node, by their receivers and ids.
    asked: BTreeMap<Asker, oneshot::Sender<Answered>>,
    /// The requests that arrived in this turn of the node task.
    arrived: VecDeque<(NodeId, Call)>,
    /// Until when the rate for each node is used up.
    paid_at: BTreeMap<NodeId, Instant>,
    silent: BTreeSet<NodeId>,
    watch_at: Option<Instant>,
    /// The last stored message of which the readers were told.
    pub(super) told_of: MailId,
    pub(super) next_due: Option<Instant>,
}

impl Questions {
    /// Takes a request or an answer if it concerns questions.
    pub(super) fn receive(&mut self, from: NodeId, call: &Call) -> bool {
        if !call.is_answer {
            let is_mine = Request::is_for_post(&call.body);
            self.arrived.extend(is_mine.then(|| (from, call.clone())));
            return is_mine;
        }
        let Some(asker) = self.asked.remove(&(from, call.id)) else { return false };
        // The asker may have stopped waiting.
        let _ = asker.send(match postcard::from_bytes(&call.body) {
            Ok(Answer::Reply(Ok(answer))) if answer.len() <= MAX_VALUE => Ok(answer.into()),
            Ok(Answer::Reply(Err(why))) => Err(why),
            _ => Err(Unanswerable::NodeOutdated),
        });
        true
    }
}

/// A question or an answer on its way to the link.
pub(crate) struct Outgoing {
    body: Bytes,
    /// Its turn, once it has paid for one.
    turn: Option<Instant>,
    made: Instant,
}

impl Outgoing {
    pub(crate) fn question(question: Question) -> Self {
        Outgoing::new(encode(&Request::Post(ForPost::Question(question))))
    }

    pub(crate) fn answer(payload: Vec<u8>) -> Self {
        Outgoing::new(encode(&Answer::Reply(Ok(payload))))
    }

    fn new(body: Vec<u8>) -> Self {
        Outgoing { body: body.into(), turn: None, made: Instant::now() }
    }

    pub(crate) fn age(&self) -> Duration {
        self.made.elapsed()
    }
}

/// What became of a try to send something.
pub(crate) enum Tried<T> {
    Sent(T),
    /// It has to be tried again at this time.
    Later(Instant, Outgoing),
}

impl TaskContext<'_> {
    /// Dials `node` for a question that waits for the link.
    pub(super) fn dial_for<T>(&mut self, node: NodeId, question: Outgoing) -> Tried<T> {
        let now = Instant::now();
        if self.effects.requests.begin_dial(node, now) {
            self.effects.wanted.push((node, true));
        }
        Tried::Later(now + PAUSE, question)
    }

    /// Sends a question to a node with a link, or to this one. Returns the id of its request.
    pub(super) fn send_question(
        &mut self,
        to: NodeId,
        question: Outgoing,
    ) -> Result<Tried<(u64, oneshot::Receiver<Answered>)>, Unanswerable> {
        if self.effects.questions.asked.len() >= MAX_ASKED {
            return Err(Unanswerable::Full);
        }
        let id = self.effects.requests.next_id();
        if let Tried::Later(at, it) = self.try_send((to, id), false, question)? {
            return Ok(Tried::Later(at, it));
        }
        let (answer, answered) = oneshot::channel();
        self.effects.questions.asked.insert((to, id), answer);
        self.watch_link(&to);
        Ok(Tried::Sent((id, answered)))
    }

    /// Sends the answer of `agent` to the question at `place`.
    pub(super) fn send_answer(
        &mut self,
        agent: &str,
        place: MailId,
        answer: Outgoing,
    ) -> Result<Tried<()>, ReplyError> {
        let asker = self.effects.inboxes.lock().asker(agent, place)?;
        let tried = self.try_send(asker, true, answer).map_err(|_| ReplyError::Busy)?;
        if matches!(tried, Tried::Sent(())) {
            self.effects.inboxes.lock().end(place, Ending::Answered);
        }
        Ok(tried)
    }

    fn try_send(
        &mut self,
        (to, id): Asker,
        is_answer: bool,
        mut outgoing: Outgoing,
    ) -> Result<Tried<()>, Unanswerable> {
        let now = Instant::now();
        let paid_at = self.effects.questions.paid_at.get(&to);
        let delay = paid_at.map_or(Duration::ZERO, |at| (*at - now).saturating_sub(BURST));
        if outgoing.turn.map_or(delay, |turn| now - turn) > MOST_DELAY {
            return Err(Unanswerable::Full);
        }
        let turn = *outgoing.turn.get_or_insert_with(|| {
            self.pay(to, outgoing.body.len());
            now + delay
        });
        if turn > now {
            return Ok(Tried::Later(turn, outgoing));
        }
        let call = Call { id, is_answer, body: outgoing.body.clone() };
        let is_sent = self.put(to, Lane::Bulk, call);
        Ok(if is_sent { Tried::Sent(()) } else { Tried::Later(now + PAUSE, outgoing) })
    }

    fn pay(&mut self, to: NodeId, len: usize) {
        if to != self.node.id() {
            let now = Instant::now();
            let paid_at = self.effects.questions.paid_at.entry(to).or_insert(now);
            *paid_at = now.max(*paid_at) + 2 * self.node.price_of_call(len);
            self.effects.questions.watch_at.get_or_insert(now + WATCH_EVERY);
        }
    }

    /// Returns whether the link has taken the call.
    fn put(&mut self, to: NodeId, lane: Lane, call: Call) -> bool {
        if to == self.node.id() {
            self.effects.questions.receive(to, &call);
            return true;
        }
        self.node.count_call(self.now, call.body.len());
        let message = Message::Call(call);
        let send = |peer| self.effects.links.send(peer, lane, message.encode()).is_ok();
        let is_sent = self.node.peer(&to).is_some_and(send);
        self.effects.observe(|observer| observer.sent(usize::from(is_sent), lane, &message));
        is_sent
    }

    /// Sends a few bytes that cannot wait.
    fn tell(&mut self, (to, id): Asker, is_answer: bool, body: Vec<u8>) {
        // A peer that asks too fast must not make this node's questions to it wait for ever.
        let paid_at = self.effects.questions.paid_at.get(&to);
        if paid_at.is_none_or(|at| *at < Instant::now() + BURST) {
            self.pay(to, body.len());
        }
        let call = Call { id, is_answer, body: body.into() };
        if !self.put(to, Lane::Bulk, call.clone()) {
            self.put(to, Lane::Control, call);
        }
    }

    fn refuse(&mut self, asker: Asker, why: Unanswerable) {
        self.tell(asker, true, encode(&Answer::Reply(Err(why))));
    }

    /// Does what has become due since the last turn of the node task.
    pub(super) fn serve_inboxes(&mut self) {
        self.trace_arrivals();
        let now = Instant::now();
        let (withdrawn, failed) = {
            let mut inboxes = self.effects.inboxes.lock();
            for (place, stored) in self.node.inbox().arrived_after(self.effects.questions.told_of) {
                inboxes.arrived(&stored.mail.to_agent);
                self.effects.questions.told_of = place;
            }
            (inboxes.take_withdrawn(), inboxes.check(now))
        };
        for asker in withdrawn {
            if self.effects.questions.asked.remove(&asker).is_some() {
                self.tell(asker, false, encode(&Request::Post(ForPost::Withdraw(asker.1))));
            }
        }
        failed.into_iter().for_each(|(asker, why)| self.refuse(asker, why));
        while let Some((from, call)) = self.effects.questions.arrived.pop_front() {
            self.serve_request(from, &call);
        }
        if self.effects.questions.watch_at.take_if(|at| *at <= now).is_some() {
            self.watch_links();
        }
        let check_at = self.effects.inboxes.lock().next_check();
        let questions = &mut self.effects.questions;
        questions.next_due = check_at.into_iter().chain(questions.watch_at).min();
    }

    fn serve_request(&mut self, from: NodeId, call: &Call) {
        let asker = (from, call.id);
        match postcard::from_bytes(&call.body).or_debug("the request of a peer is unknown") {
            Some(Request::Post(ForPost::Question(question))) if is_valid(&question) => {
                if let Err(why) = self.take_question(asker, question) {
                    self.refuse(asker, why);
                }
            }
            Some(Request::Post(ForPost::Withdraw(id))) => {
                self.effects.inboxes.lock().end_of(from, id..=id, Ending::Late);
            }
            Some(Request::Post(ForPost::Standing(agent))) => {
                let standing = self.effects.inboxes.lock().standing(&agent);
                self.tell(asker, true, encode(&Answer::Standing(standing)));
            }
            _ => self.tell(asker, true, encode(&Answer::No)),
        }
    }

    fn take_question(&mut self, (from, id): Asker, it: Question) -> Result<(), Unanswerable> {
        // The link may have ended in the turn in which the question arrived.
        if !self.is_linked(&from) {
            return Err(Unanswerable::LinkLost);
        }
        let Some(place) = self.node.place_for_question() else {
            let phase = self.node.status(self.now).phase;
            let is_starting = matches!(phase, Phase::Recovering | Phase::Starting);
            return Err(if is_starting { Unanswerable::NodeStarting } else { Unanswerable::Full });
        };
        let within = Duration::from_millis(it.within_ms).min(LONGEST_WAIT);
        let time = self.now.wall;
        let deadline = (Instant::now() + within, WallMs(time.0 + within.as_millis() as u64));
        let Question { from_agent: sender_agent, to_agent: agent, payload, trace, .. } = it;
        if let Some(parent) = trace {
            self.effects.spans.receive(place, parent, Step::QuestionReceived(from));
        }
        let payload = payload.into();
        let message = DirectMessage { id: place, sender: from, sender_agent, agent, time, payload };
        self.effects.inboxes.lock().ask(id, message, deadline)?;
        self.watch_link(&from);
        Ok(())
    }

    /// Whether `node` is this one or has a link with it.
    pub(super) fn is_linked(&self, node: &NodeId) -> bool {
        self.view().is_linked(node)
    }

    /// Whether the link with `node` may be too new to have carried heartbeats both ways.
    pub(super) fn has_new_link(&self, node: &NodeId) -> bool {
        let link = self.node.peer(node).and_then(|peer| self.effects.links.get(peer));
        link.is_some_and(|link| link.age() < NEW_LINK)
    }

    fn watch_link(&mut self, node: &NodeId) {
        self.node.keep_link(self.now, node);
        self.effects.questions.watch_at.get_or_insert_with(|| Instant::now() + WATCH_EVERY);
    }

    /// A link with a node that was killed ends only after half a minute, but the heartbeats of the
    /// node are missed much earlier.
    fn watch_links(&mut self) {
        let now = Instant::now();
        let questions = &mut self.effects.questions;
        questions.paid_at.retain(|_, at| *at > now);
        questions.watch_at = (!questions.paid_at.is_empty()).then_some(now + WATCH_EVERY);
        let mut nodes: BTreeSet<NodeId> = self.effects.inboxes.lock().asking_nodes().collect();
        let mut next = questions.asked.keys().next();
        while let Some(&(node, _)) = next {
            nodes.insert(node);
            next = questions.asked.range((node, u64::MAX)..).map(|it| it.0).find(|it| it.0 != node);
        }
        nodes.remove(&self.node.id());
        let was_silent = std::mem::take(&mut questions.silent);
        for node in nodes {
            let reaches = |peer| self.node.reaches(peer, self.now) != Some(false);
            let is_reached = self.node.peer(&node).is_some_and(reaches) && self.is_linked(&node);
            if !is_reached && !self.has_new_link(&node) {
                if was_silent.contains(&node) {
                    self.lose_questions(node);
                    continue;
                }
                self.effects.questions.silent.insert(node);
            }
            self.watch_link(&node);
        }
    }

    /// Ends the questions to `node` and those from it, because the link with it is lost. If only
    /// this end thinks so, the other one is told.
    pub(super) fn lose_questions(&mut self, node: NodeId) {
        let of_node = self.effects.questions.asked.range((node, 0)..=(node, u64::MAX));
        for asker in Vec::from_iter(of_node.map(|(asker, _)| *asker)) {
            if let Some(waiting) = self.effects.questions.asked.remove(&asker) {
                // The asker may have stopped waiting.
                let _ = waiting.send(Err(Unanswerable::LinkLost));
            }
            if self.is_linked(&node) {
                self.tell(asker, false, encode(&Request::Post(ForPost::Withdraw(asker.1))));
            }
        }
        let askers = self.effects.inboxes.lock().end_of(node, 0..=u64::MAX, Ending::LinkLost);
        if self.is_linked(&node) {
            askers.into_iter().for_each(|asker| self.refuse(asker, Unanswerable::LinkLost));
        }
    }

    /// Tells all who wait for an answer that this node stops.
    pub(super) fn end_questions(&mut self) {
        self.effects.questions.asked.clear();
        let askers = self.effects.inboxes.lock().askers();
        askers.into_iter().for_each(|asker| self.refuse(asker, Unanswerable::NodeStopped));
    }
}

fn is_valid(question: &Question) -> bool {
    let names = [&question.from_agent, &question.to_agent];
    question.payload.len() <= MAX_VALUE && names.iter().all(|it| it.is_empty() || is_name(it))
}
