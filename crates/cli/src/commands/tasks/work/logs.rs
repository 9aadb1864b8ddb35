//! The ends of both outputs of an attempt.

use std::cell::RefCell;

use crate::supervisor::Stream;

/// How much of each output a node keeps.
const KEPT: usize = 64 << 10;
/// How much of an output goes into the error of a task.
const ERROR_BYTES: usize = 800;

#[derive(Default)]
pub(super) struct Logs {
    stdout: RefCell<Tail>,
    stderr: RefCell<Tail>,
}

#[derive(Default)]
struct Tail {
    bytes: Vec<u8>,
    /// The position of `bytes` in the stream.
    offset: u64,
}

impl Logs {
    pub(super) fn append(&self, stream: Stream, bytes: &[u8]) {
        let tail = if stream == Stream::Stdout { &self.stdout } else { &self.stderr };
        let mut tail = tail.borrow_mut();
        tail.bytes.extend(bytes);
        // Cutting only at twice the size keeps the cost of a byte constant.
        if tail.bytes.len() > 2 * KEPT {
            let excess = tail.bytes.len() - KEPT;
            tail.bytes.drain(..excess);
            tail.offset += excess as u64;
        }
    }

    /// `cause`, and the end of standard error, or of standard output if that is empty.
    pub(super) fn error(&self, cause: &str) -> String {
        let ends = [&self.stderr, &self.stdout].map(|tail| tail.borrow().last_words());
        match ends.iter().find(|end| !end.is_empty()) {
            Some(end) => format!("{cause}: {end}"),
            None => cause.into(),
        }
    }
}

impl Tail {
    fn last_words(&self) -> String {
        let bytes = self.bytes.trim_ascii();
        // Bytes that are not UTF-8 grow, so the text is cut again.
        let text = String::from_utf8_lossy(&bytes[bytes.len().saturating_sub(ERROR_BYTES + 3)..]);
        let start = text.len().saturating_sub(ERROR_BYTES);
        (start..text.len()).find_map(|at| text.get(at..)).unwrap_or_default().into()
    }
}
