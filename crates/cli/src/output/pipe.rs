//! Writes to a pipe on standard output, and waits until the reader has taken the bytes. A write
//! alone succeeds as long as the pipe has room, also if the reader ends without reading.

use std::io;
use std::time::{Duration, Instant};

use rustix::fs::{FileType, fstat};
use rustix::io::ioctl_fionread;

use super::stdout::{self, Reader};
use crate::failure::Failure;

/// A reader that has read nothing for so long may be waiting for this process to end first.
const FIRST_READ: Duration = Duration::from_secs(3);
/// The same for one that has read before, and may be busy with that.
const LATER_READ: Duration = Duration::from_secs(30);
/// A quick reader is awaited without a timer, whose shortest time is a millisecond.
const SPIN: Duration = Duration::from_micros(300);
const LONGEST_PAUSE: Duration = Duration::from_millis(50);

/// Standard output, for results that exist nowhere else once they are printed.
pub(crate) struct Confirmed {
    waits: bool,
    has_read: bool,
}

impl Confirmed {
    pub(crate) fn new() -> Self {
        let kind = fstat(io::stdout()).map(|it| FileType::from_raw_mode(it.st_mode));
        Confirmed { waits: kind == Ok(FileType::Fifo), has_read: false }
    }

    /// Writes `bytes`, and returns [`Reader::Gone`] if the reader ends before it takes them all.
    pub(crate) async fn write(&mut self, bytes: &[u8]) -> Result<Reader, Failure> {
        if stdout::write(bytes)? == Reader::Gone {
            return Ok(Reader::Gone);
        }
        let began = Instant::now();
        while self.waits {
            // In this order, because a reader may take the bytes and end at any time.
            let is_open = stdout::is_read();
            if ioctl_fionread(io::stdout()).unwrap_or(0) == 0 {
                self.has_read = true;
                break;
            }
            if !is_open {
                return Ok(Reader::Gone);
            }
            let waited = began.elapsed();
            self.waits = waited < if self.has_read { LATER_READ } else { FIRST_READ };
            if waited < SPIN {
                std::thread::yield_now();
            } else {
                tokio::time::sleep((waited / 4).min(LONGEST_PAUSE)).await;
            }
        }
        Ok(Reader::There)
    }
}
