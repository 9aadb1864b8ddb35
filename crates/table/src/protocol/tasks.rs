//! The requests about tasks, path reservations and done claims, and their form in the Raft log.
//! They exist since protocol version 2, or a later one where it says so.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::attempts::{
    FinishAndTake, Logs, Novelty, Pause, Submission, TakeRequest, weight_of_logs,
};
use super::keys::{EndKeys, Forgotten, KEY_REQUEST_BYTES, KeyCursor, LastResult};
use super::lists::TakeList;
use super::merge::{Merge, MergeItem, MergeOutcome};
pub use super::payload::{Payload, PayloadRef, byte_string, fingerprint};
use super::progress::{Checkpoint, Reply, RetryLater};
pub use super::queries::{ContentUse, TaskQuery, TaskReply};
use super::signatures::Signature;
pub use super::spec::TaskSpec;
use super::steps::{NewStep, SignalRefusal};
use super::subtasks::{Skipped, SubtaskLimit, SubtaskWait};
pub use super::task::{Status, Task};
use super::throttle::{Throttle, ThrottleChange};
use super::{Action, Holder, Name};

/// The longest body or result that a task has as bytes. A longer one is named like a file.
pub const MAX_INLINE: usize = 4_096;
/// A request, a chunk of an import or a page takes no further task beyond this many bytes.
pub const PART_BYTES: usize = 48 << 10;
/// An upper bound of the encoded length of a request or a task, without its strings.
pub(super) const FIXED_BYTES: usize = 80;

/// The state of a task.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub enum TaskState {
    /// It waits for a worker, for other tasks, or for the end of the pause after a failed attempt.
    Waiting,
    /// A worker has it.
    Held,
    /// It has a result.
    Done,
    /// Its last attempt failed, or a task that it depends on will not be done.
    Failed,
    /// Somebody cancelled it.
    Cancelled,
}

impl TaskState {
    /// All states.
    pub const ALL: &[TaskState] =
        &[Self::Waiting, Self::Held, Self::Done, Self::Failed, Self::Cancelled];

    /// The name in JSON and on the command line.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Waiting => "waiting",
            Self::Held => "held",
            Self::Done => "done",
            Self::Failed => "failed",
            Self::Cancelled => "cancelled",
        }
    }

    /// Whether the task is done, failed or cancelled.
    #[must_use]
    pub const fn is_finished(self) -> bool {
        !matches!(self, Self::Waiting | Self::Held)
    }
}

/// A chunk of the tasks of one queue.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Part {
    /// The name of the queue.
    pub queue: Name,
    /// In the order of their numbers.
    pub tasks: Vec<Task>,
}

/// A request to change the table.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct TaskRequest {
    /// A queue, a claim or a project, depending on `op`.
    pub name: Name,
    /// Who asks.
    pub holder: Holder,
    /// What to do.
    pub op: TaskOp,
}

