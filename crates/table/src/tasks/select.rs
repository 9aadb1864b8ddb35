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
        let max_losses = if self.has_version_4() { 2 } else { 1 };
        let number = queue.select(holder, take, max_losses)?;

        // A throttled task blocks those behind it, so that a heavy one does not starve (ADR 0124).
        if !self.may_begin(name, queue, number, clock) {
            return None;
        }
        Some(number)
    }
}

impl Queue {
    /// A task runs alone once `max_losses` of its attempts were lost.
    fn select(&self, holder: &Holder, take: &TakeRequest, max_losses: usize) -> Option<u64> {
        if !self.has_retries() {
            return self.candidates(take).next();
        }

        let worker = worker_key(holder, take.worker);
        let mut held = Vec::new();
        for task in self.held_by(worker) {
            // Without an id, several processes may look like one worker.
            if take.worker != 0 {
                held.push(task);
            }
        }
        if held.iter().any(|task| task.details.losses() >= max_losses) {
            return None;
        }

        let mut has_compared_load = false;
        for task in self.numbered(self.candidates(take)).take(MAX_SKIPPED) {
            if avoids(&task, worker, take) {
                continue;
            }
            if held.is_empty() || task.details.losses() < max_losses {
                return Some(task.number);
            }

            // The least busy worker takes nothing until it is free for the first task that has to
            // run alone. The others go on, or most of the capacity would be idle (ADR 0084).
            if !has_compared_load {
                let own_load = (held.len(), worker);
                let is_least_busy = untried(&task, take)
                    .all(|other| (self.numbers_held_by(other).count(), other) > own_load);
                if is_least_busy {
                    return None;
                }
                has_compared_load = true;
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

/// Whether the retry of `task` is left to another worker.
fn avoids(task: &Task, worker: WorkerKey, take: &TakeRequest) -> bool {
    task.details.failed_at().any(|failed| failed == worker || take.is_failing)
        && untried(task, take).next().is_some()
}
