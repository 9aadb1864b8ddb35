//! Merges the tasks of a backup into a group that was recovered from an older one.

use super::queue_mut::{QueueMut, size_of_task};
use super::{OPEN_BYTES, RETENTION};
use crate::protocol::Outcome;
use crate::protocol::tasks::Task;
use crate::protocol::tasks::TaskState::{Done, Failed};

impl QueueMut<'_> {
    /// Adds the tasks that the queue lacks, and finishes those that are further in the backup. The
    /// times of `tasks` count from now.
    pub(super) fn merge(&mut self, tasks: Vec<Task>) -> Outcome {
        let open = tasks.iter().filter(|task| !task.state.is_finished());
        let bytes: usize = open.map(size_of_task).sum();
        if bytes > 0 && self.totals.open_bytes + bytes > 2 * OPEN_BYTES {
            return Outcome::Full;
        }
        for task in tasks {
            match self.queue.find(&task.spec.id) {
                None => self.append(task),
                Some(known) if task.ends_unfinished(known) => self.take_over(known.number, task),
                Some(known) if task.reuses_id_of(known) => {
                    self.remove(known.number);
                    self.append(task);
                }
                Some(_) => {}
            }
        }
        Outcome::Applied
    }

    fn append(&mut self, task: Task) {
        let last = self.queue.tasks.keys().next_back().copied().unwrap_or(0);
        let due = if task.state.is_finished() { Some(RETENTION) } else { task.due };
        self.import(Task { number: last.saturating_add(1), due, ..task });
    }

    fn take_over(&mut self, number: u64, saved: Task) {
        let has_failed = self.queue.tasks.get(&number).is_some_and(|known| known.state == Failed);
        if has_failed && saved.state == Done {
            // Its dependents have failed with it.
            self.retry(number);
        }
        self.finish(number, |task| {
            task.change_marks(|marks| marks.undone = None);
            (task.state, task.result, task.error) = (saved.state, saved.result, saved.error);
            (task.attempts, task.holder, task.fence) = (saved.attempts, saved.holder, saved.fence);
            task.details.blocked_by = saved.details.blocked_by;
            task.details.history = saved.details.history;
            task.details.result_signature = saved.details.result_signature;
        });
    }
}
