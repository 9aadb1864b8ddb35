//! Starts a simulation in a process of its own, and reads its result.

use std::io::{self, BufRead, BufReader};
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

use knhk_mesh::storage::{CHECK_THREAD, Space};
use knhk_mesh_machine::simulate;
use tempfile::TempDir;

use crate::report::{self, Report};
use crate::rules::{NO_PANIC, on_host};
use crate::{log, random};

/// A run that prints nothing for so many seconds of real time hangs.
const MAX_SILENT_SECONDS: u32 = 300;
/// A run that takes this much virtual time waits for something that will not happen.
const MAX_VIRTUAL_TIME: Duration = Duration::from_secs(1_200);
/// Nodes see the real free space, and refuse work if there is little.
const MIN_FREE_BYTES: u64 = 1 << 30;

/// Runs `scenario` in the current folder, prints its timeline and its report, and ends the process.
pub fn run_here<F>(seed: u64, scenario: fn() -> F) -> !
where
    F: Future<Output = ()> + 'static,
{
    random::set_seed(seed);
    log::install();
    let print_panic = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        // redb panics on some damaged files, which the node expects on this thread.
        if std::thread::current().name() != Some(CHECK_THREAD) {
            if std::env::var_os("RUST_BACKTRACE").is_some() {
                print_panic(panic);
            }
            NO_PANIC.broken(panic);
        }
    }));

    on_host(simulate(seed, move || -> ! {
        let runtime = on_host(tokio::runtime::Builder::new_current_thread().enable_time().build());
        match runtime.block_on(async { tokio::time::timeout(MAX_VIRTUAL_TIME, scenario()).await }) {
            Ok(()) => report::finish(None),
            Err(_) => NO_PANIC.broken("the run does not end"),
        }
    }))
}

/// Counts each second separately, so that a search that was suspended with Ctrl-Z reports no hang.
fn next_line(lines: &mpsc::Receiver<String>) -> Result<String, RecvTimeoutError> {
    for _ in 0..MAX_SILENT_SECONDS {
        match lines.recv_timeout(Duration::from_secs(1)) {
            Err(RecvTimeoutError::Timeout) => {}
            received => return received,
        }
    }
    Err(RecvTimeoutError::Timeout)
}

/// Runs a `command` that calls [`run_here`] in an empty folder, and passes on its timeline.
pub fn run_process(
    command: &mut Command,
    mut on_line: impl FnMut(&str) -> io::Result<()>,
) -> io::Result<Report> {
    let folder = empty_folder()?;
    let mut child =
        command.current_dir(&folder).stdin(Stdio::null()).stdout(Stdio::piped()).spawn()?;
    let output = BufReader::new(child.stdout.take().ok_or(io::ErrorKind::BrokenPipe)?);
    let (sender, lines) = mpsc::channel();
    std::thread::spawn(move || {
        output.lines().map_while(Result::ok).try_for_each(|it| sender.send(it))
    });

    let failed = |detail| Report { failure: Some(NO_PANIC.failure(detail)), ..Report::default() };
    let report = loop {
        match next_line(&lines) {
            Ok(line) if line.starts_with('{') => {
                break serde_json::from_str(&line).map_err(Into::into);
            }
            Ok(line) => {
                if let Err(error) = on_line(&line) {
                    break Err(error);
                }
            }
            Err(RecvTimeoutError::Timeout) => break Ok(failed("the process hangs".to_owned())),
            Err(RecvTimeoutError::Disconnected) => {
                break Ok(failed(format!("the process has ended with {}", child.wait()?)));
            }
        }
    };
    child.kill()?;
    child.wait()?;
    report
}

/// A folder in memory if there is enough of it, because that is faster.
fn empty_folder() -> io::Result<TempDir> {
    let memory = Path::new("/dev/shm");
    if Space::of(memory).is_some_and(|space| space.free_bytes >= MIN_FREE_BYTES) {
        return TempDir::with_prefix_in("knhk-explore-", memory);
    }
    if Space::of(&std::env::temp_dir()).is_some_and(|space| space.free_bytes < MIN_FREE_BYTES) {
        return Err(io::Error::other(
            "TMPDIR has less than 1 GiB free; set it to a folder with more",
        ));
    }
    TempDir::with_prefix("knhk-explore-")
}
