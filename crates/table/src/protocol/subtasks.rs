//! Tasks that an attempt adds, and for which its own task then waits (ADR 0159). Since version 6.

use serde::{Deserialize, Serialize};

use super::Name;
use super::options::{CALL, PARENT, STEPS_HASH};
use super::steps::StepRow;
use super::tasks::{Task, TaskSpec, TaskState};

/// The most levels of subtasks below a task that has no parent.
pub const MAX_DEPTH: u8 = 16;
/// The most subtasks of one task, in all queues and attempts together.
pub const MAX_SUBTASKS: u64 = 500_000;
/// The most calls that a [`SubtaskWait`] names as read.
pub const MAX_READ_CALLS: usize = 256;
/// How the history words an attempt that has ended to wait for subtasks. The table stores it, so
/// it never changes.
pub(crate) const WAITS_FOR_SUBTASKS: &str = "waits for subtasks";
/// Begins the error with which the workers stop a start in place of replacing subtasks.
pub const STOPPED_BEFORE_REPLACING: &str =
    "this start would add subtasks in place of finished ones";
/// Begins the error with which the workers stop a start that has skipped calls of earlier ones.
pub const LEFT_OUT_CALLS: &str =
    "this start has left out calls of `subtasks` that an earlier one has made";
/// Begins the mark of a reader's copy that waits for its key. The id of a task follows.
pub(super) const KEY_HELD_BY: &str = "waits for the key of ";

/// The option of a subtask that names its parent, which is in the same scope.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Parent {
    /// The name of its queue.
    pub queue: String,
    /// Its id.
    pub id: String,
    /// When it was added. A later task with the same id is another parent.
    pub added_ms: u64,
    /// The fence of the attempt that has added the subtask.
    pub fence: u64,
    /// The level of the subtask: 1 if the parent has no parent itself.
    pub depth: u8,
}

impl TaskSpec {
    /// The task whose attempt has added this one.
    pub fn parent(&self) -> Option<Parent> {
        self.options.get(PARENT)
    }

    /// The call of its parent that has added it; `None` if that was before release 0.1.6.
    pub fn call(&self) -> Option<u32> {
        self.options.get(CALL)
    }

    /// The hash of the steps and waits that had returned before that call; 0 for none.
    pub fn steps_hash(&self) -> u32 {
        self.options.get(STEPS_HASH).unwrap_or(0)
    }

    /// How many ancestors it has.
    pub fn depth(&self) -> u8 {
        self.parent().map_or(0, |parent| parent.depth)
    }
}

impl Task {
    /// Marks a reader's copy of a waiting task. Otherwise only a failed task has `blocked_by`, so
    /// the mark needs no field of its own.
    pub(crate) fn mark_as_waiting_for_subtasks(&mut self) {
        self.details.blocked_by = Some(WAITS_FOR_SUBTASKS.into());
    }

    /// Whether a reader's copy has that mark.
    pub fn waits_for_subtasks(&self) -> bool {
        self.state() == TaskState::Waiting
            && self.details.blocked_by.as_deref() == Some(WAITS_FOR_SUBTASKS)
    }

    /// Marks a reader's copy of a task whose key the task `id` has, in the same way.
    pub(crate) fn mark_as_waiting_for_key(&mut self, id: &str) {
        self.details.blocked_by = Some(format!("{KEY_HELD_BY}{id}"));
    }

    /// The id in that mark.
    pub fn key_holder(&self) -> Option<&str> {
        if self.state() != TaskState::Waiting {
            return None;
        }
        self.details.blocked_by.as_deref()?.strip_prefix(KEY_HELD_BY)
    }

    /// Removes all marks of a reader's copy, so that it can be stored.
    pub fn remove_marks_of_waits(&mut self) {
        if self.state() == TaskState::Waiting {
            self.details.blocked_by = None;
            self.details.change_progress(|progress| progress.is_throttled = false);
        }
    }
}

