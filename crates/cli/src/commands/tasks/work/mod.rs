//! `work`: takes tasks, runs a command for each, and reports how it ended. It keeps running through
//! elections and restarts of its node.

mod agent;
mod attempt;
mod check;
mod client;
mod failures;
mod in_worktree;
mod logs;
mod ports;
mod probe;
mod stderr;
mod unfinished;

use std::cell::Cell;
use std::ffi::OsString;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use clap::Args;
use knhk_mesh_core::backoff::Backoff;
use knhk_mesh_gateway::operations::GetQueue;
use knhk_mesh_gateway::progress::Question;
use knhk_mesh_gateway::tasks::{Paused, Rejected, Taken};
use serde_json::json;
use tokio::sync::{Semaphore, watch};
use tokio::task::{JoinSet, LocalSet};
use tokio::time::sleep;

use super::git::repository::Repository;
use super::read::has_no_tasks;
use super::{SCOPE, questions};
use crate::control::link::Link;
use crate::control::retry::Retry;
use crate::control::work_options::WorkOptions;
use crate::control::worker::{Worker, ids_of_authors};
use crate::failure::{Failure, Local};
use crate::flags::InScope;
use crate::output::eprint;
use crate::output::formatting::counted;
use crate::output::terminal::{escaped, escaped_json};
use crate::process::{Hangup, StopSignals, spawn_blocking};
use crate::supervisor::{self, scratch::Scratch, slot::Slot};
use agent::Agent;
use attempt::Attempt;
use failures::Failures;
use stderr::Stderr;

/// How long one request waits for a task.
const LONG_POLL: Duration = Duration::from_secs(60);
/// The pauses of a job that can do no task: its node has no space, or its agent is unavailable.
const BACKOFF: Backoff = Backoff::new(Duration::from_secs(5), Duration::from_secs(300));
/// The pause of a job that cannot do one task, but may do the next.
const SKIP_PAUSE: Duration = Duration::from_secs(5);
/// How often a paused job with `--until-empty` looks at the queue.
const EMPTY_POLL_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug, Args)]
#[command(mut_arg("scope", |arg| arg.help(SCOPE)))]
// Its alias `--agent` is an option of its own here.
#[command(mut_arg("number", |arg| arg.alias(None)))]
pub(crate) struct Work {
    /// The name of the queue, or several in the order of preference, as in gpu,cpu
    #[arg(value_name = "QUEUE", required = true, value_delimiter = ',')]
    queues: Vec<String>,
    #[command(flatten)]
    options: WorkOptions,
    /// End when no task waits or is running, or only those that depend on a reply
    #[arg(long)]
    until_empty: bool,
    #[command(flatten)]
    at: InScope,
    /// The command and its arguments
    #[arg(last = true, required_unless_present = "agent")]
    command: Vec<OsString>,
}

/// A worker goes through these in order.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Phase {
    Working,
    /// It finishes the tasks that it holds, and takes no others.
    Draining,
    /// It ends its commands, and gives their tasks back.
    Stopping,
}

/// What the jobs of a worker share.
struct Shared {
    work: Work,
    link: Link,
    /// The ids of `--author`.
    authors: Option<String>,
    /// The clone, if attempts get worktrees.
    repository: Option<Repository>,
    /// A permit for each worktree that may be under removal while the next task runs.
    removals: Arc<Semaphore>,
    json: bool,
    phase: watch::Sender<Phase>,
    stderr: Stderr,
    failures: Failures,
    /// Whether the user knows that the node or the voters do not answer.
    has_reported_outage: Cell<bool>,
    /// The number of failures for which the user was last told of a pause.
    paused_for: Cell<Option<u32>>,
    /// The questions for which the last job has left its queues.
    questions: Cell<Vec<Question>>,
}

