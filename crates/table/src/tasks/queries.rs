//! Dispatches a query to the part of the table that answers it.

use std::ops::Bound;
use std::time::Duration;

use super::Tasks;
use super::queue::{Detail, Queue};
use crate::protocol::attempts::{Fingerprint, Novelty};
use crate::protocol::forgotten::FAILURES_PER_PAGE;
use crate::protocol::inspection::{BatchQuery, Search};
use crate::protocol::results::ResultQuery;
use crate::protocol::tasks::{ContentUse, Counts, TaskQuery, TaskReply};
use crate::protocol::{Name, PAGE};

impl Tasks {
    pub(crate) fn task_query(
        &self,
        name: &Name,
        task_query: &TaskQuery,
        clock: Duration,
    ) -> TaskReply {
        let queue = self.queues.get(name);

        let tasks = match task_query {
            TaskQuery::Wait { until_empty: true } if self.counts(name).needs_input => {
                return TaskReply::NeedsInput(self.counts(name));
            }
            TaskQuery::Counts | TaskQuery::Wait { .. } => {
                return TaskReply::Counts(self.counts_at(name, clock));
            }
            TaskQuery::Obstacles { after } => {
                return TaskReply::Obstacles(self.obstacles(name, after, clock));
            }
            TaskQuery::Questions { after } => queue.map(|queue| queue.questions(*after, clock)),
            TaskQuery::InOrder(ids) => queue.map(|queue| queue.in_order(ids, clock)),
            TaskQuery::Settings { after } => {
                return self.settings_reply(name, after.as_deref(), clock);
            }
            TaskQuery::Export { after } => return self.export_page(name, *after, clock),
            TaskQuery::Queues => return TaskReply::Queues(self.queues_after(name)),
            TaskQuery::AllCounts => return self.counts_with_forgotten(name, clock),
            TaskQuery::Compare(tasks) => return TaskReply::Compared(self.novelties(name, tasks)),
            TaskQuery::InUse(contents) => return self.content_use(&name.region, contents),
            TaskQuery::Contents(wanted) => {
                return TaskReply::Contents(self.content_page(&name.region, wanted));
            }
            // The leader knows the workers, and the table does not.
            TaskQuery::Workers => return TaskReply::Workers(Vec::new()),
            // The table answers, because it also has the claims.
            TaskQuery::ChangesBy(_) | TaskQuery::DoneEvents { .. } => None,
            // The table answers, because a position is a time of its last batch.
            TaskQuery::Finished { .. } => None,
            TaskQuery::Results(query) => return self.results_page(name, query, clock),
            TaskQuery::TaskEvents { after } => {
                return TaskReply::Events(self.event_rows(name, *after));
            }
            TaskQuery::Search { search, limit } => return self.search(name, search, *limit, clock),
            TaskQuery::Batch(query) => return self.batch_page(name, query, clock),
            TaskQuery::Failures => {
                return TaskReply::Failures(queue.map(Queue::failures).unwrap_or_default());
            }
            TaskQuery::ForgottenFailures { from } => return self.failures_page(name, from.clone()),
            TaskQuery::Tree { id } => return self.tree_reply(name, id, clock),
            TaskQuery::Steps { id, after } => return self.step_page(name, id, *after, clock),
            TaskQuery::EarlierStarts { id, since } => return self.starts_reply(name, id, *since),
            TaskQuery::SubtaskQuestions { id, after } => {
                return self.questions_reply(name, id.as_deref(), after.as_ref());
            }
            TaskQuery::QuestionDigest { .. } => return self.question_digest(),
            TaskQuery::FinishedWork(query) => return self.work_reply(name, query),
            TaskQuery::TreeAttempts(query) => return self.attempts_reply(name, query),
            TaskQuery::OfKeys(query) => return self.keys_reply(name, query, clock),
            TaskQuery::LastHour => return self.last_hour(name, clock),
            TaskQuery::Tasks { state, after } => {
                queue.map(|queue| queue.page(*state, *after, Detail::Version2, clock))
            }
            TaskQuery::TasksInFull { state, after, with_history } => {
                let detail = if *with_history { Detail::All } else { Detail::NoHistory };
                queue.map(|queue| queue.page(*state, *after, detail, clock))
            }
            TaskQuery::Task { id } | TaskQuery::Attempt { id, .. } => {
                queue.map(|queue| queue.lookup(id, Detail::Version2, clock))
            }
            TaskQuery::TaskInFull { id } => return self.task_in_full(name, id, clock),
            TaskQuery::Sample => queue.map(|queue| queue.sample(Detail::Version2, clock)),
            TaskQuery::SampleInFull => queue.map(|queue| queue.sample(Detail::NoHistory, clock)),
        };

        let mut tasks = tasks.unwrap_or_default();
        if task_query.version() >= 3 {
            self.mark_waits(name, &mut tasks, clock);
        }
        TaskReply::Tasks(tasks)
    }

