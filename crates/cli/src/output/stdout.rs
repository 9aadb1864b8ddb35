//! Writes results to standard output. It is no error if nobody reads them any more, as with
//! `| head -1`.

use std::fmt::Display;
use std::io::{self, ErrorKind, IsTerminal, Write};
use std::time::Duration;

use super::terminal::safe;
use crate::failure::{Code, Failure};

/// How often [`reader_gone`] checks.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Whether standard output is a terminal.
pub(crate) fn is_terminal() -> bool {
    io::stdout().is_terminal()
}

/// The width of the terminal; `None` if standard output is none.
pub(crate) fn columns() -> Option<usize> {
    if !is_terminal() {
        return None;
    }
    let size = rustix::termios::tcgetwinsize(io::stdout()).ok();
    // Some terminals report no width.
    Some(size.map(|size| size.ws_col.into()).filter(|columns| *columns > 0).unwrap_or(80))
}

/// Writes a result.
pub(crate) fn print(text: &str) -> Result<(), Failure> {
    write(safe(text).as_bytes()).map(drop)
}

/// Whether anybody still reads standard output.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Reader {
    Present,
    /// The command ends without an error, as with `| head -1`.
    Gone,
}

/// Writes a result that may not be UTF-8, and returns whether anybody reads it.
pub(crate) fn write(bytes: &[u8]) -> Result<Reader, Failure> {
    let mut out = io::stdout().lock();
    match out.write_all(bytes).and_then(|()| out.flush()) {
        Ok(()) => Ok(Reader::Present),
        Err(error) if error.kind() == ErrorKind::BrokenPipe => Ok(Reader::Gone),
        Err(error) => {
            Err(Failure::new(Code::Output, &error, "check where standard output is written to"))
        }
    }
}

/// Writes a result and a newline.
pub(crate) fn print_line(line: &dyn Display) -> Result<(), Failure> {
    print(&format!("{line}\n"))
}

/// Completes when nobody reads standard output any more; never on systems without `poll`.
pub(crate) async fn reader_gone() {
    while has_reader() {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

#[cfg(unix)]
pub(super) fn has_reader() -> bool {
    use rustix::event::{PollFd, PollFlags, Timespec, poll};
    let out = io::stdout();
    // macOS reports a closed pipe only if an event is asked for.
    let mut polled = [PollFd::new(&out, PollFlags::OUT)];
    let at_once = Timespec { tv_sec: 0, tv_nsec: 0 };
    let answered = poll(&mut polled, Some(&at_once)).is_ok();
    !answered || !polled[0].revents().intersects(PollFlags::ERR | PollFlags::HUP)
}

#[cfg(not(unix))]
pub(super) fn has_reader() -> bool {
    true
}
