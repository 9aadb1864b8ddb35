//! Keeps the tails of an attempt's standard output and standard error, and sends them to the node.

use std::cell::{Cell, RefCell};
use std::time::Duration;

use knhk_mesh_gateway::logs::{Chunk, LogAppend};
use knhk_mesh_gateway::operations::AppendLog;
use tokio::time::sleep;

use crate::control::link::Link;
use crate::failure::{Code, Failure};
use crate::git::redaction::Redactor;
use crate::output::formatting::last_bytes;
use crate::supervisor::Stream;

const SEND_INTERVAL: Duration = Duration::from_millis(250);
/// The maximum number of bytes of each output in one request.
const CHUNK: usize = 32 << 10;
/// How much of each output a node keeps.
const TAIL_BYTES: usize = knhk_mesh::tasks::MAX_LOG;
/// How much of an output goes into the error of a task.
const ERROR_BYTES: usize = 800;

pub(super) struct Logs<'a> {
    link: &'a Link,
    /// `QUEUE/ID`.
    task: String,
    fence: u64,
    /// Whether the node may have a part of standard output.
    has_streamed: Cell<bool>,
    stdout: RefCell<Tail>,
    stderr: RefCell<Tail>,
    redactor: RefCell<Redactor>,
}

#[derive(Default)]
struct Tail {
    bytes: Vec<u8>,
    /// The position of `bytes` in the stream.
    offset: u64,
    /// The position up to which the node has the stream.
    sent: u64,
    /// The position at which the output of the last command begins.
    mark: u64,
    /// What follows `bytes`, while it could be the start of a secret.
    withheld: Vec<u8>,
}

impl<'a> Logs<'a> {
    pub(super) fn new(link: &'a Link, task: String, fence: u64) -> Self {
        let (has_streamed, stdout, stderr, redactor) = Default::default();
        Logs { link, task, fence, has_streamed, stdout, stderr, redactor }
    }

    /// Keeps secrets out of all further output, which every member can read.
    pub(super) fn redact_with(&self, redactor: Redactor) {
        self.redactor.replace(redactor);
    }

    /// For a text of the command that reaches the task in another way than the log.
    pub(super) fn redacted(&self, text: &str) -> String {
        self.redactor.borrow().redact_text(text)
    }

    /// Notes that a command has ended, so that no secret goes on from its last bytes.
    pub(super) fn end_output(&self) {
        for tail in [&self.stdout, &self.stderr] {
            let tail = &mut *tail.borrow_mut();
            tail.bytes.append(&mut tail.withheld);
        }
    }

    /// Sends new output a few times a second. Returns if the node takes no logs.
    pub(super) async fn stream(&self) {
        loop {
            sleep(SEND_INTERVAL).await;
            if self.send(true).await.is_err_and(|why| !why.is_transient()) {
                return;
            }
        }
    }

    /// Sends both tails again in full, because the node may have restarted. If standard output
    /// `is_result`, it is sent only to complete a part that was streamed. It fails only for
    /// what would hold an outcome up too, so that logs never block one.
    pub(super) async fn flush(&self, is_result: bool) -> Result<(), Failure> {
        for tail in [&self.stdout, &self.stderr] {
            tail.borrow_mut().sent = 0;
        }

        match self.send(!is_result || self.has_streamed.get()).await {
            Err(why) if why.is_node_down() || why.is_any(&[Code::NoMajority, Code::NoLeaders]) => {
                Err(why)
            }
            _ => Ok(()),
        }
    }

    async fn send(&self, with_stdout: bool) -> Result<(), Failure> {
        // Output that comes meanwhile waits for the next call, which limits the rate of requests.
        for _ in 0..TAIL_BYTES / CHUNK {
            let stdout = if with_stdout { self.stdout.borrow().unsent() } else { None };
            let stderr = self.stderr.borrow().unsent();
            if stdout.is_none() && stderr.is_none() {
                break;
            }
            let ends = [&stdout, &stderr].map(|unsent| unsent.as_ref().map(|(_, end)| *end));
            self.has_streamed.set(self.has_streamed.get() || stdout.is_some());
            let mut append = LogAppend::default();
            append.fence = self.fence;
            (append.stdout, append.stderr) =
                (stdout.map(|unsent| unsent.0), stderr.map(|unsent| unsent.0));
            self.link.call(AppendLog::new(&self.task, append)).await?;
            for (tail, end) in [&self.stdout, &self.stderr].into_iter().zip(ends) {
                let mut tail = tail.borrow_mut();
                tail.sent = end.unwrap_or(tail.sent);
            }
        }
        Ok(())
    }

