//! Writes to a pipe on standard output, and waits until the reader has consumed the bytes. A plain
//! write succeeds while the pipe's buffer has space, even if the reader exits without reading.

use std::io;
use std::time::{Duration, Instant};

use rustix::fs::{FileType, fstat};
use rustix::io::ioctl_fionread;

use super::stdout::{self, Reader};
use crate::failure::Failure;

/// How long to wait for the first read. The reader may be waiting for this process to exit.
const FIRST_READ_TIMEOUT: Duration = Duration::from_secs(3);
/// How long to wait for later reads. The reader may be busy with what it has read.
const LATER_READ_TIMEOUT: Duration = Duration::from_secs(30);
/// How long to spin before sleeping, because tokio's timer has a resolution of 1 ms.
const SPIN: Duration = Duration::from_micros(300);
const MAX_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Standard output with confirmed writes, for data that is deleted once it is printed.
pub(crate) struct ConfirmedStdout {
    waits: bool,
    has_read: bool,
}

impl ConfirmedStdout {
    pub(crate) fn new() -> Self {
        let kind = fstat(io::stdout()).map(|stat| FileType::from_raw_mode(stat.st_mode));
        ConfirmedStdout { waits: kind == Ok(FileType::Fifo), has_read: false }
    }

    /// Writes `bytes`, and returns [`Reader::Gone`] if the reader ends before it takes them all.
    pub(crate) async fn write(&mut self, bytes: &[u8]) -> Result<Reader, Failure> {
        if stdout::write(bytes)? == Reader::Gone {
            return Ok(Reader::Gone);
        }
        let began = Instant::now();
        while self.waits {
            // In this order, because a reader may take the bytes and end at any time.
            let is_open = stdout::has_reader();
            if ioctl_fionread(io::stdout()).unwrap_or(0) == 0 {
                self.has_read = true;
                break;
            }
            if !is_open {
                return Ok(Reader::Gone);
            }
            let waited = began.elapsed();
            self.waits =
                waited < if self.has_read { LATER_READ_TIMEOUT } else { FIRST_READ_TIMEOUT };
            if waited < SPIN {
                std::thread::yield_now();
            } else {
                tokio::time::sleep((waited / 4).min(MAX_POLL_INTERVAL)).await;
            }
        }
        Ok(Reader::Present)
    }
}
