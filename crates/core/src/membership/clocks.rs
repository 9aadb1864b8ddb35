//! Mesh time: this node's wall clock, corrected as far as two thirds of the clocks agree that it is
//! wrong. The clocks are its own and those of its witnesses, which it chose itself.
//!
//! Each digest carries the sender's wall clock. A witness counts one second after it was first
//! heard, and nothing is corrected until two thirds of them count: a node that has just started
//! knows few members, and they may lie. Digests carry the uncorrected clock. Otherwise corrections
//! would compound and drift, because network delay makes every other clock look late.

use core::time::Duration;

use super::clock_filter::{ClockFilter, JUMP_THRESHOLD_MS, epoch};
use crate::identity::PeerIx;
use crate::time::{Now, Time, WallMs};

/// How long a witness has to be known before its clock counts. By then the first peers have sent
/// their directories.
const WARM_UP: Duration = Duration::from_secs(1);

/// The clock of a witness.
#[derive(Clone, Copy, Debug)]
struct Clock {
    peer: PeerIx,
    /// Milliseconds ahead of this node's clock.
    ahead_ms: i64,
    /// When it was heard first.
    since: Time,
    filter: ClockFilter,
}

/// The clocks of the witnesses.
#[derive(Clone, Debug, Default)]
pub(super) struct Clocks {
    /// By peer; at most as many as there are witnesses.
    all: Vec<Clock>,
    offset: i64,
    lead: Duration,
    /// The [`epoch`] at the time when the clocks were heard.
    epoch: i64,
}

impl Clocks {
    /// Records the time `theirs` from a digest of `peer`, which may have waited for `delay`.
    pub(super) fn record_digest(
        &mut self,
        peer: PeerIx,
        theirs: WallMs,
        delay: Duration,
        now: Now,
    ) {
        let mut filter = self.get_mut(peer).map(|clock| clock.filter).unwrap_or_default();
        self.record(peer, filter.update(theirs, delay, now), now);
        if let Some(clock) = self.get_mut(peer) {
            clock.filter = filter;
        }
    }

    /// Lets the next digest of `peer` count at once: it may have restarted with another clock.
    pub(super) fn link_up(&mut self, peer: PeerIx) {
        if let Some(clock) = self.get_mut(peer) {
            clock.filter = ClockFilter::default();
        }
    }

    fn get_mut(&mut self, peer: PeerIx) -> Option<&mut Clock> {
        let at = self.all.binary_search_by_key(&peer, |clock| clock.peer).ok()?;
        self.all.get_mut(at)
    }

    /// Records that the clock of `peer` is `ahead_ms` milliseconds ahead of this node's.
    pub(super) fn record(&mut self, peer: PeerIx, ahead_ms: i64, now: Now) {
        if self.was_set(now) {
            *self = Clocks::default();
        }
        self.epoch = epoch(now);
        match self.all.binary_search_by_key(&peer, |clock| clock.peer) {
            Ok(at) => self.all[at].ahead_ms = ahead_ms,
            Err(at) => {
                let filter = ClockFilter::default();
                self.all.insert(at, Clock { peer, ahead_ms, since: now.mono, filter });
            }
        }
    }

    /// Whether somebody set this node's clock since the others were heard.
    fn was_set(&self, now: Now) -> bool {
        epoch(now).abs_diff(self.epoch) > JUMP_THRESHOLD_MS
    }

    /// Removes peers that are no longer witnesses. If enough of `witnesses` were heard, updates
    /// the offset.
    pub(super) fn update_offset(
        &mut self,
        witnesses: usize,
        now: Time,
        is_witness: impl Fn(PeerIx) -> bool,
    ) {
        self.all.retain(|clock| is_witness(clock.peer));
        let warmed_up = self.all.iter().filter(|clock| now.since(clock.since) >= WARM_UP);
        let mut ahead: Vec<i64> = warmed_up.map(|clock| clock.ahead_ms).chain([0]).collect();
        if 3 * (ahead.len() - 1) < 2 * witnesses {
            return;
        }
        ahead.sort_unstable();
        let third = ahead.len() / 3;
        self.offset = 0i64.clamp(ahead[third], ahead[ahead.len() - 1 - third]);
        self.lead = Duration::from_millis(self.offset.abs_diff(ahead[third]));
    }

    /// How many milliseconds this node's clock is ahead of the median of the witnesses' clocks. If
    /// two of them are in the middle, this node's clock may be anywhere between them.
    pub(super) fn skew(&self, now: Now) -> Option<i64> {
        if self.was_set(now) {
            return None;
        }
        let mut ahead: Vec<i64> = self.all.iter().map(|clock| clock.ahead_ms).collect();
        ahead.sort_unstable();
        let upper = *ahead.get(ahead.len() / 2)?;
        let lower = ahead[(ahead.len() - 1) / 2];
        Some(0i64.clamp(lower, upper).saturating_neg())
    }

    /// How many milliseconds mesh time is ahead of this node's clock.
    pub(super) fn offset(&self, now: Now) -> i64 {
        if self.was_set(now) { 0 } else { self.offset }
    }

