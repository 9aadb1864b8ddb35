//! Which task a worker gets: the first ready one, except that
//!
//! - a task avoids the workers at which it failed, while another one has not tried it;
//! - a task whose workers died twice runs alone, so that it takes no others with it again. Before
//!   version 4, once is enough;
//! - a throttle or a hold may delay it.

use std::time::Duration;

use super::Totals;
use super::queue::Queue;
use crate::protocol::attempts::{TakeRequest, WorkerKey, worker_key};
use crate::protocol::tasks::Task;
use crate::protocol::{Holder, Name};

/// The most ready tasks that one request passes over.
const MAX_SKIPPED: usize = 1_024;

impl Totals {
    pub(super) fn select(
        &self,
        name: &Name,
        queue: &Queue,
        holder: &Holder,
        take: &TakeRequest,
        clock: Duration,
    ) -> Option<u64> {
        let losses = if self.events.is_on() { 2 } else { 1 };
        queue
            .select(holder, take, losses)
            .filter(|number| self.may_begin(name, queue, *number, clock))
    }
}

impl Queue {
    /// A task runs alone after so many `losses`.
    fn select(&self, holder: &Holder, take: &TakeRequest, losses: usize) -> Option<u64> {
        if !self.has_retries() {
            return self.candidates(take).next();
        }
        let worker = worker_key(holder, take.worker);
        // Without an id, several processes may look like one worker.
        let held: Vec<_> = self.held_by(worker).filter(|_| take.worker != 0).collect();
        if held.iter().any(|task| task.details.losses() >= losses) {
            return None;
        }
        let ready = self.numbered(self.candidates(take));
        let mut is_least_busy = None;
        for task in ready.take(MAX_SKIPPED) {
            if avoids(&task, worker, take) {
                continue;
            }
            if held.is_empty() || task.details.losses() < losses {
                return Some(task.number);
            }
            // One worker takes nothing until it is free for this task. The others go on.
            let is_busier =
                |other| (self.numbers_held_by(other).count(), other) > (held.len(), worker);
            if *is_least_busy.get_or_insert_with(|| untried(&task, take).all(is_busier)) {
                return None;
            }
        }
        None
    }
}

/// The other workers at which `task` has not failed.
fn untried(task: &Task, take: &TakeRequest) -> impl Iterator<Item = WorkerKey> {
    take.others
        .iter()
        .copied()
        .filter(|other| task.details.failed_at().all(|worker| worker != *other))
}

fn avoids(task: &Task, worker: WorkerKey, take: &TakeRequest) -> bool {
    task.details.failed_at().any(|failed| failed == worker || take.is_failing)
        && untried(task, take).next().is_some()
}
