//! A batch: the tasks BATCH-1, BATCH-2 and so on, which were added as one list.

use knhk_mesh_gateway::operations::{GetQueue, GetTask};
use knhk_mesh_gateway::tasks::Task;

use super::claimant::random_nonce;
use super::link::Link;
use super::queues::Pages;
use crate::failure::{Code, Failure};

/// The maximum number of entries of `after` that a node accepts.
const MAX_DEPENDENCIES: usize = 256;

pub(crate) fn random_name() -> String {
    format!("{:012x}", random_nonce() & 0xffff_ffff_ffff)
}

/// The id of the task at `index`, which counts from 0.
pub(crate) fn id(batch: &str, index: usize) -> String {
    format!("{batch}-{}", index + 1)
}

/// The inverse of [`id`].
fn parse(id: &str) -> Option<(&str, usize)> {
    let (batch, number) = id.rsplit_once('-')?;
    let index = number.parse::<usize>().ok()?.checked_sub(1)?;
    (!number.starts_with(['0', '+'])).then_some((batch, index))
}

/// The index of a task, if it belongs to `batch`.
pub(crate) fn index(batch: &str, id: &str) -> Option<usize> {
    parse(id).filter(|(name, _)| *name == batch).map(|(_, index)| index)
}

/// Whether a task that the node has listed for `batch` counts for it. The leader also lists the
/// placeholders of tasks whose ids a damaged disk has lost, if they may have been in it.
pub(crate) fn is_member(batch: &str, task: &Task) -> bool {
    index(batch, &task.id).is_some() || has_lost_id(task)
}

pub(crate) fn has_lost_id(task: &Task) -> bool {
    task.is_lost() && task.id.starts_with("lost.")
}

/// The tasks of `batch` in the queue. Fails if there is none, because the name may be mistyped.
pub(crate) async fn tasks(link: &Link, queue: &str, batch: &str) -> Result<Vec<Task>, Failure> {
    let pages = Pages::new(link, queue, None).for_batch(Some(batch));
    let tasks = pages.matching(|task| is_member(batch, task)).await?;
    if tasks.is_empty() {
        return Err(unknown(queue, batch));
    }
    Ok(tasks)
}

/// Like [`tasks`], but keeps only the ids of those that are wanted.
pub(crate) async fn ids(
    link: &Link,
    queue: &str,
    batch: &str,
    is_wanted: impl Fn(&Task) -> bool,
) -> Result<Vec<String>, Failure> {
    let mut pages = Pages::new(link, queue, None).for_batch(Some(batch));
    let mut ids = Vec::new();
    let mut exists = false;
    while let Some(mut page) = pages.next().await? {
        page.retain(|task| is_member(batch, task));
        exists |= !page.is_empty();
        ids.extend(page.into_iter().filter(&is_wanted).map(|task| task.id));
    }

    if !exists {
        return Err(unknown(queue, batch));
    }
    Ok(ids)
}

/// How many tasks of `batch` had failed or were cancelled when they were forgotten.
pub(crate) async fn forgotten_failed(
    link: &Link,
    queue: &str,
    batch: &str,
) -> Result<u64, Failure> {
    let of_batch = GetQueue::new(queue).forgotten_in(batch.to_owned());
    Ok(link.call_retrying(of_batch).await?.forgotten_failed)
}

fn unknown(queue: &str, batch: &str) -> Failure {
    let message = format!("the queue {queue} has no tasks of the batch {batch}");
    let help = format!("`knhk-mesh task list {queue}` shows the ids");
    Failure::new(Code::NotFound, &message, &help)
}

/// If there are too many dependencies, replaces the ids of a complete batch by the batch's name.
pub(crate) async fn dependencies(
    link: &Link,
    queue: &str,
    mut ids: Vec<String>,
) -> Result<Vec<String>, Failure> {
    if ids.len() <= MAX_DEPENDENCIES {
        return Ok(ids);
    }
    let exists =
        async |id: &str| match link.call_retrying(GetTask::new(format!("{queue}/{id}"))).await {
            Err(why) if why.is(Code::NotFound) => Ok(false),
            answer => answer.map(|_| true),
        };
    ids.sort_unstable();
    ids.dedup();
    let firsts = ids.iter().filter_map(|id| parse(id)).filter(|(_, index)| *index == 0);
    for batch in firsts.map(|(batch, _)| batch.to_owned()).collect::<Vec<_>>() {
        let indexes: Vec<_> = ids.iter().filter_map(|id| index(&batch, id)).collect();
        let count = indexes.len();
        if ids.len() > MAX_DEPENDENCIES
            && indexes.iter().all(|index| *index < count)
            && exists(&id(&batch, count - 1)).await?
            && !exists(&id(&batch, count)).await?
            && !exists(&batch).await?
        {
            ids.retain(|id| index(&batch, id).is_none());
            ids.push(batch);
        }
    }
    if ids.len() <= MAX_DEPENDENCIES {
        return Ok(ids);
    }
    let message = format!("--after takes up to {MAX_DEPENDENCIES} ids, and got {}", ids.len());
    let help = "wait for a whole batch: add its tasks with `--lines --id NAME`, and then use \
                `--after NAME`";
    Err(Failure::new(Code::Usage, &message, help))
}
