//! `/v1/queues`: adding tasks, and the queues as a whole.

use std::collections::BTreeMap;
use std::time::Duration;

use knhk_mesh::tasks::{self, Counts, Obstacles, Purpose};
use knhk_mesh::{Mesh, Verb};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::file_access::{note_upload, require_file};
use super::files::{failed, receive};
use super::subtasks::ParentAttempt;
use super::tasks::{
    ID, LEADER_ERRORS, MEDIA_TYPE, Names, PAYLOAD_ERRORS, Task, describe, is_default, payload,
    with_advice,
};
use super::throttles::{Hold, Throttle};
use crate::error::Error;
use crate::operation::{Authority, Call, JsonBody, Kind, Needs, Upload, operation};
use crate::types::{Data, NAME};

/// Limit on the queues of each scope that the page shows.
const MAX_SHOWN: usize = 8;

/// A queue, and how many of its tasks are in each state.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct Queue {
    /// Its name.
    pub name: String,
    /// The tasks that wait.
    pub waiting: u64,
    /// Those among them that a worker can take now; 0 while a throttle or a hold prevents that.
    pub ready: u64,
    /// Those that are running.
    pub held: u64,
    /// Those that are done.
    pub done: u64,
    /// Those that failed.
    pub failed: u64,
    /// Those that were cancelled.
    pub cancelled: u64,
    /// The finished tasks that were dropped for their age or for capacity since the queue was last
    /// cleared. Only the request for one queue has this, and only if there are any.
    #[serde(default, skip_serializing_if = "is_default")]
    pub forgotten: u64,
    /// Those of the forgotten tasks that had failed or were cancelled, if there are any. They are
    /// in neither of those counts. With `forgotten_in`, and in the results of a batch, only that
    /// batch counts.
    #[serde(default, skip_serializing_if = "is_default")]
    pub forgotten_failed: u64,
    /// With `forgotten_in`, the highest number among the forgotten ids of that batch, if any.
    #[serde(default, skip_serializing_if = "is_default")]
    pub forgotten_up_to: u64,
    /// The epoch of the voters. If it changes and the queue has fewer tasks, a recovery has lost
    /// them. Only the request for one queue has this, and only after a recovery.
    #[serde(default, skip_serializing_if = "is_default")]
    pub epoch: u16,
    /// How many of the tasks that wait need a reply, if any do.
    #[serde(default, skip_serializing_if = "is_default")]
    pub questions: u64,
    /// Its limits, if it has any.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub throttle: Option<Throttle>,
    /// Present while a worker holds it back.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub hold: Option<Hold>,
}

pub(super) fn queue((name, counts): (String, Counts)) -> Queue {
    let Counts { waiting, ready, held, done, failed, cancelled, forgotten, epoch, .. } = counts;
    Queue {
        name,
        waiting,
        ready,
        held,
        done,
        failed,
        cancelled,
        forgotten,
        forgotten_failed: counts.forgotten_failed,
        forgotten_up_to: 0,
        epoch,
        questions: 0,
        throttle: None,
        hold: None,
    }
}

pub(super) async fn with_obstacles(
    call: &Call,
    named: (String, Counts),
    obstacles: Obstacles,
) -> Result<Queue, Error> {
    let Obstacles { throttle, hold, questions, .. } = obstacles;
    let names = Names::of(call, hold.iter().map(|hold| hold.node).collect()).await?;
    let hold = hold.map(|it| Hold {
        worker: names.address(it.node, &it.agent),
        left_ms: it.left.as_millis() as u64,
    });
    Ok(Queue { questions, throttle: Throttle::of(throttle), hold, ..queue(named) })
}

pub(super) async fn read_queue(call: &Call, name: String) -> Result<Queue, Error> {
    let tasks = call.node.queue(&name);
    let both = futures_util::future::try_join(tasks.counts(), tasks.obstacles());
    let (counts, obstacles) = with_advice(call, Box::pin(both).await).await?;
    with_obstacles(call, (name, counts), obstacles).await
}

