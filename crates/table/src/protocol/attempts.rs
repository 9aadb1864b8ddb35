//! What protocol version 3 adds to tasks: priorities, batches, the history of attempts with their
//! output, and workers.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::changes::Marks;
use super::positions::{NodePosition, POSITION_BYTES};
use super::progress::{Checkpoint, Progress};
use super::signatures::Signature;
use super::tasks::{Payload, TaskOp, TaskSpec};
use super::{Holder, NodeKey, hash_prefix};

/// How many bytes of the end of each output stream are kept for an attempt.
pub const MAX_LOG: usize = 1 << 20;
/// The longest end of a stream that the task itself holds. A longer one is stored like a result.
pub const MAX_INLINE_LOG: usize = 1_024;
/// The most other workers that a [`TakeRequest`] names.
pub const MAX_OTHERS: usize = 32;
/// The most authors to whose tasks a worker can restrict itself.
pub const MAX_AUTHORS: usize = 32;
/// An upper bound of the encoded length of an [`AttemptRecord`], without its strings.
const RECORD_BYTES: usize = 96;

/// Identifies a worker process: a hash of its node, its agent and the id that it chose.
pub type WorkerKey = u64;
/// The first half of the BLAKE3 hash of a body, a result or a log.
pub type Fingerprint = [u8; 16];

/// The key of the worker process that has chosen `id`, at the node and the agent of `holder`.
pub fn worker_key(holder: &Holder, id: u64) -> WorkerKey {
    let mut hasher = blake3::Hasher::new();
    hasher.update(&holder.node).update(&id.to_le_bytes()).update(holder.agent.as_bytes());
    hash_prefix(hasher.finalize().as_bytes())
}

/// Who has added a task.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Author {
    /// The node that sent the request.
    pub node: NodeKey,
    /// Its agent; empty for the node itself.
    pub agent: String,
}

impl Author {
    pub(crate) fn of(holder: &Holder) -> Self {
        Author { node: holder.node, agent: holder.agent.clone() }
    }
}

/// The fields of a task that version 2 lacks, apart from `blocked_by`.
#[derive(Clone, Default, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Details {
    /// The dependency because of which the task failed.
    pub blocked_by: Option<String>,
    /// `None` if it was added before version 3.
    pub author: Option<Author>,
    /// When it was added, in milliseconds since 1970.
    pub added_ms: u64,
    /// Of the ready tasks, one with a higher priority is taken first.
    pub priority: i32,
    /// The batches that it waits for.
    pub after_batches: Vec<String>,
    /// Its attempts, the oldest first.
    pub history: Vec<AttemptRecord>,
    /// By its author.
    pub signature: Option<Box<Signature>>,
    /// By the node of its holder.
    pub result_signature: Option<Box<Signature>>,
    /// In a box, because most tasks have none. Readers do not get them.
    pub marks: Option<Box<Marks>>,
    /// In a box, because most tasks have none. A task encodes it apart from the other fields.
    #[serde(skip)]
    pub progress: Option<Box<Progress>>,
    /// What a node has to reach before it hands the task out. Only the copy in an answer has them.
    #[serde(skip)]
    pub positions: Box<[NodePosition]>,
}

impl Details {
    /// The part that the encoding of version 2 holds.
    pub(crate) fn for_version_2(&self) -> Details {
        Details { blocked_by: self.blocked_by.clone(), ..Details::default() }
    }

    /// Whether the encoding of version 2 cannot hold it.
    pub(crate) fn needs_version_3(&self) -> bool {
        *self != self.for_version_2()
    }

    /// The encoded length of the fields that can grow, in bytes.
    pub(crate) fn weight(&self) -> usize {
        let batches: usize = self.after_batches.iter().map(|name| name.len() + 2).sum();
        let progress = self.progress.as_deref().map_or(0, Progress::weight);
        let positions = POSITION_BYTES * self.positions.len();
        batches
            + progress
            + positions
            + self.history.iter().map(AttemptRecord::weight).sum::<usize>()
    }

