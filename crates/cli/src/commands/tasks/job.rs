//! One run of the command of `work`. It has a process group of its own, which a small shell process
//! ends when its pipe closes. So the command also ends if `work` is killed.

use std::io::{self, Read, Write};
use std::os::unix::process::CommandExt;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process_group};
use tokio::task::{JoinHandle, spawn_blocking};
use tokio::time::timeout;

use crate::control::payloads::MAX_PAYLOAD;

const GUARD: &str = "trap '' TERM; read -r _; kill -TERM 0; sleep 2; kill -KILL 0";
/// How much of the end of standard error is kept.
const ERROR_BYTES: usize = 900;
/// How long a process that has left the group may keep the output open.
const LINGER: Duration = Duration::from_secs(2);

pub(super) struct Job {
    guard: Child,
    status: JoinHandle<io::Result<ExitStatus>>,
    output: JoinHandle<io::Result<Vec<u8>>>,
    errors: JoinHandle<Vec<u8>>,
}

impl Job {
    pub(super) fn start(mut command: Command, body: Vec<u8>) -> io::Result<Job> {
        let mut guard = Command::new("/bin/sh");
        guard.args(["-c", GUARD]).process_group(0).stdin(Stdio::piped());
        let mut guard = guard.stdout(Stdio::null()).stderr(Stdio::null()).spawn()?;
        command.process_group(guard.id().cast_signed()).stdin(Stdio::piped());
        let started = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn();
        let mut child = started.inspect_err(|_| end_group(&mut guard))?;
        let pipes = child.stdin.take().zip(child.stdout.take()).zip(child.stderr.take());
        let ((mut input, output), errors) = pipes.ok_or(io::ErrorKind::BrokenPipe)?;
        // A command need not read its input.
        spawn_blocking(move || input.write_all(&body));
        Ok(Job {
            guard,
            status: spawn_blocking(move || child.wait()),
            output: spawn_blocking(move || keep_start(output)),
            errors: spawn_blocking(move || pass_on(errors)),
        })
    }

    /// Waits for the end of the command. Cancel safe.
    pub(super) async fn ended(&mut self) -> io::Result<ExitStatus> {
        (&mut self.status).await?
    }

    /// Ends what the command has left running, and returns its output or why it failed.
    pub(super) async fn outcome(
        mut self,
        status: io::Result<ExitStatus>,
    ) -> Result<Vec<u8>, String> {
        end_group(&mut self.guard);
        let status = status.map_err(|error| error.to_string())?;
        if !status.success() {
            let errors = timeout(LINGER, &mut self.errors).await.ok().and_then(Result::ok);
            let errors = errors.unwrap_or_default();
            let errors = String::from_utf8_lossy(errors.trim_ascii());
            return Err(format!("{status}{}{errors}", if errors.is_empty() { "" } else { ": " }));
        }
        match timeout(LINGER, &mut self.output).await {
            Ok(Ok(Ok(output))) if output.len() <= MAX_PAYLOAD => Ok(output),
            Ok(Ok(Ok(_))) => Err(format!("the output has more than {MAX_PAYLOAD} bytes")),
            _ => Err("a process that the command has left keeps its output open".into()),
        }
    }

    /// Asks the command to end, and kills it after `grace`.
    pub(super) async fn stop(mut self, grace: Duration) {
        signal(&self.guard, Signal::TERM);
        // It is killed in any case.
        let _ = timeout(grace, self.ended()).await;
        end_group(&mut self.guard);
    }
}

/// The guard is not waited for before, so no other group can have its id.
fn signal(guard: &Child, signal: Signal) {
    // This fails only if the group has ended.
    let _ = kill_process_group(Pid::from_child(guard), signal);
}

fn end_group(guard: &mut Child) {
    signal(guard, Signal::KILL);
    // The guard has no result.
    let _ = guard.wait();
}

/// Reads all, and keeps one byte more than a result may have.
fn keep_start(mut from: impl Read) -> io::Result<Vec<u8>> {
    let mut start = Vec::new();
    from.by_ref().take(MAX_PAYLOAD as u64 + 1).read_to_end(&mut start)?;
    io::copy(&mut from, &mut io::sink()).map(|_| start)
}

/// Copies all to standard error, and returns the end.
fn pass_on(mut from: impl Read) -> Vec<u8> {
    let (mut end, mut buffer) = (Vec::new(), [0; 8_192]);
    while let Ok(length @ 1..) = from.read(&mut buffer) {
        // If standard error is closed, nothing can be reported.
        let _ = io::stderr().write_all(&buffer[..length]);
        end.extend(&buffer[..length]);
        end.drain(..end.len().saturating_sub(ERROR_BYTES));
    }
    end
}
