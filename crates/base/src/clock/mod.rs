//! The monotonic clock and the wall clock of a node. The node task reads them once for each input,
//! because the core reads no clock. The monotonic clock is tokio's, which tests can pause. Tests
//! can also set the wall clock.

pub mod duration;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use jiff::Timestamp;
use knhk_mesh_core::time::{Now, Time};
use tokio::time::Instant;

pub use knhk_mesh_core::time::{Hlc, WallMs};

/// A wall clock: that of the operating system, one that is set manually, or one that follows
/// tokio's clock.
#[derive(Clone, Debug, Default)]
pub struct WallClock(Source);

#[derive(Clone, Debug, Default)]
enum Source {
    #[default]
    System,
    Manual(Arc<AtomicU64>),
    Virtual {
        start: WallMs,
        since: Instant,
    },
}

impl WallClock {
    /// The operating system's clock.
    #[must_use]
    pub const fn system() -> Self {
        WallClock(Source::System)
    }

    /// A clock that shows `start` until [`WallClock::set`] moves it. Clones show the same time.
    #[must_use]
    pub fn manual(start: WallMs) -> Self {
        WallClock(Source::Manual(Arc::new(AtomicU64::new(start.0))))
    }

    /// A clock that shows `start` now and follows tokio's clock, also when that is paused.
    #[must_use]
    pub fn virtual_from(start: WallMs) -> Self {
        WallClock(Source::Virtual { start, since: Instant::now() })
    }

    /// Whether it is set manually.
    #[doc(hidden)]
    pub const fn is_manual(&self) -> bool {
        matches!(self.0, Source::Manual(_))
    }

    /// Sets a manual clock. Has no effect on others.
    pub fn set(&self, wall: WallMs) {
        if let Source::Manual(shown) = &self.0 {
            shown.store(wall.0, Ordering::Relaxed);
        }
    }

    /// The time in milliseconds since 1970; 0 if the system's clock shows an earlier time.
    #[must_use]
    pub fn now(&self) -> WallMs {
        let (start, since) = match &self.0 {
            Source::Manual(shown) => return WallMs(shown.load(Ordering::Relaxed)),
            Source::Virtual { start, since } => (start.0, since.elapsed()),
            Source::System => (0, SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default()),
        };
        WallMs(start.saturating_add(u64::try_from(since.as_millis()).unwrap_or(u64::MAX)))
    }
}

/// Formats a time in UTC, to the minute.
pub fn in_utc(time: WallMs) -> String {
    let time = i64::try_from(time.0).ok().and_then(|ms| Timestamp::from_millisecond(ms).ok());
    time.unwrap_or(Timestamp::MAX).strftime("%F %R UTC").to_string()
}

/// Describes a clock offset, such as "2 h ahead of".
pub fn difference(ahead_ms: i64) -> String {
    let span = knhk_mesh_core::error::in_words(Duration::from_millis(ahead_ms.unsigned_abs()));
    format!("{span} {}", if ahead_ms < 0 { "behind" } else { "ahead of" })
}

/// The message for a clock offset from `whom` that is too large for a link.
pub fn far_off(ahead_ms: i64, shows: WallMs, whom: &str) -> String {
    format!(
        "this machine's clock shows {}, at least {} that of {whom}, so they refuse each other. Set \
         it, for example with `timedatectl set-ntp true`",
        in_utc(shows),
        difference(ahead_ms)
    )
}

/// Both clocks of one node.
#[derive(Clone, Debug)]
pub struct Clock {
    start: Instant,
    wall: WallClock,
}

impl Clock {
    /// Starts the monotonic clock at zero.
    pub fn start(wall: WallClock) -> Self {
        Clock { start: Instant::now(), wall }
    }

    /// Reads both clocks.
    #[inline]
    pub fn now(&self) -> Now {
        let mono = Time::ZERO + self.start.elapsed();
        Now { mono, wall: self.wall.now() }
    }

    /// Whether the wall clock is that of the operating system.
    pub const fn is_system(&self) -> bool {
        matches!(self.wall.0, Source::System)
    }

    /// Converts a time of the node for tokio's timers.
    #[inline]
    pub fn instant(&self, time: Time) -> Instant {
        let after = time.since(Time::ZERO);
        // If the time overflows `Instant`, wake after a year; the caller then sets its timer again.
        self.start
            .checked_add(after)
            .unwrap_or_else(|| self.start + Duration::from_secs(31_536_000))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn the_monotonic_clock_follows_paused_time_and_a_manual_clock_does_not() {
        let wall = WallClock::manual(WallMs(5));
        let clock = Clock::start(wall.clone());
        tokio::time::advance(Duration::from_millis(250)).await;
        wall.set(WallMs(90));
        assert_eq!(clock.now(), Now { mono: Time::from_ms(250), wall: WallMs(90) });
        assert_eq!(clock.instant(Time::from_ms(250)), Instant::now());
        assert!(clock.instant(Time(u64::MAX)) > Instant::now());
    }

    #[test]
    fn every_time_has_a_date() {
        assert_eq!(in_utc(WallMs(1_800_000_059_999)), "2027-01-15 08:00 UTC");
        assert!(in_utc(WallMs(u64::MAX)).starts_with("9999-12-3"));
    }

    #[tokio::test(start_paused = true)]
    async fn a_virtual_wall_clock_follows_the_monotonic_one() {
        let wall = WallClock::virtual_from(WallMs(1_000));
        tokio::time::advance(Duration::from_millis(250)).await;
        wall.set(WallMs(7));
        assert_eq!(wall.now(), WallMs(1_250));
    }
}
