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

/// The queue that the name of a payload mentions. Anybody can put another one there, so this may
/// filter a list, but must not allow a download.
fn queue_in(name: &str) -> Option<&str> {
    let (queue, rest) = name.strip_prefix(STORED_PAYLOADS)?.split_once('/')?;
    (rest.starts_with("body-") || rest.starts_with("result-")).then_some(queue)
}

/// Whether `name` stands for the bytes with the hash in it, and so never for any others.
fn is_stored_name(name: &str) -> bool {
    Payload::File(name.into()).stored().is_some()
}

/// Checks that the request may read the file `name`, if there is one. Whoever names a file as a
/// payload needs that too, because it could read the file through its task afterwards.
pub(super) async fn require_file(call: &Call, name: Option<&str>) -> Result<(), Error> {
    let Some(name) = name else { return Ok(()) };
    if call.may.readable(Kind::Key).has(name) || is_payload(call, name).await? {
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
    let readable = call.may.readable(Kind::Key);
    if readable.is_all() {
        return Ok(call.node.files_after(prefix, after, limit).await?);
    }

    // Clients look a file up by its whole name before they download it.
    if is_stored_name(prefix) {
        require_file(call, Some(prefix)).await?;
        return Ok(call.node.files_after(prefix, after, 1).await?);
    }

    let is_below_tasks = prefix.starts_with(STORED_PAYLOADS);
    let mut found = Vec::new();
    if is_below_tasks {
        let queues = call.may.readable(Kind::Queue);
        found = call.node.files_after(prefix, after, usize::MAX).await?;
        found.retain(|file| {
            readable.has(&file.name) || queue_in(&file.name).is_some_and(|it| queues.has(it))
        });
    } else {
        for pattern in readable.within(prefix) {
            let wanted = pattern.items_to_fetch(limit);
            let files = call.node.files_after(&pattern.start, after, wanted).await?;
            found.extend(files.into_iter().filter(|file| pattern.matches(&file.name)));
        }
    }

    // The same lookup, for an ordinary file that a task has.
    if !prefix.is_empty()
        && !readable.has(prefix)
        && found.first().is_none_or(|first| first.name != prefix)
        && is_payload(call, prefix).await?
    {
        // Its name may arrive after its task, and the client waits for that unless it is refused.
        let first = call.node.files_after(prefix, after, 1).await?.pop();
        if let Some(file) = first.filter(|file| file.name == prefix) {
            found.insert(0, file);
        }
        return Ok(found);
    }

    if found.is_empty() && !is_below_tasks {
        readable.require_listing(prefix)?;
    }
    Ok(found)
}

/// Lets the token remember the payloads of `tasks` that only their tasks make readable.
pub(super) fn note_payloads(call: &Call, queue: &str, tasks: &[Task]) {
    let Some(token) = call.may.token() else { return };
    let readable = call.may.readable(Kind::Key);

    for task in tasks {
        for file in [&task.body_file, &task.result_file, &task.checkpoint_file] {
            if let Some(file) = file
                && !readable.has(file)
            {
                token.note_payload(file, queue, &task.id);
            }
        }
    }
}

/// Lets the token give the payload that it has just stored for `queue` to a task.
pub(super) fn note_upload(call: &Call, queue: &str, name: &str) {
    if let Some(token) = call.may.token()
        && !call.may.readable(Kind::Key).has(name)
    {
        token.note_payload(name, queue, "");
    }
}

/// Whether a task in a readable queue has the file `name` as a payload, or the token has stored it.
async fn is_payload(call: &Call, name: &str) -> Result<bool, Error> {
    let Some(token) = call.may.token() else { return Ok(false) };
    let queues = call.may.readable(Kind::Queue);
    if queues.within("").is_empty() {
        return Ok(false);
    }

    // Usually the client has just got the task. An ordinary file may have been replaced since, so
    // it is readable only while that task still has it.
    let hint = token.payload_hint(name);
    if is_stored_name(name) && (hint.is_some() || queues.is_all()) {
        return Ok(true);
    }
    if let Some((queue, id)) = hint
        && let Ok(task) = Box::pin(call.node.queue(&queue).get(&id)).await
        && has_payload(&task, name)
    {
        return Ok(true);
    }

    // A search reads all tasks, which a name without a file is not worth.
    if !is_stored_name(name) {
        let first = call.node.files_after(name, "", 1).await?.pop();
        if first.is_none_or(|file| file.name != name) {
            return Ok(false);
        }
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
            if let Some(task) = page.iter().find(|task| has_payload(task, name)) {
                // The download follows its lookup.
                if let Some(token) = call.may.token() {
                    token.note_payload(name, queue.name(), &task.id);
                }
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
