//! Messages on topics: `/v1/topics/{topic}`. POST publishes one, and GET subscribes with
//! server-sent events. A slow client misses messages, is told how many, and holds up nobody.

use std::collections::BTreeMap;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use axum::Json;
use axum::extract::State;
use axum::response::Sse;
use futures_core::Stream;
use knhk_mesh::identity::NodeId;
use knhk_mesh::{Key, Mesh, SubscribeError, Subscription};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::data::Data;
use crate::error::Error;
use crate::events::{Streamed, Timed};
use crate::keys::{Written, written};
use crate::routes::{Answer, Body, Call};
use crate::server::Served;

/// A message on a topic.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
pub struct Message {
    /// The topic.
    pub topic: Data,
    /// The content.
    pub message: Data,
    /// The node that signed the message.
    pub sender: String,
    /// What to call it.
    pub sender_name: Option<String>,
    /// The agent of the sender that published it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sender_agent: Option<String>,
    /// When it was published, in milliseconds since 1970.
    pub at_ms: u64,
}

/// What a subscription tells.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(untagged)]
pub enum Heard {
    /// A message was published.
    Message(Box<Message>),
    /// Messages are missing at this point.
    Missed {
        /// How many.
        missed: u64,
        /// Their sender, if no node had them; null if they were read too slowly.
        sender: Option<String>,
    },
}

/// `POST /v1/topics/{topic}` with the content as the body.
pub(crate) async fn publish(call: Call, Body(content): Body) -> Answer<Written> {
    let topic = call.rest(START);
    if topic.contains(&b'*') {
        let message = "the name of a topic has no `*`, which stands for any text in `sub`";
        return Err(Error::new("topic_name", message, "choose another name"));
    }
    let receipt = call.node.publish(topic, content).await?;
    Ok(Json(written(&call.node, &receipt)))
}

const START: &str = "/v1/topics/";

/// `GET /v1/topics/{topic}?since_ms=60000`. The stream ends if the node stops.
pub(crate) async fn subscribe(State(served): State<Served>, call: Call) -> Streamed<Messages> {
    let place = served.place_for_events()?;
    let topics = Key::new(call.rest(START))?;
    if topics.as_bytes().split_last().is_some_and(|(_, start)| start.contains(&b'*')) {
        let message = "a `*` stands for any text only at the end";
        return Err(Error::new("topic_name", message, "use a prefix, such as 'build/*'"));
    }
    let subscription = match call.params.since_ms {
        Some(ms) => call.node.subscribe_since(topics, Duration::from_millis(ms)).await?,
        None => call.node.subscribe(topics).await?,
    };
    let source = Source { subscription, node: call.node, names: BTreeMap::new() };
    Ok(Sse::new(Timed::new(Messages { next: Some(Box::pin(next(source))) }, call.patience, place)))
}

struct Source {
    subscription: Subscription,
    node: Mesh,
    names: BTreeMap<NodeId, String>,
}

/// The messages that a client gets.
pub(crate) struct Messages {
    /// The future of the next item; `None` after the last one.
    next: Option<Next>,
}

type Next = Pin<Box<dyn Future<Output = Option<(Heard, Source)>> + Send>>;

async fn next(mut source: Source) -> Option<(Heard, Source)> {
    let message = match source.subscription.next().await? {
        Ok(message) => message,
        Err(SubscribeError::Missed { author, messages }) => {
            let sender = author.map(|author| author.to_string());
            return Some((Heard::Missed { missed: messages, sender }, source));
        }
        Err(SubscribeError::Stopped) => return None,
    };
    if !source.names.contains_key(&message.sender) {
        source.names = source.node.names().await.ok()?;
    }
    let message = Message {
        topic: message.topic.as_bytes().into(),
        message: message.payload[..].into(),
        sender: message.sender.to_string(),
        sender_name: source.names.get(&message.sender).cloned(),
        sender_agent: Some(message.agent).filter(|agent| !agent.is_empty()),
        at_ms: message.time.wall().0,
    };
    Some((Heard::Message(Box::new(message)), source))
}

impl Stream for Messages {
    type Item = Heard;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let Some(waiting) = &mut self.next else { return Poll::Ready(None) };
        let item = ready!(waiting.as_mut().poll(context));
        self.next = None;
        let Some((heard, source)) = item else { return Poll::Ready(None) };
        self.next = Some(Box::pin(next(source)));
        Poll::Ready(Some(heard))
    }
}
