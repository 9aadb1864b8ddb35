//! How a leader serves prefetches (ADR 0110). One that finds no task waits here, and joins the
//! commit that adds the next one. Requests that could notice an unused prefetch wait for its end.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use knhk_mesh_table::Pending;
use knhk_mesh_table::Tasks;
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout};

use super::lock;
use super::voter::Voter;
use crate::protocol::tasks::{TaskOp, TaskOutcome, TaskRequest};
use crate::protocol::{Command, Name, Outcome};

/// The most prefetches that wait at one queue.
const MAX_WAITING: usize = 256;

pub(super) type WaitingPrefetch = (TaskRequest, oneshot::Sender<Outcome>);

/// The prefetches that wait for a task, the oldest first.
#[derive(Default)]
pub(super) struct WaitingPrefetches(BTreeMap<Name, VecDeque<WaitingPrefetch>>);

impl WaitingPrefetches {
    /// Removes one prefetch for each task that `request` adds.
    pub(super) fn served_by(&mut self, request: &TaskRequest) -> Vec<WaitingPrefetch> {
        let (TaskOp::Submit(tasks), Some(waiting)) = (&request.op, self.0.get_mut(&request.name))
        else {
            return Vec::new();
        };
        waiting.drain(..tasks.len().min(waiting.len())).collect()
    }
}

/// Withdraws a prefetch when it is dropped.
struct Registration<'a>(&'a Voter, &'a TaskRequest);

impl Registration<'_> {
    /// Returns false if the prefetch is on its way into the log.
    fn withdraw(&self) -> bool {
        let (all, TaskRequest { name, holder, .. }) =
            (&mut lock(&self.0.workers).waiting.0, self.1);
        let Some(waiting) = all.get_mut(name) else { return false };
        let at = waiting.iter().position(|(other, _)| other.holder == *holder);
        let was_waiting = at.and_then(|at| waiting.remove(at)).is_some();
        if waiting.is_empty() {
            all.remove(name);
        }
        was_waiting
    }
}

impl Drop for Registration<'_> {
    fn drop(&mut self) {
        self.withdraw();
    }
}

impl Voter {
    /// Answers a [`TaskOp::Prefetch`]. It waits only briefly, because a task that goes to a node
    /// which has died meanwhile is delayed.
    pub(super) async fn on_prefetch(&self, mut request: TaskRequest) -> Option<Outcome> {
        let (reply, mut served) = oneshot::channel();
        let empty = |tasks: &Tasks, name| Outcome::Task(TaskOutcome::Empty(tasks.counts(name)));
        let is_current = self.is_current();
        {
            let (state, workers) = (self.log.state(), &mut lock(&self.workers));
            let (TaskRequest { name, holder, op }, table) = (&mut request, &state.table);
            let TaskOp::Prefetch(take) = op else { return None };
            if !is_current || !table.decides(&name.region) {
                return None;
            }
            if table.version() < 3
                || !workers.on_prefetch(&table.tasks, (name, holder), take, Instant::now())
                || workers.waiting.0.get(name).is_some_and(|all| all.len() >= MAX_WAITING)
            {
                return Some(empty(&table.tasks, &request.name));
            }
            workers.waiting.0.entry(name.clone()).or_default().push_back((request.clone(), reply));
        }
        let registration = Registration(self, &request);
        // A task may also be ready already, or become so without being added.
        let has_task = |tasks: &Tasks| tasks.counts_if_no_task_for(&request).is_none();
        let is_ready = tokio::select! {
            biased;
            outcome = &mut served => return outcome.ok(),
            is_ready = self.until_tasks(self.context.settings.failover / 4, has_task) => is_ready,
        };
        if !registration.withdraw() {
            served.await.ok()
        } else if is_ready {
            self.propose_all(vec![Some(Command::TaskRequest(request.clone()))]).await.pop()?
        } else {
            Some(empty(&self.log.state().table.tasks, &request.name))
        }
    }

    /// The timeout is reached only if the node of a worker does not answer.
    pub(super) async fn until_settled(&self, pending: &[Pending]) {
        if !pending.is_empty() {
            let is_settled = |tasks: &Tasks| pending.iter().all(|it| tasks.is_settled(it));
            self.until_tasks(self.context.settings.failover / 2, is_settled).await;
        }
    }

    /// Checks `holds` now and after each commit. Returns false after `limit`.
    async fn until_tasks(&self, limit: Duration, holds: impl Fn(&Tasks) -> bool) -> bool {
        let mut commits = self.raft.metrics();
        let holds_now = || holds(&self.log.state().table.tasks);
        let waiting = async {
            while !holds_now() {
                commits.changed().await.ok()?;
            }
            Some(())
        };
        timeout(limit, waiting).await == Ok(Some(()))
    }
}
