//! Decides when a command's output is complete, if the command has exited but processes that it
//! started still hold its pipes.
//!
//! | what the command has left | known by | is waited for |
//! |---|---|---|
//! | a filter, as in `> >(sort)` | its standard input is a pipe | until it ends |
//! | a daemon | it has another session | not at all |
//! | a background job | neither, or both | until it is idle; the attempt fails if it stays active |
//!
//! A filter that does not hold standard output is waited for only until it is idle.

use std::collections::HashSet;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::time::Duration;

use rustix::process::{Pid, getpid, test_kill_process_group};
use tokio::time::Instant;

use super::tree::{self, Process};

/// The time in which a new process sets up its session and its standard input.
const SETTLE_TIME: Duration = Duration::from_millis(500);
/// A background job that prints nothing for this long, and uses no CPU, counts as a daemon.
const IDLE_TIMEOUT: Duration = Duration::from_secs(5);
/// The longest wait for a background job.
const BACKGROUND_TIMEOUT: Duration = Duration::from_secs(30);
const REMEDY: &str = "let the command `wait` for it, or redirect its output";

pub(super) enum Verdict {
    Wait,
    /// End these processes, because they may keep the input of a filter open.
    Terminate(Vec<Pid>),
    Complete,
    Incomplete(String),
}

pub(super) struct Leftovers {
    group: Pid,
    /// The inode of the pipe that carries the task's body. Reading it makes no process a filter.
    stdin_inode: u64,
    exited: Instant,
    /// [`IDLE_TIMEOUT`], or less if that would let the attempt reach its limit.
    idle: Duration,
    /// When a filter was last seen.
    awaited: Instant,
    filters: HashSet<Pid>,
    notice: Option<String>,
    has_notified: bool,
}

impl Leftovers {
    pub(super) fn new(group: Pid, stdin_inode: u64, limit: Instant) -> Self {
        let (now, filters) = (Instant::now(), HashSet::new());
        let (exited, awaited, idle) = (now, now, IDLE_TIMEOUT.min((limit - now) / 2));
        Leftovers {
            group,
            stdin_inode,
            exited,
            idle,
            awaited,
            filters,
            notice: None,
            has_notified: false,
        }
    }

    /// `last_stdout` is when standard output last had data, or `None` if it is closed.
    pub(super) fn judge(&mut self, last_stdout: Option<Instant>) -> Verdict {
        let all = tree::processes();
        let is_daemon = |process: &Process| process.session != Some(getpid());
        let children = all.iter().filter(|process| process.is_child());
        // A filter stays one while it redirects its input for a moment.
        let (filters, others): (Vec<_>, Vec<_>) = children.partition(|process| {
            self.filters.contains(&process.pid) || (!is_daemon(process) && self.reads_pipe(process))
        });
        self.filters = filters.iter().map(|process| process.pid).collect();
        let jobs = others.iter().filter(|process| !is_daemon(process) || self.reads_pipe(process));
        let jobs = HashSet::<Pid>::from_iter(jobs.map(|process| process.pid));
        let jobs = tree::subtrees(&all, |process| jobs.contains(&process.pid));
        let is_unlisted = all.is_empty() && test_kill_process_group(self.group).is_ok();
        if let Some(last_stdout) = last_stdout
            && (is_unlisted || !jobs.is_empty())
        {
            let job = jobs.first().map_or_else(String::new, |job| format!(" ({})", job.name));
            let is_idle = last_stdout.max(self.exited).elapsed() >= self.idle
                && jobs.iter().all(|process| !process.is_busy);
            if !is_idle && self.exited.elapsed() < BACKGROUND_TIMEOUT {
                return Verdict::Wait;
            }
            if !is_idle {
                return Verdict::Incomplete(format!(
                    "the output is incomplete: a background process{job} was still active {} s \
                     after the command had ended; {REMEDY}",
                    BACKGROUND_TIMEOUT.as_secs()
                ));
            }
            self.notify(format!("ending an idle background process{job}; {REMEDY}"));
        }
        // Once standard output is closed, the result is complete, and an idle filter counts as a
        // daemon.
        let is_idle = self.exited.elapsed() >= self.idle
            && tree::subtrees(&all, |process| self.filters.contains(&process.pid))
                .iter()
                .all(|process| !process.is_busy);
        let filter = match filters.first() {
            Some(filter) if last_stdout.is_some() || !is_idle => filter,
            _ if self.awaited.elapsed() >= SETTLE_TIME => return Verdict::Complete,
            _ => return Verdict::Wait,
        };
        self.awaited = Instant::now();
        if !others.is_empty() && self.exited.elapsed() >= SETTLE_TIME {
            return Verdict::Terminate(others.iter().map(|process| process.pid).collect());
        }
        if self.exited.elapsed() >= IDLE_TIMEOUT {
            let name = &filter.name;
            self.notify(format!("the command has ended; waiting for its output filter ({name})"));
        }
        Verdict::Wait
    }

    /// What the user should know. There is one notice at most.
    pub(super) fn take_notice(&mut self) -> Option<String> {
        self.notice.take()
    }

    fn notify(&mut self, notice: String) {
        if !std::mem::replace(&mut self.has_notified, true) {
            self.notice = Some(notice);
        }
    }

    fn reads_pipe(&self, process: &Process) -> bool {
        let stdin = std::fs::metadata(format!("/proc/{}/fd/0", process.pid.as_raw_nonzero()));
        stdin.is_ok_and(|stdin| stdin.file_type().is_fifo() && stdin.ino() != self.stdin_inode)
    }
}
