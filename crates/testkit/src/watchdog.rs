//! The limit for waits that have none of their own, such as a plain `.await`.

use std::io::Write;
use std::sync::mpsc::{RecvTimeoutError, SyncSender, sync_channel};
use std::time::Duration;

/// Longer than every other limit, because those fail only one test and say more.
const LIMIT: Duration = Duration::from_secs(600);

thread_local! {
    /// Each test has a thread of its own, whose end drops this sender and so ends the watchdog.
    static WATCHDOG: SyncSender<()> = start();
}

/// Starts or resets the watchdog of the calling test. The functions that start nodes or wait call
/// this; a test needs it only if it uses none of them.
pub fn keep_alive() {
    // A full channel holds a reset already.
    let _ = WATCHDOG.with(|watchdog| watchdog.try_send(()));
}

fn start() -> SyncSender<()> {
    let test = std::thread::current().name().unwrap_or("a thread of a test").to_owned();
    let (sender, resets) = sync_channel(1);
    std::thread::spawn(move || {
        let mut last = Ok(());
        while last.is_ok() {
            last = resets.recv_timeout(LIMIT);
        }
        if last == Err(RecvTimeoutError::Timeout) {
            // No thread can make another one panic, and libtest would capture `eprintln`.
            let _ = writeln!(std::io::stderr(), "\nerror: {test} has hung for {LIMIT:?}");
            std::process::exit(101);
        }
    });
    sender
}
