//! Cancels the tasks of a queue or a batch in steps. With one request for each, workers would
//! finish short tasks faster than they are cancelled.

use std::collections::BTreeSet;
use std::time::Duration;

use super::ids::hash_of;
use super::{FORGOTTEN_AT_ONCE, Tasks};
use crate::protocol::tasks::TaskState::{Held, Waiting};
use crate::protocol::tasks::{TaskAction, TaskOp, TaskOutcome, TaskRequest};
use crate::protocol::{Holder, Name, Outcome};

impl Tasks {
    /// The newest go first, so that no task fails because its dependency was cancelled.
    pub(super) fn cancel_all(
        &mut self,
        (name, holder): (&Name, &Holder),
        (batch, before): (Option<&str>, u64),
        clock: Duration,
    ) -> Outcome {
        let mut ids = Vec::new();
        let mut next = None;
        if let Some(queue) = self.queues.get(name) {
            let mut numbers = Vec::new();
            for state in [Waiting, Held] {
                let newest = queue.by_state[state as usize].keys_in(..before).rev();
                numbers.extend(newest.take(FORGOTTEN_AT_ONCE));
            }
            numbers.sort_unstable_by(|a, b| b.cmp(a));
            numbers.truncate(FORGOTTEN_AT_ONCE);
            if numbers.len() == FORGOTTEN_AT_ONCE {
                next = numbers.last().copied();
            }

            if let Some(batch) = batch.map(hash_of) {
                numbers.retain(|number| queue.by_batch.contains(batch, *number));
            }
            ids.extend(queue.numbered(numbers.iter().copied()).map(|task| task.spec.id.clone()));

            // A parent that a later step cancels would meanwhile go on without its subtasks.
            if batch.is_none() {
                let selected = BTreeSet::from_iter(ids.clone());
                let ancestors = self.ancestors_in_queue(name, &numbers);
                ids.extend(ancestors.into_iter().filter(|id| !selected.contains(id)));
            }
        }

        let count = self.cancel_each((name, holder), ids, clock);
        Outcome::Task(TaskOutcome::Cancelled { count, next })
    }

    /// Cancels the tasks with these ids in this order, and returns how many are cancelled then.
    pub(super) fn cancel_each(
        &mut self,
        (name, holder): (&Name, &Holder),
        ids: Vec<String>,
        clock: Duration,
    ) -> u64 {
        let mut count = 0;
        for id in ids {
            let op = TaskOp::Act { id, action: TaskAction::Cancel };
            let request = TaskRequest { name: name.clone(), holder: holder.clone(), op };
            // A cancellation issues no fence.
            if self.execute(request, clock, &mut 0) == Outcome::Applied {
                count += 1;
            }
        }
        count
    }
}
