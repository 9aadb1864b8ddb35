//! Reads the tasks of a queue, page by page.

use std::time::Duration;

use knhk_mesh_gateway::operations::ListTasks;
use knhk_mesh_gateway::queues::Queue;
use knhk_mesh_gateway::tasks::Task;

use super::link::Link;
use crate::failure::Failure;

pub(crate) const PAGE_SIZE: usize = 500;

/// Up to [`PAGE_SIZE`] tasks whose numbers follow `after`.
pub(crate) async fn page(
    link: &Link,
    queue: &str,
    state: Option<&str>,
    after: u64,
) -> Result<Vec<Task>, Failure> {
    let list = ListTasks::new().queue(queue.to_owned()).state(state.map(String::from));
    // The leader rate-limits long pages.
    link.with_extra_timeout(Duration::from_secs(5))
        .call_retrying(list.limit(PAGE_SIZE).after(after))
        .await
}

pub(crate) async fn all(
    link: &Link,
    queue: &str,
    state: Option<&str>,
) -> Result<Vec<Task>, Failure> {
    let mut all: Vec<Task> = Vec::new();
    loop {
        let page = page(link, queue, state, all.last().map_or(0, |last| last.number)).await?;
        let is_last = page.len() < PAGE_SIZE;
        all.extend(page);
        if is_last {
            return Ok(all);
        }
    }
}

pub(crate) fn total(queue: &Queue) -> u64 {
    queue.waiting + queue.held + queue.done + queue.failed + queue.cancelled
}

pub(crate) fn has_no_tasks(queue: &Queue) -> bool {
    total(queue) == 0
}

/// Whether `task` only stands for one that a damaged disk has lost.
pub(crate) fn is_lost(task: &Task) -> bool {
    task.fence == 0 && task.error.as_deref() == Some(knhk_mesh::tasks::TaskInfo::LOST)
}
