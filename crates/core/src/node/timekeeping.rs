//! How far this node trusts its own clock, which may be wrong by any amount (ADR 0113).
//!
//! ```text
//!   the clock shows less than                 then
//!   a time that another member's has shown    writes are refused
//!   the node's own latest stamp               stamps go on from that one
//!   either, and peers agree with the clock    the stamps in the future are lowered
//! ```
//!
//! A jump forward cannot be told from sleep. So whatever cannot be undone, such as freeing an
//! expired value, goes by the *verified time*: what a peer has confirmed, plus the monotonic time
//! since. The only member of a mesh has nobody to ask, and trusts a clock that has run for an hour
//! without a step.

use core::time::Duration;
use std::collections::BTreeMap;

use super::restamping::Lowering;
use super::{Node, Now, Phase, Replica, Scope};
use crate::error::WriteError;
use crate::frame::header::MAX_AHEAD;
use crate::identity::PeerIx;
use crate::messages::Sink;
use crate::time::{Hlc, Time, WallMs};

/// Two clocks agree if they differ by at most this many milliseconds.
pub(super) const TOLERANCE_MS: u64 = MAX_AHEAD.as_millis() as u64;
/// How long the clock of the only member has to run without a step before it is trusted.
const TRUSTED_AFTER: Duration = Duration::from_secs(3_600);
/// Half of the peers that were heard have to agree with a clock. Up to this many linked peers
/// count as heard at once, so that the first answer alone does not decide.
const AWAITED_PEERS: usize = 4;

/// What a node knows about its own clock.
pub(super) struct Timekeeping {
    /// The latest reading of the clocks, and the node's latest stamp at that time.
    last: (Now, Hlc),
    /// The first reading after the start or the last step, and the latest stamp before it.
    steady_since: (Now, Hlc),
    /// The latest time that both this node's clock and that of another member have shown.
    confirmed: WallMs,
    /// When a peer's clock was last compared with it.
    compared_at: Time,
    /// A time that was reached, and when.
    verified: Now,
    /// In a box, because most clocks never go back.
    gone_back: Option<Box<GoneBack>>,
}

/// What a node knows about a clock that has gone back.
#[derive(Default)]
struct GoneBack {
    /// The last step, unless it went forward.
    step_back: Option<StepBack>,
    /// Whether each peer agrees with a clock that has gone back.
    votes: BTreeMap<PeerIx, bool>,
    /// The number of merged records at the last lowering, if some records have to wait for others.
    blocked_at: Option<u64>,
}

/// A step back of the wall clock while this process ran.
#[derive(Clone, Copy)]
pub(super) struct StepBack {
    /// What the clock showed after the start or the step before.
    pub(super) from: WallMs,
    pub(super) by_ms: u64,
}

impl Timekeeping {
    pub(super) fn new(now: Now) -> Self {
        Timekeeping {
            last: (now, Hlc::default()),
            steady_since: (now, Hlc::default()),
            confirmed: WallMs(0),
            compared_at: now.mono,
            verified: now,
            gone_back: None,
        }
    }

    fn gone_back(&mut self) -> &mut GoneBack {
        self.gone_back.get_or_insert_default()
    }

    fn blocked_at(&self) -> Option<u64> {
        self.gone_back.as_ref()?.blocked_at
    }
}

/// What a wall clock without steps shows at `now`, if it showed `earlier`.
fn advanced(earlier: Now, now: Time) -> WallMs {
    WallMs(earlier.wall.0.saturating_add(now.since(earlier.mono).as_millis() as u64))
}

/// How far `time` is ahead of `clock`, if that is more than the tolerance.
fn excess(time: WallMs, clock: WallMs) -> Option<Duration> {
    Some(Duration::from_millis(time.0.saturating_sub(clock.0))).filter(|it| *it > MAX_AHEAD)
}

/// The error for a write while the clock is `behind`.
pub(super) fn slow_clock_error(behind: Duration) -> WriteError {
    WriteError::WrongClock { ahead_ms: -i64::try_from(behind.as_millis()).unwrap_or(i64::MAX) }
}

impl Node {
    /// How far mesh time is behind a time that this node and another member have both seen. Writes
    /// are refused meanwhile: they could lose against older ones, and would expire early. A node
    /// that does not watch its peers checks no clock.
    #[must_use]
    pub fn clock_behind(&self, now: Now) -> Option<Duration> {
        self.detector()?;
        excess(self.timekeeping.confirmed, self.mesh_time(now))
    }

