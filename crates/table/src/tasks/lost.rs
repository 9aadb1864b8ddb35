//! Placeholders for tasks that a damaged disk has lost (ADR 0130). A placeholder is a failed task,
//! so every client tells those who wait for it or read results. It never runs. From version 5 on,
//! adding the task again replaces it, and so does the merge of a sound copy.

use std::time::Duration;

use super::Tasks;
use super::ids::batch_name;
use super::queue_mut::QueueMut;
use super::retention::retention;
use super::task_map::Place;
use crate::protocol::attempts::{Details, TakeRequest};
use crate::protocol::options::Options;
use crate::protocol::tasks::TaskState::{Cancelled, Failed, Waiting};
use crate::protocol::tasks::{Payload, Status, Task, TaskSpec};
use crate::protocol::{Holder, Name};

/// With its number, this is the id of a placeholder if that of the task is lost too.
pub(super) const UNKNOWN_ID_PREFIX: &str = "lost.";
const DEPENDENCY_LOST: &str = "a task that it may depend on was lost with a damaged disk";

/// A task of a snapshot that cannot be read.
pub(crate) struct Unreadable {
    pub(crate) queue: Name,
    /// A free number between those of its neighbours.
    pub(crate) number: u64,
    /// The number of the last readable task before it, or 0.
    pub(crate) previous: u64,
    /// The id in its damaged bytes, if they have a valid one.
    pub(crate) id: Option<String>,
}

impl Task {
    /// The error of a placeholder. Clients up to release 0.1.5 recognise one by this text, so it
    /// must not change.
    pub const LOST: &str = "it was lost with a damaged disk; add it again with all its options";

    /// Whether it only stands for a lost task. It is blocked by itself, which no other task can be,
    /// and so no release retries it.
    pub fn is_lost(&self) -> bool {
        self.state() == Failed && self.details.blocked_by.as_ref() == Some(&self.spec.id)
    }

    /// The placeholder for the task `id`, at the time `clock`.
    pub fn lost(number: u64, id: String, clock: Duration) -> Task {
        Task {
            number,
            details: Details { blocked_by: Some(id.clone()), ..Details::default() },
            spec: TaskSpec {
                id,
                body: Payload::Bytes(Vec::new()),
                after: Vec::new(),
                max_attempts: 1,
                limit: Duration::from_secs(1),
                trace: None,
                options: Options::default(),
            },
            status: Status::Failed { kept_until: Some(clock.saturating_add(retention())) },
            attempts: 0,
            holder: None,
            fence: 0,
            deadline: Duration::ZERO,
            result: None,
            error: Task::LOST.into(),
        }
    }
}

/// The id that the task `number` would have if it were in one list with `neighbour`.
fn id_beside(neighbour: &Task, number: u64) -> Option<String> {
    let batch = batch_name(&neighbour.spec.id)?;
    let index: u64 = neighbour.spec.id[batch.len() + 1..].parse().ok()?;
    let index = index.checked_add(number)?.checked_sub(neighbour.number)?;
    if index == 0 {
        return None;
    }
    Some(format!("{batch}-{index}"))
}

impl QueueMut<'_> {
    /// The id of an unreadable task, if its neighbours or its own bytes tell it. The placeholders
    /// of later tasks must not be there yet.
    fn id_of(&self, unreadable: &Unreadable) -> Option<String> {
        let tasks = &self.queue.tasks;
        let number = unreadable.number;
        let previous = tasks.get(unreadable.previous);
        let by_previous = previous.and_then(|previous| id_beside(&previous, number));
        let next = tasks.numbers(number..).next().and_then(|next| tasks.get(next));
        let by_next = next.and_then(|next| id_beside(&next, number));

        // The task's own bytes are damaged, so neighbours that agree take precedence.
        let agree = by_next.is_some() && (unreadable.previous == 0 || by_previous == by_next);
        let id = if agree { by_next } else { unreadable.id.clone() };
        id.filter(|id| self.queue.find(id).is_none())
    }

    fn insert_placeholder(&mut self, number: u64, id: String) {
        let task = Task::lost(number, id, self.clock);
        self.insert_at(&task, Place::Memory(task.clone().into()));
    }

    /// Puts `task` at its number, in the place of the placeholder if there is one. The tasks that
    /// have failed with that wait again.
    pub(super) fn replace_lost(&mut self, task: Task) {
        let number = task.number;
        let dependents = self.queue.named_dependents_of(number);
        let blocked = self.queue.dependents_of(number);

        self.remove(number);
        self.insert(task);
        for dependent in dependents {
            self.queue.link(number, dependent);
        }

        for dependent in blocked {
            let Some(task) = self.queue.tasks.get(dependent) else { continue };
            if task.details.blocked_by.is_some() && !task.is_hidden() {
                self.retry(dependent);
            }
        }
    }
}

