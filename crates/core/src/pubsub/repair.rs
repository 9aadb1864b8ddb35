//! How nodes detect and repair losses of topic messages, and how a node that stops learns that a
//! peer holds its own (ADR 0133).
//!
//! ```text
//!   a round of gossip ─> digest ─> unequal ─> digest back ─> still unequal: both send headers
//!   a header shows a gap ─> "missing" ─> "have": the number of frames ─> these frames
//!   the author stops ─> its header and "want" ─> "want": the position that the peer has reached
//! ```

use core::time::Duration;

use super::{Context, PubSub};
use crate::error::Refused;
use crate::frame::FrameRef;
use crate::gossip::CROSS_REGION_DELAY;
use crate::identity::{PeerIx, Scope, Seq};
use crate::messages::{Digest, Lane, MAX_REFS, Message, Sink};
use crate::presence::Roster;
use crate::security::{Request, SESSION_COST, price_of};
use crate::time::Time;
use crate::topics::Span;
use crate::topics::repair::{ASK_LATER, Candidate, MAX_ANSWER, MAX_SPANS};
use crate::topology::{Distance, Locality};

/// The probability that unequal digests lead to an exchange of headers while messages are still
/// spreading.
const EXCHANGES_IF_SPREADING: f64 = 0.2;
/// The same for a far peer. That exchange is needed only if all near peers lack the same message.
const FAR_EXCHANGES_IF_SPREADING: f64 = 1.0 / 64.0;
/// A peer of the same region is far from this round-trip time on.
const FAR_ROUND_TRIP: Duration = Duration::from_millis(50);
/// Messages in transit rarely explain a greater difference between the numbers of logs.
const MAX_LOGS_IN_TRANSIT: usize = 2;
/// From this lag on, missing messages may well be waiting in this node's own queue.
const LONG_LAG: Duration = Duration::from_millis(500);
const _: () = assert!(MAX_SPANS <= MAX_REFS);

/// Whether `peer` has a link that carries `scope`.
pub(crate) fn carries(roster: &Roster<'_>, peer: PeerIx, scope: Scope) -> bool {
    roster.links.get(peer).is_some_and(|link| link.in_scope(scope).is_some())
}

impl Context<'_> {
    fn distance(&self, peer: PeerIx) -> Distance {
        let roster = &self.authors.roster;
        Distance::of_link(peer, roster.registry, roster.policy.settings, self.sink.round_trip(peer))
    }
}

impl PubSub {
    /// Handles a control message about topics.
    pub(crate) fn on_message(
        &mut self,
        context: &mut Context<'_>,
        via: PeerIx,
        message: &Message,
    ) -> Result<(), Refused> {
        if !carries(&context.authors.roster, via, context.scope) {
            return Ok(());
        }

        match message {
            Message::Digest(theirs) => self.on_digest(context, via, theirs),
            Message::Missing(_, spans) if spans.is_empty() => self.send_heads(context, via),
            Message::Missing(_, spans) => self.send_missing(context, via, spans),
            Message::Have(_, reply) => {
                if let Some(repair) = self.logs.repair()
                    && repair.on_reply(via, reply, context.now.mono)
                {
                    self.request_missing(context);
                }
            }
            Message::Want(_, logs) if logs.len() == 1 => self.on_position(context, via, &logs[0]),
            _ => return Err(Refused::Malformed),
        }
        Ok(())
    }

    /// Sends the digest of the messages to some peers; as a `reply` if they have sent theirs.
    pub(crate) fn send_digest(&self, context: &mut Context<'_>, to: &[PeerIx], reply: bool) {
        if to.is_empty() {
            return;
        }

        let (scope, count) = (context.scope_id(), self.logs.len() as u32);
        let digest =
            Digest { scope, reply, root: self.logs.digest(), count, wall: context.now.wall };
        context.sink.send(to, Lane::Digest, &Message::Digest(digest));
    }

    fn on_digest(&mut self, context: &mut Context<'_>, via: PeerIx, theirs: &Digest) {
        if self.logs.digest() == theirs.root {
            return;
        }

        let exchanges = if self.may_be_in_transit(context, via, theirs) {
            context.rng.chance(FAR_EXCHANGES_IF_SPREADING)
        } else if theirs.reply {
            !self.logs.is_spreading(context.now.mono) || context.rng.chance(EXCHANGES_IF_SPREADING)
        } else {
            return self.send_digest(context, &[via], true);
        };

        if exchanges {
            context.sink.send(&[via], Lane::Control, &Message::Missing(theirs.scope, Vec::new()));
            self.send_heads(context, via);
        }
    }

    /// Whether `peer` is far, and messages on their way may explain why its digest differs.
    fn may_be_in_transit(&self, context: &Context<'_>, peer: PeerIx, theirs: &Digest) -> bool {
        let distance = context.distance(peer);
        let round_trip = distance.round_trip_for_timeouts();
        let is_far = distance.locality == Locality::Elsewhere || round_trip >= FAR_ROUND_TRIP;

        is_far
            && self.logs.quiet_for(context.now.mono) < CROSS_REGION_DELAY.max(2 * round_trip)
            && self.logs.len().abs_diff(theirs.count as usize) <= MAX_LOGS_IN_TRANSIT
    }

