//! One attempt at a task: runs the command, keeps the lease, and reports the outcome.

use std::cell::{Cell, RefCell};
use std::convert::Infallible;
use std::ffi::OsString;
use std::io;
use std::os::unix::process::ExitStatusExt;
use std::path::Path;
use std::process::ExitStatus;
use std::time::Duration;

use knhk_mesh::lease::Renewal;
use knhk_mesh::tasks::Purpose;
use knhk_mesh_gateway::tasks::{Task, TaskAct, TaskVerb};
use rustix::process::Signal;
use serde_json::json;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::client::Transcript;
use super::logs::Logs;
use super::options::{TOO_LONG, Work};
use super::shared::{LONG_POLL, Phase, Shared};
use crate::control::lease::Held;
use crate::control::payloads::{self, MAX_PAYLOAD};
use crate::control::retry::Retry;
use crate::control::worker::Worker;
use crate::failure::{Code, Failure};
use crate::flags::millis;
use crate::git::task::{GitTask, denial, needs_worktree};
use crate::git::worktree;
use crate::output::stdout;
use crate::output::terminal::{escaped, escaped_json};
use crate::process::spawn_blocking;
use crate::supervisor::scratch::Scratch;
use crate::supervisor::slot::Slot;
use crate::supervisor::{self, End, Request, Stream};

/// How long the capture and the upload of work may each take after the attempt was stopped.
pub(super) const SAVE_TIMEOUT: Duration = Duration::from_secs(10);
/// When a signal goes to all processes, the worker may get it this much later than its command.
const SIGNAL_DELAY: Duration = Duration::from_secs(1);
/// An attempt listens for its cancellation only after this time, so a short one costs no request.
const LISTEN_AFTER: Duration = Duration::from_millis(250);
/// How long a result waits for storage space, which a node frees some seconds after `task clear`.
const SPACE_TIMEOUT: Duration = Duration::from_secs(10);
const SPACE_RETRY: Duration = Duration::from_secs(2);
/// The voters of all releases know by these words that an error belongs to an attempt that they
/// have ended at its time limit.
const TIMED_OUT: &str = "the attempt reached its time limit";

/// What is to be reported.
pub(super) enum Outcome {
    Done(Vec<u8>),
    Failed(String),
    /// It ends with `give_up` or `retry_later`.
    Declared(Box<TaskAct>),
    TimedOut,
    Lost,
    /// The worker stops, which is not the fault of the task.
    Interrupted,
}

/// What is printed for an attempt: a word such as `done`, and the reason.
pub(super) type Line = (&'static str, Option<String>);

pub(super) struct Attempt<'a> {
    pub(super) shared: &'a Shared,
    pub(super) worker: &'a Worker,
    pub(super) task: &'a Task,
    pub(super) limit: Instant,
    pub(super) logs: Logs<'a>,
    lease: Held,
    /// Its worktree, which is removed after the outcome is reported.
    pub(super) scratch: Cell<Option<Scratch>>,
    /// The tools for which its agent had no permission.
    pub(super) denied: RefCell<Vec<String>>,
    /// The change in its worktree, until that is stored.
    pub(super) work: Cell<Option<worktree::Work>>,
    /// The end of the output of a check that has failed.
    pub(super) check_output: Cell<String>,
    /// Further variables for its commands.
    variables: RefCell<Vec<(String, Option<String>)>>,
    /// When the leader ends it. In a worktree, `limit` is earlier.
    deadline: Instant,
}

/// Whether the node cannot store a result that another one could.
pub(super) fn is_out_of_space(why: &Failure) -> bool {
    why.is_any(&[Code::QuotaExceeded, Code::DiskFull, Code::NoStore])
}

