//! Prefetched tasks in the table (ADR 0110). Such a task is held for a worker that has not asked
//! for it yet. Its attempt counts only once the worker's node has confirmed it, or has acted on it.
//!
//! ```text
//!   waiting ──prefetch──► held, prefetched ──confirm, renew, finish, fail──► as any attempt
//!      ▲                      │     │
//!      ├── no trace ◄─ give back    │
//!      └── released ◄─────── expiry ┘
//! ```

use std::sync::Arc;
use std::time::Duration;

use super::queue::{Detail, Queue};
use super::queue_mut::QueueMut;
use super::{Tasks, Totals};
use crate::protocol::attempts::{FinishAndTake, TakeRequest};
use crate::protocol::tasks::TaskState::Held;
use crate::protocol::tasks::{Status, Task, TaskAction, TaskOp, TaskQuery, TaskRequest};
use crate::protocol::{Holder, Name, Outcome};

/// A take that waits for less does not outlast the prefetches of others by itself.
const SHORT_WAIT: Duration = Duration::from_secs(1);

/// The tasks of a queue that were prefetched at some moment.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Pending {
    queue: Name,
    last_fence: u64,
}

impl Pending {
    /// The fence of the last of them.
    pub const fn last_fence(&self) -> u64 {
        self.last_fence
    }
}

pub(super) fn is_prefetched(task: &Task) -> bool {
    task.state() == Held && task.details.history.last().is_some_and(|last| last.is_prefetched)
}

pub(super) fn set_prefetched(task: &mut Task, is_prefetched: bool) {
    if let Some(last) = task.details.history.last_mut() {
        last.is_prefetched = is_prefetched;
    }
}

impl Totals {
    /// The task that `take` would get, if it may be prefetched.
    pub(super) fn next_to_prefetch(
        &self,
        name: &Name,
        queue: &Queue,
        holder: &Holder,
        take: &TakeRequest,
        clock: Duration,
    ) -> Option<Arc<Task>> {
        let number = self.select(name, queue, holder, take, clock)?;

        // A prefetched task begins later or never, which would distort a rate.
        if self.limits(name, queue, clock) {
            return None;
        }

        let task = queue.tasks.get(number)?;
        let is_new = task.fence == 0 && task.details.marks.is_none();
        if is_new { Some(task) } else { None }
    }
}

impl QueueMut<'_> {
    /// Returns the outcome of the take, unless the result is refused.
    pub(super) fn finish_and_take(
        &mut self,
        holder: Holder,
        request: FinishAndTake,
        last_fence: &mut u64,
    ) -> Outcome {
        let FinishAndTake { id, fence, result, signature, take, is_prefetch } = request;
        match self.finish_signed(id, &holder, fence, result, signature) {
            Outcome::Applied if is_prefetch => self.prefetch(holder, &take, last_fence),
            Outcome::Applied => self.take(holder, &take, Detail::NoHistory, last_fence),
            refusal => refusal,
        }
    }

    /// Only a first attempt is prefetched. So a task that takes its node down before the
    /// confirmation has a counted attempt next, and giving a task back has nothing to restore.
    pub(super) fn prefetch(
        &mut self,
        holder: Holder,
        take: &TakeRequest,
        last_fence: &mut u64,
    ) -> Outcome {
        // A repeated request gets the same task again.
        if self.queue.is_holder(&holder) {
            return self.take(holder, take, Detail::NoHistory, last_fence);
        }
        let next = self.totals.next_to_prefetch(self.name, self.queue, &holder, take, self.clock);
        let Some(number) = next.map(|task| task.number) else { return self.empty(take) };

        *last_fence = last_fence.saturating_add(1);
        self.begin(number, holder, take, *last_fence, true);
        self.taken(number, Detail::NoHistory)
    }

    /// Makes a prefetched task an ordinary attempt, under the nonce of its worker.
    pub(super) fn confirm(
        &mut self,
        id: String,
        holder: &Holder,
        fence: u64,
        ttl: Duration,
    ) -> Outcome {
        let number = self.queue.find(&id).map(|task| task.number);
        let outcome = self.act(id, holder, TaskAction::Renew(fence, ttl));

        // A holder can have only one task, so a nonce that is in use is not assigned again.
        if outcome == Outcome::Applied
            && !self.queue.is_holder(holder)
            && let Some(number) = number
        {
            self.change(number, |task| {
                if let Some(held_by) = &mut task.holder {
                    held_by.nonce = holder.nonce;
                }
            });
        }
        outcome
    }

    /// No worker has seen the task, so it is as it was before.
    pub(super) fn undo_prefetch(&mut self, number: u64) {
        self.change(number, |task| {
            task.status = Status::Waiting { not_before: None };
            task.attempts = 0;
            task.holder = None;
            task.fence = 0;
            task.deadline = Duration::ZERO;
            task.details.history = Vec::new();
        });
        self.fail_if_blocked(number);
    }

    /// A worker may have begun although its node could not confirm that. It can still resume.
    pub(super) fn expire_prefetch(&mut self, number: u64) {
        self.release(number);
        self.change(number, |task| set_prefetched(task, true));
    }
}

