//! What a task waits for. States come from the indexes, so that a result costs one step for each of
//! its dependents, however many dependencies those have (ADR 0145).

use std::sync::Arc;

use super::queue::Queue;
use crate::protocol::tasks::TaskState::{Cancelled, Done, Failed, Held, Waiting};
use crate::protocol::tasks::{Status, Task, TaskState};
use crate::sorted::SortedSet;

/// The dependencies by id that are not done. Each pair is a dependent and its dependency.
#[derive(Clone, Default, Debug)]
pub(super) struct Unmet {
    unfinished: SortedSet<(u64, u64)>,
    /// Failed or cancelled.
    failed: SortedSet<(u64, u64)>,
}

const fn has_failed(state: TaskState) -> bool {
    matches!(state, Failed | Cancelled)
}

impl Unmet {
    fn set(&mut self, dependent: u64, dependency: u64, state: Option<TaskState>) {
        self.unfinished.set((dependent, dependency), matches!(state, Some(Waiting | Held)));
        self.failed.set((dependent, dependency), state.is_some_and(has_failed));
    }
}

impl Queue {
    /// Enters a dependency by id into the indexes.
    pub(super) fn link(&mut self, dependency: u64, dependent: u64) {
        let state = self.state_of(dependency);
        self.set_dependent(dependency, dependent, true);
        self.unmet.set(dependent, dependency, state);
    }

    pub(super) fn unlink(&mut self, dependency: u64, dependent: u64) {
        self.set_dependent(dependency, dependent, false);
        self.unmet.set(dependent, dependency, None);
    }

    fn set_dependent(&mut self, dependency: u64, dependent: u64, is_in: bool) {
        // A task may name a dependency twice.
        if self.dependents.contains(&(dependency, dependent)) == is_in {
            return;
        }

        self.dependents.set((dependency, dependent), is_in);
        if !self.expiry.is_overdue(dependent) {
            self.expiry.refer_to_task(dependency, is_in);
        }
    }

    /// Enters the state of `task`, which was `before`, at the tasks that name it.
    pub(super) fn update_unmet(&mut self, task: &Task, before: TaskState) {
        let state = task.state();
        let stays_unfinished = !before.is_finished() && !state.is_finished();
        if state == before || stays_unfinished {
            return;
        }

        for dependent in self.named_dependents_of(task.number) {
            self.unmet.set(dependent, task.number, Some(state));
        }
    }

    /// Whether a task has an unfinished dependency by id, and no obstacle.
    pub(super) fn keeps_waiting(&self, number: u64) -> bool {
        let pairs = (number, 0)..=(number, u64::MAX);
        if self.unmet.unfinished.keys_in(pairs.clone()).next().is_none()
            || self.unmet.failed.keys_in(pairs).next().is_some()
        {
            return false;
        }

        if !self.with_batch_dependencies.contains(&number) {
            return true;
        }
        self.tasks
            .get(number)
            .is_some_and(|task| self.first_in_batches(&task, has_failed).is_none())
    }

    /// The id of a dependency that failed or was cancelled.
    pub(super) fn obstacle(&self, task: &Task) -> Option<String> {
        let failed = self.first_dependency(task, has_failed)?;
        Some(failed.spec.id.clone())
    }

    pub(super) fn is_ready(&self, task: &Task) -> bool {
        matches!(task.status, Status::Waiting { not_before: None })
            && task.details.question().is_none()
            && !self.relatives.waiting.contains(&task.number)
            && self.keys.holder_for(task.number).is_none()
            && self.first_dependency(task, |state| state != Done).is_none()
    }

    /// The first dependency in a wanted state. It reads none in another state, unless it is hidden.
    fn first_dependency(&self, task: &Task, is_wanted: fn(TaskState) -> bool) -> Option<Arc<Task>> {
        for id in &task.spec.after {
            for number in self.possible_numbers(id) {
                if number < task.number
                    && self.state_of(number).is_some_and(is_wanted)
                    && let Some(dependency) = self.tasks.get(number)
                    && dependency.spec.id == *id
                {
                    return Some(dependency);
                }
            }
        }
        self.first_in_batches(task, is_wanted)
    }

    /// The same among the members of batches that decide whether `task` waits or fails.
    fn first_in_batches(&self, task: &Task, is_wanted: fn(TaskState) -> bool) -> Option<Arc<Task>> {
        for name in &task.details.after_batches {
            let Some(batch) = self.batches.get(name) else { continue };
            for number in batch.blockers_of(task.number) {
                if self.state_of(number).is_some_and(is_wanted) {
                    return self.tasks.get(number);
                }
            }
        }
        None
    }
}
