//! Which files an agent token reads: those whose names are in its rights, and the payloads of the
//! tasks in its queues (ADR 0173).

use knhk_mesh::FileInfo;
use knhk_mesh::tasks::{Payload, TaskError, TaskInfo};

use super::tasks::{Task, with_advice};
use crate::error::Error;
use crate::operation::{Call, Kind, Readable, unreadable};

/// The prefix of the names under which queues store their payloads.
const STORED_PAYLOADS: &str = "tasks/";
/// How many tasks a search reads at a time.
const PAGE: usize = 1_000;

/// The files that a request may read, as far as their names tell.
struct ByName {
    files: Readable,
    queues: Readable,
}

impl ByName {
    fn of(call: &Call) -> Self {
        ByName { files: call.may.readable(Kind::Key), queues: call.may.readable(Kind::Queue) }
    }

    fn has(&self, name: &str) -> bool {
        if self.files.has(name) {
            return true;
        }

        let stored = name.strip_prefix(STORED_PAYLOADS).and_then(|rest| rest.split_once('/'));
        let Some((queue, rest)) = stored else { return false };
        self.queues.has(queue) && (rest.starts_with("body-") || rest.starts_with("result-"))
    }
}

/// Checks that the request may read the file `name`, if there is one. Whoever names a file as a
/// payload needs that too, because it could read the file through its task afterwards.
pub(super) async fn require_file(call: &Call, name: Option<&str>) -> Result<(), Error> {
    let Some(name) = name else { return Ok(()) };
    if ByName::of(call).has(name) || is_payload(call, name).await? {
        return Ok(());
    }
    Err(unreadable(name))
}

/// The readable files with `prefix` that follow `after`. They include the first `limit` ones.
pub(super) async fn readable_files(
    call: &Call,
    prefix: &str,
    after: &str,
    limit: usize,
) -> Result<Vec<FileInfo>, Error> {
    let by_name = ByName::of(call);
    if by_name.files.is_all() {
        return Ok(call.node.files_after(prefix, after, limit).await?);
    }

    let mut found = Vec::new();
    if prefix.starts_with(STORED_PAYLOADS) {
        found = call.node.files_after(prefix, after, usize::MAX).await?;
        found.retain(|file| by_name.has(&file.name));
    } else {
        for pattern in by_name.files.within(prefix) {
            let wanted = pattern.items_to_fetch(limit);
            let files = call.node.files_after(&pattern.start, after, wanted).await?;
            found.extend(files.into_iter().filter(|file| pattern.matches(&file.name)));
        }
    }

    // Clients look a file up by its whole name before they download it.
    if !prefix.is_empty()
        && !by_name.has(prefix)
        && let Some(file) = call.node.files_after(prefix, after, 1).await?.pop()
        && file.name == prefix
        && is_payload(call, prefix).await?
    {
        found.insert(0, file);
    }

    let is_below_tasks = prefix.starts_with(STORED_PAYLOADS);
    if found.is_empty() && !is_below_tasks {
        by_name.files.require_listing(prefix)?;
    }
    Ok(found)
}

/// Lets the token remember the payloads of `tasks` that only their tasks make readable.
pub(super) fn note_payloads(call: &Call, queue: &str, tasks: &[Task]) {
    let Some(token) = call.may.token() else { return };
    let by_name = ByName::of(call);

    for task in tasks {
        for file in [&task.body_file, &task.result_file, &task.checkpoint_file] {
            if let Some(file) = file
                && !by_name.has(file)
            {
                token.note_payload(file, queue, &task.id);
            }
        }
    }
}

/// Whether a task in a readable queue has the file `name` as a payload.
async fn is_payload(call: &Call, name: &str) -> Result<bool, Error> {
    let Some(token) = call.may.token() else { return Ok(false) };
    let queues = call.may.readable(Kind::Queue);
    if queues.within("").is_empty() {
        return Ok(false);
    }

    // Usually the client has just got the task.
    if let Some((queue, id)) = token.payload_hint(name)
        && let Ok(task) = Box::pin(call.node.queue(&queue).get(&id)).await
        && has_payload(&task, name)
    {
        return Ok(true);
    }

    match Box::pin(search(call, &queues, name)).await {
        // A mesh without voters has no tasks.
        Err(TaskError::Leaders(knhk_mesh::ClaimError::NoLeaders)) => Ok(false),
        found => with_advice(call, found).await,
    }
}

async fn search(call: &Call, queues: &Readable, name: &str) -> Result<bool, TaskError> {
    for (queue, _) in call.node.queues().await? {
        if !queues.has(&queue) {
            continue;
        }

        let queue = call.node.queue(&queue);
        let mut after = 0;
        loop {
            let page = queue.list(None, after, PAGE).await?;
            let Some(last) = page.last() else { break };
            if page.iter().any(|task| has_payload(task, name)) {
                return Ok(true);
            }
            after = last.number;
        }
    }
    Ok(false)
}

fn has_payload(task: &TaskInfo, name: &str) -> bool {
    // What a task with a wrong signature names is not shown either.
    if task.rejected.as_ref().is_some_and(|it| !it.of_result) {
        return false;
    }

    let payloads = [Some(&task.body), task.result.as_ref(), task.checkpoint.as_ref()];
    payloads.into_iter().flatten().any(|it| matches!(it, Payload::File(file) if file == name))
}
