//! `GET /v1/inbox/stream`: competing consumers of an inbox. Each letter is delivered to one stream,
//! which holds it until it is removed or the stream ends.

use std::sync::Arc;
use std::time::Duration;

use futures_util::stream;
use knhk_mesh::{Consumer, Mesh};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::mail::WholeLetter;
use crate::error::Error;
use crate::operation::{Call, Needs, Streamed, operation};
use crate::state::Host;

/// The largest `limit`, which is the number of letters that a stream holds at a time.
const MAX_LIMIT: usize = 1_024;

/// An event of a stream of letters.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(untagged)]
#[non_exhaustive]
pub enum Lent {
    /// A letter, which this stream now holds.
    Letter(Box<WholeLetter>),
    /// No letter has come for `idle_ms`. This is the last event.
    Idle {
        /// Always true.
        idle: bool,
    },
}

operation! {
    /// Streams the letters of the inbox that no other stream has, the oldest first.
    BorrowLetters {
        route: get("/v1/inbox/stream").by_agent().waits(),
        query: {
            /// How many letters the stream may hold that are not removed yet (default 1).
            limit: Option<usize> = json!({ "minimum": 1, "maximum": MAX_LIMIT }),
            /// The stream ends after it has been below its limit, without a new letter, for this
            /// long.
            idle_ms: Option<u64>,
            /// The stream gets `limit` letters at most in all, and ends only when they are removed.
            once: bool,
        },
        answer: Streamed<Lent>,
        errors: [Busy],
        needs: Needs::Own,
        handler: borrow_letters,
    }
}

async fn borrow_letters(wanted: BorrowLetters, call: Call) -> Result<Streamed<Lent>, Error> {
    let limit = wanted.limit.unwrap_or(1);
    if !(1..=MAX_LIMIT).contains(&limit) {
        return Err(Error::usage(format!("limit is from 1 to {MAX_LIMIT}")));
    }
    let permit = call.served.stream_permit()?;
    let source = Source {
        consumer: call.node.consumer(limit),
        node: call.node,
        host: call.host,
        idle: wanted.idle_ms.map_or(Duration::MAX, Duration::from_millis),
        is_once: wanted.once,
        left: if wanted.once { limit } else { usize::MAX },
    };
    Ok(Streamed::new(stream::unfold(source, next), permit))
}

struct Source {
    consumer: Consumer,
    node: Mesh,
    host: Arc<Host>,
    idle: Duration,
    is_once: bool,
    /// How many letters the stream may still get.
    left: usize,
}

async fn next(mut source: Source) -> Option<(Lent, Source)> {
    if source.left == 0 {
        if source.is_once {
            source.consumer.until_empty().await.ok()?;
        }
        return None;
    }
    let Some(message) = source.consumer.next_within(source.idle).await.ok()? else {
        return Some((Lent::Idle { idle: true }, Source { left: 0, ..source }));
    };
    source.left -= 1;
    source.host.seen.add(message.sender, &message.sender_agent);
    let name = source.host.name_of(message.sender).await.ok()?;
    Some((Lent::Letter(Box::new(WholeLetter::new(&source.node, message, name))), source))
}
