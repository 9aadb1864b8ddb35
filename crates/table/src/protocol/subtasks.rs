//! Tasks that an attempt adds, and for which its own task then waits (ADR 0159). Since version 6.

use serde::{Deserialize, Serialize};

use super::options::PARENT;
use super::tasks::{Task, TaskSpec, TaskState};

/// The most levels of subtasks below a task that has no parent.
pub const MAX_DEPTH: u8 = 16;
/// The most subtasks of one task, in all queues and attempts together.
pub const MAX_SUBTASKS: u64 = 500_000;
/// The most calls that a [`SubtaskWait`] names as read.
pub const MAX_READ_CALLS: usize = 256;
/// How the history words an attempt that has ended to wait for subtasks. The table stores it, so
/// it never changes.
pub const WAITS_FOR_SUBTASKS: &str = "waits for subtasks";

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

    /// How many ancestors it has.
    pub fn depth(&self) -> u8 {
        self.parent().map_or(0, |parent| parent.depth)
    }
}

impl Task {
    /// Marks a reader's copy of a waiting task. Otherwise only a failed task has `blocked_by`, and
    /// older releases ignore it here, so the encoding stays one that they can read.
    pub(crate) fn mark_as_waiting_for_subtasks(&mut self) {
        self.details.blocked_by = Some(WAITS_FOR_SUBTASKS.into());
    }

    /// Whether a reader's copy has that mark.
    pub fn waits_for_subtasks(&self) -> bool {
        self.state() == TaskState::Waiting
            && self.details.blocked_by.as_deref() == Some(WAITS_FOR_SUBTASKS)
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
}

impl SubtaskWait {
    /// Keeps only the end of a longer list of calls.
    #[must_use]
    pub fn new(call: u32, read: &[u32]) -> Self {
        SubtaskWait { call, read: read[read.len().saturating_sub(MAX_READ_CALLS)..].into() }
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
    /// All its subtasks, of which the tree may have only some.
    pub subtasks: SubtaskCounts,
}
