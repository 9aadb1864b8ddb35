//! `/v1/checkpoints` and `/v1/replies`: what a task keeps from one attempt for the next.

use knhk_mesh::Verb;
use knhk_mesh::tasks::Queue;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::file_access::require_file;
use super::tasks::{
    LEADER_ERRORS, MEDIA_TYPE, PAYLOAD_ERRORS, check_author, may_add_or_manage, payload,
    queue_and_id, task_schema, with_advice,
};
use crate::error::{Code, Error};
use crate::operation::{Authority, Call, JsonBody, Needs, operation};
use crate::types::Data;

/// The most questions of one queue that a worker is told.
const MAX_QUESTIONS: usize = 20;

/// A question of a task, and its answer.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct Reply {
    /// Its position among all replies of the task, from 1.
    pub number: u32,
    /// What an attempt has asked.
    pub question: String,
    /// The answer.
    pub text: String,
    /// Who has signed the answer: the name of a node, or `agent@node`.
    pub by: String,
}

/// A question without a reply.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct Question {
    /// The queue of its task.
    pub queue: String,
    /// The id of its task.
    pub id: String,
    /// The `fence` that a reply to this question passes.
    #[serde(default)]
    pub fence: u64,
    /// What the task has asked.
    pub question: String,
    /// If a wait has asked: its name. The answer is then a signal, and `fence` is 0.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub signal: Option<String>,
}

/// The first questions of the tasks of a queue, and of their waits.
pub(super) async fn open_questions(call: &Call, queue: &Queue) -> Result<Vec<Question>, Error> {
    let mut questions = Vec::new();
    let mut add = |id, fence, question, signal| {
        questions.push(Question { queue: queue.name().into(), id, fence, question, signal });
    };

    for task in with_advice(call, queue.questions(0, MAX_QUESTIONS).await).await? {
        if let Some(question) = task.question {
            add(task.id, task.fence, question, None);
        }
    }
    for asked in with_advice(call, queue.subtask_questions(None).await).await? {
        if asked.signal.is_some() && asked.queue == queue.name() {
            add(asked.id, asked.fence, asked.question, asked.signal);
        }
    }

    questions.truncate(MAX_QUESTIONS);
    Ok(questions)
}

/// The state of an attempt.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct NewCheckpoint {
    /// The fence of the attempt.
    pub fence: u64,
    /// What later attempts get.
    pub checkpoint: Option<Data>,
    /// The name of an uploaded payload that is the checkpoint instead.
    #[schemars(length(min = 1, max = 240))]
    pub checkpoint_file: Option<String>,
    /// Its media type.
    #[schemars(pattern(MEDIA_TYPE))]
    pub checkpoint_type: Option<String>,
}

impl JsonBody for NewCheckpoint {}

operation! {
    /// Replaces the checkpoint of a task, which each later attempt gets.
    SaveCheckpoint {
        route: put("/v1/checkpoints/{*task}").in_scope().by_agent(),
        path: { task: String = task_schema() },
        body: { saved: NewCheckpoint },
        answer: (),
        errors: [Lost; LEADER_ERRORS, PAYLOAD_ERRORS, Code::WRITE_ERRORS],
        needs: Needs::Right("work:QUEUE", may_save),
        handler: save_checkpoint,
    }
}

fn may_save(wanted: &SaveCheckpoint, may: &Authority) -> Result<(), Error> {
    may.require(Verb::Work, queue_and_id(&wanted.task)?.0)
}

async fn save_checkpoint(
    SaveCheckpoint { task, saved }: SaveCheckpoint,
    call: Call,
) -> Result<(), Error> {
    let (queue, id) = queue_and_id(&task)?;
    require_file(&call, saved.checkpoint_file.as_deref()).await?;
    let state = payload(saved.checkpoint, saved.checkpoint_file)?
        .with_type(saved.checkpoint_type.as_deref());
    with_advice(&call, call.node.queue(queue).save_checkpoint(id, saved.fence, state).await).await
}

/// The answer to the question of a task.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct NewReply {
    /// Up to 4,096 bytes.
    pub text: String,
    /// The `fence` that the task had with the question. With it, the request answers no later
    /// question, and can be repeated. Only a task's first question can be answered without it.
    pub fence: Option<u64>,
}

impl JsonBody for NewReply {}

operation! {
    /// Answers the question of a task, which then runs again.
    ReplyToTask {
        route: post("/v1/replies/{*task}").in_scope().by_agent(),
        path: { task: String = task_schema() },
        body: { reply: NewReply },
        answer: (),
        errors: [; LEADER_ERRORS],
        needs: Needs::Right("manage:QUEUE, or add:QUEUE for an own task", may_reply),
        handler: reply_to_task,
    }
}

fn may_reply(wanted: &ReplyToTask, may: &Authority) -> Result<(), Error> {
    may_add_or_manage(may, queue_and_id(&wanted.task)?.0)
}

async fn reply_to_task(ReplyToTask { task, reply }: ReplyToTask, call: Call) -> Result<(), Error> {
    let (queue, id) = queue_and_id(&task)?;
    check_author(&call, queue, id).await?;
    with_advice(&call, call.node.queue(queue).reply(id, reply.fence, &reply.text).await).await
}
