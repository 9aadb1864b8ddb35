//! `work`: takes tasks, runs a command for each, and reports what became of it. It outlasts
//! elections and restarts of its node.

use std::ffi::OsString;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use clap::Args;
use knhk_mesh::clock::WallClock;
use knhk_mesh::lease::{self, Deadline, Loss};
use knhk_mesh::tasks::Purpose;
use knhk_mesh_gateway::agents::Attach;
use knhk_mesh_gateway::operations::{AttachAgent, DetachAgent, GetQueue};
use knhk_mesh_gateway::tasks::{Task, TaskAct, TaskVerb};
use serde_json::json;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until};

use super::SCOPE;
use super::job::Job;
use super::read::has_no_tasks;
use crate::control::claimant::random_nonce;
use crate::control::link::Link;
use crate::control::payloads;
use crate::control::worker::{RETRY, Worker, may_pass, patient};
use crate::failure::{Code, Failure, Local, exit};
use crate::flags::{InScope, duration};
use crate::output::terminal::{escaped, escaped_json};
use crate::output::{eprint, stdout};

/// How long one request waits for a task.
const WAIT: Duration = Duration::from_secs(60);
/// The longest time between SIGTERM and SIGKILL.
const GRACE: Duration = Duration::from_secs(5);
/// How often the agent of `--as` is renewed.
const BEAT: Duration = Duration::from_secs(3);

#[derive(Debug, Args)]
#[command(mut_arg("scope", |arg| arg.help(SCOPE)))]
pub(crate) struct Work {
    /// The name of the queue
    queue: String,
    /// How many tasks to do at a time, up to 100
    #[arg(short, long, value_name = "N", default_value_t = 1)]
    #[arg(value_parser = clap::value_parser!(u8).range(1..=100))]
    jobs: u8,
    /// End when no task waits or is held
    #[arg(long)]
    until_empty: bool,
    /// How long others have to wait if this process dies, from 1s to 24h
    #[arg(long, value_name = "D", value_parser = duration, default_value = "30s")]
    ttl: Duration,
    /// Work as this agent, which is attached meanwhile [default: the node itself]
    #[arg(long = "as", value_name = "AGENT")]
    as_agent: Option<String>,
    #[command(flatten)]
    at: InScope,
    /// The command and its arguments
    #[arg(last = true, required = true)]
    command: Vec<OsString>,
}

struct Crew {
    work: Work,
    link: Link,
    json: bool,
    stops: watch::Sender<bool>,
    /// Whether the user knows that the node or the leaders do not answer.
    has_complained: AtomicBool,
}

pub(super) async fn run(work: Work, json: bool) -> Result<(), Failure> {
    let link = Link::in_scope(&work.at)?.for_agent(work.as_agent.clone()).lasting();
    // Only now does a missing node end the command. Later it means that the node restarts.
    match link.call(GetQueue::new(&work.queue)).await {
        Err(why) if !may_pass(&why) || why.is(Code::Unreachable) => return Err(why),
        Ok(queue) if has_no_tasks(&queue) && !json => {
            eprint(&format!("the queue {} has no tasks yet\n", work.queue));
        }
        _ => {}
    }
    let signals = [SignalKind::interrupt(), SignalKind::terminate()].map(signal);
    let [Ok(mut interrupt), Ok(mut terminate)] = signals else {
        return Err(Failure::new(Local::Signals, &"signals cannot be handled", "try again"));
    };
    let (stops, has_complained) = (watch::Sender::new(false), AtomicBool::new(false));
    let crew = Arc::new(Crew { work, link, json, stops, has_complained });
    let mut jobs = JoinSet::from_iter((0..crew.work.jobs).map(|_| Arc::clone(&crew).take_turns()));
    let (program, mut result) = (random_nonce(), Ok(()));
    let mut attached = std::pin::pin!(crew.stay_attached(program));
    loop {
        let ended = tokio::select! {
            ended = jobs.join_next() => match ended {
                Some(ended) => ended.unwrap_or_else(|_| Err(Failure::interrupted())),
                None => break,
            },
            _ = interrupt.recv() => Err(Failure::interrupted()),
            _ = terminate.recv() => Err(Failure::interrupted()),
            () = &mut attached => continue,
        };
        crew.stops.send_if_modified(|stops| ended.is_err() && !std::mem::replace(stops, true));
        result = result.and(ended);
    }
    if let Some(agent) = &crew.work.as_agent {
        // If this fails, the agent falls asleep.
        let _ = crew.link.call(DetachAgent::new(agent).program(program)).await;
    }
    result
}