    fn settings_reply(&self, name: &Name, after: Option<&str>, clock: Duration) -> TaskReply {
        TaskReply::Settings(self.settings_page(&name.region, after, clock))
    }

    fn export_page(&self, name: &Name, after: u64, clock: Duration) -> TaskReply {
        let page = self.queues.get(name).map(|queue| queue.export(after, clock));
        TaskReply::Tasks(page.unwrap_or_default())
    }

    fn task_in_full(&self, name: &Name, id: &str, clock: Duration) -> TaskReply {
        let Some(queue) = self.queues.get(name) else { return TaskReply::Tasks(Vec::new()) };

        let mut found = queue.lookup(id, Detail::All, clock);
        self.mark_waits(name, &mut found, clock);
        for task in &mut found {
            self.totals.mark_steps(queue, task);
        }
        TaskReply::Tasks(found)
    }

    fn counts_with_forgotten(&self, name: &Name, clock: Duration) -> TaskReply {
        let forgotten = self.queues.get(name).map_or(0, |queue| queue.forgotten);
        // The voter fills in the epoch.
        TaskReply::AllCounts { counts: self.counts_at(name, clock), forgotten, epoch: 0 }
    }

    fn results_page(&self, name: &Name, query: &ResultQuery, clock: Duration) -> TaskReply {
        let page = self.queues.get(name).unwrap_or(&Queue::default()).results(query, clock);
        TaskReply::Results(Box::new(page))
    }

    fn starts_reply(&self, name: &Name, id: &str, since: u64) -> TaskReply {
        TaskReply::EarlierStarts(Box::new(self.earlier_starts(name, id, since)))
    }

    fn questions_reply(
        &self,
        name: &Name,
        id: Option<&str>,
        after: Option<&(Name, u64)>,
    ) -> TaskReply {
        TaskReply::SubtaskQuestions(Box::new(self.subtask_questions(name, id, after)))
    }

    const fn question_digest(&self) -> TaskReply {
        TaskReply::QuestionDigest(self.totals.question_digest)
    }

    fn search(&self, name: &Name, search: &Search, limit: u16, clock: Duration) -> TaskReply {
        let step = self.queues.get(name).map(|queue| queue.search(search, limit.into(), clock));
        let mut step = step.unwrap_or_default();
        self.mark_waits(name, &mut step.found, clock);
        TaskReply::Found(step)
    }

    fn batch_page(&self, name: &Name, query: &BatchQuery, clock: Duration) -> TaskReply {
        let step = self.queues.get(name).map(|queue| queue.batch_page(query, clock));
        let mut step = step.unwrap_or_default();
        self.mark_waits(name, &mut step.found, clock);
        TaskReply::Found(step)
    }

    fn failures_page(&self, name: &Name, from: Option<String>) -> TaskReply {
        TaskReply::ForgottenFailures(self.forgotten_failures(name, from, FAILURES_PER_PAGE))
    }

    fn last_hour(&self, name: &Name, clock: Duration) -> TaskReply {
        let now_ms = self.unix_ms(clock).unwrap_or(0);
        let hour = self.queues.get(name).unwrap_or(&Queue::default()).last_hour(now_ms);
        TaskReply::LastHour(Box::new(hour))
    }

    fn content_use(&self, region: &str, contents: &[Fingerprint]) -> TaskReply {
        let are_used = contents.iter().map(|content| self.uses(region, *content)).collect();
        TaskReply::InUse(ContentUse { are_used, digest: self.totals.in_use_digest })
    }

    fn novelties(&self, name: &Name, tasks: &[(String, Fingerprint)]) -> Vec<Novelty> {
        let Some(queue) = self.queues.get(name) else { return vec![Novelty::New; tasks.len()] };

        let replaces_lost = self.has_version_5();
        tasks.iter().map(|(id, body)| queue.novelty(id, *body, replaces_lost)).collect()
    }

    /// A page of the queues that follow `name` in its region, with their counts.
    fn queues_after(&self, name: &Name) -> Vec<(String, Counts)> {
        let mut page = Vec::new();
        for (later, queue) in self.queues.range((Bound::Excluded(name), Bound::Unbounded)) {
            if later.region != name.region || page.len() == PAGE {
                break;
            }
            // A queue that has only hidden tasks is not listed.
            if queue.counts().total() > 0 && !later.is_for_steps() {
                page.push((later.text.clone(), self.counts(later)));
            }
        }
        page
    }
}
