//! Subtasks: how a request names their parent, what a start learns of earlier ones, and the tree
//! and the questions that a task shows.

use knhk_mesh::tasks::{Queue, TaskError, TaskInfo, TreeRow};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::json;
use tokio::time::timeout;

use super::steps::TreeStep;
use super::tasks::{ID, LEADER_ERRORS, queue_and_id, task_schema, with_advice};
use super::waits::time_to_wait;
use crate::error::Error;
use crate::operation::{Call, Kind, Needs, operation};
use crate::types::NAME;

/// The attempt that adds subtasks.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct ParentAttempt {
    /// The queue of its task, in the same scope.
    #[schemars(pattern(NAME))]
    pub queue: String,
    /// The id of its task.
    #[schemars(pattern(ID))]
    pub id: String,
    /// Its fence.
    pub fence: u64,
    /// A hash of the ids of the whole list, as in `await_subtasks`. Each subtask shows it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(max = u32::MAX))]
    pub call: Option<u32>,
}

/// One task in a tree of subtasks.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct TreeTask {
    /// 0 for the root, 1 for its subtasks, and so on.
    pub level: u8,
    /// The name of its queue.
    pub queue: String,
    /// Its id.
    pub id: String,
    /// `waiting`, `held`, `done`, `failed` or `cancelled`.
    pub state: String,
    /// How many of its own subtasks wait or are running.
    pub unfinished: u64,
    /// How many are done.
    pub done: u64,
    /// How many have failed or were cancelled.
    pub failed: u64,
    /// Present if it is a step or a wait. `queue` is then that of its parent, and `id` names no
    /// task there. The counts of its parent include it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub step: Option<TreeStep>,
}

/// The tree of a task that was read with its history; empty if it has no subtasks.
pub(super) async fn tree_of(queue: &Queue, task: &TaskInfo) -> Result<Vec<TreeTask>, TaskError> {
    // Most tasks have none, and should cost no second request to the leader.
    let has_waited = task.history.iter().any(|attempt| attempt.has_awaited_subtasks);
    if !has_waited && !task.may_have_steps {
        return Ok(Vec::new());
    }

    let rows = queue.tree(&task.id).await?;
    if rows.len() == 1 {
        return Ok(Vec::new());
    }

    let describe = |TreeRow { level, queue, id, state, subtasks, step, .. }| TreeTask {
        level,
        queue,
        id,
        state: state.name().into(),
        unfinished: subtasks.unfinished,
        done: subtasks.done,
        failed: subtasks.failed,
        step: step.map(TreeStep::of),
    };
    Ok(rows.into_iter().map(describe).collect())
}

/// A subtask that waits for a reply.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct SubtaskQuestion {
    /// The id of its ancestor in the queue that was asked about.
    pub ancestor: String,
    /// Its own queue.
    pub queue: String,
    /// Its id.
    pub id: String,
    /// The fence of the attempt that has asked.
    pub fence: u64,
    /// What that has asked.
    pub question: String,
    /// If a wait has asked: its name. The answer is then a signal to the task `id`, which may be
    /// the ancestor itself, and `fence` is 0.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub signal: Option<String>,
}

async fn questions_of(queue: &Queue, id: Option<&str>) -> Result<Vec<SubtaskQuestion>, TaskError> {
    let mut questions = Vec::new();
    for found in queue.subtask_questions(id).await? {
        let knhk_mesh::tasks::SubtaskQuestion {
            ancestor, queue, id, fence, question, signal, ..
        } = found;
        questions.push(SubtaskQuestion { ancestor, queue, id, fence, question, signal });
    }
    Ok(questions)
}

/// The questions of the descendants of `task`.
pub(super) async fn questions_below(
    queue: &Queue,
    task: &TaskInfo,
) -> Result<Vec<SubtaskQuestion>, TaskError> {
    if task.state.is_finished() || !task.may_have_steps {
        return Ok(Vec::new());
    }
    questions_of(queue, Some(&task.id)).await
}

