//! `GET /v1/watch`: changes as server-sent events. Values are read only when the client can take
//! them, so a slow client misses changes, is told how many, and never blocks the node.

use knhk_mesh::{Position, Watch, WatchError};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::keys::Item;
use crate::error::Error;
use crate::operation::{Call, Kind, Needs, Readable, Resumable, Streamed, operation};

/// An event of a watch.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(untagged)]
pub enum Event {
    /// The value of a key changed; this is the current one.
    Changed(Box<Item>),
    /// Changes were missed. The keys have to be read again.
    Lagged {
        /// How many; 0 if that is not known, after `Last-Event-ID`.
        lagged: u64,
    },
}

operation! {
    /// Streams the changes of the keys that begin with a prefix.
    WatchKeys {
        route: get("/v1/watch").in_scope().resumes(),
        query: {
            /// The first characters of the keys; without it, all keys.
            prefix: String,
            /// Whether the watch begins with the keys that exist.
            existing: bool,
        },
        answer: Streamed<Event>,
        errors: [Busy],
        needs: Needs::Read(|op, may| may.readable(Kind::Key).require_some(&op.prefix)),
        handler: watch,
    }
}

async fn watch(wanted: WatchKeys, call: Call) -> Result<Streamed<Event>, Error> {
    let permit = call.served.stream_permit()?;
    let watch = match call.headers.position() {
        Some(position) => call.node.resume_watch(wanted.prefix, position).await?,
        None if wanted.existing => call.node.watch_with_existing(wanted.prefix).await?,
        None => call.node.watch(wanted.prefix).await?,
    };
    Ok(Streamed::resumable(Source { watch, readable: call.may.readable(Kind::Key) }, permit))
}

struct Source {
    watch: Watch,
    readable: Readable,
}

impl Resumable for Source {
    type Event = Event;

    async fn next(&mut self) -> Option<Event> {
        loop {
            match self.watch.next().await? {
                Ok(change) if !self.readable.has(change.key.as_bytes()) => {}
                Ok(change) => return Some(Event::Changed(Box::new(Item::from(&change)))),
                Err(WatchError::Lagged(lagged)) => return Some(Event::Lagged { lagged }),
                Err(WatchError::Stopped) => return None,
            }
        }
    }

    fn position(&self) -> Position {
        self.watch.position()
    }
}
