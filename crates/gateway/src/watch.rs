//! `GET /v1/watch`: changes as server-sent events. A value is read when the client has room for it,
//! so a slow client misses changes, is told how many, and holds up nobody.

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use axum::extract::State;
use axum::response::Sse;
use futures_core::Stream;
use knhk_mesh::{Watch, WatchError};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::events::{Streamed, Timed};
use crate::keys::Item;
use crate::routes::Call;
use crate::server::Served;

/// What a watch tells.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(untagged)]
pub enum Event {
    /// The value of a key changed; this is the current one.
    Changed(Box<Item>),
    /// Changes were missed. The keys have to be read again.
    Lagged {
        /// How many.
        lagged: u64,
    },
}

/// `GET /v1/watch?prefix=&existing=true`. The stream ends if the node stops.
pub(crate) async fn watch(State(served): State<Served>, call: Call) -> Streamed<Changes> {
    let place = served.place_for_events()?;
    let prefix = call.prefix();
    let watch = if call.params.existing {
        call.node.watch_with_existing(prefix).await?
    } else {
        call.node.watch(prefix).await?
    };
    Ok(Sse::new(Timed::new(Changes { watch }, call.patience, place)))
}

/// The changes that a client gets.
pub(crate) struct Changes {
    watch: Watch,
}

impl Stream for Changes {
    type Item = Event;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let event = match ready!(Pin::new(&mut self.watch).poll_next(context)) {
            Some(Ok(change)) => Event::Changed(Box::new(Item::from(&change))),
            Some(Err(WatchError::Lagged(lagged))) => Event::Lagged { lagged },
            Some(Err(WatchError::Stopped)) | None => return Poll::Ready(None),
        };
        Poll::Ready(Some(event))
    }
}
