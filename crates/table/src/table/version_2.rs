//! What protocol version 2 adds to the table: tasks, reserved paths, and more about done claims.
//!
//! Voters of version 1 would compute another table. So the first command of version 2 marks the
//! table, and only a marked table follows the new rules or has more bytes in its snapshot.
//! Later versions have such a mark too.

use std::time::Duration;

use super::{MAX_CLAIMS, Table};
use crate::protocol::tasks::{Counts, TaskOp, TaskQuery, TaskReply, TaskRequest};
use crate::protocol::{Action, ClaimState, Holder, Lease, Name, NodeKey, Outcome, StoredLease};

impl Table {
    /// The last protocol version that has changed the rules of a table. A table rises no further,
    /// so that every node that knows those rules can vote.
    pub const NEWEST_VERSION: u8 = 7;

    /// The protocol version that a voter has to read.
    pub fn version(&self) -> u8 {
        if self.tasks.has_version_4() && self.tasks.has_version_7() {
            7
        } else if self.tasks.has_version_4() && self.tasks.has_version_6() {
            6
        } else if self.tasks.has_version_4() && self.tasks.has_version_5() {
            5
        } else if self.tasks.has_version_4() {
            4
        } else if self.tasks.has_version_3() {
            3
        } else if self.has_version_2() {
            2
        } else {
            1
        }
    }

    /// Whether the table follows the rules of protocol version 2 or later.
    pub(super) const fn has_version_2(&self) -> bool {
        self.is_version_2
    }

    /// The time that the history of a task would get `elapsed` after the last batch.
    pub fn unix_ms(&self, elapsed: Duration) -> Option<u64> {
        self.tasks.unix_ms(self.clock.saturating_add(elapsed))
    }

    /// The time of the last batch, if a request about tasks has set the wall clock.
    pub fn changed_ms(&self) -> Option<u64> {
        // After an import, that clock starts in 1970.
        self.unix_ms(Duration::ZERO).filter(|time| *time > 1_700_000_000_000)
    }

    /// Whether the quota of `node` allows `count` more claims.
    pub(super) fn has_quota(&self, node: &NodeKey, count: usize) -> bool {
        // The node's own claims count twice, so that it gets half of what the others leave.
        let mut used = self.leases.len() + self.by_node.get(node).copied().unwrap_or(0);
        if self.has_version_2() {
            // Done claims have a limit of their own (ADR 0077).
            used = used.saturating_sub(self.done_quota_used(node));
        }
        used + 2 * count <= MAX_CLAIMS + 1
    }

    /// The done claims, with those of `node` counted twice.
    pub(super) fn done_quota_used(&self, node: &NodeKey) -> usize {
        self.done + self.done_by_node.get(node).copied().unwrap_or(0)
    }

    pub(super) fn mark_done(&mut self, held: Lease, left: Duration) -> Outcome {
        if self.has_version_2() && self.done_quota_used(&held.holder.node) >= MAX_CLAIMS {
            return Outcome::Full;
        }

        let done = Lease { state: ClaimState::Done, left, ..held };
        let event = self.tasks.events_mut().next();
        self.claim_events.note_done(&done.name, event);
        self.note(done.clone());
        self.insert(done);
        Outcome::Applied
    }

    pub(super) fn request(&mut self, mut request: TaskRequest) -> Outcome {
        if !self.decides(&request.name.region) {
            return Outcome::Elsewhere;
        }

        self.is_version_2 = true;
        if self.tasks.exclusions.nodes.contains_key(&request.holder.node) {
            // The leader accepted it just before it heard of the exclusion, or of its end.
            return Outcome::Elsewhere;
        }

        let version = request.op.version();
        if version >= 5 {
            if !self.tasks.has_version_4() {
                return Outcome::Outdated;
            }
            self.tasks.set_version_5(true);
        }
        if version >= 6 {
            self.tasks.enable_version_6();
        }
        if version >= 7 {
            self.tasks.enable_version_7();
            self.tasks.store_attachments(&request.name.region, &mut request.op);
        }

        match request.op {
            TaskOp::MergeCopy(merge) => self.merge(&request.name, &request.holder, *merge),
            TaskOp::Paths { paths, action } => {
                let region = &request.name.region;
                let names: Vec<Name> =
                    paths.into_iter().map(|text| Name { region: region.clone(), text }).collect();
                self.paths(&names, &request.holder, action)
            }
            TaskOp::DoneFor(time) => self.done_for(&request.name, &request.holder, time),
            TaskOp::Reopen => self.reopen(&request.name, &request.holder, None),
            TaskOp::Revoke { fence, .. } => {
                self.reopen(&request.name, &request.holder, Some(fence))
            }
            _ => self.tasks.execute(request, self.clock, &mut self.last_fence),
        }
    }

