//! Keeps long transfers within the rate that a peer allows. It would drop what is beyond, and
//! with it the heartbeats that prevent an election.

use std::sync::Mutex;
use std::time::Duration;

use tokio::time::{Instant, sleep_until};

use super::lock;

/// The bytes that count as one message of `rate_limit_per_peer`.
const BYTES_A_MESSAGE: f64 = 4_096.0;
/// So much of the whole rate may be used at once. A peer lets eight seconds be saved up.
const BURST_SECONDS: f64 = 3.0;
/// What is shorter never waits, so that a renewal passes a transfer.
const SHORT: usize = 256;

pub(super) struct Pace {
    bytes_a_second: f64,
    burst: Duration,
    /// When all that was sent is paid for.
    paid_at: Mutex<Instant>,
}

impl Pace {
    /// The pace of a leader's log towards one voter.
    pub(super) fn of_log(rate_limit_per_peer: u32) -> Self {
        Pace::new(rate_limit_per_peer, 0.55)
    }

    /// The pace of a member's requests about tasks, with their answers. These may share a link with
    /// the log.
    pub(super) fn of_requests(rate_limit_per_peer: u32) -> Self {
        Pace::new(rate_limit_per_peer, 0.35)
    }

    fn new(rate_limit_per_peer: u32, share: f64) -> Self {
        Pace {
            bytes_a_second: f64::from(rate_limit_per_peer.max(1)) * BYTES_A_MESSAGE * share,
            burst: Duration::from_secs_f64(BURST_SECONDS / share),
            paid_at: Mutex::new(Instant::now()),
        }
    }

    /// Counts bytes, and returns when all of them are paid for.
    fn count(&self, bytes: usize) -> Instant {
        let mut paid_at = lock(&self.paid_at);
        let price = Duration::from_secs_f64(bytes as f64 / self.bytes_a_second);
        *paid_at = Instant::now().max(*paid_at) + price;
        *paid_at
    }

    /// Waits until so many bytes may be sent.
    pub(super) async fn admit(&self, bytes: usize) {
        // Short requests never wait, so their debt would grow without a limit.
        if bytes <= SHORT && *lock(&self.paid_at) > Instant::now() + self.burst {
            return;
        }
        let allowed = self.count(bytes).checked_sub(self.burst);
        if let Some(at) = allowed.filter(|at| bytes > SHORT && *at > Instant::now()) {
            sleep_until(at).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_long_transfer_stays_within_the_rate_and_a_short_request_passes_it() {
        let (pace, began) = (Pace::of_log(1_000), Instant::now());
        for _ in 0..1_000 {
            pace.admit(64 << 10).await;
        }
        assert_eq!(began.elapsed().as_secs(), 23);
        let before = Instant::now();
        pace.count(64 << 20);
        pace.admit(SHORT).await;
        assert_eq!(Instant::now(), before);
    }
}