impl<'a> Attempt<'a> {
    pub(super) fn new(shared: &'a Shared, worker: &'a Worker, task: &'a Task) -> Self {
        let time = Duration::from_millis(task.limit_ms);
        let deadline = Instant::now() + time;
        // The work has to be saved before the next attempt can begin.
        let limit = deadline
            - shared.repository.as_ref().map_or(Duration::ZERO, |_| SAVE_TIMEOUT.min(time / 10));
        let logs = Logs::new(&shared.link, format!("{}/{}", worker.queue, task.id), task.fence);
        let lease = worker.hold(&task.id, task.fence);
        Attempt {
            shared,
            worker,
            task,
            limit,
            logs,
            lease,
            scratch: Cell::default(),
            denied: RefCell::default(),
            work: Cell::default(),
            check_output: Cell::default(),
            variables: RefCell::default(),
            deadline,
        }
    }

    pub(super) fn set_variable(&self, name: &str, value: String) {
        self.variables.borrow_mut().push((name.into(), Some(value)));
    }

    /// Reports what [`Attempt::execute`] has returned. Fails if the worker is at fault. It has
    /// given the task back then.
    pub(super) async fn conclude(
        mut self,
        executed: Result<Outcome, Failure>,
    ) -> Result<(), Failure> {
        let line = match executed {
            Ok(outcome) => tokio::select! {
                biased;
                line = self.report(outcome) => line,
                () = self.shared.until_given_up() => Ok(given_up()),
            },
            Err(why) => Err(why),
        };
        if !matches!(line, Ok(("done", _))) {
            Box::pin(self.save("its result was not stored".into())).await;
        }
        self.lease.abandon();
        if let Err(why) = &line {
            self.logs.note(&format!("given back: {why}"));
            self.give_back().await;
        }
        if let Some(scratch) = self.scratch.take() {
            self.shared.remove(scratch).await;
        }
        let line = format_line(self.shared, self.task, &line?, self.denied.take());
        print(self.shared, line).await
    }

    /// Renews the lease at once. If the leader refuses, the command is stopped.
    pub(super) async fn renew_now(&self) {
        tokio::select! {
            biased;
            renewal = self.worker.renew(&self.task.id, self.task.fence) => {
                if renewal == Renewal::Refused {
                    self.lease.lose();
                }
            }
            () = self.shared.until_given_up() => {}
        }
    }

    /// Ends an attempt whose result is sent with those of its list.
    pub(super) async fn send_logs(self) {
        let _ = self.logs.flush(true).await;
    }

    /// Returns when the command has to end, with the reason.
    pub(super) async fn until_stopped(&self) -> Outcome {
        tokio::select! {
            biased;
            () = sleep_until(self.limit) => Outcome::TimedOut,
            () = self.lease.lost() => Outcome::Lost,
            () = self.shared.until(Phase::Stopping) => Outcome::Interrupted,
            never = self.listen_for_cancellation() => match never {},
        }
    }

    /// Renews the lease as soon as the task is finished. Only the refusal stops the command.
    async fn listen_for_cancellation(&self) -> Infallible {
        sleep(LISTEN_AFTER).await;
        Box::pin(self.worker.until_finished(&self.task.id)).await;
        Box::pin(self.renew_now()).await;
        std::future::pending().await
    }

    async fn load_body(&self) -> Result<Vec<u8>, Failure> {
        let body = payloads::Payload::of(self.task, Purpose::Body);
        let mut retry = Retry::forever();
        loop {
            let load = async || body.load(&self.shared.link).await;
            match self.shared.retry(load).await {
                // The nodes that have the body may come back. The attempt's time limit ends this
                // loop.
                Err(why) if why.is(Code::Unavailable) => retry.wait().await,
                loaded => return loaded,
            }
        }
    }