/// The operation of a [`TaskRequest`]. Each is idempotent.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum TaskOp {
    /// Adds all tasks whose ids are new, or none.
    Add(Vec<TaskSpec>),
    /// Gets the next task, or the one that the holder has.
    Take {
        /// The length of the lease.
        ttl: Duration,
    },
    /// Undoes the [`TaskOp::Take`] of a holder that may not have learned its outcome. The outcome
    /// has the fence of the attempt, if there was one.
    GiveBack,
    /// Acts on one task.
    Act {
        /// The id of the task.
        id: String,
        /// What to do with it.
        action: TaskAction,
    },
    /// Forgets the finished tasks.
    Clear,
    /// Acts on several claims that stand for paths, or on none.
    Paths {
        /// The names of the claims.
        paths: Vec<String>,
        /// What to do with each.
        action: Action,
    },
    /// Marks a claim as done for this time.
    DoneFor(Duration),
    /// Frees a claim that is done.
    Reopen,
    /// Like [`TaskOp::Add`], but adds nothing if a known id has another body, and a dependency may
    /// be a batch. Since version 3, like all that follow.
    Submit(Vec<Submission>),
    /// Like [`TaskOp::Take`], with the rules for fair attempts.
    TakeAs(TakeRequest),
    /// Keeps the output of an attempt with its task.
    Log {
        /// The id of the task.
        id: String,
        /// The fence of the attempt.
        fence: u64,
        /// The ends of both streams.
        logs: Box<Logs>,
    },
    /// Merges the tasks of a backup by the rules of version 3. Only a node that may lead can
    /// ask for it, and most of them only after a recovery.
    Merge(Vec<Task>),
    /// Like [`TaskAction::Finish`], with a signature.
    Finish {
        /// The id of the task.
        id: String,
        /// The fence of the attempt.
        fence: u64,
        /// What the attempt has produced.
        result: Payload,
        /// By the node of the worker.
        signature: Box<Signature>,
    },
    /// Like [`TaskOp::Clear`], for the tasks that the holder's node has added. The leader puts it
    /// in place of that one if the node lacks the right to manage the queue.
    ClearOwn,
    /// Frees the claim of an excluded node.
    Revoke {
        /// Nothing happens if the claim has another one.
        fence: u64,
        /// By the operator. An admin does not need it.
        signature: Vec<u8>,
    },
    /// Has the outcome of its take, unless the result is refused. If the leader gives the worker no
    /// task for now, it puts a [`TaskOp::Finish`] in its place.
    FinishAndTake(Box<FinishAndTake>),
    /// Like [`TaskOp::TakeAs`], for a worker that has not asked yet. It is a long poll, so it has
    /// to be alone in its message.
    Prefetch(TakeRequest),
    /// The holder has got a prefetched task, and keeps it.
    Confirm {
        /// The id of the task.
        id: String,
        /// The fence of the attempt.
        fence: u64,
        /// The length of the lease from now.
        ttl: Duration,
    },
    /// Merges a part of a diverged copy. Only a node that may lead can ask for it. Since version 4,
    /// like all that follow.
    MergeCopy(Box<Merge>),
    /// Replaces the checkpoint of a task.
    Checkpoint {
        /// The id of the task.
        id: String,
        /// It names the attempt.
        checkpoint: Box<Checkpoint>,
    },
    /// Answers the question of a task, which is ready again then.
    Reply {
        /// The id of the task.
        id: String,
        /// It names the question.
        reply: Box<Reply>,
    },
    /// Replaces the limits of the queue.
    Throttle(Throttle),
    /// Ends the hold that a worker has put on the queue.
    LiftHold,
    /// Cancels those of these tasks that the holder has added, and that are unfinished.
    Withdraw {
        /// Unknown ones are ignored.
        ids: Vec<String>,
        /// Whether the tasks are forgotten then, also the finished ones.
        forgets: bool,
    },
    /// The process of a worker has ended, so its attempts are lost.
    WorkerEnded {
        /// The [`TakeRequest::worker`].
        worker: u64,
    },
    /// Changes some limits of the queue. Since version 5.
    ChangeThrottle(ThrottleChange),
    /// Like [`TaskOp::WorkerEnded`], from a parent process that knows why. Since version 5.
    WorkerCrashed {
        /// The [`TakeRequest::worker`].
        worker: u64,
        /// It becomes part of the error of each attempt.
        cause: String,
    },
    /// Takes several tasks. Since version 5.
    TakeList(Box<TakeList>),
    /// Extends the leases of a list, and confirms no prefetch. Since version 5.
    RenewList {
        /// Those without a task are ignored.
        nonces: Vec<u64>,
        /// The length of the leases from now.
        ttl: Duration,
    },
    /// Cancels some thousand unfinished tasks, the newest first. Since version 6.
    CancelAll {
        /// Only the members of this batch.
        batch: Option<String>,
        /// Only tasks with a lower number.
        before: u64,
    },
    /// Like [`TaskOp::Clear`], but keeps the tasks of the jobs that still run. The leader puts it
    /// in place of that one. Since version 8.
    ClearEnded {
        /// Only the tasks that the holder's node has added, as with [`TaskOp::ClearOwn`].
        only_own: bool,
    },
    /// Stores a step of a running attempt, or opens a wait. Since version 8, like the next one.
    Step(Box<NewStep>),
    /// Ends a wait with a value, or keeps that until the task waits for it.
    Signal(Box<NewStep>),
    /// Reads the last result of the key of a running task, and marks that key as a conversation.
    /// Since version 8, like the next two.
    Previous {
        /// The id of the task.
        id: String,
        /// The fence of its attempt.
        fence: u64,
    },
    /// Forgets tasks in any state, with all their descendants.
    Forget {
        /// The outcome lists those that are unknown.
        ids: Vec<String>,
        /// Only those that the holder has added. The leader sets it if the node lacks the right to
        /// manage the queue.
        only_own: bool,
    },
    /// Cancels or forgets some thousand tasks by their keys.
    EndKeys(Box<EndKeys>),
}

