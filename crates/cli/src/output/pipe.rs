//! Writes to a pipe on standard output, and waits until the reader has consumed the bytes. A plain
//! write succeeds while the pipe's buffer has space, even if the reader exits without reading.

use std::io;
use std::time::{Duration, Instant};

use rustix::fs::{FileType, fstat};
use rustix::io::ioctl_fionread;

use super::stdout::{self, Reader};
use crate::failure::Failure;

/// How long to wait for the first read, because the reader may be waiting for this process to exit.
/// One that has read before is busy with that, and gets any time.
const FIRST_READ_TIMEOUT: Duration = Duration::from_secs(10);
/// How long to spin before sleeping, because tokio's timer has a resolution of 1 ms.
const SPIN: Duration = Duration::from_micros(300);
const MAX_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// What has become of the bytes of one write.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Delivery {
    /// The reader has taken them all.
    Taken,
    /// The reader has ended before that.
    ReaderGone,
    /// The reader has not taken them in time, and may never do so.
    TimedOut,
}

/// Standard output with confirmed writes, for data that is deleted once it is taken.
pub(crate) struct ConfirmedStdout {
    is_pipe: bool,
    has_read: bool,
    timeout: Option<Duration>,
}

impl ConfirmedStdout {
    /// With a `timeout`, the reader has that long for each write, but no less than for the first.
    pub(crate) fn new(timeout: Option<Duration>) -> Self {
        ConfirmedStdout { is_pipe: is_pipe(), has_read: false, timeout }
    }

    /// Writes `bytes`, and waits until the reader has taken them.
    pub(crate) async fn write(&mut self, bytes: &[u8]) -> Result<Delivery, Failure> {
        if stdout::write(bytes)? == Reader::Gone {
            return Ok(Delivery::ReaderGone);
        }
        if !self.is_pipe {
            return Ok(Delivery::Taken);
        }

        let default = if self.has_read { Duration::MAX } else { FIRST_READ_TIMEOUT };
        let delivery = until_taken(self.timeout.unwrap_or(default).max(FIRST_READ_TIMEOUT)).await;
        self.has_read |= delivery == Delivery::Taken;
        Ok(delivery)
    }
}

/// Whether the reader takes all that was written so far, within `timeout`. Only a pipe can tell.
pub(crate) async fn is_taken_within(timeout: Duration) -> bool {
    !is_pipe() || until_taken(timeout).await == Delivery::Taken
}

async fn until_taken(timeout: Duration) -> Delivery {
    let began = Instant::now();
    loop {
        // In this order, because a reader may take the bytes and end at any time.
        let is_open = stdout::has_reader();
        if ioctl_fionread(io::stdout()).unwrap_or(0) == 0 {
            return Delivery::Taken;
        }
        if !is_open {
            return Delivery::ReaderGone;
        }

        let waited = began.elapsed();
        if waited >= timeout {
            return Delivery::TimedOut;
        }

        // The system has no event for a pipe that has become empty.
        if waited < SPIN {
            std::thread::yield_now();
        } else {
            tokio::time::sleep((waited / 4).min(MAX_POLL_INTERVAL)).await;
        }
    }
}

fn is_pipe() -> bool {
    fstat(io::stdout()).map(|stat| FileType::from_raw_mode(stat.st_mode)) == Ok(FileType::Fifo)
}
