//! Repair in an active scope, where roots differ all the time because updates are in transit or
//! wait for their batch (ADR 0117).
//!
//! Sessions that find nothing back off, as rounds do in an idle scope, and the first repair ends
//! that. No peer knows the root of another one, so repair also has to mend the tree.

use super::backlog::Backlog;
use core::time::Duration;

use super::load::{Forwarding, unbatched_frames};
use super::tree::MAX_BROADCAST;
use super::{Context, Gossip, MAX_QUIET_DOUBLINGS};
use crate::crdt::store::EntryIx;
use crate::frame::Verified;
use crate::identity::PeerIx;
use crate::messages::Sink;
use crate::time::Time;

/// In an active scope, sessions leave a change to the tree for this long.
pub(super) const ACTIVE_GRACE: Duration = Duration::from_millis(250);
/// The time between two sessions of a node that lacks CPU. What it seems to lack is usually queued.
const OVERLOADED_INTERVAL: Duration = Duration::from_secs(4);
/// A repaired record counts for the load if it is at most this many milliseconds old.
const FRESH_MS: u64 = 5_000;

/// The entries of this node that wait for their batch. Repair leaves them out, because each would
/// cost a signature check.
#[derive(Debug, Default)]
pub(super) struct Unsent {
    waiting: Vec<EntryIx>,
    /// Those of the previous batch. Entries that change all the time are repaired nevertheless.
    previous: Vec<EntryIx>,
}

impl Gossip {
    fn forwarding<S: Sink + ?Sized>(&self, context: &Context<'_, S>) -> Forwarding {
        let is_forwarded = self.peers(context) > MAX_BROADCAST;
        Forwarding {
            rate_limit: is_forwarded.then_some(context.settings.rate_limit_per_peer),
            is_overloaded: self.late_steps > 0,
        }
    }

    /// The shortest time between two frames of this node that are not full.
    pub(crate) fn batch_interval<S: Sink + ?Sized>(&self, context: &Context<'_, S>) -> Duration {
        self.load.batch_interval(self.forwarding(context), context.now.mono)
    }

    /// Whether updates come so often that different roots say nothing.
    pub(crate) fn is_active(&self, now: Time) -> bool {
        self.load.is_active(now)
    }

    /// Counts a new frame that this node sends, or has got without repair.
    pub(crate) fn count_frame<S: Sink + ?Sized>(
        &mut self,
        context: &Context<'_, S>,
        frame: &Verified,
    ) {
        let author = Some(&frame.header().fields.author);
        self.load.count(
            unbatched_frames(frame),
            author,
            self.forwarding(context),
            context.now.mono,
        );
    }

    /// Counts new records that repair has brought. If the tree brings nothing of their author, the
    /// link joins it.
    pub(crate) fn count_repair<S: Sink + ?Sized>(
        &mut self,
        context: &mut Context<'_, S>,
        from: PeerIx,
        message: &Verified,
    ) {
        let fields = &message.header().fields;
        let now = context.now;
        if fields.hlc_max.wall().0.saturating_add(FRESH_MS) < now.wall.0 {
            return;
        }
        self.load.count(unbatched_frames(message), None, self.forwarding(context), now.mono);
        if self.is_active(now.mono) && !self.load.has_heard(&fields.author) {
            self.on_repair(context, from);
        }
    }

    /// Records entries of this node that are signed, and not sent yet.
    pub(crate) fn note_unsent(&mut self, entries: &[EntryIx]) {
        self.unsent.get_or_insert_default().waiting.extend(entries);
    }

    /// Records that all entries of this node are sent.
    pub(crate) fn note_sent(&mut self) {
        self.unsent.take_if(|unsent| unsent.waiting.is_empty());
        if let Some(unsent) = &mut self.unsent {
            unsent.previous = core::mem::take(&mut unsent.waiting);
        }
    }

    pub(super) fn is_unsent(&self, entry: &EntryIx) -> bool {
        let waits = |it: &Unsent| it.waiting.contains(entry) && !it.previous.contains(entry);
        self.unsent.as_deref().is_some_and(waits)
    }

    /// Ends the backoff of sessions, because there are real differences, or may be.
    pub(crate) const fn end_backoff(&mut self) {
        self.empty_sessions = 0;
    }

    /// Whether sessions are backing off.
    pub(super) fn backs_off(&self, now: Time) -> bool {
        self.empty_sessions > 0 && self.sessions.backlog.is_none() && self.is_active(now)
    }

    /// Whether this node is late with its timers in an active scope.
    pub(super) fn is_overloaded(&self, now: Time) -> bool {
        self.late_steps > 0 && self.is_active(now)
    }

    /// Whether it is too early for another session.
    pub(super) fn delays_session(&mut self, now: Time) -> bool {
        let is_starting = self.sessions.backlog.as_deref().is_some_and(Backlog::is_initial);
        if is_starting || !self.is_overloaded(now) {
            return self.backs_off(now) && now < self.next_session;
        }
        // After a long time without sessions, the first one waits too.
        if now.since(self.next_session) > 2 * OVERLOADED_INTERVAL {
            self.next_session = now;
        }
        now < self.next_session + OVERLOADED_INTERVAL
    }

    /// Counts a session that this node starts as empty, until repair brings something.
    pub(super) fn count_session<S: Sink + ?Sized>(&mut self, context: &Context<'_, S>) {
        let now = context.now.mono;
        if self.is_active(now) && self.sessions.backlog.is_none() {
            self.empty_sessions = (self.empty_sessions + 1).min(MAX_QUIET_DOUBLINGS);
            self.next_session = now + self.effective_interval(context.settings) * 3 / 4;
        }
        self.next_session = self.next_session.max(now);
    }
}
