//! The round-trip times that were measured for one peer.

use core::time::Duration;
use std::collections::VecDeque;

/// The number of samples that are kept.
const WINDOW: usize = 128;
/// The number of samples that [`RoundTrips::distance`] needs. The first ones are often too high,
/// because both ends are busy with the new link.
const MIN_SAMPLES: usize = 3;
/// The number of samples that [`RoundTrips::distance`] looks at.
const RECENT: usize = 6;

/// The round-trip times of a peer, in microseconds.
#[derive(Clone, Debug, Default)]
pub(crate) struct RoundTrips {
    /// Zero if nothing was measured.
    pub(super) smoothed: u32,
    count: u32,
    /// The last samples of the current link, newest first.
    samples: VecDeque<u32>,
}

/// Statistics of the last 128 round-trip times of a link.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct RttStats {
    /// The last sample.
    pub current: Duration,
    /// The smallest sample.
    pub min: Duration,
    /// The greatest sample.
    pub max: Duration,
    /// The arithmetic mean.
    pub average: Duration,
    /// The 99th percentile.
    pub p99: Duration,
    /// The number of samples since the link came up.
    pub count: u32,
}

impl RoundTrips {
    pub(super) fn add(&mut self, rtt: Duration) {
        let sample = u32::try_from(rtt.as_micros()).unwrap_or(u32::MAX).max(1);
        self.smoothed = match self.smoothed {
            0 => sample,
            old if sample < old => sample + (old - sample) / 2,
            old => old + (sample - old) / 8,
        };
        self.count = self.count.saturating_add(1);
        self.samples.truncate(WINDOW - 1);
        self.samples.push_front(sample);
    }

    pub(super) fn drop_samples(&mut self) {
        *self = RoundTrips { smoothed: self.smoothed, ..RoundTrips::default() };
    }

    pub(super) fn latency(&self) -> Option<Duration> {
        (self.smoothed > 0).then(|| micros(self.smoothed))
    }

    /// The minimum of the last six samples; `None` with fewer than three. Unlike the smoothed time,
    /// it ignores brief queueing completely, and follows a new route in one step.
    #[must_use]
    pub(crate) fn distance(&self) -> Option<Duration> {
        let least = self.samples.iter().take(RECENT).min()?;
        (self.samples.len() >= MIN_SAMPLES).then(|| micros(*least))
    }

    /// The statistics; `None` without a sample.
    #[must_use]
    pub(crate) fn stats(&self) -> Option<RttStats> {
        let current = micros(*self.samples.front()?);
        let mut sorted: Vec<Duration> = self.samples.iter().copied().map(micros).collect();
        sorted.sort_unstable();
        let len = sorted.len();
        Some(RttStats {
            current,
            min: sorted[0],
            max: sorted[len - 1],
            average: sorted.iter().sum::<Duration>() / len as u32,
            p99: sorted[(99 * len).div_ceil(100) - 1],
            count: self.count,
        })
    }
}

fn micros(sample: u32) -> Duration {
    Duration::from_micros(sample.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn statistics_cover_the_last_samples_of_the_link() {
        let mut trips = RoundTrips::default();
        (1..=200).rev().for_each(|n| trips.add(micros(2 * n)));
        let RttStats { current, min, max, average, p99, count } = trips.stats().unwrap();
        assert_eq!([current, min, max, average, p99], [2, 2, 256, 129, 254].map(micros));
        assert_eq!(count, 200);
        trips.drop_samples();
        assert!(trips.stats().is_none() && trips.latency().is_some());
    }
}
