//! `GET /v1/watch`: changes as server-sent events. A value is read when the client has room for it,
//! so a slow client misses changes, is told how many, and holds up nobody.

use futures_util::stream;
use knhk_mesh::{Watch, WatchError};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::keys::Item;
use crate::error::Error;
use crate::operation::{Call, Streamed, operation};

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

operation! {
    /// Streams the changes of the keys that begin with a prefix.
    WatchKeys {
        route: get("/v1/watch").in_scope().waits(),
        query: {
            /// The first characters of the keys; without it, all keys.
            prefix: String,
            /// Whether the watch begins with the keys that exist.
            existing: bool,
        },
        answer: Streamed<Event>,
        errors: [Busy],
        handler: watch,
    }
}

async fn watch(wanted: WatchKeys, call: Call) -> Result<Streamed<Event>, Error> {
    let place = call.served.place_for_events()?;
    let watch = if wanted.existing {
        call.node.watch_with_existing(wanted.prefix).await?
    } else {
        call.node.watch(wanted.prefix).await?
    };
    Ok(Streamed::new(stream::unfold(watch, next), place))
}

async fn next(mut watch: Watch) -> Option<(Event, Watch)> {
    let event = match watch.next().await? {
        Ok(change) => Event::Changed(Box::new(Item::from(&change))),
        Err(WatchError::Lagged(lagged)) => Event::Lagged { lagged },
        Err(WatchError::Stopped) => return None,
    };
    Some((event, watch))
}
