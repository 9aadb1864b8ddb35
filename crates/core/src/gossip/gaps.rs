//! Finds the frames that the tree has not brought, in a scope so active that roots always differ.
//! This is the lazy half of Plumtree, with a filter in place of a list of frames (ADR 0150).
//!
//! ```text
//!   every interval:  filter of the own recent frames ──► three peers outside the tree
//!                    "have": their recent frames that the filter lacks ◄──
//!                    "want" ──► the frames, and the link joins the tree
//! ```

use core::time::Duration;
use std::collections::{BTreeSet, VecDeque};

use super::active::ACTIVE_GRACE;
use super::filter::{Filter, MAX_FRAMES};
use super::{Context, Gossip};
use crate::config::{Delivery, Settings};
use crate::frame::{FrameRef, Tag, Verified};
use crate::identity::PeerIx;
use crate::messages::Sink;
use crate::security::{Request, price_of};
use crate::time::Time;

/// For so many intervals, filters can reveal that a frame is missing. Sessions find older gaps.
const CHECKS_PER_FRAME: u32 = 6;
/// Testing one frame against a filter is charged to the peer like sending so many bytes.
const BYTES_PER_TEST: usize = 8;

/// The frames of records that a node has got or sent lately.
#[derive(Debug, Default)]
pub(super) struct RecentFrames {
    /// With their times, the oldest first.
    frames: VecDeque<(FrameRef, Time)>,
    /// When the next filter is due; `None` while the scope is not active.
    next_filter: Option<Time>,
}

impl RecentFrames {
    pub(super) const fn next_timeout(&self) -> Option<Time> {
        self.next_filter
    }

    /// The frames that are younger than `age`, the newest first.
    fn within(&self, age: Duration, now: Time) -> impl Iterator<Item = &(FrameRef, Time)> {
        self.frames.iter().rev().take_while(move |(_, at)| now.since(*at) < age)
    }
}

/// How far back a filter reaches. A peer may get a frame up to `spread` before or after this node.
fn span_for(spread: Duration, settings: &Settings) -> Duration {
    settings.interval * CHECKS_PER_FRAME + 2 * spread
}

impl Gossip {
    /// Remembers a new frame of records, or the proof of those that are left of it.
    pub(crate) fn note_frame<S: Sink + ?Sized>(
        &mut self,
        context: &Context<'_, S>,
        frame: &Verified,
    ) {
        // A header alone would hide from the peers that the records are missing.
        let has_records = matches!(frame.tag(), Tag::Frame | Tag::Proof);
        if !has_records || context.settings.delivery == Delivery::RoundsOnly {
            return;
        }

        let now = context.now.mono;
        let is_active = self.is_active(now);
        let recent = self.recent_frames.get_or_insert_default();
        if recent.frames.len() == MAX_FRAMES {
            recent.frames.pop_front();
        }
        recent.frames.push_back((FrameRef::of(&frame.header().fields), now));
        if is_active {
            recent.next_filter.get_or_insert(now + context.settings.interval);
        }
    }

    /// Returns the filter of this interval and its receivers, if it is due.
    pub(crate) fn next_filter<S: Sink + ?Sized>(
        &mut self,
        context: &mut Context<'_, S>,
    ) -> Option<(Filter, Vec<PeerIx>)> {
        let now = context.now.mono;
        let is_active = self.is_active(now);
        let interval = context.settings.interval * (1 << self.late_doublings());
        let recent = self.recent_frames.as_mut()?;

        let kept_for = span_for(ACTIVE_GRACE, context.settings);
        while recent.frames.front().is_some_and(|(_, at)| now.since(*at) > kept_for) {
            recent.frames.pop_front();
        }
        if recent.frames.is_empty() {
            self.recent_frames = None;
            return None;
        }

        if now < recent.next_filter? {
            return None;
        }
        if !is_active {
            recent.next_filter = None;
            return None;
        }
        recent.next_filter = Some(now + interval - context.rng.part_of(interval / 10));

        let to = self.partners_outside_tree(context);
        let filter = self.filter_for(context, &to)?;
        Some((filter, to))
    }

