//! Runs `--check`, which has to pass for a result to count. A check that cannot run ends the
//! worker, because it would use up the attempts of all tasks.

use std::io;
use std::os::unix::process::ExitStatusExt;
use std::process::{Command, ExitStatus};

use tokio::sync::Notify;

use super::super::git::worktree::Worktree;
use super::attempt::{Attempt, Outcome};
use super::client::brief;
use crate::failure::{Code, Failure};
use crate::supervisor::slot::Slot;
use crate::supervisor::{self, End, Stream};

/// How much of the end of its output is kept.
const MAX_OUTPUT: usize = 16 << 10;
/// The exit codes of a shell that cannot execute, or cannot find, a program.
const NOT_RUN: [i32; 2] = [126, 127];
/// How common tools refuse their arguments within their first [`USAGE_LINES`], in lower case.
const WRONG_USAGE: [&str; 9] = [
    "usage:",
    "no such command",
    "unknown command",
    "is not a git command",
    "unknown option",
    "unrecognized option",
    "unexpected argument '",
    "missing script",
    "no rule to make target",
];
const USAGE_LINES: usize = 2;

/// A run of the check that has ended by itself.
struct Run {
    status: ExitStatus,
    output: String,
}

impl Run {
    fn is_wrong_usage(&self) -> bool {
        let mut start = self.output.trim().lines().take(USAGE_LINES).map(str::to_lowercase);
        self.status.code().is_some_and(|code| NOT_RUN.contains(&code))
            || start.any(|line| WRONG_USAGE.iter().any(|words| line.contains(words)))
    }
}

/// Refuses a script that the shell cannot parse.
pub(super) fn parse(script: &str) -> Result<(), Failure> {
    let parsed = Command::new("sh").args(["-n", "-c", script]).output();
    let parsed = parsed.map_err(|error| supervisor::not_started("sh".as_ref(), &error))?;
    if parsed.status.success() {
        return Ok(());
    }
    let message = format!("--check: {}", brief(&String::from_utf8_lossy(&parsed.stderr)));
    Err(Failure::new(Code::Usage, &message, "give it a command that `sh -c` can run"))
}

impl Attempt<'_> {
    pub(super) async fn check(
        &self,
        slot: &mut Slot,
        result: Vec<u8>,
        tree: Option<&Worktree<'_>>,
    ) -> Result<Outcome, Failure> {
        let Some(script) = &self.shared.work.options.check else {
            return Ok(Outcome::Done(result));
        };
        let has_passed = &self.shared.failures.check_has_passed;
        self.logs.append(Stream::Stderr, format!("[check] {script}\n").as_bytes());
        let run = match self.run_check(slot, script, tree).await? {
            Ok(run) => run,
            Err(outcome) => return Ok(outcome),
        };
        if run.status.success() {
            has_passed.set(true);
            return Ok(Outcome::Done(result));
        }
        let failed = self.check_failed(&run.status.to_string());
        // A check that names its task may run for the others.
        if has_passed.get() || !run.is_wrong_usage() || script.contains("KNHK_TASK") {
            return Ok(failed);
        }
        if let Some(tree) = tree {
            if let Err(outcome) = self.git_step(tree.reset()).await {
                return outcome;
            }
            self.logs.append(Stream::Stderr, b"[check] again, without the change of the task\n");
            match self.run_check(slot, script, Some(tree)).await? {
                Ok(unchanged) if unchanged.status == run.status && unchanged.is_wrong_usage() => {}
                Ok(_) => return Ok(failed),
                Err(outcome) => return Ok(outcome),
            }
        }
        let also = if tree.is_some() { ", also without the task's change" } else { "" };
        let message = format!(
            "the check `{script}` cannot run{also} ({}) {}",
            run.status,
            brief(&run.output)
        );
        let place = if tree.is_some() { " in a new clone" } else { "" };
        let help = format!(
            "try the command of --check{place}, and start the worker again; {} waits, and this \
             attempt does not count",
            self.task.id
        );
        Err(Failure::new(Code::Usage, &message.trim_end(), &help))
    }

    /// The inner error is the outcome if the check was ended from outside.
    async fn run_check(
        &self,
        slot: &mut Slot,
        script: &str,
        tree: Option<&Worktree<'_>>,
    ) -> Result<Result<Run, Outcome>, Failure> {
        let folder = tree.map(|tree| tree.folder);
        let request = self.request(&"sh".into(), vec!["-c".into(), script.into()], folder);
        let mut printed = [Vec::new(), Vec::new()];
        let output = async |stream: Stream, bytes: &[u8]| {
            self.logs.append(Stream::Stderr, bytes);
            let tail = &mut printed[usize::from(stream == Stream::Stdout)];
            tail.extend_from_slice(bytes);
            tail.drain(..tail.len().saturating_sub(MAX_OUTPUT));
        };
        let end = self.supervise(slot, &request, Vec::new(), &Notify::new(), output).await?;
        let output = String::from_utf8_lossy(&printed.concat()).into_owned();
        let run = |status| Run { status: ExitStatus::from_raw(status), output };
        Ok(match end {
            Ok(End::Exited { status: 0, was_signalled: false }) => Ok(run(0)),
            Ok(End::NotStarted(code)) => {
                let error = io::Error::from_raw_os_error(code);
                return Err(supervisor::not_started(&request.program, &error));
            }
            Ok(_) if self.is_stop_signalled().await => Err(Outcome::Interrupted),
            Ok(End::Exited { status: 0, .. }) => Err(self.check_failed("it got a stop signal")),
            Ok(End::Exited { status, .. }) => Ok(run(status)),
            Ok(End::Incomplete(why)) => Err(self.check_failed(&why)),
            Ok(End::Stopped | End::SupervisorDied) => {
                Err(self.check_failed("its supervisor was killed"))
            }
            Err(outcome) => Err(outcome),
        })
    }

    fn check_failed(&self, cause: &str) -> Outcome {
        Outcome::Failed(self.logs.error(&format!("the check has failed: {cause}")))
    }
}
