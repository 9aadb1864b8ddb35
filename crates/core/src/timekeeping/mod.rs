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

#[cfg(test)]
mod tests;

use core::time::Duration;
use std::collections::BTreeMap;

use crate::error::WriteError;
use crate::frame::header::MAX_AHEAD;
use crate::identity::PeerIx;
use crate::links::Links;
use crate::time::{Hlc, Now, Time, WallMs};

/// Two clocks agree if they differ by at most this many milliseconds.
pub(crate) const TOLERANCE_MS: u64 = MAX_AHEAD.as_millis() as u64;
/// How long the clock of the only member has to run without a step before it is trusted.
const TRUSTED_AFTER: Duration = Duration::from_secs(3_600);
/// Half of the peers that were heard have to agree with a clock. Up to this many linked peers
/// count as heard at once, so that the first answer alone does not decide.
const AWAITED_PEERS: usize = 4;

/// What a node knows about its own clock.
pub(crate) struct Timekeeping {
    /// The latest reading.
    last: Reading,
    /// The first reading after the start or the last step, with the latest stamp before it.
    steady_since: Reading,
    /// The latest time that both this node's clock and that of another member have shown.
    confirmed: WallMs,
    /// When a peer's clock was last compared with this node's.
    compared_at: Time,
    /// A time that was reached, and when.
    verified: Now,
    /// In a box, because most clocks never go back.
    gone_back: Option<Box<GoneBack>>,
}

/// A reading of the clocks, and the node's latest stamp at that time.
#[derive(Clone, Copy)]
struct Reading {
    at: Now,
    stamp: Hlc,
}

/// What a node knows about a clock that has gone back.
#[derive(Default)]
struct GoneBack {
    /// The last step, unless it went forward.
    step_back: Option<StepBack>,
    /// Whether each peer agrees with the clock.
    votes: BTreeMap<PeerIx, bool>,
    /// The number of merged records at the last lowering, if some records have to wait for others.
    blocked_at: Option<u64>,
}

/// A step back of the wall clock while this process ran.
#[derive(Clone, Copy)]
pub(crate) struct StepBack {
    /// What the clock showed after the start or the step before.
    pub(crate) from: WallMs,
    pub(crate) by_ms: u64,
}

/// What timekeeping reads during one call.
#[derive(Clone, Copy)]
pub(crate) struct Context {
    pub(crate) now: Now,
    /// The wall clock, corrected by the clocks of the peers.
    pub(crate) mesh_time: WallMs,
    /// The latest stamp that the node has given or seen.
    pub(crate) latest_stamp: Hlc,
    /// A node that does not watch its peers checks no clock.
    pub(crate) watches_peers: bool,
    /// The number of records that the node has merged since its start.
    pub(crate) merged: u64,
}

/// The current time, for each of its purposes. Other parts have this in their contexts.
#[derive(Clone, Copy)]
pub(crate) struct Times {
    pub(crate) mono: Time,
    /// The wall clock, corrected by the clocks of the peers.
    pub(crate) mesh: WallMs,
    /// See [`Timekeeping::stamping_time`].
    pub(crate) stamping: WallMs,
    /// See [`Timekeeping::verified_time`].
    pub(crate) verified: WallMs,
}

/// A clock that has gone back is taken for right. The caller lowers the stamps that are ahead of
/// it, and then calls [`Timekeeping::stamps_lowered`].
#[derive(Clone, Copy)]
pub(crate) struct AcceptedClock {
    /// The time that is taken for right.
    pub(crate) time: WallMs,
    /// The step that has set the clock right, and the latest stamp before it.
    pub(crate) step: Option<(StepBack, Hlc)>,
    /// Values with stamps up to this one expire when they would have.
    pub(crate) keep_expiry_up_to: Hlc,
}

/// The latest stamps among the records that were on disk.
#[derive(Clone, Copy, Default)]
pub(crate) struct StampsOnDisk {
    /// Of this node's frames.
    pub(crate) own_frames: Hlc,
    /// Of this node's values. Each start signs a member record, so only values say that the time
    /// was right.
    pub(crate) own_values: Option<Hlc>,
    /// Of the frames of other members.
    pub(crate) members: Option<Hlc>,
    /// Of the frames of all other authors. The only member may hold nothing but the values of
    /// former ones.
    pub(crate) other_authors: Option<Hlc>,
}

impl Context {
    /// How far the latest stamp is ahead of mesh time, if peers with that time refuse it.
    pub(crate) fn stamps_ahead(&self) -> Option<Duration> {
        excess(self.latest_stamp.wall(), self.mesh_time)
    }
}