pub(super) async fn run(mut work: Work, json: bool) -> Result<(), Failure> {
    if let Some(warning) = work.options.check(&work.command)?
        && !json
    {
        eprint(&warning);
    }
    for (option, script) in [("--check", &work.options.check), ("--setup", &work.options.setup)] {
        script.as_deref().map_or(Ok(()), |script| check::parse(option, script))?;
    }
    work.at.connection.number = work.options.node_number().unwrap_or(work.at.connection.number);
    work.command = work.options.command(&work.command);
    // Not an error: the program may be installed before the first task comes.
    let program = work.command.first().and_then(|program| program.to_str());
    if let Some(program) = program.filter(|it| !json && !supervisor::is_executable(it)) {
        eprint(&format!(
            "warning: {} is not found or not executable, so this worker ends at its first task\n  \
             help: check its name, its permissions and PATH\n",
            escaped(program)
        ));
    }
    let repository = match work.options.has_worktrees() {
        true => Some(Repository::for_worker().await?),
        false => None,
    };
    let link = Link::in_scope(&work.at)?.for_agent(work.options.as_agent.clone()).persistent();
    // Only now does a missing node end the command. Later it means that the node restarts.
    for name in &work.queues {
        match link.call(GetQueue::new(name)).await {
            Err(why) if !why.is_transient() || why.is_node_down() => return Err(why),
            Ok(queue) if has_no_tasks(&queue) && !json => {
                eprint(&format!("the queue {name} has no tasks yet\n"));
            }
            _ => {}
        }
    }
    let authors = ids_of_authors(&link, &work.options.authors).await?;
    let signals = StopSignals::listen()?;
    let mut hangup = Hangup::listen()?;
    let agent = Agent::new(&link);
    let shared = Rc::new(Shared {
        removals: Arc::new(Semaphore::new(work.options.jobs.into())),
        repository,
        work,
        link,
        authors,
        json,
        phase: watch::Sender::new(Phase::Working),
        stderr: Stderr::default(),
        failures: Failures::default(),
        has_reported_outage: Cell::new(false),
        paused_for: Cell::new(None),
        questions: Cell::default(),
    });
    let background = async {
        let signals = shared.handle_signals(signals);
        let hangup = shared.handle_hangup(&mut hangup);
        tokio::join!(signals, hangup, agent.stay_attached(), supervisor::reap_forever());
        std::future::pending().await
    };
    let jobs = LocalSet::new();
    let result = tokio::select! {
        biased;
        never = background => never,
        result = jobs.run_until(Rc::clone(&shared).run_jobs()) => result,
    };
    agent.leave().await;
    let _ = shared.removals.acquire_many(shared.work.options.jobs.into()).await;
    if hangup.has_arrived() {
        supervisor::die_of_hangup();
    }
    result
}

impl Shared {
    async fn run_jobs(self: Rc<Self>) -> Result<(), Failure> {
        let mut jobs = JoinSet::new();
        for _ in 0..self.work.options.jobs {
            jobs.spawn_local(Rc::clone(&self).run_job());
        }
        let mut result = Ok(());
        while let Some(ended) = jobs.join_next().await {
            let ended = ended.unwrap_or_else(|_| Err(Failure::interrupted()));
            if ended.is_err() {
                self.enter(Phase::Stopping);
            }
            result = result.and(ended);
        }
        result?;
        for Question { queue, id, question, .. } in self.questions.take() {
            self.stderr
                .write(questions::describe(&queue, &id, &question, self.json).as_bytes())
                .await;
        }
        if self.is_in(Phase::Stopping) { Err(Failure::interrupted()) } else { Ok(()) }
    }

    async fn handle_signals(&self, mut signals: StopSignals) {
        signals.next().await;
        if let Some(time) = self.work.options.drain {
            self.enter(Phase::Draining);
            let notice = format!(
                "draining: running commands get {time:?} to finish; a second signal ends them"
            );
            let draining = async { tokio::join!(self.notify(&notice), sleep(time)) };
            tokio::select! {
                _ = draining => {}
                _ = signals.next() => {}
            }
        }
        self.enter(Phase::Stopping);
    }

    /// SIGHUP does not drain: without its terminal, nobody could see or interrupt the worker.
    async fn handle_hangup(&self, hangup: &mut Hangup) {
        hangup.wait().await;
        self.enter(Phase::Stopping);
    }

    fn enter(&self, phase: Phase) {
        self.phase.send_modify(|now| *now = phase.max(*now));
    }

    /// Whether the worker is in `phase`, or beyond it.
    fn is_in(&self, phase: Phase) -> bool {
        *self.phase.borrow() >= phase
    }

    async fn until(&self, phase: Phase) {
        // The sender is a part of `self`.
        let _ = self.phase.subscribe().wait_for(|now| *now >= phase).await;
    }

    /// Prints a line for people on standard error.
    async fn notify(&self, line: &str) {
        if !self.json {
            self.stderr.write(format!("{}\n", escaped(line)).as_bytes()).await;
        }
    }

    /// Repeats a request until the node and the voters answer it.
    async fn retry<T>(&self, request: impl AsyncFn() -> Result<T, Failure>) -> Result<T, Failure> {
        let mut retry = Retry::forever();
        loop {
            match request().await {
                Err(why) if why.is_transient() => {
                    if !self.has_reported_outage.replace(true) {
                        self.notify(&format!("waiting: {why}")).await;
                        self.notify(&format!("  help: {}", why.help)).await;
                    }
                }
                result => {
                    self.has_reported_outage.set(false);
                    return result;
                }
            }
            retry.wait().await;
        }
    }