    /// How far this node's latest stamp is ahead of mesh time, if peers with that time refuse it.
    /// Either the clock was ahead, or it is behind now.
    #[must_use]
    pub fn stamps_ahead(&self, now: Now) -> Option<Duration> {
        excess(self.writer.clock.last().wall(), self.mesh_time(now))
    }

    /// A time that has been reached even if this node's clock is ahead. It is mesh time, unless the
    /// clock has jumped forward or the node has started since a peer was last heard. Use it for
    /// what cannot be undone.
    #[must_use]
    pub fn verified_time(&self, now: Now) -> WallMs {
        let reached = advanced(self.timekeeping.verified, now.mono).0.saturating_add(TOLERANCE_MS);
        let own = now.wall.0.saturating_add(TOLERANCE_MS);
        self.mesh_time(now).min(WallMs(reached.min(own)))
    }

    /// Mesh time, or the confirmed time if the clock is known to be behind that.
    pub(super) fn stamping_time(&self, now: Now) -> WallMs {
        match self.clock_behind(now) {
            Some(_) => self.timekeeping.confirmed,
            None => self.mesh_time(now),
        }
    }

    /// Checks that the wall clock is neither far from mesh time nor known to be behind. Mesh time
    /// would correct the timestamp, but the user has to learn that the clock is wrong.
    pub(super) fn check_clock(&self, now: Now) -> Result<(), WriteError> {
        let behind_ms = self.membership.clock_offset(now);
        if behind_ms.unsigned_abs() > TOLERANCE_MS {
            return Err(WriteError::WrongClock { ahead_ms: behind_ms.saturating_neg() });
        }
        self.clock_behind(now).map(slow_clock_error).map_or(Ok(()), Err)
    }

    /// Reads from the records that were on disk which times the clocks have shown before.
    pub(super) fn restore_times(&mut self, now: Now) {
        let me = self.id();
        let (mut own, mut written) = (Hlc::default(), None);
        for Replica { store, .. } in &self.replicas {
            for entry in store.entries_by(&me) {
                own = own.max(store.frame_stamp(entry).unwrap_or_default());
                // Each start signs a member record, so only values say that the time was right.
                let value = store.live_record(entry).filter(|live| live.subject().is_some());
                written = written.max(value.map(|live| live.record.head.hlc));
            }
        }
        let heads = self.announced_by_members().flat_map(|(member, _)| {
            Scope::ALL.map(|scope| self.store(scope).head(&member).map(|it| it.fields.hlc_max))
        });
        let others = heads.flatten().max();
        self.writer.clock.observe(own, own.wall());
        let times = &mut self.timekeeping;
        times.confirmed = others.unwrap_or_default().wall();
        (times.last.1, times.steady_since.1) = (own, own);
        // The only member may hold nothing but the values of former ones.
        let of_former = (self.disk_time > WallMs(0)).then(|| Hlc::at(self.disk_time));
        if let Some(latest) = others.or(written).or(of_former) {
            times.verified = Now { wall: latest.wall(), ..now };
        }
    }

    /// Notices a step of the wall clock, and compares it with those of the peers soon.
    pub(super) fn notice_clock_step(&mut self, now: Now, sink: &mut dyn Sink) {
        let times = &mut self.timekeeping;
        let (last, stamp) = core::mem::replace(&mut times.last, (now, self.writer.clock.last()));
        let expected = advanced(last, now.mono);
        if expected.0.abs_diff(now.wall.0) <= TOLERANCE_MS {
            return;
        }
        let from = times.steady_since.0.wall;
        times.gone_back().step_back =
            expected.0.checked_sub(now.wall.0).map(|by_ms| StepBack { from, by_ms });
        times.steady_since = (now, stamp);
        times.gone_back().votes.clear();
        self.compare_again(now, sink);
    }

