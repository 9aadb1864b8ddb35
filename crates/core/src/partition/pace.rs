//! The parameters of partition detection: how many members a node watches, how often it sends
//! heartbeats, and after how much silence a member is unreachable. The number of watched members:
//!
//! ```text
//!   members    fast           thrifty
//!   up to 64   all of them    all of them
//!   more       128 of them    24 of them, or the linked ones
//! ```
//!
//! In a larger mesh, if no write depends on the result, a thrifty node watches only members with
//! which it has a link anyway.

use core::time::Duration;

use super::NEIGHBOURS;
use crate::config::{Detect, Mode, Settings};

/// In a mesh of up to this many members a node watches all of them.
pub const WATCH_ALL_UP_TO: usize = 64;
/// In a mesh with more members, a node saves links where it can.
pub const LARGE_MESH: usize = 128;
/// Witnesses of a fast detector. If a third of the members is silent, less than one sample in
/// 30,000 contains a majority of silent ones (binomial; ADR 0022).
const WITNESSES: usize = 128;
/// Witnesses of a thrifty detector. If a third of the members is silent, one node in 40 is wrong.
const FEW_WITNESSES: usize = 24;
/// The time between two heartbeats of a thrifty detector.
pub(crate) const THRIFTY_INTERVAL: Duration = Duration::from_secs(5);

/// Whether the [`Sampler`](super::Sampler) runs while the members are not all watched.
pub(crate) fn may_sample(settings: &Settings) -> bool {
    settings.mode == Mode::ReadOnly && settings.detect == Detect::Auto
}

/// The number of watched members, and the intervals of heartbeats and checks. Between `interval`
/// and `silence`, each check asks a late peer for an answer, so that a single lost heartbeat causes
/// no false alarm (ADR 0042).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Pace {
    /// How many members are watched.
    pub witnesses: usize,
    /// Whether all members are watched, and not a sample of the same size.
    pub watches_all: bool,
    /// The time between two heartbeats to the same peer.
    pub interval: Duration,
    /// A witness that was not heard for this long is unreachable.
    pub silence: Duration,
    /// The time between two checks.
    pub check: Duration,
}

impl Pace {
    /// The pace in a mesh of `members`, this node included. While it `grows`, the links that a node
    /// has anyway are enough, unless the sampler needs more neighbours.
    #[must_use]
    pub(crate) fn of(settings: &Settings, members: usize, grows: bool) -> Self {
        let others = members.saturating_sub(1).max(1);
        let is_small = members <= WATCH_ALL_UP_TO;
        let is_fast = match settings.detect {
            Detect::Fast => true,
            Detect::Auto => is_small && settings.mode == Mode::ReadOnly,
            Detect::Off | Detect::Thrifty => false,
        };

        let links = settings.wanted_links();
        let limit = if grows && may_sample(settings) {
            links.max(NEIGHBOURS)
        } else if grows {
            links
        } else if is_small {
            others
        } else if is_fast {
            WITNESSES
        } else if settings.mode == Mode::Available {
            links
        } else {
            FEW_WITNESSES.max(links)
        };
        let witnesses = limit.min(others);
        let watches_all = is_small && witnesses == others;

        let interval = if is_fast { Duration::from_millis(500) } else { THRIFTY_INTERVAL };
        let silence = Duration::from_millis(if is_fast { 750 } else { 7_500 });
        let check = Duration::from_millis(if is_fast { 50 } else { 500 });
        Pace { witnesses, watches_all, interval, silence, check }
    }

    /// A peer that was silent for this long is late.
    #[must_use]
    pub(crate) fn late(&self) -> Duration {
        self.interval + self.interval / 10
    }

    /// A link that was silent for this long is ended. A process that stops for 2 s at a time keeps
    /// its links.
    #[must_use]
    pub(crate) fn link_timeout(&self) -> Duration {
        6 * self.silence
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Config;

    fn pace(detect: Detect, mode: Mode, members: usize) -> Pace {
        let settings = Settings::new(Config { detect, mode, ..Config::default() });
        Pace::of(&settings.unwrap(), members, false)
    }

    #[test]
    fn a_cut_is_noticed_within_a_second_or_within_ten_whatever_the_size() {
        for members in [2, 4, 10, 40, 64, 65, 100, 129, 2_000, 1_000_000] {
            for (detect, limit) in [(Detect::Fast, 900), (Detect::Thrifty, 10_000)] {
                let pace = pace(detect, Mode::ReadOnly, members);
                // One check starts a roll call, and two have to find too few.
                let noticed = pace.silence + 3 * pace.check;
                assert!(noticed <= Duration::from_millis(limit), "{members}: {noticed:?}");
                let asked = (pace.silence - pace.late()).as_millis() / pace.check.as_millis();
                assert!(asked >= 4, "{members}: a few losses are no silence");
                assert!(pace.witnesses < members && pace.witnesses <= WITNESSES);
            }
        }
    }

    #[test]
    fn detection_is_fast_by_default_only_where_a_small_mesh_refuses_writes() {
        use Mode::{Available, ReadOnly};
        let auto = |mode, members| pace(Detect::Auto, mode, members);
        assert_eq!(auto(ReadOnly, 64), pace(Detect::Fast, ReadOnly, 64));
        assert_eq!(auto(ReadOnly, 65), pace(Detect::Thrifty, ReadOnly, 65));
        assert_eq!(auto(Available, 3), pace(Detect::Thrifty, Available, 3));
        assert_eq!(auto(Available, 64).witnesses, 63, "all of a small mesh");
        assert_eq!(auto(Available, 65).witnesses, 12, "those with a link");
    }
}
