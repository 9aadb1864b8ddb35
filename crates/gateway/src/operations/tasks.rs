//! `/v1/tasks`: the tasks of a queue, and the actions on one of them.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use data_encoding::HEXLOWER;
use knhk_mesh::config::is_name;
use knhk_mesh::identity::NodeId;
use knhk_mesh::tasks::{
    AttemptInfo, Keys, Payload, RetryLater, SubtaskWait, TaskAction, TaskInfo, TaskState,
};
use knhk_mesh::{ClaimError, Stopped, Verb};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

pub use super::attempts::{GiveBackTask, Paused, Rejected, TakeTask, Taken, Taking};
use super::conversations::{key_schema, keys_of};
use super::file_access::require_file;
use super::inline::{Wanted, describe_inline};
use super::progress::Reply;
use super::subtask_calls::{replay_key, unless_stale};
pub use super::subtasks::{
    EarlierStarts, ParentAttempt, SubtaskQuestion, SubtaskQuestions, TreeTask,
};
use super::subtasks::{questions_below, tree_of};
pub(super) use super::task_errors::with_advice;
use crate::error::{Code, Error};
use crate::operation::{Authority, Call, JsonBody, Kind, Needs, operation};
use crate::types::{Data, NAME};

/// The pattern for the id of a task.
pub(super) const ID: &str = "^[A-Za-z0-9][A-Za-z0-9._/:-]{0,127}$";
/// The errors of each request that asks the voters about tasks.
pub(super) const LEADER_ERRORS: &[Code] =
    &[Code::NoMajority, Code::NoLeaders, Code::Busy, Code::Conflict];
/// The additional errors of a request with a body or a result, which may be stored as a file.
pub(super) const PAYLOAD_ERRORS: &[Code] = &[Code::NoStore, Code::DiskFull];
/// The pattern for a media type.
pub(super) const MEDIA_TYPE: &str = "^[A-Za-z0-9+._-]{1,15}/[A-Za-z0-9+._-]{1,48}$";
const DEFAULT_TTL_MS: u64 = 30_000;
const MAX_LISTED: usize = 1_000;

