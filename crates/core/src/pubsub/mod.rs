//! Messages on topics in one scope: how those of other authors are checked, delivered and dropped.
//! [`crate::topics`] orders them in the log of each author, and gossip forwards them.
//!
//! ```text
//!   authors.rs  whose messages are accepted, and for how long
//!   repair.rs   how losses are detected and repaired
//!   saved.rs    what a clean shutdown saves for the next start
//! ```

mod authors;
mod repair;
mod saved;
#[cfg(test)]
mod tests;

use core::ops::RangeInclusive;

use bytes::Bytes;

use crate::access::Policy;
use crate::error::Refused;
use crate::frame::header::MAX_AHEAD;
use crate::frame::{Tag, Unverified, Verified};
use crate::identity::{Incarnation, NodeId, PeerIx, Scope, ScopeId};
use crate::messages::{Lane, Sink};
use crate::rng::Rng;
use crate::security::Debts;
use crate::time::{Hlc, Now, Time};
use crate::topics::{Delivery, Topics};

pub(crate) use authors::Authors;
pub(crate) use repair::carries;
pub(crate) use saved::SavedEnds;

/// The messages on topics in one scope.
#[derive(Default)]
pub(crate) struct PubSub {
    /// The logs of the authors, with the state and the timer of their repair.
    logs: Topics,
}

/// The parts of a node that topics use during one call.
pub(crate) struct Context<'a> {
    pub(crate) now: Now,
    pub(crate) scope: Scope,
    pub(crate) authors: Authors<'a>,
    /// The cost of serving each peer, which limits its further requests.
    pub(crate) debts: &'a mut Debts,
    pub(crate) rng: &'a mut Rng,
    pub(crate) sink: &'a mut dyn Sink,
}

/// What a frame or header was to its log.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Arrival {
    Duplicate,
    /// It is new, but later ones have arrived before it.
    Late,
    /// It is new, and the log ends with it.
    Newest,
}

impl Context<'_> {
    /// The id that frames and control messages about these topics carry.
    fn scope_id(&self) -> ScopeId {
        self.authors.roster.policy.settings.scope_id(self.scope).topics()
    }

    /// Gives messages to the subscribers. A forbidden frame stays in the log of its author, so that
    /// it leaves no gap there.
    fn deliver(&mut self, deliveries: &[Delivery]) {
        for delivery in deliveries {
            let is_allowed = match delivery {
                Delivery::Frame(frame) => self.authors.roster.policy.may_publish(frame),
                Delivery::Missed { .. } => true,
            };
            if is_allowed {
                self.sink.deliver(self.scope, delivery);
            }
        }
    }
}

impl PubSub {
    pub(crate) const fn logs(&self) -> &Topics {
        &self.logs
    }

    /// The frames that were delivered and are kept.
    pub(crate) fn kept<'a>(&'a self, policy: Policy<'a>) -> impl Iterator<Item = &'a Bytes> {
        self.logs.kept().filter(move |frame| policy.may_publish(frame))
    }

    /// Checks everything except the signature of a frame or header. Returns whether it is new.
    pub(crate) fn check(
        &self,
        authors: &Authors<'_>,
        message: &Unverified,
    ) -> Result<bool, Refused> {
        if !matches!(message.tag(), Tag::Frame | Tag::Head) {
            return Err(Refused::Malformed);
        }

        let fields = &message.header().fields;
        authors.check(fields)?;
        if fields.hlc_max.ahead_of(authors.times.mesh) > MAX_AHEAD {
            return Err(Refused::Future);
        }
        Ok(!self.logs.knows(message.tag(), message.header()))
    }

    /// Adds a frame or header of another author to its log, and delivers what is in order.
    pub(crate) fn on_verified(
        &mut self,
        context: &mut Context<'_>,
        via: PeerIx,
        lane: Lane,
        message: &Verified,
    ) -> Result<Arrival, Refused> {
        let (now, header) = (context.now.mono, message.header());
        let author = header.fields.author;
        // The author may have been denied while the signature was checked.
        context.authors.check(&header.fields)?;

        let mut deliveries = Vec::new();
        if !self.logs.add(now, message, &mut deliveries) {
            return Ok(Arrival::Duplicate);
        }
        let is_repair = lane == Lane::Bulk && message.tag() == Tag::Frame;
        self.logs.set_departed(&author, context.authors.has_departed(&author));
        self.logs.note_sender(author, via, is_repair, now);

        // Several messages in a frame show a busy author. Old frames do not count, because a peer
        // may be holding them back.
        let age = Hlc::at(context.authors.times.mesh).ahead_of(header.fields.hlc_max.wall());
        if lane != Lane::Bulk && message.leaves().len() > 1 && age < MAX_AHEAD {
            self.logs.expect_more(header, now);
        }

        let arrival = if self.logs.ends_with(header) { Arrival::Newest } else { Arrival::Late };
        context.deliver(&deliveries);
        if is_repair {
            self.on_repair_frame(context, via, message.bytes().len());
        }
        Ok(arrival)
    }

    /// Adds a frame that this node has signed, and delivers it to the subscribers here.
    pub(crate) fn add_own(
        &mut self,
        now: Time,
        scope: Scope,
        frame: &Verified,
        sink: &mut dyn Sink,
    ) {
        let mut deliveries = Vec::new();
        self.logs.add_own(now, frame, &mut deliveries);
        for delivery in &deliveries {
            sink.deliver(scope, delivery);
        }
    }

    /// Keeps the messages of a member that has left for the subscribers that still lack them.
    pub(crate) fn keep_departed(&mut self, author: &NodeId) {
        self.logs.set_departed(author, true);
    }

    /// Drops the messages that `author` published in these incarnations.
    pub(crate) fn drop_logs(&mut self, author: &NodeId, void: &RangeInclusive<Incarnation>) {
        self.logs.drop_range(author, void);
    }
}
