//! Finds, ends and reaps the descendants of a process.

use std::collections::HashSet;
use std::fs;
use std::os::unix::process::ExitStatusExt;
use std::process::{Command, ExitStatus, Stdio};
use std::time::Duration;

use knhk_mesh_core::backoff::Backoff;
use rustix::io::Errno;
use rustix::process::{Pid, Signal, WaitOptions, getpid, getsid, kill_process, wait};
use tokio::signal::unix::{self, SignalKind};
use tokio::time::{Instant, sleep};

/// How long a process may outlive SIGKILL before it is given up: it belongs to another user, or
/// hangs in the kernel.
const KILL_TIMEOUT: Duration = Duration::from_secs(2);
/// The pauses between checks whether the signalled processes have ended.
const POLL: Backoff = Backoff::new(Duration::from_millis(1), Duration::from_millis(50));

/// A process that has not ended.
#[derive(Clone, Debug)]
pub(crate) struct Process {
    pub(crate) pid: Pid,
    pub(super) parent: Option<Pid>,
    pub(crate) session: Option<Pid>,
    /// Whether it is running, or waiting for a disk (state R or D).
    pub(super) is_busy: bool,
    pub(crate) name: String,
}

impl Process {
    /// Whether it is a child of the calling process. Without a subreaper, an orphan is recognised
    /// only by its session, if the calling process leads that.
    pub(super) fn is_child(&self) -> bool {
        let own = Some(getpid());
        self.parent == own || (cfg!(not(target_os = "linux")) && self.session == own)
    }
}

/// Makes orphaned descendants children of this process. Only Linux can.
pub(super) fn adopt_orphans() {
    #[cfg(target_os = "linux")]
    let _ = rustix::process::set_child_subreaper(Some(getpid()));
}

/// All other processes; none if the system does not list them.
pub(super) fn processes() -> Vec<Process> {
    let own = getpid();
    // A /proc of another PID namespace has other numbers.
    let link = fs::read_link("/proc/self").ok();
    let has_proc = link.and_then(|link| pid(link.to_str()?)) == Some(own);
    let mut all = match cfg!(target_os = "linux") {
        true if has_proc => from_proc(),
        true => None,
        false => from_ps(),
    }
    .unwrap_or_default();
    all.retain(|process| process.pid != own);
    all
}

/// Up to `count` ancestors of this process, the parent first.
pub(crate) fn ancestors(count: usize) -> Vec<Process> {
    let all = processes();
    let find = |pid: Option<Pid>| all.iter().find(|process| Some(process.pid) == pid).cloned();
    let parent = find(rustix::process::getppid());
    std::iter::successors(parent, |process| find(process.parent)).take(count).collect()
}

fn pid(text: &str) -> Option<Pid> {
    Pid::from_raw(text.parse().ok().filter(|number| *number > 0)?)
}

fn from_proc() -> Option<Vec<Process>> {
    let read = |entry: fs::DirEntry| {
        let pid = pid(entry.file_name().to_str()?)?;
        parse_stat(pid, &String::from_utf8_lossy(&fs::read(entry.path().join("stat")).ok()?))
    };
    Some(fs::read_dir("/proc").ok()?.flatten().filter_map(read).collect())
}

/// Reads a line as proc_pid_stat(5) describes it.
fn parse_stat(id: Pid, line: &str) -> Option<Process> {
    let (name, rest) = line.split_once('(')?.1.rsplit_once(')')?;
    let fields: Vec<_> = rest.split_whitespace().take(18).collect();
    let [state, parent, _, session, .., threads] = fields[..] else { return None };
    // A process whose first thread has ended looks like a zombie.
    let has_ended = matches!(state, "Z" | "X") && matches!(threads, "0" | "1");
    let (parent, session, is_busy) = (pid(parent), pid(session), matches!(state, "R" | "D"));
    (!has_ended).then(|| Process { pid: id, parent, session, is_busy, name: name.into() })
}

fn from_ps() -> Option<Vec<Process>> {
    let mut ps = Command::new("/bin/ps");
    ps.args(["-A", "-o", "pid=", "-o", "ppid=", "-o", "stat=", "-o", "ucomm="]);
    let output = ps.stdin(Stdio::null()).output().ok()?;
    let parse = |line: &str| {
        let mut fields = line.split_whitespace();
        let (id, parent, state) = (pid(fields.next()?)?, pid(fields.next()?), fields.next()?);
        // This fails for `ps` itself, which has ended.
        let session = Some(getsid(Some(id)).ok()?);
        let (is_busy, name) = (state.starts_with('R'), fields.next()?.into());
        (!state.starts_with('Z')).then_some(Process { pid: id, parent, session, is_busy, name })
    };
    Some(String::from_utf8_lossy(&output.stdout).lines().filter_map(parse).collect())
}