    fn filter_for<S: Sink + ?Sized>(
        &self,
        context: &mut Context<'_, S>,
        to: &[PeerIx],
    ) -> Option<Filter> {
        // What a node without CPU seems to lack is usually queued.
        if context.sink.is_overloaded() || self.late_doublings() > 1 {
            return None;
        }

        let now = context.now.mono;
        let spread = to.iter().map(|peer| self.time_to_spread(context, *peer)).max()?;
        let mut span = span_for(spread, context.settings);
        let mut tags = Vec::new();
        if let Some(recent) = &self.recent_frames {
            if recent.frames.len() == MAX_FRAMES {
                span = span.min(now.since(recent.frames[0].1));
            }
            tags.extend(recent.within(span, now).map(|(frame, _)| frame.tag));
        }
        Some(Filter::new(self.scope, span, context.rng.next_u64() as u16, &tags))
    }

    /// How long a frame may take over the tree, if its links are like the one with `peer`.
    fn time_to_spread<S: Sink + ?Sized>(&self, context: &Context<'_, S>, peer: PeerIx) -> Duration {
        let hops = (self.peers(context) + 1).ilog2() + 1;
        let one_way = context.distance(peer).round_trip_for_timeouts() / 2;
        let grace = Self::grace(context.settings) * (1 << self.late_doublings());
        ACTIVE_GRACE.min(grace + one_way * hops)
    }

    /// Offers a peer the recent frames that its filter lacks. Returns a filter for that peer if
    /// the scope does not seem active here, because the tree may have brought nothing at all.
    pub(crate) fn on_filter<S: Sink + ?Sized>(
        &mut self,
        context: &mut Context<'_, S>,
        from: PeerIx,
        filter: &Filter,
    ) -> Option<Filter> {
        let now = context.now.mono;
        if context.sink.is_overloaded()
            || context.sink.is_congested(from)
            || !context.debts.allows(from, Request::Frames, now)
        {
            return None;
        }

        if let Some(recent) = &self.recent_frames {
            // Younger frames may be in transit, and the peer may have got older ones long ago.
            let spread = self.time_to_spread(context, from);
            let mut lacking = Vec::new();
            for (frame, at) in recent.within(filter.span().saturating_sub(spread), now) {
                if now.since(*at) >= spread && !filter.may_contain(frame.tag) {
                    lacking.push(*frame);
                }
            }

            let price = price_of(BYTES_PER_TEST * recent.frames.len());
            context.debts.charge(from, Request::Frames, price, now);
            Self::offer_frames(context, self.scope, from, lacking);
        }

        if filter.is_reply || self.is_active(now) {
            return None;
        }
        let mut reply = self.filter_for(context, &[from])?;
        reply.is_reply = true;
        Some(reply)
    }

    /// Removes the frames that are probably queued on a link of the tree, because earlier ones of
    /// their author are still arriving. On a narrow line, fetching them would double the traffic.
    pub(super) fn drop_queued<S: Sink + ?Sized>(
        &self,
        context: &Context<'_, S>,
        lacking: &mut Vec<FrameRef>,
    ) {
        let now = context.now.mono;
        let Some(recent) = &self.recent_frames else { return };
        if lacking.is_empty() || !self.is_active(now) {
            return;
        }

        let latest = recent.within(context.settings.interval, now);
        let arriving = BTreeSet::from_iter(latest.map(|(frame, _)| &frame.author));
        lacking.retain(|frame| {
            let Some(head) = context.store.head(&frame.author) else { return true };
            let newest = (head.fields.incarnation, head.fields.seq_lo);
            let is_hole = (frame.incarnation, frame.seq_lo) < newest;
            is_hole || !arriving.contains(&frame.author)
        });
    }
}