impl TaskOp {
    /// The protocol version that has it.
    pub fn version(&self) -> u8 {
        use TaskOp::{Act, Add, Clear, DoneFor, GiveBack, Paths, Reopen, Take};
        match self {
            TaskOp::ClearEnded { .. } => 8,
            TaskOp::MergeCopy(merge) if merge.items.iter().any(MergeItem::needs_version_8) => 8,
            _ if self.is_about_steps() || self.is_about_conversations() => 8,
            _ if self.has_attachments() || self.has_keys() => 7,
            Act { action: TaskAction::AwaitOtherSubtasks(..), .. } => 7,
            TaskOp::MergeCopy(merge) if merge.items.iter().any(MergeItem::needs_version_6) => 6,
            TaskOp::Submit(tasks) if tasks.iter().any(|task| task.spec.parent().is_some()) => 6,
            Add(specs) if specs.iter().any(|spec| spec.parent().is_some()) => 6,
            Act { action: TaskAction::AwaitSubtasks(..), .. } | TaskOp::CancelAll { .. } => 6,
            TaskOp::ChangeThrottle(_) | TaskOp::WorkerCrashed { .. } => 5,
            TaskOp::TakeList(_) | TaskOp::RenewList { .. } => 5,
            Act { action: TaskAction::Decline(..), .. } => 5,
            TaskOp::MergeCopy(merge) if merge.items.iter().any(MergeItem::needs_version_5) => 5,
            Add(specs) if specs.iter().any(TaskSpec::needs_version_4) => 4,
            TaskOp::Submit(tasks) if tasks.iter().any(|task| task.spec.needs_version_4()) => 4,
            TaskOp::Merge(tasks) if tasks.iter().any(Task::needs_version_4) => 4,
            TaskOp::Finish { result, .. } | Act { action: TaskAction::Finish(_, result), .. }
                if result.is_typed() =>
            {
                4
            }
            TaskOp::FinishAndTake(both) if both.result.is_typed() => 4,
            Act { action: TaskAction::RetryLater(..) | TaskAction::GiveUp(..), .. } => 4,
            Act { action: TaskAction::NeedsInput(..), .. } => 4,
            Add(_) | Take { .. } | GiveBack | Act { .. } | Clear => 2,
            Paths { .. } | DoneFor(_) | Reopen => 2,
            TaskOp::MergeCopy(_) | TaskOp::Checkpoint { .. } | TaskOp::Reply { .. } => 4,
            TaskOp::Throttle(_) | TaskOp::LiftHold => 4,
            TaskOp::Withdraw { .. } | TaskOp::WorkerEnded { .. } => 4,
            _ => 3,
        }
    }

    /// Whether it is about a step, a wait or a signal, which only a table of version 8 has.
    pub const fn is_about_steps(&self) -> bool {
        matches!(
            self,
            TaskOp::Step(_)
                | TaskOp::Signal(_)
                | TaskOp::Act { action: TaskAction::AwaitSignals(_), .. }
        )
    }

    /// Whether it is one of the requests of ADR 0175, which only a table of version 8 has.
    pub const fn is_about_conversations(&self) -> bool {
        matches!(self, TaskOp::Previous { .. } | TaskOp::Forget { .. } | TaskOp::EndKeys(_))
    }