/// The queues that have tasks or a throttle.
async fn read_queues(call: &Call, node: &Mesh) -> Result<Vec<Queue>, Error> {
    let mut counts = BTreeMap::from_iter(with_advice(call, node.queues().await).await?);
    let mut obstacles = BTreeMap::from_iter(with_advice(call, node.queue_obstacles().await).await?);
    obstacles.keys().for_each(|name| _ = counts.entry(name.clone()).or_default());
    let readable = call.may.readable(Kind::Queue);
    counts.retain(|name, _| readable.has(name));

    let mut all = Vec::new();
    for named in counts {
        let obstacles = obstacles.remove(&named.0).unwrap_or_default();
        all.push(with_obstacles(call, named, obstacles).await?);
    }
    Ok(all)
}

operation! {
    /// Lists the queues.
    ListQueues {
        route: get("/v1/queues").in_scope(),
        answer: Vec<Queue>,
        errors: [; LEADER_ERRORS],
        needs: Needs::Look,
        handler: list_queues,
    }
}

async fn list_queues(_: ListQueues, call: Call) -> Result<Vec<Queue>, Error> {
    read_queues(&call, &call.node).await
}

operation! {
    /// Counts the tasks of a queue. One that does not exist has none.
    GetQueue {
        route: get("/v1/queues/{name}").in_scope(),
        path: { name: String = json!({ "pattern": NAME }) },
        query: {
            /// The batch of `forgotten_failed` and `forgotten_up_to`; without it, the whole queue.
            forgotten_in: Option<String>,
        },
        answer: Queue,
        errors: [; LEADER_ERRORS],
        needs: Needs::Read(|op, may| may.read_queue(&op.name)),
        handler: get_queue,
    }
}

async fn get_queue(request: GetQueue, call: Call) -> Result<Queue, Error> {
    let GetQueue { name, forgotten_in } = request;
    let mut queue = read_queue(&call, name).await?;

    if queue.forgotten > 0
        && let Some(batch) = forgotten_in
    {
        let tasks = call.node.queue(&queue.name);
        let failed = tasks.forgotten_failed(Some(&batch)).await;
        queue.forgotten_failed = with_advice(&call, failed).await?;
        queue.forgotten_up_to = with_advice(&call, tasks.forgotten_up_to(&batch).await).await?;
    }
    Ok(queue)
}

/// A task to add.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct NewTask {
    /// What to do.
    pub body: Option<Data>,
    /// The name of a file or of an uploaded payload that is the body instead.
    #[schemars(length(min = 1, max = 240))]
    pub body_file: Option<String>,
    /// Its id; without one, a random one. Adding an id again changes nothing, and is a conflict if
    /// the body is another one.
    #[schemars(pattern(ID))]
    pub id: Option<String>,
    /// The ids of earlier tasks of the queue that have to be done first. If no task has the id
    /// `X`, it stands for the batch of all earlier tasks `X-1`, `X-2` and so on.
    #[schemars(length(max = 256), inner(pattern(ID)))]
    pub after: Vec<String>,
    /// How often it is tried (default 3).
    #[schemars(range(min = 1, max = 100))]
    pub attempts: Option<u32>,
    /// How long one attempt may take (default 30 minutes).
    #[schemars(range(min = 1_000, max = 604_800_000))]
    pub limit_ms: Option<u64>,
    /// Of the tasks that are ready, those with a higher one are taken first (default 0).
    #[serde(skip_serializing_if = "is_default")]
    #[schemars(range(min = i32::MIN, max = i32::MAX))]
    pub priority: i32,
    /// How long it waits before it is ready.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(range(max = 31_536_000_000_u64))]
    pub delay_ms: Option<u64>,
    /// How many tokens of a throttle each attempt takes (default 1).
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1, max = u32::MAX))]
    pub weight: Option<u32>,
    /// The media type of the body, such as `application/json`.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(pattern(MEDIA_TYPE))]
    pub body_type: Option<String>,
    /// Tasks of one queue with the same key run one at a time, the oldest first. It is one line of
    /// up to 256 characters.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 256), pattern(r"^[^\x00-\x1f\x7f-\x9f]+$"))]
    pub key: Option<String>,
    /// Marks the body as a line without its end. `knhk-mesh work` adds a newline when it gives such
    /// a body to the standard input of its command.
    #[serde(skip_serializing_if = "is_default")]
    pub line: bool,
}

