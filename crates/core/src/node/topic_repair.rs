//! How nodes detect and repair losses of topic messages, and how a node that stops learns that a
//! peer holds its own (ADR 0133).
//!
//! ```text
//!   a round of gossip ─> digest ─> unequal ─> digest back ─> still unequal: both send headers
//!   a header shows a gap ─> "missing" ─> "have": the number of frames ─> these frames
//!   the author stops ─> its header and "want" ─> "want": the position that the peer has reached
//! ```

use core::time::Duration;

use super::{Node, NodeId, Now, Scope};
use crate::error::Refused;
use crate::frame::FrameRef;
use crate::gossip::CROSS_REGION_DELAY;
use crate::identity::{PeerIx, Seq};
use crate::messages::{Digest, Lane, MAX_REFS, Message, Sink};
use crate::security::{Request, SESSION_COST, price_of};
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

impl Node {
    /// Handles a control message about messages on topics.
    pub(super) fn on_topics(
        &mut self,
        now: Now,
        via: PeerIx,
        scope: Scope,
        message: &Message,
        sink: &mut dyn Sink,
    ) {
        if self.links.get(via).is_none_or(|link| link.in_scope(scope).is_none()) {
            return;
        }
        match message {
            Message::Digest(theirs) => self.on_topic_digest(now, via, scope, theirs, sink),
            Message::Missing(_, spans) if spans.is_empty() => {
                self.send_heads(now, via, scope, sink);
            }
            Message::Missing(_, spans) => self.send_missing(now, via, scope, spans, sink),
            Message::Have(_, reply) => {
                let repair = self.replicas[scope as usize].topics.repair();
                if repair.is_some_and(|repair| repair.on_reply(via, reply, now.mono)) {
                    self.request_missing(now, scope, sink);
                }
            }
            Message::Want(_, logs) if logs.len() == 1 => {
                self.on_position(via, scope, &logs[0], sink);
            }
            _ => self.on_refused(now, via, Refused::Malformed, sink),
        }
    }

    /// Whether `peer` replies to requests for messages, and keeps those of members that have left.
    fn has_topics_of_version_5(&self, peer: PeerIx) -> bool {
        let announced = self.registry.get(peer).and_then(|view| self.announced_by(&view.id));
        announced.is_some_and(|announced| announced.protocol >= 5)
    }

    /// Whether digests and headers for `peer` cover all logs, also those of members that have left.
    fn shares_all_logs(&self, scope: Scope, peer: PeerIx) -> bool {
        !self.topics(scope).has_had_departed() || self.has_topics_of_version_5(peer)
    }

    /// Sends the digest of the messages to some peers.
    pub(super) fn compare_topics(
        &self,
        now: Now,
        scope: Scope,
        to: &[PeerIx],
        reply: bool,
        sink: &mut dyn Sink,
    ) {
        let topics = self.topics(scope);
        if to.is_empty() || (topics.is_empty() && !reply) {
            return;
        }

        let (current, older): (Vec<PeerIx>, Vec<PeerIx>) =
            to.iter().partition(|peer| self.shares_all_logs(scope, **peer));
        let count = topics.len() as u32;
        let scope = self.settings.scope_id(scope).topics();
        for (to, with_departed) in [(current, true), (older, false)] {
            if !to.is_empty() {
                let root = topics.digest_with(with_departed);
                let digest = Digest { scope, reply, root, count, wall: now.wall };
                sink.send(&to, Lane::Digest, &Message::Digest(digest));
            }
        }
    }

    fn on_topic_digest(
        &mut self,
        now: Now,
        via: PeerIx,
        scope: Scope,
        theirs: &Digest,
        sink: &mut dyn Sink,
    ) {
        let topics = self.topics(scope);
        if topics.digest_with(self.shares_all_logs(scope, via)) == theirs.root {
            return;
        }

        let distance = Distance::of_link(via, &self.registry, &self.settings, sink.round_trip(via));
        let round_trip = distance.round_trip_for_timeouts();
        let is_crossing = (distance.locality == Locality::Elsewhere
            || round_trip >= FAR_ROUND_TRIP)
            && topics.quiet_for(now.mono) < CROSS_REGION_DELAY.max(2 * round_trip)
            && topics.len().abs_diff(theirs.count as usize) <= MAX_LOGS_IN_TRANSIT;
        let exchanges = if is_crossing {
            self.rng.chance(FAR_EXCHANGES_IF_SPREADING)
        } else if theirs.reply {
            !topics.is_spreading(now.mono) || self.rng.chance(EXCHANGES_IF_SPREADING)
        } else {
            return self.compare_topics(now, scope, &[via], true, sink);
        };

        if exchanges {
            sink.send(&[via], Lane::Control, &Message::Missing(theirs.scope, Vec::new()));
            self.send_heads(now, via, scope, sink);
        }
    }

    /// Sends the newest headers to a peer that does not know what it lacks.
    fn send_heads(&mut self, now: Now, to: PeerIx, scope: Scope, sink: &mut dyn Sink) {
        if !self.debts.allows(to, Request::Frames, now.mono) {
            return;
        }
        // On a congested link, digests differ because the frames are queued.
        if sink.is_congested(to) && !self.rng.chance(FAR_EXCHANGES_IF_SPREADING) {
            return;
        }

        let with_departed = self.shares_all_logs(scope, to);
        for head in self.replicas[scope as usize].topics.heads_with(with_departed, &mut self.rng) {
            sink.send(&[to], Lane::Bulk, &Message::Signed(head));
        }
        // Charged like a session, because all logs were searched.
        self.debts.charge(to, Request::Frames, SESSION_COST, now.mono);
    }

