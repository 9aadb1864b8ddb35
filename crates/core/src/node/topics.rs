//! Topic messages of other authors: how they are checked, delivered, forwarded and dropped.

use core::time::Duration;

use super::{Checked, Node, Now, Scope};
use crate::admission::{Denial, Verb};
use crate::error::Refused;
use crate::frame::header::MAX_AHEAD;
use crate::frame::{Header, Job, Tag, Unverified, Verified};
use crate::identity::{Incarnation, NodeId, PeerIx};
use crate::messages::{Lane, Message, Sink};
use crate::time::Hlc;
use crate::topics::{Delivery, Topics};

/// How long the messages of a member that has left are kept, from its last member record on.
/// Without a limit, each new node would fetch the logs of all short-lived nodes before it.
const KEPT_AFTER_LEAVING: Duration = Duration::from_secs(3_600);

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
        self.accepts_messages(now, scope, fields)?;
        if fields.hlc_max.ahead_of(self.mesh_time(now)) > MAX_AHEAD {
            return Err(Refused::Future);
        }
        if self.replicas[scope as usize].topics.knows(message.tag(), message.header()) {
            return Ok(Checked::Duplicate(Box::new(message)));
        }
        Ok(Checked::Verify(Box::new(Job::new(message, self.settings.mesh))))
    }

    /// Whether the author is a member that may publish, and may have written in this incarnation.
    fn accepts_messages(&self, now: Now, scope: Scope, fields: &Header) -> Result<(), Refused> {
        let (author, incarnation) = (&fields.author, fields.incarnation);
        self.policy().check_not_void(author, incarnation)?;
        if !self.policy().is_admitted(author)
            || self.drops_messages_of(now, author)
            || self.policy().lacks_right(author, Verb::Pub)
        {
            return Err(Refused::NotAdmitted);
        }
        self.store(scope).refuses(author, incarnation).map_or(Ok(()), Err)
    }

    /// Whether the messages of `author` were dropped. If a peer brought them back, they would be
    /// delivered a second time.
    pub(super) fn drops_messages_of(&self, now: Now, author: &NodeId) -> bool {
        if self.is_frozen(author) || self.is_retired(author) {
            return true;
        }
        if !self.has_departed(now, author) {
            return false;
        }

        // By a clock that jumps ahead and back, they would be dropped and then accepted again.
        let reached = Hlc::at(self.verified_time(now));
        let age = self.roster().announced_at(author).map(|at| reached.ahead_of(at));
        age.is_some_and(|age| age >= KEPT_AFTER_LEAVING) || self.has_purged(author)
    }

    /// Whether `author` has left, or is an ephemeral member that has been offline for too long.
    pub(super) fn has_departed(&self, now: Now, author: &NodeId) -> bool {
        self.member(author).is_some_and(|member| member.left) || self.has_lapsed(now, author)
    }

    /// Whether the last frame of `author` deletes all that it wrote before.
    fn has_purged(&self, author: &NodeId) -> bool {
        let last = self.store(Scope::Mesh).head(author).map(|head| &head.fields);
        last.is_some_and(|last| last.seq_lo.0 > 0 && last.floor == (last.incarnation, last.seq_lo))
    }

    /// Keeps the messages of a member that has left for the subscribers that still lack them.
    pub(super) fn keep_messages_of_departed(&mut self, author: &NodeId) {
        if self.has_purged(author) {
            return self.forget_messages(author, Incarnation(u64::MAX));
        }
        for replica in &mut self.replicas {
            replica.topics.set_departed(author, true);
        }
    }

    /// Drops the messages of members that left long ago.
    pub(super) fn expire_messages(&mut self, now: Now) {
        let departed = self.replicas.iter().flat_map(|replica| replica.topics.departed());
        for author in departed.collect::<Vec<_>>() {
            if self.member(&author).is_none() || self.drops_messages_of(now, &author) {
                self.forget_messages(&author, Incarnation(u64::MAX));
            }
        }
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
        if let Err(why) = self.accepts_messages(now, scope, &message.header().fields) {
            return self.on_refused(now, via, why, sink);
        }
        let age = Hlc::at(self.mesh_time(now)).ahead_of(message.header().fields.hlc_max.wall());
        let mut deliveries = Vec::new();
        let has_departed = self.has_departed(now, &author);
        let topics = &mut self.replicas[scope as usize].topics;
        if !topics.add(now.mono, message, &mut deliveries) {
            return self.on_duplicate_delta(now, via, lane, scope, &author, sink);
        }
        topics.set_departed(&author, has_departed);
        let is_repair = lane == Lane::Bulk && message.tag() == Tag::Frame;
        topics.note_sender(author, via, is_repair, now.mono);

        // Several messages in a frame show a busy author. Old frames do not count, because a peer
        // may be holding them back.
        if lane != Lane::Bulk && message.leaves().len() > 1 && age < MAX_AHEAD {
            topics.expect_more(message.header(), now.mono);
        }
        let is_last = topics.ends_with(message.header());
        self.deliver(scope, &deliveries, sink);
        if is_repair {
            self.on_repair_frame(now, via, scope, message.bytes().len(), sink);
        }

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

    /// Drops the messages of another node that `denial` makes void.
    pub(super) fn forget_denied_messages(&mut self, denial: &Denial) {
        if denial.node == self.id() {
            return;
        }

        // A node that leaves denies only its later incarnations.
        let first = if denial.is_of_itself() { denial.from } else { Incarnation(0) };
        for replica in &mut self.replicas {
            replica.topics.forget_range(&denial.node, &(first..=denial.up_to));
        }
    }

    /// Drops the messages that `author` published up to the incarnation `up_to`.
    pub(super) fn forget_messages(&mut self, author: &NodeId, up_to: Incarnation) {
        self.replicas.iter_mut().for_each(|replica| replica.topics.forget(author, up_to));
    }

    /// The frames of messages that were delivered and are kept, for a subscriber that asks later.
    pub fn kept_messages(&self, scope: Scope) -> impl Iterator<Item = &bytes::Bytes> {
        self.topics(scope).kept().filter(|frame| self.policy().may_publish(frame))
    }

    /// Whether subscribers get `delivery`. A forbidden frame stays in the log of its author, so
    /// that it leaves no gap there.
    pub(super) fn may_deliver(&self, delivery: &Delivery) -> bool {
        match delivery {
            Delivery::Frame(frame) => self.policy().may_publish(frame),
            Delivery::Missed { .. } => true,
        }
    }

    pub(super) fn deliver(&self, scope: Scope, deliveries: &[Delivery], sink: &mut dyn Sink) {
        let allowed = deliveries.iter().filter(|delivery| self.may_deliver(delivery));
        allowed.for_each(|delivery| sink.deliver(scope, delivery));
    }
}