impl Crew {
    /// Never returns.
    async fn stay_attached(&self, program: u64) {
        while let Some(agent) = &self.work.as_agent {
            let about = Attach { ttl_ms: Some(15_000), ..Attach::default() };
            // The next beat tries again.
            let _ = self.link.call(AttachAgent::new(agent, about).program(program)).await;
            sleep(BEAT).await;
        }
        std::future::pending::<()>().await;
    }

    async fn stopped(&self) {
        // The sender is a part of `self`.
        let _ = self.stops.subscribe().wait_for(|stops| *stops).await;
    }

    /// Repeats a request until the node and the leaders answer it.
    async fn outlast<T, F: Future<Output = Result<T, Failure>>>(
        &self,
        request: impl Fn() -> F,
    ) -> Result<T, Failure> {
        loop {
            match request().await {
                Err(why) if may_pass(&why) => {
                    if !self.has_complained.swap(true, Ordering::Relaxed) && !self.json {
                        eprint(&format!("waiting: {}\n", escaped(&why.message)));
                    }
                }
                result => {
                    self.has_complained.store(false, Ordering::Relaxed);
                    return result;
                }
            }
            sleep(RETRY).await;
        }
    }

    async fn take_turns(self: Arc<Self>) -> Result<(), Failure> {
        let Work { queue, ttl, until_empty, .. } = &self.work;
        while !*self.stops.borrow() {
            let worker = Worker::new(&self.link, queue, *ttl);
            let taken = tokio::select! {
                taken = self.outlast(|| worker.take(WAIT, *until_empty)) => taken?,
                () = self.stopped() => {
                    worker.give_back().await;
                    break;
                }
            };
            match taken.task {
                Some(task) => self.attempt(&worker, &task).await?,
                None if taken.empty && *until_empty => break,
                None => {}
            }
        }
        Ok(())
    }

    /// The time that a command gets to end, which has to be over before its lease is.
    fn grace(&self) -> Duration {
        GRACE.min(self.work.ttl / 6)
    }

