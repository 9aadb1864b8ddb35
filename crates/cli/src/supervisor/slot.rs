//! The parent's side in `work`: each job has one supervisor, which it reuses for all its commands.

use std::io;
use std::os::fd::OwnedFd;
use std::process::Stdio;
use std::time::Duration;

use rustix::process::Pid;
use tokio::io::{AsyncWriteExt, BufReader};
use tokio::net::UnixStream;
use tokio::net::unix::{OwnedReadHalf, OwnedWriteHalf};
use tokio::time::sleep;

use super::frames::{self, End, Request, Stream};
use super::{no_supervisor, own_binary, tree};
use crate::failure::Failure;

/// How much longer than the grace period a supervisor may take to stop its command.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);

/// Runs commands one after the other. The process has to run [`super::reap_forever`].
#[derive(Default)]
pub(crate) struct Slot(Option<Supervisor>);

struct Supervisor {
    pid: Pid,
    from: BufReader<OwnedReadHalf>,
    /// When this closes, the supervisor ends its command and exits.
    to: OwnedWriteHalf,
}

impl Slot {
    /// The process that supervises the next command, and leads its session. This may start it.
    pub(crate) async fn session(&mut self) -> Option<Pid> {
        if self.0.is_none() {
            self.0 = Supervisor::start().await.ok();
        }
        self.0.as_ref().map(|supervisor| supervisor.pid)
    }

    /// Runs a command with `input` on its standard input, and passes what it prints to `output`.
    /// The command is ended when `stop` completes, and what it prints until then is passed on too.
    pub(crate) async fn run(
        &mut self,
        request: &Request,
        input: Vec<u8>,
        stop: impl Future<Output = ()>,
        mut output: impl AsyncFnMut(Stream, &[u8]),
    ) -> Result<End, Failure> {
        let sent = self.send(request, input).await;
        let mut supervisor = sent.map_err(|error| no_supervisor(&error))?;
        let Supervisor { pid, from, to } = &mut supervisor;
        let mut is_stopped = false;
        let stopping = async {
            stop.await;
            is_stopped = true;
            let _ = to.shutdown().await;
            sleep(request.grace + STOP_TIMEOUT).await;
        };
        let reading = async {
            loop {
                match frames::read(from).await.ok()? {
                    (frames::STDOUT, bytes) => output(Stream::Stdout, &bytes).await,
                    (frames::STDERR, bytes) => output(Stream::Stderr, &bytes).await,
                    (_, end) => return serde_json::from_slice::<(End, bool)>(&end).ok(),
                }
            }
        };
        let ended = tokio::select! {
            ended = reading => ended,
            () = stopping => None,
        };
        let Some((end, is_reusable)) = ended else {
            tree::terminate(request.grace, |process| process.session == Some(*pid)).await;
            return Ok(End::SupervisorDied);
        };
        self.0 = (is_reusable && !is_stopped).then_some(supervisor);
        Ok(end)
    }

    /// Gives a command to the supervisor, or to a new one if that has died.
    async fn send(&mut self, request: &Request, input: Vec<u8>) -> io::Result<Supervisor> {
        let mut message = frames::encode(frames::REQUEST, &serde_json::to_vec(request)?);
        message.extend(frames::encode(frames::INPUT, &input));
        drop(input);
        if let Some(mut supervisor) = self.0.take()
            && supervisor.to.write_all(&message).await.is_ok()
        {
            return Ok(supervisor);
        }
        let mut supervisor = Supervisor::start().await?;
        supervisor.to.write_all(&message).await?;
        Ok(supervisor)
    }
}

impl Supervisor {
    async fn start() -> io::Result<Supervisor> {
        let (ours, theirs) = std::os::unix::net::UnixStream::pair()?;
        let child = own_binary("captured")
            .stdin(OwnedFd::from(theirs))
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()?;
        ours.set_nonblocking(true)?;
        let (from, to) = UnixStream::from_std(ours)?.into_split();
        let mut from = BufReader::new(from);
        frames::read(&mut from).await.map_err(|_| io::Error::other("it ended at once"))?;
        Ok(Supervisor { pid: Pid::from_child(&child), from, to })
    }
}