/// The processes for which `is_root` holds, and their descendants.
pub(super) fn subtrees(all: &[Process], is_root: impl Fn(&Process) -> bool) -> Vec<&Process> {
    let (mut found, mut rest): (Vec<_>, Vec<_>) = all.iter().partition(|process| is_root(process));
    let mut next = 0;
    while let Some(parent) = found.get(next).map(|process| process.pid) {
        found.extend(rest.extract_if(.., |process| process.parent == Some(parent)));
        next += 1;
    }
    found
}

/// Sends SIGTERM to the [`subtrees`] of `is_root`, and SIGKILL after `grace`. Returns when they
/// have ended.
pub(super) async fn terminate(grace: Duration, is_root: impl Fn(&Process) -> bool) {
    let (kill_at, mut poll) = (Instant::now() + grace, POLL);
    // A process stays a target when it loses its parent.
    let mut targets = HashSet::new();
    while Instant::now() < kill_at + KILL_TIMEOUT {
        let all = processes();
        let found = subtrees(&all, |process| is_root(process) || targets.contains(&process.pid));
        let signals: &[Signal] = match Instant::now() >= kill_at {
            _ if found.is_empty() => return,
            true => &[Signal::KILL],
            // A stopped process handles no signal.
            false if targets.is_empty() => &[Signal::TERM, Signal::CONT],
            false => &[],
        };
        targets = found.iter().map(|process| process.pid).collect();
        for process in found {
            for signal in signals {
                // It may have ended meanwhile.
                let _ = kill_process(process.pid, *signal);
            }
        }
        sleep(poll.next_delay()).await;
    }
}

/// The children of this process, of which one is the command.
pub(super) struct Children {
    exits: unix::Signal,
    command: Option<Pid>,
    status: Option<ExitStatus>,
}

impl Children {
    pub(super) fn new() -> std::io::Result<Self> {
        Ok(Children { exits: unix::signal(SignalKind::child())?, command: None, status: None })
    }

    pub(super) fn spawn(&mut self, command: &mut Command) -> std::io::Result<std::process::Child> {
        let child = command.spawn()?;
        (self.command, self.status) = (Some(Pid::from_child(&child)), None);
        Ok(child)
    }

    /// Reaps the children that have ended, and returns whether others remain.
    pub(super) fn reap(&mut self) -> bool {
        loop {
            match wait(WaitOptions::NOHANG) {
                Ok(Some((pid, status))) if Some(pid) == self.command => {
                    (self.command, self.status) =
                        (None, Some(ExitStatus::from_raw(status.as_raw())));
                }
                Ok(Some(_)) | Err(Errno::INTR) => {}
                Ok(None) => return true,
                Err(_) => return false,
            }
        }
    }

    /// Waits for the command, and meanwhile reaps orphans. Cancel safe.
    pub(super) async fn wait(&mut self) -> ExitStatus {
        loop {
            self.reap();
            if let Some(status) = self.status {
                return status;
            }
            self.exits.recv().await;
        }
    }

    /// Ends all descendants, and returns whether that has succeeded. If there are none, it costs
    /// one system call.
    pub(super) async fn terminate(&mut self, grace: Duration) -> bool {
        // The second round finds a process that was forked while the list was read.
        for grace in [grace, Duration::ZERO] {
            if self.reap() {
                terminate(grace, Process::is_child).await;
            }
        }
        if self.reap()
            && let Some(command) = self.command
        {
            // The system does not list its processes.
            let _ = kill_process(command, Signal::TERM);
            if tokio::time::timeout(grace, self.wait()).await.is_err() {
                let _ = kill_process(command, Signal::KILL);
            }
        }
        !self.reap()
    }
}

/// Reaps all children: supervisors, and for process 1 the orphans of its container.
pub(crate) async fn reap_forever() {
    if let Ok(mut children) = Children::new() {
        children.wait().await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_cannot_forge_the_parent_and_a_zombie_with_threads_still_runs() {
        let parse = |state: &str, threads: u32| {
            let line =
                format!("7 (a) S 1 (b) {state} 5 7 3 0 -1 0 0 0 0 0 0 0 0 0 20 0 {threads} 0");
            parse_stat(pid("7").unwrap(), &line)
        };
        let process = parse("R", 1).unwrap();
        assert_eq!((process.parent, process.session), (pid("5"), pid("3")));
        assert_eq!((process.name.as_str(), process.is_busy), ("a) S 1 (b", true));
        assert!(parse("Z", 1).is_none() && parse("Z", 2).is_some());
    }
}
