//! Separates the offset of a peer's clock from the time that its digests wait in queues (ADR 0148).
//!
//! Delay only makes a clock look late. So a sample above the estimate counts at once, and one below
//! it only if delay cannot explain it.

use core::time::Duration;

use crate::time::{Now, Time, WallMs};

/// A jump of a wall clock, in ms, above which the clock was set.
pub(super) const JUMP_THRESHOLD_MS: u64 = 500;
/// A lower offset has to be measured twice, at least this far apart.
const CONFIRM_AFTER: Duration = Duration::from_secs(1);
/// Two samples that differ by at most so many milliseconds show the same offset.
const JITTER_MS: u64 = 250;

/// The wall clock minus the monotonic one, in milliseconds. It changes when the clock is set.
pub(super) fn epoch(now: Now) -> i64 {
    now.wall.0.wrapping_sub(now.mono.0 / 1_000_000).cast_signed()
}

/// The estimated offset of one peer's clock.
#[derive(Clone, Copy, Debug, Default)]
pub struct ClockFilter {
    ahead_ms: i64,
    /// The time in the last digest.
    last: Option<WallMs>,
    /// This node's [`epoch`] at the last digest.
    epoch: i64,
    /// A lower offset that is not confirmed yet, and when it was measured.
    lower: Option<(i64, Time)>,
}

impl ClockFilter {
    /// Takes the time `theirs` from a digest, and returns how many milliseconds the peer's clock is
    /// ahead. `delay` is this node's lag plus the round-trip time of the link.
    pub fn update(&mut self, theirs: WallMs, delay: Duration, now: Now) -> i64 {
        if epoch(now).abs_diff(self.epoch) > JUMP_THRESHOLD_MS {
            *self = ClockFilter::default();
        }
        self.epoch = epoch(now);
        let last = self.last.replace(theirs);
        let sample = theirs.0.wrapping_sub(now.wall.0).cast_signed();

        // Doubled, because a smoothed round-trip time follows a growing queue late.
        let max_delay_ms = u64::try_from(2 * delay.as_millis()).unwrap_or(u64::MAX);
        if sample.saturating_add_unsigned(max_delay_ms) >= self.ahead_ms {
            self.ahead_ms = self.ahead_ms.max(sample);
            self.lower = None;
            return self.ahead_ms;
        }

        // No queue makes the times in successive digests go back.
        let is_new_clock =
            last.is_none_or(|last| last.0.saturating_sub(theirs.0) > JUMP_THRESHOLD_MS);
        if is_new_clock || self.confirm_lower(sample, now.mono) {
            self.ahead_ms = sample;
            self.lower = None;
        }
        self.ahead_ms
    }

    /// Whether the offset has stayed at `sample`. The delay of a stalled sender varies instead.
    fn confirm_lower(&mut self, sample: i64, now: Time) -> bool {
        if let Some((lower, since)) = self.lower
            && lower.abs_diff(sample) <= JITTER_MS
        {
            return now.since(since) >= CONFIRM_AFTER;
        }
        self.lower = Some((sample, now));
        false
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The estimate after a digest that shows the second `theirs` is read in the second `own`.
    fn read(filter: &mut ClockFilter, theirs: u64, own: u64, delay: u64) -> i64 {
        let now = Now { mono: Time::from_ms(own * 1_000), wall: WallMs(own * 1_000) };
        filter.update(WallMs(theirs * 1_000), Duration::from_secs(delay), now)
    }

    #[test]
    fn a_measured_delay_is_no_offset_however_long_it_lasts() {
        let filter = &mut ClockFilter::default();
        for own in 100..700 {
            assert_eq!(read(filter, own - 20, own, 15), 0);
        }
    }

    #[test]
    fn a_queue_that_grows_unmeasured_is_no_offset() {
        let filter = &mut ClockFilter::default();
        for theirs in 0..300 {
            assert_eq!(read(filter, theirs, 2 * theirs, 0), 0);
        }
    }

    #[test]
    fn a_clock_that_is_wrong_or_set_is_found_at_once_despite_delay() {
        let filter = &mut ClockFilter::default();
        assert_eq!(read(filter, 400, 1_000, 10), -600_000);
        assert_eq!(read(filter, 1_001, 1_001, 10), 0);
        assert_eq!(read(filter, 942, 1_002, 10), -60_000);

        let set_here = Now { mono: Time::from_ms(1_003_000), wall: WallMs(2_000_000) };
        assert_eq!(filter.update(WallMs(943_000), Duration::ZERO, set_here), -1_057_000);
    }

    #[test]
    fn a_step_back_between_rare_digests_is_found_with_the_second_one() {
        let filter = &mut ClockFilter::default();
        assert_eq!(read(filter, 100, 100, 0), 0);
        assert_eq!(read(filter, 120, 130, 0), 0);
        assert_eq!(read(filter, 121, 131, 0), -10_000);
    }
}