    /// Fails only if this worker cannot do the task.
    pub(super) async fn execute(&self, slot: &mut Slot) -> Result<Outcome, Failure> {
        let body = tokio::select! {
            biased;
            outcome = self.until_stopped() => return Ok(outcome),
            body = self.load_body() => match body {
                Ok(body) => body,
                Err(why) => return Ok(Outcome::Failed(format!("the body cannot be read: {why}"))),
            },
        };
        if let Some(repository) = &self.shared.repository {
            return Box::pin(self.execute_in_worktree(slot, repository, &body)).await;
        } else if GitTask::is_marked(&body) {
            return Err(needs_worktree(&self.worker.queue, &self.task.id));
        }

        match self.run_command(slot, body, None, None).await? {
            Outcome::Done(result) => Box::pin(self.check(slot, result, None)).await,
            outcome => Ok(outcome),
        }
    }

    /// Runs the worker's command. With a `transcript`, that gets its standard output.
    pub(super) async fn run_command(
        &self,
        slot: &mut Slot,
        mut body: Vec<u8>,
        worktree: Option<&Path>,
        transcript: Option<&RefCell<Transcript>>,
    ) -> Result<Outcome, Failure> {
        let Work { options, command, .. } = &self.shared.work;

        // `while read` and `wc -l` ignore a line without its end.
        if self.task.line && options.replace.is_none() {
            body.push(b'\n');
        }

        let hint = if options.replace.is_some() { hint_for_argument(&body) } else { "" };
        let (request, input) = match options.apply(&command[1..], body) {
            Ok((arguments, input)) => (self.request(&command[0], arguments, worktree), input),
            Err(why) => return Ok(Outcome::Failed(why.into())),
        };
        let (mut result, stop_early) = (Vec::new(), Notify::new());
        let output = async |stream, bytes: &[u8]| {
            if let (Stream::Stdout, Some(transcript)) = (stream, transcript) {
                let mut transcript = transcript.borrow_mut();
                self.logs.append(stream, transcript.push(bytes).as_bytes());
                if transcript.is_stuck {
                    stop_early.notify_one();
                }
                return;
            }
            self.logs.append(stream, bytes);
            match stream {
                // The clients print notices at each start, so these go only to the log.
                Stream::Stderr if transcript.is_some() => {}
                Stream::Stderr => self.shared.stderr.write(bytes).await,
                Stream::Stdout if result.len() <= MAX_PAYLOAD => result.extend(bytes),
                Stream::Stdout => stop_early.notify_one(),
            }
        };
        match self.supervise(slot, &request, input, &stop_early, output).await? {
            Ok(end) => self.outcome_of(end, result, hint).await,
            Err(outcome) => Ok(outcome),
        }
    }

    /// Runs a command until it ends, or `stop_early` is notified. The inner error is the outcome
    /// of an attempt that was stopped meanwhile.
    pub(super) async fn supervise(
        &self,
        slot: &mut Slot,
        request: &Request,
        input: Vec<u8>,
        stop_early: &Notify,
        output: impl AsyncFnMut(Stream, &[u8]),
    ) -> Result<Result<End, Outcome>, Failure> {
        let stopped = Cell::new(None);
        let stop = async {
            tokio::select! {
                outcome = self.until_stopped() => stopped.set(Some(outcome)),
                () = stop_early.notified() => {}
            }
        };
        self.logs.mark();
        let streaming = async {
            self.logs.stream().await;
            std::future::pending().await
        };
        let end = tokio::select! {
            end = slot.run(request, input, stop, output) => end,
            never = streaming => never,
        };
        self.logs.end_output();
        match end {
            Ok(end) => Ok(stopped.take().map_or(Ok(end), Err)),
            Err(_) if self.is_stop_signalled().await => Ok(Err(Outcome::Interrupted)),
            Err(why) => Err(why),
        }
    }

