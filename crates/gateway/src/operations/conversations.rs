//! `/v1/previous`, and the selection of tasks by their keys (ADR 0175).

use knhk_mesh::Verb;
use knhk_mesh::tasks::Keys;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::attempts::queue_of_worker;
use super::inline::{Wanted, describe_inline};
use super::steps::AUTHORS;
use super::tasks::{LEADER_ERRORS, Task, queue_and_id, task_schema, with_advice};
use crate::error::Error;
use crate::operation::{Authority, Call, JsonBody, Needs, operation};

/// The pattern for a key or a prefix.
pub(super) const KEY: &str = r"^[^\x00-\x1f\x7f-\x9f]+$";

pub(super) fn key_schema() -> Value {
    json!({ "minLength": 1, "maxLength": 256, "pattern": KEY })
}

/// The tasks that the parameters `key` and `key_prefix` select, if either is given.
pub(super) fn keys_of(key: Option<String>, prefix: Option<String>) -> Result<Option<Keys>, Error> {
    match (key, prefix) {
        (Some(_), Some(_)) => Err(Error::usage("give key or key_prefix, and not both")),
        (Some(key), None) => Ok(Some(Keys::Exact(key))),
        (None, prefix) => Ok(prefix.map(Keys::Prefix)),
    }
}

/// The attempt that asks for the last result of its key.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct Reader {
    /// The fence of the attempt.
    pub fence: u64,
}

impl JsonBody for Reader {}

/// The last result of a key.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct Previous {
    /// The task of the key that was done last; null if there is none.
    pub task: Option<Task>,
}

operation! {
    /// Returns the last result of the key of a running task. From then on, the last result of that
    /// key is kept until it is replaced or forgotten. The request can be repeated.
    ReadPrevious {
        route: post("/v1/previous/{*task}").in_scope().by_agent(),
        path: { task: String = task_schema() },
        query: {
            /// As for taking a task. The result of a task that another node has added is refused.
            authors: Option<String> = json!({ "pattern": AUTHORS }),
        },
        body: { reader: Reader },
        answer: Previous,
        errors: [Lost, Ambiguous, NotFound; LEADER_ERRORS],
        needs: Needs::Right("work:QUEUE", may_read_previous),
        handler: read_previous,
    }
}

fn may_read_previous(wanted: &ReadPrevious, may: &Authority) -> Result<(), Error> {
    may.require(Verb::Work, queue_and_id(&wanted.task)?.0)
}

async fn read_previous(wanted: ReadPrevious, call: Call) -> Result<Previous, Error> {
    let (queue, id) = queue_and_id(&wanted.task)?;
    let queue = queue_of_worker(&call, queue, 0, &[], wanted.authors.as_deref()).await?;
    let mut last = with_advice(&call, queue.previous(id, wanted.reader.fence).await).await?;

    if let Some(last) = &mut last {
        last.history.clear();
    }
    let mut described =
        describe_inline(&call, &queue, Vec::from_iter(last), Wanted::Result).await?;
    Ok(Previous { task: described.pop() })
}
