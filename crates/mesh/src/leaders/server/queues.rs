//! How a leader serves requests and queries about tasks.
//!
//! An idle worker causes no log entry. The leader refuses its request straight from the table, and
//! then holds its long poll until a task is ready.

use std::sync::Arc;
use std::time::Duration;

use knhk_mesh_table::Table;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, timeout_at};

use super::access::check_decides;
use super::prefetches::{WaitingPrefetches, until_settled};
use super::workers::{AttemptReport, Workers, without_offline};
use crate::fs::blocking;
use crate::leaders::raft::voter::Voter;
use crate::leaders::refusal::{CommitError, RefusalCause};
use crate::leaders::timeouts::LONG_POLL;
use crate::leaders::validation::MAX_IDS;
use crate::protocol::attempts::{TakeRequest, worker_key};
use crate::protocol::results::ResultCursor;
use crate::protocol::tasks::{TaskAction, TaskOp, TaskOutcome, TaskQuery, TaskReply, TaskRequest};
use crate::protocol::{Command, Holder, Name, Outcome};

/// The wall clock of the table is set again if it is off by more milliseconds.
const MAX_DRIFT_MS: u64 = 250;
/// The longest pause after a scan.
const MAX_SCAN_PAUSE: Duration = Duration::from_secs(1);

/// A request that may enter the log, or why it does not.
type Checked = Result<TaskRequest, RefusalCause>;

/// What becomes of one request of a batch.
enum Step {
    Answered(Result<Outcome, RefusalCause>),
    /// It enters the log. The report is for the list of workers, if it ends an attempt.
    Proposed(Option<AttemptReport>),
}

/// The steps for the requests of a batch, and the commands for those that enter the log.
struct Plan {
    steps: Vec<Step>,
    /// It precedes the requests, if the wall clock of the table has to be set.
    wall_clock: Option<Command>,
    requests: Vec<TaskRequest>,
}

/// Serves the queues of one group. Nothing in it is replicated.
pub(crate) struct QueueService {
    voter: Arc<Voter>,
    workers: Mutex<Workers>,
    prefetches: WaitingPrefetches,
    /// Held by a query that reads the whole table.
    scanning: tokio::sync::Mutex<()>,
}

impl QueueService {
    pub(crate) fn new(voter: Arc<Voter>) -> Self {
        QueueService {
            voter,
            workers: Mutex::default(),
            prefetches: WaitingPrefetches::default(),
            scanning: tokio::sync::Mutex::default(),
        }
    }

    /// Returns a result for each request. Those whose outcome depends on prefetched tasks wait
    /// until these are confirmed or given back.
    pub(super) async fn on_requests(
        &self,
        all: Vec<Checked>,
    ) -> Vec<Result<Outcome, RefusalCause>> {
        if let [Ok(request @ TaskRequest { op: TaskOp::Prefetch(_), .. })] = &all[..] {
            let served = self.prefetches.serve(&self.voter, &self.workers, request.clone());
            return vec![Box::pin(served).await];
        }
        let mut ready = Vec::with_capacity(all.len());
        let mut delayed = Vec::new();
        let mut positions = Vec::new();
        let mut pending = Vec::new();
        {
            let state = self.voter.log.state();
            let mut workers = self.workers.lock();
            for (position, checked) in all.into_iter().enumerate() {
                let waits_for = checked.as_ref().ok().and_then(|request| {
                    state.table.tasks.pending_for_request(request, |take: &TakeRequest| {
                        let worker = worker_key(&request.holder, take.worker);
                        workers.prefetches(&request.name, worker, Instant::now())
                    })
                });
                if let Some(prefetch) = waits_for {
                    pending.push(prefetch);
                    positions.push(position);
                    delayed.push(checked);
                } else {
                    ready.push(checked);
                }
            }
        }
        let mut results = self.apply(ready).await;
        if !delayed.is_empty() {
            until_settled(&self.voter, &pending).await;
            for (position, result) in positions.into_iter().zip(Box::pin(self.apply(delayed)).await)
            {
                results.insert(position, result);
            }
        }
        results
    }

