//! How a leader serves requests and queries about tasks.
//!
//! An idle worker causes no log entry. The leader refuses its request straight from the table, and
//! then holds its long poll until a task is ready.

use std::time::Duration;

use knhk_mesh_core::node::Node;
use knhk_mesh_table::Table;
use tokio::time::{Instant, sleep, timeout_at};

use super::access::Verdict;
use super::lock;
use super::members::{is_outdated, reads_version};
use super::voter::Voter;
use super::workers::{Report, Workers};
use crate::protocol::attempts::{TakeRequest, worker_key};
use crate::protocol::tasks::{TaskAction, TaskOp, TaskOutcome, TaskQuery, TaskReply, TaskRequest};
use crate::protocol::{Answer, Command, Name, NodeKey, Outcome};

/// How long a leader holds the long poll of an idle worker.
pub(super) const LONG_POLL: Duration = Duration::from_secs(10);
/// For how long it is cached that the log may not use version 4.
const RECHECK: Duration = Duration::from_millis(500);
/// The wall clock of the table is set again if it is off by more milliseconds.
const MAX_DRIFT_MS: u64 = 250;

/// A request, or why it does not enter the log.
type Checked = Result<TaskRequest, Verdict>;

impl Voter {
    /// Whether the log may get commands of `version`. An older voter would not take them.
    pub(super) async fn may_use_version(&self, version: u8) -> bool {
        if self.log.state().table.version() >= version {
            return true;
        }
        // During an upgrade, every request and every batch would scan the members.
        if version == 4 && lock(&self.lacks_version_4).is_some_and(|at| at.elapsed() < RECHECK) {
            return false;
        }
        let members = self.members();
        let all_read_it = self.context.handle.read_versions(move |view| {
            view.node.mesh_version() >= version
                && members.nodes().all(|(_, node)| reads_version(view.node, *node, version))
        });
        let may_use = all_read_it.await == Some(true);
        if version == 4 && !may_use {
            *lock(&self.lacks_version_4) = Some(Instant::now());
        }
        may_use
    }

    /// Whether `node` cannot keep this log.
    pub(super) fn excludes(&self, own: &Node, node: NodeKey) -> bool {
        is_outdated(own, node, self.log.state().table.version())
    }

    async fn usable_version(&self) -> u8 {
        for version in [4, 3, 2] {
            if self.may_use_version(version).await {
                return version;
            }
        }
        1
    }

    /// Applies the requests, except those that have a verdict already. Those whose outcome depends
    /// on prefetched tasks wait until these are confirmed or given back.
    pub(super) async fn on_task_requests(&self, mut all: Vec<Checked>) -> Answer {
        if let [Ok(request @ TaskRequest { op: TaskOp::Prefetch(_), .. })] = &all[..] {
            return Answer::Outcomes(vec![Box::pin(self.on_prefetch(request.clone())).await]);
        }
        let (mut places, mut delayed, mut pending) = (Vec::new(), Vec::new(), Vec::new());
        {
            let (state, workers) = (self.log.state(), &mut lock(&self.workers));
            for (at, checked) in all.iter_mut().enumerate() {
                let Ok(request @ TaskRequest { name, holder, .. }) = &*checked else { continue };
                let prefetches = |take: &TakeRequest| {
                    workers.prefetches(name, worker_key(holder, take.worker), Instant::now())
                };
                if let Some(first) = state.table.tasks.pending_for_request(request, prefetches) {
                    places.push(at);
                    pending.push(first);
                    delayed.push(std::mem::replace(checked, Err(None)));
                }
            }
        }
        let mut outcomes = self.apply_task_requests(all).await;
        if !delayed.is_empty() {
            self.until_settled(&pending).await;
            let later = Box::pin(self.apply_task_requests(delayed)).await;
            places.into_iter().zip(later).for_each(|(at, outcome)| outcomes[at] = outcome);
        }
        Answer::Outcomes(outcomes)
    }

    async fn apply_task_requests(&self, all: Vec<Checked>) -> Vec<Option<Outcome>> {
        if !self.has_quorum() {
            return vec![None; all.len()];
        }
        let split = |it: Checked| match it {
            Ok(request) => (Some(request), None),
            Err(verdict) => (None, verdict),
        };
        let (mut all, verdicts): (Vec<_>, Vec<_>) = all.into_iter().map(split).unzip();
        let (version, is_current) = (self.usable_version().await, self.is_current());
        let (known, wall_clock) = {
            let (state, workers) = (self.log.state(), &mut lock(&self.workers));
            let decide = |request: &mut Option<TaskRequest>| {
                let outcome = match request.as_mut()? {
                    request if request.op.version() > version => Outcome::Outdated,
                    request => answer_without_commit(&state.table, workers, request, is_current)?,
                };
                *request = None;
                Some(outcome)
            };
            let known = all.iter_mut().map(decide).zip(verdicts);
            let known: Vec<_> = known.map(|(known, verdict)| known.or(verdict)).collect();
            let elapsed = state.last_batch.map_or(Duration::ZERO, |at| at.elapsed());
            let now = self.context.clock.now().0;
            let is_off = state
                .table
                .unix_ms(elapsed)
                .is_none_or(|table_ms| table_ms.abs_diff(now) > MAX_DRIFT_MS);
            let is_needed = version >= 3 && is_off && all.iter().any(Option::is_some);
            (known, is_needed.then_some(Command::WallClock(now)))
        };
        let reports: Vec<_> = all.iter().map(|request| report_in(request.as_ref()?)).collect();
        let (prefetches, replies): (Vec<_>, Vec<_>) = {
            let waiting = &mut lock(&self.workers).waiting;
            all.iter().flatten().flat_map(|request| waiting.served_by(request)).unzip()
        };
        let requests = all.into_iter().chain(prefetches.into_iter().map(Some));
        let commands = requests.map(|request| request.map(Command::TaskRequest));
        let mut outcomes =
            self.propose_all([wall_clock].into_iter().chain(commands).collect()).await;
        outcomes.remove(0);
        for (reply, outcome) in replies.into_iter().zip(outcomes.split_off(known.len())) {
            // Its handler may have ended.
            drop(outcome.map(|outcome| reply.send(outcome)));
        }
        let (state, workers) = (self.log.state(), &mut lock(&self.workers));
        for (report, outcome) in reports.into_iter().zip(&outcomes) {
            use TaskOutcome::{Empty, Taken};
            if let Some((name, id, report)) = report
                && let Some(Outcome::Applied | Outcome::Task(Taken(_) | Empty(_))) = outcome
            {
                workers.on_report(&state.table.tasks, (&name, &id), report, Instant::now());
            }
        }
        outcomes.into_iter().zip(known).map(|(new, known)| new.or(known)).collect()
    }