/// A task.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct Task {
    /// Its id in its queue.
    pub id: String,
    /// Its place in its queue.
    pub number: u64,
    /// `waiting`, `held`, `done`, `failed` or `cancelled`.
    pub state: String,
    /// What to do; null if that is longer than 4,096 bytes, or a file. With `Prefer: inline`, a
    /// body, a result or a checkpoint of up to 32 KiB may be present beside its name.
    pub body: Option<Data>,
    /// In that case, its name in `/v1/files`.
    pub body_file: Option<String>,
    /// The ids of its dependencies. They are left out when it is taken.
    pub after: Vec<String>,
    /// How many attempts have begun.
    pub attempts: u32,
    /// How many it may have.
    pub max_attempts: u32,
    /// How long one may take.
    pub limit_ms: u64,
    /// Who made the last attempt: the name of a node, or `agent@node`.
    pub holder: Option<String>,
    /// The fencing token of that attempt; 0 before the first one.
    pub fence: u64,
    /// What is left of its pause, of its lease, or of the time for which it is kept.
    pub left_ms: Option<u64>,
    /// The accepted result; null if there is none, or if it is longer than 4,096 bytes, or a file.
    pub result: Option<Data>,
    /// In that case, its name in `/v1/files`.
    pub result_file: Option<String>,
    /// The error of the last failed attempt, or why the task got no attempt.
    pub error: Option<String>,
    /// Present if it belongs to a trace. For its worker, this is the parent of the work.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub traceparent: Option<String>,
    /// Of the tasks that are ready, those with a higher one are taken first.
    pub priority: i32,
    /// Who added it: the name of a node, or `agent@node`; null unless it is signed.
    pub author: Option<String>,
    /// When it was added, in milliseconds since 1970; null if `author` is null.
    pub added_ms: Option<u64>,
    /// Its attempts, the oldest first. Only the request for one task has them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub history: Vec<PastAttempt>,
    /// The id of the node that has signed it; null if it is unsigned.
    pub signed_by: Option<String>,
    /// The same for its result.
    pub result_signed_by: Option<String>,
    /// If `body_file` is an ordinary file: the hash that it has to have.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub body_hash: Option<String>,
    /// The same for `result_file`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub result_hash: Option<String>,
    /// `task` or `result`, if the node does not accept that as genuine. It is left out then, a
    /// task that was done has failed, and `error` has the reason.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub rejected: Option<String>,
    /// The media type of the body, if it has one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub body_type: Option<String>,
    /// That of the result.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub result_type: Option<String>,
    /// How many tokens of a throttle each attempt takes, unless that is 1.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub weight: Option<u32>,
    /// Why it waits: `delay`, `retry`, `input`, `throttle`, `subtasks` or `signal`. It is left out
    /// if the task waits for a worker, a dependency or its key.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub waits_for: Option<String>,
    /// What its last attempt has asked, until that has a reply.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub question: Option<String>,
    /// Its last 16 KiB of questions and replies, the oldest first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub replies: Vec<Reply>,
    /// The last state that an attempt has saved, until the task is done.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub checkpoint: Option<Data>,
    /// Its name in `/v1/files` instead, if it is longer than 4,096 bytes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub checkpoint_file: Option<String>,
    /// Its media type.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub checkpoint_type: Option<String>,
    /// For a subtask: the queue of the task that has added it, a `/`, and its id.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub parent: Option<String>,
    /// If it has subtasks: the task itself and up to 199 descendants, each after its parent. Of one
    /// task's subtasks it has up to ten, first those that have failed, and as many steps and
    /// waits; of the root up to 100. Only the request for one task has this.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub tree: Vec<TreeTask>,
    /// True if it is only the placeholder for a task that a damaged disk has lost.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub lost: Option<bool>,
    /// Tasks of one queue with the same key run one at a time, the oldest first.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub key: Option<String>,
    /// If it waits for its key: the id of the task that has that, or gets it next.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub key_holder: Option<String>,
    /// The fence of the attempt that has saved the checkpoint.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub checkpoint_fence: Option<u64>,
    /// For a subtask: the fence of the parent's attempt that has added it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub parent_fence: Option<u64>,
    /// For a subtask: the `call` with which it was added.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub call: Option<u32>,
    /// The open questions of its descendants. Only the request for one task has them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub subtask_questions: Vec<SubtaskQuestion>,
    /// Present in a task that was taken, unless it has no steps and no waits. Its worker reads
    /// `/v1/steps` only then.
    #[serde(default, skip_serializing_if = "is_default")]
    pub may_have_steps: bool,
    /// Present if the body is a line without its end. A worker that gives it to the standard input
    /// of a command adds a newline.
    #[serde(default, skip_serializing_if = "is_default")]
    pub line: bool,
    /// Present if this node may lack what was written before the task was added, for its worker, or
    /// before its result, for its reader: the name of the node that wrote it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub missing_writes: Option<String>,
}

impl Task {
    /// Whether it is only the placeholder for a task that a damaged disk has lost.
    #[must_use]
    pub fn is_lost(&self) -> bool {
        self.lost == Some(true)
    }
}

/// One attempt in the history of a task.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct PastAttempt {
    /// Its number, from 1. After an attempt that does not count, the next one has the same.
    pub number: u32,
    /// Its fencing token, which selects its output in `/v1/logs`.
    pub fence: u64,
    /// Who made it: the name of a node, or `agent@node`.
    pub worker: String,
    /// When it began, in milliseconds since 1970.
    pub started_ms: u64,
    /// How long it took, or has taken so far.
    pub duration_ms: u64,
    /// `done`, `failed`, `timeout`, `lost`, `released` or `cancelled`; null while it runs.
    pub end: Option<String>,
    /// What went wrong.
    pub error: Option<String>,
    /// In place of how many finished subtasks it has added others, as after a deploy.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub replaced_subtasks: Option<u64>,
}

fn data_or_file(payload: Option<Payload>) -> (Option<Data>, Option<String>) {
    match payload {
        Some(Payload::Bytes(bytes)) => (Some(bytes[..].into()), None),
        Some(Payload::File(name)) => (None, Some(name)),
        _ => (None, None),
    }
}

