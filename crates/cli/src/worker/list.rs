//! The short tasks that one job has taken in advance, and their results (ADR 0143).
//!
//! Only a command that succeeds quickly keeps a list going. Anything else closes it: the results
//! are sent, the other tasks are given back, and that command ends as an ordinary attempt.

use std::collections::VecDeque;
use std::pin::pin;
use std::time::Duration;

use knhk_mesh_gateway::lists::{Exchange, Exchanged, ListedResult};
use knhk_mesh_gateway::operations::ExchangeTasks;
use knhk_mesh_gateway::tasks::Task;
use tokio::time::{Instant, sleep_until};

use super::attempt::{self, Attempt, Outcome};
use super::shared::{LONG_POLL, Phase, Shared};
use crate::control::claimant::random_nonce;
use crate::control::payloads::MAX_INLINE;
use crate::control::worker::Worker;
use crate::failure::Failure;
use crate::flags::millis;
use crate::supervisor::slot::Slot;

/// How much work a list holds, by the measured time of the commands.
const WORK_AHEAD: Duration = Duration::from_millis(20);
const MAX_TASKS: u32 = 64;
/// So long after a list has arrived, no more of its tasks begin.
const BEGIN_WITHIN: Duration = Duration::from_millis(50);
/// No task begins once the results have so many bytes. Their JSON may be six times as long, and
/// has to fit into a request.
const MAX_RESULT_BYTES: usize = 48 << 10;
/// Asking for a list costs the prefetch of a single task. So while no list comes, the requests
/// back off exponentially, until there is one for this many results.
const MAX_ASK_INTERVAL: u32 = 128;
/// After the node or its mesh has refused lists, tasks go singly for so long.
const RECHECK: Duration = Duration::from_secs(10);

/// A task, and the worker under whose nonce it is held.
pub(super) struct Held {
    pub(super) worker: Worker,
    pub(super) task: Task,
}

/// A task that was taken singly begins a list of one.
pub(super) struct List<'a> {
    shared: &'a Shared,
    arrived: Instant,
    /// The tasks that have not begun.
    waiting: VecDeque<Held>,
    /// The results that have not been sent.
    finished: Vec<(Held, Vec<u8>)>,
    singles_in_a_row: u32,
    refused_at: Option<Instant>,
}

impl<'a> List<'a> {
    pub(super) fn new(shared: &'a Shared) -> Self {
        List {
            shared,
            arrived: Instant::now(),
            waiting: VecDeque::new(),
            finished: Vec::new(),
            singles_in_a_row: 0,
            refused_at: None,
        }
    }

    /// Does `first`, and then lists of tasks until one has to be taken singly. Fails if the worker
    /// is at fault. It holds no task afterwards.
    pub(super) async fn run(&mut self, first: Held, slot: &mut Slot) -> Result<(), Failure> {
        self.arrived = Instant::now();
        let mut result = self.run_single(first, slot).await;
        while result.is_ok()
            && let Some(next) = self.next().await?
        {
            result = self.run_listed(next, slot).await;
        }
        result
    }

    async fn run_single(&mut self, held: Held, slot: &mut Slot) -> Result<(), Failure> {
        let attempt = Attempt::new(self.shared, &held.worker, &held.task);
        let executed = attempt.execute(slot).await;
        match executed {
            Ok(Outcome::Done(result)) if self.begins_list(&held.task, &result) => {
                attempt.send_logs().await;
                self.finished.push((held, result));
                Ok(())
            }
            executed => attempt.conclude(executed).await,
        }
    }

    async fn run_listed(&mut self, held: Held, slot: &mut Slot) -> Result<(), Failure> {
        let attempt = Attempt::new(self.shared, &held.worker, &held.task);
        let (executed, closed) = {
            let mut executing = pin!(attempt.execute(slot));
            tokio::select! {
                biased;
                executed = &mut executing => (executed, None),
                () = sleep_until(self.arrived + BEGIN_WITHIN) => {
                    // The attempt counts from its first renewal.
                    let (executed, closed, ()) =
                        tokio::join!(executing, self.close(), attempt.renew_now());
                    (executed, Some(closed))
                }
            }
        };

        match executed {
            Ok(Outcome::Done(result)) if closed.is_none() && result.len() <= MAX_INLINE => {
                attempt.send_logs().await;
                self.finished.push((held, result));
                Ok(())
            }
            executed => {
                // The earlier results go first, since the leader counts failures in a row.
                let closed = closed.unwrap_or(Ok(())).and(self.close().await);
                attempt.conclude(executed).await.and(closed)
            }
        }
    }

    /// Whether the result of a single task is sent with a request for a list.
    fn begins_list(&mut self, task: &Task, result: &[u8]) -> bool {
        let is_eligible = self.shared.work.takes_lists()
            && task.attempts == 1
            && task.max_attempts > 1
            && result.len() <= MAX_INLINE
            && self.next_length(1, result.len()) > 0;
        if !is_eligible {
            return false;
        }

        self.singles_in_a_row = self.singles_in_a_row.wrapping_add(1);
        self.singles_in_a_row.is_power_of_two()
            || self.singles_in_a_row.is_multiple_of(MAX_ASK_INTERVAL)
    }

    /// How many tasks to take after `done` ones with so many bytes of results. The length at most
    /// doubles, because a few quick commands say little about the next ones.
    fn next_length(&self, done: u32, result_bytes: usize) -> u32 {
        let is_refused = self.refused_at.is_some_and(|at| at.elapsed() < RECHECK);
        if is_refused || self.shared.is_in(Phase::Draining) {
            return 0;
        }

        let elapsed = self.arrived.elapsed().max(Duration::from_nanos(1));
        let by_time = (WORK_AHEAD * done).div_duration_f64(elapsed) as u32;
        let by_size = (done as usize * MAX_RESULT_BYTES).div_ceil(result_bytes.max(1)) as u32;
        let length = by_time.min(by_size).min(2 * done).min(MAX_TASKS);
        if length < 2 { 0 } else { length }
    }