    pub(super) fn request(
        &self,
        program: &OsString,
        arguments: Vec<OsString>,
        worktree: Option<&Path>,
    ) -> Request {
        let Task { id, attempts, fence, traceparent, .. } = self.task;
        let mut environment = vec![
            ("KNHK_QUEUE".into(), Some(self.worker.queue.clone())),
            ("KNHK_TASK".into(), Some(id.clone())),
            ("KNHK_ATTEMPT".into(), Some(attempts.to_string())),
            ("KNHK_FENCE".into(), Some(fence.to_string())),
            ("KNHK_MISSING_WRITES".into(), self.task.missing_writes.clone()),
            // This is for the edit hook.
            ("KNHK_WORKTREE".into(), worktree.map(|folder| folder.display().to_string())),
        ];
        // A worker that runs inside a task must not pass these on.
        environment.extend(["KNHK_FEEDBACK", "KNHK_QUESTION_FILE"].map(|name| (name.into(), None)));
        environment.extend(self.variables.borrow().iter().cloned());
        if traceparent.is_some() {
            // An inherited `TRACESTATE` belongs to the worker's trace, not to the task's.
            environment.push(("TRACESTATE".into(), None));
            environment.push(("TRACEPARENT".into(), traceparent.clone()));
        }
        let (program, worktree) = (program.clone(), worktree.map(Path::to_owned));
        let (grace, limit) = (supervisor::grace(self.worker.ttl), self.limit - Instant::now());
        Request { program, arguments, environment, worktree, grace, limit }
    }

    /// The outcome of a command that has ended by itself.
    async fn outcome_of(&self, end: End, result: Vec<u8>, hint: &str) -> Result<Outcome, Failure> {
        let Work { options, command, .. } = &self.shared.work;
        let (cause, may_be_stop) = match end {
            _ if result.len() > MAX_PAYLOAD => {
                return Ok(Outcome::Failed(format!(
                    "the output is longer than the {} MiB that a result may have; store it with \
                     `knhk-mesh file put`, and print its name",
                    MAX_PAYLOAD >> 20
                )));
            }
            End::Exited { status, was_signalled } => {
                let status = ExitStatus::from_raw(status);
                let may_be_stop = was_signalled || ended_by_stop_signal(status);
                let is_among =
                    |codes: &[u8]| codes.iter().any(|it| status.code() == Some((*it).into()));
                let verb = [
                    (&options.retry_exit, TaskVerb::RetryLater),
                    (&options.fail_exit, TaskVerb::GiveUp),
                ]
                .into_iter()
                .find(|(codes, _)| is_among(codes));
                if let Some((_, verb)) = verb
                    && !self.shared.is_in(Phase::Stopping)
                    && !(may_be_stop && self.is_stop_signalled().await)
                {
                    return Ok(self.declare(verb, &status.to_string()));
                }
                if !is_among(&options.ok_exit) {
                    (format!("{status}{hint}"), may_be_stop)
                } else if may_be_stop && self.is_stop_signalled().await {
                    // It may have exited early, with a part of its output.
                    return Ok(Outcome::Interrupted);
                } else if !status.success() && result.is_empty() && self.logs.has_error_text() {
                    // A checker that crashes often has the exit code of its findings. As a
                    // success, its empty result would say that there are none.
                    (format!("{status}, with only an error as its output"), false)
                } else {
                    return Ok(Outcome::Done(result));
                }
            }
            End::NotStarted(code) => {
                let error = io::Error::from_raw_os_error(code);
                if options.replace.is_none() || error.kind() != io::ErrorKind::ArgumentListTooLong {
                    let mut why = supervisor::not_started(&command[0], &error);
                    if let Some(client) = options.client() {
                        why.help =
                            format!("install {}, or add its folder to PATH", client.program());
                    }
                    return Err(why);
                }
                (TOO_LONG.into(), false)
            }
            End::Incomplete(why) => return Ok(Outcome::Failed(why)),
            End::Stopped | End::SupervisorDied => {
                ("the supervisor of the command was killed".into(), true)
            }
        };
        if self.shared.is_in(Phase::Stopping) || (may_be_stop && self.is_stop_signalled().await) {
            return Ok(Outcome::Interrupted);
        }
        Ok(Outcome::Failed(self.logs.error(&cause)))
    }

