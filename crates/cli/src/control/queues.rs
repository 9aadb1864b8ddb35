//! Reads the tasks of a queue, page by page.

use std::collections::BTreeMap;
use std::time::Duration;

use knhk_mesh_gateway::operations::{ListTasks, WaitForQuestions};
use knhk_mesh_gateway::queues::Queue;
use knhk_mesh_gateway::tasks::Task;

use super::link::Link;
use crate::failure::Failure;

pub(crate) const PAGE_SIZE: usize = 500;

/// The pages of a queue, in the order in which the tasks were added.
pub(crate) struct Pages {
    link: Link,
    request: ListTasks,
    has_ended: bool,
}

impl Pages {
    pub(crate) fn new(link: &Link, queue: &str, state: Option<&str>) -> Self {
        // The leader rate-limits long pages.
        let link = link.with_extra_timeout(Duration::from_secs(5));
        let request = ListTasks::new().queue(queue.to_owned()).state(state.map(String::from));
        Pages { link, request: request.limit(PAGE_SIZE), has_ended: false }
    }

    /// Lets the leader skip the tasks of other batches.
    pub(crate) fn for_batch(mut self, batch: Option<&str>) -> Self {
        self.request.batch = batch.map(String::from);
        self
    }

    /// Only the tasks with this key, or with keys that begin so. They are sorted by their keys.
    pub(crate) fn for_keys(mut self, key: Option<String>, prefix: Option<String>) -> Self {
        (self.request.key, self.request.key_prefix) = (key, prefix);
        self
    }

    pub(crate) async fn next(&mut self) -> Result<Option<Vec<Task>>, Failure> {
        if self.has_ended {
            return Ok(None);
        }

        let page = self.link.call_retrying(self.request.clone()).await?;
        self.has_ended = page.len() < PAGE_SIZE;
        let Some(last) = page.last() else { return Ok(None) };
        self.request.after = last.number;
        if self.request.key_prefix.is_some() {
            self.request.after_key.clone_from(&last.key);
        }
        Ok(Some(page))
    }

    /// The tasks of all pages that are wanted.
    pub(crate) async fn matching(
        mut self,
        is_wanted: impl Fn(&Task) -> bool,
    ) -> Result<Vec<Task>, Failure> {
        let mut found = Vec::new();
        while let Some(mut page) = self.next().await? {
            page.retain(&is_wanted);
            found.append(&mut page);
        }
        Ok(found)
    }
}

/// Adds the questions of their open waits to listed tasks, as their `subtask_questions`.
pub(crate) async fn add_questions_of_waits(
    link: &Link,
    queue: &str,
    tasks: &mut [Task],
) -> Result<(), Failure> {
    let may_ask = |task: &Task| matches!(task.waits_for.as_deref(), Some("signal" | "subtasks"));
    if !tasks.iter().any(may_ask) {
        return Ok(());
    }

    let mut by_task: BTreeMap<String, Vec<_>> = BTreeMap::new();
    for asked in link.call_retrying(WaitForQuestions::new(queue)).await?.questions {
        if asked.signal.is_some() && asked.queue == queue {
            by_task.entry(asked.id.clone()).or_default().push(asked);
        }
    }
    for task in tasks {
        task.subtask_questions = by_task.remove(&task.id).unwrap_or_default();
    }
    Ok(())
}

pub(crate) fn total(queue: &Queue) -> u64 {
    queue.waiting + queue.held + queue.done + queue.failed + queue.cancelled
}

pub(crate) fn has_no_tasks(queue: &Queue) -> bool {
    total(queue) == 0
}
