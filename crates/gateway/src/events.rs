//! Answers that are streams of server-sent events, each with one JSON value.

use std::convert::Infallible;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use axum::response::sse::{Event, Sse};
use futures_core::Stream;
use schemars::{JsonSchema, SchemaGenerator};
use serde::Serialize;
use serde_json::{Value, json};
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::{Sleep, sleep};

use crate::error::Error;
use crate::openapi::Described;

/// The result of a request for the items of `S`.
pub(crate) type Streamed<S> = Result<Sse<Timed<S>>, Error>;

/// The items of a stream, until the time is over.
pub(crate) struct Timed<S> {
    items: S,
    /// `None` when it is over.
    end: Option<Pin<Box<Sleep>>>,
    _place: OwnedSemaphorePermit,
}

impl<S> Timed<S> {
    pub(crate) fn new(items: S, time: Duration, place: OwnedSemaphorePermit) -> Self {
        Timed { items, end: Some(Box::pin(sleep(time))), _place: place }
    }
}

impl<S: Stream<Item: Serialize> + Unpin> Stream for Timed<S> {
    type Item = Result<Event, Infallible>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let Some(end) = &mut self.end else { return Poll::Ready(None) };
        if end.as_mut().poll(context).is_ready() {
            self.end = None;
            let why = "the time is over; the header `Prefer: wait=SECONDS` asks for more";
            return Poll::Ready(Some(Ok(Event::default().comment(why))));
        }
        let item = ready!(Pin::new(&mut self.items).poll_next(context));
        let json = item.map(|item| serde_json::to_string(&item).unwrap_or_default());
        Poll::Ready(json.map(|json| Ok(Event::default().data(json))))
    }
}

impl<S: Stream<Item: JsonSchema>> Described for Sse<Timed<S>> {
    fn content(schemas: &mut SchemaGenerator) -> Value {
        let data = json!({
            "type": "string",
            "contentMediaType": "application/json",
            "contentSchema": schemas.subschema_for::<S::Item>(),
        });
        let event = json!({ "type": "object", "properties": { "data": data } });
        json!({ "text/event-stream": { "schema": event } })
    }
}
