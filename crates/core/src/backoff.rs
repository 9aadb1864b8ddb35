//! Exponential backoff: the delay before a retry doubles with each failure, up to a maximum.

use core::time::Duration;

use crate::rng::Rng;

/// The number of steps into which the range of the jitter is divided.
const JITTER_STEPS: u32 = 1 << 16;

/// The delays between the retries of one operation. The caller does the waiting.
///
/// ```
/// use knhk_mesh_core::backoff::Backoff;
/// use std::time::Duration;
///
/// let mut backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(5));
/// assert_eq!([(); 4].map(|()| backoff.next_delay().as_secs()), [1, 2, 4, 5]);
/// ```
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Backoff {
    first: Duration,
    max: Duration,
    failures: u32,
}

impl Backoff {
    /// A backoff whose delay starts at `first` and doubles up to `max`.
    #[must_use]
    pub const fn new(first: Duration, max: Duration) -> Self {
        Backoff { first, max, failures: 0 }
    }

    /// The delay after this many failures in a row, for callers that count failures themselves. It
    /// is zero if there was none.
    #[must_use]
    pub fn delay_after(&self, failures: u32) -> Duration {
        let Some(doublings) = failures.checked_sub(1) else { return Duration::ZERO };
        self.first.saturating_mul(2_u32.saturating_pow(doublings)).min(self.max)
    }

    /// Counts a failure, and returns the delay before the next try.
    pub fn next_delay(&mut self) -> Duration {
        self.failures = self.failures.saturating_add(1);
        self.delay_after(self.failures)
    }

    /// [`Backoff::next_delay`] with a jitter of ±25 %, so that callers that failed together do not
    /// retry together. The jitter may take the delay above the maximum.
    pub fn next_delay_with_jitter(&mut self, rng: &mut Rng) -> Duration {
        let jitter = f64::from(rng.below(JITTER_STEPS + 1)) / f64::from(JITTER_STEPS);
        let seconds = self.next_delay().as_secs_f64() * (0.75 + 0.5 * jitter);
        Duration::try_from_secs_f64(seconds).unwrap_or(Duration::MAX)
    }

    /// The number of failures since the last reset.
    #[must_use]
    pub const fn failures(&self) -> u32 {
        self.failures
    }

    /// Starts again at the first delay. Call it after a success.
    pub const fn reset(&mut self) {
        self.failures = 0;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BACKOFF: Backoff = Backoff::new(Duration::from_millis(200), Duration::from_secs(1));

    #[test]
    fn the_delay_doubles_up_to_the_maximum_and_starts_again_after_a_reset() {
        let mut backoff = BACKOFF;
        let delays = [(); 5].map(|()| backoff.next_delay().as_millis());
        assert_eq!((delays, backoff.failures()), ([200, 400, 800, 1_000, 1_000], 5));
        backoff.reset();
        assert_eq!(backoff.failures(), 0);
        assert_eq!(backoff.next_delay(), Duration::from_millis(200));
    }

    #[test]
    fn no_number_of_failures_overflows() {
        assert_eq!(BACKOFF.delay_after(0), Duration::ZERO);
        for failures in [32, 33, 64, u32::MAX] {
            assert_eq!(BACKOFF.delay_after(failures), Duration::from_secs(1));
        }
        let mut longest = Backoff::new(Duration::MAX, Duration::MAX);
        let mut rng = Rng::new(1);
        assert!((0..20).all(|_| longest.next_delay_with_jitter(&mut rng) > Duration::MAX / 2));
    }

    #[test]
    fn the_jitter_spreads_over_a_quarter_to_each_side() {
        let (mut backoff, mut rng) = (BACKOFF, Rng::new(1));
        let mut delays: Vec<u128> =
            (0..1_000).map(|_| backoff.next_delay_with_jitter(&mut rng).as_millis()).collect();
        let mut at_maximum = delays.split_off(3);
        at_maximum.sort_unstable();
        assert!((150..=250).contains(&delays[0]));
        assert!((750..780).contains(&at_maximum[0]));
        assert!((1_220..=1_250).contains(&at_maximum[996]));
    }
}
