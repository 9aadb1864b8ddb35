//! Marks claims as done. Those have a quota of their own (ADR 0077).

use std::time::Duration;

use super::{MAX_CLAIMS, Table};
use crate::protocol::{ClaimState, Holder, Lease, Name, NodeKey, Outcome};

impl Table {
    /// The done claims, with those of `node` counted twice.
    pub(super) fn done_quota_used(&self, node: &NodeKey) -> usize {
        self.done + self.done_by_node.get(node).copied().unwrap_or(0)
    }

    pub(super) fn mark_done(&mut self, held: Lease, left: Duration) -> Outcome {
        if self.has_version_2() && self.done_quota_used(&held.holder.node) >= MAX_CLAIMS {
            return Outcome::Full;
        }

        self.note_end_of_lease(&held.name, &held.holder, held.fence, ClaimState::Done);
        let done = Lease { state: ClaimState::Done, left, ..held };
        let event = self.tasks.events_mut().next();
        self.claim_events.note_done(&done.name, event);
        self.note(done.clone());
        self.insert(done);
        Outcome::Applied
    }

    /// Marks the claim of `holder` as done for `time`, unless it is done already.
    pub(super) fn done_for(&mut self, name: &Name, holder: &Holder, time: Duration) -> Outcome {
        let Some(lease) = self.leases.get(name) else { return Outcome::Lost };
        if lease.holder != *holder {
            return Outcome::Lost;
        }
        if lease.state != ClaimState::Held {
            return Outcome::Applied;
        }

        let held = lease.seen_at(self.clock);
        self.mark_done(held, time)
    }
}
