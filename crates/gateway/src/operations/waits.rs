//! `/v1/waits`: long polls for a queue, a task, or the output of an attempt. When the time is over,
//! each answers with the present state.

use std::time::Duration;

use knhk_mesh::ClaimError;
use serde_json::json;
use tokio::time::timeout;

use super::inline::{Wanted, describe_inline};
use super::logs::{Log, describe_log};
use super::queues::{Queue, with_obstacles};
use super::tasks::{LEADER_ERRORS, Task, queue_and_id, task_schema, with_advice};
use crate::error::Error;
use crate::operation::{Call, Needs, operation};
use crate::types::NAME;

const DEFAULT_WAIT_MS: u64 = 30_000;

pub(super) fn time_to_wait(call: &Call, wait_ms: Option<u64>) -> Duration {
    Duration::from_millis(wait_ms.unwrap_or(DEFAULT_WAIT_MS)).min(call.headers.wait_limit())
}

operation! {
    /// Waits until no task of a queue waits or is running, and returns its counts.
    WaitForQueue {
        route: get("/v1/waits/queues/{name}").in_scope().waits(),
        path: { name: String = json!({ "pattern": NAME }) },
        query: {
            /// How many tasks waited or were held in the last answer. With it, the answer also
            /// comes when tasks finish, but after 200 ms at the earliest.
            unfinished: Option<u64>,
            /// The `questions` of the last answer. With it, the answer also comes when a task asks.
            questions: Option<u64>,
            /// How long to wait (default 30 s). On loopback, `Prefer: wait` has to allow it too.
            wait_ms: Option<u64>,
        },
        answer: Queue,
        errors: [; LEADER_ERRORS],
        needs: Needs::Read(|op, may| may.read_queue(&op.name)),
        handler: wait_for_queue,
    }
}

async fn wait_for_queue(wanted: WaitForQueue, call: Call) -> Result<Queue, Error> {
    let WaitForQueue { name, unfinished, questions, wait_ms } = wanted;
    let tasks = call.node.queue(&name);
    let asked = async {
        match questions {
            Some(known) => tasks.wait_for_questions(known).await,
            None => std::future::pending().await,
        }
    };
    let counts = tokio::select! {
        biased;
        counts = tasks.wait_for_counts(unfinished) => counts,
        _ = timeout(time_to_wait(&call, wait_ms), asked) => tasks.counts().await,
    };
    let counts = with_advice(&call, counts).await?;
    let obstacles =
        if counts.is_empty() { Ok(Default::default()) } else { tasks.obstacles().await };
    with_obstacles(&call, (name, counts), with_advice(&call, obstacles).await?).await
}

operation! {
    /// Waits until a task is done, failed or cancelled, and returns it.
    WaitForTask {
        route: get("/v1/waits/tasks/{*task}").in_scope().waits(),
        path: { task: String = task_schema() },
        query: {
            /// With it, the answer also comes when an attempt with a greater fence has begun.
            fence: Option<u64>,
            /// How long to wait (default 30 s). On loopback, `Prefer: wait` has to allow it too.
            wait_ms: Option<u64>,
        },
        answer: Task,
        errors: [; LEADER_ERRORS],
        needs: Needs::Read(|op, may| may.read_task(&op.task)),
        handler: wait_for_task,
    }
}

async fn wait_for_task(wanted: WaitForTask, call: Call) -> Result<Task, Error> {
    let (queue, id) = queue_and_id(&wanted.task)?;
    let (queue, wait) = (call.node.queue(queue), time_to_wait(&call, wanted.wait_ms));
    let found = match timeout(wait, queue.wait_for_task(id, wanted.fence)).await {
        Ok(found) => found,
        Err(_) => queue.get(id).await,
    };
    let found = with_advice(&call, found).await?;
    let found = describe_inline(&call, &queue, vec![found], Wanted::All).await?.pop();
    found.ok_or_else(|| ClaimError::Unavailable.into())
}

operation! {
    /// Waits until an attempt has further output or has ended, and returns that output.
    WaitForLog {
        route: get("/v1/waits/logs/{*task}").in_scope().waits(),
        path: { task: String = task_schema() },
        query: {
            /// The fence of the attempt; without it, the last one.
            fence: u64,
            /// The position in standard output at which to begin.
            stdout: u64,
            /// The same for standard error.
            stderr: u64,
            /// How long to wait (default 30 s). On loopback, `Prefer: wait` has to allow it too.
            wait_ms: Option<u64>,
        },
        answer: Log,
        errors: [Unavailable; LEADER_ERRORS],
        needs: Needs::Read(|op, may| may.read_task(&op.task)),
        handler: wait_for_log,
    }
}

async fn wait_for_log(wanted: WaitForLog, call: Call) -> Result<Log, Error> {
    let WaitForLog { task, fence, stdout, stderr, wait_ms } = wanted;
    let (queue, id) = queue_and_id(&task)?;
    let (queue, wait) = (call.node.queue(queue), time_to_wait(&call, wait_ms));
    let log = match timeout(wait, queue.wait_for_log(id, fence, [stdout, stderr])).await {
        Ok(log) => log,
        Err(_) => queue.log(id, fence, [stdout, stderr]).await,
    };
    Ok(describe_log(&with_advice(&call, log).await?))
}
