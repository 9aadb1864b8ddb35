//! This process: its tokio runtime, signals, CPU time, memory and limits, and the host name.

use std::pin::Pin;
use std::time::Duration;

use futures_util::FutureExt;
use knhk_mesh::config::is_name;
use tokio::runtime::{Builder, Handle};
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::oneshot;

use crate::failure::{Failure, Local};

/// A future behind a pointer. Generic code that takes one, such as tokio's schedulers, is compiled
/// once for each output type and not for each future, which saves build time and binary size.
pub(crate) type BoxFuture<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;
/// A [`BoxFuture`] that stays on its thread.
pub(crate) type LocalBoxFuture<'a, T> = Pin<Box<dyn Future<Output = T> + 'a>>;

/// Erases the type of `future`; see [`BoxFuture`].
pub(crate) fn boxed<'a, T>(future: impl Future<Output = T> + Send + 'a) -> BoxFuture<'a, T> {
    Box::pin(future)
}

/// Like [`tokio::spawn`], but with one task type for all callers; see [`BoxFuture`]. The result is
/// an error if the task has panicked.
pub(crate) fn spawn<T: Send + 'static>(
    future: impl Future<Output = T> + Send + 'static,
) -> oneshot::Receiver<T> {
    let (sender, result) = oneshot::channel();
    tokio::spawn(boxed(async move { drop(sender.send(future.await)) }));
    result
}

/// The same for [`tokio::task::spawn_blocking`].
pub(crate) fn spawn_blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> oneshot::Receiver<T> {
    let (sender, result) = oneshot::channel();
    let task: Box<dyn FnOnce() + Send> = Box::new(move || drop(sender.send(work())));
    tokio::task::spawn_blocking(task);
    result
}

/// Runs `work` on all cores.
pub(crate) fn block_on<T>(work: impl Future<Output = Result<T, Failure>>) -> Result<T, Failure> {
    run(Builder::new_multi_thread(), Box::pin(work), "raise the limit of threads (ulimit -u)")
}

/// The idle timeout of a node's blocking threads, each of which keeps its own heap (ADR 0112).
/// They get work round-robin, so with tokio's default of 10 s the pool never shrinks under load.
const THREAD_KEEP_ALIVE: Duration = Duration::from_millis(50);

/// Runs a node, with one worker thread for every four cores unless `TOKIO_WORKER_THREADS` is set.
/// One task owns the node, and waking a second thread takes longer than most requests (ADR 0071).
pub(crate) fn block_on_node_runtime<T>(
    work: impl Future<Output = Result<T, Failure>>,
) -> Result<T, Failure> {
    let mut builder = Builder::new_multi_thread();
    builder.thread_keep_alive(THREAD_KEEP_ALIVE);
    if std::env::var_os("TOKIO_WORKER_THREADS").is_none() {
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        if cores <= 4 {
            // `work` stays on this thread, where it may block.
            let worker = WorkerThread::start()?;
            let work: LocalBoxFuture<'_, _> = Box::pin(work);
            return worker.runtime.block_on(work);
        }
        builder.worker_threads(cores.div_ceil(4));
    }
    run(builder, Box::pin(work), "raise the limit of threads (ulimit -u)")
}

/// A runtime with one worker thread, which ends when this is dropped. A single worker needs no work
/// stealing, and tokio's scheduler without it costs less for each wake-up.
pub(crate) struct WorkerThread {
    pub(crate) runtime: Handle,
    _running: oneshot::Sender<()>,
}

impl WorkerThread {
    pub(crate) fn start() -> Result<Self, Failure> {
        let help = "raise the limits of threads and open files (ulimit -u -n)";
        let failed = |error: std::io::Error| Failure::new(Local::Runtime, &error, help);
        let runtime = Builder::new_current_thread()
            .thread_keep_alive(THREAD_KEEP_ALIVE)
            .enable_all()
            .build()
            .map_err(failed)?;
        let handle = runtime.handle().clone();
        let (running, ended) = oneshot::channel::<()>();
        let worker = move || {
            let _ = runtime.block_on(ended);
            runtime.shutdown_background();
        };
        std::thread::Builder::new().name("knhk-mesh-node".into()).spawn(worker).map_err(failed)?;
        Ok(WorkerThread { runtime: handle, _running: running })
    }
}

/// Runs `work` on this thread, which starts faster.
pub(crate) fn block_on_current_thread<T>(
    work: impl Future<Output = Result<T, Failure>>,
) -> Result<T, Failure> {
    run(Builder::new_current_thread(), Box::pin(work), "raise the limit of open files (ulimit -n)")
}