    pub(super) async fn on_task_query(
        &self,
        name: &Name,
        task_query: &TaskQuery,
    ) -> Option<Answer> {
        let version = task_query.version();
        if version >= 3 && self.is_current() && !self.may_use_version(version).await {
            return Some(Answer::Outcome(Outcome::Outdated));
        }
        let pending = self.log.state().table.tasks.pending_for_query(name, task_query);
        self.until_settled(&pending).await;
        let is_scan = task_query.is_scan();
        let _alone = if is_scan { Some(self.scanning.lock().await) } else { None };
        let (mut changes, began) = (self.raft.metrics(), Instant::now());
        loop {
            if !self.is_current() {
                return None;
            }
            let mut reply = {
                let state = self.log.state();
                if !state.table.decides(&name.region) {
                    return None;
                }
                let elapsed = state.last_batch.map_or(Duration::ZERO, |at| at.elapsed());
                match task_query {
                    TaskQuery::Search(search, _) if !search.is_bounded() => return None,
                    TaskQuery::Workers => TaskReply::Workers(lock(&self.workers).list(
                        &state.table.tasks,
                        name,
                        Instant::now(),
                    )),
                    _ => state.table.task_query(name, task_query, elapsed),
                }
            };
            if let TaskReply::Workers(rows) = reply {
                reply = TaskReply::Workers(self.context.without_offline(rows).await?);
            }
            if is_scan {
                // A scan blocks the log, so scans get at most a third of the time.
                sleep(2 * began.elapsed()).await;
            }
            if let TaskReply::AllCounts(.., epoch) = &mut reply {
                // After a recovery at the same node, the answer may come before the announcement.
                *epoch = self.log.owner.group.epoch;
            }
            let goes_on = match (task_query, &reply) {
                (TaskQuery::Wait { until_empty }, TaskReply::Counts(counts)) => {
                    counts.ready == 0 && !(*until_empty && counts.is_empty())
                }
                _ => false,
            };
            if !goes_on
                || !matches!(timeout_at(began + LONG_POLL, changes.changed()).await, Ok(Ok(())))
            {
                return Some(Answer::TaskReply(reply));
            }
        }
    }
}

/// The queue, the task and the fence of the attempt that `request` ends, and how it does so.
fn report_in(TaskRequest { name, op, .. }: &TaskRequest) -> Option<(Name, String, (Report, u64))> {
    let (id, report) = match op {
        TaskOp::Act(id, action) => (id, Report::of(action)?),
        TaskOp::Finish(id, fence, ..) => (id, (Report::Success, *fence)),
        TaskOp::FinishAndTake(both) => (&both.id, (Report::Success, both.fence)),
        _ => return None,
    };
    Some((name.clone(), id.clone(), report))
}

/// Updates the list of workers from a request. Returns its outcome if it asks for a task and gets
/// none, which needs no commit.
fn answer_without_commit(
    table: &Table,
    workers: &mut Workers,
    request: &mut TaskRequest,
    is_current: bool,
) -> Option<Outcome> {
    let TaskRequest { name, holder, op } = request;
    let pause = match op {
        TaskOp::TakeAs(take) => workers.on_take(&table.tasks, (name, holder), take, Instant::now()),
        TaskOp::FinishAndTake(both) => {
            let (tasks, of, now) = (&table.tasks, (&*name, &*holder), Instant::now());
            let may_take = match both.is_prefetch {
                true => workers.on_prefetch(tasks, of, &mut both.take, now),
                false => workers.on_take(tasks, of, &mut both.take, now).is_none(),
            };
            if !may_take {
                *op = both.without_take();
            }
            return None;
        }
        TaskOp::Prefetch(_) => {
            return Some(Outcome::Task(TaskOutcome::Empty(table.tasks.counts(name))));
        }
        TaskOp::Act(id, TaskAction::Renew(fence, _)) => {
            workers.on_renew(&table.tasks, (name, id), *fence);
            None
        }
        TaskOp::GiveBack => {
            workers.on_give_back(name, holder, Instant::now());
            None
        }
        _ => None,
    };
    if !is_current || !table.decides(&name.region) {
        return None;
    }
    let yields = matches!(op, TaskOp::TakeAs(take)
        if workers.yields_to_holder(&table.tasks, (name, holder), take, Instant::now()));
    Some(Outcome::Task(match pause {
        Some(pause) => TaskOutcome::Paused(pause, table.tasks.counts(name)),
        None if yields => TaskOutcome::Empty(table.tasks.counts(name)),
        None => TaskOutcome::Empty(table.tasks.counts_if_no_task_for(request)?),
    }))
}
