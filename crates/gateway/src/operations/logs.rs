//! `/v1/logs`: the output of attempts. A worker sends it to its own node, and any node reads it.

use knhk_mesh::Verb;
use knhk_mesh::tasks::{LogChunk, Stream};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::tasks::{LEADER_ERRORS, check_holder, queue_and_id, task_schema, with_advice};
use crate::error::Error;
use crate::operation::{Call, JsonBody, Needs, operation};
use crate::types::Data;

/// A part of an output stream.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct Chunk {
    /// The position of its first byte in the stream.
    pub offset: u64,
    /// The bytes.
    pub data: Data,
}

impl Chunk {
    /// The chunk with `bytes` at the position `offset`.
    #[must_use]
    pub fn new(offset: u64, bytes: &[u8]) -> Self {
        Chunk { offset, data: bytes.into() }
    }
}

/// Output of an attempt. Chunks may repeat, overlap or leave gaps.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct LogAppend {
    /// The fence of the attempt.
    pub fence: u64,
    /// A part of standard output.
    #[serde(default, deserialize_with = "from_object")]
    pub stdout: Option<Chunk>,
    /// A part of standard error.
    #[serde(default, deserialize_with = "from_object")]
    pub stderr: Option<Chunk>,
}

/// Accepts only an object. serde would also accept an array for a struct.
fn from_object<'de, D: serde::Deserializer<'de>>(from: D) -> Result<Option<Chunk>, D::Error> {
    let object = Option::<serde_json::Map<String, serde_json::Value>>::deserialize(from)?;
    let chunk = object.map(|object| serde_json::from_value(object.into()));
    chunk.transpose().map_err(serde::de::Error::custom)
}

impl JsonBody for LogAppend {}

operation! {
    /// Adds to the output of an attempt of this node. The last MiB of each stream is kept, and
    /// is stored with the task when the attempt ends.
    AppendLog {
        route: post("/v1/logs/{*task}").in_scope().by_agent(),
        path: { task: String = task_schema() },
        body: { append: LogAppend },
        answer: (),
        errors: [Lost; LEADER_ERRORS],
        needs: Needs::Right("work:QUEUE", |op, may| {
            may.require(Verb::Work, queue_and_id(&op.task)?.0)
        }),
        handler: append_log,
    }
}

async fn append_log(AppendLog { task, append }: AppendLog, call: Call) -> Result<(), Error> {
    let (queue, id) = queue_and_id(&task)?;
    check_holder(&call, (queue, id), append.fence).await?;
    let queue = call.node.queue(queue);
    for (stream, chunk) in [(Stream::Stdout, append.stdout), (Stream::Stderr, append.stderr)] {
        let Chunk { offset, data } = chunk.unwrap_or_else(|| Chunk::new(0, &[]));
        let bytes = data.bytes().ok_or_else(|| Error::usage("the base64 is not valid"))?;
        with_advice(&call, queue.write_log((id, append.fence), stream, offset, &bytes)).await?;
    }
    Ok(())
}

/// The output of an attempt.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct Log {
    /// The fence of the attempt; 0 if the task has had none.
    pub fence: u64,
    /// The number of the attempt.
    pub attempt: u32,
    /// Standard output, or the result if the worker wrote none. If it begins later than was asked,
    /// the bytes before it are no longer kept.
    pub stdout: Chunk,
    /// The same for standard error.
    pub stderr: Chunk,
    /// Whether nothing more follows for this attempt.
    pub ended: bool,
}

operation! {
    /// Returns the output of an attempt. `/v1/streams` follows it.
    GetLog {
        route: get("/v1/logs/{*task}").in_scope(),
        path: { task: String = task_schema() },
        query: {
            /// The fence of the attempt; without it, the last one.
            fence: u64,
            /// The position in standard output at which to begin.
            stdout: u64,
            /// The same for standard error.
            stderr: u64,
        },
        answer: Log,
        errors: [Unavailable; LEADER_ERRORS],
        needs: Needs::Read(|op, may| may.read_task(&op.task)),
        handler: get_log,
    }
}

async fn get_log(GetLog { task, fence, stdout, stderr }: GetLog, call: Call) -> Result<Log, Error> {
    let (queue, id) = queue_and_id(&task)?;
    let log = call.node.queue(queue).log(id, fence, [stdout, stderr]).await;
    Ok(describe_log(&with_advice(&call, log).await?))
}

pub(super) fn describe_log(log: &knhk_mesh::tasks::Log) -> Log {
    let chunk = |chunk: &LogChunk| Chunk::new(chunk.offset, &chunk.bytes);
    let (stdout, stderr) = (chunk(&log.stdout), chunk(&log.stderr));
    Log { fence: log.fence, attempt: log.attempt, stdout, stderr, ended: log.has_ended }
}

/// An event in the output of a task.
#[derive(Clone, Default, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct LogEvent {
    /// `output`; `gap` if output is missing; `attempt` if a task starts again; or `end`.
    pub kind: String,
    /// With it as `after`, a request goes on after this event.
    pub cursor: String,
    /// The queue of the task or subtask.
    pub queue: String,
    /// Its id.
    pub id: String,
    /// The fence of its attempt, which is new at each start; 0 at the end.
    pub fence: u64,
    /// The number of that attempt, which only a failure increases; 0 if it is unknown.
    pub attempt: u32,
    /// Of `output` and `gap`: `stdout` or `stderr`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stream: Option<String>,
    /// Of `output`: the bytes. They do not end inside a UTF-8 character.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub data: Option<Data>,
    /// Of `gap`: how many bytes are missing; 0 if that is unknown.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub skipped: Option<u64>,
    /// Of `attempt`: `waited` if the task has waited, or else the `end` of its last attempt.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
    /// Of `end`: the state of the task.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub state: Option<String>,
}
