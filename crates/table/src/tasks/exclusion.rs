//! What the freeze or the denial of a node does to tasks, and how that is reversed (ADR 0098).
//!
//! ```text
//!   the node         while it is excluded                      afterwards
//!   added it         cancelled and hidden; purged if final     as before
//!   holds it         released
//!   finished it      failed, with the result withheld          done, unless it was retried
//!   failed it        waiting                                   failed, unless it was taken
//!   cancelled or     as before that                            as the node left it, unless it
//!   retried it                                                 was taken
//! ```
//!
//! A sweep visits all tasks in their order, some with each batch of the log. It spares the done
//! tasks and the results that a denial keeps (`kept.rs`).

use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::attempts::last_error;
use super::queue_mut::QueueMut;
use super::retention::retention;
use super::{FORGOTTEN_AT_ONCE, Tasks};
use crate::protocol::attempts::AttemptEnd;
use crate::protocol::changes::{Excluded, Exclusion, Managed, Undone};
use crate::protocol::tasks::TaskState::{Cancelled, Done, Failed, Held, Waiting};
use crate::protocol::tasks::{Status, Task, TaskState};
use crate::protocol::{Name, NodeKey, Outcome};

/// A task that was cancelled or has failed longer ago does not run again by itself. It may be out
/// of date, and the node may have been honest then.
const REVIVED_WITHIN: Duration = Duration::from_secs(24 * 3_600);
const WITHHELD: &str = "its result is withheld, because its worker was frozen or denied";

#[derive(Clone, Default, Debug, Serialize, Deserialize)]
pub(crate) struct Exclusions {
    pub(crate) nodes: Excluded,
    /// The task at which the sweep continues.
    sweep: Option<TaskKey>,
    /// Whether tasks were imported or merged that `nodes` has not been applied to.
    pub(crate) is_stale: bool,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
struct TaskKey {
    queue: Name,
    number: u64,
}

impl Tasks {
    /// Replaces the excluded nodes, and begins a sweep.
    pub(crate) fn exclude(&mut self, nodes: Excluded, clock: Duration) {
        self.totals.enable_version_3();

        let sweep =
            self.queues.keys().next().map(|first| TaskKey { queue: first.clone(), number: 0 });
        self.exclusions = Exclusions { nodes, sweep, is_stale: false };
        self.sweep(clock);
    }

    /// Whether exactly `nodes` are excluded, and no tasks were imported or merged since.
    pub fn excludes(&self, nodes: &Excluded) -> bool {
        !self.exclusions.is_stale && self.exclusions.nodes == *nodes
    }

    /// How the table excludes `node`, if it does.
    pub fn exclusion_of(&self, node: &NodeKey) -> Option<Exclusion> {
        self.exclusions.nodes.get(node).copied()
    }

    /// Whether the excluded nodes have yet to be applied to some tasks, which takes further
    /// batches.
    pub const fn is_sweeping(&self) -> bool {
        self.exclusions.sweep.is_some()
    }

    /// Takes one step of the sweep, if there is one.
    pub(super) fn sweep(&mut self, clock: Duration) {
        let Some(start) = self.exclusions.sweep.take() else { return };

        let remaining = self.queues.range(&start.queue..).flat_map(|(name, queue)| {
            let from = if *name == start.queue { start.number } else { 0 };
            queue.tasks.numbers(from..).map(move |number| TaskKey { queue: name.clone(), number })
        });
        // The one task beyond the limit is where the next step continues.
        let mut step: Vec<_> = remaining.take(FORGOTTEN_AT_ONCE + 1).collect();
        if step.len() > FORGOTTEN_AT_ONCE {
            self.exclusions.sweep = step.pop();
        }

        // The nodes are moved out meanwhile, because `at` borrows all of `self`.
        let nodes = std::mem::take(&mut self.exclusions.nodes);
        for TaskKey { queue, number } in step {
            self.at(&queue, clock, |edit| edit.apply_exclusions(number, &nodes));
        }
        self.exclusions.nodes = nodes;

        self.evict(clock);
    }
}

impl QueueMut<'_> {
    fn task(&self, number: u64) -> Option<Arc<Task>> {
        self.queue.tasks.get(number)
    }

    /// Whether a denial keeps `task`, although its author is excluded.
    fn is_task_kept(&self, task: &Task) -> bool {
        let Some(version_8) = &self.totals.version_8 else { return false };
        version_8.kept.has(|| task.kept_as_task(self.name))
    }

    /// Whether a denial keeps the result of `task`, although its worker is excluded.
    fn is_result_kept(&self, task: &Task) -> bool {
        let Some(version_8) = &self.totals.version_8 else { return false };
        version_8.kept.has(|| task.kept_as_result(self.name))
    }

    fn apply_exclusions(&mut self, number: u64, nodes: &Excluded) {
        let Some(task) = self.task(number) else { return };
        if let Some(exclusion) = task.author().and_then(|author| nodes.get(&author))
            && !self.is_task_kept(&task)
        {
            self.hide(number);
            if *exclusion == Exclusion::Final {
                self.remove(number);
            }
            return;
        }

        self.show(number);
        if let Some(task) = self.task(number)
            && let Some(undone) = task.marks().undone
        {
            let is_kept = undone.state == Done && self.is_result_kept(&task);
            if nodes.contains_key(&undone.by) && !is_kept {
                return;
            }
            self.redo(number, undone.state, undone.attempts);
        }

        self.undo(number, nodes);
    }

