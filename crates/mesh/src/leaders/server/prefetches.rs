//! How a leader serves prefetches (ADR 0110). One that finds no task waits here, and joins the
//! commit that adds the next one. Requests that could notice an unused prefetch wait for its end.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use knhk_mesh_core::identity::NodeId;
use knhk_mesh_table::{Pending, Tasks};
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout};

use super::access::check_decides;
use super::workers::Workers;
use crate::leaders::raft::voter::Voter;
use crate::leaders::refusal::{CommitError, RefusalCause};
use crate::protocol::tasks::{TaskOp, TaskOutcome, TaskRequest};
use crate::protocol::{Command, Name, Outcome};

/// The most prefetches that wait at one queue.
const MAX_WAITING: usize = 256;

/// A prefetch that waits for a task.
pub(crate) struct WaitingPrefetch {
    pub(crate) request: TaskRequest,
    pub(crate) reply: oneshot::Sender<Result<Outcome, CommitError>>,
}

/// The prefetches that wait at each queue, the oldest first.
#[derive(Default)]
pub(crate) struct WaitingPrefetches(Mutex<BTreeMap<Name, VecDeque<WaitingPrefetch>>>);

impl WaitingPrefetches {
    /// Removes one prefetch for each task that `requests` add.
    pub(super) fn served_by(&self, requests: &[TaskRequest]) -> Vec<WaitingPrefetch> {
        let mut queues = self.0.lock();
        let mut served = Vec::new();
        for request in requests {
            if let TaskOp::Submit(tasks) = &request.op
                && let Some(waiting) = queues.get_mut(&request.name)
            {
                served.extend(waiting.drain(..tasks.len().min(waiting.len())));
            }
        }
        served
    }

    /// Answers a [`TaskOp::Prefetch`]. It waits only briefly, because a task that goes to a node
    /// which has died meanwhile is delayed.
    pub(crate) async fn serve(
        &self,
        voter: &Voter,
        workers: &Mutex<Workers>,
        mut request: TaskRequest,
    ) -> Result<Outcome, RefusalCause> {
        let (reply, mut served) = oneshot::channel();
        let empty = |tasks: &Tasks, name| Outcome::Task(TaskOutcome::Empty(tasks.counts(name)));
        voter.require_current()?;
        {
            let table = &voter.log.state().table;
            check_decides(table, &request.name)?;
            let TaskRequest { name, holder, op } = &mut request;
            let may_take = table.version() >= 3
                && match op {
                    TaskOp::Prefetch(take) => {
                        workers.lock().on_prefetch(&table.tasks, name, holder, take, Instant::now())
                    }
                    _ => false,
                };
            let mut queues = self.0.lock();
            let is_full = queues.get(name).is_some_and(|all| all.len() >= MAX_WAITING);
            if may_take && is_full {
                let caller = NodeId(holder.node);
                let request = format_args!("prefetch task of {}", name.text);
                voter.context.refusals.record(caller, request, "too many prefetches wait");
            }
            if !may_take || is_full {
                return Ok(empty(&table.tasks, &request.name));
            }
            let waiting = queues.entry(name.clone()).or_default();
            waiting.push_back(WaitingPrefetch { request: request.clone(), reply });
        }
        let registration = Registration { prefetches: self, request: &request };
        // A task may also be ready already, or become so without being added.
        let has_task =
            |tasks: &Tasks| tasks.counts_if_no_task_for(&request, Duration::ZERO).is_none();
        let limit = voter.context.settings.failover / 4;
        let is_ready = tokio::select! {
            biased;
            result = &mut served => return Ok(result.unwrap_or(Err(CommitError::Stopped))?),
            is_ready = until_tasks(voter, limit, has_task) => is_ready,
        };
        if !registration.withdraw() {
            Ok(served.await.unwrap_or(Err(CommitError::Stopped))?)
        } else if is_ready {
            Ok(voter.propose(Command::TaskRequest(request.clone())).await?)
        } else {
            Ok(empty(&voter.log.state().table.tasks, &request.name))
        }
    }
}

/// Withdraws a prefetch when it is dropped.
struct Registration<'a> {
    prefetches: &'a WaitingPrefetches,
    request: &'a TaskRequest,
}

impl Registration<'_> {
    /// Returns false if the prefetch is on its way into the log.
    fn withdraw(&self) -> bool {
        let TaskRequest { name, holder, .. } = self.request;
        let mut queues = self.prefetches.0.lock();
        let Some(waiting) = queues.get_mut(name) else { return false };
        let position = waiting.iter().position(|other| other.request.holder == *holder);
        let was_waiting = position.and_then(|position| waiting.remove(position)).is_some();
        if waiting.is_empty() {
            queues.remove(name);
        }
        was_waiting
    }
}

impl Drop for Registration<'_> {
    fn drop(&mut self) {
        self.withdraw();
    }
}

/// Waits until the `pending` prefetches are confirmed or given back. The timeout is reached only if
/// the node of a worker does not answer.
pub(super) async fn until_settled(voter: &Voter, pending: &[Pending]) {
    if !pending.is_empty() {
        let is_settled = |tasks: &Tasks| pending.iter().all(|it| tasks.is_settled(it));
        until_tasks(voter, voter.context.settings.failover / 2, is_settled).await;
    }
}

/// Checks `holds` now and after each commit. Returns false after `limit`.
async fn until_tasks(voter: &Voter, limit: Duration, holds: impl Fn(&Tasks) -> bool) -> bool {
    let mut commits = voter.raft.metrics();
    let holds_now = || holds(&voter.log.state().table.tasks);
    let waiting = async {
        while !holds_now() {
            if commits.changed().await.is_err() {
                return false;
            }
        }
        true
    };
    timeout(limit, waiting).await == Ok(true)
}
