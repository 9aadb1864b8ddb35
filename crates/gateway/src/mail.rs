//! Direct messages. `POST /v1/mail/{address}` sends one, and `GET /v1/mail` tells what became of
//! the last ones. `GET /v1/inbox` returns the unread ones, and `DELETE /v1/inbox/{id}` removes them
//! up to this one, so that a client that fails in between gets them again.

use std::collections::BTreeMap;

use axum::Json;
use axum::extract::State;
use knhk_mesh::identity::NodeId;
use knhk_mesh::{DirectMessage, MailId, SendError, Sent};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::data::Data;
use crate::error::Error;
use crate::routes::{Answer, Body, Call};
use crate::server::Served;

/// The answer to a message that was sent.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
pub struct Queued {
    /// The id of the message, as in the list of those that were sent.
    pub id: String,
}

/// The answer to a message that was sent.
#[derive(Serialize, JsonSchema)]
#[schemars(rename = "Queued")]
pub(crate) struct WholeQueued {
    #[serde(flatten)]
    queued: Queued,
    /// Present if the node has not seen the agent. The message was sent all the same.
    #[serde(skip_serializing_if = "Option::is_none")]
    warning: Option<String>,
    /// With a warning, the most similar address at the receiver's node, if it has an agent.
    #[serde(skip_serializing_if = "Option::is_none")]
    nearest: Option<String>,
}

/// What became of a message that the node sent.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
pub struct Outcome {
    /// The id of the message.
    pub id: String,
    /// The node that gets it.
    pub to: String,
    /// What to call it.
    pub to_name: Option<String>,
    /// The agent there; null if it is for the node itself.
    pub agent: Option<String>,
    /// When it was sent, in milliseconds since 1970.
    pub at_ms: u64,
    /// `queued`, `inbox_full`, `delivered`, `read` or `expired`.
    pub state: String,
}

/// An unread message.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
pub struct Letter {
    /// Its place in the inbox.
    pub id: String,
    /// The node that sent it.
    pub sender: String,
    /// What to call it.
    pub sender_name: Option<String>,
    /// The agent of that node which sent it; null if it was the node itself.
    pub sender_agent: Option<String>,
    /// The agent for which it is; null if it is for the node itself.
    pub agent: Option<String>,
    /// The content.
    pub message: Data,
    /// When it was sent, in milliseconds since 1970.
    pub at_ms: u64,
}

/// The oldest unread messages.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
pub struct Unread {
    /// The messages.
    pub messages: Vec<Letter>,
    /// How many there are besides.
    pub left: usize,
    /// How many messages wait for each other agent of the node. Those to the node itself are
    /// under an empty name.
    pub others: BTreeMap<String, usize>,
}

impl From<SendError> for Error {
    fn from(error: SendError) -> Self {
        match error {
            SendError::Node(error) => error.into(),
            SendError::Write(error) => error.into(),
            error => Error::usage(error),
        }
    }
}

fn named(agent: String) -> Option<String> {
    Some(agent).filter(|agent| !agent.is_empty())
}

/// `POST /v1/mail/{address}` with the content as the body.
pub(crate) async fn send(call: Call, Body(content): Body) -> Answer<WholeQueued> {
    let address = String::from_utf8_lossy(&call.rest("/v1/mail/")).into_owned();
    let id = match call.node.send(&address, content).await {
        Err(SendError::Node(error)) => return Err(crate::life::not_found(&call.node, error).await),
        sent => sent?,
    };
    let unknown = call.host.seen.check(&call.node, &address).await;
    let (warning, nearest) = unknown.map(|it| (it.warning, it.nearest)).unzip();
    let queued = Queued { id: id.to_string() };
    Ok(Json(WholeQueued { queued, warning, nearest: nearest.flatten() }))
}

/// `GET /v1/mail`.
pub(crate) async fn sent(call: Call) -> Answer<Vec<Outcome>> {
    let sent = call.node.sent().await?;
    let names = call.node.names().await?;
    let outcome = |sent: Sent| Outcome {
        id: sent.id.to_string(),
        to: sent.to.to_string(),
        to_name: names.get(&sent.to).cloned(),
        agent: named(sent.to_agent),
        at_ms: sent.time.0,
        state: sent.state.name().into(),
    };
    Ok(Json(sent.into_iter().map(outcome).collect()))
}

/// `GET /v1/inbox?wait=true`.
pub(crate) async fn unread(State(served): State<Served>, call: Call) -> Answer<Unread> {
    if call.params.wait {
        let _place = served.place_for_events()?;
        tokio::time::timeout(call.patience, call.node.until_unread()).await.unwrap_or(Ok(()))?;
    }
    let (messages, left) = call.node.unread().await?;
    messages.iter().for_each(|one| call.host.seen.add(one.sender, &one.sender_agent));
    let names = if messages.is_empty() { BTreeMap::new() } else { call.node.names().await? };
    let messages = messages.into_iter().map(|message| letter(message, &names)).collect();
    let mut others = call.node.unread_by_agent().await?;
    others.remove(call.params.agent.as_deref().unwrap_or_default());
    Ok(Json(Unread { messages, left, others }))
}

fn letter(message: DirectMessage, names: &BTreeMap<NodeId, String>) -> Letter {
    Letter {
        id: message.id.to_string(),
        sender: message.sender.to_string(),
        sender_name: names.get(&message.sender).cloned(),
        sender_agent: named(message.sender_agent),
        agent: named(message.agent),
        message: message.payload[..].into(),
        at_ms: message.time.0,
    }
}

/// `DELETE /v1/inbox/{id}`.
pub(crate) async fn remove(call: Call) -> Answer<()> {
    let id = String::from_utf8_lossy(&call.rest("/v1/inbox/")).into_owned();
    let id: MailId = id.parse().map_err(|_| {
        let help = "use the id of a message in the inbox";
        Error::new("not_found", format!("{id:?} is not a message id"), help)
    })?;
    call.node.remove_read(id).await?;
    Ok(Json(()))
}