/// The open questions of the descendants of the tasks of a queue.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct SubtaskQuestions {
    /// About 1,000 at most.
    pub questions: Vec<SubtaskQuestion>,
    /// The `after` of the next request.
    pub next: String,
}

operation! {
    /// Returns the questions of the descendants of a queue's tasks.
    WaitForQuestions {
        route: get("/v1/waits/questions/{name}").in_scope().waits(),
        path: { name: String = json!({ "pattern": NAME }) },
        query: {
            /// Only those below this task.
            id: Option<String> = json!({ "pattern": ID }),
            /// The `next` of the last answer. With it, this waits until the questions may differ.
            after: Option<String> = json!({ "pattern": "^[0-9]{1,19}$" }),
            /// How long to wait (default 30 s). On loopback, `Prefer: wait` has to allow it too.
            wait_ms: Option<u64>,
        },
        answer: SubtaskQuestions,
        errors: [; LEADER_ERRORS],
        needs: Needs::Read(|op, may| may.read_queue(&op.name)),
        handler: wait_for_questions,
    }
}

async fn wait_for_questions(
    wanted: WaitForQuestions,
    call: Call,
) -> Result<SubtaskQuestions, Error> {
    let WaitForQuestions { name, id, after, wait_ms } = wanted;
    let known = after.map(|text| text.parse()).transpose();
    let known =
        known.map_err(|_| Error::usage("`after` must be the `next` of an earlier answer"))?;
    let queue = call.node.queue(&name);

    let digest = match timeout(time_to_wait(&call, wait_ms), queue.question_digest(known)).await {
        Ok(digest) => digest,
        Err(_) => queue.question_digest(None).await,
    };
    let next = with_advice(&call, digest).await?.to_string();
    let mut questions = with_advice(&call, questions_of(&queue, id.as_deref()).await).await?;
    let readable = call.may.readable(Kind::Queue);
    questions.retain(|asked| readable.has(&asked.queue));
    Ok(SubtaskQuestions { questions, next })
}

/// What the earlier starts of a task have left for the running one.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct EarlierStarts {
    /// By queue: how many subtasks they have added, from the start with the fence `since` on.
    pub subtasks: std::collections::BTreeMap<String, u64>,
    /// How many of those the last start has skipped.
    pub skipped: u64,
    /// The `call` for which the last start has waited.
    pub last_call: Option<u32>,
    /// How long the longest start took that has waited for subtasks.
    pub longest_ms: u64,
    /// Whether a start has stopped in place of replacing subtasks, and the task was retried.
    pub may_replace: bool,
    /// The fence of the last start that has asked a question or postponed the task; or 0.
    pub paused_fence: u64,
}

operation! {
    /// Tells an attempt which subtasks it is expected to ask for again.
    GetEarlierStarts {
        route: get("/v1/starts/{*task}").in_scope(),
        path: { task: String = task_schema() },
        query: {
            /// The `checkpoint_fence` with which the attempt has begun.
            since: u64,
        },
        answer: EarlierStarts,
        errors: [; LEADER_ERRORS],
        needs: Needs::Read(|op, may| may.read_task(&op.task)),
        handler: get_earlier_starts,
    }
}

async fn get_earlier_starts(wanted: GetEarlierStarts, call: Call) -> Result<EarlierStarts, Error> {
    let (queue, id) = queue_and_id(&wanted.task)?;
    let starts = call.node.queue(queue).earlier_starts(id, wanted.since).await;
    let starts = with_advice(&call, starts).await?;
    Ok(EarlierStarts {
        subtasks: starts.subtasks.into_iter().collect(),
        skipped: starts.skipped,
        last_call: starts.last_call,
        longest_ms: starts.longest_ms,
        may_replace: starts.may_replace,
        paused_fence: starts.paused_fence,
    })
}
