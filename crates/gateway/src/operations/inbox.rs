//! `GET /v1/inbox/stream`: competing consumers of an inbox. Each letter is delivered to one stream,
//! which holds it until it is removed or the stream ends.

use std::sync::Arc;
use std::time::Duration;

use futures_util::stream;
use knhk_mesh::{Consumer, Mesh};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::mail::{Letter, id_schema, parse_id};
use crate::error::Error;
use crate::operation::{Call, Needs, Streamed, operation};
use crate::state::Host;

/// The largest `limit`, which is the number of letters that a stream holds at a time.
const MAX_LIMIT: usize = 1_024;

/// An event of a stream of messages.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(untagged)]
#[non_exhaustive]
pub enum Lent {
    /// A letter, which this stream now holds.
    Letter(Box<Letter>),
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
            /// How many more letters the stream may hold while the inbox has no other reader.
            /// `once` ignores it.
            prefetch: Option<usize> = json!({ "maximum": MAX_LIMIT }),
            /// The id of a letter that this stream takes from the one that holds it. It is not
            /// sent again.
            take_over: Option<String> = id_schema(),
            /// A letter returns to its sender if so many streams without `once` have ended while
            /// they held it.
            max_deliveries: Option<usize> = json!({ "minimum": 1 }),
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
        return Err(Error::usage(format!("limit must be from 1 to {MAX_LIMIT}")));
    }
    let prefetch = wanted.prefetch.unwrap_or(0);
    if prefetch > MAX_LIMIT {
        return Err(Error::usage(format!("prefetch must be at most {MAX_LIMIT}")));
    }
    if wanted.max_deliveries == Some(0) {
        return Err(Error::usage("max_deliveries must be at least 1"));
    }
    let taken_over = wanted.take_over.as_deref().map(parse_id).transpose()?;
    let permit = call.served.stream_permit()?;
    let mut consumer = call.node.consumer(limit);
    consumer.set_prefetch(if wanted.once { 0 } else { prefetch });
    if wanted.once {
        consumer.ignore_failures();
    }
    if let Some(count) = wanted.max_deliveries {
        consumer.set_max_deliveries(u32::try_from(count).unwrap_or(u32::MAX));
    }
    if let Some(id) = taken_over {
        consumer.take_over(id);
    }
    let source = Source {
        consumer,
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
    Some((Lent::Letter(Box::new(Letter::new(&source.node, message, name))), source))
}
