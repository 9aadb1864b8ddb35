//! The token bucket behind every rate limit, as a generic cell rate algorithm (GCRA, ITU-T I.371).
//!
//! Tokens are measured in time: at 1,000 messages a second, one message costs a millisecond, and a
//! bucket refills by one second each second. So its only state is the time at which it is full
//! again. The caller passes the capacity, which lets senders of different priority share a bucket.

use core::ops::{Add, Sub};
use core::time::Duration;

use crate::time::Time;

/// A token bucket that can go into debt. `T` is the type of the caller's clock.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct TokenBucket<T = Time> {
    full_at: T,
}

impl<T> TokenBucket<T>
where
    T: Copy + Ord + Add<Duration, Output = T> + Sub<Duration, Output = T>,
{
    /// A bucket that is full from `full_at` on.
    #[must_use]
    pub const fn new(full_at: T) -> Self {
        TokenBucket { full_at }
    }

    /// The time at which the bucket is full again.
    #[must_use]
    pub const fn full_at(&self) -> T {
        self.full_at
    }

    /// Whether the bucket is full, and so can be dropped.
    #[must_use]
    pub fn is_full(&self, now: T) -> bool {
        self.full_at <= now
    }

    /// Whether less than `capacity` is used.
    #[must_use]
    pub fn has_tokens(&self, now: T, capacity: Duration) -> bool {
        self.full_at < now + capacity
    }

    /// The first time from `now` on at which at most `capacity` is used.
    #[must_use]
    pub fn ready_at(&self, now: T, capacity: Duration) -> T {
        // In this order, the result is never before the start of the clock.
        self.full_at.max(now + capacity) - capacity
    }

    /// Takes `cost`, even if that leaves a debt.
    pub fn charge(&mut self, now: T, cost: Duration) {
        self.full_at = self.full_at.max(now) + cost;
    }

    /// Takes `cost` if all of it is available, and returns whether it was.
    pub fn try_charge(&mut self, now: T, cost: Duration, capacity: Duration) -> bool {
        let full_at = self.full_at.max(now) + cost;
        let is_available = full_at <= now + capacity;
        if is_available {
            self.full_at = full_at;
        }
        is_available
    }

    /// Gives back `cost` of an earlier charge.
    pub(crate) fn refund(&mut self, now: T, cost: Duration) {
        self.full_at = self.ready_at(now, cost);
    }

    /// Forgives what is used beyond `max`, for callers that charge without waiting.
    pub(crate) fn limit_debt(&mut self, now: T, max: Duration) {
        self.full_at = self.full_at.min(now + max);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const COST: Duration = Duration::from_millis(10);
    const CAPACITY: Duration = Duration::from_millis(100);

    #[test]
    fn a_burst_passes_at_once_and_then_the_rate_holds() {
        let mut bucket = TokenBucket::new(Time::ZERO);
        let mut passes = |ms| bucket.try_charge(Time::from_ms(ms), COST, CAPACITY);
        assert_eq!([0; 50].into_iter().filter(|ms| passes(*ms)).count(), 10);
        assert_eq!((1..=1_000).filter(|ms| passes(*ms)).count(), 100, "refusals cost nothing");
        let after_pause = [60_000; 50].into_iter().filter(|ms| passes(*ms)).count();
        assert_eq!(after_pause, 10, "no more than the capacity");
    }

    #[test]
    fn a_debt_is_paid_off_before_there_are_tokens_again() {
        let (mut bucket, now) = (TokenBucket::new(Time::ZERO), Time::from_ms(5));
        assert_eq!(bucket.ready_at(now, CAPACITY), now);
        bucket.charge(now, 3 * CAPACITY);
        assert_eq!(bucket.ready_at(now, CAPACITY), Time::from_ms(205));
        assert!(!bucket.has_tokens(Time::from_ms(205), CAPACITY));
        assert!(bucket.has_tokens(Time::from_ms(206), CAPACITY));
        assert!(!bucket.is_full(Time::from_ms(304)) && bucket.is_full(Time::from_ms(305)));
    }

    #[test]
    fn a_limit_forgives_only_the_debt_beyond_it() {
        let mut bucket = TokenBucket::new(Time::from_ms(500));
        bucket.limit_debt(Time::ZERO, 10 * CAPACITY);
        assert_eq!(bucket.full_at(), Time::from_ms(500));
        bucket.limit_debt(Time::ZERO, CAPACITY);
        assert_eq!(bucket.full_at(), Time::from_ms(100));
    }
}
