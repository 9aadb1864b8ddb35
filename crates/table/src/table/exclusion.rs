//! What the freeze or the denial of a node does to claims (ADR 0098). A denial with a keep list
//! ends all of its claims. Otherwise they stay, because it may still be working under them: they
//! expire, or an admin revokes them.

use super::Table;
use crate::protocol::changes::{ChangesQuery, Excluded};
use crate::protocol::tasks::TaskReply;
use crate::protocol::{ClaimState, Holder, Name, NodeKey, Outcome};
use crate::tasks::journal::Note;

impl Table {
    /// Replaces the excluded nodes. The done claims that one of them has reopened are done again.
    pub(super) fn exclude(&mut self, nodes: Excluded) {
        self.is_version_2 = true;
        let before = std::mem::take(&mut self.tasks.exclusions.nodes);

        // When the exclusion of a node ends, its reopenings count again.
        for node in before.keys().filter(|node| !nodes.contains_key(*node)) {
            for done in self.tasks.journal.reopened_by(node) {
                let Some(mut own) = self.leases.get(&done.name).cloned() else { continue };
                if self.tasks.has_version_6() {
                    // An outage may have shortened it.
                    own.expires_at = done.expires_at;
                }
                if own == done {
                    self.end(&done.name, ClaimState::Released);
                }
            }
        }

        self.end_claims_of_denied(&nodes);

        for node in nodes.keys().filter(|node| !before.contains_key(*node)) {
            for done in self.tasks.journal.reopened_by(node) {
                if done.expires_at > self.clock && !self.leases.contains_key(&done.name) {
                    self.note(done.seen_at(self.clock));
                    self.insert(done.seen_at(self.clock));
                }
            }
        }

        self.tasks.exclude(nodes, self.clock);
    }

    /// Ends the claims of those of `nodes` that have a keep list. Done ones go too: no list names
    /// them, and a thief could stop work with them.
    fn end_claims_of_denied(&mut self, nodes: &Excluded) {
        let mut denied = self.tasks.keep_lists();
        denied.retain(|node, _| nodes.contains_key(node));
        if denied.is_empty() {
            return;
        }

        let mut names = Vec::new();
        for lease in self.leases.values() {
            if denied.contains_key(&lease.holder.node) {
                names.push(lease.name.clone());
            }
        }
        for name in names {
            self.end(&name, ClaimState::Expired);
        }
    }

    /// Frees a claim that is done, or that is held with the fence `revoked`.
    pub(super) fn reopen(&mut self, name: &Name, by: &Holder, revoked: Option<u64>) -> Outcome {
        let Some(lease) = self.leases.get(name).cloned() else {
            if revoked.is_none() {
                self.end_positions(name);
            }
            return Outcome::Lost;
        };
        let is_held = lease.state == ClaimState::Held;
        let may_reopen = match revoked {
            Some(fence) => fence == lease.fence,
            None => !is_held,
        };
        if !may_reopen {
            return Outcome::Taken(Box::new(lease.seen_at(self.clock)));
        }

        self.end(name, ClaimState::Released);
        if !is_held {
            let event = self.tasks.events_mut().next();
            self.claim_events.note_reopening(name, event, lease.fence);
        }

        if self.tasks.has_version_3()
            && let Some(at_ms) = self.tasks.unix_ms(self.clock)
        {
            let note = Note::Reopened { fence: lease.fence };
            // The journal keeps the done claim of another node, so that `exclude` can restore it.
            let is_done_by_other = !is_held && lease.holder.node != by.node;
            let reopened = if is_done_by_other { Some(Box::new(lease)) } else { None };
            self.tasks.journal.note(at_ms, name, by, note, reopened);
        }
        Outcome::Applied
    }

    /// The node that has the claim `name` with this fence.
    pub fn holder_with(&self, name: &Name, fence: u64) -> Option<NodeKey> {
        self.leases.get(name).filter(|lease| lease.fence == fence).map(|lease| lease.holder.node)
    }

    pub(super) fn changes_by(&self, region: &str, query: &ChangesQuery) -> TaskReply {
        let leases = self.leases.values().filter(|lease| lease.name.region == region);
        TaskReply::Changes(self.tasks.changes_by(region, leases, query))
    }
}
