//! Reads the output of child processes, with a time limit.

use std::cell::RefCell;
use std::fs::File;
use std::io::{BufRead, BufReader, Read};
use std::os::fd::OwnedFd;
use std::sync::mpsc::{Receiver, channel};
use std::time::{Duration, Instant};

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::Errno;
use serde_json::Value;

use crate::wait::END_TIMEOUT;

/// The message of a failure shows at most this many bytes of an output.
const MAX_SHOWN: usize = 4_096;

/// Output that has to be UTF-8.
#[track_caller]
pub fn text(bytes: &[u8]) -> String {
    String::from_utf8(bytes.to_vec()).unwrap()
}

/// Output that has to be JSON.
#[track_caller]
pub fn json(bytes: &[u8]) -> Value {
    match serde_json::from_slice(bytes) {
        Ok(value) => value,
        Err(error) => panic!("{error}: {}", String::from_utf8_lossy(bytes)),
    }
}

/// The end of an output, for the message of a failure.
pub(crate) fn tail(bytes: &[u8]) -> String {
    String::from_utf8_lossy(&bytes[bytes.len().saturating_sub(MAX_SHOWN)..]).into_owned()
}

/// Waits until one of `files` is ready. Returns false if the deadline passes first.
pub(crate) fn poll_until(files: &mut [PollFd<'_>], deadline: Instant) -> bool {
    while let Some(left) = deadline.checked_duration_since(Instant::now()) {
        match poll(files, Some(&Timespec::try_from(left).unwrap())) {
            Ok(0) | Err(Errno::INTR) => {}
            Ok(_) => return true,
            Err(error) => panic!("poll: {error}"),
        }
    }
    false
}

/// The reading end of a pipe. It is read only on demand, so the writer blocks when the pipe is
/// full, and notices when it is dropped.
pub struct Pipe {
    pub(crate) file: File,
    /// Says whose output this is.
    name: String,
    /// All that was read, of which the first `returned` bytes were handed to the test.
    pub(crate) received: Vec<u8>,
    returned: usize,
    pub(crate) is_closed: bool,
}

impl Pipe {
    /// Wraps a pipe. Failures call it `name`.
    pub fn new(pipe: OwnedFd, name: &str) -> Self {
        let (file, name) = (pipe.into(), name.into());
        Pipe { file, name, received: Vec::new(), returned: 0, is_closed: false }
    }

    /// The next line, without its newline. Returns `None` at the end of the output.
    #[track_caller]
    pub fn line(&mut self) -> Option<String> {
        self.line_before(Instant::now() + END_TIMEOUT, "a line")
    }

    /// Skips to the next line that contains `words`.
    #[track_caller]
    pub fn line_with(&mut self, words: &str) -> String {
        let deadline = Instant::now() + END_TIMEOUT;
        while let Some(line) = self.line_before(deadline, words) {
            if line.contains(words) {
                return line;
            }
        }
        panic!("{} ended without {words:?}:\n{}", self.name, tail(&self.received));
    }

    /// The next `count` bytes, or fewer at the end of the output. No more are read.
    #[track_caller]
    pub fn bytes(&mut self, count: usize) -> Vec<u8> {
        let deadline = Instant::now() + END_TIMEOUT;
        while self.unread().len() < count && !self.is_closed {
            self.wait_and_read(count - self.unread().len(), deadline, "more output");
        }
        self.consume(count.min(self.unread().len()))
    }

    /// The rest of the output, once every writer has closed the pipe.
    #[track_caller]
    pub fn rest(mut self) -> String {
        text(&self.bytes(usize::MAX))
    }

    /// Goes on reading in a thread, so that the writer never blocks.
    pub fn in_background(self) -> Lines {
        let (sender, receiver) = channel();
        let reader = std::io::Cursor::new(self.unread().to_vec()).chain(self.file);
        std::thread::spawn(move || {
            for line in BufReader::new(reader).lines().map_while(Result::ok) {
                let _ = sender.send(line);
            }
        });
        Lines { receiver, name: self.name, returned: RefCell::default() }
    }

    pub(crate) fn unread(&self) -> &[u8] {
        &self.received[self.returned..]
    }

    /// Reads once, which blocks unless the pipe is ready.
    pub(crate) fn read(&mut self, max_bytes: usize) {
        let mut buffer = vec![0; max_bytes.min(1 << 16)];
        let count = self.file.read(&mut buffer).unwrap();
        self.received.extend(&buffer[..count]);
        self.is_closed = count == 0;
    }

    #[track_caller]
    fn wait_and_read(&mut self, max_bytes: usize, deadline: Instant, what: &str) {
        let is_ready = poll_until(&mut [PollFd::new(&self.file, PollFlags::IN)], deadline);
        assert!(
            is_ready,
            "timed out waiting for {what} on {}:\n{}",
            self.name,
            tail(&self.received)
        );
        self.read(max_bytes);
    }

    #[track_caller]
    fn line_before(&mut self, deadline: Instant, what: &str) -> Option<String> {
        while !self.unread().contains(&b'\n') && !self.is_closed {
            self.wait_and_read(usize::MAX, deadline, what);
        }
        let length = self.unread().split_inclusive(|byte| *byte == b'\n').next()?.len();
        Some(text(&self.consume(length)).trim_end_matches('\n').to_owned())
    }

    fn consume(&mut self, count: usize) -> Vec<u8> {
        let bytes = self.unread()[..count].to_vec();
        self.returned += count;
        bytes
    }
}

/// The lines of a [`Pipe`] that a thread reads.
pub struct Lines {
    receiver: Receiver<String>,
    name: String,
    /// The lines that the test has got or skipped, for the message of a failure.
    returned: RefCell<String>,
}

impl Lines {
    /// The next line, if it has arrived already.
    pub fn try_line(&self) -> Option<String> {
        self.receiver.try_recv().ok().inspect(|line| self.remember(line))
    }

    /// The next line, which has to arrive within the kit's timeout.
    #[track_caller]
    pub fn line(&self) -> String {
        self.find("a line", &|_| true)
    }

    /// Skips to the next line that is wanted, which has to arrive within the kit's timeout.
    #[track_caller]
    pub fn find(&self, what: &str, is_wanted: &dyn Fn(&str) -> bool) -> String {
        let deadline = Instant::now() + END_TIMEOUT;
        loop {
            let left = deadline.saturating_duration_since(Instant::now());
            let line = match self.receiver.recv_timeout(left) {
                Ok(line) => line,
                Err(why) => {
                    let output = tail(self.returned.borrow().as_bytes());
                    panic!("waited for {what} on {}: {why}:\n{output}", self.name)
                }
            };
            self.remember(&line);
            if is_wanted(&line) {
                return line;
            }
        }
    }

    /// The end of all that has arrived, for the message of a failure.
    pub(crate) fn so_far(&self) -> String {
        while self.try_line().is_some() {}
        tail(self.returned.borrow().as_bytes())
    }

    /// The same for a process that has ended. A descendant may keep the pipe open, so the wait for
    /// the last lines is short.
    pub(crate) fn at_end(&self) -> String {
        let deadline = Instant::now() + Duration::from_secs(1);
        while let Some(left) = deadline.checked_duration_since(Instant::now())
            && let Ok(line) = self.receiver.recv_timeout(left)
        {
            self.remember(&line);
        }
        self.so_far()
    }

    fn remember(&self, line: &str) {
        self.returned.borrow_mut().extend([line, "\n"]);
    }
}
