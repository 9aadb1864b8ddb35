//! Repair in an active scope, where roots differ all the time because updates are in transit or
//! wait for their batch (ADR 0117).
//!
//! Sessions back off, as rounds do in an idle scope, until one brings records that the tree would
//! not have brought. Recent gaps are left to `gaps.rs`. No peer knows the root of another one, so
//! repair also has to mend the tree.

use core::time::Duration;

use super::backlog::Backlog;
use super::load::{Forwarding, unbatched_frames};
use super::tree::MAX_BROADCAST;
use super::{Context, Gossip, MAX_QUIET_DOUBLINGS, RECENT};
use crate::crdt::store::EntryIx;
use crate::frame::{Tag, Verified};
use crate::identity::PeerIx;
use crate::messages::{Lane, Message, Sink};
use crate::time::Time;

/// In an active scope, sessions leave a change to the tree for this long. That covers ten hops
/// between busy or distant nodes.
pub(super) const ACTIVE_GRACE: Duration = Duration::from_secs(1);
/// The most recent changes that are kept when their list is trimmed. With more than 3,000 changes
/// a second, they cover less than [`ACTIVE_GRACE`].
const MAX_RECENT: usize = 4_096;
/// The time between two sessions of a node that lacks CPU. What it seems to lack is usually queued.
const OVERLOADED_INTERVAL: Duration = Duration::from_secs(4);
/// The time between two sessions of a node that is seconds behind.
const PAUSED_INTERVAL: Duration = Duration::from_secs(15);
/// The shortest batch interval of such a node.
const OVERLOADED_BATCH_INTERVAL: Duration = Duration::from_millis(800);
/// A repaired record counts for the load, and is forwarded, up to this age in milliseconds.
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
    /// Whether the scope has too many members for authors to send their frames to all of them.
    pub(super) fn needs_tree<S: Sink + ?Sized>(&self, context: &Context<'_, S>) -> bool {
        self.peers(context) > MAX_BROADCAST
    }

    fn forwarding<S: Sink + ?Sized>(&self, context: &Context<'_, S>) -> Forwarding {
        let Context { registry, settings, .. } = context;
        // A region has leaders of its own only beside other regions, or in a hierarchy.
        let has_leaders = registry.own_leader().is_some() || registry.has_leaders(&settings.region);
        Forwarding {
            rate_limit: self.needs_tree(context).then_some(settings.rate_limit_per_peer),
            is_one_region: !has_leaders && registry.members_outside(&settings.region) == 0,
            late_doublings: self.late_doublings(),
        }
    }

    /// The shortest time between two frames of this node that are not full.
    pub(crate) fn batch_interval<S: Sink + ?Sized>(&self, context: &Context<'_, S>) -> Duration {
        let interval = self.load.batch_interval(self.forwarding(context), context.now.mono);
        if context.sink.is_overloaded() {
            interval.max(OVERLOADED_BATCH_INTERVAL)
        } else {
            interval
        }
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

    /// Handles new records that repair has brought. If the tree brings nothing of their author, the
    /// link joins it.
    pub(crate) fn on_repaired_records<S: Sink + ?Sized>(
        &mut self,
        context: &mut Context<'_, S>,
        from: PeerIx,
        message: &Verified,
    ) {
        let fields = &message.header().fields;
        let now = context.now;
        if fields.hlc_max.wall().0.saturating_add(FRESH_MS) < now.wall.0 {
            return self.end_backoff();
        }
        self.load.count(unbatched_frames(message), None, self.forwarding(context), now.mono);
        // A proof in a session may be only a part of what is left of its frame.
        if message.tag() == Tag::Frame {
            self.note_frame(context, message);
        }
        if !self.is_active(now.mono) {
            return self.end_backoff();
        }
        let is_eager = context.links.in_scope_mut(from, self.scope).is_some_and(|it| it.eager);
        let is_forwarded = is_eager && self.sessions.with(from).is_none();
        if !is_forwarded && !self.load.has_heard(&fields.author) {
            self.end_backoff();
            self.on_repair(context, from);
        }
        // If repair has overtaken a frame, that arrives as a duplicate and goes no further, so each
        // node behind this one would need a session. On the bulk lane, duplicates prune nothing.
        if self.needs_tree(context)
            && self.sessions.backlog.is_none()
            && message.tag() != Tag::Conviction
        {
            let signed = Message::Signed(message.bytes().clone());
            self.push_on(context, Lane::Bulk, &signed, Some(from));
        }
    }

    /// How many of the recent changes are worth remembering.
    pub(super) fn recent_to_keep(&self, now: Time) -> usize {
        if !self.is_active(now) {
            return RECENT;
        }
        let old = self.recent.partition_point(|recent| now.since(recent.at) >= 2 * ACTIVE_GRACE);
        (self.recent.len() - old).clamp(RECENT, MAX_RECENT)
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
    pub(super) fn delays_session<S: Sink + ?Sized>(&mut self, context: &Context<'_, S>) -> bool {
        let now = context.now.mono;
        // It would send again what is still queued (ADR 0147).
        if context.sink.is_overloaded() {
            return now < self.next_session + PAUSED_INTERVAL;
        }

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

    /// Whether this node is too overloaded to answer another session. Its own ones are limited
    /// separately, so that no peer can take them.
    pub(super) fn declines_session<S: Sink + ?Sized>(&self, context: &Context<'_, S>) -> bool {
        let seconds = second_of(context.now.mono).wrapping_sub(self.last_answered);
        context.sink.is_overloaded() && u64::from(seconds) < PAUSED_INTERVAL.as_secs()
    }

    /// Counts a session that this node starts as empty, until the backoff ends.
    pub(super) fn count_session<S: Sink + ?Sized>(&mut self, context: &Context<'_, S>) {
        let now = context.now.mono;
        if self.is_active(now) && self.sessions.backlog.is_none() {
            self.empty_sessions = (self.empty_sessions + 1).min(MAX_QUIET_DOUBLINGS);
            self.next_session = now + self.effective_interval(context.settings) * 3 / 4;
        }
        self.next_session = self.next_session.max(now);
    }
}

/// The second of `time`, modulo 256, which keeps a node small. At worst, an overloaded node takes
/// an old session for a recent one, and pauses once more.
pub(super) fn second_of(time: Time) -> u8 {
    time.since(Time::ZERO).as_secs() as u8
}