/// Builds a payload. `file` takes precedence over `data`.
pub(super) fn payload(data: Option<Data>, file: Option<String>) -> Result<Payload, Error> {
    let bytes = data.map_or(Some(Vec::new()), |data| data.bytes());
    let bytes = bytes.ok_or_else(|| Error::usage("the base64 is not valid"))?;
    match file {
        Some(name) if (1..=240).contains(&name.len()) => Ok(Payload::File(name)),
        Some(_) => {
            let help = "the name of a file must have 1 to 240 bytes";
            Err(Error::with_code(Code::NotFound, "no file can have this name", help))
        }
        None => Ok(Payload::Bytes(bytes)),
    }
}

/// The names of nodes, for `agent@node`.
pub(super) struct Names(BTreeMap<NodeId, String>);

impl Names {
    pub(super) async fn of(call: &Call, nodes: BTreeSet<NodeId>) -> Result<Self, Stopped> {
        let mut names = BTreeMap::new();
        for node in nodes {
            names.insert(node, call.host.name_of(node).await?.unwrap_or_else(|| node.short()));
        }
        Ok(Names(names))
    }

    pub(super) fn attempt(&self, attempt: AttemptInfo) -> PastAttempt {
        PastAttempt {
            number: attempt.number,
            fence: attempt.fence,
            worker: self.address(attempt.node, &attempt.agent),
            started_ms: attempt.started.0,
            duration_ms: attempt.duration.as_millis() as u64,
            end: attempt.end.map(|end| end.name().into()),
            error: attempt.error,
            replaced_subtasks: Some(attempt.replaced_subtasks).filter(|count| *count > 0),
        }
    }

    pub(super) fn address(&self, node: NodeId, agent: &str) -> String {
        let at = if agent.is_empty() { "" } else { "@" };
        format!("{agent}{at}{}", self.0.get(&node).map_or("", String::as_str))
    }
}

pub(super) async fn describe(call: &Call, all: Vec<TaskInfo>) -> Result<Vec<Task>, Stopped> {
    let nodes = all.iter().flat_map(|task| {
        let workers = task.history.iter().map(|attempt| attempt.node);
        workers
            .chain(task.replies.iter().map(|reply| reply.node))
            .chain(task.node)
            .chain(task.missing_writes)
            .chain(task.author.as_ref().map(|(node, _)| *node))
    });
    let nodes: BTreeSet<_> = nodes.collect();
    let names = Names::of(call, nodes).await?;
    Ok(all.into_iter().map(|task| describe_one(&names, task)).collect())
}

fn describe_one(names: &Names, task: TaskInfo) -> Task {
    let rejected = task.rejected.map(|it| if it.of_result { "result" } else { "task" });
    let body = if rejected == Some("task") { None } else { Some(task.body) };
    let (body, body_file) = data_or_file(body);
    let hex = |hash: [u8; 32]| HEXLOWER.encode(&hash);
    let (result, result_file) = data_or_file(task.result);
    let (checkpoint, checkpoint_file) = data_or_file(task.checkpoint);
    let reply = |it: knhk_mesh::tasks::Reply| Reply {
        by: names.address(it.node, &it.agent),
        number: it.number,
        question: it.question,
        text: it.text,
    };
    Task {
        body_type: task.body_type,
        result_type: task.result_type,
        weight: Some(task.weight).filter(|it| *it != 1),
        waits_for: task.waits_for.map(|it| it.name().into()),
        question: task.question,
        replies: task.replies.into_iter().map(reply).collect(),
        checkpoint,
        checkpoint_file,
        checkpoint_type: task.checkpoint_type,
        parent: task.parent.map(|(queue, id)| format!("{queue}/{id}")),
        tree: Vec::new(),
        lost: task.is_lost.then_some(true),
        key: task.key,
        key_holder: task.key_holder,
        checkpoint_fence: Some(task.checkpoint_fence).filter(|fence| *fence > 0),
        parent_fence: Some(task.parent_fence).filter(|fence| *fence > 0),
        call: task.call,
        may_have_steps: task.may_have_steps,
        line: task.is_line,
        missing_writes: task.missing_writes.map(|node| names.address(node, "")),
        subtask_questions: Vec::new(),
        signed_by: task.author.as_ref().map(|(node, _)| node.to_string()),
        result_signed_by: match task.node {
            Some(node) if task.is_result_signed => Some(node.to_string()),
            _ => None,
        },
        body_hash: task.body_hash.map(hex),
        result_hash: task.result_hash.map(hex),
        rejected: rejected.map(String::from),
        holder: task.node.map(|node| names.address(node, &task.agent)),
        id: task.id,
        number: task.number,
        state: task.state.name().into(),
        body,
        body_file,
        after: task.after,
        attempts: task.attempts,
        max_attempts: task.max_attempts,
        limit_ms: task.limit.as_millis() as u64,
        fence: task.fence,
        left_ms: task.left.map(|left| left.as_millis() as u64),
        result,
        result_file,
        error: task.error,
        traceparent: task.trace.map(|context| context.to_string()),
        priority: task.priority,
        author: task.author.map(|(node, agent)| names.address(node, &agent)),
        added_ms: task.added.map(|at| at.0),
        history: task.history.into_iter().map(|it| names.attempt(it)).collect(),
    }
}

