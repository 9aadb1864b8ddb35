//! What an operation answers: one JSON value, or a stream of them.

use std::pin::Pin;

use futures_util::{Stream, StreamExt};
use schemars::{JsonSchema, SchemaGenerator};
use serde::Serialize;
use serde_json::{Value, json};
use tokio::sync::OwnedSemaphorePermit;

type Boxed<T> = Pin<Box<dyn Stream<Item = T> + Send>>;

/// An answer as JSON.
pub enum Reply {
    /// One value.
    One(String),
    /// One value for each event. The stream ends if the node stops.
    Many(Boxed<String>),
}

/// The type of a successful answer.
pub trait Answer: Send {
    /// Writes it as JSON.
    fn into_reply(self) -> Reply;
    /// Returns its media type and its schema, for the OpenAPI document.
    fn describe(schemas: &mut SchemaGenerator) -> Value;
}

impl<T: Serialize + JsonSchema + Send> Answer for T {
    fn into_reply(self) -> Reply {
        Reply::One(to_json(&self))
    }

    fn describe(schemas: &mut SchemaGenerator) -> Value {
        json!({ "application/json": { "schema": schemas.subschema_for::<T>() } })
    }
}

/// The answer of an operation that sends events of the type `T`. A client reads them with
/// [`Client::stream`](crate::Client::stream).
pub struct Streamed<T> {
    events: Boxed<T>,
    place: OwnedSemaphorePermit,
}

impl<T> Streamed<T> {
    /// The stream keeps its `place` until it is dropped.
    pub(crate) fn new(
        events: impl Stream<Item = T> + Send + 'static,
        place: OwnedSemaphorePermit,
    ) -> Self {
        Streamed { events: Box::pin(events), place }
    }
}

impl<T: Serialize + JsonSchema + 'static> Answer for Streamed<T> {
    fn into_reply(self) -> Reply {
        let Streamed { events, place } = self;
        Reply::Many(Box::pin(events.map(move |event| {
            let _kept = &place;
            to_json(&event)
        })))
    }

    fn describe(schemas: &mut SchemaGenerator) -> Value {
        let data = json!({
            "type": "string",
            "contentMediaType": "application/json",
            "contentSchema": schemas.subschema_for::<T>(),
        });
        let event = json!({ "type": "object", "properties": { "data": data } });
        json!({ "text/event-stream": { "schema": event } })
    }
}

fn to_json(answer: &impl Serialize) -> String {
    // The keys of all maps in answers are texts or numbers, so writing cannot fail.
    serde_json::to_string(answer).unwrap_or_default()
}