/// What an attempt waits for. A *call* is one list of subtasks, and is named by a hash of their
/// ids. The table uses that to notice a function that asks for other subtasks at each start.
#[derive(Clone, Default, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub struct SubtaskWait {
    /// The call that has unfinished subtasks.
    pub call: u32,
    /// The last 256 calls whose results this attempt has read.
    pub read: Vec<u32>,
    /// It travels beside the wait, whose encoding is that of version 6.
    #[doc(hidden)]
    #[serde(skip)]
    pub skipped: Option<Skipped>,
}

/// The subtasks of earlier starts that a start has not asked for (ADR 0176). Since version 7.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Skipped {
    /// All of them since the checkpoint. The next start is not expected to ask for them.
    pub total: u64,
    /// Those in whose place this start has added others.
    pub replaced: u64,
}

/// What the earlier starts of a task have left for the running one. Since version 7.
#[derive(Clone, Default, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct EarlierStarts {
    /// By queue: how many subtasks they have added, from the one that has saved the checkpoint on.
    pub subtasks: Vec<(String, u64)>,
    /// How many of those the last start has skipped.
    pub skipped: u64,
    /// The call for which the last one has waited.
    pub last_call: Option<u32>,
    /// How long the longest one took.
    pub longest_ms: u64,
    /// Whether one has stopped in place of replacing subtasks, and a person has retried the task.
    pub may_replace: bool,
    /// The fence of the last one that has asked a question or postponed the task; or 0.
    pub paused_fence: u64,
}

/// A subtask that waits for a reply, with one of its ancestors. Since version 7.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub struct SubtaskQuestion {
    /// The id of the ancestor, in the queue that was asked about.
    pub ancestor: String,
    /// The queue of the subtask.
    pub queue: String,
    /// Its id.
    pub id: String,
    /// The fence of the attempt that has asked.
    pub fence: u64,
    /// What it has asked.
    pub question: String,
    /// If a wait has asked: its name. The answer is then a signal to the task `id`, which may be
    /// the ancestor itself.
    #[serde(skip)]
    pub signal: Option<String>,
}

/// One step of the search for such questions.
#[derive(Clone, Default, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct QuestionPage {
    /// It may be empty although more follow.
    pub questions: Vec<SubtaskQuestion>,
    /// The queue and the number of the last subtask that it has looked at, if more are left.
    pub next: Option<(Name, u64)>,
}

impl SubtaskWait {
    /// Keeps only the end of a longer list of calls.
    #[must_use]
    pub fn new(call: u32, read: &[u32]) -> Self {
        let read = read[read.len().saturating_sub(MAX_READ_CALLS)..].into();
        SubtaskWait { call, read, skipped: None }
    }
}

/// The bound that further subtasks would exceed.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum SubtaskLimit {
    /// [`MAX_DEPTH`].
    Depth,
    /// [`MAX_SUBTASKS`].
    Number,
}

/// How many direct subtasks of a task are in each state.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub struct SubtaskCounts {
    /// Those that wait or are running.
    pub unfinished: u64,
    /// Those that are done.
    pub done: u64,
    /// Those that failed or were cancelled.
    pub failed: u64,
}

impl SubtaskCounts {
    /// How many subtasks the task has.
    #[must_use]
    pub const fn total(&self) -> u64 {
        self.unfinished.saturating_add(self.done).saturating_add(self.failed)
    }
}

/// One task of a tree. The rows are in pre-order, so each follows its parent.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub struct TreeRow {
    /// 0 for the task that was asked about, 1 for its subtasks, and so on.
    pub level: u8,
    /// The name of its queue.
    pub queue: String,
    /// Its id.
    pub id: String,
    /// Its state.
    pub state: TaskState,
    /// All its subtasks, steps and waits, of which the tree may have only some.
    pub subtasks: SubtaskCounts,
    /// Present if it is a step or a wait. Its queue is then that of its parent, and its id names no
    /// task there.
    #[serde(skip)]
    pub step: Option<StepRow>,
}
