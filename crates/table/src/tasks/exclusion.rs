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
//! A sweep visits all tasks in their order, some with each batch of the log.

use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::queue_mut::QueueMut;
use super::{FORGOTTEN_AT_ONCE, RETENTION, Tasks};
use crate::protocol::attempts::AttemptEnd;
use crate::protocol::changes::{Excluded, Exclusion};
use crate::protocol::tasks::TaskState::{Cancelled, Done, Failed, Held, Waiting};
use crate::protocol::tasks::{Task, TaskState};
use crate::protocol::{Name, NodeKey, Outcome};

/// A task that was cancelled or has failed longer ago does not run again by itself. It may be out
/// of date, and the node may have been honest then.
const REVIVED_WITHIN: Duration = Duration::from_secs(24 * 3_600);
const WITHHELD: &str = "its result is withheld, because its worker was frozen or denied";

#[derive(Clone, Default, Debug, Serialize, Deserialize)]
pub(crate) struct Exclusions {
    pub(crate) nodes: Excluded,
    /// The queue and the number at which the sweep continues.
    pub(super) sweep: Option<(Name, u64)>,
    /// Whether tasks were imported or merged that `nodes` has not been applied to.
    pub(crate) is_stale: bool,
}

impl Tasks {
    /// Replaces the excluded nodes, and begins a sweep.
    pub(crate) fn exclude(&mut self, nodes: Excluded, clock: Duration) {
        self.totals.origin_ms.get_or_insert(0);
        let sweep = self.queues.keys().next().map(|first| (first.clone(), 0));
        self.exclusions = Exclusions { nodes, sweep, is_stale: false };
        self.sweep(clock);
    }

    /// Whether exactly `nodes` are excluded, and no tasks were imported or merged since.
    pub fn excludes(&self, nodes: &Excluded) -> bool {
        !self.exclusions.is_stale && self.exclusions.nodes == *nodes
    }

    /// Whether the excluded nodes have yet to be applied to some tasks, which takes further
    /// batches.
    pub const fn is_sweeping(&self) -> bool {
        self.exclusions.sweep.is_some()
    }

    /// Takes one step of the sweep, if there is one.
    pub(super) fn sweep(&mut self, clock: Duration) {
        let Some((first, from)) = self.exclusions.sweep.take() else { return };
        let all = self.queues.range(&first..).flat_map(|(name, queue)| {
            let from = if *name == first { from } else { 0 };
            queue.tasks.range(from..).map(move |(number, _)| (name.clone(), *number))
        });
        let mut step: Vec<_> = all.take(FORGOTTEN_AT_ONCE + 1).collect();
        if step.len() > FORGOTTEN_AT_ONCE {
            self.exclusions.sweep = step.pop();
        }
        let nodes = std::mem::take(&mut self.exclusions.nodes);
        for (name, number) in step {
            self.at(&name, clock, |edit| edit.apply_exclusions(number, &nodes));
        }
        self.exclusions.nodes = nodes;
        self.evict(clock);
    }
}