    /// How far mesh time is ahead of the slowest third of the clocks. Those nodes may refuse this
    /// node's timestamps as being in the future.
    pub(super) fn lead(&self, now: Now) -> Duration {
        if self.was_set(now) { Duration::ZERO } else { self.lead }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const START: Now = Now { mono: Time::ZERO, wall: WallMs(1_000_000) };

    fn after(span: Duration) -> Now {
        let wall = WallMs(START.wall.0 + span.as_millis() as u64);
        Now { mono: START.mono + span, wall }
    }

    /// The clocks after some of `witnesses` were heard.
    fn of(ahead: &[i64], witnesses: usize) -> Clocks {
        let mut clocks = Clocks::default();
        for (i, &ms) in ahead.iter().enumerate() {
            clocks.record(PeerIx::new(i, 0), ms, START);
        }
        clocks.update_offset(witnesses, Time::ZERO + WARM_UP, |_| true);
        clocks
    }

    fn offset(ahead: &[i64]) -> i64 {
        of(ahead, ahead.len()).offset(START)
    }

    #[test]
    fn a_clock_that_two_thirds_contradict_is_wrong() {
        assert_eq!(offset(&[600_000, 600_002, 599_998]), 599_998);
        assert_eq!(offset(&[-5, 600_000, 3]), 0);
        assert_eq!(offset(&[-600_000, -600_002, -599_998]), -599_998);
    }

    #[test]
    fn less_than_two_thirds_of_liars_cannot_move_it_beyond_the_honest_clocks() {
        for lie in [i64::MAX, i64::MIN, 3_600_000] {
            for liars in 1..=7 {
                let mut ahead = vec![lie; liars];
                ahead.extend([4, -3, 2, 1, -2].iter().cycle().take(11 - liars));
                assert!((-3..=4).contains(&offset(&ahead)), "{liars} say {lie}");
            }
        }
    }

    #[test]
    fn one_peer_against_one_is_no_majority() {
        assert_eq!((offset(&[]), offset(&[600_000]), offset(&[-600_000])), (0, 0, 0));
        assert_eq!(offset(&[600_000, 600_010]), 600_000);
    }

    #[test]
    fn the_first_few_of_many_decide_nothing() {
        let ahead = [3_600_000; 8];
        assert_eq!(of(&ahead[..2], 12).offset(START), 0);
        assert_eq!(of(&ahead[..7], 12).offset(START), 0);
        assert_eq!(of(&ahead, 12).offset(START), 3_600_000);
    }

    #[test]
    fn a_clock_counts_when_it_was_heard_for_a_second() {
        let mut clocks = Clocks::default();
        let later = after(WARM_UP / 2);
        for i in 0..2 {
            clocks.record(PeerIx::new(i, 0), 900, START);
            clocks.record(PeerIx::new(i, 0), 700, later);
        }
        clocks.update_offset(2, later.mono, |_| true);
        assert_eq!(clocks.offset(later), 0);
        clocks.update_offset(2, Time::ZERO + WARM_UP, |_| true);
        assert_eq!(clocks.offset(after(WARM_UP)), 700, "the newest of each counts");
    }

    #[test]
    fn a_peer_that_is_not_a_witness_any_more_does_not_count() {
        let mut clocks = of(&[900, 900, 900], 3);
        let now = Time::ZERO + WARM_UP;
        let first = |peer: PeerIx| peer.index() == 0;
        clocks.update_offset(3, now, first);
        assert_eq!((clocks.offset(START), clocks.all.len()), (900, 1), "too few to change it");
        clocks.update_offset(1, now, first);
        assert_eq!(clocks.offset(START), 0);
    }

    #[test]
    fn the_offset_is_void_when_somebody_sets_the_clock() {
        let clocks = of(&[-600_000, -600_000, -600_000], 3);
        assert_eq!((clocks.offset(START), clocks.skew(START)), (-600_000, Some(600_000)));
        let set = Now { wall: WallMs(START.wall.0 - 600_000), ..START };
        assert_eq!((clocks.offset(set), clocks.skew(set)), (0, None));
    }

    #[test]
    fn a_witness_with_a_wrong_clock_makes_no_other_clock_look_wrong() {
        let skew = |ahead: &[i64]| of(ahead, ahead.len()).skew(START);
        assert_eq!(skew(&[]), None);
        assert_eq!(skew(&[600_000]), Some(-600_000));
        assert_eq!(skew(&[600_000, 2]), Some(-2));
        assert_eq!(skew(&[600_000, -2]), Some(0));
        assert_eq!(skew(&[600_000, 599_990]), Some(-599_990));
        assert_eq!(skew(&[600_000, 1, -1]), Some(-1));
    }

    #[test]
    fn a_node_leads_if_more_than_a_third_may_be_behind_it() {
        let lead = |ahead: &[i64]| of(ahead, ahead.len()).lead(START);
        assert_eq!(lead(&[-600_000]), Duration::from_secs(600));
        assert_eq!(lead(&[600_000]), Duration::ZERO);
        assert_eq!(lead(&[-600_000, 0]), Duration::ZERO);
        assert_eq!(lead(&[-600_000, -600_000]), Duration::ZERO, "mesh time is right");
    }
}
