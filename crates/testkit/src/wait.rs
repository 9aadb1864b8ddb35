//! Waits with a time limit. A wait that fails panics with the line of the test that began it.

use std::panic::Location;

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use tokio::task::JoinSet;

use crate::watchdog::keep_alive;

/// The usual limit in real time. It is generous, because the machine may be busy.
pub const TIMEOUT: Duration = Duration::from_secs(30);

/// The limit for detecting failures and partitions. On a busy machine, timers fire late, and nodes
/// then restart their detection.
pub const DETECTION_TIMEOUT: Duration = Duration::from_secs(120);

/// The usual limit on tokio's clock, which may be paused.
pub const MINUTE: Duration = Duration::from_secs(60);

/// The limit in real time for a child process or a future to end. It is longer than the timeouts
/// that tests pass to commands.
pub(crate) const END_TIMEOUT: Duration = Duration::from_secs(180);

const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Polls `done` until it returns a value, for at most [`TIMEOUT`].
#[track_caller]
pub fn until<T>(what: &str, done: impl FnMut() -> Option<T>) -> T {
    until_within(TIMEOUT, what, done)
}

/// Polls `done` until it returns a value, for at most `limit`.
#[track_caller]
pub fn until_within<T>(limit: Duration, what: &str, mut done: impl FnMut() -> Option<T>) -> T {
    let began = Instant::now();
    loop {
        if let Some(value) = done() {
            return value;
        }
        back_off(began.elapsed(), limit, what);
    }
}

/// Most polls start a process, so a long wait polls less often and leaves the CPU to the nodes.
#[track_caller]
fn back_off(waited: Duration, limit: Duration, what: &str) {
    assert!(waited < limit, "timed out after {limit:?} waiting for: {what}");
    keep_alive();
    std::thread::sleep((waited / 2).clamp(2 * POLL_INTERVAL, 25 * POLL_INTERVAL));
}

/// Polls `condition` until it holds, with pauses that add up to a [`MINUTE`] on tokio's clock.
#[track_caller]
pub fn eventually<F: Future<Output = bool>>(condition: impl Fn() -> F) -> impl Future<Output = ()> {
    let caller = Location::caller();
    async move {
        let mut paused = Duration::ZERO;
        while !condition().await {
            paused += POLL_INTERVAL;
            pause(paused, MINUTE, caller, "the condition is false").await;
        }
    }
}

/// Polls `attempt` until it succeeds, for at most `limit` on tokio's clock. Its error describes
/// what it found instead, for the message of the failure.
#[track_caller]
pub fn within<T>(
    limit: Duration,
    mut attempt: impl AsyncFnMut() -> Result<T, String>,
) -> impl Future<Output = T> {
    let caller = Location::caller();
    async move {
        let began = tokio::time::Instant::now();
        loop {
            match attempt().await {
                Ok(value) => return value,
                Err(found) => pause(began.elapsed(), limit, caller, &found).await,
            }
        }
    }
}

async fn pause(waited: Duration, limit: Duration, caller: &Location<'_>, found: &str) {
    assert!(waited < limit, "the wait at {caller} timed out after {limit:?}: {found}");
    keep_alive();
    tokio::time::sleep(POLL_INTERVAL).await;
}

/// A time limit for any future: `inbox.next().in_time().await`.
pub trait InTime: Future + Sized {
    /// Panics if the future is not ready within three minutes. These are real minutes, because a
    /// paused clock runs ahead while a node waits for its disk.
    #[track_caller]
    fn in_time(self) -> impl Future<Output = Self::Output> {
        let caller = Location::caller();
        async move {
            tokio::select! {
                biased;
                output = self => output,
                () = real_timeout() => panic!("the wait at {caller} timed out"),
            }
        }
    }
}

/// Ends after [`END_TIMEOUT`] in real time. It counts in a task of its own, because waking the
/// caller would hide a lost wake-up of what the caller awaits.
async fn real_timeout() {
    let began = Instant::now();
    let mut task = JoinSet::new();
    task.spawn(async move {
        while began.elapsed() < END_TIMEOUT {
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
    });
    task.join_next().await;
}

impl<F: Future> InTime for F {}

/// Sets a flag when it is dropped, also by a panic. Threads that run until the flag is set then
/// end, so that a failing test does not wait for them for ever.
pub struct StopOnDrop<'a>(pub &'a AtomicBool);

impl Drop for StopOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}