impl NewTask {
    /// The task of the library, which has the defaults of the fields that are left out.
    pub(super) fn into_task(self) -> Result<tasks::NewTask, Error> {
        let body = payload(self.body, self.body_file)?.with_type(self.body_type.as_deref());
        let mut task = tasks::NewTask::new(body);
        task.id = self.id;
        task.after = self.after;
        task.key = self.key;
        task.priority = self.priority;

        task.attempts = self.attempts.unwrap_or(task.attempts);
        task.weight = self.weight.unwrap_or(task.weight);
        task.limit = self.limit_ms.map_or(task.limit, Duration::from_millis);
        task.delay = self.delay_ms.map_or(task.delay, Duration::from_millis);

        Ok(if self.line { task.line() } else { task })
    }
}

/// Tasks to add, in their order.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct NewTasks {
    /// Up to 256 of them with 48 KiB in all are added together or not at all.
    #[serde(deserialize_with = "from_objects")]
    pub tasks: Vec<NewTask>,
    /// Adds nothing, and only tells which tasks are new and which have another body.
    #[serde(default, skip_serializing_if = "is_default")]
    pub check: bool,
    /// Makes them subtasks of this attempt, which then ends with `await_subtasks`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub parent: Option<ParentAttempt>,
}

/// Accepts only objects. serde would also accept an array for a struct.
pub(super) fn from_objects<'de, D: serde::Deserializer<'de>>(
    from: D,
) -> Result<Vec<NewTask>, D::Error> {
    let objects = Vec::<serde_json::Map<String, serde_json::Value>>::deserialize(from)?;
    let tasks = objects.into_iter().map(|object| serde_json::from_value(object.into()));
    tasks.collect::<Result<_, _>>().map_err(serde::de::Error::custom)
}

impl From<Vec<NewTask>> for NewTasks {
    fn from(tasks: Vec<NewTask>) -> Self {
        NewTasks { tasks, check: false, parent: None }
    }
}

impl JsonBody for NewTasks {}

/// What became of a task that was to be added.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct Added {
    /// Its id.
    pub id: String,
    /// False if the queue had it already, which includes a retry after an election or a lost link.
    pub new: bool,
    /// Present if the queue has another body under this id. Only a `check` and a single subtask get
    /// this, and other requests the error `conflict`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub differs: bool,
}

operation! {
    /// Adds tasks to a queue. The request can be repeated if they have ids. All are refused if one
    /// has a known id and another body.
    AddTasks {
        route: post("/v1/queues/{name}").in_scope().by_agent().traced(),
        path: { name: String = json!({ "pattern": NAME }) },
        body: { added: NewTasks },
        answer: Vec<Added>,
        errors: [Lost; LEADER_ERRORS, PAYLOAD_ERRORS, crate::Code::WRITE_ERRORS],
        needs: Needs::Right("add:QUEUE", |op, may| may.require(Verb::Add, &op.name)),
        handler: add_tasks,
    }
}

async fn add_tasks(AddTasks { name, added }: AddTasks, call: Call) -> Result<Vec<Added>, Error> {
    let NewTasks { tasks, check, parent } = added;
    let subtask_call = parent.as_ref().and_then(|parent| parent.call);
    let mut all = Vec::with_capacity(tasks.len());
    for task in tasks {
        require_file(&call, task.body_file.as_deref()).await?;
        let task = task.into_task()?;
        all.push(match subtask_call {
            Some(subtask_call) => task.call(subtask_call),
            None => task,
        });
    }

    let queue = call.node.queue(&name);
    let added = if check {
        queue.compare(all).await
    } else if let Some(ParentAttempt { queue: parent_queue, id, fence, .. }) = parent {
        queue.add_subtasks(&call.node.queue(&parent_queue), &id, fence, all).await
    } else {
        queue.add_all(all).await
    };

    let added = with_advice(&call, added).await?.into_iter();
    Ok(added.map(|one| Added { id: one.id, new: one.is_new, differs: one.differs }).collect())
}

/// A body or a result that the node has stored.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct StoredPayload {
    /// Its name, for `body_file` or `result_file`.
    pub file: String,
}

