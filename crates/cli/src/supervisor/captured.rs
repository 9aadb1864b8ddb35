//! The supervisor of `work`. It reads requests from the socket that is its standard input, and
//! relays the output of each command. When the socket closes, it ends the command and exits.

use std::cell::Cell;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::path::PathBuf;
use std::process::{Command, ExitCode};
use std::time::Duration;

use rustix::io::Errno;
use rustix::process::{Pid, Signal, kill_process_group, test_kill_process_group};
use tokio::io::{AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::UnixStream;
use tokio::net::unix::{OwnedReadHalf, OwnedWriteHalf, pipe};
use tokio::sync::{Mutex, watch};
use tokio::time::{Instant, sleep};

use super::frames::{self, End, Request};
use super::leftovers::{Leftovers, Verdict};
use super::scratch;
use super::tree::{self, Children, Process};
use crate::process::{StopSignals, block_on_current_thread};

const CHUNK: usize = 64 << 10;
/// How often the processes that keep the output open are checked.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The longest time between SIGTERM and SIGKILL for what a command has left running.
const LEFTOVER_GRACE: Duration = Duration::from_secs(1);
/// A `work` that is killed may close the socket this much earlier than the locks of its worktrees.
const UNLOCK_DELAY: Duration = Duration::from_millis(200);

pub(super) fn main() -> ExitCode {
    // Without a controlling terminal, a command that opens /dev/tty fails at once. In the session
    // of `work`, it would be stopped until its limit.
    let _ = rustix::process::setsid();
    tree::adopt_orphans();
    // The usual end is that the socket closes.
    let mut worktree = None;
    let serving = async { Ok(serve(StopSignals::listen()?, &mut worktree).await.is_ok()) };
    let _ = block_on_current_thread(serving);
    if let Some(folder) = worktree.filter(|folder| folder.exists()) {
        std::thread::sleep(UNLOCK_DELAY);
        scratch::remove_if_abandoned(&folder);
    }
    ExitCode::SUCCESS
}

struct Supervisor {
    from: BufReader<OwnedReadHalf>,
    to: Mutex<OwnedWriteHalf>,
    children: Children,
    /// These do not end the supervisor, because `work` decides what a signal means.
    signals: StopSignals,
}

/// `worktree` becomes that of the last request.
async fn serve(signals: StopSignals, worktree: &mut Option<PathBuf>) -> io::Result<()> {
    let socket = std::os::unix::net::UnixStream::from(io::stdin().as_fd().try_clone_to_owned()?);
    socket.set_nonblocking(true)?;
    let (from, mut to) = UnixStream::from_std(socket)?.into_split();
    let children = Children::new()?;
    frames::write(&mut to, frames::READY, &[]).await?;
    let mut own = Supervisor { from: BufReader::new(from), to: Mutex::new(to), children, signals };
    loop {
        let request: Request = serde_json::from_slice(&frames::read(&mut own.from).await?.1)?;
        worktree.clone_from(&request.worktree);
        let input = frames::read(&mut own.from).await?.1;
        let end = own.run(&request, input).await.unwrap_or_else(|error| {
            End::NotStarted(error.raw_os_error().unwrap_or(Errno::INVAL.raw_os_error()))
        });
        // A process that cannot be killed would be taken for a descendant of the next command.
        let is_reusable = !own.children.reap();
        let end = serde_json::to_vec(&(end, is_reusable))?;
        frames::write(own.to.get_mut(), frames::END, &end).await?;
    }
}

impl Supervisor {
    async fn run(&mut self, request: &Request, input: Vec<u8>) -> io::Result<End> {
        let ((stdin, feed), (out, stdout), (err, stderr)) = (io::pipe()?, io::pipe()?, io::pipe()?);
        let mut feed = pipe::Sender::from_owned_fd(feed.into())?;
        let [out, err] =
            [out, err].map(|reader| pipe::Receiver::from_owned_fd(OwnedFd::from(reader)));
        let (out, err, stdin_inode) = (out?, err?, rustix::fs::fstat(&stdin)?.st_ino);
        let child =
            self.children.spawn(command(request).stdin(stdin).stdout(stdout).stderr(stderr));
        let group = Pid::from_child(&child?);
        let (output, limit) = (Output::new(&self.to), Instant::now() + request.limit);
        let feeding = async {
            tokio::select! {
                // A command need not read its input.
                _ = feed.write_all(&input) => drop(feed),
                () = output.until_closing() => {}
            }
        };
        let (children, from) = (&mut self.children, &mut self.from);
        let supervising = async {
            let running = async {
                let status = children.wait().await.into_raw();
                let leftovers = Leftovers::new(group, stdin_inode, limit);
                output.wait_until_complete(leftovers, children).await.map(|()| status)
            };
            let ended = tokio::select! {
                ended = running => Some(ended),
                _ = from.read_u8() => None,
            };
            let mut grace = request.grace;
            if ended.is_some() {
                // What a daemon prints as it ends is no part of the result.
                output.closing.send_replace(true);
                grace = grace.min(LEFTOVER_GRACE);
                if children.reap() {
                    output.report_leftovers().await;
                }
            }
            terminate(children, group, grace).await;
            output.closing.send_replace(true);
            ended
        };
        let (out, err) = (output.relay(out, frames::STDOUT), output.relay(err, frames::STDERR));
        let (ended, ..) = tokio::join!(supervising, feeding, out, err);
        let was_signalled = tokio::select! {
            biased;
            _ = self.signals.next() => true,
            () = std::future::ready(()) => false,
        };
        Ok(match ended {
            Some(Ok(status)) => End::Exited { status, was_signalled },
            Some(Err(why)) => End::Incomplete(why),
            None => End::Stopped,
        })
    }
}

fn command(request: &Request) -> Command {
    let mut command = Command::new(&request.program);
    // In a group of its own, `kill 0` in a script does not reach the supervisor.
    command.args(&request.arguments).process_group(0);
    if let Some(folder) = &request.worktree {
        command.current_dir(folder).env("PWD", folder);
        // These would point git at the user's own files.
        command.env_remove("GIT_DIR").env_remove("GIT_WORK_TREE").env_remove("GIT_INDEX_FILE");
    }
    for (name, value) in &request.environment {
        match value {
            Some(value) => command.env(name, value),
            None => command.env_remove(name),
        };
    }
    command
}

/// Ends all descendants. On systems that do not adopt or list orphans, the process group still
/// reaches most of them.
async fn terminate(children: &mut Children, group: Pid, grace: Duration) {
    let is_done = children.terminate(grace).await;
    if (!is_done || cfg!(not(target_os = "linux"))) && test_kill_process_group(group).is_ok() {
        tree::terminate(grace, Process::is_child).await;
        let _ = kill_process_group(group, Signal::KILL);
    }
}

/// Relays the standard output and standard error of one command.
struct Output<'a> {
    to: &'a Mutex<OwnedWriteHalf>,
    /// How many of the two pipes are still open.
    open: watch::Sender<u8>,
    is_stdout_open: Cell<bool>,
    /// When standard output was last relayed; `None` while that is under way.
    last_stdout: Cell<Option<Instant>>,
    /// Tells the relays to forward what is left in their pipes, and to end.
    closing: watch::Sender<bool>,
}

