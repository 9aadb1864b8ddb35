//! What a failed test prints about its nodes: how each has ended, and the end of its log.
#![allow(clippy::print_stderr, reason = "libtest shows it with the failure of the test")]

use std::cell::RefCell;
use std::path::Path;

use crate::pipe::tail;

thread_local! {
    /// The reports of the nodes that this thread's test has dropped so far.
    static PENDING: RefCell<Vec<String>> = const { RefCell::new(Vec::new()) };
}

/// Notes a process that has ended, for the case that the test fails now or later.
pub(crate) fn add(name: &str, status: &str, output: &str) {
    PENDING.with_borrow_mut(|pending| pending.push(format!("==== {name}: {status}\n{output}")));
    if std::thread::panicking() {
        print_pending();
    }
}

pub(crate) fn print_pending() {
    for report in PENDING.take() {
        eprintln!("{}", report.trim_end());
    }
}

/// Prints the logs of the detached nodes below `folder`. They are no children of the test, so only
/// their logs tell how they have ended.
pub(crate) fn print_logs_in(folder: &Path) {
    for entry in std::fs::read_dir(folder).into_iter().flatten().flatten() {
        let Ok(kind) = entry.file_type() else { continue };
        if kind.is_dir() {
            print_logs_in(&entry.path());
        } else if kind.is_file() && entry.file_name() == "log" {
            let log = std::fs::read(entry.path()).unwrap_or_default();
            eprintln!("==== {}\n{}", entry.path().display(), tail(&log).trim_end());
        }
    }
}
