//! The supervisor of `claim` and `reserve`, and the parent's side of it. The command keeps the
//! terminal, the process group and the standard streams. If it succeeds, its background processes
//! are left running.
//!
//! The command inherits all standard streams, so there is no socket to the parent. Instead, the
//! supervisor stops on SIGTERM or when its parent exits, prints the command's failure itself, and
//! exits with the command's exit code.

use std::ffi::OsString;
use std::os::unix::process::ExitStatusExt;
use std::process::{Command, ExitCode, ExitStatus};
use std::time::Duration;

use rustix::process::{Pid, Signal, getppid, kill_process, setsid};
use tokio::time::{sleep, timeout};

use super::tree::{self, Children};
use super::{no_supervisor, not_started, own_binary};
use crate::failure::{Failure, Local, exit};
use crate::flags::millis;
use crate::output;
use crate::process::{Hangup, StopSignals, block_on_current_thread};

/// How often the supervisor checks that its parent lives.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// A supervisor, to whose arguments the caller adds a command. It ends that command and its
/// descendants when this process has ended, by whatever cause.
fn supervisor(grace: Duration, json: bool) -> Command {
    let mut command = own_binary("foreground");
    command.args([std::process::id().to_string(), millis(grace).to_string(), json.to_string()]);
    command
}

/// Runs `words` with further `variables`, until the command ends or `stop` completes. Unless the
/// command succeeds, none of its descendants runs afterwards.
pub(crate) async fn run(
    words: &[OsString],
    variables: Vec<(&str, String)>,
    grace: Duration,
    json: bool,
    stop: impl Future<Output = Failure>,
) -> Result<(), Failure> {
    // If the supervisor is killed, its descendants become those of this process.
    tree::adopt_orphans();
    let mut children = Children::new().map_err(|error| no_supervisor(&error))?;
    let child = children.spawn(supervisor(grace, json).args(words).envs(variables));
    let supervisor = Pid::from_child(&child.map_err(|error| no_supervisor(&error))?);
    let stopped = tokio::select! {
        biased;
        _ = children.wait() => None,
        why = stop => Some(why),
    };
    if stopped.is_some() {
        // It has not been reaped, so the id is still its own.
        let _ = kill_process(supervisor, Signal::TERM);
    }
    let status = timeout(grace + grace / 8, children.wait()).await.ok();
    match status.map(|status| (status, status.code())) {
        Some((_, Some(code))) => match stopped {
            Some(why) => Err(why),
            None if code == 0 => Ok(()),
            None => Err(Failure::already_printed(code as u8)),
        },
        Some((status, None)) => {
            children.terminate(grace).await;
            let message = format!("the supervisor of the command was killed ({status})");
            let died =
                Failure::new(Local::Command, &message, "the command was ended; run it again");
            Err(stopped.unwrap_or_else(|| died.with_exit_code(exit_code(status))))
        }
        None => {
            children.terminate(Duration::ZERO).await;
            Err(stopped.unwrap_or_else(Failure::interrupted))
        }
    }
}

/// The supervisor's entry point; `None` if the arguments are not those of [`supervisor`].
pub(super) fn main(arguments: &[OsString]) -> Option<ExitCode> {
    let [parent, grace, json, program, arguments @ ..] = arguments else { return None };
    let parent = Pid::from_raw(parent.to_str()?.parse::<u32>().ok()?.try_into().ok()?);
    let grace = Duration::from_millis(grace.to_str()?.parse().ok()?);
    Some(
        match block_on_current_thread(supervise(
            Command::new(program).args(arguments),
            parent,
            grace,
        )) {
            Ok(()) => ExitCode::SUCCESS,
            Err(failure) => output::failed(&failure, json == "true"),
        },
    )
}

async fn supervise(
    command: &mut Command,
    parent: Option<Pid>,
    grace: Duration,
) -> Result<(), Failure> {
    tree::adopt_orphans();
    let failed = |error| no_supervisor(&error);

    // SIGINT and SIGHUP are caught and ignored: they are for the command and for the parent.
    let mut signals = StopSignals::listen()?;
    let _hangup = Hangup::listen()?;
    let mut children = Children::new().map_err(failed)?;
    children.spawn(command).map_err(|error| not_started(command.get_program(), &error))?;

    // Outside of the caller's process group, the supervisor survives a SIGKILL to that group. It
    // has to leave the session too. Otherwise the command's exit could orphan the caller's group,
    // which then gets SIGHUP and SIGCONT from the kernel if one of its processes is stopped.
    // Without a controlling terminal, the supervisor may also print under `stty tostop`.
    let _ = setsid();

    let orphaned = async {
        while getppid() == parent {
            sleep(POLL_INTERVAL).await;
        }
    };
    let failure = tokio::select! {
        biased;
        _ = signals.terminate.recv() => Failure::interrupted(),
        status = children.wait() => {
            if status.success() {
                return Ok(());
            }
            let message = format!("the command failed ({status})");
            let failure = Failure::new(Local::Command, &message, "");
            failure.with_text(String::new()).with_exit_code(exit_code(status))
        }
        () = orphaned => Failure::interrupted(),
    };
    children.terminate(grace).await;
    Err(failure)
}

/// The exit code as a shell reports it.
fn exit_code(status: ExitStatus) -> u8 {
    let code = status.code().or_else(|| Some(128 + status.signal()?));
    code.map_or(exit::FAILED, |code| code as u8)
}