    /// Cancelling the task stops its worker, and fails the tasks that wait for it.
    fn hide(&mut self, number: u64) {
        let Some(task) = self.task(number) else { return };
        if task.is_hidden() {
            return;
        }

        // The sweep may have cancelled one of its dependencies first.
        let was_open = !task.state().is_finished() || task.details.blocked_by.is_some();
        if !task.state().is_finished() {
            // For its waiters, the task is gone.
            self.queue.removals.note(&task, self.clock);
            self.set_state(number, Cancelled, None);
        }

        // No job keeps a hidden task that counts as unfinished, so it needs a timer of its own.
        if was_open && self.queue.expiry.is_overdue(number) {
            let kept_until = Some(self.clock.saturating_add(retention()));
            self.change(number, |task| task.status = Status::new(task.state(), kept_until));
        }

        self.change(number, |task| {
            task.change_marks(|marks| {
                marks.is_hidden = true;
                marks.was_open = was_open;
            });
        });
    }

    /// Reverses `hide`.
    fn show(&mut self, number: u64) {
        let Some(task) = self.task(number) else { return };
        if !task.is_hidden() {
            return;
        }

        let was_open = task.marks().was_open;
        self.change(number, |task| {
            task.change_marks(|marks| {
                marks.is_hidden = false;
                marks.was_open = false;
            });
        });
        if was_open {
            self.set_state(number, Waiting, None);
        }
    }

    /// Takes back what one of the excluded `nodes` did to a task, and records that for `redo`.
    fn undo(&mut self, number: u64, nodes: &Excluded) {
        let Some(task) = self.task(number) else { return };
        if task.details.blocked_by.is_some() {
            return;
        }

        let excluded_worker = match &task.holder {
            Some(holder) if nodes.contains_key(&holder.node) => Some(holder.node),
            _ => None,
        };
        // A cancellation or a retry stays once the task was taken again, with a new fence.
        let managed = task.marks().managed.filter(|managed| {
            nodes.contains_key(&managed.by)
                && managed.state_before != task.state()
                && managed.fence == task.fence
        });
        let last_end = task.details.history.last().and_then(|attempt| attempt.end);
        let has_result = last_end == Some(AttemptEnd::Done);

        let (by, state) = match (task.state(), excluded_worker, managed) {
            (Held, Some(_), _) => {
                self.release(number);
                return;
            }
            (Done, Some(_), _) if self.is_result_kept(&task) => return,
            // The work may have had effects, so a person decides whether it runs again.
            (Done, Some(by), _) => (by, Failed),
            (Waiting | Failed | Cancelled, _, Some(managed)) => (managed.by, managed.state_before),
            (Failed, Some(by), None) if !has_result => (by, Waiting),
            _ => return,
        };

        // What is left of its retention tells how long ago the task has ended.
        let kept_for = task.status.timer().unwrap_or_default().saturating_sub(self.clock);
        if state == Waiting && kept_for < retention().saturating_sub(REVIVED_WITHIN) {
            return;
        }

        let undone = Undone { by, state: task.state(), attempts: task.attempts };
        let attempts = if state == Waiting { Some(0) } else { None };
        self.set_state(number, state, attempts);
        self.change(number, |task| {
            task.change_marks(|marks| marks.undone = Some(undone));
            if undone.state == Done {
                task.error = WITHHELD.into();
            }
        });
    }

    /// Reverses `undo`.
    fn redo(&mut self, number: u64, state: TaskState, attempts: u32) {
        self.set_state(number, state, Some(attempts));
        self.change(number, |task| {
            task.change_marks(|marks| marks.undone = None);
            if state == Done {
                task.error = last_error(&task.details.history);
            }
        });
    }

    /// Moves a task to a state other than held, and its dependents with it. It keeps its attempts
    /// unless a number is given. Instead of waiting for a dependency that has failed, it fails.
    fn set_state(&mut self, number: u64, state: TaskState, attempts: Option<u32>) {
        if self.task(number).is_some_and(|task| task.state() == Held) {
            self.release(number);
        }
        let Some(task) = self.task(number) else { return };
        let attempts = attempts.unwrap_or(task.attempts);

        if matches!((task.state(), state), (Failed | Cancelled, Waiting | Done)) {
            // Also on the way to `Done`, because its dependents have failed with it.
            let outcome = self.retry(number);
            if outcome != Outcome::Applied && state == Waiting {
                self.fail_if_blocked(number);
            }
        }

        if state.is_finished() {
            self.finish(number, state, |task| task.details.blocked_by = None);
        }
        self.change(number, |task| task.attempts = attempts);
    }

    /// Notes that `by` is about to cancel or retry a task.
    pub(super) fn note_managed(&mut self, number: u64, by: NodeKey) {
        if !self.totals.has_version_3() {
            return;
        }

        self.change(number, |task| {
            let state_before = if task.state() == Held { Waiting } else { task.state() };
            let fence = task.fence;
            let managed = match task.marks().managed {
                // Several changes by one node are undone together, to the state before the first.
                Some(earlier) if earlier.by == by && earlier.fence == fence => earlier,
                _ => Managed { by, state_before, fence },
            };
            task.change_marks(|marks| marks.managed = Some(managed));
            keep_undone(task);
        });
    }
}

/// Somebody has acted on the task, so the end of an exclusion does not change it any more.
pub(super) fn keep_undone(task: &mut Task) {
    if task.marks().undone.is_some() {
        task.result = None;
        task.details.result_signature = None;
        task.change_marks(|marks| marks.undone = None);
    }
}