pub(super) fn task_schema() -> Value {
    let pattern = format!("{}/{}", NAME.trim_end_matches('$'), &ID[1..]);
    json!({ "pattern": pattern, "description": "The queue, a `/`, and the id of the task." })
}

pub(super) fn state_schema() -> Value {
    json!({ "enum": TaskState::ALL.iter().map(|state| state.name()).collect::<Vec<_>>() })
}

pub(super) fn state_named(name: &str) -> Result<TaskState, Error> {
    let found = TaskState::ALL.iter().copied().find(|state| state.name() == name);
    found.ok_or_else(|| Error::usage("the state must be waiting, held, done, failed or cancelled"))
}

pub(super) fn queue_and_id(task: &str) -> Result<(&str, &str), Error> {
    task.split_once('/').ok_or_else(|| Error::usage("the path has to end with QUEUE/ID"))
}

operation! {
    /// Lists the tasks of a queue, in the order in which they were added. Those of a prefix are
    /// sorted by their keys first.
    ListTasks {
        route: get("/v1/tasks").in_scope().paged(),
        query: {
            /// The name of the queue; without it, the list is empty.
            queue: Option<String> = json!({ "pattern": NAME }),
            /// Only the tasks in this state.
            state: Option<String> = state_schema(),
            /// The most items of a page, 1,000 at most. `Link` leads to the next page.
            limit: usize,
            /// The number of the task after which the page begins.
            after: u64,
            /// Only the tasks that wait for a reply.
            questions: bool,
            /// Only the tasks `BATCH-1`, `BATCH-2` and so on, and the placeholders `lost.N` of
            /// tasks whose ids a damaged disk has lost.
            batch: Option<String>,
            /// Only the tasks with this key.
            key: Option<String> = key_schema(),
            /// Only the tasks whose keys begin with this text.
            key_prefix: Option<String> = key_schema(),
            /// With `key_prefix` and `after`: the key of that task.
            after_key: Option<String> = key_schema(),
        },
        answer: Vec<Task>,
        errors: [; LEADER_ERRORS],
        needs: Needs::Read(|op, may| op.queue.iter().try_for_each(|it| may.read_queue(it))),
        handler: list_tasks,
    }
}

/// The key of the task after which a page begins, unless it is the first or has no `keys`.
fn key_of_cursor(
    keys: Option<&Keys>,
    after: u64,
    after_key: Option<String>,
) -> Result<Option<String>, Error> {
    match (keys, after_key) {
        (None, Some(_)) => Err(Error::usage("after_key needs key_prefix")),
        (Some(Keys::Exact(key)), None) if after > 0 => Ok(Some(key.clone())),
        (Some(Keys::Prefix(_)), None) if after > 0 => {
            Err(Error::usage("with key_prefix, after needs after_key: the key of that task"))
        }
        (_, after_key) => Ok(after_key),
    }
}