    /// The outcome of a command whose exit code says why it has stopped.
    fn declare(&self, verb: TaskVerb, cause: &str) -> Outcome {
        let mut act = TaskAct::new(verb, self.task.fence);
        act.error = Some(self.logs.error(cause));
        if verb == TaskVerb::RetryLater {
            act.delay_ms = self.logs.retry_after().map(millis);
        }
        act.hold_queue = act.delay_ms.is_some();
        Outcome::Declared(Box::new(act))
    }

    /// Whether the worker has got a stop signal, or gets one within [`SIGNAL_DELAY`].
    pub(super) async fn is_stop_signalled(&self) -> bool {
        timeout(SIGNAL_DELAY, self.shared.until(Phase::Draining)).await.is_ok()
    }

    /// Reports the outcome to the voters. Fails only if the node has no space for the result.
    async fn report(&self, outcome: Outcome) -> Result<Line, Failure> {
        let stopped = |why: &str| Ok(("stopped", Some(why.into())));
        let error = match outcome {
            Outcome::Done(result) => match self.finish(result).await {
                Ok(()) => return Ok(("done", None)),
                Err(why) if why.is_any(&[Code::Lost, Code::NotFound]) => {
                    return Ok(("refused", Some(why.message)));
                }
                Err(mut why) if is_out_of_space(&why) => {
                    let id = &self.task.id;
                    why.message =
                        format!("no capacity for the result of {id}, so it waits again: {why}");
                    return Err(why);
                }
                Err(why) => format!("the result cannot be stored: {why}"),
            },
            Outcome::Failed(error) => error,
            Outcome::Declared(act) => {
                let word = match act.action {
                    TaskVerb::GiveUp => "failed",
                    TaskVerb::NeedsInput => "asks",
                    _ => "postponed",
                };
                let error = act.error.clone().or(act.question.clone()).unwrap_or_default();
                match self.end(*act).await {
                    Ok(()) => return Ok((word, Some(error))),
                    Err(why) if why.is_any(&[Code::Lost, Code::NotFound]) => {
                        return Ok(("refused", Some(why.message)));
                    }
                    Err(why) => {
                        format!(
                            "{error}; the attempt fails, since the mesh refuses that outcome: {why}"
                        )
                    }
                }
            }
            Outcome::TimedOut => {
                let _ = tokio::time::timeout_at(self.deadline, self.shared.until(Phase::Stopping))
                    .await;
                // The voters have ended the attempt already, and take only the error.
                let _ = self.fail(self.logs.error(TIMED_OUT)).await;
                return stopped("it reached its time limit");
            }
            Outcome::Lost => {
                // This only tells the node that the logs are complete.
                let _ = self.fail(self.logs.error("the attempt was lost")).await;
                return stopped("it was cancelled, or its attempt has expired");
            }
            Outcome::Interrupted => {
                self.give_back().await;
                return stopped("it was given back, and does not count");
            }
        };
        Ok(match self.fail(error.clone()).await {
            Ok(()) => ("failed", Some(error)),
            Err(why) => ("refused", Some(why.message)),
        })
    }

    async fn finish(&self, result: Vec<u8>) -> Result<(), Failure> {
        let Worker { link, queue, .. } = self.worker;
        let store = async || payloads::store(link, queue, Purpose::Result, result.clone()).await;
        let mut give_up = None;
        loop {
            let finishing = async {
                let mut act = TaskAct::new(TaskVerb::Finish, self.task.fence);
                (act.result, act.result_file) = self.shared.retry(store).await?;
                self.end(act).await
            };
            let why = match finishing.await {
                Err(why) if is_out_of_space(&why) => why,
                finished => return finished,
            };
            // To wait until the limit would cost an attempt.
            let end =
                *give_up.get_or_insert_with(|| self.limit.min(Instant::now() + SPACE_TIMEOUT));
            if Instant::now() + 2 * SPACE_RETRY > end
                || timeout(SPACE_RETRY, self.shared.until(Phase::Draining)).await.is_ok()
            {
                return Err(why);
            }
        }
    }

