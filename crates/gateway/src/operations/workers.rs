//! `/v1/workers`: who waits for tasks, and who holds which.

use knhk_mesh::tasks::WorkerInfo;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::tasks::{LEADER_ERRORS, Names, with_advice};
use crate::error::Error;
use crate::operation::{Call, Kind, Needs, operation};
use crate::types::NAME;

/// A process that waits for a task of a queue, or holds one.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct Worker {
    /// The name of the queue.
    pub queue: String,
    /// The name of its node, or `agent@node`.
    pub name: String,
    /// Tells the processes of one name apart. It is below 2^53.
    pub id: u64,
    /// The ids of the tasks that it holds.
    pub tasks: Vec<String>,
    /// How many of its attempts have failed in a row.
    pub failures: u32,
    /// What is left of its pause, if it fails where others do not.
    pub paused_ms: Option<u64>,
}

operation! {
    /// Lists the workers, up to about a thousand.
    ListWorkers {
        route: get("/v1/workers").in_scope(),
        query: {
            /// The name of the queue; without it, those of all queues.
            queue: Option<String> = json!({ "pattern": NAME }),
        },
        answer: Vec<Worker>,
        errors: [; LEADER_ERRORS],
        needs: Needs::Read(|op, may| op.queue.iter().try_for_each(|it| may.read_queue(it))),
        handler: list_workers,
    }
}

async fn list_workers(
    ListWorkers { queue }: ListWorkers,
    call: Call,
) -> Result<Vec<Worker>, Error> {
    let all = match queue {
        Some(queue) => call.node.queue(&queue).workers().await,
        None => call.node.workers().await,
    };
    let mut all = with_advice(&call, all).await?;
    let readable = call.may.readable(Kind::Queue);
    all.retain(|worker| readable.has(&worker.queue));

    let names = Names::of(&call, all.iter().map(|worker| worker.node).collect()).await?;
    let describe = |worker: WorkerInfo| Worker {
        name: names.address(worker.node, &worker.agent),
        queue: worker.queue,
        id: worker.id >> 11,
        tasks: worker.tasks,
        failures: worker.failures,
        paused_ms: worker.pause.map(|left| left.as_millis() as u64),
    };
    Ok(all.into_iter().map(describe).collect())
}