impl<'a> Output<'a> {
    fn new(to: &'a Mutex<OwnedWriteHalf>) -> Self {
        Output {
            to,
            open: watch::Sender::new(2),
            is_stdout_open: Cell::new(true),
            last_stdout: Cell::new(Some(Instant::now())),
            closing: watch::Sender::new(false),
        }
    }

    async fn until_closing(&self) {
        let _ = self.closing.subscribe().wait_for(|closing| *closing).await;
    }

    async fn send(&self, kind: u8, bytes: &[u8]) {
        // If `work` is gone, the command is being ended.
        let _ = frames::write(&mut *self.to.lock().await, kind, bytes).await;
    }

    /// Names the processes that outlive the command, because they are about to be ended.
    async fn report_leftovers(&self) {
        let left = tree::processes().into_iter().filter(Process::is_child);
        let names = left.take(5).map(|process| process.name).collect::<Vec<_>>().join(", ");
        if !names.is_empty() {
            let notice = format!("knhk-mesh: ending what the command has left running ({names})\n");
            self.send(frames::STDERR, notice.as_bytes()).await;
        }
    }

    async fn relay(&self, mut pipe: pipe::Receiver, kind: u8) {
        let (mut buffer, is_stdout) = (Vec::with_capacity(CHUNK), kind == frames::STDOUT);
        loop {
            buffer.clear();
            tokio::select! {
                biased;
                () = self.until_closing() => break,
                read = pipe.read_buf(&mut buffer) => if !matches!(read, Ok(1..)) { break },
            }
            if is_stdout {
                self.last_stdout.set(None);
            }
            self.send(kind, &buffer).await;
            if is_stdout {
                self.last_stdout.set(Some(Instant::now()));
            }
        }
        // One read takes all that a pipe holds.
        buffer.resize(rustix::io::ioctl_fionread(&pipe).unwrap_or(0) as usize, 0);
        if let Ok(length @ 1..) = rustix::io::read(&pipe, &mut buffer[..]) {
            self.send(kind, &buffer[..length]).await;
        }
        self.is_stdout_open.set(self.is_stdout_open.get() && !is_stdout);
        self.open.send_modify(|open| *open -= 1);
    }

    /// After the command has exited, waits until both pipes close or only daemons hold them.
    async fn wait_until_complete(
        &self,
        mut leftovers: Leftovers,
        children: &mut Children,
    ) -> Result<(), String> {
        let mut open = self.open.subscribe();
        loop {
            tokio::select! {
                biased;
                _ = open.wait_for(|open| *open == 0) => return Ok(()),
                () = sleep(POLL_INTERVAL) => {}
            }
            children.reap();
            let last_stdout = self.last_stdout.get().unwrap_or_else(Instant::now);
            let verdict = leftovers.judge(self.is_stdout_open.get().then_some(last_stdout));
            if let Some(notice) = leftovers.take_notice() {
                self.send(frames::STDERR, format!("knhk-mesh: {notice}\n").as_bytes()).await;
            }
            match verdict {
                Verdict::Wait => {}
                Verdict::Terminate(roots) => {
                    tree::terminate(LEFTOVER_GRACE, |process| roots.contains(&process.pid)).await;
                }
                Verdict::Complete => return Ok(()),
                Verdict::Incomplete(why) => return Err(why),
            }
        }
    }
}