    /// Marks the claim of `holder` as done for `time`, unless it is done already.
    fn done_for(&mut self, name: &Name, holder: &Holder, time: Duration) -> Outcome {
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

    /// Applies `action` to several paths. A grant has the greatest of their fences.
    fn paths(&mut self, names: &[Name], holder: &Holder, action: Action) -> Outcome {
        let mut missing = 0;
        for name in names {
            if self.leases.get(name).is_none_or(|lease| lease.holder != *holder) {
                missing += 1;
            }
        }

        // The checks come first, so that either all paths are taken or renewed, or none.
        match action {
            Action::Take(_) => {
                if let Some(other) = names.iter().find_map(|name| self.overlap(name, holder)) {
                    return Outcome::Taken(Box::new(other.seen_at(self.clock)));
                }
                if missing > 0 && !self.has_quota(&holder.node, missing) {
                    return Outcome::Full;
                }
            }
            Action::Renew(_) if missing > 0 => return Outcome::Lost,
            _ => {}
        }

        let mut greatest_fence: Option<u64> = None;
        for name in names {
            if let Outcome::Granted { fence } = self.claim(name.clone(), holder.clone(), action) {
                greatest_fence = greatest_fence.max(Some(fence));
            }
        }
        match greatest_fence {
            Some(fence) => Outcome::Granted { fence },
            None => Outcome::Applied,
        }
    }

    /// A claim of another holder on this path, on a folder above it, or on a path below it.
    fn overlap(&self, path: &Name, holder: &Holder) -> Option<&StoredLease> {
        let inside = Name { region: path.region.clone(), text: format!("{}/", path.text) };

        // The last slash stands for the path itself.
        for (end, _) in inside.text.match_indices('/') {
            let above = Name { region: path.region.clone(), text: inside.text[..end].into() };
            if let Some(lease) = self.leases.get(&above)
                && blocks_path(lease, path, holder)
            {
                return Some(lease);
            }
        }

        let following = self.leases.range(inside.clone()..).map(|(_, lease)| lease);
        let mut below = following.take_while(|lease| lease.name.starts_with(&inside));
        below.find(|lease| blocks_path(lease, path, holder))
    }

    /// Answers a query about tasks, `elapsed` after the last batch.
    pub fn task_query(&self, name: &Name, task_query: &TaskQuery, elapsed: Duration) -> TaskReply {
        match task_query {
            TaskQuery::Finished { after } => {
                TaskReply::Finished(self.tasks.finished_ids(name, *after, self.clock))
            }
            TaskQuery::ChangesBy(query) => self.changes_by(&name.region, query),
            TaskQuery::DoneEvents { names } => {
                TaskReply::Events(self.done_events(&name.region, names))
            }
            _ => self.tasks.task_query(name, task_query, self.clock.saturating_add(elapsed)),
        }
    }

    /// The name and the counts of each queue that has visible tasks.
    pub fn queues(&self) -> impl Iterator<Item = (&str, Counts)> {
        self.queues_after(Duration::ZERO)
    }

    /// The same, `elapsed` after the last batch. A throttle gets tokens without a batch.
    pub fn queues_after(&self, elapsed: Duration) -> impl Iterator<Item = (&str, Counts)> {
        self.tasks.all_counts(elapsed)
    }
}

/// Whether an overlapping `lease` keeps `holder` from `path`. A done one blocks only its own path.
fn blocks_path(lease: &StoredLease, path: &Name, holder: &Holder) -> bool {
    match lease.state {
        ClaimState::Held => lease.holder != *holder,
        _ => lease.name == *path,
    }
}