/// Runs `work` on this thread, with a clock that moves only while all tasks wait.
pub(crate) fn block_on_in_virtual_time<T>(
    work: impl Future<Output = Result<T, Failure>>,
) -> Result<T, Failure> {
    let mut builder = Builder::new_current_thread();
    builder.start_paused(true);
    run(builder, Box::pin(work), "raise the limit of open files (ulimit -n)")
}

fn run<T>(
    mut builder: Builder,
    work: LocalBoxFuture<'_, Result<T, Failure>>,
    help: &str,
) -> Result<T, Failure> {
    let runtime =
        builder.enable_all().build().map_err(|e| Failure::new(Local::Runtime, &e, help))?;
    let result = runtime.block_on(work);
    // A thread may still wait for a stalled disk or for a child.
    runtime.shutdown_background();
    result
}

/// Installs a handler for a signal. Its default action is off from then on, for the whole process.
pub(crate) fn listen(kind: SignalKind) -> Result<Signal, Failure> {
    signal(kind).map_err(|error| Failure::new(Local::Signals, &error, "try again"))
}

/// The handlers of SIGINT and SIGTERM, for a command that has to clean up before it ends.
pub(crate) struct StopSignals {
    pub(crate) interrupt: Signal,
    pub(crate) terminate: Signal,
}

impl StopSignals {
    pub(crate) fn listen() -> Result<Self, Failure> {
        let interrupt = listen(SignalKind::interrupt())?;
        Ok(StopSignals { interrupt, terminate: listen(SignalKind::terminate())? })
    }

    /// Waits for either signal, and returns which it was. Cancel safe.
    pub(crate) async fn next(&mut self) -> SignalKind {
        tokio::select! {
            biased;
            _ = self.terminate.recv() => SignalKind::terminate(),
            _ = self.interrupt.recv() => SignalKind::interrupt(),
        }
    }
}

/// The handler of SIGHUP, for a command that has to clean up when its terminal closes.
pub(crate) struct Hangup {
    signal: Option<Signal>,
    has_arrived: bool,
}

impl Hangup {
    /// Installs the handler only if SIGHUP is known not to be ignored. A handler would undo
    /// `nohup`, also for child processes, which inherit an ignored signal but no handler.
    pub(crate) fn listen() -> Result<Self, Failure> {
        let mut signal = None;
        if is_ignored(SignalKind::hangup()) == Some(false) {
            signal = Some(listen(SignalKind::hangup())?);
        }
        Ok(Hangup { signal, has_arrived: false })
    }

    /// Waits until the signal has arrived. Cancel safe.
    pub(crate) async fn wait(&mut self) {
        let Some(signal) = &mut self.signal else { return std::future::pending().await };
        if !self.has_arrived {
            signal.recv().await;
            self.has_arrived = true;
        }
    }

    pub(crate) fn has_arrived(&mut self) -> bool {
        self.wait().now_or_never().is_some()
    }
}

/// Whether this process ignores a signal; `None` without /proc, because `sigaction` is unsafe.
fn is_ignored(kind: SignalKind) -> Option<bool> {
    // Process 1 ignores every signal for which it has no handler.
    if std::process::id() == 1 {
        return Some(true);
    }

    let status = std::fs::read_to_string("/proc/self/status").ok()?;
    let mask = status.lines().find_map(|line| line.strip_prefix("SigIgn:"))?;
    let mask = u64::from_str_radix(mask.trim(), 16).ok()?;
    Some(mask & (1 << (kind.as_raw_value() - 1)) != 0)
}

/// Makes SIGTERM end this process even as PID 1 of a container, which ignores signals that have no
/// handler. This needs its own thread, because the command may block on a read or a write.
pub(crate) fn end_on_sigterm() {
    /// What a shell reports for a process that SIGTERM has ended.
    const TERMINATED: i32 = 128 + 15;
    if std::process::id() == 1 {
        std::thread::spawn(|| {
            block_on_current_thread(async {
                listen(SignalKind::terminate())?.recv().await;
                Ok(())
            })
            .map(|()| std::process::exit(TERMINATED))
        });
    }
}

/// The name of this host without its domain, as the name of a node.
pub(crate) fn host_name() -> String {
    #[cfg(unix)]
    {
        let system = rustix::system::uname();
        node_name(&system.nodename().to_string_lossy())
    }
    #[cfg(not(unix))]
    node_name("")
}

fn node_name(host: &str) -> String {
    let first = host.split('.').next().unwrap_or_default();
    let allowed = |c: &char| c.is_ascii_alphanumeric() || "-_".contains(*c);
    let name: String = first.chars().filter(allowed).take(64).collect();
    if is_name(&name) { name } else { "node".into() }
}