impl Timekeeping {
    pub(crate) fn new(now: Now) -> Self {
        let reading = Reading { at: now, stamp: Hlc::default() };
        Timekeeping {
            last: reading,
            steady_since: reading,
            confirmed: WallMs(0),
            compared_at: now.mono,
            verified: now,
            gone_back: None,
        }
    }

    /// Learns from the disk which times the clocks have shown before.
    pub(crate) fn restore(&mut self, now: Now, stamps: StampsOnDisk) {
        self.confirmed = stamps.members.unwrap_or_default().wall();
        self.last.stamp = stamps.own_frames;
        self.steady_since.stamp = stamps.own_frames;

        if let Some(latest) = stamps.members.or(stamps.own_values).or(stamps.other_authors) {
            self.verified = Now { wall: latest.wall(), ..now };
        }
    }

    pub(crate) fn times(&self, context: &Context) -> Times {
        Times {
            mono: context.now.mono,
            mesh: context.mesh_time,
            stamping: self.stamping_time(context),
            verified: self.verified_time(context),
        }
    }

    /// How far mesh time is behind a time that this node and another member have both seen.
    pub(crate) fn clock_behind(&self, context: &Context) -> Option<Duration> {
        if !context.watches_peers {
            return None;
        }
        excess(self.confirmed, context.mesh_time)
    }

    /// A time that has been reached even if this node's clock is ahead.
    pub(crate) fn verified_time(&self, context: &Context) -> WallMs {
        let reached = advanced(self.verified, context.now.mono).min(context.now.wall);
        context.mesh_time.min(WallMs(reached.0.saturating_add(TOLERANCE_MS)))
    }

    /// Mesh time, or the confirmed time if the clock is known to be behind that.
    pub(crate) fn stamping_time(&self, context: &Context) -> WallMs {
        match self.clock_behind(context) {
            Some(_) => self.confirmed,
            None => context.mesh_time,
        }
    }

    /// Checks that the wall clock, which is `offset_ms` behind mesh time, is neither far from it
    /// nor known to be behind. Mesh time would correct the timestamp, but the user has to learn
    /// that the clock is wrong.
    pub(crate) fn check_clock(&self, context: &Context, offset_ms: i64) -> Result<(), WriteError> {
        if offset_ms.unsigned_abs() > TOLERANCE_MS {
            return Err(WriteError::WrongClock { ahead_ms: offset_ms.saturating_neg() });
        }

        match self.clock_behind(context) {
            Some(behind) => Err(slow_clock_error(behind)),
            None => Ok(()),
        }
    }

    /// Reads the wall clock, and returns whether it has stepped since the last reading.
    pub(crate) fn detect_step(&mut self, now: Now, latest_stamp: Hlc) -> bool {
        let previous = self.last;
        self.last = Reading { at: now, stamp: latest_stamp };

        let expected = advanced(previous.at, now.mono);
        if agree(expected, now.wall) {
            return false;
        }

        let from = self.steady_since.at.wall;
        self.steady_since = Reading { at: now, stamp: previous.stamp };

        let gone_back = self.gone_back.get_or_insert_default();
        gone_back.step_back =
            expected.0.checked_sub(now.wall.0).map(|by_ms| StepBack { from, by_ms });
        gone_back.votes.clear();
        true
    }

    /// Whether the clock has run without a step for long enough to be trusted, and needs that.
    pub(crate) fn is_steady_but_unverified(&self, context: &Context) -> bool {
        let steady_for = context.now.mono.since(self.steady_since.at.mono);
        if steady_for < TRUSTED_AFTER {
            return false;
        }
        self.has_gone_back(context) || self.verified_time(context) < context.mesh_time
    }

    /// Takes the clock for right, because this node is the only member.
    pub(crate) fn trust_own_clock(&mut self, context: &Context) -> Option<AcceptedClock> {
        self.verified = context.now;
        if !self.has_gone_back(context) {
            return None;
        }
        Some(self.accept_clock(context, self.steady_since.stamp))
    }

