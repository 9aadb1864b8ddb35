//! Routes a [`TaskRequest`] or a [`TaskQuery`] to the claims or to the tasks.

use std::time::Duration;

use super::Table;
use crate::protocol::tasks::{Counts, TaskOp, TaskQuery, TaskReply, TaskRequest};
use crate::protocol::{Name, Outcome};

impl Table {
    pub(super) fn request(&mut self, mut request: TaskRequest) -> Outcome {
        if !self.decides(&request.name.region) {
            return Outcome::Elsewhere;
        }

        self.is_version_2 = true;
        if self.tasks.exclusions.nodes.contains_key(&request.holder.node) {
            // The leader accepted it just before it heard of the exclusion, or of its end.
            return Outcome::Elsewhere;
        }

        if request.op.is_about_steps() && !self.tasks.has_version_8() {
            return Outcome::Outdated;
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
