//! Keeps `task clear` from dropping branches, and `task wait` from succeeding without them.

use std::fs;
use std::io::IsTerminal;
use std::path::PathBuf;

use knhk_mesh_gateway::Data;
use knhk_mesh_gateway::inspection::SearchTasks;
use knhk_mesh_gateway::tasks::Task;
use serde_json::json;

use crate::control::link::Link;
use crate::control::queues::Pages;
use crate::control::transfer;
use crate::failure::{Code, Failure};
use crate::git::repository::{cache, unwritable};
use crate::git::task::{GitResult, GitTask, NO_BRANCH, has_unfinished_work, lacks_branch};
use crate::output::formatting::counted;

/// So much of a result tells whether it is a branch. The whole has up to 64 MiB.
const START_BYTES: usize = 64;

/// All git tasks of a queue.
async fn git_tasks(link: &Link, queue: &str) -> Result<Vec<Task>, Failure> {
    if !may_have_git_task(link, queue).await? {
        return Ok(Vec::new());
    }
    Pages::new(link, queue, None).matching(|task| GitTask::of(task).is_some()).await
}

/// Whether a queue may have a git task. The leader searches, so that a long queue is not read.
async fn may_have_git_task(link: &Link, queue: &str) -> Result<bool, Failure> {
    let mut next = Some(0_u64);
    while let Some(after) = next {
        let search = SearchTasks::new(queue).text("knhk_mesh_git_task".to_owned());
        let found = link.call_retrying(search.limit(1_usize).after(after)).await?;
        if !found.tasks.is_empty() {
            return Ok(true);
        }
        next = found.next;
    }
    Ok(false)
}

/// The empty file which says that this user has fetched the result of `task`. The name of a long
/// result has its hash.
fn marker(task: &Task) -> Result<PathBuf, Failure> {
    let result = match task.state == "done" {
        true => json!([task.id, task.result, task.result_file]),
        false => json!([task.id, task.checkpoint, task.checkpoint_file]),
    }
    .to_string();
    Ok(cache("fetched")?.join(&blake3::hash(result.as_bytes()).to_hex()[..32]))
}

pub(super) fn note_fetched(task: &Task) -> Result<(), Failure> {
    let file = marker(task)?;
    let written = fs::create_dir_all(cache("fetched")?).and_then(|()| fs::write(&file, ""));
    written.map_err(|error| unwritable(&file, &error))
}

/// Fails if clearing the queue could lose a branch. Otherwise returns the markers that it outdates.
pub(crate) async fn check_clear(link: &Link, queue: &str) -> Result<Vec<PathBuf>, Failure> {
    check_forgetting(queue, &git_tasks(link, queue).await?)
}

/// Does the same for these git tasks of the queue.
pub(crate) fn check_forgetting(queue: &str, tasks: &[Task]) -> Result<Vec<PathBuf>, Failure> {
    // Scripts rely on clearing a queue after they have fetched its results.
    let is_asked = std::io::stdin().is_terminal();
    let has_failed = |task: &Task| ["failed", "cancelled"].contains(&&*task.state);
    let unfinished =
        tasks.iter().filter(|task| is_asked && has_failed(task) && has_unfinished_work(task));
    let unfinished = unfinished.map(marker).collect::<Result<Vec<_>, _>>()?;
    if let count @ 1.. = unfinished.iter().filter(|file| !file.exists()).count() {
        let message = format!(
            "{queue} is not cleared: this machine lacks the unfinished work of {}",
            counted(count, "task")
        );
        let help =
            format!("run `knhk-mesh task fetch {queue} --failed` first, or clear it with --force");
        return Err(Failure::new(Code::Conflict, &message, &help));
    }
    let done = tasks.iter().filter(|task| task.state == "done" && !lacks_branch(task));
    let markers = done.map(marker).collect::<Result<Vec<_>, _>>()?;
    let unfetched = markers.iter().filter(|file| !file.exists()).count();
    // A held task may finish before the queue is cleared, and a waiting one may need the result
    // of its dependency.
    let is_open =
        |task: &&Task| task.state == "held" || (task.state == "waiting" && !task.after.is_empty());
    let (message, first) = match (unfetched, tasks.iter().filter(is_open).count()) {
        (0, 0) => return Ok([markers, unfinished].concat()),
        (0, open) => (
            format!("it could lose the work of {}", counted(open, "running or dependent git task")),
            "wait",
        ),
        _ => (format!("this machine has not fetched {}", counted(unfetched, "result")), "fetch"),
    };
    let help = format!("run `knhk-mesh task {first} {queue}` first, or clear it with --force");
    Err(Failure::new(Code::Conflict, &format!("{queue} is not cleared: {message}"), &help))
}

/// Fails if `task` is a git task that is done without a branch. A worker that knows no git tasks
/// takes it for an ordinary one.
pub(crate) async fn check_branch(link: &Link, task: &Task) -> Result<(), Failure> {
    if task.state != "done" || GitTask::of(task).is_none() {
        return Ok(());
    }

    // A result that cannot be read now is left to `task fetch`, which says why.
    let Ok(start) = start_of_result(link, task).await else { return Ok(()) };
    if GitResult::is_marked(&start) {
        return Ok(());
    }

    let worker = task.holder.as_deref().unwrap_or_default();
    let help = format!("stop or upgrade the worker at {worker}, and add the task with a new id");
    Err(Failure::new(Code::Failed, &format!("{} is done, but {NO_BRANCH}", task.id), &help))
}

async fn start_of_result(link: &Link, task: &Task) -> Result<Vec<u8>, Failure> {
    let inline = task.result.as_ref().and_then(Data::bytes);
    let (None, Some(name)) = (&inline, &task.result_file) else {
        return Ok(inline.unwrap_or_default());
    };

    let file = transfer::find(link, name).await?.ok_or_else(|| transfer::unknown(name))?;
    let mut start = Vec::new();
    let append = |bytes: &[u8]| {
        start.extend_from_slice(bytes);
        Ok(start.len() < START_BYTES)
    };
    transfer::fetch(link, &file, 0, append).await?;
    Ok(start)
}
