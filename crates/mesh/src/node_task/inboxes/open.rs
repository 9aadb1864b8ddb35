//! The questions that wait for an agent of this node, and what became of the last ones.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::ops::RangeInclusive;

use knhk_mesh_core::identity::NodeId;
use knhk_mesh_core::mail::MailId;
use knhk_mesh_core::time::WallMs;
use tokio::time::Instant;

use super::{DirectMessage, InboxTable};
use crate::error::Stopped;
use crate::protocol::Unanswerable;

/// The room for all questions. Those of one node take at most half of what is left, so 16 MiB.
const CAPACITY: usize = 48 << 20;
/// The room for the questions to one agent, so that one that does not read leaves some for others.
const FOR_AN_AGENT: usize = 8 << 20;
/// What a question takes besides its content.
const OVERHEAD: usize = 768;
/// Of so many questions that have ended, a late answer is told the reason.
const MAX_ENDED: usize = 4_096;

/// A node, and the id of its request.
pub(in crate::node_task) type Asker = (NodeId, u64);

/// Why an answer was not sent.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ReplyError {
    /// The id is that of a plain message, of a question to another agent, or of one that ended
    /// long ago or before the node started.
    #[error("no question with the id {0} waits for an answer of this agent")]
    Unknown(MailId),
    /// The question has an answer.
    #[error("the question was answered already")]
    Answered,
    /// The time for the answer is over.
    #[error("the answer is too late: the asker does not wait any more")]
    Late,
    /// The asker was told that nobody can answer.
    #[error("the answer is too late: the question failed when its agent was gone")]
    Refused,
    /// The link with the asker's node was lost, so the question has failed there.
    #[error("the answer is too late: the link with the asker's node was lost")]
    LinkLost,
    /// The answer is too long. The question still waits.
    #[error("an answer has at most {max} bytes, and this one has {len}")]
    TooLarge {
        /// Its length.
        len: usize,
        /// The limit.
        max: usize,
    },
    /// Too many answers wait for the link. The question still waits.
    #[error("too many answers wait for the link with the asker's node")]
    Busy,
    /// The node stopped.
    #[error(transparent)]
    Stopped(#[from] Stopped),
}

/// How a question has ended.
#[derive(Clone, Copy)]
pub(in crate::node_task) enum Ending {
    Answered,
    Late,
    Refused,
    LinkLost,
}

struct Open {
    message: DirectMessage,
    asker: Asker,
    deadline: Instant,
    answer_by: WallMs,
    /// Whether a reader has it.
    was_shown: bool,
}

struct Ended {
    agent: String,
    answer_by: WallMs,
    how: Ending,
}

#[derive(Default)]
pub(in crate::node_task) struct OpenQuestions {
    by_place: BTreeMap<MailId, Open>,
    by_asker: BTreeMap<Asker, MailId>,
    deadlines: BTreeSet<(Instant, MailId)>,
    bytes_of: HashMap<NodeId, usize>,
    bytes: usize,
    ended: BTreeMap<MailId, Ended>,
}

const fn size(message: &DirectMessage) -> usize {
    OVERHEAD + message.payload.len()
}

impl OpenQuestions {
    pub(super) fn message(&self, place: MailId) -> Option<&DirectMessage> {
        self.by_place.get(&place).map(|open| &open.message)
    }

    pub(super) fn was_shown(&self, place: MailId) -> bool {
        self.by_place.get(&place).is_some_and(|open| open.was_shown)
    }

    pub(super) fn set_shown(&mut self, place: MailId, was_shown: bool) {
        self.by_place.entry(place).and_modify(|open| open.was_shown = was_shown);
    }

    pub(super) fn first_deadline(&self) -> Option<Instant> {
        self.deadlines.first().map(|(at, _)| *at)
    }

    pub(super) fn overdue(&self, now: Instant) -> Option<MailId> {
        self.deadlines.first().filter(|(at, _)| *at <= now).map(|(_, place)| *place)
    }
}