async fn list_tasks(wanted: ListTasks, call: Call) -> Result<Vec<Task>, Error> {
    let ListTasks { queue, state, limit, after, questions, batch, key, key_prefix, after_key } =
        wanted;
    let keys = keys_of(key, key_prefix)?;
    let after_key = key_of_cursor(keys.as_ref(), after, after_key)?;
    if keys.is_some() && batch.is_some() {
        return Err(Error::usage("give a batch or a key, and not both"));
    }
    if keys.is_some() && queue.is_none() {
        return Err(Error::usage("give the queue of the key"));
    }
    let state = state.as_deref().map(state_named).transpose()?;
    let Some(queue) = queue else { return Ok(Vec::new()) };
    // A filter that no task can match gives an empty list before the library checks the name.
    if !is_name(&queue) {
        let message = "the name of a queue must have 1 to 64 letters, digits, - _ and .";
        return Err(Error::with_code(Code::Usage, message, "correct the name of the queue"));
    }

    let limit = if limit == 0 { MAX_LISTED } else { limit.min(MAX_LISTED) };
    // Fetch one extra item to learn whether there is a next page.
    let queue = call.node.queue(&queue);
    if let Some(keys) = keys {
        let after = after_key.as_deref().map(|key| (key, after));
        let found = queue.list_keys_or_questions(&keys, state, questions, after, limit + 1).await;
        let mut page = with_advice(&call, found).await?;
        if page.len() > limit {
            page.truncate(limit);
            let last = &page[limit - 1];
            call.answer.link_after_key(last.key.as_deref().unwrap_or_default(), last.number);
        }
        return Ok(describe_inline(&call, &queue, page, Wanted::Result).await?);
    }

    let found = match (&batch, state) {
        (Some(batch), _) => queue.list_batch(batch, state, questions, after, limit + 1).await,
        _ if !questions => queue.list(state, after, limit + 1).await,
        (None, None | Some(TaskState::Waiting)) => queue.questions(after, limit + 1).await,
        (None, Some(_)) => Ok(Vec::new()),
    };

    let found = with_advice(&call, found).await?;
    let page = call.answer.page(found, (limit, None), |task| task.number)?;
    Ok(describe_inline(&call, &queue, page, Wanted::Result).await?)
}

operation! {
    /// Returns one task.
    GetTask {
        route: get("/v1/tasks/{*task}").in_scope(),
        path: { task: String = task_schema() },
        answer: Task,
        errors: [; LEADER_ERRORS],
        needs: Needs::Read(|op, may| may.read_task(&op.task)),
        handler: get_task,
    }
}

async fn get_task(GetTask { task }: GetTask, call: Call) -> Result<Task, Error> {
    let (queue, id) = queue_and_id(&task)?;
    let queue = call.node.queue(queue);
    let found = with_advice(&call, queue.get(id).await).await?;
    let mut tree = with_advice(&call, tree_of(&queue, &found).await).await?;
    let mut subtask_questions = with_advice(&call, questions_below(&queue, &found).await).await?;

    let readable = call.may.readable(Kind::Queue);
    tree.retain(|row| readable.has(&row.queue));
    subtask_questions.retain(|asked| readable.has(&asked.queue));

    let task = describe_inline(&call, &queue, vec![found], Wanted::All).await?.pop();
    let task = task.ok_or(ClaimError::Unavailable)?;
    Ok(Task { tree, subtask_questions, ..task })
}

/// What to do with a task.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum TaskVerb {
    /// Keeps the attempt.
    Renew,
    /// Ends it with a result.
    Finish,
    /// Ends it with an error.
    Fail,
    /// Ends it so that it does not count.
    Release,
    /// Gives a failed or cancelled task all its attempts again.
    Retry,
    /// Cancels a task that waits or is running.
    Cancel,
    /// Ends the attempt so that it does not count, and lets the task wait for `delay_ms`.
    RetryLater,
    /// Ends it with an error, and fails the task at once.
    GiveUp,
    /// Ends it so that it does not count. The task waits for a reply to `question`.
    NeedsInput,
    /// Ends it with an error that does not count, and leaves the task to a worker that has not
    /// tried it. Without one, this is `give_up`.
    Decline,
    /// Ends it so that it does not count. The task is ready again when all its subtasks have ended.
    AwaitSubtasks,
    /// Ends it so that it does not count. The task is ready again when one of its waits has ended.
    AwaitSignals,
}

