//! What a worker remembers of failed attempts, to tell a fault of its options from those of tasks.

use std::cell::{Cell, RefCell};
use std::collections::HashSet;

/// A task has three attempts by default, so none has failed when the third is given back.
const SUSPECT_COUNT: usize = 3;

#[derive(Default)]
pub(super) struct Failures {
    pub(super) check_has_passed: Cell<bool>,
    /// Whether the worktree is known not to be the cause of failures of the check.
    pub(super) is_worktree_ready: Cell<bool>,
    /// The agent was denied a tool, and changed nothing.
    pub(super) denial: Streak,
    /// The tasks at which the model has failed once while it answered another prompt.
    pub(super) outages: RefCell<HashSet<u64>>,
}

/// The failures of one step, until it passes for the first time.
#[derive(Default)]
pub(super) struct Streak {
    pub(super) has_passed: Cell<bool>,
    count: Cell<usize>,
    first_task: Cell<u64>,
    has_other_task: Cell<bool>,
}

impl Streak {
    /// Counts a failure at the task with this number. Returns whether the step seems to fail for
    /// every task.
    pub(super) fn fail(&self, task: u64) -> bool {
        if self.count.replace(self.count.get() + 1) == 0 {
            self.first_task.set(task);
        } else if task != self.first_task.get() {
            self.has_other_task.set(true);
        }
        !self.has_passed.get() && self.has_other_task.get() && self.count.get() >= SUSPECT_COUNT
    }
}
