//! Many values or messages in one request: `POST /v1/keys` and `POST /v1/topics`.

use std::time::Duration;

use knhk_mesh::{BatchError, MAX_BATCH, Verb};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::topics::check_topic;
use crate::error::{Code, Error};
use crate::operation::{Authority, Call, JsonBody, Needs, operation};
use crate::types::Data;

/// Keys with their values, or topics with their messages. They are written in this order.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct Batch {
    /// Pairs of a key and a value, or of a topic and a message.
    #[schemars(length(max = MAX_BATCH))]
    pub entries: Vec<(Data, Data)>,
}

impl From<Vec<(Data, Data)>> for Batch {
    fn from(entries: Vec<(Data, Data)>) -> Self {
        Batch { entries }
    }
}

impl JsonBody for Batch {}

/// A name and its content.
type Entry = (Vec<u8>, Vec<u8>);

impl Batch {
    /// Checks every name, so that a batch is refused before anything is written.
    fn require(&self, verb: Verb, may: &Authority) -> Result<(), Error> {
        if !may.is_limited() {
            return Ok(());
        }
        self.entries.iter().enumerate().try_for_each(|(index, (name, _))| {
            may.require(verb, name.bytes().ok_or_else(not_base64)?).map_err(|mut error| {
                error.details.insert("index".into(), json!(index));
                error.details.insert("written".into(), json!([]));
                error
            })
        })
    }

    fn into_bytes(self) -> Result<Vec<Entry>, Error> {
        let decoded = self.entries.iter().map(|(name, content)| name.bytes().zip(content.bytes()));
        decoded.collect::<Option<_>>().ok_or_else(not_base64)
    }
}

fn not_base64() -> Error {
    Error::usage("an entry is not valid base64")
}

/// The answer when all entries were written.
#[derive(Clone, Copy, Debug, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct BatchWritten {
    /// Their number.
    pub count: usize,
}

operation! {
    /// Sets many keys. If this fails, the error's `written` has the positions of those that were
    /// set all the same.
    SetKeys {
        route: post("/v1/keys").in_scope().by_agent().once(),
        query: {
            /// The time after which the values are no longer shown.
            ttl_ms: Option<u64>,
        },
        body: { batch: Batch },
        answer: BatchWritten,
        errors: [Conflict; Code::WRITE_ERRORS],
        needs: Needs::Right("write:KEY", |op, may| op.batch.require(Verb::Write, may)),
        handler: set_keys,
    }
}

async fn set_keys(SetKeys { ttl_ms, batch }: SetKeys, call: Call) -> Result<BatchWritten, Error> {
    let ttl = ttl_ms.map(Duration::from_millis);
    Ok(BatchWritten { count: call.node.set_many(batch.into_bytes()?, ttl).await?.len() })
}

operation! {
    /// Publishes many messages. If this fails, the error's `written` has the positions of those
    /// that were published all the same.
    PublishMany {
        route: post("/v1/topics").in_scope().by_agent().once_until_restart(),
        body: { batch: Batch },
        answer: BatchWritten,
        errors: [TopicName; Code::WRITE_ERRORS],
        needs: Needs::Right("pub:TOPIC", |op, may| op.batch.require(Verb::Pub, may)),
        handler: publish_many,
    }
}

async fn publish_many(wanted: PublishMany, call: Call) -> Result<BatchWritten, Error> {
    let messages = wanted.batch.into_bytes()?;
    messages.iter().try_for_each(|(topic, _)| check_topic(topic))?;
    Ok(BatchWritten { count: call.node.publish_many(messages).await?.len() })
}

impl From<BatchError> for Error {
    fn from(error: BatchError) -> Self {
        let message = error.to_string();
        let BatchError::Entry { index, error, written } = error else {
            return Error::usage(message);
        };
        let mut error = Error { message, ..Error::from(error) };
        if !written.is_empty() {
            error.help = format!("{} other entries were written: see `written`", written.len());
        }
        error.details.extend([("index".into(), json!(index)), ("written".into(), json!(written))]);
        error
    }
}
