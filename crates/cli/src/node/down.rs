//! `down`: stops the node of this machine. It gets the signal that a service manager would send.

use std::path::Path;
use std::time::Duration;

use clap::Args;
use indicatif::{ProgressBar, ProgressFinish};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::json;

use crate::control::{self, former_member, socket};
use crate::failure::{Failure, Local};
use crate::flags::ConnectionFlags;
use crate::node::run::{HANDOVER_TIMEOUT, SHUTDOWN_TIMEOUT};
use crate::output::stdout;

/// More than a node may take to stop.
const DEFAULT_TIMEOUT: Duration =
    HANDOVER_TIMEOUT.saturating_add(SHUTDOWN_TIMEOUT).saturating_add(Duration::from_secs(10));
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Options of `down`.
#[derive(Debug, Args)]
pub(crate) struct Down {
    #[command(flatten)]
    connection: ConnectionFlags,
}

/// Runs `down`.
pub(crate) async fn run(Down { connection }: Down, json: bool) -> Result<(), Failure> {
    let socket = socket::to_stop(&connection)?;
    let number = stop(&socket, connection.timeout).await?;
    socket.parent().map_or(Ok(()), former_member::check_handover)?;
    if json { stdout::print_line(&json!({ "pid": number })) } else { Ok(()) }
}

/// Stops the node at `socket`, waits until its folder is free, and returns its process id.
pub(crate) async fn stop(socket: &Path, timeout: Option<Duration>) -> Result<i32, Failure> {
    let process = control::connect(socket).await?.process();
    // A link to the socket may be removed before the process ends.
    let socket = std::fs::read_link(socket).unwrap_or_else(|_| socket.to_owned());
    let process = process.and_then(Pid::from_raw).ok_or_else(|| {
        let help = "send SIGTERM to the process of the node";
        Failure::new(Local::Process, &"the process id of the node is not available", help)
    })?;
    let number = process.as_raw_nonzero();
    kill_process(process, Signal::TERM).map_err(|error| {
        let message = format!("cannot stop process {number}: {error}");
        Failure::new(Local::Process, &message, "run the command as the user that runs the node")
    })?;
    let limit = timeout.unwrap_or(DEFAULT_TIMEOUT);
    let progress = ProgressBar::new_spinner().with_finish(ProgressFinish::AndClear);
    progress.set_message("waiting for the node to hand over its work and stop");
    progress.enable_steady_tick(Duration::from_millis(100));
    let stopped = tokio::time::timeout(limit, async {
        while !socket::is_free(&socket) {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    });
    stopped.await.map_err(|_| {
        let message = format!("process {number} still runs after {} s", limit.as_secs_f32());
        let help = format!("its disk or its machine may be overloaded; `kill -9 {number}` ends it");
        Failure::new(Local::Timeout, &message, &help)
    })?;
    Ok(number.get())
}
