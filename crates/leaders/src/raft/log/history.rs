//! What a log says about its own past, for the comparison with another copy (ADR 0114).

use std::cmp::Ordering;

use openraft::{EntryPayload, LogId, StoredMembership, Vote};

use super::State;
use crate::protocol::copies::LogEnd;
use crate::protocol::merge::EventId;
use crate::protocol::{NodeKey, VoterId};

impl State {
    /// The newest members, also if their entry is not applied yet.
    pub(crate) fn members(&self) -> StoredMembership<VoterId, NodeKey> {
        let newest = self.unapplied().rev().find_map(|entry| match &entry.payload {
            EntryPayload::Membership(it) => {
                Some(StoredMembership::new(Some(entry.log_id), it.clone()))
            }
            _ => None,
        });
        newest.unwrap_or_else(|| self.applied.last_membership.clone())
    }

    pub(crate) fn term(&self) -> u64 {
        self.vote.unwrap_or_default().leader_id.term
    }

    pub(crate) fn has_voted_for(&self, id: VoterId) -> bool {
        self.vote.is_some_and(|vote| vote.leader_id.voted_for() == Some(id))
    }

    /// Keeps a leader that starts from this log from resuming its term.
    pub(crate) fn end_term(&mut self) {
        self.vote.iter_mut().for_each(|vote| vote.committed = false);
    }

    /// The last entry that is known to be committed. After a restart, the entries since the
    /// snapshot are not applied yet, but each batch says how many its leader had applied.
    fn last_committed(&self) -> Option<LogId<VoterId>> {
        // A single voter has committed an entry before any learner gets it.
        if let Some(last) = self.last_log_id()
            && self.members().voter_ids().eq([last.leader_id.node_id])
        {
            return Some(last);
        }

        let batches = || {
            self.unapplied().filter_map(|entry| match &entry.payload {
                EntryPayload::Normal(batch) => Some((entry.log_id, batch.after)),
                _ => None,
            })
        };

        let applied_by_leader = batches().map(|(_, after)| after).max().unwrap_or(0);
        let ahead = applied_by_leader.saturating_sub(self.table.batches) as usize;
        batches().take(ahead).last().map(|(id, _)| id).or(self.last_applied())
    }

    /// Whether a leader with this `vote`, whose log has these `entries`, lacks a committed one of
    /// this log. Raft rules that out, unless a voter that has elected it has gone back in time.
    pub(crate) fn has_diverged_from(
        &self,
        vote: Vote<VoterId>,
        mut entries: impl Iterator<Item = LogId<VoterId>>,
    ) -> bool {
        let Some(committed) = self.last_committed() else { return false };
        // A deposed leader may have entries that were never committed.
        let is_current = vote >= self.vote.unwrap_or_default();

        is_current
            && entries.any(|entry| match entry.index.cmp(&committed.index) {
                Ordering::Less => entry > committed,
                Ordering::Equal => entry != committed,
                Ordering::Greater => false,
            })
    }

    /// The ids of the batches up to the entry `last` that are not applied yet. After a restart,
    /// those are thousands, and applying them to a copy of the table would block the voter.
    fn unapplied_ids(&self, last: Option<LogId<VoterId>>) -> impl Iterator<Item = EventId> {
        let last_index = last.map(|id| id.index);
        let entries = self.unapplied().take_while(move |it| Some(it.log_id.index) <= last_index);
        self.table.ids_of(entries.filter_map(|entry| match &entry.payload {
            EntryPayload::Normal(batch) => Some(batch),
            _ => None,
        }))
    }

    fn end_at(&self, last: Option<LogId<VoterId>>) -> LogEnd {
        LogEnd { last, head: self.unapplied_ids(last).last().unwrap_or(self.table.head()) }
    }

    pub(crate) fn end(&self) -> LogEnd {
        self.end_at(self.last_log_id())
    }

    /// The end of the part that is known to be committed.
    pub(crate) fn committed_end(&self) -> LogEnd {
        self.end_at(self.last_committed())
    }

    /// Whether the log that ends at `other` is a part of this one.
    pub(crate) fn contains(&self, LogEnd { last, head }: LogEnd) -> bool {
        let Some(last) = last else { return true };
        let entry = self.entries_in(last.index..=last.index).next();
        let has_entry = match (entry.and_then(Result::ok), self.purged) {
            (Some(entry), _) => entry.log_id == last,
            (None, Some(purged)) => purged == last || (last.index < purged.index && last < purged),
            (None, None) => false,
        };
        let mut unapplied = self.unapplied_ids(self.last_log_id());
        has_entry && (head == 0 || self.table.knows(head) || unapplied.any(|id| id == head))
    }
}