/// CPU time of all threads since the start; `None` if the system does not report it.
pub(crate) fn cpu_time() -> Option<Duration> {
    #[cfg(unix)]
    {
        let time = rustix::time::clock_gettime(rustix::time::ClockId::ProcessCPUTime);
        let s = u64::try_from(time.tv_sec).ok()?;
        let ns = u32::try_from(time.tv_nsec).ok()?;
        Some(Duration::new(s, ns))
    }
    #[cfg(not(unix))]
    None
}

/// Memory in use, in bytes.
pub(crate) fn resident_bytes() -> Option<u64> {
    #[cfg(target_os = "linux")]
    {
        let text = std::fs::read_to_string("/proc/self/statm").ok()?;
        let pages: u64 = text.split_whitespace().nth(1)?.parse().ok()?;
        Some(pages * rustix::param::page_size() as u64)
    }
    #[cfg(not(target_os = "linux"))]
    resident_bytes_from_ps()
}

#[cfg(any(test, not(target_os = "linux")))]
fn resident_bytes_from_ps() -> Option<u64> {
    let mut ps = std::process::Command::new("/bin/ps");
    let output = ps.args(["-o", "rss=", "-p", &std::process::id().to_string()]).output().ok()?;
    Some(String::from_utf8(output.stdout).ok()?.trim().parse::<u64>().ok()? * 1_024)
}

/// The peak resident memory, in bytes; `None` except on Linux.
pub(crate) fn peak_resident_bytes() -> Option<u64> {
    #[cfg(target_os = "linux")]
    {
        let text = std::fs::read_to_string("/proc/self/status").ok()?;
        let line = text.lines().find_map(|line| line.strip_prefix("VmHWM:"))?;
        let kib: u64 = line.trim().strip_suffix("kB")?.trim().parse().ok()?;
        Some(kib * 1_024)
    }
    #[cfg(not(target_os = "linux"))]
    None
}

/// Raises the limit of open files to `needed`. Returns the limit as an error if it remains lower.
pub(crate) fn allow_open_files(needed: u64) -> Result<(), u64> {
    #[cfg(unix)]
    {
        use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
        let limit = getrlimit(Resource::Nofile);
        let Some(current) = limit.current else { return Ok(()) };
        if current >= needed {
            return Ok(());
        }
        let allowed = limit.maximum.map_or(needed, |maximum| maximum.min(needed));
        let now = raise(current, allowed, |files| {
            setrlimit(Resource::Nofile, Rlimit { current: Some(files), ..limit }).is_ok()
        });
        if now < needed { Err(now) } else { Ok(()) }
    }
    #[cfg(not(unix))]
    {
        let _ = needed;
        Ok(())
    }
}

/// Raises a limit as near to `wanted` as `set` accepts, by bisection, and returns it. macOS has a
/// maximum that it does not report as the hard limit.
fn raise(mut current: u64, mut wanted: u64, mut set: impl FnMut(u64) -> bool) -> u64 {
    let mut next = wanted;
    while current < wanted {
        if set(next) {
            current = next;
        } else {
            wanted = next - 1;
        }
        next = current + (wanted - current).div_ceil(2);
    }
    current
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use super::*;

    #[test]
    fn the_name_of_any_host_is_the_name_of_a_node() {
        let hosts =
            ["Adas-MacBook.local", "ada", "j\u{fc}rgen", "localhost.", "-", "", "...", "\n"];
        let names = ["Adas-MacBook", "ada", "jrgen", "localhost", "node", "node", "node", "node"];
        assert_eq!(hosts.map(node_name), names);
        assert!(is_name(&host_name()));
    }

    #[test]
    fn the_system_reports_time_and_memory() {
        assert!(cpu_time().is_some());
        assert!(resident_bytes().is_some_and(|bytes| bytes > 100_000));
        assert!(peak_resident_bytes().is_some_and(|bytes| bytes > 100_000));
        assert_eq!(allow_open_files(16), Ok(()));
        let has_ps = std::path::Path::new("/bin/ps").exists();
        assert_eq!(resident_bytes_from_ps().is_some_and(|bytes| bytes > 100_000), has_ps);
    }

    #[test]
    fn a_limit_is_raised_to_a_maximum_that_the_system_does_not_report() {
        for (maximum, expected) in [(0, 256), (257, 257), (10_240, 10_240), (20_000, 17_400)] {
            let mut limit = 256;
            let raised = raise(limit, 17_400, |files| {
                limit = if files <= maximum { files } else { limit };
                limit == files
            });
            assert_eq!((raised, limit), (expected, expected));
        }
    }
}
