//! Runs the commands of `work`, `claim` and `reserve`, and ends all their descendants (ADR 0083).
//!
//! ```text
//!   work ──socket──> supervisor ──pipes──> command ──> descendants     slot.rs, captured.rs
//!   claim ─SIGTERM─> supervisor ─────────> command ──> descendants     foreground.rs
//! ```
//!
//! A supervisor is this binary with a hidden first argument. It runs one command at a time, and on
//! Linux it is a child subreaper, so its descendants are exactly those of that command. If its
//! parent is killed, it survives and terminates them.

mod captured;
pub(crate) mod foreground;
mod frames;
mod leftovers;
pub(crate) mod scratch;
pub(crate) mod slot;
pub(crate) mod tree;

use std::ffi::{OsStr, OsString};
use std::fmt::Display;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};
use std::time::Duration;

use rustix::process::{Signal, getpid, kill_process};

use crate::failure::{Failure, Local, exit};
pub(crate) use frames::{End, Request, Stream};
pub(crate) use tree::reap_forever;

/// The first argument of a supervisor. The second one is a mode.
const ARGUMENT: &str = "--supervise";
/// The name of a supervisor in the list of processes, on Linux.
pub(crate) const PROCESS_NAME: &str = "supervisor";
/// The longest time between SIGTERM and SIGKILL.
const MAX_GRACE: Duration = Duration::from_secs(5);

/// Runs a supervisor if `arguments` ask for one. They are not parsed by clap, which is slower.
pub(crate) fn run_if_asked(arguments: &[OsString]) -> Option<ExitCode> {
    let [_, first, mode, rest @ ..] = arguments else { return None };
    if first != ARGUMENT {
        return None;
    }
    // `top` would show "exe".
    let _ = std::fs::write("/proc/self/comm", PROCESS_NAME);
    match mode.to_str()? {
        "captured" => Some(captured::main()),
        "foreground" => foreground::main(rest),
        "interrupt" => {
            let _ = kill_process(getpid(), Signal::INT);
            Some(exit::INTERRUPTED.into())
        }
        "hangup" => {
            let _ = kill_process(getpid(), Signal::HUP);
            Some(exit::INTERRUPTED.into())
        }
        _ => None,
    }
}

/// The time between SIGTERM and SIGKILL for a command that has to end within a lease of `ttl`.
pub(crate) fn grace(ttl: Duration) -> Duration {
    MAX_GRACE.min(ttl / 6)
}

/// Ends this process by SIGINT, because a shell leaves its loop only if its child dies of that
/// signal. A handler cannot be removed without unsafe code, so this execs the binary again, which
/// resets it. Returns only if the exec fails.
pub(crate) fn die_of_interrupt() {
    let _ = own_binary("interrupt").exec();
}

/// Like [`die_of_interrupt`], for a process that has caught SIGHUP only to clean up.
pub(crate) fn die_of_hangup() {
    let _ = own_binary("hangup").exec();
}

/// Whether `program` is found with the folder and the PATH of this process.
pub(crate) fn is_executable(program: &str) -> bool {
    let is_program = |file: &Path| {
        file.metadata().is_ok_and(|file| file.is_file() && file.permissions().mode() & 0o111 != 0)
    };
    match std::env::var_os("PATH") {
        _ if program.contains('/') => is_program(program.as_ref()),
        Some(path) => std::env::split_paths(&path).any(|folder| is_program(&folder.join(program))),
        None => true,
    }
}

/// The error for a command that cannot be started.
pub(crate) fn not_started(program: &OsStr, why: &dyn Display) -> Failure {
    let message = format!("{}: {why}", program.display());
    Failure::new(Local::Command, &message, "check the command after --")
        .with_exit_code(exit::NOT_RUN)
}

fn no_supervisor(why: &dyn Display) -> Failure {
    let message = format!("cannot start the process that supervises the command: {why}");
    let help = "check the limits on processes and open files (ulimit -u, ulimit -n)";
    Failure::new(Local::Process, &message, help).with_exit_code(exit::NOT_RUN)
}

fn own_binary(mode: &str) -> Command {
    // This link also works after an upgrade has replaced the file.
    let link = Path::new("/proc/self/exe");
    let file = if link.exists() { Some(link.into()) } else { std::env::current_exe().ok() };
    let file = file.or_else(|| std::env::args_os().next().map(PathBuf::from));
    let mut command = Command::new(file.unwrap_or_default());
    command.arg0("knhk-mesh").args([ARGUMENT, mode]);
    command
}
