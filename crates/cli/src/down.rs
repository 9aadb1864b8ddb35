//! `down`: stops the node of this machine. It gets the signal that a service manager would send.

use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use indicatif::{ProgressBar, ProgressFinish};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::json;

use crate::commands::Reach;
use crate::control::{self, place};
use crate::exit;
use crate::failure::Failure;
use crate::run::CLOSE_WITHIN;
use crate::stdout;

/// More than a node may take to stop.
const PATIENCE: Duration = CLOSE_WITHIN.saturating_add(Duration::from_secs(10));
const CHECK_EVERY: Duration = Duration::from_millis(20);

/// Options of `down`.
#[derive(Debug, Args)]
pub(crate) struct Down {
    #[command(flatten)]
    reach: Reach,
}

/// The socket of the node that a command stops. Unlike other commands, such a one never means a
/// node only because no other one runs.
pub(crate) fn own_socket(reach: &Reach) -> Result<PathBuf, Failure> {
    let named = place::named(reach.control_socket.as_deref(), reach.data_dir.as_deref());
    let usual = || place::default_data_dir().map(|folder| place::in_folder(&folder));
    named.or_else(usual).ok_or_else(|| {
        Failure::new("usage", &"this user has no home folder", "name its folder: --data-dir DIR")
    })
}

/// Runs `down`.
pub(crate) async fn run(Down { reach }: Down, json: bool) -> Result<(), Failure> {
    let socket = own_socket(&reach)?;
    let number = stop(&socket, reach.timeout).await?;
    socket.parent().map_or(Ok(()), crate::run::former_member::check_nothing_is_kept)?;
    if json { stdout::print_line(&json!({ "pid": number })) } else { Ok(()) }
}

/// Stops the node at `socket`, waits until its folder is free, and returns its process id.
pub(crate) async fn stop(socket: &Path, timeout: Option<Duration>) -> Result<i32, Failure> {
    let process = control::connect(socket).await?.process();
    // A link to the socket may be removed before the process ends.
    let socket = std::fs::read_link(socket).unwrap_or_else(|_| socket.to_owned());
    let process = process.and_then(Pid::from_raw).ok_or_else(|| {
        let help = "send SIGTERM to the process of the node";
        Failure::new("process", &"the system does not tell which process the node is", help)
    })?;
    let number = process.as_raw_nonzero();
    kill_process(process, Signal::TERM).map_err(|error| {
        let message = format!("cannot stop process {number}: {error}");
        Failure::new("process", &message, "run the command as the user that runs the node")
    })?;
    let patience = timeout.unwrap_or(PATIENCE);
    let progress = ProgressBar::new_spinner().with_finish(ProgressFinish::AndClear);
    progress.set_message("waiting for the node to hand over its work and stop");
    progress.enable_steady_tick(Duration::from_millis(100));
    let stopped = tokio::time::timeout(patience, async {
        while !place::is_free(&socket) {
            tokio::time::sleep(CHECK_EVERY).await;
        }
    });
    stopped.await.map_err(|_| {
        let message = format!("process {number} still runs after {} s", patience.as_secs_f32());
        let help = format!("its disk or its machine may be overloaded; `kill -9 {number}` ends it");
        Failure::new("timeout", &message, &help).ending_with(exit::TIMEOUT)
    })?;
    Ok(number.get())
}
