//! `/v1/results`: the finished tasks of a queue as a stream of pages.

use knhk_mesh::tasks::{Cursor, TaskError};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::queues::{Queue, queue};
use super::tasks::{ID, LEADER_ERRORS, Task, describe, with_advice};
use super::waits::time_to_wait;
use crate::error::Error;
use crate::operation::{Call, Needs, operation};
use crate::types::NAME;

const CURSOR: &str = "^[0-9]{1,19}-[0-9]{1,19}(-[0-9]{1,20})?$";

/// A task that is done, failed or cancelled.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct Finished {
    /// The task, without its history.
    pub task: Task,
    /// The `after` for the tasks that follow it.
    pub cursor: String,
}

/// The next finished tasks of a queue.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct Results {
    /// There may be none although more follow.
    pub results: Vec<Finished>,
    /// The `after` of the next request.
    pub next: String,
    /// Whether no task of the queue or the batch is unfinished, and all others have been read.
    pub last: bool,
    /// The whole queue. If it has `forgotten`, results may be missing.
    pub queue: Queue,
}

operation! {
    /// Returns the next finished tasks of a queue, or waits for one. A cursor stays valid across
    /// restarts and elections.
    ListResults {
        route: get("/v1/results/{name}").in_scope().waits(),
        path: { name: String = json!({ "pattern": NAME }) },
        query: {
            /// Only the tasks `BATCH-1`, `BATCH-2` and so on.
            batch: Option<String> = json!({ "pattern": ID }),
            /// Whether tasks come as they finish, and not in the order in which they were added.
            /// One that is retried after it has failed then comes again.
            as_finished: bool,
            /// A cursor from an earlier answer for this queue. It includes the order.
            after: Option<String> = json!({ "pattern": CURSOR }),
            /// How long to wait (default 30 s). On loopback, `Prefer: wait` has to allow it too.
            wait_ms: Option<u64>,
        },
        answer: Results,
        errors: [; LEADER_ERRORS],
        needs: Needs::Look,
        handler: list_results,
    }
}

async fn list_results(wanted: ListResults, call: Call) -> Result<Results, Error> {
    let ListResults { name, batch, as_finished, after, wait_ms } = wanted;
    let start = if as_finished { Cursor::AS_FINISHED } else { Cursor::IN_ORDER };
    let after = after.map_or(Ok(start), |text| text.parse()).map_err(TaskError::from);
    let (after, wait) = (with_advice(&call, after).await?, time_to_wait(&call, wait_ms));
    let page = call.node.queue(&name).results(batch.as_deref(), after, wait).await;
    let page = with_advice(&call, page).await?;
    let (cursors, tasks): (Vec<_>, Vec<_>) = page.tasks.into_iter().unzip();
    let tasks = describe(&call, tasks).await?.into_iter().zip(cursors);
    Ok(Results {
        results: tasks.map(|(task, at)| Finished { task, cursor: at.to_string() }).collect(),
        next: page.next.to_string(),
        last: page.is_last,
        queue: queue((name, page.counts)),
    })
}