    /// The next task of this list, or else the first of a new one.
    async fn next(&mut self) -> Result<Option<Held>, Failure> {
        let result_bytes = self.finished.iter().map(|(_, result)| result.len()).sum();
        let is_over = self.waiting.is_empty()
            || self.arrived.elapsed() >= BEGIN_WITHIN
            || result_bytes >= MAX_RESULT_BYTES
            || self.shared.is_in(Phase::Draining);
        if is_over {
            let wanted = self.next_length(self.finished.len() as u32, result_bytes);
            let exchanged = self.exchange(wanted).await;
            if exchanged.is_err() || self.shared.is_in(Phase::Draining) {
                return exchanged.and(self.close().await).map(|()| None);
            }
        }
        Ok(self.waiting.pop_front())
    }

    /// Sends the results, and gives the other tasks back.
    async fn close(&mut self) -> Result<(), Failure> {
        self.exchange(0).await
    }

    /// Ends this list, and asks for `wanted` tasks in the same request.
    async fn exchange(&mut self, wanted: u32) -> Result<(), Failure> {
        let finished = std::mem::take(&mut self.finished);
        let unused = std::mem::take(&mut self.waiting);
        let any = finished.first().map(|(held, _)| held).or(unused.front());
        let Some(worker) = any.map(|held| held.worker.clone()) else { return Ok(()) };

        let mut exchange = Exchange::default();
        exchange.finish = finished.iter().map(listed_result).collect();
        exchange.give_back = unused.iter().map(|held| held.worker.nonce).collect();
        exchange.take = (0..wanted).map(|_| random_nonce()).collect();
        let nonces = exchange.take.clone();

        let asked = Instant::now();
        let answer = tokio::select! {
            biased;
            answer = self.send(&worker, exchange) => answer,
            () = self.shared.until_given_up() => {
                let tasks = finished.iter().map(|(held, _)| &held.task);
                return attempt::print_all(self.shared, tasks, attempt::given_up()).await;
            }
        };
        if answer.is_err() {
            self.refused_at = Some(Instant::now());
        }

        let Ok(Exchanged { refused, tasks, .. }) = answer else {
            // An earlier try may have taken tasks.
            let nonces = unused.iter().map(|held| held.worker.nonce).chain(nonces);
            let concluded = self.conclude_singly(finished).await;
            tokio::select! {
                () = give_back_singly(&worker, nonces) => {}
                () = self.shared.until_given_up() => {}
            }
            return concluded;
        };

        for (nonce, task) in nonces.into_iter().zip(tasks) {
            let Some(task) = task else { continue };
            self.waiting.push_back(Held { worker: Worker { nonce, ..worker.clone() }, task });
            self.singles_in_a_row = 0;
        }
        self.arrived = Instant::now();

        let refused = Vec::from_iter(refused.iter().map(|result| result.index));
        let reported = self.report(finished, &refused).await;
        // After an outage, or behind a reader of the output, the leases may be about to end.
        if asked.elapsed() > worker.ttl / 2 || self.arrived.elapsed() >= BEGIN_WITHIN {
            return reported.and(Box::pin(self.close()).await);
        }
        reported
    }

    async fn send(&self, worker: &Worker, mut exchange: Exchange) -> Result<Exchanged, Failure> {
        exchange.prefetch = true;
        exchange.worker = worker.id;
        exchange.ttl_ms = Some(millis(worker.ttl));
        exchange.until_empty = self.shared.work.until_empty;

        let request = ExchangeTasks::new(&worker.queue, exchange)
            .authors(worker.authors.clone())
            .ends_with(worker.ends_with.clone());
        let link = worker.link.with_extra_timeout(LONG_POLL);
        self.shared.retry(async || link.call(request.clone()).await).await
    }

    /// Prints the results that are committed, and repeats those at the `refused` positions.
    async fn report(
        &self,
        finished: Vec<(Held, Vec<u8>)>,
        refused: &[usize],
    ) -> Result<(), Failure> {
        let mut accepted = Vec::new();
        let mut repeated = Vec::new();
        for (index, (held, result)) in finished.into_iter().enumerate() {
            if refused.contains(&index) {
                repeated.push((held, result));
            } else {
                accepted.push(held.task);
            }
        }

        let printed = attempt::print_all(self.shared, accepted.iter(), ("done", None)).await;
        printed.and(self.conclude_singly(repeated).await)
    }

    /// An ordinary attempt knows which refusals to retry, and which ones fail the task.
    async fn conclude_singly(&self, finished: Vec<(Held, Vec<u8>)>) -> Result<(), Failure> {
        let mut first_error = Ok(());
        for (held, result) in finished {
            let attempt = Attempt::new(self.shared, &held.worker, &held.task);
            let concluded = Box::pin(attempt.conclude(Ok(Outcome::Done(result)))).await;
            first_error = first_error.and(concluded);
        }
        first_error
    }
}

async fn give_back_singly(worker: &Worker, nonces: impl Iterator<Item = u64>) {
    for nonce in nonces {
        Worker { nonce, ..worker.clone() }.give_back().await;
    }
}

fn listed_result((held, result): &(Held, Vec<u8>)) -> ListedResult {
    let mut listed = ListedResult::default();
    listed.id.clone_from(&held.task.id);
    listed.fence = held.task.fence;
    listed.result = Some(result[..].into());
    listed
}