impl Tasks {
    /// How many placeholders of lost tasks there are.
    pub fn lost(&self) -> u64 {
        self.queues.values().map(|queue| queue.lost).sum()
    }

    /// Adds the placeholder of a task. Returns its id, and whether that is the task's own.
    pub(crate) fn add_placeholder(
        &mut self,
        unreadable: &Unreadable,
        clock: Duration,
    ) -> (String, bool) {
        self.at(&unreadable.queue, clock, |edit| {
            let id = edit.id_of(unreadable);
            let is_known = id.is_some();
            let id = id.unwrap_or_else(|| format!("{UNKNOWN_ID_PREFIX}{}", unreadable.number));
            edit.insert_placeholder(unreadable.number, id.clone());
            (id, is_known)
        })
    }

    /// Starts the retention of a placeholder again. Returns false if no task has this id.
    pub(crate) fn renew_placeholder(&mut self, name: &Name, id: &str, clock: Duration) -> bool {
        self.at(name, clock, |edit| {
            let Some(task) = edit.queue.find(id) else { return false };
            if task.is_lost() {
                edit.change(task.number, |task| *task = Task::lost(task.number, id.into(), clock));
            }
            true
        })
    }

    /// Adds a placeholder for a missing task that an entry of the log names.
    pub(crate) fn append_placeholder(&mut self, name: &Name, id: String, clock: Duration) {
        self.at(name, clock, |edit| {
            let last = edit.queue.tasks.last_number().unwrap_or(0);
            edit.insert_placeholder(last.saturating_add(1), id);
        });
    }

    /// Fails the tasks that may wait for a lost one whose id is unknown. They would otherwise run
    /// without it. `task retry` lets them run.
    pub(crate) fn fail_possible_dependents(&mut self, name: &Name, lost: u64, clock: Duration) {
        self.at(name, clock, |edit| {
            let later: Vec<u64> = edit.queue.with_dependencies.keys_in(lost..).collect();
            for number in later {
                let Some(task) = edit.queue.tasks.get(number) else { continue };
                let may_depend = !task.details.after_batches.is_empty()
                    || edit.queue.named_dependencies(&task).count() < task.spec.after.len();
                if may_depend && task.state() == Waiting && task.fence == 0 {
                    edit.finish(number, Failed, |task| task.error = DEPENDENCY_LOST.into());
                }
            }
        });
    }

    /// Begins the attempt that an entry of the log reports on, unless the task has had it.
    pub(crate) fn replay_attempt(
        &mut self,
        name: &Name,
        (id, fence): (&str, u64),
        holder: &Holder,
        diverged_at: Duration,
        clock: Duration,
    ) {
        self.at(name, clock, |edit| {
            let Some(task) = edit.queue.find_shown(id) else { return };
            if task.fence >= fence || task.is_lost() || task.state() == Cancelled {
                return;
            }

            // A result from the replay yields: this later attempt shows that it was refused.
            if let Status::Done { kept_until } = task.status
                && kept_until <= Some(diverged_at.saturating_add(retention()))
            {
                return;
            }

            edit.change(task.number, |task| {
                task.result = None;
                task.details.result_signature = None;
                task.details.blocked_by = None;
            });

            let take = TakeRequest { ttl: task.spec.limit, ..TakeRequest::default() };
            edit.begin(task.number, Holder { nonce: fence, ..holder.clone() }, &take, fence, false);
        });
    }

    /// Ends all running attempts so that they do not count.
    pub(crate) fn release_all(&mut self, clock: Duration) {
        let names: Vec<Name> = self.queues.keys().cloned().collect();
        for name in names {
            self.at(&name, clock, |edit| {
                let held: Vec<u64> = edit.queue.holders.values().copied().collect();
                for number in held {
                    edit.release(number);
                }
            });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_placeholder_keeps_the_error_that_released_clients_look_for() {
        let task = Task::lost(1, "t-1".into(), Duration::ZERO);
        assert!(task.is_lost());
        assert_eq!(
            task.error,
            "it was lost with a damaged disk; add it again with all its options"
        );
    }
}
