//! The deadlines of a node, and what it does at a timeout.
//!
//! Each part keeps its own deadline, and checks at every timeout whether it is due. The clock,
//! presence, the handover, the mesh version and the archive have no timer: their work can wait for
//! the next timeout of another part.

use super::Node;
use crate::identity::Scope;
use crate::messages::{Close, Sink};
use crate::pacer::Pacer;
use crate::phase::Phase;
use crate::records::repair::recovery::Recovery;
use crate::time::{Now, Time};

/// Why a node needs a timeout.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Timer {
    /// A frame whose timestamp was ahead is due.
    DelayedFrame,
    /// A peer has not returned the node's own records in time.
    Recovery,
    /// The node has run for long enough to return the records of a peer that has asked for them.
    EarlyRequests,
    /// The incarnation has to be written to disk.
    Incarnation,
    /// The node yields to another process with its key.
    Twin,
    /// A frame or a batch of writes has to be signed.
    Signing,
    /// The search for own records that can be freed goes on.
    GarbageCollection(Scope),
    /// A link has tokens again for the messages that wait.
    Pacer,
    /// Reputations rise by a step.
    Reputation,
    /// Direct messages or statuses have to be sent, or a link for them ends.
    Mailbox,
    /// Numbers have to be reported to an aggregator or a coordinator.
    Hierarchy,
    /// A round, a filter or the end of a session is due.
    Gossip(Scope),
    /// Missing messages on topics have to be requested, or given up.
    TopicRepair(Scope),
    /// Links and witnesses have to be checked.
    Membership,
}

impl Node {
    /// The time at which to call [`Node::handle`] with
    /// [`Input::Timeout`](crate::messages::Input::Timeout).
    #[must_use]
    pub fn next_timeout(&self) -> Time {
        let mut earliest = Time::NEVER;
        for (_, deadline) in self.timers() {
            earliest = earliest.min(deadline);
        }
        earliest
    }

    /// The deadline of each timer; [`Time::NEVER`] if it is not set. The table is read from the
    /// parts and not stored, so it cannot be outdated, and takes no memory in a node.
    #[inline]
    fn timers(&self) -> [(Timer, Time); 17] {
        let [mesh, region] = &self.replicas;
        [
            (Timer::DelayedFrame, or_never(self.delayed.next_timeout())),
            (Timer::Recovery, self.next_recovery()),
            (Timer::EarlyRequests, or_never(self.early_requests_due())),
            (Timer::Incarnation, or_never(self.incarnation_due())),
            (Timer::Twin, or_never(self.records.repair.twin().next_timeout())),
            (Timer::Signing, self.next_signing()),
            (Timer::GarbageCollection(Scope::Mesh), self.next_gc(Scope::Mesh)),
            (Timer::GarbageCollection(Scope::Region), self.next_gc(Scope::Region)),
            (Timer::Pacer, or_never(self.pacer.as_ref().and_then(Pacer::next_timeout))),
            (Timer::Reputation, self.reputations.next_timeout()),
            (Timer::Mailbox, self.mailbox.next_timeout(self.phase())),
            (Timer::Hierarchy, or_never(self.hierarchy.next_timeout())),
            (Timer::Gossip(Scope::Mesh), mesh.gossip.next_timeout()),
            (Timer::Gossip(Scope::Region), region.gossip.next_timeout()),
            (Timer::TopicRepair(Scope::Mesh), self.pubsub[0].next_timeout()),
            (Timer::TopicRepair(Scope::Region), self.pubsub[1].next_timeout()),
            (Timer::Membership, self.membership.next_timeout()),
        ]
    }

    fn next_recovery(&self) -> Time {
        if self.phase() != Phase::Recovering {
            return Time::NEVER;
        }
        or_never(self.records.repair.recovery().and_then(Recovery::next_timeout))
    }

    fn next_gc(&self, scope: Scope) -> Time {
        if self.phase() != Phase::Ready {
            return Time::NEVER;
        }
        or_never(self.records.writer.scope(scope).gc.next_timeout())
    }

    /// Gives each part its turn. The pacer has had its turn before any input.
    pub(super) fn on_timeout(&mut self, now: Now, sink: &mut dyn Sink) {
        self.merge_delayed(now, sink);
        self.clock_timeout(now, sink);
        self.continue_recovery(now, sink);
        self.answer_early_requests(now, sink);
        self.presence_timeout(now, sink);
        self.retirement_timeout(now, sink);
        self.write_timeout(now, sink);

        let (reputations, mut context) = self.reputation_context(now);
        reputations.on_timeout(&mut context);

        self.mail_timeout(now, sink);
        self.summaries_timeout(now, sink);
        self.version_timeout(now, sink);
        self.resume_keeping(now, sink);

        self.records.archive.drop_oldest(now.mono, self.tuning.archive_time);
        self.sweep_erased(now, &mut |scope, kind, key| sink.changed(scope, kind, key));

        for scope in Scope::ALL {
            self.gc_timeout(now, scope, sink);
            self.topics_timeout(now, scope, sink);
            self.gossip_timeout(now, scope, sink);
        }

        self.rebalance(now, sink);
        self.membership_timeout(now, sink);
    }

    fn membership_timeout(&mut self, now: Now, sink: &mut dyn Sink) {
        self.send_idle_rounds(now, sink);
        if self.is_idle(now) {
            let asked = self.membership.ask_early(now.mono, sink);
            self.send_idle_roots(now, &asked, sink);
        } else {
            self.membership.resume_checks(now.mono);
        }

        let held_writes = self.holds_writes();
        let (membership, mut context) = self.membership_context(now, sink);
        let due = membership.on_timeout(&mut context);
        if self.is_idle(now) {
            self.membership.skip_checks();
        }

        // The check may have found that the node is not cut off.
        if held_writes && !self.holds_writes() {
            self.fill_frames(now, sink);
        }

        for dead in due.dead_links {
            self.end_link(dead, Close::Silent, sink);
        }
        if let Some(surplus) = due.surplus {
            self.end_link(surplus, Close::Rotated, sink);
        }

        if due.compare {
            self.compare_again(now, sink);
        }
        if due.refute {
            self.refute(now, sink);
        }
        if let Some(suspicions) = due.suspicions {
            self.write_suspicions(now, &suspicions, sink);
        }
    }
}

fn or_never(deadline: Option<Time>) -> Time {
    deadline.unwrap_or(Time::NEVER)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::{Config, Settings};
    use crate::node::Restored;
    use crate::presence::tests::{TIMES, key};

    #[test]
    fn a_new_node_has_each_timer_once_and_stores_its_incarnation_first() {
        let settings = Settings::new(Config::default()).unwrap();
        let restored = Restored { new_key: true, ..Restored::default() };
        let now = Now { mono: Time::from_ms(5), wall: TIMES.mesh };
        let node = Node::new(settings, Box::new(key(1)), &restored, 1, now);

        let timers = node.timers();
        for (timer, _) in timers {
            assert_eq!(timers.iter().filter(|(other, _)| *other == timer).count(), 1, "{timer:?}");
        }
        assert!(timers.contains(&(Timer::Incarnation, Time::ZERO)));
        assert_eq!(node.next_timeout(), Time::ZERO);
    }
}
