//! Runs `--setup`, and `--check`, which has to pass for a result to count. If either would fail for
//! every task, the worker is at fault, and must not use up their attempts.

use std::io;
use std::os::unix::process::ExitStatusExt;
use std::path::Path;
use std::process::{Command, ExitStatus};

use tokio::sync::Notify;

use super::attempt::{Attempt, Outcome};
use super::client::brief;
use crate::failure::{Code, Failure, Local};
use crate::git::dependencies::Dependency;
use crate::git::python;
use crate::git::repository::Repository;
use crate::git::task::Oid;
use crate::git::worktree::Worktree;
use crate::process::spawn_blocking;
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

/// A run of the check or the setup that has ended by itself.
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
pub(super) fn parse(option: &str, script: &str) -> Result<(), Failure> {
    let parsed = Command::new("sh").args(["-n", "-c", script]).output();
    let parsed = parsed.map_err(|error| supervisor::not_started("sh".as_ref(), &error))?;
    if parsed.status.success() {
        return Ok(());
    }
    let message = format!("{option}: {}", brief(&String::from_utf8_lossy(&parsed.stderr)));
    Err(Failure::new(Code::Usage, &message, "give it a command that `sh -c` can run"))
}

/// Where a script runs.
#[derive(Clone, Copy)]
enum Place<'a> {
    Here,
    Worktree(&'a Path),
    Clone(&'a Path),
}

/// The error is the outcome of an attempt that was stopped meanwhile.
type Ran = Result<Run, Outcome>;

impl Attempt<'_> {
    /// Runs `--setup`. Returns the outcome unless it has succeeded.
    pub(super) async fn set_up(
        &self,
        slot: &mut Slot,
        tree: &mut Worktree<'_>,
    ) -> Result<Option<Outcome>, Failure> {
        let (Some(script), Some(clone)) =
            (&self.shared.work.options.setup, &self.shared.repository)
        else {
            return Ok(None);
        };
        let run = match self.run_script(slot, "setup", script, Place::Worktree(tree.folder)).await?
        {
            Ok(run) => run,
            Err(outcome) => return Ok(Some(outcome)),
        };
        let failed =
            Outcome::Failed(self.logs.error(&format!("the setup has failed: {}", run.status)));
        if let Err(outcome) = self.git_step(tree.note_setup()).await {
            return outcome.map(Some);
        }
        if run.status.success() {
            return Ok(None);
        }
        if let Some(head) = clone.resolve("HEAD").await
            && let Some(fresh) = Box::pin(self.run_fresh(slot, clone, (&head, &[]), None)).await?
            && !fresh.status.success()
        {
            let what =
                format!("the setup `{script}` fails, also in a worktree of this clone's HEAD");
            return Err(self.unready(&what, &fresh, "fix the command of --setup"));
        }
        Ok(Some(failed))
    }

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
        let place = tree.map_or(Place::Here, |tree| Place::Worktree(tree.folder));
        let run = match self.run_script(slot, "check", script, place).await? {
            Ok(run) => run,
            Err(outcome) => return Ok(outcome),
        };
        if run.status.success() {
            has_passed.set(true);
            return Ok(Outcome::Done(result));
        }
        let failed =
            Outcome::Failed(self.logs.error(&format!("the check has failed: {}", run.status)));
        self.check_output.set(run.output.clone());
        // A check that names its task may run for the others.
        if has_passed.get() || script.contains("KNHK_TASK") {
            return Ok(failed);
        }
        if let Some((tree, clone)) = tree.zip(self.shared.repository.as_ref()) {
            Box::pin(self.compare_with_clone(slot, clone, script)).await?;
            let start = (&tree.base, &tree.dependencies[..]);
            let is_same =
                |unchanged: Run| unchanged.status == run.status && unchanged.is_wrong_usage();
            if !run.is_wrong_usage()
                || !Box::pin(self.run_fresh(slot, clone, start, Some(script)))
                    .await?
                    .is_some_and(is_same)
            {
                return Ok(failed);
            }
        } else if !run.is_wrong_usage() {
            return Ok(failed);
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

    /// Fails if the check passes in the clone, but not in a new worktree of its HEAD.
    async fn compare_with_clone(
        &self,
        slot: &mut Slot,
        clone: &Repository,
        script: &str,
    ) -> Result<(), Failure> {
        let is_ready = &self.shared.failures.is_worktree_ready;
        if is_ready.get() {
            return Ok(());
        }

        let Some(top) = &clone.top else { return Ok(()) };
        let Some(head) = clone.resolve("HEAD").await else { return Ok(()) };
        let Some(fresh) = self.run_fresh(slot, clone, (&head, &[]), Some(script)).await? else {
            return Ok(());
        };
        if !fresh.status.success() {
            let Ok(own) =
                self.run_script(slot, "check in the clone", script, Place::Clone(top)).await?
            else {
                return Ok(());
            };
            if own.status.success() {
                let what = format!(
                    "a worktree lacks something: the check `{script}` passes in this clone, but \
                     not in a new worktree of its HEAD"
                );
                let remedy = "name the ignored files that it needs in .worktreeinclude, or \
                              install them with --setup, as a Python environment has to be";
                return Err(self.unready(&what, &fresh, remedy));
            }
        }
        is_ready.set(true);
        Ok(())
    }

    /// Runs the setup and the `check` in a new worktree, and returns the last run. Returns `None`
    /// if that worktree cannot be made, or the attempt is stopped.
    async fn run_fresh(
        &self,
        slot: &mut Slot,
        clone: &Repository,
        (base, dependencies): (&Oid, &[Dependency]),
        check: Option<&str>,
    ) -> Result<Option<Run>, Failure> {
        let (scratch, mut last) = (clone.scratch()?, None);
        if self.git_step(Worktree::add(clone, &scratch, base, dependencies, None)).await.is_ok() {
            for (name, script) in
                [("setup", self.shared.work.options.setup.as_deref()), ("check", check)]
            {
                let Some(script) = script else { continue };
                let name = format!("{name} in a new worktree of {}", base.short());
                last = self
                    .run_script(slot, &name, script, Place::Worktree(&scratch.folder))
                    .await?
                    .ok();
                if !last.as_ref().is_some_and(|run: &Run| run.status.success()) {
                    break;
                }
            }
        }
        drop(spawn_blocking(move || drop(scratch)).await);
        Ok(last)
    }

    fn unready(&self, what: &str, Run { status, output }: &Run, remedy: &str) -> Failure {
        let last = output.trim().lines().last().unwrap_or_default();
        let help = format!("{remedy}; {} waits, and this attempt does not count", self.task.id);
        Failure::new(
            Local::UnreadyWorktree,
            &format!("{what} ({status}) {}", brief(last)).trim_end(),
            &help,
        )
    }

    async fn run_script(
        &self,
        slot: &mut Slot,
        name: &str,
        script: &str,
        place: Place<'_>,
    ) -> Result<Ran, Failure> {
        self.logs.append(Stream::Stderr, format!("[{name}] {script}\n").as_bytes());
        let failed = |cause: &str| {
            Outcome::Failed(self.logs.error(&format!("the {name} has failed: {cause}")))
        };
        // If `work` is killed, a supervisor removes its `folder`, which must not be the clone.
        let (folder, words) = match place {
            Place::Here => (None, vec!["-c".into(), script.into()]),
            Place::Worktree(folder) => (Some(folder), vec!["-c".into(), script.into()]),
            Place::Clone(top) => (
                None,
                vec![
                    "-c".into(),
                    r#"cd "$0" && exec sh -c "$1""#.into(),
                    top.into(),
                    script.into(),
                ],
            ),
        };
        let mut request = self.request(&"sh".into(), words, folder);
        // The command does not get this, because an agent's hooks would import the task's code.
        if let Some(folder) = folder
            && let Some(Repository { top: Some(top), .. }) = &self.shared.repository
            && let Some(path) = python::search_path(top, folder, script)
        {
            request.environment.push(("PYTHONPATH".into(), Some(path)));
        }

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
            Ok(End::Exited { status: 0, .. }) => Err(failed("it got a stop signal")),
            Ok(End::Exited { status, .. }) => Ok(run(status)),
            Ok(End::Incomplete(why)) => Err(failed(&why)),
            Ok(End::Stopped | End::SupervisorDied) => Err(failed("its supervisor was killed")),
            Err(outcome) => Err(outcome),
        })
    }
}
