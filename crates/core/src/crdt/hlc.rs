//! The hybrid logical clock of a node (Kulkarni et al., "Logical Physical Clocks", 2014). It
//! follows the wall clock, and orders each write after everything that its author had seen, even if
//! the wall clock goes back. Timestamps of others advance it by a limited amount only.

use crate::frame::header::MAX_CLOCK_SKEW;
use crate::time::{Hlc, WallMs};

/// A hybrid logical clock. The caller passes the wall-clock time.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Clock {
    last: Hlc,
}

impl Clock {
    /// A clock whose timestamps are above `last`.
    #[must_use]
    pub(crate) const fn after(last: Hlc) -> Self {
        Clock { last }
    }

    /// The next timestamp. It is not below `wall`, and above `above` and all earlier ones. In the
    /// year 10889, at the end of its range, the clock stops.
    pub(crate) fn stamp(&mut self, wall: WallMs, above: Hlc) -> Hlc {
        self.last = Hlc::at(wall).max(self.last.next()).max(above.next());
        self.last
    }

    /// Advances the clock to the timestamp of a merged record, but at most to [`MAX_CLOCK_SKEW`]
    /// ahead of `wall`.
    pub(crate) fn observe(&mut self, remote: Hlc, wall: WallMs) {
        let lead = MAX_CLOCK_SKEW.as_millis() as u64;
        let bound = Hlc::at(WallMs(wall.0.saturating_add(lead)));
        self.last = self.last.max(remote.min(bound));
    }

    /// The latest timestamp.
    #[must_use]
    pub(crate) const fn last(&self) -> Hlc {
        self.last
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::collection::vec;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn timestamps_increase_even_if_the_wall_clock_goes_back(
            steps in vec((any::<bool>(), 0u64..1 << 40, 0u64..1 << 56), 1..50),
        ) {
            let mut clock = Clock::default();
            let mut last = Hlc(0);
            for (write, wall, remote) in steps {
                let wall = WallMs(wall);
                let remote = Hlc(remote);
                if !write {
                    clock.observe(remote, wall);
                    continue;
                }
                let stamp = clock.stamp(wall, remote);
                prop_assert!(stamp > last && stamp > remote && stamp >= Hlc::at(wall));
                last = stamp;
            }
        }

        #[test]
        fn a_remote_timestamp_advances_the_clock_by_a_limited_amount(
            wall in 0u64..1 << 40, remote: u64,
        ) {
            let mut clock = Clock::default();
            clock.observe(Hlc(remote), WallMs(wall));
            prop_assert!(clock.last() <= Hlc(remote));
            prop_assert!(clock.last().ahead_of(WallMs(wall)) <= MAX_CLOCK_SKEW);
        }
    }

    #[test]
    fn the_counter_continues_if_the_wall_clock_goes_back() {
        let mut clock = Clock::after(Hlc::at(WallMs(1_000)));
        let stamp = clock.stamp(WallMs(10), Hlc(0));
        assert_eq!(stamp, Hlc::at(WallMs(1_000)).next());
        assert_eq!(clock.stamp(WallMs(2_000), Hlc(0)), Hlc::at(WallMs(2_000)));
    }
}
