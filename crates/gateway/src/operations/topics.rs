//! Messages on topics: `/v1/topics/{topic}`. POST publishes one, and GET subscribes with
//! server-sent events. A slow client misses messages, is told how many, and never blocks the node.

use std::collections::BTreeMap;
use std::time::Duration;

use hyper::body::Bytes;
use knhk_mesh::identity::NodeId;
use knhk_mesh::{Key, Mesh, Position, SubscribeError, Subscription, Verb};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::keys::{Written, written};
use crate::error::{Code, Error};
use crate::operation::{Authority, Call, Kind, Needs, Readable, Resumable, Streamed, operation};
use crate::types::{Data, key_schema};

/// A message on a topic.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
pub struct Message {
    /// The topic.
    pub topic: Data,
    /// The content.
    pub message: Data,
    /// The node that signed the message.
    pub sender: String,
    /// The name of that node.
    pub sender_name: Option<String>,
    /// The agent of the sender that published it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sender_agent: Option<String>,
    /// When it was published, in milliseconds since 1970.
    pub at_ms: u64,
}

/// An event of a subscription.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(untagged)]
pub enum Heard {
    /// A message was published.
    Message(Box<Message>),
    /// Messages are missing at this point.
    Missed {
        /// How many; 0 if that is not known, after `Last-Event-ID` or a crash of the sender.
        missed: u64,
        /// Their sender, if no node had them; null if they were read too slowly.
        sender: Option<String>,
    },
}

/// Refuses a topic with `*`, because no subscription could match only that topic.
pub(super) fn check_topic(topic: &[u8]) -> Result<(), Error> {
    if topic.contains(&b'*') {
        let message = "the name of a topic cannot contain `*`, which stands for any text in `sub`";
        return Err(Error::with_code(Code::TopicName, message, "choose another name"));
    }
    Ok(())
}

/// Returns the schema of a topic that matches `pattern`.
fn topic_schema(pattern: &str) -> Value {
    let mut schema = key_schema();
    schema["pattern"] = pattern.into();
    schema
}

operation! {
    /// Publishes the body on a topic.
    Publish {
        route: post("/v1/topics/{*topic}").in_scope().by_agent().once_until_restart(),
        path: { topic: Vec<u8> = topic_schema("^[^*]+$") },
        body: { content: Bytes },
        answer: Written,
        errors: [TopicName; Code::WRITE_ERRORS],
        needs: Needs::Right("pub:TOPIC", |op, may| may.require(Verb::Pub, &op.topic)),
        handler: publish,
    }
}

async fn publish(Publish { topic, content }: Publish, call: Call) -> Result<Written, Error> {
    check_topic(&topic)?;
    let receipt = call.node.publish(topic, content).await?;
    // Let the frame leave first: waking the client takes about as long as sending it.
    tokio::task::yield_now().await;
    Ok(written(&call.node, &receipt))
}

operation! {
    /// Streams the messages on a topic. A final `*` stands for any text.
    Subscribe {
        route: get("/v1/topics/{*topic}").in_scope().resumes(),
        path: { topic: Vec<u8> = topic_schema("^[^*]*[*]?$") },
        query: {
            /// How old the messages may be with which the subscription begins.
            since_ms: Option<u64>,
        },
        answer: Streamed<Heard>,
        errors: [KeyLength, TopicName, Busy],
        needs: Needs::Read(may_subscribe),
        handler: subscribe,
    }
}

fn may_subscribe(wanted: &Subscribe, may: &Authority) -> Result<(), Error> {
    let readable = may.readable(Kind::Topic);
    match wanted.topic.strip_suffix(b"*") {
        Some(prefix) => readable.require_some(&String::from_utf8_lossy(prefix)),
        None => readable.require(&wanted.topic),
    }
}

async fn subscribe(wanted: Subscribe, call: Call) -> Result<Streamed<Heard>, Error> {
    let permit = call.served.stream_permit()?;
    let topics = Key::new(wanted.topic)?;
    if topics.as_bytes().split_last().is_some_and(|(_, start)| start.contains(&b'*')) {
        let message = "a `*` stands for any text only at the end";
        return Err(Error::with_code(Code::TopicName, message, "use a prefix, such as 'build/*'"));
    }
    let subscription = match (call.headers.position(), wanted.since_ms) {
        (Some(position), _) => call.node.resume_subscription(topics, position).await?,
        (None, Some(ms)) => call.node.subscribe_since(topics, Duration::from_millis(ms)).await?,
        (None, None) => call.node.subscribe(topics).await?,
    };
    let readable = call.may.readable(Kind::Topic);
    let source =
        Source { subscription, readable, node: call.node, names: BTreeMap::new(), pending: None };
    Ok(Streamed::resumable(source, permit))
}

struct Source {
    subscription: Subscription,
    readable: Readable,
    node: Mesh,
    names: BTreeMap<NodeId, String>,
    /// A message whose sender's name is being looked up, and the position before it. Keeping it
    /// here makes `next` cancel safe.
    pending: Option<(Position, knhk_mesh::Message)>,
}

impl Resumable for Source {
    type Event = Heard;

    async fn next(&mut self) -> Option<Heard> {
        while self.pending.is_none() {
            let before = self.subscription.position();
            match self.subscription.next().await? {
                Ok(message) if !self.readable.has(message.topic.as_bytes()) => {}
                Ok(message) => self.pending = Some((before, message)),
                Err(SubscribeError::Missed { author, messages }) => {
                    let sender = author.map(|author| author.to_string());
                    return Some(Heard::Missed { missed: messages, sender });
                }
                Err(SubscribeError::Stopped) => return None,
            }
        }
        if !self.names.contains_key(&self.pending.as_ref()?.1.sender) {
            self.names = self.node.names().await.ok()?;
        }
        let (_, message) = self.pending.take()?;
        Some(Heard::Message(Box::new(Message {
            topic: message.topic.as_bytes().into(),
            message: message.payload[..].into(),
            sender: message.sender.to_string(),
            sender_name: self.names.get(&message.sender).cloned(),
            sender_agent: Some(message.agent).filter(|agent| !agent.is_empty()),
            at_ms: message.time.wall().0,
        })))
    }

    fn position(&self) -> Position {
        self.pending.as_ref().map_or_else(|| self.subscription.position(), |(before, _)| *before)
    }
}