    /// Whether it has a task with a key, which an older table would run out of order.
    fn has_keys(&self) -> bool {
        let has_key = |spec: &TaskSpec| spec.key().is_some();
        match self {
            TaskOp::Add(specs) => specs.iter().any(has_key),
            TaskOp::Submit(tasks) => tasks.iter().any(|task| has_key(&task.spec)),
            TaskOp::Merge(tasks) => tasks.iter().any(|task| has_key(&task.spec)),
            TaskOp::MergeCopy(merge) => {
                merge.items.iter().filter_map(MergeItem::task).any(|task| has_key(&task.spec))
            }
            _ => false,
        }
    }

    /// Whether it may put tasks into its queue.
    pub fn adds_tasks(&self) -> bool {
        match self {
            TaskOp::MergeCopy(merge) => merge.items.iter().any(|item| item.task().is_some()),
            TaskOp::Step(_) | TaskOp::Signal(_) => true,
            _ => matches!(self, TaskOp::Add(_) | TaskOp::Submit(_) | TaskOp::Merge(_)),
        }
    }

    /// Whether it hands something on to others, who have to find what its node has written.
    pub const fn hands_on(&self) -> bool {
        match self {
            TaskOp::Act { action, .. } => {
                !matches!(action, TaskAction::Renew(..) | TaskAction::Cancel)
            }
            TaskOp::Paths { action, .. } => action.ttl().is_none(),
            TaskOp::Add(_) | TaskOp::Submit(_) | TaskOp::GiveBack | TaskOp::DoneFor(_) => true,
            TaskOp::Finish { .. } | TaskOp::FinishAndTake(_) => true,
            TaskOp::Checkpoint { .. } | TaskOp::Reply { .. } => true,
            TaskOp::Step(_) | TaskOp::Signal(_) => true,
            _ => false,
        }
    }

    /// The signatures that its sender makes.
    pub fn own_signatures(&mut self) -> Vec<&mut Signature> {
        match self {
            TaskOp::Submit(tasks) => {
                tasks.iter_mut().filter_map(|task| task.signature.as_deref_mut()).collect()
            }
            TaskOp::Finish { signature, .. } => vec![&mut **signature],
            TaskOp::FinishAndTake(both) => vec![&mut *both.signature],
            TaskOp::Checkpoint { checkpoint, .. } => vec![&mut *checkpoint.signature],
            TaskOp::Reply { reply, .. } => vec![&mut *reply.signature],
            TaskOp::Step(new) | TaskOp::Signal(new) => new.signatures(),
            _ => Vec::new(),
        }
    }

    /// The nonces of its list, if it has one.
    pub fn listed_nonces(&self) -> &[u64] {
        match self {
            TaskOp::TakeList(list) => &list.nonces,
            TaskOp::RenewList { nonces, .. } => nonces,
            _ => &[],
        }
    }

    /// Its request for a task, if it has one of version 3.
    pub fn take_request(&self) -> Option<&TakeRequest> {
        match self {
            TaskOp::TakeAs(take) | TaskOp::Prefetch(take) => Some(take),
            TaskOp::FinishAndTake(both) => Some(&both.take),
            TaskOp::TakeList(list) => Some(&list.take),
            _ => None,
        }
    }
}

/// What to do with one task. A fence names an attempt, on which only its own node can act.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub enum TaskAction {
    /// Keeps the attempt with this fence for this time from now.
    Renew(u64, Duration),
    /// Ends the attempt with this fence with a result.
    Finish(u64, Payload),
    /// Ends the attempt with this fence with an error.
    Fail(u64, String),
    /// Ends the attempt with this fence so that it does not count.
    Release(u64),
    /// Gives a failed or cancelled task all its attempts again.
    Retry,
    /// Cancels a task that waits or is held.
    Cancel,
    /// Ends the attempt with this fence so that it does not count, and lets the task wait. Since
    /// protocol version 4, like the next two.
    RetryLater(u64, RetryLater),
    /// Ends the attempt with this fence with an error, and fails the task at once.
    GiveUp(u64, String),
    /// Ends the attempt with this fence so that it does not count. The task waits for a reply to
    /// this question.
    NeedsInput(u64, String),
    /// Ends the attempt with this fence with an error that does not count, and leaves the task to a
    /// worker that has not tried it. Without one, it fails at once. Since protocol version 5.
    Decline(u64, String),
    /// Ends the attempt with this fence so that it does not count. The task is ready again when all
    /// its subtasks have ended. Since protocol version 6.
    AwaitSubtasks(u64, SubtaskWait),
    /// The same, if the attempt has skipped subtasks of earlier ones. Since protocol version 7.
    #[doc(hidden)]
    AwaitOtherSubtasks(u64, SubtaskWait, Skipped),
    /// Ends the attempt with this fence so that it does not count. The task is ready again when one
    /// of its waits has ended. Since protocol version 8.
    AwaitSignals(u64),
}

