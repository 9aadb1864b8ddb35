//! `/v1/results`, `/v1/withdrawals` and `/v1/cancellations`: how the author of tasks reads their
//! results, and lets them go.

use knhk_mesh::Verb;
use knhk_mesh::tasks::{Cursor, TaskError};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::inline::{Wanted, describe_inline};
use super::queues::{Queue, queue};
use super::tasks::{ID, LEADER_ERRORS, Task, is_default, with_advice};
use super::waits::time_to_wait;
use crate::error::Error;
use crate::operation::{Call, JsonBody, Needs, operation};
use crate::types::NAME;

const CURSOR: &str = "^[0-9]{1,19}-[0-9]{1,19}(-[0-9]{1,20})?(([.][0-9]{1,20}){3})?$";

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
    /// With `last`, how many tasks were forgotten or cleared before the stream read them, if any.
    #[serde(default, skip_serializing_if = "is_default")]
    pub missed: u64,
    /// The counts of the whole queue, without `questions`, `throttle` and `hold`.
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
            /// With `Prefer: inline`, bodies of up to 32 KiB are present too, and not only results.
            bodies: bool,
        },
        answer: Results,
        errors: [; LEADER_ERRORS],
        needs: Needs::Read(|op, may| may.read_queue(&op.name)),
        handler: list_results,
    }
}

async fn list_results(wanted: ListResults, call: Call) -> Result<Results, Error> {
    let ListResults { name, batch, as_finished, after, wait_ms, bodies } = wanted;
    let start = if as_finished { Cursor::AS_FINISHED } else { Cursor::IN_ORDER };
    let after = after.map_or(Ok(start), |text| text.parse()).map_err(TaskError::from);
    let after = with_advice(&call, after).await?;

    let source = call.node.queue(&name);
    let page = source.results(batch.as_deref(), after, time_to_wait(&call, wait_ms)).await;
    let page = with_advice(&call, page).await?;

    // Most readers need only the results, and the bodies would double their answers.
    let inlined = if bodies { Wanted::All } else { Wanted::Result };
    let (cursors, tasks): (Vec<_>, Vec<_>) = page.tasks.into_iter().unzip();
    let tasks = describe_inline(&call, &source, tasks, inlined).await?.into_iter().zip(cursors);

    Ok(Results {
        results: tasks.map(|(task, at)| Finished { task, cursor: at.to_string() }).collect(),
        next: page.next.to_string(),
        last: page.is_last,
        missed: page.missed,
        queue: queue((name, page.counts)),
    })
}

/// The tasks for which a program waits.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct Awaited {
    /// In the order in which it wants them.
    #[schemars(length(min = 1, max = 256), inner(pattern(ID)))]
    pub ids: Vec<String>,
    /// With it, the answer also comes when the first task has a question and another `fence`.
    pub fence: Option<u64>,
    /// How long to wait (default 30 s). On loopback, `Prefer: wait` has to allow it too.
    pub wait_ms: Option<u64>,
}

impl JsonBody for Awaited {}

operation! {
    /// Waits until the first of some tasks is finished, and returns it with finished ones that
    /// follow it directly. When the time is over, it returns only the first, as it is.
    WaitInOrder {
        route: post("/v1/results/{name}").in_scope().waits(),
        path: { name: String = json!({ "pattern": NAME }) },
        body: { awaited: Awaited },
        answer: Vec<Task>,
        errors: [NotFound; LEADER_ERRORS],
        needs: Needs::Read(|op, may| may.read_queue(&op.name)),
        handler: wait_in_order,
    }
}

async fn wait_in_order(
    WaitInOrder { name, awaited }: WaitInOrder,
    call: Call,
) -> Result<Vec<Task>, Error> {
    let (queue, wait) = (call.node.queue(&name), time_to_wait(&call, awaited.wait_ms));
    let tasks = queue.wait_in_order(&awaited.ids, awaited.fence, wait).await;
    let tasks = with_advice(&call, tasks).await?;
    Ok(describe_inline(&call, &queue, tasks, Wanted::Result).await?)
}

/// Tasks that their author no longer wants.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct Withdrawal {
    /// Those that are gone, or that another node or agent has added, are ignored.
    #[schemars(length(min = 1, max = 256), inner(pattern(ID)))]
    pub ids: Vec<String>,
    /// Whether they are forgotten too, with their results.
    #[serde(default)]
    pub forget: bool,
}

impl JsonBody for Withdrawal {}

operation! {
    /// Cancels those of the caller's own tasks that are unfinished, and perhaps forgets them all.
    WithdrawTasks {
        route: post("/v1/withdrawals/{name}").in_scope().by_agent(),
        path: { name: String = json!({ "pattern": NAME }) },
        body: { withdrawal: Withdrawal },
        answer: (),
        errors: [; LEADER_ERRORS],
        needs: Needs::Right("add:QUEUE", |op, may| may.require(Verb::Add, &op.name)),
        handler: withdraw_tasks,
    }
}

async fn withdraw_tasks(wanted: WithdrawTasks, call: Call) -> Result<(), Error> {
    let (queue, Withdrawal { ids, forget }) = (call.node.queue(&wanted.name), wanted.withdrawal);
    let withdrawn = if forget { queue.forget(ids).await } else { queue.withdraw(ids).await };
    with_advice(&call, withdrawn).await
}

/// What was cancelled.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct Cancellation {
    /// The number of tasks.
    pub cancelled: u64,
}

operation! {
    /// Cancels all unfinished tasks of a queue.
    CancelTasks {
        route: post("/v1/cancellations/{name}").in_scope().by_agent(),
        path: { name: String = json!({ "pattern": NAME }) },
        query: {
            /// Only the tasks `BATCH-1`, `BATCH-2` and so on.
            batch: Option<String> = json!({ "pattern": ID }),
        },
        answer: Cancellation,
        errors: [; LEADER_ERRORS],
        needs: Needs::Right("manage:QUEUE", |op, may| may.require(Verb::Manage, &op.name)),
        handler: cancel_tasks,
    }
}

async fn cancel_tasks(wanted: CancelTasks, call: Call) -> Result<Cancellation, Error> {
    let cancelled = call.node.queue(&wanted.name).cancel_all(wanted.batch.as_deref()).await;
    Ok(Cancellation { cancelled: with_advice(&call, cancelled).await? })
}