impl QueueMut<'_> {
    fn task(&self, number: u64) -> Option<&Task> {
        self.queue.tasks.get(&number).map(Arc::as_ref)
    }

    fn apply_exclusions(&mut self, number: u64, nodes: &Excluded) -> Option<()> {
        let task = self.task(number)?;
        if let Some(exclusion) = task.author().and_then(|author| nodes.get(&author)) {
            self.hide(number);
            if *exclusion == Exclusion::Final {
                self.remove(number);
            }
            return Some(());
        }
        self.show(number);
        if let Some((by, state, attempts)) = self.task(number)?.marks().undone {
            if nodes.contains_key(&by) {
                return Some(());
            }
            self.redo(number, state, attempts);
        }
        self.undo(number, nodes)
    }

    /// Cancelling the task stops its worker, and fails the tasks that wait for it.
    fn hide(&mut self, number: u64) -> Option<()> {
        let task = self.task(number).filter(|task| !task.is_hidden())?;
        // The sweep may have cancelled one of its dependencies first.
        let was_open = !task.state.is_finished() || task.details.blocked_by.is_some();
        if !task.state.is_finished() {
            self.set_state(number, Cancelled, None);
        }
        self.change(number, |task| {
            task.change_marks(|marks| (marks.is_hidden, marks.was_open) = (true, was_open));
        });
        Some(())
    }

    fn show(&mut self, number: u64) -> Option<()> {
        let task = self.task(number).filter(|task| task.is_hidden())?;
        let waits = task.marks().was_open;
        self.change(number, |task| {
            task.change_marks(|marks| (marks.is_hidden, marks.was_open) = (false, false));
        });
        if waits {
            self.set_state(number, Waiting, None);
        }
        Some(())
    }

    fn undo(&mut self, number: u64, nodes: &Excluded) -> Option<()> {
        let task = self.task(number).filter(|task| task.details.blocked_by.is_none())?;
        let worker = task.holder.as_ref().map(|it| it.node).filter(|it| nodes.contains_key(it));
        let managed = task.marks().managed.filter(|(by, before, fence)| {
            nodes.contains_key(by) && *before != task.state && *fence == task.fence
        });
        let has_result =
            task.details.history.last().and_then(|it| it.end) == Some(AttemptEnd::Done);
        let (by, state) = match (task.state, worker, managed) {
            (Held, Some(_), _) => {
                self.release(number);
                return Some(());
            }
            // The work may have had effects, so a person decides whether it runs again.
            (Done, Some(by), _) => (by, Failed),
            (Waiting | Failed | Cancelled, _, Some((by, before, _))) => (by, before),
            (Failed, Some(by), None) if !has_result => (by, Waiting),
            _ => return None,
        };
        let kept_for = task.due.unwrap_or_default().saturating_sub(self.clock);
        if state == Waiting && kept_for < RETENTION - REVIVED_WITHIN {
            return None;
        }
        let undone = (by, task.state, task.attempts);
        self.set_state(number, state, (state == Waiting).then_some(0));
        self.change(number, |task| {
            task.change_marks(|marks| marks.undone = Some(undone));
            if undone.1 == Done {
                task.error = WITHHELD.into();
            }
        });
        Some(())
    }

    fn redo(&mut self, number: u64, state: TaskState, attempts: u32) {
        self.set_state(number, state, Some(attempts));
        self.change(number, |task| {
            task.change_marks(|marks| marks.undone = None);
            if state == Done {
                let mut errors = task.details.history.iter().map(|attempt| &attempt.error);
                task.error = errors.rfind(|error| !error.is_empty()).cloned().unwrap_or_default();
            }
        });
    }

    /// Moves a task to a state other than held, and its dependents with it. It keeps its attempts
    /// unless a number is given. Instead of waiting for a dependency that has failed, it fails.
    fn set_state(&mut self, number: u64, state: TaskState, attempts: Option<u32>) -> Option<()> {
        if self.task(number)?.state == Held {
            self.release(number);
        }
        let task = self.task(number)?;
        let attempts = attempts.unwrap_or(task.attempts);
        if matches!((task.state, state), (Failed | Cancelled, Waiting | Done))
            && self.retry(number) != Outcome::Applied
            && state == Waiting
        {
            self.fail_if_blocked(number);
        }
        if state.is_finished() {
            self.finish(number, |task| (task.state, task.details.blocked_by) = (state, None));
        }
        self.change(number, |task| task.attempts = attempts);
        Some(())
    }

    /// Notes that `by` is about to cancel or retry a task.
    pub(super) fn note_managed(&mut self, number: u64, by: NodeKey) {
        if self.totals.origin_ms.is_none() {
            return;
        }
        self.change(number, |task| {
            let (state, fence) =
                (if task.state == Held { Waiting } else { task.state }, task.fence);
            let own = task.marks().managed.filter(|earlier| (earlier.0, earlier.2) == (by, fence));
            task.change_marks(|marks| marks.managed = own.or(Some((by, state, fence))));
            keep_undone(task);
        });
    }
}

/// Somebody has acted on the task, so the end of an exclusion does not change it any more.
pub(super) fn keep_undone(task: &mut Task) {
    if task.marks().undone.is_some() {
        (task.result, task.details.result_signature) = (None, None);
        task.change_marks(|marks| marks.undone = None);
    }
}
