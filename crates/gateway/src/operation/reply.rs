//! What an operation answers: one JSON value, or a stream of them.

use std::pin::Pin;
use std::time::Duration;

use futures_util::{Stream, StreamExt, stream};
use knhk_mesh::Position;
use schemars::{JsonSchema, SchemaGenerator};
use serde::Serialize;
use serde_json::{Value, json};
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::{Instant, Interval, MissedTickBehavior, interval_at};

/// How often an idle stream sends a keep-alive, and its position if that has changed.
pub(crate) const KEEP_ALIVE: Duration = Duration::from_secs(15);

type Boxed<T> = Pin<Box<dyn Stream<Item = T> + Send>>;

/// An answer as JSON.
pub enum Reply {
    /// One value.
    One(String),
    /// One value for each event. The stream ends if the node stops.
    Many(Boxed<StreamItem<String>>),
    /// No JSON, but the bytes of a file.
    Bytes(super::Download),
}

/// An event, the position after it, or both.
pub struct StreamItem<T> {
    pub(crate) event: Option<T>,
    pub(crate) position: Option<String>,
}

/// An event source that a new stream can resume from a [`Position`].
pub(crate) trait Resumable: Send + 'static {
    type Event;

    /// Waits for the next event; `None` at the end. If the future is dropped, no event is lost.
    fn next(&mut self) -> impl Future<Output = Option<Self::Event>> + Send;

    /// Returns the position after the last event that `next` has returned.
    fn position(&self) -> Position;
}

/// Yields the events of a source with their positions. It also yields the position alone at the
/// start, and when that changes while the stream is idle.
struct ResumableStream<S> {
    source: S,
    sent_position: Option<Position>,
    idle: Interval,
}

impl<S: Resumable> ResumableStream<S> {
    async fn next(mut self) -> Option<(StreamItem<S::Event>, Self)> {
        loop {
            let event = match self.sent_position {
                None => None,
                Some(_) => tokio::select! {
                    biased;
                    event = self.source.next() => Some(event?),
                    _ = self.idle.tick() => None,
                },
            };
            let position = Some(self.source.position());
            if std::mem::replace(&mut self.sent_position, position) != position || event.is_some() {
                let position = position.as_ref().map(Position::to_string);
                return Some((StreamItem { event, position }, self));
            }
        }
    }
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
        json_content(&schemas.subschema_for::<T>())
    }
}

fn json_content(schema: &schemars::Schema) -> Value {
    json!({ "application/json": { "schema": schema } })
}

/// The answer of an operation that sends events of the type `T`. A client reads them with
/// [`Client::stream`](crate::Client::stream).
pub struct Streamed<T> {
    events: Boxed<StreamItem<T>>,
    permit: OwnedSemaphorePermit,
}

impl<T: Send + 'static> Streamed<T> {
    /// The stream keeps its `permit` until it is dropped.
    pub(crate) fn new(
        events: impl Stream<Item = T> + Send + 'static,
        permit: OwnedSemaphorePermit,
    ) -> Self {
        let items = events.map(|event| StreamItem { event: Some(event), position: None });
        Streamed { events: Box::pin(items), permit }
    }

    /// Like [`Streamed::new`], for events that each come with their id.
    pub(crate) fn with_ids(
        events: impl Stream<Item = (String, T)> + Send + 'static,
        permit: OwnedSemaphorePermit,
    ) -> Self {
        let items = events.map(|(id, event)| StreamItem { event: Some(event), position: Some(id) });
        Streamed { events: Box::pin(items), permit }
    }

    /// Like [`Streamed::new`], for a stream whose events have ids. Its first item is its position.
    pub(crate) fn resumable(
        source: impl Resumable<Event = T>,
        permit: OwnedSemaphorePermit,
    ) -> Self {
        let mut idle = interval_at(Instant::now() + KEEP_ALIVE, KEEP_ALIVE);
        idle.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let state = ResumableStream { source, sent_position: None, idle };
        Streamed { events: Box::pin(stream::unfold(state, ResumableStream::next)), permit }
    }
}

impl<T: Serialize + JsonSchema + 'static> Answer for Streamed<T> {
    fn into_reply(self) -> Reply {
        let Streamed { events, permit } = self;
        Reply::Many(Box::pin(events.map(move |StreamItem { event, position }| {
            let _held = &permit;
            StreamItem { event: event.as_ref().map(to_json), position }
        })))
    }

    fn describe(schemas: &mut SchemaGenerator) -> Value {
        let data = json!({
            "type": "string",
            "contentMediaType": "application/json",
            "contentSchema": schemas.subschema_for::<T>(),
        });
        let about = "What `Last-Event-ID` takes. An event without `data` carries only this id.";
        let id = json!({ "type": "string", "description": about });
        let event = json!({ "type": "object", "properties": { "data": data, "id": id } });
        json!({ "text/event-stream": { "schema": event } })
    }
}

fn to_json(answer: &impl Serialize) -> String {
    // The keys of all maps in answers are strings or numbers, so writing cannot fail.
    serde_json::to_string(answer).unwrap_or_default()
}
