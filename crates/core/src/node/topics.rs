//! Topic messages of other authors: how they are checked, delivered and forwarded, and how nodes
//! detect and repair losses.
//!
//! ```text
//!   a round of gossip ─> digest ─> unequal ─> digest back ─> still unequal: both send headers
//!   a header shows that messages are missing ─> "missing" to a random peer ─> frames
//! ```

use super::{Checked, Node, Now, Scope};
use crate::admission::Verb;
use crate::error::Refused;
use crate::frame::header::MAX_AHEAD;
use crate::frame::{Header, Job, Tag, Unverified, Verified};
use crate::identity::{Incarnation, NodeId, PeerIx};
use crate::messages::{Digest, Lane, MAX_REFS, Message, Sink};
use crate::security::{Request, SESSION_COST, price_of};
use crate::time::Hlc;
use crate::topics::{Delivery, Span, Topics};

/// The maximum number of bytes that are sent in answer to one request.
const MAX_ANSWER: usize = 256 * 1_024;
/// The probability that unequal digests lead to an exchange of headers while messages are still
/// spreading.
const EXCHANGES_IF_SPREADING: f64 = 0.2;

impl Node {
    /// The messages on topics in `scope`.
    #[must_use]
    pub const fn topics(&self, scope: Scope) -> &Topics {
        &self.replicas[scope as usize].topics
    }

    /// Checks everything except the signature of a frame or header of messages.
    pub(super) fn check_messages(
        &self,
        now: Now,
        scope: Scope,
        message: Unverified,
    ) -> Result<Checked, Refused> {
        if !matches!(message.tag(), Tag::Frame | Tag::Head) {
            return Err(Refused::Malformed);
        }
        let fields = &message.header().fields;
        self.accepts_messages(scope, fields)?;
        if fields.hlc_max.ahead_of(self.mesh_time(now)) > MAX_AHEAD {
            return Err(Refused::Future);
        }
        if self.replicas[scope as usize].topics.knows(message.tag(), message.header()) {
            return Ok(Checked::Duplicate(Box::new(message)));
        }
        Ok(Checked::Verify(Box::new(Job::new(message, self.settings.mesh))))
    }

    /// Whether the author is a member that may publish, and may have written in this incarnation.
    fn accepts_messages(&self, scope: Scope, fields: &Header) -> Result<(), Refused> {
        let (author, incarnation) = (&fields.author, fields.incarnation);
        self.check_not_void(author, incarnation)?;
        if !self.is_admitted(author)
            || self.drops_messages_of(author)
            || self.lacks(author, Verb::Pub)
        {
            return Err(Refused::NotAdmitted);
        }
        self.store(scope).refuses(author, incarnation).map_or(Ok(()), Err)
    }

    /// Whether the messages of `author` were dropped. If a peer brought them back, they would be
    /// delivered a second time.
    pub(super) fn drops_messages_of(&self, author: &NodeId) -> bool {
        let has_left = self.member(author).is_some_and(|member| member.left);
        has_left || self.is_frozen(author) || self.is_retired(author)
    }

