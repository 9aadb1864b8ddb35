//! Child processes that cannot block a test for ever, and do not outlive it.

use std::io::{self, Write};
use std::os::unix::process::CommandExt;
use std::process::{Child, Command, ExitStatus, Output, Stdio};
use std::time::{Duration, Instant};

use rustix::event::{PollFd, PollFlags};
use rustix::process::{Pid, Signal, getpgid, getpgrp, kill_process};

use crate::environment::reset_signals_for_children;
use crate::failure_report;
use crate::pipe::{Pipe, poll_until, tail, text};
use crate::wait::END_TIMEOUT;
use crate::watchdog::keep_alive;

/// A pipe that is ready for writing takes this many bytes without blocking: POSIX's minimum
/// `PIPE_BUF`.
const PIPE_BUF: usize = 512;

/// Replaces `spawn`, `output` and `status` of [`Command`], which wait without a limit.
pub trait Run {
    /// Starts the command.
    #[track_caller]
    fn start(&mut self) -> Process;

    /// Starts the command in a process group of its own, so that the test may pause it. If a group
    /// with a paused member is orphaned, the kernel sends SIGHUP and SIGCONT to all of it.
    #[track_caller]
    fn start_in_own_group(&mut self) -> Process;

    /// Runs the command to its end, and captures both outputs.
    #[track_caller]
    fn finish(&mut self) -> Output;

    /// Runs a command that has to succeed, and returns its standard output.
    #[track_caller]
    fn succeed(&mut self) -> String;
}

impl Run for Command {
    fn start(&mut self) -> Process {
        keep_alive();
        reset_signals_for_children();
        let words = [self.get_program()].into_iter().chain(self.get_args());
        let words: Vec<_> = words.map(|word| word.to_string_lossy()).collect();
        let name = format!("`{:.500}`", words.join(" "));
        let mut child = match self.spawn() {
            Ok(child) => child,
            Err(error) => panic!("cannot start {name}: {error}"),
        };
        let stdout =
            child.stdout.take().map(|it| Pipe::new(it.into(), &format!("stdout of {name}")));
        let stderr =
            child.stderr.take().map(|it| Pipe::new(it.into(), &format!("stderr of {name}")));
        Process { child, name, stdout, stderr, group_leader: None, is_node: false }
    }

    fn start_in_own_group(&mut self) -> Process {
        // Ctrl-C does not reach the new group. So its leader is a shell that kills the group when
        // its input closes, which happens however the tests end.
        let mut leader = Command::new("sh");
        leader.args(["-c", "trap '' HUP; read -r _; kill -s KILL 0"]).process_group(0);
        leader.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null());
        let leader = leader.spawn().unwrap();

        let mut process = self.process_group(leader.id().cast_signed()).start();
        process.group_leader = Some(leader);
        process
    }

    fn finish(&mut self) -> Output {
        self.stdout(Stdio::piped()).stderr(Stdio::piped()).start().finish()
    }

    fn succeed(&mut self) -> String {
        let process = self.stdout(Stdio::piped()).stderr(Stdio::piped()).start();
        let name = process.name.clone();
        let Output { status, stdout, stderr } = process.finish();
        assert!(
            status.success(),
            "{name} ended with {status}:\n{}{}",
            tail(&stdout),
            tail(&stderr)
        );
        text(&stdout)
    }
}

/// A child process, which is killed when dropped.
pub struct Process {
    child: Child,
    /// The command line, for the messages of failures.
    name: String,
    stdout: Option<Pipe>,
    stderr: Option<Pipe>,
    group_leader: Option<Child>,
    /// A node reports its process itself, with its log.
    pub(crate) is_node: bool,
}

impl Process {
    /// The process id.
    pub fn id(&self) -> u32 {
        self.child.id()
    }

    /// Sends a signal.
    #[track_caller]
    pub fn signal(&self, signal: Signal) {
        let id = Pid::from_child(&self.child);
        if signal == Signal::STOP {
            let is_apart = getpgid(Some(id)).unwrap() != getpgrp();
            assert!(is_apart, "start {} with `start_in_own_group` to pause it", self.name);
        }
        kill_process(id, signal).unwrap();
    }

    /// Sends SIGKILL, unless the process has ended, and reaps it.
    pub fn kill(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }

    /// Writes to standard input, which has to be piped.
    ///
    /// # Errors
    /// The process has closed its input.
    #[track_caller]
    pub fn write(&self, bytes: &[u8]) -> io::Result<()> {
        let deadline = Instant::now() + END_TIMEOUT;
        let mut stdin = self.child.stdin.as_ref().unwrap();
        for chunk in bytes.chunks(PIPE_BUF) {
            let is_ready = poll_until(&mut [PollFd::new(stdin, PollFlags::OUT)], deadline);
            assert!(is_ready, "timed out waiting for {} to read its input", self.name);
            stdin.write_all(chunk)?;
        }
        Ok(())
    }

    /// Closes standard input.
    pub fn close_stdin(&mut self) {
        self.child.stdin = None;
    }

    /// Standard output, which has to be piped. [`Process::finish`] returns what was not read.
    #[track_caller]
    pub fn stdout(&mut self) -> &mut Pipe {
        self.stdout.as_mut().unwrap()
    }

    /// Takes standard output, which has to be piped.
    #[track_caller]
    pub fn take_stdout(&mut self) -> Pipe {
        self.stdout.take().unwrap()
    }

    /// Takes standard error, which has to be piped.
    #[track_caller]
    pub fn take_stderr(&mut self) -> Pipe {
        self.stderr.take().unwrap()
    }

    /// The exit status, if the process has ended.
    pub fn try_wait(&mut self) -> Option<ExitStatus> {
        self.child.try_wait().unwrap()
    }

    /// Closes standard input, and waits for the end of the process. It reads no output meanwhile.
    #[track_caller]
    pub fn wait(&mut self) -> ExitStatus {
        self.wait_within(END_TIMEOUT)
    }

    /// The same as [`Process::wait`], with another limit.
    #[track_caller]
    pub fn wait_within(&mut self, limit: Duration) -> ExitStatus {
        match self.status_within(limit) {
            Some(status) => status,
            None => self.time_out("the end"),
        }
    }

    /// Closes standard input, reads the piped outputs to their ends, and waits for the process.
    #[track_caller]
    pub fn finish(mut self) -> Output {
        self.close_stdin();
        if !self.read_outputs(Instant::now() + END_TIMEOUT) {
            self.time_out("the end of the output");
        }
        let status = self.wait();
        let unread = |pipe: &Option<Pipe>| pipe.as_ref().map_or(&[][..], Pipe::unread).to_vec();
        Output { status, stdout: unread(&self.stdout), stderr: unread(&self.stderr) }
    }

    pub(crate) fn status_within(&mut self, limit: Duration) -> Option<ExitStatus> {
        self.close_stdin();
        let began = Instant::now();
        loop {
            let (status, waited) = (self.try_wait(), began.elapsed());
            if status.is_some() || waited > limit {
                return status;
            }
            std::thread::sleep(waited.clamp(Duration::from_micros(200), Duration::from_millis(10)));
        }
    }

    /// Reads both outputs until they are closed. Returns false if the deadline passes first.
    fn read_outputs(&mut self, deadline: Instant) -> bool {
        loop {
            let pipes = self.stdout.iter_mut().chain(&mut self.stderr);
            let open: Vec<&mut Pipe> = pipes.filter(|pipe| !pipe.is_closed).collect();
            if open.is_empty() {
                return true;
            }
            let mut polled: Vec<_> =
                open.iter().map(|pipe| PollFd::new(&pipe.file, PollFlags::IN)).collect();
            if !poll_until(&mut polled, deadline) {
                return false;
            }
            let ready: Vec<bool> = polled.into_iter().map(|fd| !fd.revents().is_empty()).collect();
            for (pipe, is_ready) in open.into_iter().zip(ready) {
                if is_ready {
                    pipe.read(usize::MAX);
                }
            }
        }
    }

    /// Kills the process, and says in which state it was before.
    pub(crate) fn kill_and_describe(&mut self) -> String {
        let status = self.child.try_wait().ok().flatten();
        self.kill();
        status.map_or_else(|| "was still running".into(), |status| status.to_string())
    }

    /// The ends of the piped outputs of a process that has ended.
    fn last_output(&mut self) -> String {
        self.read_outputs(Instant::now() + Duration::from_secs(1));
        self.stdout.iter().chain(&self.stderr).map(|pipe| tail(&pipe.received)).collect()
    }

    #[track_caller]
    fn time_out(&mut self, what: &str) -> ! {
        self.kill();
        let printed = self.last_output();
        panic!("timed out waiting for {what} of {}:\n{printed}", self.name);
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        let status = self.kill_and_describe();
        if let Some(leader) = &mut self.group_leader {
            // This closes its input first.
            let _ = leader.wait();
        }

        if std::thread::panicking() && !self.is_node {
            let output = self.last_output();
            failure_report::add(&self.name, &status, &output);
        }
    }
}