    async fn apply(&self, all: Vec<Checked>) -> Vec<Result<Outcome, RefusalCause>> {
        if !self.voter.has_quorum() {
            // A voter without its majority gives no final answer, so that the caller asks again.
            let refuse = |checked: Checked| match checked {
                Err(cause) if cause.outcome().is_none() => Err(cause),
                _ => Err(CommitError::NoQuorum.into()),
            };
            return all.into_iter().map(refuse).collect();
        }
        let version = self.usable_version(&all).await;
        let Plan { steps, wall_clock, requests } = self.plan(all, version);
        let (prefetches, replies): (Vec<_>, Vec<_>) = self
            .prefetches
            .served_by(&requests)
            .into_iter()
            .map(|it| (it.request, it.reply))
            .unzip();
        let own =
            usize::from(wall_clock.is_some())..usize::from(wall_clock.is_some()) + requests.len();
        let commands = requests.into_iter().chain(prefetches).map(Command::TaskRequest);
        let mut committed =
            self.voter.propose_all(wall_clock.into_iter().chain(commands).collect()).await;
        for (reply, result) in replies.into_iter().zip(committed.drain(own.end..)) {
            // Its handler may have ended.
            let _ = reply.send(result);
        }
        let mut committed = committed.drain(own);
        let state = self.voter.log.state();
        let mut workers = self.workers.lock();
        let finish = |step| match step {
            Step::Answered(result) => result,
            Step::Proposed(report) => {
                let outcome = committed.next().unwrap_or(Err(CommitError::Stopped))?;
                if let Some(report) = report.filter(|_| ends_attempt(&outcome)) {
                    workers.on_report(&state.table.tasks, &report, Instant::now());
                }
                Ok(outcome)
            }
        };
        steps.into_iter().map(finish).collect()
    }

    /// Answers the requests that need no commit. The log may get commands up to `version`.
    fn plan(&self, all: Vec<Checked>, version: u8) -> Plan {
        let is_current = self.voter.is_current();
        let state = self.voter.log.state();
        let mut workers = self.workers.lock();
        let mut requests = Vec::with_capacity(all.len());
        let elapsed = state.since_last_batch();
        let decide = |checked: Checked| {
            let mut request = match checked {
                Ok(request) => request,
                Err(cause) => return Step::Answered(Err(cause)),
            };
            let needed = request.op.version();
            if needed > version {
                return Step::Answered(Err(RefusalCause::Outdated { needed }));
            }
            match answer_without_commit(
                &state.table,
                &mut workers,
                &mut request,
                is_current,
                elapsed,
            ) {
                Some(outcome) => Step::Answered(Ok(outcome)),
                None => {
                    let report = AttemptReport::of(&request);
                    requests.push(request);
                    Step::Proposed(report)
                }
            }
        };
        let steps = all.into_iter().map(decide).collect();
        let now = self.voter.context.clock.now().0;
        let table_ms = state.table.unix_ms(elapsed);
        let is_off = table_ms.is_none_or(|table_ms| table_ms.abs_diff(now) > MAX_DRIFT_MS);
        let sets_clock = version >= 3 && is_off && !requests.is_empty();
        Plan {
            steps,
            wall_clock: sets_clock.then_some(Command::WallClock { unix_ms: now }),
            requests,
        }
    }

    async fn usable_version(&self, all: &[Checked]) -> u8 {
        // A table moves to version 5 only when it has to. Until then, this check is slow.
        if all.iter().flatten().any(|it| it.op.version() >= 5)
            && self.voter.may_use_version(5).await
        {
            return 5;
        }
        for version in [4, 3, 2] {
            if self.voter.may_use_version(version).await {
                return version;
            }
        }
        1
    }