impl InboxTable {
    /// Puts a question into the inbox of its agent. `id` is that of the request.
    pub(in crate::node_task) fn ask(
        &mut self,
        id: u64,
        message: DirectMessage,
        (deadline, answer_by): (Instant, WallMs),
    ) -> Result<(), Unanswerable> {
        let entry = self.by_agent.get_mut(&*message.agent).ok_or(Unanswerable::NoReader)?;
        if !entry.is_there() {
            return Err(entry.why_not_there());
        }
        let (open, size) = (&mut self.open, size(&message));
        let (place, asker) = (message.id, (message.sender, id));
        let of_node = open.bytes_of.get(&message.sender).map_or(size, |bytes| bytes + size);
        let has_room = of_node <= CAPACITY.saturating_sub(open.bytes) / 2
            && entry.asked_bytes + size <= FOR_AN_AGENT;
        if !has_room || open.by_asker.contains_key(&asker) {
            return Err(Unanswerable::Full);
        }
        open.bytes_of.insert(message.sender, of_node);
        open.bytes += size;
        open.by_asker.insert(asker, place);
        open.deadlines.insert((deadline, place));
        open.by_place.insert(place, Open { message, asker, deadline, answer_by, was_shown: false });
        entry.asked_bytes += size;
        entry.asked.insert(place);
        entry.questions.insert(place);
        entry.free.insert(place);
        entry.wake_readers();
        Ok(())
    }

    /// Ends a question, which also leaves the inbox. Returns who asked it.
    pub(in crate::node_task) fn end(&mut self, place: MailId, how: Ending) -> Option<Asker> {
        let open = &mut self.open;
        let Open { message, asker, deadline, answer_by, .. } = open.by_place.remove(&place)?;
        let size = size(&message);
        open.by_asker.remove(&asker);
        open.deadlines.remove(&(deadline, place));
        open.bytes -= size;
        if let Some(left) = open.bytes_of.remove(&asker.0).filter(|bytes| *bytes > size) {
            open.bytes_of.insert(asker.0, left - size);
        }
        if open.ended.len() == MAX_ENDED {
            open.ended.pop_first();
        }
        open.ended.insert(place, Ended { agent: message.agent.clone(), answer_by, how });
        let entry = self.entry(&message.agent);
        entry.asked_bytes -= size;
        entry.asked.remove(&place);
        entry.end_question(place);
        if matches!(how, Ending::Answered) {
            entry.has_gone = false;
        }
        // Other questions may have waited only because the agent was at work on this one.
        if !matches!(how, Ending::Refused) && entry.check_at.is_none() {
            self.check_soon(&message.agent);
        }
        Some(asker)
    }

    /// Ends the questions that `node` has asked with these `ids`.
    pub(in crate::node_task) fn end_of(
        &mut self,
        node: NodeId,
        ids: RangeInclusive<u64>,
        how: Ending,
    ) -> Vec<Asker> {
        let of_node = self.open.by_asker.range((node, *ids.start())..=(node, *ids.end()));
        let places = Vec::from_iter(of_node.map(|(_, place)| *place));
        places.into_iter().filter_map(|place| self.end(place, how)).collect()
    }

    /// All who wait for an answer.
    pub(in crate::node_task) fn askers(&self) -> Vec<Asker> {
        self.open.by_asker.keys().copied().collect()
    }

    /// The nodes that wait for an answer.
    pub(in crate::node_task) fn asking_nodes(&self) -> impl Iterator<Item = NodeId> {
        self.open.bytes_of.keys().copied()
    }

    /// Returns who waits for the answer of `agent` to the question at `place`.
    pub(in crate::node_task) fn asker(
        &self,
        agent: &str,
        place: MailId,
    ) -> Result<Asker, ReplyError> {
        if let Some(open) = self.open.by_place.get(&place).filter(|it| it.message.agent == agent) {
            let is_in_time = Instant::now() < open.deadline;
            return if is_in_time { Ok(open.asker) } else { Err(ReplyError::Late) };
        }
        Err(match self.open.ended.get(&place).filter(|it| it.agent == agent).map(|it| it.how) {
            None => ReplyError::Unknown(place),
            Some(Ending::Answered) => ReplyError::Answered,
            Some(Ending::Late) => ReplyError::Late,
            Some(Ending::Refused) => ReplyError::Refused,
            Some(Ending::LinkLost) => ReplyError::LinkLost,
        })
    }

    /// The deadline of the question at `place`, if there is or recently was one.
    pub(crate) fn answer_by(&self, place: MailId) -> Option<WallMs> {
        let ended = || self.open.ended.get(&place).map(|ended| ended.answer_by);
        self.open.by_place.get(&place).map(|open| open.answer_by).or_else(ended)
    }

    /// The agent of each question that is in an inbox.
    pub(crate) fn asked_agents(&self) -> impl Iterator<Item = &str> {
        let all = self.open.by_place.values().map(|open| &open.message);
        let is_in_inbox = |it: &&DirectMessage| {
            self.by_agent.get(&*it.agent).is_some_and(|entry| entry.questions.contains(&it.id))
        };
        all.filter(is_in_inbox).map(|message| message.agent.as_str())
    }
}
