//! `Prefer: inline`: a task comes with the bytes of its payloads of up to 32 KiB, beside their
//! names. That spares its client a download for each.

use knhk_mesh::Stopped;
use knhk_mesh::tasks::{Payload, Queue, TaskInfo};

use super::file_access::note_payloads;
use super::tasks::{Task, describe};
use crate::operation::Call;
use crate::types::Data;

/// The most bytes of such payloads in one answer. The further ones keep only their names.
const MAX_BYTES: u64 = 5 << 20;

/// The payloads that the caller of a route is going to read.
#[derive(Clone, Copy)]
pub(super) enum Wanted {
    /// The body and the checkpoint, for a worker.
    Input,
    Result,
    All,
}

/// Describes tasks of `queue`. A payload that is a file, or that the leader does not send, keeps
/// only its name.
pub(super) async fn describe_inline(
    call: &Call,
    queue: &Queue,
    tasks: Vec<TaskInfo>,
    wanted: Wanted,
) -> Result<Vec<Task>, Stopped> {
    let mut tasks = describe(call, tasks).await?;
    note_payloads(call, queue.name(), &tasks);
    if !call.headers.prefers_inline {
        return Ok(tasks);
    }

    let mut names = Vec::new();
    let mut targets = Vec::new();
    let mut bytes = 0;
    for task in &mut tasks {
        for (data, file) in fields_of(task, wanted) {
            let Some(name) = file.clone().map(Payload::File) else { continue };
            bytes += name.attachable_size();
            if bytes <= MAX_BYTES {
                names.push(name);
                targets.push(data);
            }
        }
    }
    if names.is_empty() {
        return Ok(tasks);
    }

    let contents = Box::pin(queue.read_from_table(&Vec::from_iter(&names))).await;
    for (data, bytes) in targets.into_iter().zip(contents) {
        *data = bytes.map(|bytes| Data::from(&bytes[..]));
    }
    Ok(tasks)
}

/// For each wanted payload, the field for its bytes and the name of its file.
fn fields_of(task: &mut Task, wanted: Wanted) -> Vec<(&mut Option<Data>, &Option<String>)> {
    let body = (&mut task.body, &task.body_file);
    let checkpoint = (&mut task.checkpoint, &task.checkpoint_file);
    let result = (&mut task.result, &task.result_file);
    match wanted {
        Wanted::Input => vec![body, checkpoint],
        Wanted::Result => vec![result],
        Wanted::All => vec![body, checkpoint, result],
    }
}
