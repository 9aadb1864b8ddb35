//! Whose messages on topics a node accepts, and for how long it keeps those of a former member.

use core::time::Duration;

use crate::admission::Verb;
use crate::crdt::Store;
use crate::error::Refused;
use crate::frame::Header;
use crate::identity::NodeId;
use crate::presence::Roster;
use crate::time::Hlc;
use crate::timekeeping::Times;

/// How long the messages of a member that has left are kept, from its last member record on.
/// Without a limit, each new node would fetch the logs of all short-lived nodes before it.
const KEPT_AFTER_LEAVING: Duration = Duration::from_secs(3_600);

/// A read-only view of the authors in one scope.
#[derive(Clone, Copy)]
pub(crate) struct Authors<'a> {
    pub(crate) times: Times,
    pub(crate) roster: Roster<'a>,
    /// The records of the scope, which show whether an author is convicted.
    pub(crate) store: &'a Store,
}

impl Authors<'_> {
    /// Checks that the author is a member that may publish, and may have written in this
    /// incarnation.
    pub(super) fn check(&self, fields: &Header) -> Result<(), Refused> {
        let (author, policy) = (&fields.author, &self.roster.policy);
        policy.check_not_void(author, fields.incarnation)?;

        if !policy.is_admitted(author)
            || self.is_dropped(author)
            || policy.lacks_right(author, Verb::Pub)
        {
            return Err(Refused::NotAdmitted);
        }
        self.store.refuses(author, fields.incarnation).map_or(Ok(()), Err)
    }

    /// Whether the messages of `author` were dropped. If a peer brought them back, they would be
    /// delivered a second time.
    pub(super) fn is_dropped(&self, author: &NodeId) -> bool {
        let policy = &self.roster.policy;
        if policy.is_frozen(author) || policy.is_retired(author) {
            return true;
        }
        if !self.has_departed(author) {
            return false;
        }

        // By a clock that jumps ahead and back, they would be dropped and then accepted again.
        let reached = Hlc::at(self.times.verified);
        let age = self.roster.announced_at(author).map(|at| reached.ahead_of(at));
        age.is_some_and(|age| age >= KEPT_AFTER_LEAVING) || self.roster.has_purged(author)
    }

    /// Whether the messages of `author`, which has departed, have been kept for long enough.
    pub(crate) fn has_expired(&self, author: &NodeId) -> bool {
        self.roster.policy.member(author).is_none() || self.is_dropped(author)
    }

    /// Whether `author` has left, or is an ephemeral member that has been offline for too long.
    pub(super) fn has_departed(&self, author: &NodeId) -> bool {
        self.roster.policy.member(author).is_some_and(|member| member.left)
            || self.roster.has_lapsed(self.times, author)
    }
}