    /// Returns when the work on `task` has to stop, and says why.
    async fn until_over(&self, worker: &Worker, task: &Task) -> &'static str {
        let ends = Instant::now() + Duration::from_millis(task.limit_ms);
        let mut deadline = Deadline::after(worker.ttl, WallClock::system());
        let renew = |_| worker.renew(&task.id, task.fence);
        let loss = tokio::select! {
            biased;
            () = sleep_until(ends) => return "it reached its time limit",
            loss = lease::keep(&mut deadline, self.grace() * 5 / 4, renew) => loss,
        };
        match loss {
            Loss::Refused => "it was cancelled, or its attempt has expired",
            Loss::Expired => "its lease could not be renewed",
        }
    }

    async fn attempt(&self, worker: &Worker, task: &Task) -> Result<(), Failure> {
        let mut over = std::pin::pin!(self.until_over(worker, task));
        let mut job = None;
        let why = tokio::select! {
            biased;
            ran = self.run_command(task, &mut job) => match ran {
                Ok(outcome) => {
                    let mut reported = std::pin::pin!(self.report(worker, task, outcome));
                    return tokio::select! {
                        result = &mut reported => result,
                        // The leaders may still accept it, because their clock can be behind.
                        _ = &mut over => reported.await,
                    };
                }
                Err(not_run) => {
                    worker.give_back().await;
                    return Err(not_run);
                }
            },
            why = &mut over => Some(why),
            () = self.stopped() => None,
        };
        if let Some(job) = job {
            job.stop(self.grace()).await;
        }
        if why.is_none() {
            worker.give_back().await;
        }
        self.tell(task, "stopped", Some(why.unwrap_or("it was given back, and does not count")))
    }

    /// Fails only if the command cannot be started. `job` has it while it runs.
    async fn run_command(
        &self,
        task: &Task,
        job: &mut Option<Job>,
    ) -> Result<Result<Vec<u8>, String>, Failure> {
        let load = || payloads::load(&self.link, task.body.as_ref(), task.body_file.as_deref());
        let body = loop {
            match self.outlast(load).await {
                Ok(body) => break body,
                // Its holders may come back, and the limit of the attempt ends this.
                Err(why) if why.is(Code::Unavailable) => sleep(RETRY).await,
                Err(why) => return Ok(Err(format!("the body cannot be read: {why}"))),
            }
        };
        let Work { queue, command: words, .. } = &self.work;
        let mut command = Command::new(&words[0]);
        command.args(&words[1..]).env("KNHK_QUEUE", queue).env("KNHK_TASK", &task.id);
        command.env("KNHK_ATTEMPT", task.attempts.to_string());
        command.env("KNHK_FENCE", task.fence.to_string());
        if let Some(parent) = &task.traceparent {
            // The state belongs to the trace of this process.
            command.env("TRACEPARENT", parent).env_remove("TRACESTATE");
        }
        let started = Job::start(command, body).map_err(|error| {
            let message = format!("{}: {error}", words[0].display());
            Failure::new(Local::Command, &message, "check the command after --")
                .ending_with(exit::NOT_RUN)
        })?;
        let status = job.insert(started).ended().await;
        let Some(job) = job.take() else { return Ok(Err(String::new())) };
        Ok(job.outcome(status).await)
    }

    async fn report(
        &self,
        worker: &Worker,
        task: &Task,
        outcome: Result<Vec<u8>, String>,
    ) -> Result<(), Failure> {
        let reporting = async {
            let error = match outcome {
                Err(error) => error,
                Ok(output) => match self.finish(worker, task, output).await {
                    Err(why) if !why.is_any(&[Code::Lost, Code::NotFound]) => {
                        format!("the result cannot be stored: {why}")
                    }
                    finished => return finished.map(|()| None),
                },
            };
            let mut act = TaskAct::new(TaskVerb::Fail, task.fence);
            act.error = Some(error.clone());
            self.end(worker, task, act).await.map(|()| Some(error))
        };
        let given_up = async {
            self.stopped().await;
            sleep(GRACE).await;
        };
        let reported = tokio::select! {
            reported = reporting => reported,
            () = given_up => return self.tell(task, "stopped", Some("the leaders did not answer")),
        };
        match reported {
            Ok(None) => self.tell(task, "done", None),
            Ok(Some(error)) => self.tell(task, "failed", Some(&error)),
            Err(why) => self.tell(task, "refused", Some(&why.message)),
        }
    }

    async fn finish(&self, worker: &Worker, task: &Task, output: Vec<u8>) -> Result<(), Failure> {
        let store = || payloads::store(&self.link, &worker.queue, Purpose::Result, output.clone());
        let mut act = TaskAct::new(TaskVerb::Finish, task.fence);
        (act.result, act.result_file) = self.outlast(store).await?;
        self.end(worker, task, act).await
    }

    async fn end(&self, worker: &Worker, task: &Task, act: TaskAct) -> Result<(), Failure> {
        let link = patient(&self.link, WAIT);
        self.outlast(|| link.call(worker.request(&task.id, act.clone()))).await
    }

    /// Prints one line about an attempt.
    fn tell(&self, task: &Task, outcome: &str, why: Option<&str>) -> Result<(), Failure> {
        let Task { id, attempts, max_attempts, .. } = task;
        let line = match why {
            _ if self.json => {
                let told = json!({ "id": id, "attempt": attempts, "outcome": outcome, "why": why });
                escaped_json(&told.to_string())
            }
            None => escaped(&format!("{id} {outcome}")),
            Some(why) => {
                let why = why.lines().next().unwrap_or_default();
                escaped(&format!("{id} {outcome} in attempt {attempts} of {max_attempts}: {why}"))
            }
        };
        stdout::print_line(&line)
    }
}
