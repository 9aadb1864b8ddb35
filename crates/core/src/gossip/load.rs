//! Measures how many frames a scope carries, and from how many authors. From that follows the
//! interval at which this node sends its own frames (ADR 0117).
//!
//! A frame counts as the frames that its records would have taken without batching. Otherwise
//! batching would lower the rate that turns it on.

use core::time::Duration;
use std::collections::BTreeSet;

use crate::frame::Verified;
use crate::identity::NodeId;
use crate::time::Time;

/// From this many frames a second on, the roots of two nodes are rarely equal.
const ACTIVE_RATE: u32 = 50;
/// With [`MANY_AUTHORS`], batching keeps a scope at about this many frames a second.
const TARGET_RATE: u32 = 100;
const MANY_AUTHORS: u32 = 8;
/// The longest batch interval, unless the rate limit or overload needs more.
pub(crate) const MAX_INTERVAL: Duration = Duration::from_millis(500);
/// The same in a mesh of one region, where a write has to be everywhere in 100 ms.
const MAX_INTERVAL_IN_ONE_REGION: Duration = Duration::from_millis(50);
/// The longest batch interval of a node that lacks CPU.
const MAX_OVERLOADED_INTERVAL: Duration = Duration::from_secs(1);
/// The part of a link's rate limit that the frames of one scope may take, in percent.
const LINK_SHARE: u32 = 40;
/// The longest batch interval for the rate limit, which is enough for 4,000 authors at the default
/// limit. With more, forwarding nodes drop frames, and repair brings their records.
const MAX_LIMITED_INTERVAL: Duration = Duration::from_secs(10);
/// An author that does not batch sends at most one small frame in so many milliseconds.
const UNBATCHED_MS: u64 = 2;
/// Frames are counted in windows of this length, or of two batch intervals.
const WINDOW: Duration = Duration::from_secs(1);
/// A younger window counts as this old, so that a few frames at once are no load.
const MIN_AGE: Duration = Duration::from_millis(250);
/// The authors of so many frames of a window are not recorded, so a quiet scope allocates nothing.
const UNRECORDED_FRAMES: u32 = 8;
const MAX_AUTHORS: usize = 16_384;

/// The recent frames of one scope, with those on topics.
#[derive(Debug, Default)]
pub(crate) struct ScopeLoad {
    start: Time,
    end: Time,
    frames: u32,
    /// The frames a second in the previous window.
    previous_rate: u32,
    authors: Option<Box<Authors>>,
}

/// The authors whose frames came without repair, by the prefixes of their ids.
#[derive(Debug, Default)]
struct Authors {
    current: BTreeSet<u64>,
    previous: BTreeSet<u64>,
}

/// What limits the frames of a scope.
#[derive(Clone, Copy)]
pub(crate) struct Forwarding {
    /// The messages a second of one link; `None` if each link carries only the frames of its ends.
    pub(crate) rate_limit: Option<u32>,
    /// Whether the mesh has one region, and no hierarchy.
    pub(crate) is_one_region: bool,
    /// How often the interval of rounds has doubled, because this node lacks CPU.
    pub(crate) late_doublings: u8,
}

/// The batch interval at which `authors` send about `target` frames a second, if they would send
/// `rate` without batching. It grows from zero at the target to `authors / target` seconds.
fn interval_for(target: u32, rate: u32, authors: u32) -> Duration {
    if rate <= target {
        return Duration::ZERO;
    }

    // A write after a pause leaves at once, which a linear rule would underestimate by up to half.
    let share = f64::from(target) / f64::from(rate);
    (Duration::from_secs(authors.into()) / target).mul_f64(1.0 - share * share)
}

/// The number of frames in which the records of `frame` would have left without batching.
pub(crate) fn unbatched_frames(frame: &Verified) -> u32 {
    let leaves = frame.leaves();
    let Some(first) = leaves.first().and_then(|leaf| frame.record(leaf)) else { return 1 };
    let span_ms = frame.header().fields.hlc_max.wall().0.saturating_sub(first.head.hlc.wall().0);
    (1 + span_ms / UNBATCHED_MS).min(leaves.len() as u64) as u32
}

impl ScopeLoad {
    /// Counts `frames`. Those that repair has brought have no `author`.
    pub(crate) fn count(
        &mut self,
        frames: u32,
        author: Option<&NodeId>,
        forwarding: Forwarding,
        now: Time,
    ) {
        if now >= self.end {
            self.begin_window(forwarding, now);
        }
        self.frames = self.frames.saturating_add(frames);
        let is_recorded = self.frames > UNRECORDED_FRAMES || self.authors.is_some();
        if is_recorded && let Some(author) = author {
            let current = &mut self.authors.get_or_insert_default().current;
            if current.len() < MAX_AUTHORS {
                current.insert(author.prefix());
            }
        }
    }

    fn begin_window(&mut self, forwarding: Forwarding, now: Time) {
        let length = WINDOW.max(2 * self.batch_interval(forwarding, now));
        self.previous_rate = self.rate(now);
        if self.previous_rate <= UNRECORDED_FRAMES {
            self.authors = None;
        }
        if let Some(authors) = &mut self.authors {
            authors.previous = core::mem::take(&mut authors.current);
        }
        self.start = now;
        self.end = now + length;
        self.frames = 0;
    }