    /// The signatures of the task and of its result, as far as it has them.
    pub fn signatures(&self) -> impl Iterator<Item = &Signature> {
        self.signature.iter().chain(&self.result_signature).map(Box::as_ref)
    }

    /// How often a worker has died with the task, which may have been the cause.
    pub(crate) fn losses(&self) -> usize {
        self.history.iter().filter(|attempt| attempt.end == Some(AttemptEnd::Lost)).count()
    }

    /// The question for whose reply the task waits.
    pub fn question(&self) -> Option<&str> {
        self.progress.as_ref()?.question.as_deref()
    }

    /// The state that an attempt has saved.
    pub fn checkpoint(&self) -> Option<&Checkpoint> {
        self.progress.as_ref()?.checkpoint.as_ref()
    }

    /// Changes its progress, and drops that if it is empty then.
    pub(crate) fn change_progress(&mut self, change: impl FnOnce(&mut Progress)) {
        let mut progress = self.progress.take().map(|boxed| *boxed).unwrap_or_default();
        change(&mut progress);
        if progress != Progress::default() {
            self.progress = Some(Box::new(progress));
        }
    }

    /// The workers at which an attempt failed, timed out or was lost.
    pub fn failed_at(&self) -> impl Iterator<Item = WorkerKey> {
        use AttemptEnd::{Failed, Lost, Timeout};
        let failed = self
            .history
            .iter()
            .filter(|attempt| matches!(attempt.end, Some(Failed | Timeout | Lost)));
        failed.map(|attempt| attempt.worker)
    }
}

/// Why an attempt ended.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub enum AttemptEnd {
    /// Its result was accepted.
    Done,
    /// Its worker reported an error.
    Failed,
    /// It reached the time limit of the task.
    Timeout,
    /// Its lease expired, because the worker died or was cut off.
    Lost,
    /// Its worker gave the task back, postponed it, or asked a question.
    Released,
    /// The task was cancelled.
    Cancelled,
}

impl AttemptEnd {
    /// The name in JSON and on the command line.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Done => "done",
            Self::Failed => "failed",
            Self::Timeout => "timeout",
            Self::Lost => "lost",
            Self::Released => "released",
            Self::Cancelled => "cancelled",
        }
    }
}

/// One attempt in the history of a task.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct AttemptRecord {
    /// Its position among the attempts that count, from 1.
    pub number: u32,
    /// The fence that the worker got with the task.
    pub fence: u64,
    /// The node of the worker.
    pub node: NodeKey,
    /// The agent of the worker; empty for the node itself.
    pub agent: String,
    /// The process that ran it.
    pub worker: WorkerKey,
    /// Whether the worker held other tasks meanwhile.
    pub is_shared: bool,
    /// Whether the task was prefetched, and its node has not confirmed that the worker got it.
    pub is_prefetched: bool,
    /// When the task was taken, in milliseconds since 1970.
    pub started_ms: u64,
    /// How long it ran, in milliseconds.
    pub duration_ms: u64,
    /// `None` while it runs.
    pub end: Option<AttemptEnd>,
    /// Why it failed. Old attempts of a long history lose this, and their logs.
    pub error: String,
    /// The output that its worker has sent.
    pub logs: Option<Box<Logs>>,
}

impl AttemptRecord {
    pub(crate) fn weight(&self) -> usize {
        let logs = self.logs.as_deref().map_or(0, weight_of_logs);
        RECORD_BYTES + self.agent.len() + self.error.len() + logs
    }
}

/// The end of an output stream.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Tail {
    /// The position of its first byte in the stream.
    pub start: u64,
    /// Inline, or stored if they are many.
    pub bytes: Payload,
}

/// The ends of standard output and of standard error.
pub type Logs = [Tail; 2];

pub(crate) fn weight_of_logs(logs: &Logs) -> usize {
    logs.iter().map(|tail| 16 + tail.bytes.weight()).sum()
}

/// When a new task is to run.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Schedule {
    /// Of the ready tasks, one with a higher priority is taken first.
    pub priority: i32,
    /// For how long no worker gets the task.
    pub delay: Duration,
}