impl Queue {
    fn is_prefetched(&self, id: &str) -> bool {
        self.find(id).is_some_and(|task| is_prefetched(&task))
    }

    fn lowest_prefetched_priority(&self) -> Option<i32> {
        let tasks = self.numbered(self.prefetched.iter().map(|(_, number)| *number));
        tasks.map(|task| task.details.priority).min()
    }
}

impl Tasks {
    fn pending_in(&self, name: &Name) -> Option<Pending> {
        let (fence, _) = self.queues.get(name)?.prefetched.last()?;
        Some(Pending { queue: name.clone(), last_fence: *fence })
    }

    /// Whether all that was prefetched up to then has been confirmed or given back.
    /// Prefetches with a fence up to `overdue` are ignored.
    pub fn is_settled(&self, pending: &Pending, overdue: u64) -> bool {
        let Some(queue) = self.queues.get(&pending.queue) else { return true };
        let first = queue.prefetched.range((overdue.saturating_add(1), 0)..).next();
        first.is_none_or(|(fence, _)| *fence > pending.last_fence)
    }

    /// The prefetches on which the outcome of `request` may depend. Workers that prefetch
    /// themselves run side by side, so they need no order among each other.
    pub fn pending_for_request(
        &self,
        TaskRequest { name, holder, op }: &TaskRequest,
        prefetches: impl FnOnce(&TakeRequest) -> bool,
    ) -> Option<Pending> {
        let queue = self.queues.get(name)?;
        if queue.prefetched.is_empty() {
            return None;
        }

        let depends = match op {
            TaskOp::Act { id, action: TaskAction::Cancel } => queue.is_prefetched(id),
            TaskOp::Submit(tasks) => {
                let highest = tasks.iter().map(|task| task.schedule.priority).max();
                highest > queue.lowest_prefetched_priority()
            }
            TaskOp::Take { .. } | TaskOp::WorkerEnded { .. } | TaskOp::WorkerCrashed { .. } => true,
            TaskOp::CancelAll { before: u64::MAX, .. } => true,
            TaskOp::EndKeys(request) => request.before.is_none(),
            TaskOp::Forget { ids, .. } => ids.iter().any(|id| queue.is_prefetched(id)),
            TaskOp::TakeList(list) => !list.is_prefetch && !prefetches(&list.take),
            TaskOp::TakeAs(take) => {
                if prefetches(take) {
                    let clock = self.totals.clock;
                    take.wait < SHORT_WAIT
                        && self.totals.select(name, queue, holder, take, clock).is_none()
                } else {
                    true
                }
            }
            _ => false,
        };

        if depends { self.pending_in(name) } else { None }
    }

    /// The prefetches that the reply to `query` would show. A list waits only at its first page.
    pub fn pending_for_query(&self, name: &Name, query: &TaskQuery) -> Vec<Pending> {
        use TaskQuery::{AllCounts, Counts, Queues, Sample, SampleInFull, TasksInFull, Workers};

        let shows_prefetched = match query {
            Queues | Workers if name.text.is_empty() => {
                let queues = self.names_in(&name.region);
                return queues.filter_map(|queue| self.pending_in(queue)).collect();
            }
            TaskQuery::Task { id } | TaskQuery::TaskInFull { id } => {
                self.queues.get(name).is_some_and(|queue| queue.is_prefetched(id))
            }
            TaskQuery::Tasks { after, .. } | TasksInFull { after, .. } => *after == 0,
            TaskQuery::Batch(query) => query.after == 0,
            TaskQuery::OfKeys(query) => query.after.is_none(),
            Counts | AllCounts | Workers | Sample | SampleInFull => true,
            _ => false,
        };

        if shows_prefetched && let Some(pending) = self.pending_in(name) {
            return vec![pending];
        }
        Vec::new()
    }
}