    async fn fail(&self, error: String) -> Result<(), Failure> {
        let mut act = TaskAct::new(TaskVerb::Fail, self.task.fence);
        act.error = Some(self.logs.redacted(&error));
        self.end(act).await
    }

    async fn give_back(&self) {
        let _ = self.logs.flush(false).await;
        self.worker.give_back().await;
    }

    async fn end(&self, act: TaskAct) -> Result<(), Failure> {
        let link = self.shared.link.with_extra_timeout(LONG_POLL);
        let end = async || {
            let is_result = act.action == TaskVerb::Finish && self.shared.repository.is_none();
            // A node that is back a moment later must not get the outcome without the logs.
            self.logs.flush(is_result).await?;
            link.call(self.worker.request(&self.task.id, act.clone())).await
        };
        self.shared.retry(end).await
    }
}

/// The line for a result that a worker which stops could not report.
pub(super) fn given_up() -> Line {
    ("stopped", Some("the voters did not answer".into()))
}

fn format_line(shared: &Shared, task: &Task, (outcome, why): &Line, denied: Vec<String>) -> String {
    let Task { id, attempts, max_attempts, .. } = task;
    let mut note = denial(&denied).map(|it| format!("; {it}")).unwrap_or_default();
    if let Some(node) = &task.missing_writes {
        note += &format!("; earlier writes of {node} were missing");
    }

    match why {
        _ if shared.json => {
            let mut told = json!({ "id": id, "attempt": attempts, "outcome": outcome, "why": why });
            if !denied.is_empty() {
                told["denied"] = denied.into();
            }
            if let Some(node) = &task.missing_writes {
                told["missing_writes"] = node.as_str().into();
            }
            escaped_json(&told.to_string())
        }
        None => escaped(&format!("{id} {outcome}{note}")),
        Some(why) => {
            let mut lines = why.lines().map(str::trim).filter(|line| !line.is_empty());
            let ends = Vec::from_iter(lines.next().into_iter().chain(lines.next_back()));
            let why = ends.join(if ends.first().is_some_and(|it| it.ends_with("...")) {
                " "
            } else {
                " ... "
            });
            let count = format!("attempt {attempts} of {max_attempts}");
            escaped(&format!("{id} {outcome} in {count}: {why}{note}"))
        }
    }
}

/// Prints the same `line` about each of `tasks`.
pub(super) async fn print_all(
    shared: &Shared,
    tasks: impl Iterator<Item = &Task>,
    line: Line,
) -> Result<(), Failure> {
    let lines = Vec::from_iter(tasks.map(|task| format_line(shared, task, &line, Vec::new())));
    if lines.is_empty() { Ok(()) } else { print(shared, lines.join("\n")).await }
}

/// Prints the lines about attempts. If nobody reads them, only this job waits.
async fn print(shared: &Shared, lines: String) -> Result<(), Failure> {
    let printing = spawn_blocking(move || stdout::print_line(&lines));
    tokio::select! {
        printed = printing => printed.unwrap_or(Ok(())),
        () = shared.until_given_up() => Ok(()),
    }
}

/// Whether SIGTERM, SIGINT or SIGHUP has ended the command, or the last command of a shell.
fn ended_by_stop_signal(status: ExitStatus) -> bool {
    let signal = status.signal().or_else(|| Some(status.code()? - 128));
    [Signal::TERM, Signal::INT, Signal::HUP].iter().any(|stop| signal == Some(stop.as_raw()))
}

/// What may have surprised a command that got `body` as an argument.
fn hint_for_argument(body: &[u8]) -> &'static str {
    match body {
        [.., b'\n' | b'\r'] => " (the body ends with a newline, and so does the argument)",
        [b'-', ..] => " (the body begins with -, so the command may have taken it for an option)",
        _ => "",
    }
}