/// A new task in a [`TaskOp::Submit`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Submission {
    /// What is to run.
    pub spec: TaskSpec,
    /// When it is to run.
    pub schedule: Schedule,
    /// By its author.
    pub signature: Option<Box<Signature>>,
}

impl Submission {
    /// A submission without a signature.
    pub const fn new(spec: TaskSpec, schedule: Schedule) -> Self {
        Submission { spec, schedule, signature: None }
    }

    pub(crate) fn weight(&self) -> usize {
        self.spec.weight() + 18 + self.signature.as_deref().map_or(0, Signature::weight)
    }
}

/// How a task compares with the one that has its id in the queue.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Novelty {
    /// The queue has no task with this id.
    New,
    /// It has one with an equal body, so adding it again changes nothing.
    SameBody,
    /// It has one with another body.
    OtherBody,
}

/// A worker's request for a task.
#[derive(Clone, Default, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct TakeRequest {
    /// The length of the lease.
    pub ttl: Duration,
    /// The id of the worker's process; 0 if it has not told one.
    pub worker: u64,
    /// For how long it waits if it gets no task.
    pub wait: Duration,
    /// Whether it leaves when the queue is empty.
    pub until_empty: bool,
    /// The other workers of the queue. The leader fills this in, because idle ones are in no log.
    pub others: Vec<WorkerKey>,
    /// Set by the leader if the worker has only failed so far, so that retries go to `others`.
    pub is_failing: bool,
    /// Unless it is empty, the worker takes only tasks that these nodes have signed. It is sorted.
    pub authors: Vec<NodeKey>,
}

impl TakeRequest {
    pub(crate) const fn weight(&self) -> usize {
        32 + 10 * self.others.len() + 32 * self.authors.len()
    }
}

/// A signed result, and the request for the next task.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct FinishAndTake {
    /// The id of the finished task.
    pub id: String,
    /// The fence of the attempt.
    pub fence: u64,
    /// What the attempt has produced.
    pub result: Payload,
    /// The worker's signature of the result.
    pub signature: Box<Signature>,
    /// Applied only if the result is accepted.
    pub take: TakeRequest,
    /// Whether the node asks, and its worker has not yet.
    pub is_prefetch: bool,
}

impl FinishAndTake {
    /// Adds `take` to a [`TaskOp::Finish`].
    pub fn of(finish: TaskOp, take: TakeRequest, is_prefetch: bool) -> TaskOp {
        let TaskOp::Finish { id, fence, result, signature } = finish else { return finish };
        TaskOp::FinishAndTake(Box::new(Self { id, fence, result, signature, take, is_prefetch }))
    }

    /// The [`TaskOp::Finish`] that it contains.
    pub fn without_take(&self) -> TaskOp {
        TaskOp::Finish {
            id: self.id.clone(),
            fence: self.fence,
            result: self.result.clone(),
            signature: self.signature.clone(),
        }
    }
}

/// Why a worker gets no task for now: it fails where others do not.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Pause {
    /// How many of its attempts have failed in a row.
    pub failures: u32,
    /// The time until it gets one task to try again.
    pub left: Duration,
    /// Whether other workers have succeeded since its first failure. Otherwise they have only not
    /// failed yet, or the leaders cannot tell.
    #[serde(skip)]
    pub others_succeed: bool,
}

impl Pause {
    /// Other crates cannot write the literal of a non-exhaustive struct.
    #[doc(hidden)]
    pub const fn new(failures: u32, left: Duration) -> Self {
        Pause { failures, left, others_succeed: false }
    }
}

/// A worker as its leader sees it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct WorkerRow {
    /// The queue whose tasks it takes.
    pub queue: String,
    /// The node through which it asks.
    pub node: NodeKey,
    /// Its agent; empty for the node itself.
    pub agent: String,
    /// Tells it from other processes of the same agent.
    pub key: WorkerKey,
    /// The ids of the tasks that it holds.
    pub tasks: Vec<String>,
    /// How many of its attempts have failed in a row.
    pub failures: u32,
    /// If it is paused: the time until it gets one task to try again.
    pub pause: Option<Duration>,
}