    /// Sends frames that a peer lacks until the link is congested, and tells it how many they are.
    fn send_missing(
        &mut self,
        now: Now,
        to: PeerIx,
        scope: Scope,
        spans: &[Span],
        sink: &mut dyn Sink,
    ) {
        let reads_reply = self.has_topics_of_version_5(to);
        // An older peer repeats its request every 100 ms. Any other waits for the answer, and so
        // gets one frame even on a link that is always congested.
        let mut may_send = self.debts.allows(to, Request::Frames, now.mono)
            && (reads_reply || !sink.is_congested(to));

        let topics = self.topics(scope);
        let mut len = 0;
        let mut reply = Vec::new();
        for span in spans {
            let mut frames = topics.frames_in(span).peekable();
            let may_have = frames.peek().is_some() || topics.is_fetching(span, now.mono);
            let mut count = 0;
            while may_send && let Some(frame) = frames.next() {
                sink.send(&[to], Lane::Bulk, &Message::Signed(frame.clone()));
                count += 1;
                len += frame.len();
                may_send = len < MAX_ANSWER && !sink.is_congested(to);
            }

            let Span { author, incarnation, from, .. } = *span;
            let tag = if count == 0 && may_have { ASK_LATER } else { count };
            reply.push(FrameRef { author, incarnation, seq_lo: from, tag });
        }

        if reads_reply {
            let id = self.settings.scope_id(scope).topics();
            sink.send(&[to], Lane::Control, &Message::Have(id, reply));
        }
        self.debts.charge(to, Request::Frames, price_of(len), now.mono);
    }

    /// Counts a frame of `len` bytes that came on the bulk lane, and so may end an answer.
    pub(super) fn on_repair_frame(
        &mut self,
        now: Now,
        via: PeerIx,
        scope: Scope,
        len: usize,
        sink: &mut dyn Sink,
    ) {
        let repair = self.replicas[scope as usize].topics.repair();
        if repair.is_some_and(|repair| repair.on_frame(via, len, now.mono)) {
            self.request_missing(now, scope, sink);
        }
    }

    pub(super) fn topics_timeout(&mut self, now: Now, scope: Scope, sink: &mut dyn Sink) {
        let topics = &mut self.replicas[scope as usize].topics;
        if now.mono < topics.next_timeout() {
            return;
        }

        if (sink.is_overloaded() || sink.lag() >= LONG_LAG)
            && let Some(repair) = topics.repair()
        {
            repair.postpone(sink.lag(), now.mono);
        }

        let mut deliveries = Vec::new();
        topics.on_timeout(now.mono, &mut deliveries);
        self.deliver(scope, &deliveries, sink);
        self.request_missing(now, scope, sink);
    }

    fn request_missing(&mut self, now: Now, scope: Scope, sink: &mut dyn Sink) {
        let mut candidates = Vec::new();
        for (link, _) in self.links.carrying(scope) {
            let peer = link.peer;
            let Some(view) = self.registry.get(peer) else { continue };
            if link.distrusted() || link.is_retired() {
                continue;
            }
            let round_trip = sink.round_trip(peer);
            candidates.push(Candidate {
                peer,
                node: view.id,
                distance: Distance::of_link(peer, &self.registry, &self.settings, round_trip),
                replies: self.has_topics_of_version_5(peer),
                arrived: sink.large_batch_bytes(peer),
            });
        }

        let id = self.settings.scope_id(scope).topics();
        let topics = &mut self.replicas[scope as usize].topics;
        for (peer, spans) in topics.next_requests(&candidates, &mut self.rng, now.mono) {
            sink.send(&[peer], Lane::Control, &Message::Missing(id, spans));
        }
    }

    /// The positions of this node's messages in `scope` that no peer has confirmed after
    /// [`Node::confirm_messages`].
    #[must_use]
    pub fn unconfirmed_messages(&self, scope: Scope) -> core::ops::Range<u64> {
        self.topics(scope).unconfirmed(&self.id())
    }

    /// Whether `node` has a link that carries `scope`, and answers [`Node::confirm_messages`].
    #[must_use]
    pub fn can_confirm_messages(&self, scope: Scope, node: &NodeId) -> bool {
        let link = self.peer(node).and_then(|peer| self.links.get(peer));
        link.is_some_and(|it| it.in_scope(scope).is_some() && self.has_topics_of_version_5(it.peer))
    }

    /// Asks `node` how many of this node's messages it has, and makes it fetch the rest.
    pub fn confirm_messages(&mut self, scope: Scope, node: &NodeId, sink: &mut impl Sink) {
        let Some(peer) = self.peer(node) else { return };
        if !self.can_confirm_messages(scope, node) {
            return;
        }

        let author = self.id();
        let topics = &mut self.replicas[scope as usize].topics;
        let Some((incarnation, head)) = topics.await_confirmation(&author, peer) else { return };
        // The header waits behind the queued frames, so it causes no request for those.
        sink.send(&[peer], Lane::Bulk, &Message::Signed(head));
        let question = FrameRef { author, incarnation, seq_lo: Seq(0), tag: 0 };
        let id = self.settings.scope_id(scope).topics();
        sink.send(&[peer], Lane::Control, &Message::Want(id, vec![question]));
    }

    /// Handles the question of [`Node::confirm_messages`], or its answer.
    fn on_position(&mut self, via: PeerIx, scope: Scope, log: &FrameRef, sink: &mut dyn Sink) {
        if log.author == self.id() {
            self.replicas[scope as usize].topics.confirm(log, via);
        } else if self.peer(&log.author) == Some(via) {
            let answer = self.topics(scope).position(log);
            let id = self.settings.scope_id(scope).topics();
            sink.send(&[via], Lane::Control, &Message::Want(id, vec![answer]));
        }
    }
}
