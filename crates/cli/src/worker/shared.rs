//! The state that the jobs of a worker share, and how signals stop them.

use std::cell::Cell;
use std::sync::Arc;
use std::time::Duration;

use knhk_mesh_gateway::progress::Question;
use tokio::signal::unix::SignalKind;
use tokio::sync::{Semaphore, watch};
use tokio::time::sleep;

use super::failures::Failures;
use super::options::Work;
use super::stderr::Stderr;
use crate::control::link::Link;
use crate::control::retry::Retry;
use crate::failure::Failure;
use crate::git::repository::Repository;
use crate::output::terminal::escaped;
use crate::process::{Hangup, StopSignals, spawn_blocking};
use crate::supervisor::scratch::Scratch;

/// How long one request waits for a task.
pub(super) const LONG_POLL: Duration = Duration::from_secs(60);
/// How long a worker that stops waits for the voters and for its standard output.
const REPORT_TIMEOUT: Duration = Duration::from_secs(5);

/// A worker goes through these in order.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Phase {
    Working,
    /// It finishes the tasks that it holds, and takes no others.
    Draining,
    /// It ends its commands, and gives their tasks back.
    Stopping,
}

/// What the jobs of a worker share.
pub(super) struct Shared {
    pub(super) work: Work,
    pub(super) link: Link,
    /// The ids of `--author`.
    pub(super) authors: Option<String>,
    /// The clone, if attempts get worktrees.
    pub(super) repository: Option<Repository>,
    /// A permit for each worktree that may be under removal while the next task runs.
    pub(super) removals: Arc<Semaphore>,
    pub(super) json: bool,
    pub(super) phase: watch::Sender<Phase>,
    pub(super) stderr: Stderr,
    pub(super) failures: Failures,
    /// Whether the user knows that the node or the voters do not answer.
    pub(super) has_reported_outage: Cell<bool>,
    /// The number of failures for which the user was last told of a pause.
    pub(super) paused_for: Cell<Option<u32>>,
    /// The questions for which the last job has left its queues.
    pub(super) questions: Cell<Vec<Question>>,
}

impl Shared {
    pub(super) async fn handle_signals(&self, mut signals: StopSignals) {
        let time = if signals.next().await == SignalKind::terminate() {
            self.work.options.drain_after_sigterm()
        } else {
            self.work.options.drain_after_ctrl_c()
        };

        if !time.is_zero() {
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
    pub(super) async fn handle_hangup(&self, hangup: &mut Hangup) {
        hangup.wait().await;
        self.enter(Phase::Stopping);
    }

    pub(super) fn enter(&self, phase: Phase) {
        self.phase.send_modify(|now| *now = phase.max(*now));
    }

    /// Whether the worker is in `phase`, or beyond it.
    pub(super) fn is_in(&self, phase: Phase) -> bool {
        *self.phase.borrow() >= phase
    }

    pub(super) async fn until(&self, phase: Phase) {
        // The sender is a part of `self`.
        let _ = self.phase.subscribe().wait_for(|now| *now >= phase).await;
    }

    /// Returns when a worker that stops no longer waits for the voters or its standard output.
    pub(super) async fn until_given_up(&self) {
        self.until(Phase::Stopping).await;
        sleep(REPORT_TIMEOUT).await;
    }

    /// Prints a line for people on standard error.
    pub(super) async fn notify(&self, line: &str) {
        if !self.json {
            self.stderr.write(format!("{}\n", escaped(line)).as_bytes()).await;
        }
    }

    /// Repeats a request until the node and the voters answer it.
    pub(super) async fn retry<T>(
        &self,
        request: impl AsyncFn() -> Result<T, Failure>,
    ) -> Result<T, Failure> {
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

    /// Removes a worktree in the background.
    pub(super) async fn remove(&self, scratch: Scratch) {
        let permit = Arc::clone(&self.removals).acquire_owned().await;
        drop(spawn_blocking(move || drop((scratch, permit))));
    }
}
