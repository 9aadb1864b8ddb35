//! Times. The core reads no clock; the caller passes the current time ([`Now`]) with each call.

use core::fmt;
use core::ops::{Add, Sub};
use core::time::Duration;

/// A monotonic time in nanoseconds since an arbitrary moment.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub struct Time(pub u64);

impl Time {
    /// The start of the clock.
    pub const ZERO: Time = Time(0);
    /// A time that never comes.
    pub(crate) const NEVER: Time = Time(u64::MAX);

    /// `ms` milliseconds after the start.
    #[must_use]
    pub const fn from_ms(ms: u64) -> Self {
        Time(ms.saturating_mul(1_000_000))
    }

    /// The time since `earlier`; zero if `earlier` is later.
    #[must_use]
    pub const fn since(self, earlier: Time) -> Duration {
        Duration::from_nanos(self.0.saturating_sub(earlier.0))
    }
}

impl Add<Duration> for Time {
    type Output = Time;
    fn add(self, by: Duration) -> Time {
        Time(self.0.saturating_add(u64::try_from(by.as_nanos()).unwrap_or(u64::MAX)))
    }
}

impl Sub<Duration> for Time {
    type Output = Time;
    fn sub(self, by: Duration) -> Time {
        Time(self.0.saturating_sub(u64::try_from(by.as_nanos()).unwrap_or(u64::MAX)))
    }
}

/// The time of a wall clock in milliseconds since 1970.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub struct WallMs(pub u64);

impl WallMs {
    /// The time that is `span` earlier, or zero.
    pub(crate) const fn before(self, span: Duration) -> WallMs {
        WallMs(self.0.saturating_sub(span.as_millis() as u64))
    }
}

/// The current time.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Now {
    /// The monotonic time, for timers.
    pub mono: Time,
    /// The wall-clock time, for timestamps.
    pub wall: WallMs,
}

/// A timestamp of a hybrid logical clock: 48 bits of milliseconds since 1970 and a counter of 16
/// bits (Kulkarni et al., "Logical Physical Clocks", 2014).
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Hlc(pub u64);

impl Hlc {
    /// The first timestamp of the millisecond `wall`.
    #[must_use]
    pub const fn at(wall: WallMs) -> Self {
        Hlc(wall.0 << 16)
    }

    /// The milliseconds since 1970.
    #[must_use]
    pub const fn wall(self) -> WallMs {
        WallMs(self.0 >> 16)
    }

    /// The next timestamp.
    #[must_use]
    pub const fn next(self) -> Self {
        Hlc(self.0.saturating_add(1))
    }

    /// How far this timestamp is ahead of `wall`; zero if it is not.
    #[must_use]
    pub(crate) const fn ahead_of(self, wall: WallMs) -> Duration {
        Duration::from_millis((self.0 >> 16).saturating_sub(wall.0))
    }
}

impl fmt::Debug for Hlc {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.0 >> 16, self.0 & 0xffff)
    }
}

/// The CPU time of this thread, which other threads hardly influence.
#[cfg(test)]
pub(crate) fn cpu_time() -> Duration {
    let time = rustix::time::clock_gettime(rustix::time::ClockId::ThreadCPUTime);
    Duration::new(time.tv_sec as u64, time.tv_nsec as u32)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timestamps_are_ordered_by_time_then_counter() {
        let early = Hlc::at(WallMs(1_000));
        assert!(early < early.next());
        assert!(early.next() < Hlc::at(WallMs(1_001)));
        assert_eq!(early.next().wall(), WallMs(1_000));
        assert_eq!(early.ahead_of(WallMs(400)), Duration::from_millis(600));
        assert_eq!(early.ahead_of(WallMs(4_000)), Duration::ZERO);
    }

    #[test]
    fn time_saturates() {
        assert_eq!(Time(u64::MAX) + Duration::from_secs(1), Time(u64::MAX));
        assert_eq!(Time(5) - Duration::from_secs(1), Time::ZERO);
        assert_eq!(Time(5).since(Time(9)), Duration::ZERO);
    }
}