    /// Says once for each pause that the voters have paused this worker.
    async fn note_pause(&self, taken: &Taken) {
        let Some(Paused { failures, left_ms, others_succeed, .. }) = taken.paused else {
            if taken.task.is_some() {
                self.paused_for.set(None);
            }
            return;
        };
        // Without time left, it only waits for the one task that it tries.
        if left_ms == 0 || self.paused_for.replace(Some(failures)) == Some(failures) {
            return;
        }
        // Standard output has only attempts, also in JSON.
        let line = match self.json {
            true => json!({ "paused": { "failures": failures, "left_ms": left_ms } }).to_string(),
            false => format!(
                "paused for {} s: this worker has failed {} in a row{}",
                left_ms.div_ceil(1_000),
                counted(failures as usize, "attempt"),
                match others_succeed {
                    true => " while others succeed; check the command on this machine",
                    false => ", and it is not known yet whether the tasks succeed elsewhere",
                },
            ),
        };
        self.stderr.write(format!("{line}\n").as_bytes()).await;
    }

    async fn note_rejected(&self, rejected: &Rejected) {
        let line = match self.json {
            true => escaped_json(&json!({ "rejected": rejected }).to_string()),
            false => escaped(&format!("{} is not run: {}", rejected.id, rejected.reason)),
        };
        self.stderr.write(format!("{line}\n").as_bytes()).await;
    }

    /// Removes a worktree in the background.
    async fn remove(&self, scratch: Scratch) {
        let permit = Arc::clone(&self.removals).acquire_owned().await;
        drop(spawn_blocking(move || drop((scratch, permit))));
    }

    /// Says why a job pauses, and waits. With `--until-empty`, an empty queue ends the pause.
    async fn pause(&self, time: Duration, why: &Failure) {
        if self.json {
            let paused = json!({ "left_ms": time.as_millis() as u64, "error": why.to_json() });
            let line = escaped_json(&json!({ "paused": paused }).to_string());
            self.stderr.write(format!("{line}\n").as_bytes()).await;
        }
        self.notify(&format!("paused for {time:?}: {why}; {}", why.help)).await;
        let until_empty = async {
            for name in &self.work.queues {
                let counts = || self.link.call(GetQueue::new(name));
                while !counts().await.is_ok_and(|queue| queue.waiting + queue.held == 0) {
                    sleep(EMPTY_POLL_INTERVAL).await;
                }
            }
        };
        tokio::select! {
            () = sleep(time) => {}
            () = self.until(Phase::Draining) => {}
            () = until_empty, if self.work.until_empty => {}
        }
    }

    /// Does one task after the other.
    async fn run_job(self: Rc<Self>) -> Result<(), Failure> {
        let Work { queues, options, until_empty, .. } = &self.work;
        let (mut slot, mut backoff) = (Slot::default(), BACKOFF);
        while !self.is_in(Phase::Draining) {
            let mut worker = Worker::new(&self.link, &queues[0], options.ttl);
            worker.also = queues[1..].into();
            let session = slot.session().await.map(|pid| pid.as_raw_nonzero());
            worker.ends_with = session.map(|session| format!("{},{session}", std::process::id()));
            worker.authors.clone_from(&self.authors);
            let taken = tokio::select! {
                biased;
                () = self.until(Phase::Draining) => {
                    worker.give_back().await;
                    break;
                }
                taken = self.retry(async || worker.take(LONG_POLL, *until_empty).await) => taken?,
            };
            self.note_pause(&taken).await;
            if let Some(rejected) = &taken.rejected {
                self.note_rejected(rejected).await;
            }
            let task = match taken.task {
                Some(task) => task,
                None if taken.empty && *until_empty => {
                    self.questions.set(taken.questions);
                    break;
                }
                None => continue,
            };
            worker.also.clear();
            worker.queue = taken.queue.unwrap_or(worker.queue);
            match Attempt::new(&self, &worker, &task).run(&mut slot).await {
                Ok(()) => backoff.reset(),
                Err(why) if why.is(Local::AgentUnavailable) => {
                    self.pause(backoff.next_delay(), &why).await;
                }
                // With --until-empty, somebody waits for the end, which might never come.
                Err(why) if *until_empty => return Err(why),
                Err(why)
                    if attempt::is_out_of_space(&why)
                        || why.is(Local::AgentRefused)
                        || why.is(Local::UnreadyWorktree) =>
                {
                    self.pause(backoff.next_delay(), &why).await;
                }
                Err(why) if why.is(Local::MissingCommit) || why.is(Local::NeedsWorktree) => {
                    self.pause(SKIP_PAUSE, &why).await;
                }
                Err(why) => return Err(why),
            }
        }
        Ok(())
    }
}