    pub(crate) async fn on_query(
        &self,
        name: &Name,
        query: &TaskQuery,
    ) -> Result<TaskReply, RefusalCause> {
        let voter = &*self.voter;
        let needed = query.version();
        if needed >= 3 && voter.is_current() && !voter.may_use_version(needed).await {
            return Err(RefusalCause::Outdated { needed });
        }
        let pending = voter.log.state().table.tasks.pending_for_query(name, query);
        until_settled(voter, &pending).await;
        let is_scan = query.is_scan();
        let _alone = if is_scan { Some(self.scanning.lock().await) } else { None };
        let mut changes = voter.raft.metrics();
        let began = Instant::now();
        loop {
            let mut reply = match query {
                TaskQuery::ChangesBy(_) => self.scan(name, query).await?,
                _ => self.read(name, query)?,
            };
            if let TaskReply::Workers(rows) = reply {
                reply = TaskReply::Workers(without_offline(&voter.context, rows).await?);
            }
            if is_scan {
                // A short scan blocks the log, so those get at most a third of the time.
                sleep(MAX_SCAN_PAUSE.min(2 * began.elapsed())).await;
            }
            if let TaskReply::AllCounts { epoch, .. } = &mut reply {
                // After a recovery at the same node, the answer may come before the announcement.
                *epoch = voter.log.owner.group.epoch;
            }
            let goes_on = match (query, &reply) {
                (TaskQuery::Wait { until_empty }, TaskReply::Counts(counts)) => {
                    counts.ready == 0 && !(*until_empty && counts.is_empty())
                }
                (TaskQuery::Attempt { fence, state, .. }, TaskReply::Tasks(found)) => {
                    found.iter().any(|task| (task.fence, task.state()) == (*fence, *state))
                }
                (_, TaskReply::Finished(finished)) => {
                    finished.ids.as_ref().is_some_and(Vec::is_empty)
                }
                _ => false,
            };
            if !goes_on {
                return Ok(reply);
            }
            let end = began + LONG_POLL;
            let start = self.next_start(name).filter(|_| matches!(query, TaskQuery::Wait { .. }));
            let start = start.filter(|start| *start < end);
            match timeout_at(start.unwrap_or(end), changes.changed()).await {
                Ok(Ok(())) => {}
                Err(_) if start.is_some() => {}
                _ => return Ok(reply),
            }
        }
    }

    /// When a throttle or a hold lets the next task begin, which happens without a commit.
    fn next_start(&self, name: &Name) -> Option<Instant> {
        let state = self.voter.log.state();
        let start = state.last_batch?.checked_add(state.table.tasks.next_start(name)?)?;
        Some(start.max(Instant::now() + Duration::from_millis(1)))
    }

    fn read(&self, name: &Name, query: &TaskQuery) -> Result<TaskReply, RefusalCause> {
        self.voter.require_current()?;
        let state = self.voter.log.state();
        check_decides(&state.table, name)?;
        let elapsed = state.since_last_batch();
        match query {
            TaskQuery::Search { search, .. } if !search.is_bounded() => {
                Err(RefusalCause::SearchTooLong)
            }
            TaskQuery::InOrder(ids) if ids.len() > MAX_IDS => Err(RefusalCause::SearchTooLong),
            TaskQuery::Workers => {
                let rows = self.workers.lock().list(&state.table.tasks, name, Instant::now());
                Ok(TaskReply::Workers(rows))
            }
            _ => {
                let reply = in_group(self.voter.log.owner.group.random, query, |query| {
                    state.table.task_query(name, query, elapsed)
                });
                Ok(state.table.tasks.check_store().map(|()| reply)?)
            }
        }
    }

    /// Answers a query that reads all tasks. It gets a copy, so that the log goes on meanwhile.
    async fn scan(&self, name: &Name, query: &TaskQuery) -> Result<TaskReply, RefusalCause> {
        self.voter.require_current()?;
        let table = self.voter.log.state().table.clone();
        check_decides(&table, name)?;
        let (name, query) = (name.clone(), query.clone());
        blocking(move || {
            let reply = table.task_query(&name, &query, Duration::ZERO);
            Ok(table.tasks.check_store().map(|()| reply)?)
        })
        .await
    }

