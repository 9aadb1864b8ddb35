//! `/v1/search`, `/v1/failures` and `/v1/activity`: questions about a whole queue, with answers of
//! a bounded size.

use knhk_mesh::tasks::{self, AttemptInfo, MAX_SEARCH, Search};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::tasks::{
    LEADER_ERRORS, Names, PastAttempt, Task, describe, state_named, state_schema, with_advice,
};
use crate::error::Error;
use crate::operation::{Call, Needs, operation};
use crate::types::NAME;

const MAX_FOUND: usize = 100;

/// One step of a search.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct Matches {
    /// The tasks that were found. There may be none although more follow.
    pub tasks: Vec<Task>,
    /// The `after` of the next step; null at the end of the queue.
    pub next: Option<u64>,
}

operation! {
    /// Finds tasks of a queue, in the order in which they were added. One request looks at a
    /// bounded part of the queue.
    SearchTasks {
        route: get("/v1/search/{queue}").in_scope(),
        path: { queue: String = json!({ "pattern": NAME }) },
        query: {
            /// A part of the id, the error, or an inline body or result. The case of ASCII letters
            /// is ignored.
            text: Option<String> = json!({ "maxLength": MAX_SEARCH }),
            /// Only the tasks that the voters have in this state.
            state: Option<String> = state_schema(),
            /// Only the tasks whose error has this cause, from `/v1/failures`.
            cause: Option<String> = json!({ "maxLength": MAX_SEARCH }),
            /// The most tasks to return, 100 at most.
            limit: usize,
            /// The number of the task after which the search begins.
            after: u64,
        },
        answer: Matches,
        errors: [; LEADER_ERRORS],
        needs: Needs::Read(|op, may| may.read_queue(&op.queue)),
        handler: search_tasks,
    }
}

async fn search_tasks(wanted: SearchTasks, call: Call) -> Result<Matches, Error> {
    let SearchTasks { queue, text, state, cause, limit, after } = wanted;
    let mut search = Search::default();
    search.state = state.as_deref().map(state_named).transpose()?;
    (search.text, search.cause, search.after) = (text.unwrap_or_default(), cause, after);
    let limit = if limit == 0 { MAX_FOUND } else { limit.min(MAX_FOUND) };
    let found = with_advice(&call, call.node.queue(&queue).search(search, limit).await).await?;
    Ok(Matches { tasks: describe(&call, found.tasks).await?, next: found.next })
}

/// The failed tasks whose errors have the same cause.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct FailureGroup {
    /// The main line of their errors, with `*` for numbers, paths and quoted words.
    pub cause: String,
    /// How many they are.
    pub count: u64,
    /// The id of one of them.
    pub task: String,
    /// The main line of that task's error.
    pub example: String,
}

operation! {
    /// Groups up to 20,000 failed tasks of a queue by their errors, and returns the 25 largest
    /// groups.
    ListFailures {
        route: get("/v1/failures/{queue}").in_scope(),
        path: { queue: String = json!({ "pattern": NAME }) },
        answer: Vec<FailureGroup>,
        errors: [; LEADER_ERRORS],
        needs: Needs::Read(|op, may| may.read_queue(&op.queue)),
        handler: list_failures,
    }
}

async fn list_failures(wanted: ListFailures, call: Call) -> Result<Vec<FailureGroup>, Error> {
    let groups = with_advice(&call, call.node.queue(&wanted.queue).failures().await).await?;
    let describe = |tasks::FailureGroup { cause, count, task, example, .. }| FailureGroup {
        cause,
        count,
        task,
        example,
    };
    Ok(groups.into_iter().map(describe).collect())
}

/// The attempts of a queue in the last hour, as the voters report them. Nothing here is signed.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct Activity {
    /// The time at the leader, in milliseconds since 1970.
    pub now_ms: u64,
    /// The length of an interval. Each begins at a multiple of it, and the last contains `now_ms`.
    pub interval_ms: u64,
    /// How many attempts succeeded in each interval, the oldest first.
    pub done: Vec<u32>,
    /// How many failed, timed out or were lost.
    pub failed: Vec<u32>,
    /// Up to 200 attempts without their errors: those that run, and then those that ended last.
    pub attempts: Vec<TaskAttempt>,
}

/// An attempt at a task.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct TaskAttempt {
    /// The id of the task.
    pub task: String,
    /// The attempt.
    #[serde(flatten)]
    pub attempt: PastAttempt,
}

operation! {
    /// Returns the attempts of a queue in the last hour.
    GetActivity {
        route: get("/v1/activity/{queue}").in_scope(),
        path: { queue: String = json!({ "pattern": NAME }) },
        answer: Activity,
        errors: [; LEADER_ERRORS],
        needs: Needs::Read(|op, may| may.read_queue(&op.queue)),
        handler: get_activity,
    }
}

async fn get_activity(GetActivity { queue }: GetActivity, call: Call) -> Result<Activity, Error> {
    let tasks::Activity { now, interval, done, failed, attempts, .. } =
        with_advice(&call, call.node.queue(&queue).activity().await).await?;
    let names = Names::of(&call, attempts.iter().map(|(_, it)| it.node).collect()).await?;
    let describe = |(task, attempt): (String, AttemptInfo)| TaskAttempt {
        task,
        attempt: names.attempt(attempt),
    };
    let attempts = attempts.into_iter().map(describe).collect();
    Ok(Activity { now_ms: now.0, interval_ms: interval.as_millis() as u64, done, failed, attempts })
}