    /// Trusts the clock of the only member once it has run without a step for long enough.
    pub(super) fn clock_timeout(&mut self, now: Now, sink: &mut dyn Sink) {
        self.notice_clock_step(now, sink);
        let is_due = now.mono.since(self.timekeeping.steady_since.0.mono) >= TRUSTED_AFTER;
        if !is_due || !self.links.is_empty() || self.shown_phase() != Phase::Ready {
            return;
        }
        let has_gone_back = self.has_clock_gone_back(now);
        let is_unverified = has_gone_back || self.verified_time(now) < self.mesh_time(now);
        if is_unverified && self.announced_by_members().next().is_none() {
            self.timekeeping.verified = now;
            if has_gone_back {
                self.accept_clock(now, self.timekeeping.steady_since.1, sink);
            }
        }
    }

    fn has_clock_gone_back(&self, now: Now) -> bool {
        let latest = self.timekeeping.confirmed.max(self.writer.clock.last().wall());
        excess(latest, self.mesh_time(now)).is_some()
    }

    /// Compares this node's clock with that of `peer`, which showed `theirs` in a digest.
    pub(super) fn on_peer_clock(
        &mut self,
        now: Now,
        peer: PeerIx,
        theirs: WallMs,
        sink: &mut dyn Sink,
    ) {
        self.notice_clock_step(now, sink);
        let delay = sink.lag() + sink.round_trip(peer).unwrap_or_default();
        self.membership.heard_digest(peer, theirs, delay, now);
        // What follows needs a time that was surely reached, so it does not allow for the delay.
        let own = self.mesh_time(now);
        let agrees = theirs.0.abs_diff(own.0) <= TOLERANCE_MS;
        let shown = own.max(self.writer.clock.last().wall());
        let times = &mut self.timekeeping;
        if agrees || theirs.min(own) > advanced(times.verified, now.mono) {
            times.verified = Now { wall: theirs.min(own), ..now };
        }
        // A clock that is behind stays so when it passes the time at which that was noticed.
        let is_behind = excess(times.confirmed, own).is_some();
        // No peer moves it further than the time that has passed, since its clock may be ahead.
        let since = core::mem::replace(&mut times.compared_at, now.mono);
        let passed = advanced(Now { wall: times.confirmed, mono: since }, now.mono);
        times.confirmed = times.confirmed.max(theirs.min(if is_behind { passed } else { shown }));
        let is_unblocked = times.blocked_at().is_some_and(|merged| merged != self.counters.merged);
        if !is_unblocked && !self.has_clock_gone_back(now) {
            return self.timekeeping.gone_back.iter_mut().for_each(|it| it.votes.clear());
        }
        let votes = &mut self.timekeeping.gone_back().votes;
        votes.insert(peer, agrees);
        votes.retain(|peer, _| self.links.get(*peer).is_some());
        let heard = votes.len().max(self.links.len().min(AWAITED_PEERS));
        let is_confirmed = agrees && 2 * votes.values().filter(|agrees| **agrees).count() >= heard;
        if is_confirmed && self.shown_phase() == Phase::Ready {
            // If other clocks showed the later time too, it may be all of them that are wrong now.
            let times = &self.timekeeping;
            let is_disputed =
                times.blocked_at().is_some() || excess(times.confirmed, own).is_some();
            self.accept_clock(now, Hlc(if is_disputed { u64::MAX } else { 0 }), sink);
        }
    }

    /// Takes a clock that has gone back for right, and lowers the stamps that are ahead of it.
    /// Values with stamps up to `keep_expiry_up_to` expire when they would have.
    fn accept_clock(&mut self, now: Now, keep_expiry_up_to: Hlc, sink: &mut dyn Sink) {
        let time = self.mesh_time(now);
        let were_stamps_ahead = self.stamps_ahead(now).is_some();
        let times = &mut self.timekeeping;
        times.confirmed = time;
        times.gone_back().votes.clear();
        let is_near_own_clock = time.0.abs_diff(now.wall.0) <= TOLERANCE_MS;
        let step = match times.gone_back().step_back.take() {
            Some(step) if is_near_own_clock => Some((step, times.steady_since.1)),
            _ => None,
        };
        let (clock, is_blocked) =
            self.lower_stamps(now, Lowering { time, step, keep_expiry_up_to }, sink);
        self.timekeeping.gone_back().blocked_at = is_blocked.then_some(self.counters.merged);
        if were_stamps_ahead {
            // Peers have refused the latest messages on topics, so a new log has to begin.
            self.start_above(self.writer_incarnation());
            self.writer.clock = clock;
            self.timekeeping.last.1 = self.writer.clock.last();
        }
    }
}