    /// Sends the newest headers to a peer that does not know what it lacks.
    fn send_heads(&self, context: &mut Context<'_>, to: PeerIx) {
        let now = context.now.mono;
        if !context.debts.allows(to, Request::Frames, now) {
            return;
        }
        // On a congested link, digests differ because the frames are queued.
        if context.sink.is_congested(to) && !context.rng.chance(FAR_EXCHANGES_IF_SPREADING) {
            return;
        }

        for head in self.logs.heads(context.rng) {
            context.sink.send(&[to], Lane::Bulk, &Message::Signed(head));
        }
        // Charged like a session, because all logs were searched.
        context.debts.charge(to, Request::Frames, SESSION_COST, now);
    }

    /// Sends frames that a peer lacks until the link is congested, and tells it how many they are.
    fn send_missing(&self, context: &mut Context<'_>, to: PeerIx, spans: &[Span]) {
        let now = context.now.mono;
        // The peer waits for the answer, and so gets one frame even on a link that is congested.
        let mut may_send = context.debts.allows(to, Request::Frames, now);

        let mut len = 0;
        let mut reply = Vec::new();
        for span in spans {
            let mut frames = self.logs.frames_in(span).peekable();
            let may_have = frames.peek().is_some() || self.logs.is_fetching(span, now);
            let mut count = 0;
            while may_send && let Some(frame) = frames.next() {
                context.sink.send(&[to], Lane::Bulk, &Message::Signed(frame.clone()));
                count += 1;
                len += frame.len();
                may_send = len < MAX_ANSWER && !context.sink.is_congested(to);
            }

            let Span { author, incarnation, from, .. } = *span;
            let tag = if count == 0 && may_have { ASK_LATER } else { count };
            reply.push(FrameRef { author, incarnation, seq_lo: from, tag });
        }

        context.sink.send(&[to], Lane::Control, &Message::Have(context.scope_id(), reply));
        context.debts.charge(to, Request::Frames, price_of(len), now);
    }

    /// Counts a frame of `len` bytes that came on the bulk lane, and so may end an answer.
    pub(crate) fn on_repair_frame(&mut self, context: &mut Context<'_>, via: PeerIx, len: usize) {
        if let Some(repair) = self.logs.repair()
            && repair.on_frame(via, len, context.now.mono)
        {
            self.request_missing(context);
        }
    }

    /// When to call [`PubSub::on_timeout`] next.
    pub(crate) const fn next_timeout(&self) -> Time {
        self.logs.next_timeout()
    }

    /// Skips the gaps that have lasted too long, and requests the messages of the others.
    pub(crate) fn on_timeout(&mut self, context: &mut Context<'_>) {
        let now = context.now.mono;
        if (context.sink.is_overloaded() || context.sink.lag() >= LONG_LAG)
            && let Some(repair) = self.logs.repair()
        {
            repair.postpone(context.sink.lag(), now);
        }

        let mut deliveries = Vec::new();
        self.logs.on_timeout(now, &mut deliveries);
        context.deliver(&deliveries);
        self.request_missing(context);
    }

    fn request_missing(&mut self, context: &mut Context<'_>) {
        let roster = &context.authors.roster;
        let mut candidates = Vec::new();
        for (link, _) in roster.links.carrying(context.scope) {
            let peer = link.peer;
            let Some(view) = roster.registry.get(peer) else { continue };
            if link.distrusted() || link.is_retired() {
                continue;
            }

            candidates.push(Candidate {
                peer,
                node: view.id,
                distance: context.distance(peer),
                arrived: context.sink.large_batch_bytes(peer),
            });
        }

        let scope = context.scope_id();
        for (peer, spans) in self.logs.next_requests(&candidates, context.rng, context.now.mono) {
            context.sink.send(&[peer], Lane::Control, &Message::Missing(scope, spans));
        }
    }

    /// Asks `peer` how many of this node's messages it has, and makes it fetch the rest.
    pub(crate) fn ask_for_position(
        &mut self,
        roster: &Roster<'_>,
        scope: Scope,
        peer: PeerIx,
        sink: &mut dyn Sink,
    ) {
        if !carries(roster, peer, scope) {
            return;
        }
        let author = roster.policy.me;
        let Some((incarnation, head)) = self.logs.await_confirmation(&author, peer) else { return };

        // The header waits behind the queued frames, so it causes no request for those.
        sink.send(&[peer], Lane::Bulk, &Message::Signed(head));

        let question = FrameRef { author, incarnation, seq_lo: Seq(0), tag: 0 };
        let scope = roster.policy.settings.scope_id(scope).topics();
        sink.send(&[peer], Lane::Control, &Message::Want(scope, vec![question]));
    }

    /// Handles the question of [`PubSub::ask_for_position`], or its answer.
    fn on_position(&mut self, context: &mut Context<'_>, via: PeerIx, log: &FrameRef) {
        let roster = &context.authors.roster;
        if log.author == roster.policy.me {
            self.logs.confirm(log, via);
        } else if roster.registry.by_id(&log.author) == Some(via) {
            let answer = Message::Want(context.scope_id(), vec![self.logs.position(log)]);
            context.sink.send(&[via], Lane::Control, &answer);
        }
    }
}