    pub(super) fn append(&self, stream: Stream, bytes: &[u8]) {
        let tail = if stream == Stream::Stdout { &self.stdout } else { &self.stderr };
        let mut tail = tail.borrow_mut();

        // A secret may arrive in two reads.
        let redactor = self.redactor.borrow();
        let mut new = redactor.redact([tail.withheld.as_slice(), bytes].concat());
        tail.withheld = new.split_off(new.len() - redactor.undecided(&new));
        tail.bytes.extend(new);

        // Trimming only at twice the size keeps the amortised cost per byte constant.
        if tail.bytes.len() > 2 * TAIL_BYTES {
            let excess = tail.bytes.len() - TAIL_BYTES;
            tail.bytes.drain(..excess);
            tail.offset += excess as u64;
        }
    }

    /// Adds a line of the worker itself to standard error.
    pub(super) fn note(&self, text: &str) {
        self.append(Stream::Stderr, format!("knhk-mesh: {text}\n").as_bytes());
    }

    /// The seconds in the last line `Retry-After: N` of standard error, up to seven days.
    pub(super) fn retry_after(&self) -> Option<Duration> {
        let tail = self.stderr.borrow();
        String::from_utf8_lossy(&tail.bytes).lines().rev().find_map(|line| {
            let (name, seconds) = line.split_once(':')?;
            let seconds: f64 =
                name.eq_ignore_ascii_case("retry-after").then(|| seconds.trim().parse().ok())??;
            Some(Duration::try_from_secs_f64(seconds).ok()?.min(Duration::from_secs(7 * 86_400)))
        })
    }

    /// Notes that a command begins, so that no earlier output is taken for its error.
    pub(super) fn mark(&self) {
        for tail in [&self.stdout, &self.stderr] {
            let mut tail = tail.borrow_mut();
            tail.mark = tail.offset + tail.bytes.len() as u64;
        }
    }

    /// Whether the last command has written to standard error.
    pub(super) fn has_error_text(&self) -> bool {
        !self.stderr.borrow().last_text().is_empty()
    }

    /// `cause`, and the end of standard error, or of standard output if that is empty.
    pub(super) fn error(&self, cause: &str) -> String {
        let ends = [&self.stderr, &self.stdout].map(|tail| tail.borrow().last_text());
        match ends.iter().find(|end| !end.is_empty()) {
            Some(end) => format!("{cause}: {end}"),
            None => cause.into(),
        }
    }
}

impl Tail {
    /// The next chunk for the node, and the position of its end. It skips what no node would keep.
    fn unsent(&self) -> Option<(Chunk, u64)> {
        let sent = self.sent.saturating_sub(self.offset) as usize;
        let start = sent.max(self.bytes.len().saturating_sub(TAIL_BYTES));
        let bytes = self.bytes[start..].chunks(CHUNK).next()?;
        let offset = self.offset + start as u64;
        Some((Chunk::new(offset, bytes), offset + bytes.len() as u64))
    }

    fn last_text(&self) -> String {
        let bytes = self.bytes[self.mark.saturating_sub(self.offset) as usize..].trim_ascii();
        // Bytes that are not UTF-8 grow, so the text is cut again.
        let text = String::from_utf8_lossy(&bytes[bytes.len().saturating_sub(ERROR_BYTES + 3)..]);
        let end = last_bytes(&text, ERROR_BYTES);
        match end.split_once('\n') {
            Some((_, whole_lines)) if end.len() < text.len() => format!("...\n{whole_lines}"),
            _ => end.into(),
        }
    }
}
