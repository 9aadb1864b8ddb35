//! What a task keeps from one attempt for the next: a checkpoint, and the replies to its questions
//! (ADR 0123). Since version 4.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::attempts::Author;
use super::signatures::Signature;
use super::tasks::Payload;

/// The longest question or reply in bytes.
pub const MAX_QUESTION: usize = 4_096;
/// Beyond these bytes, the oldest replies of a task are dropped.
pub(crate) const MAX_REPLY_BYTES: usize = 16 << 10;
/// After so many postponements of a task, each further one counts as a failure.
pub(crate) const MAX_POSTPONEMENTS: u32 = 1_000;
/// An upper bound of the encoded length of a checkpoint or a reply, without its strings.
const FIXED_BYTES: usize = 64;

/// A worker's request to run its task later. The attempt does not count.
#[derive(Clone, Default, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub struct RetryLater {
    /// How long the task waits, up to seven days. Without it, the wait begins at one second, and
    /// doubles each time up to five minutes.
    pub delay: Option<Duration>,
    /// Whether the whole queue waits as long, up to ten minutes.
    pub holds_queue: bool,
    /// Why, for the history of the task.
    pub reason: String,
}

impl RetryLater {
    /// Only this task waits.
    #[must_use]
    pub const fn after(delay: Duration) -> Self {
        RetryLater { delay: Some(delay), holds_queue: false, reason: String::new() }
    }

    /// Lets the whole queue wait.
    #[must_use]
    pub fn hold_queue(self) -> Self {
        RetryLater { holds_queue: true, ..self }
    }
}

/// The state that an attempt has saved.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Checkpoint {
    /// Inline, or stored like a result.
    pub state: Payload,
    /// The worker.
    pub by: Author,
    /// The fence of its attempt.
    pub fence: u64,
    /// By the node of the worker.
    pub signature: Box<Signature>,
}

/// A question with its reply.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Reply {
    /// Its position among all replies of the task, from 1.
    pub number: u32,
    /// The fence of the attempt that has asked.
    pub fence: u64,
    /// What that attempt has asked.
    pub question: String,
    /// The answer.
    pub text: String,
    /// Who has answered.
    pub by: Author,
    /// By that node.
    pub signature: Box<Signature>,
}

/// The fields of a task that version 3 lacks.
#[derive(Clone, Default, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Progress {
    /// It is dropped when the task is done.
    pub checkpoint: Option<Checkpoint>,
    /// The question for whose reply the task waits.
    pub question: Option<String>,
    /// The oldest first.
    pub replies: Vec<Reply>,
    /// How often workers have postponed it since it was added or retried. In a task with a result,
    /// it may be a mark of `keys.rs` instead.
    pub postponements: u32,
    /// Whether only a throttle or a hold keeps it from running. Only a reader's copy of a waiting
    /// task means that. Otherwise it is a mark of `keys.rs`.
    pub is_throttled: bool,
}

impl Checkpoint {
    pub(crate) fn weight(&self) -> usize {
        FIXED_BYTES + self.state.weight() + self.by.agent.len() + self.signature.weight()
    }
}

impl Reply {
    pub(crate) fn weight(&self) -> usize {
        let texts = self.question.len() + self.text.len() + self.by.agent.len();
        FIXED_BYTES + texts + self.signature.weight()
    }
}

impl Progress {
    /// The number that the next reply has.
    pub fn next_reply(&self) -> u32 {
        self.replies.last().map_or(1, |last| last.number.saturating_add(1))
    }

    /// An upper bound of its encoded length in bytes.
    pub(crate) fn weight(&self) -> usize {
        let replies: usize = self.replies.iter().map(Reply::weight).sum();
        let question = self.question.as_ref().map_or(0, String::len);
        16 + question + replies + self.checkpoint.as_ref().map_or(0, Checkpoint::weight)
    }
}