    /// The worker of this attempt asks for a renewal.
    pub(super) fn on_renew(&self, table: &Table, name: &Name, id: &str, fence: u64) {
        self.workers.lock().on_renew(&table.tasks, name, id, fence);
    }

    /// The connection between a worker and its node has ended.
    pub(super) fn on_disconnect(&self, name: &Name, holder: &Holder, worker: u64) {
        let state = self.voter.log.state();
        self.workers.lock().on_disconnect(&state.table.tasks, name, holder, worker);
    }
}

/// Marks the positions in the reply to `query` as those of the group with this random number. The
/// clock of another group says nothing here.
fn in_group(group: u64, query: &TaskQuery, ask: impl FnOnce(&TaskQuery) -> TaskReply) -> TaskReply {
    let mut reply = match query {
        TaskQuery::Finished { after } => {
            ask(&TaskQuery::Finished { after: after.filter(|it| it.group == group) })
        }
        _ => ask(query),
    };
    match &mut reply {
        TaskReply::Finished(finished) => finished.next.group = group,
        TaskReply::Results(page) => {
            for cursor in page.tasks.iter_mut().map(|(cursor, _)| cursor).chain([&mut page.next]) {
                if let ResultCursor::Finished { time, .. } = cursor {
                    time.group = group;
                }
            }
        }
        _ => {}
    }
    reply
}

/// Whether the table has accepted the end of an attempt.
const fn ends_attempt(outcome: &Outcome) -> bool {
    matches!(
        outcome,
        Outcome::Applied | Outcome::Task(TaskOutcome::Taken(_) | TaskOutcome::Empty(_))
    )
}

/// Updates the list of workers from a request. Returns its outcome if it asks for a task and gets
/// none, which needs no commit.
fn answer_without_commit(
    table: &Table,
    workers: &mut Workers,
    request: &mut TaskRequest,
    is_current: bool,
    elapsed: Duration,
) -> Option<Outcome> {
    let TaskRequest { name, holder, op } = request;
    let pause = match op {
        TaskOp::TakeAs(take) => workers.on_take(&table.tasks, name, holder, take, Instant::now()),
        TaskOp::FinishAndTake(both) => {
            let tasks = &table.tasks;
            let now = Instant::now();
            let may_take = match both.is_prefetch {
                true => workers.on_prefetch(tasks, name, holder, &mut both.take, now),
                false => workers.on_take(tasks, name, holder, &mut both.take, now).is_none(),
            };
            if !may_take {
                *op = both.without_take();
            }
            return None;
        }
        TaskOp::Prefetch(_) => {
            return Some(Outcome::Task(TaskOutcome::Empty(table.tasks.counts(name))));
        }
        TaskOp::Act { id, action: TaskAction::Renew(fence, _) } => {
            workers.on_renew(&table.tasks, name, id, *fence);
            None
        }
        TaskOp::WorkerEnded { worker } => {
            let key = worker_key(holder, *worker);
            workers.on_end(name, key, Instant::now());
            let held = table.tasks.queue(name).and_then(|it| it.numbers_held_by(key).next());
            return (is_current && held.is_none()).then_some(Outcome::Applied);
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
        if workers.yields_to_holder(&table.tasks, name, holder, take, Instant::now()));
    let leaves = op.take_request().is_some_and(|take| take.until_empty);
    Some(Outcome::Task(match pause {
        Some(_) if leaves && table.tasks.counts(name).needs_input => {
            TaskOutcome::NeedsInput(table.tasks.counts(name))
        }
        Some(pause) if pause.others_succeed && table.version() >= 4 => {
            TaskOutcome::Blamed { pause, counts: table.tasks.counts(name) }
        }
        Some(pause) => TaskOutcome::Paused { pause, counts: table.tasks.counts(name) },
        None if yields => TaskOutcome::Empty(table.tasks.counts(name)),
        None => match table.tasks.counts_if_no_task_for(request, elapsed)? {
            counts if counts.needs_input && leaves => TaskOutcome::NeedsInput(counts),
            counts => TaskOutcome::Empty(counts),
        },
    }))
}