    /// The frames a second.
    fn rate(&self, now: Time) -> u32 {
        let length = self.end.since(self.start);
        let age = now.since(self.start).min(length).max(MIN_AGE);
        let current = (u128::from(self.frames) * 1_000 / age.as_millis()) as u32;
        match now {
            _ if now < self.end => current.max(self.previous_rate),
            _ if now < self.end + length => current,
            _ => 0,
        }
    }

    /// Whether updates come so often that different roots say nothing.
    pub(crate) fn is_active(&self, now: Time) -> bool {
        self.rate(now) >= ACTIVE_RATE
    }

    /// Whether a frame of `author` has lately come without repair.
    pub(crate) fn has_heard(&self, author: &NodeId) -> bool {
        let author = author.prefix();
        let has = |it: &Authors| it.current.contains(&author) || it.previous.contains(&author);
        self.authors.as_deref().is_some_and(has)
    }

    /// The shortest time between two frames of one author that are not full.
    pub(crate) fn batch_interval(&self, forwarding: Forwarding, now: Time) -> Duration {
        let Some(authors) = &self.authors else { return Duration::ZERO };
        let authors = authors.current.len().max(authors.previous.len()) as u32;
        let rate = self.rate(now);
        let longest =
            if forwarding.is_one_region { MAX_INTERVAL_IN_ONE_REGION } else { MAX_INTERVAL };

        let mut interval = Duration::ZERO;
        if authors >= MANY_AUTHORS && forwarding.late_doublings == 0 {
            interval = interval_for(TARGET_RATE, rate, authors).min(longest);
        } else if authors >= MANY_AUTHORS {
            // An overloaded node counts fewer frames than are sent, and trades delay for CPU.
            let longest = MAX_OVERLOADED_INTERVAL.min(longest * (1 << forwarding.late_doublings));
            interval = interval_for(ACTIVE_RATE, rate, authors).min(longest);
        }

        if let Some(limit) = forwarding.rate_limit {
            let needed = interval_for((limit * LINK_SHARE).div_ceil(100), rate, authors);
            interval = interval.max(needed.min(MAX_LIMITED_INTERVAL));
        }
        interval
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const UNLIMITED: Forwarding =
        Forwarding { rate_limit: None, is_one_region: false, late_doublings: 0 };

    /// The batch interval in milliseconds after `authors` have sent `rate` frames a second in turn,
    /// and after a pause.
    fn interval_ms(authors: u64, rate: u64, forwarding: Forwarding, pause_ms: u64) -> u128 {
        let mut load = ScopeLoad::default();
        for frame in 0..20 * rate {
            let mut author = NodeId([0; 32]);
            author.0[..8].copy_from_slice(&(frame % authors).to_le_bytes());
            load.count(1, Some(&author), forwarding, Time::from_ms(frame * 1_000 / rate));
        }
        load.batch_interval(forwarding, Time::from_ms(20_000 + pause_ms)).as_millis()
    }

    #[test]
    fn authors_batch_only_if_they_are_many_and_send_many_frames() {
        assert_eq!(interval_ms(3, 1_500, UNLIMITED, 0), 0);
        assert_eq!(interval_ms(500, 100, UNLIMITED, 0), 0);
        assert_eq!(interval_ms(12, 400, UNLIMITED, 0), 112);
        assert_eq!(interval_ms(500, 2_000, UNLIMITED, 0), 500);
        assert_eq!(interval_ms(500, 2_000, UNLIMITED, 2_000), 0);
    }

    #[test]
    fn the_interval_grows_with_the_load_without_a_step() {
        let mut before = 0;
        for rate in (90..500).step_by(5) {
            let interval = interval_ms(20, rate, UNLIMITED, 0);
            assert!((before..before + 20).contains(&interval), "{interval} ms at {rate} a second");
            before = interval;
        }
        assert!(before > 190, "{before} ms");
    }

    #[test]
    fn in_one_region_only_overload_lengthens_the_interval_beyond_50_ms() {
        let intervals = [0, 1, 4].map(|late_doublings| {
            interval_ms(64, 340, Forwarding { is_one_region: true, late_doublings, ..UNLIMITED }, 0)
        });
        assert_eq!(intervals, [50, 100, 800]);
    }

    #[test]
    fn an_overloaded_node_batches_sooner_and_for_longer() {
        let intervals = [0, 1].map(|late_doublings| {
            interval_ms(100, 100, Forwarding { late_doublings, ..UNLIMITED }, 0)
        });
        assert_eq!(intervals, [0, 1_000]);
    }

    #[test]
    fn forwarded_frames_wait_for_as_long_as_the_rate_limit_needs() {
        let limited = |limit| Forwarding { rate_limit: Some(limit), ..UNLIMITED };
        assert_eq!(interval_ms(4, 1_500, limited(1_000), 0), 9);
        assert_eq!(interval_ms(1_000, 2_000, limited(1_000), 0), 2_400);
        assert_eq!(interval_ms(20, 100, limited(100), 0), 420);
    }
}