/// What a [`TaskAction`] does to its attempt if it is applied.
#[derive(Clone, Copy)]
pub enum AttemptChange {
    /// The lease lasts for this time from now.
    Renewed(Duration),
    /// It ends with a result.
    Finished,
    /// It ends with an error.
    Failed,
    /// It ends without counting.
    Released,
}

impl TaskAction {
    /// The action with which the attempt with this fence begins `wait`.
    #[doc(hidden)]
    #[must_use]
    pub fn await_subtasks(fence: u64, wait: SubtaskWait) -> Self {
        match wait.skipped {
            Some(skipped) => TaskAction::AwaitOtherSubtasks(fence, wait, skipped),
            None => TaskAction::AwaitSubtasks(fence, wait),
        }
    }

    /// The fence of the attempt that it names, and its change. Other crates match on this, because
    /// they cannot match exhaustively on the action.
    #[doc(hidden)]
    pub const fn on_attempt(&self) -> Option<(u64, AttemptChange)> {
        match self {
            TaskAction::Renew(fence, ttl) => Some((*fence, AttemptChange::Renewed(*ttl))),
            TaskAction::Finish(fence, _) => Some((*fence, AttemptChange::Finished)),
            TaskAction::Fail(fence, _)
            | TaskAction::GiveUp(fence, _)
            | TaskAction::Decline(fence, _) => Some((*fence, AttemptChange::Failed)),
            TaskAction::Release(fence)
            | TaskAction::RetryLater(fence, _)
            | TaskAction::AwaitSubtasks(fence, _)
            | TaskAction::AwaitOtherSubtasks(fence, ..)
            | TaskAction::AwaitSignals(fence)
            | TaskAction::NeedsInput(fence, _) => Some((*fence, AttemptChange::Released)),
            TaskAction::Retry | TaskAction::Cancel => None,
        }
    }
}

