//! The messages between `work` and a supervisor. Both are the same binary, so the format is free to
//! change. A frame is a kind (one byte), a length (four bytes) and the payload.

use std::ffi::OsString;
use std::io;
use std::path::PathBuf;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

/// To the supervisor: a [`Request`], and then the standard input of its command.
pub(super) const REQUEST: u8 = 0;
pub(super) const INPUT: u8 = 1;
/// From the supervisor: `READY` once, and then for each command its output and an [`End`].
pub(super) const READY: u8 = 2;
pub(super) const STDOUT: u8 = 3;
pub(super) const STDERR: u8 = 4;
pub(super) const END: u8 = 5;

/// An output of a command.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Stream {
    Stdout,
    Stderr,
}

/// A command to run.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Request {
    pub(crate) program: OsString,
    pub(crate) arguments: Vec<OsString>,
    /// Variables to set, or to remove.
    pub(crate) environment: Vec<(String, Option<String>)>,
    /// The scratch folder in which it runs. The supervisor removes it if `work` is killed.
    pub(crate) worktree: Option<PathBuf>,
    /// The time between SIGTERM and SIGKILL.
    pub(crate) grace: Duration,
    /// The time after which the command will be stopped.
    pub(crate) limit: Duration,
}

/// How a command has ended. None of its descendants runs any more.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum End {
    /// It has exited, and all its output was delivered.
    Exited {
        /// As `wait` returns it.
        status: i32,
        /// Whether the supervisor got SIGTERM or SIGINT, as when a service manager signals all
        /// processes.
        was_signalled: bool,
    },
    /// Its output is incomplete, for this reason.
    Incomplete(String),
    /// It was ended on request.
    Stopped,
    /// It could not be started, with this `errno`.
    NotStarted(i32),
    /// Its supervisor was killed.
    SupervisorDied,
}

pub(super) fn encode(kind: u8, payload: &[u8]) -> Vec<u8> {
    [&[kind][..], &(payload.len() as u32).to_be_bytes(), payload].concat()
}

pub(super) async fn write(
    to: &mut (impl AsyncWrite + Unpin),
    kind: u8,
    payload: &[u8],
) -> io::Result<()> {
    to.write_all(&encode(kind, payload)).await
}

pub(super) async fn read(from: &mut (impl AsyncRead + Unpin)) -> io::Result<(u8, Vec<u8>)> {
    let kind = from.read_u8().await?;
    let mut payload = vec![0; from.read_u32().await? as usize];
    from.read_exact(&mut payload).await?;
    Ok((kind, payload))
}