/// A request about one task. It can be repeated.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct TaskAct {
    /// What to do.
    pub action: TaskVerb,
    /// The fence of the attempt, for all actions except `retry` and `cancel`.
    #[serde(default)]
    pub fence: u64,
    /// For how long to renew the attempt (default 30 s).
    #[schemars(range(min = 1_000, max = 86_400_000))]
    pub ttl_ms: Option<u64>,
    /// The result, for `finish`.
    pub result: Option<Data>,
    /// The name of a file that is the result instead.
    #[schemars(length(min = 1, max = 240))]
    pub result_file: Option<String>,
    /// What went wrong, for `fail`, `give_up` and `retry_later`. The last 1,024 bytes are kept.
    pub error: Option<String>,
    /// The media type of the result.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(pattern(MEDIA_TYPE))]
    pub result_type: Option<String>,
    /// For `retry_later`. By default, the wait is 1 s, and doubles each time up to 5 minutes.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(range(max = 604_800_000))]
    pub delay_ms: Option<u64>,
    /// For `retry_later`: the whole queue waits as long, up to ten minutes.
    #[serde(default, skip_serializing_if = "is_default")]
    pub hold_queue: bool,
    /// For `needs_input`: 1 to 4,096 bytes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub question: Option<String>,
    /// For `await_subtasks`: a hash of the ids that the attempt waits for.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(range(max = u32::MAX))]
    pub call: u32,
    /// For `await_subtasks`: the last such hashes whose results the attempt has read. A task fails
    /// if two starts in a row have not read what the one before had waited for.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(inner(range(max = u32::MAX)))]
    pub read_calls: Vec<u32>,
    /// For `await_subtasks`: how many subtasks that `/v1/starts` counts it has not asked for. Later
    /// starts are not expected to.
    #[serde(default, skip_serializing_if = "is_default")]
    pub skipped: u64,
    /// In place of how many of those it has added others.
    #[serde(default, skip_serializing_if = "is_default")]
    pub replaced: u64,
}

impl TaskAct {
    /// An action without the optional fields.
    #[must_use]
    pub const fn new(action: TaskVerb, fence: u64) -> Self {
        TaskAct {
            action,
            fence,
            ttl_ms: None,
            result: None,
            result_file: None,
            error: None,
            result_type: None,
            delay_ms: None,
            hold_queue: false,
            question: None,
            call: 0,
            read_calls: Vec::new(),
            skipped: 0,
            replaced: 0,
        }
    }
}

impl JsonBody for TaskAct {}

operation! {
    /// Renews or ends an attempt, or retries or cancels a task.
    ActOnTask {
        route: post("/v1/tasks/{*task}").in_scope().by_agent(),
        path: { task: String = task_schema() },
        body: { act: TaskAct },
        answer: (),
        errors: [Lost; LEADER_ERRORS, PAYLOAD_ERRORS, Code::WRITE_ERRORS],
        needs: Needs::Right("work:QUEUE, or manage:QUEUE to retry or cancel", may_act),
        handler: act_on_task,
    }
}

/// An author may retry and cancel its own tasks, which only [`check_author`] can tell.
fn may_act(wanted: &ActOnTask, may: &Authority) -> Result<(), Error> {
    let (queue, _) = queue_and_id(&wanted.task)?;
    if !matches!(wanted.act.action, TaskVerb::Retry | TaskVerb::Cancel) {
        return may.require(Verb::Work, queue);
    }
    may_add_or_manage(may, queue)
}

/// The right to act on a task as its author or as a manager. [`check_author`] has to follow.
pub(super) fn may_add_or_manage(may: &Authority, queue: &str) -> Result<(), Error> {
    may.require(Verb::Add, queue).or_else(|_| may.require(Verb::Manage, queue))
}