impl TaskRequest {
    /// An upper bound of its encoded length in bytes.
    pub fn weight(&self) -> usize {
        let TaskRequest { name, holder, op } = self;
        let own = match op {
            TaskOp::Add(specs) => specs.iter().map(TaskSpec::weight).sum(),
            TaskOp::Act { id, action: TaskAction::Finish(_, result) } => id.len() + result.weight(),
            TaskOp::Act {
                id,
                action:
                    TaskAction::Fail(_, text)
                    | TaskAction::GiveUp(_, text)
                    | TaskAction::Decline(_, text)
                    | TaskAction::NeedsInput(_, text),
            } => id.len() + text.len(),
            TaskOp::Act { id, action: TaskAction::RetryLater(_, retry) } => {
                id.len() + retry.reason.len()
            }
            TaskOp::Act {
                id,
                action:
                    TaskAction::AwaitSubtasks(_, wait) | TaskAction::AwaitOtherSubtasks(_, wait, _),
            } => id.len() + 5 * wait.read.len(),
            TaskOp::CancelAll { batch, .. } => batch.as_ref().map_or(0, String::len),
            TaskOp::Checkpoint { id, checkpoint } => id.len() + checkpoint.weight(),
            TaskOp::Reply { id, reply } => id.len() + reply.weight(),
            TaskOp::Step(new) | TaskOp::Signal(new) => new.weight(),
            TaskOp::Previous { id, .. } => id.len(),
            TaskOp::EndKeys(_) => KEY_REQUEST_BYTES,
            TaskOp::Act { id, .. } | TaskOp::Confirm { id, .. } => id.len(),
            TaskOp::Submit(tasks) => tasks.iter().map(Submission::weight).sum(),
            TaskOp::Finish { id, result, signature, .. } => {
                id.len() + result.weight() + signature.weight()
            }
            TaskOp::TakeAs(take) | TaskOp::Prefetch(take) => take.weight(),
            TaskOp::FinishAndTake(both) => {
                both.id.len() + both.result.weight() + both.signature.weight() + both.take.weight()
            }
            TaskOp::Log { id, logs, .. } => id.len() + weight_of_logs(logs),
            TaskOp::Merge(tasks) => tasks.iter().map(Task::weight).sum(),
            TaskOp::MergeCopy(merge) => merge.items.iter().map(MergeItem::weight).sum(),
            TaskOp::WorkerCrashed { cause, .. } => cause.len(),
            TaskOp::TakeList(list) => list.take.weight() + 10 * list.nonces.len(),
            TaskOp::RenewList { nonces, .. } => 10 * nonces.len(),
            TaskOp::Revoke { signature, .. } => signature.len(),
            TaskOp::Paths { paths: names, .. }
            | TaskOp::Withdraw { ids: names, .. }
            | TaskOp::Forget { ids: names, .. } => names.iter().map(|name| name.len() + 2).sum(),
            _ => 0,
        };

        FIXED_BYTES + name.region.len() + name.text.len() + holder.agent.len() + own
    }
}

/// The outcomes that only tasks have.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum TaskOutcome {
    /// The outcome of a [`TaskOp::Add`].
    Added {
        /// Whether each task was new.
        are_new: Vec<bool>,
    },
    /// The task without the ids of its dependencies, which could make an answer too long.
    Taken(Box<Task>),
    /// No task is ready.
    Empty(Counts),
    /// Finished tasks were forgotten.
    Removed {
        /// How many. One request removes a limited number.
        count: u64,
    },
    /// The queue lacks a task.
    Unknown {
        /// The id that the request or a dependency has named.
        id: String,
    },
    /// The state of the task does not allow the action.
    State(TaskState),
    /// A task cannot be retried yet.
    Blocked {
        /// The id of the task that has to be done first.
        dependency: String,
    },
    /// The outcome of a [`TaskOp::Submit`]. Since version 3, like the next one.
    Submitted(Vec<Novelty>),
    /// The worker gets no task for now.
    Paused {
        /// Why, and for how long.
        pause: Pause,
        /// Those of its queue.
        counts: Counts,
    },
    /// One for each item of a [`TaskOp::MergeCopy`]. Since version 4, like all that follow.
    Merged(Vec<MergeOutcome>),
    /// The leader adds no tasks, because its disk is nearly full.
    DiskFull,
    /// The task does not wait for a reply to this question.
    NoQuestion,
    /// Like [`TaskOutcome::Empty`], with [`Counts::needs_input`].
    NeedsInput(Counts),
    /// Like [`TaskOutcome::Paused`], with [`Pause::others_succeed`].
    Blamed {
        /// Why, and for how long.
        pause: Pause,
        /// Those of its queue.
        counts: Counts,
    },
    /// The task under each nonce of a [`TaskOp::TakeList`], like [`TaskOutcome::Taken`]. It may
    /// end early. Since version 5.
    TakenList(Vec<Option<Box<Task>>>),
    /// No subtask was added. Since version 6, like the next one.
    SubtaskLimit(SubtaskLimit),
    /// The outcome of a [`TaskOp::CancelAll`].
    Cancelled {
        /// How many tasks it has cancelled.
        count: u64,
        /// The `before` of the next request, if older tasks are left.
        next: Option<u64>,
    },
    /// The leader did not put the request into its log, because it has no room for the attached
    /// contents. Since version 7.
    NotAttached,
    /// The wait of a [`TaskOp::Step`], or a step that has another result already. Since version 8,
    /// like the next one.
    Step(Box<Task>),
    /// A [`TaskOp::Signal`] has changed nothing.
    SignalRefused(SignalRefusal),
    /// The outcome of a [`TaskOp::Previous`]. Since version 8, like the next two.
    Previous(LastResult),
    /// The outcome of a [`TaskOp::Forget`].
    Forgotten(Forgotten),
    /// The outcome of a [`TaskOp::EndKeys`].
    KeysEnded {
        /// How many tasks it has cancelled or forgotten, without their descendants.
        count: u64,
        /// The `before` of the next request, if tasks may be left.
        next: Option<KeyCursor>,
    },
    /// The step of a [`TaskOp::Step`] has its result. Since version 8.
    StepStored {
        /// See [`Task::end_order`].
        end_order: u32,
    },
}

