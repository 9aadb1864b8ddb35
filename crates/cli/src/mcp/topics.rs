//! The tools `publish` and `read`.

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime};

use knhk_mesh_gateway::operations::{self, Subscribe};
use knhk_mesh_gateway::{Heard, Message};
use parking_lot::Mutex;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::{Value as Json, json};
use tokio::time::{Instant, timeout};

use super::access::Needs;
use super::answer::{Answer, Page};
use super::caller::Owner;
use super::kept::Holding;
use super::session::Session;
use super::tool::{Call, Tool, seconds, wait_deadline};
use crate::control::retry::Retry;
use crate::failure::Failure;
use crate::flags::millis;
use crate::output::formatting::{address, age};

/// How far back the first read of a topic goes.
const HISTORY: Duration = Duration::from_secs(3_600);
/// A subscription that is silent for this long has delivered its whole backlog.
const QUIET_TIME: Duration = Duration::from_millis(150);
/// For how many topics a session remembers what was read. Those of subagents are forgotten first.
const MAX_TOPICS: usize = 256;

pub(super) fn tools() -> Vec<Tool> {
    let publishes = "Publishes a message on a topic. Use it for news that concerns several agents.";
    let reads =
        "Returns new messages on a topic; the first call covers the last hour. Use it to catch up.";
    vec![
        Tool::new("publish", publishes, publish)
            .needs(Needs::Right(knhk_mesh::Verb::Pub))
            .non_destructive(),
        Tool::new("read", reads, read).read_only(),
    ]
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct Publish {
    /// Any name, such as build/done.
    topic: String,
    /// The message, up to 64,000 bytes.
    text: String,
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct Read {
    /// A topic. A final * stands for any text.
    topic: String,
    /// How long to wait if there is no message, from 0 to 50.
    #[serde(default, deserialize_with = "seconds")]
    wait_seconds: f64,
}

/// How far a conversation and each of its subagents have read each topic.
pub(super) type Cursors = Mutex<BTreeMap<(Owner, String), Cursor>>;

/// How far a topic was read. It outlasts a restart of the node, which a subscription would not.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct Cursor {
    /// When the reader last caught up.
    current: SystemTime,
    /// The last message of each node: its time, and its number among those with that time.
    last: BTreeMap<String, (u64, usize)>,
}

pub(super) fn kept(cursors: &Cursors) -> Vec<Holding> {
    let all = cursors.lock().clone().into_iter();
    all.map(|((owner, topic), cursor)| Holding::Cursor { topic, cursor, owner }).collect()
}

async fn publish(Call { session, .. }: Call, Publish { topic, text }: Publish) -> Answer {
    session.link.call(operations::Publish::new(topic, text)).await?;
    Ok(json!({ "published": true }))
}

async fn read(Call { session, id, owner, .. }: Call, Read { topic, wait_seconds }: Read) -> Answer {
    let key = (owner, topic.clone());
    let end = wait_deadline(&session, wait_seconds);
    let known = session.cursors.lock().get(&key).cloned();
    let new = Cursor { current: SystemTime::now(), last: BTreeMap::new() };
    let cursor = known.unwrap_or(new);
    let unread = key.clone();
    let before = cursor.clone();
    session.undo.on_cancel(id, |session| async move {
        session.cursors.lock().entry(unread).and_modify(|cursor| *cursor = before);
    });
    let mut retry = Retry::until(end);
    let (answer, cursor) = loop {
        match read_after(&session, &topic, cursor.clone(), end).await {
            Ok(read) => break read,
            Err(why) => retry.after(why).await?,
        }
    };
    let mut cursors = session.cursors.lock();
    cursors.insert(key.clone(), cursor);
    if cursors.len() > MAX_TOPICS {
        let others = cursors.iter().filter(|(other, _)| **other != key);
        let first =
            others.min_by_key(|((owner, _), cursor)| (!owner.is_subagent(), cursor.current));
        if let Some(forgotten) = first.map(|(other, _)| other.clone()) {
            cursors.remove(&forgotten);
        }
    }
    Ok(answer)
}

/// Subscribes to `topic`, and returns the messages that `cursor` has not seen, with a new cursor.
async fn read_after(
    session: &Session,
    topic: &str,
    mut cursor: Cursor,
    end: Instant,
) -> Result<(Json, Cursor), Failure> {
    // A node that was away brings messages that are older than those already read.
    let since = cursor.current.elapsed().unwrap_or_default() + HISTORY;
    let subscribe = Subscribe::new(topic).since_ms(millis(since));
    let mut events = session.link.stream(subscribe).await?;
    let mut positions = BTreeMap::new();
    let mut page = Page::default();
    let mut all_missed = None::<u64>;
    loop {
        let Ok(event) = timeout(QUIET_TIME, events.next()).await else {
            let has_client = session.input.has_changed().is_ok();
            if page.is_empty() && has_client && Instant::now() < end {
                continue;
            }
            cursor.current = SystemTime::now();
            break;
        };
        let Message { topic, message, sender, sender_name, sender_agent, at_ms } =
            match event?.parse()? {
                Heard::Message(message) => *message,
                Heard::Missed { missed, .. } => {
                    all_missed = Some(all_missed.unwrap_or(0).saturating_add(missed));
                    continue;
                }
            };
        let position = positions.entry(sender.clone()).or_insert((at_ms, 0));
        *position = (at_ms, if position.0 == at_ms { position.1 + 1 } else { 1 });
        if cursor.last.get(&sender).is_some_and(|last| *position <= *last) {
            continue;
        }
        let from = address(sender_agent.as_deref(), sender_name.as_deref(), &sender);
        let untrusted = json!({ "topic": topic, "text": message });
        if !page.add(json!({ "from": from, "age": age(at_ms), "untrusted": untrusted })) {
            break;
        }
        cursor.last.insert(sender, *position);
    }
    let mut answer = page.into_answer("messages");
    // After a crash of their sender, the number is not known and stays 0.
    if let Some(all_missed) = all_missed {
        answer["missed"] = all_missed.into();
    }
    Ok((answer, cursor))
}