/// Without the right to manage the queue, a token has to be the author of the task. The voters
/// check the same for the node.
pub(super) async fn check_author(call: &Call, queue: &str, id: &str) -> Result<(), Error> {
    let Some(token) = call.may.token().filter(|it| !it.rights.actions.allows(Verb::Manage, queue))
    else {
        return Ok(());
    };
    let task = with_advice(call, call.node.queue(queue).get(id).await).await?;
    let is_own = task.author == Some((call.node.node_id(), token.agent.clone()));
    if is_own { Ok(()) } else { call.may.require(Verb::Manage, queue) }
}

/// With a token, the last attempt of the task has to have `fence`, and be that of its agent.
pub(super) async fn check_holder(call: &Call, task: (&str, &str), fence: u64) -> Result<(), Error> {
    let Some(token) = call.may.token() else { return Ok(()) };
    let task = with_advice(call, call.node.queue(task.0).get(task.1).await).await?;
    if (task.node, &task.agent, task.fence) == (Some(call.node.node_id()), &token.agent, fence) {
        return Ok(());
    }
    let message = format!("{} does not have the attempt with this fence", token.agent);
    Err(Error::with_code(Code::Lost, message, "stop the work, and take the next task"))
}

async fn act_on_task(ActOnTask { task, act }: ActOnTask, call: Call) -> Result<(), Error> {
    let (queue, id) = queue_and_id(&task)?;
    require_file(&call, act.result_file.as_deref()).await?;
    let TaskAct {
        action,
        fence,
        ttl_ms,
        result,
        result_file,
        error,
        result_type,
        delay_ms,
        hold_queue,
        question,
        call: awaited,
        read_calls,
        skipped,
        replaced,
    } = act;
    let result = payload(result, result_file)?.with_type(result_type.as_deref());
    if matches!(action, TaskVerb::Retry | TaskVerb::Cancel) {
        check_author(&call, queue, id).await?;
    }

    let key = (call.scope.name(), queue.to_owned(), fence);
    let is_renewal = action == TaskVerb::Renew;
    let action = match action {
        TaskVerb::Decline => TaskAction::Decline(fence, error.unwrap_or_default()),
        TaskVerb::Renew => TaskAction::Renew(fence, ttl(ttl_ms)),
        TaskVerb::Finish => TaskAction::Finish(fence, result),
        TaskVerb::Fail => TaskAction::Fail(fence, error.unwrap_or_default()),
        TaskVerb::Release => TaskAction::Release(fence),
        TaskVerb::Retry => TaskAction::Retry,
        TaskVerb::Cancel => TaskAction::Cancel,
        TaskVerb::GiveUp => TaskAction::GiveUp(fence, error.unwrap_or_default()),
        TaskVerb::NeedsInput => TaskAction::NeedsInput(fence, question.unwrap_or_default()),
        TaskVerb::AwaitSignals => TaskAction::AwaitSignals(fence),
        TaskVerb::AwaitSubtasks => {
            let mut wait = SubtaskWait::new(awaited, &read_calls);
            wait.skipped =
                (skipped > 0).then_some(knhk_mesh::tasks::Skipped { total: skipped, replaced });
            TaskAction::await_subtasks(fence, wait)
        }
        TaskVerb::RetryLater => {
            let mut retry = RetryLater::default();
            (retry.delay, retry.holds_queue) = (delay_ms.map(Duration::from_millis), hold_queue);
            retry.reason = error.unwrap_or_default();
            TaskAction::RetryLater(fence, retry)
        }
    };
    let (queue, replay) = (call.node.queue(queue), replay_key(&call, &task, fence));
    let action = Box::pin(unless_stale(&call, &replay, &queue, action)).await;
    let outcome = queue.act(id, action).await;
    if outcome.is_ok() && !is_renewal {
        call.served.replays.forget(&replay);
    }

    // A request that was refused may have been that of another agent.
    match &outcome {
        Err(error) if !error.is_transient() => {}
        _ if is_renewal => call.served.kept.note_renewal(&key),
        _ => call.served.kept.note_end(&key),
    }
    with_advice(&call, outcome).await
}

pub(super) fn ttl(ms: Option<u64>) -> Duration {
    Duration::from_millis(ms.unwrap_or(DEFAULT_TTL_MS))
}

/// For `skip_serializing_if`.
pub(super) fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}
