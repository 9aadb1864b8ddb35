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
    /// The protocol version that a voter has to read.
    pub fn version(&self) -> u8 {
        match (self.tasks.events().is_on(), self.tasks.is_version_3()) {
            (true, _) if self.tasks.is_version_5() => 5,
            (true, _) => 4,
            (_, true) => 3,
            _ => 1 + u8::from(self.is_version_2),
        }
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

    /// Whether done claims may soon crowd out held ones, with which they share a limit in version
    /// 1.
    pub fn wants_version_2(&self) -> bool {
        !self.is_version_2 && self.done >= MAX_CLAIMS / 8
    }

    /// Whether the quota of `node` allows `count` more claims.
    pub(super) fn has_quota(&self, node: &NodeKey, count: usize) -> bool {
        let all = self.leases.len() + self.by_node.get(node).copied().unwrap_or(0);
        let done = if self.is_version_2 { self.done_quota_used(node) } else { 0 };
        all.saturating_sub(done) + 2 * count <= MAX_CLAIMS + 1
    }

    /// The done claims, with those of `node` counted twice.
    pub(super) fn done_quota_used(&self, node: &NodeKey) -> usize {
        self.done + self.done_by_node.get(node).copied().unwrap_or(0)
    }

    pub(super) fn mark_done(&mut self, held: Lease, left: Duration) -> Outcome {
        if self.is_version_2 && self.done_quota_used(&held.holder.node) >= MAX_CLAIMS {
            return Outcome::Full;
        }
        let done = Lease { state: ClaimState::Done, left, ..held };
        let event = self.tasks.events_mut().next();
        self.claim_events.note_done(&done.name, event);
        self.note(done.clone());
        self.insert(done);
        Outcome::Applied
    }

    pub(super) fn request(&mut self, request: TaskRequest) -> Outcome {
        if !self.decides(&request.name.region) {
            return Outcome::Elsewhere;
        }
        self.is_version_2 = true;
        if self.tasks.exclusions.nodes.contains_key(&request.holder.node) {
            // The leader accepted it just before it heard of the exclusion, or of its end.
            return Outcome::Elsewhere;
        }
        if request.op.version() >= 5 {
            if self.version() < 4 {
                return Outcome::Outdated;
            }
            self.tasks.set_version_5(true);
        }
        if let TaskOp::MergeCopy(merge) = request.op {
            return self.merge(&request.name, &request.holder, *merge);
        }
        let lease =
            |table: &Table| table.leases.get(&request.name).map(|lease| lease.seen_at(table.clock));
        match &request.op {
            TaskOp::Paths { paths: names, action } => {
                let name = |text: &String| Name { text: text.clone(), ..request.name.clone() };
                self.paths(&names.iter().map(name).collect::<Vec<_>>(), &request.holder, *action)
            }
            TaskOp::DoneFor(time) => {
                match lease(self).filter(|lease| lease.holder == request.holder) {
                    Some(held) if held.state == ClaimState::Held => self.mark_done(held, *time),
                    Some(_) => Outcome::Applied,
                    None => Outcome::Lost,
                }
            }
            TaskOp::Reopen => self.reopen(&request.name, &request.holder, None),
            TaskOp::Revoke { fence, .. } => {
                self.reopen(&request.name, &request.holder, Some(*fence))
            }
            _ => self.tasks.execute(request, self.clock, &mut self.last_fence),
        }
    }

    fn paths(&mut self, names: &[Name], holder: &Holder, action: Action) -> Outcome {
        let is_own =
            |name: &Name| self.leases.get(name).is_some_and(|lease| lease.holder == *holder);
        let missing = names.iter().filter(|name| !is_own(name)).count();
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
        let outcomes = names.iter().map(|name| self.claim(name.clone(), holder.clone(), action));
        let fences = outcomes.filter_map(|outcome| match outcome {
            Outcome::Granted { fence } => Some(fence),
            _ => None,
        });
        fences.max().map_or(Outcome::Applied, |fence| Outcome::Granted { fence })
    }

    /// A claim of another holder on this path, on a folder above it, or on a path below it.
    fn overlap(&self, path: &Name, holder: &Holder) -> Option<&StoredLease> {
        let named = |text: String| Name { region: path.region.clone(), text };
        let inside = named(format!("{}/", path.text));
        let above = inside.text.match_indices('/');
        let above = above.filter_map(|(end, _)| self.leases.get(&named(inside.text[..end].into())));
        let below = self.leases.range(inside.clone()..).map(|(_, lease)| lease);
        let mut all = above.chain(below.take_while(|lease| lease.name.starts_with(&inside)));
        all.find(|lease| match lease.state {
            ClaimState::Held => lease.holder != *holder,
            _ => lease.name == *path,
        })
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
        self.tasks.all_counts()
    }
}