impl TaskOutcome {
    /// An upper bound of the encoded length of the tasks that it grants or lists, in bytes.
    pub fn taken_bytes(&self) -> usize {
        match self {
            TaskOutcome::Taken(task) | TaskOutcome::Step(task) => task.weight(),
            TaskOutcome::Forgotten(all) => all.skipped.iter().map(|(id, _)| id.len() + 3).sum(),
            TaskOutcome::TakenList(tasks) => {
                tasks.iter().flatten().map(|task| task.weight()).sum::<usize>() + tasks.len()
            }
            _ => 0,
        }
    }
}

/// How many tasks of a queue are in each state.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Counts {
    /// Those that wait.
    pub waiting: u64,
    /// Those among them that a worker can take now; 0 while a throttle or a hold prevents that.
    pub ready: u64,
    /// Those that are held.
    pub held: u64,
    /// Those that are done.
    pub done: u64,
    /// Those that failed.
    pub failed: u64,
    /// Those that were cancelled.
    pub cancelled: u64,
    /// How many finished tasks were dropped for their age or for room since the queue was last
    /// cleared. Only `Queue::counts` tells this.
    #[serde(skip)]
    pub forgotten: u64,
    /// The epoch of the leaders that counted, which rises with each recovery. Only
    /// `Queue::counts` tells this.
    #[serde(skip)]
    pub epoch: u16,
    /// Whether all unfinished tasks wait for a reply, for signals without a deadline, or for tasks
    /// that do. Only the answer to a worker that leaves an empty queue tells this.
    #[serde(skip)]
    pub needs_input: bool,
    /// How many of the forgotten tasks had failed or were cancelled. They are in neither of those
    /// counts. Only `Queue::counts` tells this.
    #[serde(skip)]
    pub forgotten_failed: u64,
}

impl Counts {
    /// The same counts, as leaders of `epoch` tell them.
    #[doc(hidden)]
    #[must_use]
    pub const fn in_epoch(self, epoch: u16) -> Self {
        Counts { epoch, ..self }
    }

    /// How many tasks the queue has.
    #[must_use]
    pub const fn total(&self) -> u64 {
        let finished = self.done.saturating_add(self.failed).saturating_add(self.cancelled);
        finished.saturating_add(self.waiting).saturating_add(self.held)
    }

    /// How many tasks have failed or were cancelled, including forgotten ones.
    #[must_use]
    pub const fn unsuccessful(&self) -> u64 {
        self.failed.saturating_add(self.cancelled).saturating_add(self.forgotten_failed)
    }

    /// How many tasks a recovery of the leaders has lost since the `earlier` counts. Call this with
    /// successive counts while you wait, or lost tasks look like an empty queue.
    #[must_use]
    pub const fn lost_since(&self, earlier: &Counts) -> u64 {
        let known = self.total().saturating_add(self.forgotten.saturating_sub(earlier.forgotten));
        if self.epoch == earlier.epoch { 0 } else { earlier.total().saturating_sub(known) }
    }

    /// Whether a worker that leaves an empty queue does so now.
    #[doc(hidden)]
    #[must_use]
    pub const fn is_over(&self) -> bool {
        self.is_empty() || self.needs_input
    }

    /// Whether no task waits or is held.
    #[must_use]
    pub const fn is_empty(&self) -> bool {
        self.waiting == 0 && self.held == 0
    }
}
