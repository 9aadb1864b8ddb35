//! `/v1/results`, `/v1/withdrawals` and `/v1/cancellations`: how the author of tasks reads their
//! results, and lets them go.

use knhk_mesh::Verb;
use knhk_mesh::tasks::{Cursor, TaskError};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::conversations::{KEY, key_schema, keys_of};
use super::inline::{Wanted, describe_inline};
use super::queues::{Queue, queue};
use super::tasks::{ID, LEADER_ERRORS, Task, is_default, may_add_or_manage, with_advice};
use super::waits::time_to_wait;
use crate::error::{Code, Error};
use crate::operation::{Authority, Call, JsonBody, Needs, operation};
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

/// Tasks that are no longer wanted. It has one of `ids`, `key` and `key_prefix`.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct Withdrawal {
    /// Without `forget`, those that are gone, or that another node or agent has added, are ignored.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(min = 1, max = 256), inner(pattern(ID)))]
    pub ids: Vec<String>,
    /// All tasks with this key. It needs `forget`.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 256), pattern(KEY))]
    pub key: Option<String>,
    /// All tasks whose keys begin with this text. It needs `forget`.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 256), pattern(KEY))]
    pub key_prefix: Option<String>,
    /// Whether they are forgotten too, with their results, output, steps and descendants.
    pub forget: bool,
    /// With `forget` and `ids`: skips the tasks that another node or agent has added, as a caller
    /// without the right `manage` always does.
    #[serde(skip_serializing_if = "is_default")]
    pub only_own: bool,
}

impl JsonBody for Withdrawal {}

/// What was forgotten.
#[derive(Clone, Default, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct Withdrawn {
    /// The number of tasks, without their descendants; 0 without `forget`.
    pub forgotten: u64,
    /// With `forget`, those of `ids` that are not among them.
    pub skipped: Vec<SkippedTask>,
}

/// A task that was not forgotten.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct SkippedTask {
    /// Its id.
    pub id: String,
    /// `unknown` if the queue lacks it, `not_own` if another node or agent has added it, or
    /// `stopping` if a mesh with a member of release 0.1.6 keeps it until its attempt has stopped.
    pub reason: String,
}

operation! {
    /// Cancels those of the caller's own tasks that are unfinished. With `forget`, it forgets tasks
    /// in any state, by their ids or their keys.
    WithdrawTasks {
        route: post("/v1/withdrawals/{name}").in_scope().by_agent(),
        path: { name: String = json!({ "pattern": NAME }) },
        body: { withdrawal: Withdrawal },
        answer: Withdrawn,
        errors: [; LEADER_ERRORS],
        needs: Needs::Right("add:QUEUE, or manage:QUEUE to forget those of others", may_withdraw),
        handler: withdraw_tasks,
    }
}

fn may_withdraw(wanted: &WithdrawTasks, may: &Authority) -> Result<(), Error> {
    let WithdrawTasks { name, withdrawal } = wanted;
    if withdrawal.key.is_some() || withdrawal.key_prefix.is_some() {
        may.require(Verb::Manage, name)
    } else if withdrawal.forget && !withdrawal.only_own {
        may_add_or_manage(may, name)
    } else {
        may.require(Verb::Add, name)
    }
}

async fn withdraw_tasks(wanted: WithdrawTasks, call: Call) -> Result<Withdrawn, Error> {
    let queue = call.node.queue(&wanted.name);
    let Withdrawal { ids, key, key_prefix, forget, only_own } = wanted.withdrawal;

    if let Some(keys) = keys_of(key, key_prefix)? {
        if !ids.is_empty() || only_own {
            return Err(Error::usage(
                "a key selects all its tasks, so it takes no ids or only_own",
            ));
        }
        if !forget {
            let help = "to cancel the tasks of a key, use /v1/cancellations";
            return Err(Error::with_code(Code::Usage, "a key needs `forget`", help));
        }
        let forgotten = with_advice(&call, queue.forget_keys(&keys).await).await?;
        return Ok(Withdrawn { forgotten, skipped: Vec::new() });
    }
    if !forget {
        with_advice(&call, queue.withdraw(ids).await).await?;
        return Ok(Withdrawn::default());
    }

    // The voters check the rights of the node, and know nothing of a token.
    let only_own = only_own || call.may.require(Verb::Manage, &wanted.name).is_err();
    let forgotten = if only_own { queue.forget_own(ids).await } else { queue.forget(ids).await };
    let forgotten = with_advice(&call, forgotten).await?;

    let skipped = forgotten.skipped.into_iter();
    let skipped = skipped.map(|(id, reason)| SkippedTask { id, reason: reason.name().into() });
    Ok(Withdrawn { forgotten: forgotten.count, skipped: skipped.collect() })
}

/// What was cancelled.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct Cancellation {
    /// The number of tasks.
    pub cancelled: u64,
}

operation! {
    /// Cancels all unfinished tasks of a queue, of a batch or of some keys.
    CancelTasks {
        route: post("/v1/cancellations/{name}").in_scope().by_agent(),
        path: { name: String = json!({ "pattern": NAME }) },
        query: {
            /// Only the tasks `BATCH-1`, `BATCH-2` and so on.
            batch: Option<String> = json!({ "pattern": ID }),
            /// Only the tasks with this key, with their subtasks.
            key: Option<String> = key_schema(),
            /// The same for the keys that begin with this text.
            key_prefix: Option<String> = key_schema(),
        },
        answer: Cancellation,
        errors: [; LEADER_ERRORS],
        needs: Needs::Right("manage:QUEUE", |op, may| may.require(Verb::Manage, &op.name)),
        handler: cancel_tasks,
    }
}

async fn cancel_tasks(wanted: CancelTasks, call: Call) -> Result<Cancellation, Error> {
    let CancelTasks { name, batch, key, key_prefix } = wanted;
    let queue = call.node.queue(&name);
    let cancelled = match (keys_of(key, key_prefix)?, batch) {
        (Some(_), Some(_)) => return Err(Error::usage("give a batch or a key, and not both")),
        (Some(keys), None) => queue.cancel_keys(&keys).await,
        (None, batch) => queue.cancel_all(batch.as_deref()).await,
    };
    Ok(Cancellation { cancelled: with_advice(&call, cancelled).await? })
}