    /// Compares this node's clock with that of `peer`, which showed `theirs` in a digest. Returns
    /// whether the clock has gone back, and enough peers agree with it.
    pub(crate) fn on_peer_clock(
        &mut self,
        context: &Context,
        links: &Links,
        peer: PeerIx,
        theirs: WallMs,
    ) -> bool {
        self.advance_by_peer(context, theirs);

        // Records that waited at the last lowering may be free once others have been merged.
        let is_unblocked = self.blocked_at().is_some_and(|merged| merged != context.merged);
        if !is_unblocked && !self.has_gone_back(context) {
            if let Some(gone_back) = &mut self.gone_back {
                gone_back.votes.clear();
            }
            return false;
        }

        let agrees = agree(theirs, context.mesh_time);
        let votes = &mut self.gone_back.get_or_insert_default().votes;
        votes.insert(peer, agrees);
        votes.retain(|peer, _| links.get(*peer).is_some());

        let heard = votes.len().max(links.len().min(AWAITED_PEERS));
        let agreeing = votes.values().filter(|agrees| **agrees).count();
        agrees && 2 * agreeing >= heard
    }

    /// Moves the verified and the confirmed time. Both need a time that was surely reached, so
    /// they do not allow for the delay of the digest.
    fn advance_by_peer(&mut self, context: &Context, theirs: WallMs) {
        let Context { now, mesh_time: own, .. } = *context;

        let reached = theirs.min(own);
        if agree(theirs, own) || reached > advanced(self.verified, now.mono) {
            self.verified = Now { wall: reached, ..now };
        }

        // A clock that is behind stays so when it passes the time at which that was noticed. But no
        // peer moves the confirmed time by more than has passed, since its clock may be ahead.
        let is_behind = excess(self.confirmed, own).is_some();
        let limit = if is_behind {
            advanced(Now { wall: self.confirmed, mono: self.compared_at }, now.mono)
        } else {
            own.max(context.latest_stamp.wall())
        };
        self.confirmed = self.confirmed.max(theirs.min(limit));
        self.compared_at = now.mono;
    }

    /// Takes the clock for right, because [`Timekeeping::on_peer_clock`] has found enough votes.
    pub(crate) fn trust_peers(&mut self, context: &Context) -> AcceptedClock {
        // If other clocks showed the later time too, it may be all of them that are wrong now.
        let is_disputed =
            self.blocked_at().is_some() || excess(self.confirmed, context.mesh_time).is_some();
        let keep_expiry_up_to = if is_disputed { Hlc(u64::MAX) } else { Hlc(0) };
        self.accept_clock(context, keep_expiry_up_to)
    }

    fn accept_clock(&mut self, context: &Context, keep_expiry_up_to: Hlc) -> AcceptedClock {
        let time = context.mesh_time;
        self.confirmed = time;

        let gone_back = self.gone_back.get_or_insert_default();
        gone_back.votes.clear();

        // A step explains the old stamps only if it has led to the time that is accepted.
        let step = match gone_back.step_back.take() {
            Some(step) if agree(time, context.now.wall) => Some((step, self.steady_since.stamp)),
            _ => None,
        };
        AcceptedClock { time, step, keep_expiry_up_to }
    }

    /// Ends a lowering. If some records have to wait for those of others, `blocked_at` is the
    /// number of merged records.
    pub(crate) fn stamps_lowered(&mut self, blocked_at: Option<u64>) {
        self.gone_back.get_or_insert_default().blocked_at = blocked_at;
    }

    /// Notes that the node's stamps go on from the earlier one `latest_stamp`.
    pub(crate) const fn reset_latest_stamp(&mut self, latest_stamp: Hlc) {
        self.last.stamp = latest_stamp;
    }

    fn has_gone_back(&self, context: &Context) -> bool {
        let latest = self.confirmed.max(context.latest_stamp.wall());
        excess(latest, context.mesh_time).is_some()
    }

    fn blocked_at(&self) -> Option<u64> {
        self.gone_back.as_ref()?.blocked_at
    }
}

/// The error for a write while the clock is `behind`.
pub(crate) fn slow_clock_error(behind: Duration) -> WriteError {
    WriteError::WrongClock { ahead_ms: -i64::try_from(behind.as_millis()).unwrap_or(i64::MAX) }
}

const fn agree(one: WallMs, other: WallMs) -> bool {
    one.0.abs_diff(other.0) <= TOLERANCE_MS
}

/// What a wall clock without steps shows at `now`, if it showed `earlier`.
fn advanced(earlier: Now, now: Time) -> WallMs {
    WallMs(earlier.wall.0.saturating_add(now.since(earlier.mono).as_millis() as u64))
}

/// How far `time` is ahead of `clock`, if that is more than the tolerance.
fn excess(time: WallMs, clock: WallMs) -> Option<Duration> {
    let ahead_ms = time.0.saturating_sub(clock.0);
    (ahead_ms > TOLERANCE_MS).then(|| Duration::from_millis(ahead_ms))
}