    pub(super) fn on_messages(
        &mut self,
        now: Now,
        via: PeerIx,
        lane: Lane,
        scope: Scope,
        message: &Verified,
        sink: &mut dyn Sink,
    ) {
        let author = message.header().fields.author;
        // The author may have been denied while the signature was checked.
        if let Err(why) = self.accepts_messages(scope, &message.header().fields) {
            return self.on_refused(now, via, why, sink);
        }
        let age = Hlc::at(self.mesh_time(now)).ahead_of(message.header().fields.hlc_max.wall());
        let mut deliveries = Vec::new();
        let topics = &mut self.replicas[scope as usize].topics;
        if !topics.add(now.mono, message, &mut deliveries) {
            return self.on_duplicate_delta(now, via, lane, scope, &author, sink);
        }
        // Several messages in a frame show a busy author. Old frames do not count, because a peer
        // may be holding them back.
        if lane != Lane::Bulk && message.leaves().len() > 1 && age < MAX_AHEAD {
            topics.expect_more(message.header(), now.mono);
        }
        let is_last = topics.ends_with(message.header());
        self.deliver(scope, &deliveries, sink);
        let (gossip, mut context) = self.gossip_context(scope, now, sink);
        gossip.compare_soon(&mut context);
        if message.tag() != Tag::Frame {
            return;
        }
        if lane != Lane::Bulk {
            gossip.count_frame(&context, message);
        }
        match lane {
            Lane::Delta => {
                gossip.on_news(&mut context, via, &author);
                gossip.push(&mut context, &Message::Signed(message.bytes().clone()), Some(via));
            }
            // The leaders did not forward it, so the rest of this region lacks it too.
            Lane::Bulk if !context.links.may_be_eager(via) => {
                gossip.push(&mut context, &Message::Signed(message.bytes().clone()), Some(via));
            }
            // Graft the link only if this is the newest frame. If later ones have arrived, the tree
            // works; it may be overloaded, and another link would add to the load.
            Lane::Bulk if is_last => gossip.on_repair(&mut context, via),
            _ => {}
        }
    }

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
            Message::Digest(theirs) => {
                let topics = self.topics(scope);
                if topics.digest() == theirs.root {
                    return;
                }
                if !theirs.reply {
                    self.compare_topics(now, scope, &[via], true, sink);
                } else if !topics.is_spreading(now.mono) || self.rng.chance(EXCHANGES_IF_SPREADING)
                {
                    let nothing_named = Message::Missing(theirs.scope, Vec::new());
                    sink.send(&[via], Lane::Control, &nothing_named);
                    self.repair_messages(now, via, scope, &[], sink);
                }
            }
            Message::Missing(_, spans) => self.repair_messages(now, via, scope, spans, sink),
            _ => self.on_refused(now, via, Refused::Malformed, sink),
        }
    }

    /// Sends what a peer lacks, or the newest headers if it does not know what it lacks.
    fn repair_messages(
        &mut self,
        now: Now,
        to: PeerIx,
        scope: Scope,
        spans: &[Span],
        sink: &mut dyn Sink,
    ) {
        if !self.debts.allows(to, Request::Frames, now.mono) {
            return;
        }
        let topics = &self.replicas[scope as usize].topics;
        let mut len = 0;
        let mut send = |bytes: &bytes::Bytes| {
            len += bytes.len();
            sink.send(&[to], Lane::Bulk, &Message::Signed(bytes.clone()));
            len < MAX_ANSWER
        };
        let price = if spans.is_empty() {
            topics.heads(&mut self.rng).iter().all(&mut send);
            // Charged like a session, because all logs were searched.
            SESSION_COST
        } else {
            spans.iter().flat_map(|span| topics.frames_in(span)).all(&mut send);
            price_of(len)
        };
        self.debts.charge(to, Request::Frames, price, now.mono);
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
        let root = topics.digest();
        let count = topics.len() as u32;
        let scope = self.settings.scope_id(scope).topics();
        let digest = Digest { scope, reply, root, count, wall: now.wall };
        sink.send(to, Lane::Digest, &Message::Digest(digest));
    }

    pub(super) fn topics_timeout(&mut self, now: Now, scope: Scope, sink: &mut dyn Sink) {
        let mut deliveries = Vec::new();
        let topics = &mut self.replicas[scope as usize].topics;
        // A third of the links may be silent, and there is time for only ten to twenty requests.
        let links = if topics.is_retry_due(now.mono) { 2 } else { 1 };
        let missing = topics.missing(now.mono, &mut deliveries);
        self.deliver(scope, &deliveries, sink);
        let id = self.settings.scope_id(scope).topics();
        for part in missing.chunks(MAX_REFS) {
            let request = Message::Missing(id, part.to_vec());
            sink.send(&self.some_links(scope, links), Lane::Control, &request);
        }
    }

    fn some_links(&mut self, scope: Scope, count: usize) -> Vec<PeerIx> {
        let trusted = self.links.carrying(scope).filter(|(link, _)| !link.distrusted());
        let trusted: Vec<PeerIx> = trusted.map(|(link, _)| link.peer).collect();
        let mut some = Vec::new();
        self.rng.sample(&trusted, count, &mut some);
        some
    }

    /// Drops the messages that `author` published up to the incarnation `up_to`.
    pub(super) fn forget_messages(&mut self, author: &NodeId, up_to: Incarnation) {
        self.replicas.iter_mut().for_each(|replica| replica.topics.forget(author, up_to));
    }

    fn deliver(&self, scope: Scope, deliveries: &[Delivery], sink: &mut dyn Sink) {
        let allowed = deliveries.iter().filter(|delivery| self.may_deliver(delivery));
        allowed.for_each(|delivery| sink.deliver(scope, delivery));
    }
}