operation! {
    /// Stores a body or a result that is too long for JSON. Give it to a task within an hour; it
    /// then goes with that task.
    PutPayload {
        route: put("/v1/payloads/{queue}").in_scope().by_agent().transfers(),
        path: { queue: String = json!({ "pattern": NAME }) },
        query: {
            /// What it is for (default `body`).
            purpose: Option<String> = json!({ "enum": ["body", "result"] }),
        },
        body: { content: Upload },
        answer: StoredPayload,
        errors: [Conflict; PAYLOAD_ERRORS, crate::Code::WRITE_ERRORS],
        needs: Needs::Right("add:QUEUE for a body, work:QUEUE for a result", may_put_payload),
        handler: put_payload,
    }
}

fn may_put_payload(put: &PutPayload, may: &Authority) -> Result<(), Error> {
    let is_result = put.purpose.as_deref() == Some("result");
    may.require(if is_result { Verb::Work } else { Verb::Add }, &put.queue)
}

async fn put_payload(put: PutPayload, call: Call) -> Result<StoredPayload, Error> {
    let PutPayload { queue, purpose, content } = put;
    let writer = async {
        let purpose = match purpose.as_deref() {
            None | Some("body") => Purpose::Body,
            Some("result") => Purpose::Result,
            Some(_) => return Err(Error::usage("the purpose must be body or result")),
        };
        with_advice(&call, call.node.queue(&queue).create_payload(purpose).await).await
    };
    let stored = receive(writer.await, content).await?.finish().await.map_err(failed)?;
    note_upload(&call, &queue, &stored.file.name);
    Ok(StoredPayload { file: stored.file.name })
}

/// What was cleared.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct Cleared {
    /// The number of tasks.
    pub removed: u64,
}

operation! {
    /// Forgets the tasks of a queue that are done, failed or cancelled, except those of a job that
    /// still runs.
    ClearQueue {
        route: delete("/v1/queues/{name}").in_scope(),
        path: { name: String = json!({ "pattern": NAME }) },
        answer: Cleared,
        errors: [; LEADER_ERRORS],
        needs: Needs::Right("manage:QUEUE", may_clear),
        handler: clear_queue,
    }
}

/// For a node that may only add, the voters clear its own tasks, whichever agent added them.
fn may_clear(ClearQueue { name }: &ClearQueue, may: &Authority) -> Result<(), Error> {
    let clears_own = may.token().is_none() && may.require(Verb::Add, name).is_ok();
    if clears_own { Ok(()) } else { may.require(Verb::Manage, name) }
}

async fn clear_queue(ClearQueue { name }: ClearQueue, call: Call) -> Result<Cleared, Error> {
    Ok(Cleared { removed: with_advice(&call, call.node.queue(&name).clear().await).await? })
}

/// The queues of the mesh and of the node's region.
#[derive(Debug, Default, Serialize, JsonSchema)]
pub struct PictureQueues {
    /// Up to eight of each scope, those with work first.
    queues: Vec<PictureQueue>,
    /// How many there are.
    total: usize,
    /// Why some or all are missing, and what to do.
    problem: Option<String>,
}

/// A queue on the page.
#[derive(Debug, Serialize, JsonSchema)]
struct PictureQueue {
    /// Its name and its counts.
    queue: Queue,
    /// Whether it is one of the region.
    in_region: bool,
    /// Some held, failed and done tasks, with the starts of their texts.
    tasks: Vec<Task>,
}

operation! {
    /// Returns the queues that the page shows.
    GetPictureQueues {
        route: get("/v1/picture/queues"),
        answer: PictureQueues,
        errors: [],
        needs: Needs::Look,
        handler: get_picture_queues,
    }
}

/// Unreachable leaders are reported in `problem`, for the page to show, and not as an error.
async fn get_picture_queues(_: GetPictureQueues, call: Call) -> Result<PictureQueues, Error> {
    let mut all = PictureQueues::default();
    for (node, in_region) in [(call.node.clone(), false), (call.node.region(), true)] {
        let mut queues = read_queues(&call, &node).await.unwrap_or_else(|error| {
            all.problem = Some(format!("{}; {}", error.message, error.help));
            Vec::new()
        });
        all.total += queues.len();
        queues.sort_by_key(|queue| (queue.held == 0, queue.waiting == 0));
        queues.truncate(MAX_SHOWN);
        for queue in queues {
            let sample = node.queue(&queue.name).sample().await;
            let tasks = describe(&call, sample.unwrap_or_default()).await?;
            all.queues.push(PictureQueue { queue, in_region, tasks });
        }
    }
    Ok(all)
}
