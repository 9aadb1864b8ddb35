//! The runtime of quinn on a network in memory, where tokio's clock is usually paused.
//!
//! Without a delay, the smoothed round-trip time decays to a few nanoseconds. The pacer of quinn
//! then rounds its pause to zero, and spins until time passes. A real clock ends that at once, but
//! a paused one advances only when all tasks wait.

use std::io;
use std::net::UdpSocket;
use std::pin::Pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use quinn::{AsyncTimer, AsyncUdpSocket, Runtime, TokioRuntime};

/// After so many readings of one instant, the endpoint's time advances by [`STEP`].
const MAX_READINGS: u32 = 100_000;
/// Enough to refill the pacer, and far below the millisecond that tokio's timers resolve.
const STEP: Duration = Duration::from_micros(1);

/// Like [`TokioRuntime`], but time also passes while the endpoint spins.
#[derive(Debug)]
pub(super) struct PausedClockRuntime {
    /// The last time, and how often it was read.
    last: Mutex<(Instant, u32)>,
}

impl PausedClockRuntime {
    pub(super) fn new() -> Self {
        PausedClockRuntime { last: Mutex::new((TokioRuntime.now(), 0)) }
    }
}

impl Runtime for PausedClockRuntime {
    fn new_timer(&self, deadline: Instant) -> Pin<Box<dyn AsyncTimer>> {
        TokioRuntime.new_timer(deadline)
    }

    fn spawn(&self, future: Pin<Box<dyn Future<Output = ()> + Send>>) {
        TokioRuntime.spawn(future);
    }

    fn wrap_udp_socket(&self, socket: UdpSocket) -> io::Result<Arc<dyn AsyncUdpSocket>> {
        TokioRuntime.wrap_udp_socket(socket)
    }

    fn now(&self) -> Instant {
        let now = TokioRuntime.now();
        let (time, readings) = &mut *self.last.lock();
        if now > *time {
            *time = now;
            *readings = 0;
        } else if *readings == MAX_READINGS {
            *time += STEP;
            *readings = 0;
        }

        *readings += 1;
        *time
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn time_passes_for_a_caller_that_spins_and_then_follows_the_clock_again() {
        let runtime = PausedClockRuntime::new();
        let start = TokioRuntime.now();
        for _ in 0..MAX_READINGS {
            assert_eq!(runtime.now(), start);
        }
        assert_eq!([runtime.now(), runtime.now()], [start + STEP; 2]);

        tokio::time::sleep(Duration::from_millis(1)).await;
        assert_eq!(runtime.now(), TokioRuntime.now());
    }
}
