//! How protocol version 3 merges the tasks of a backup. Stored logs need these rules, and a node
//! of release 0.1.6 may still ask for such a merge.

use super::queue_mut::{QueueMut, size_of_task};
use crate::protocol::Outcome;
use crate::protocol::tasks::Task;
use crate::protocol::tasks::TaskState::{Cancelled, Done};

impl Task {
    /// Whether this is another copy of the task `known`, and has an end that `known` lacks. A
    /// result outweighs a failure, and a failure counts unless there was a later attempt.
    fn ends_unfinished(&self, known: &Task) -> bool {
        let is_further = match (self.state(), known.state()) {
            (_, Done | Cancelled) => false,
            (Done, _) => true,
            (own, theirs) => {
                own.is_finished() && !theirs.is_finished() && known.fence <= self.fence
            }
        };

        is_further
            && self.details.added_ms == known.details.added_ms
            && self.spec.body.fingerprint() == known.spec.body.fingerprint()
    }

    /// Whether this task was added after `known` had been cleared.
    pub(super) const fn reuses_id_of(&self, known: &Task) -> bool {
        known.state().is_finished() && known.details.added_ms < self.details.added_ms
    }
}

impl QueueMut<'_> {
    /// Adds the tasks that the queue lacks, and finishes those that are further in the backup. The
    /// times of `tasks` count from now.
    pub(super) fn merge_backup(&mut self, tasks: Vec<Task>) -> Outcome {
        let open = tasks.iter().filter(|task| !task.state().is_finished());
        let size = open.map(size_of_task).reduce(|a, b| a + b);
        if size.is_some_and(|size| !self.totals.has_room(size)) {
            return Outcome::Full;
        }

        for task in tasks {
            match self.queue.find(&task.spec.id) {
                None => {
                    self.append(task);
                }
                Some(known) if task.ends_unfinished(&known) => self.take_over(known.number, task),
                Some(known) if task.reuses_id_of(&known) => {
                    self.remove(known.number);
                    self.append(task);
                }
                Some(_) => {}
            }
        }
        Outcome::Applied
    }
}
