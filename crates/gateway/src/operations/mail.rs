//! Direct messages. `POST /v1/mail/{address}` sends one, and `GET /v1/mail` lists the delivery
//! states of recent ones. `GET /v1/inbox` returns the unread ones without removing them. `DELETE
//! /v1/inbox/{id}` acknowledges one, or all up to it, so a client that crashes in between gets them
//! again.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::try_join_all;
use hyper::body::Bytes;
use knhk_mesh::{DirectMessage, MailId, Mesh, SendError, Sent, Verb};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::error::{Code, Error};
use crate::operation::{Authority, Call, Needs, operation};
use crate::types::{Data, NAME};

/// The most ids in the parameter `also` of a removal.
const MAX_ALSO: usize = 128;

/// The answer to a message that was sent.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
pub struct Queued {
    /// The id of the message, as in the list of those that were sent.
    pub id: String,
    /// Present if the node has not seen the agent. The message was sent all the same.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub warning: Option<String>,
    /// With a warning, a similar address at the receiver's node, if there is one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub nearest: Option<String>,
    /// Present if the address was only the name of an agent: where that is, as `agent@node`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub address: Option<String>,
}

/// What became of a message that the node sent.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
pub struct Outcome {
    /// The id of the message.
    pub id: String,
    /// The node that gets it.
    pub to: String,
    /// The name of that node.
    pub to_name: Option<String>,
    /// The agent there; null if it is for the node itself.
    pub agent: Option<String>,
    /// When it was sent, in milliseconds since 1970.
    pub at_ms: u64,
    /// `queued`, `inbox_full`, `delivered`, `read` or `expired`.
    pub state: String,
}

/// An unread message or question.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
pub struct Letter {
    /// Its place in the inbox.
    pub id: String,
    /// The node that sent it.
    pub sender: String,
    /// The name of that node.
    pub sender_name: Option<String>,
    /// The agent of that node which sent it; null if it was the node itself.
    pub sender_agent: Option<String>,
    /// The agent for which it is; null if it is for the node itself.
    pub agent: Option<String>,
    /// The content.
    pub message: Data,
    /// When it was sent, in milliseconds since 1970.
    pub at_ms: u64,
    /// Present if it is a question: until when its sender waits, in milliseconds since 1970.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub answer_by_ms: Option<u64>,
    /// Present if it belongs to a trace: the parent for the work on it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub traceparent: Option<String>,
    /// Present if it was handed out: how often, including to the reader that has it now.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub deliveries: Option<u32>,
    /// Present if this node may lack what the sender's node had written before: that node's name.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub missing_writes: Option<String>,
}

impl Letter {
    pub(super) fn new(node: &Mesh, message: DirectMessage, sender_name: Option<String>) -> Self {
        let answer_by_ms = node.answer_by(message.id).map(|time| time.0);
        let traceparent = node.trace_of(message.id).map(|context| context.to_string());
        let deliveries = Some(node.deliveries(message.id)).filter(|count| *count > 0);
        Letter { answer_by_ms, traceparent, deliveries, ..letter(message, sender_name) }
    }
}

/// The oldest unread messages and questions.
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

pub(super) fn address_schema() -> Value {
    let pattern = format!("^({}@)?[^@]*$", NAME.trim_matches(['^', '$']));
    json!({ "pattern": pattern, "examples": ["reviewer@ada"] })
}

pub(super) fn id_schema() -> Value {
    json!({ "pattern": "^[0-9]+-[0-9]+$" })
}

pub(super) fn parse_id(id: &str) -> Result<MailId, Error> {
    id.parse().map_err(|_| {
        let help = "use the id of a message in the inbox";
        Error::with_code(Code::NotFound, format!("{id:?} is not a message id"), help)
    })
}

pub(super) async fn not_sent(node: &Mesh, error: SendError) -> Error {
    match error {
        SendError::Node(error) => super::life::not_found(node, error).await,
        error => error.into(),
    }
}

/// Checks as much as the text of `address` allows. [`permitted`] checks the rest.
pub(super) fn may_send(address: &str, may: &Authority) -> Result<(), Error> {
    match address.rsplit_once('@') {
        Some((agent, _)) => may.require(Verb::Send, agent),
        None => may.require_any(Verb::Send, address),
    }
}

/// Checks the right for an address without `@`, which may be an agent, or the name, the id or the
/// distance of a node. Returns the address to use, which cannot lead to another node.
pub(super) async fn permitted(call: &Call, address: String) -> Result<String, Error> {
    if !call.may.is_limited() || address.contains('@') {
        return Ok(address);
    }
    match call.node.resolve(&address).await {
        Ok(to) if to.agent.is_empty() => {
            // The label of a node with a namesake is `name~id`.
            let label = call.host.name_of(to.node).await?.unwrap_or(address);
            call.may.require(Verb::Send, label.split('~').next().unwrap_or_default())?;
            Ok(to.node.to_string())
        }
        // The caller reports an address that does not resolve.
        _ => call.may.require(Verb::Send, &address).map(|()| address),
    }
}

operation! {
    /// Sends the body to a node, to an agent, or to `agent@node`.
    SendMail {
        route: post("/v1/mail/{address}").by_agent().once(),
        path: { address: String = address_schema() },
        body: { content: Bytes },
        answer: Queued,
        errors: [Ambiguous; Code::WRITE_ERRORS],
        needs: Needs::Right("send:RECEIVER", |op, may| may_send(&op.address, may)),
        handler: send,
    }
}

async fn send(SendMail { address, content }: SendMail, call: Call) -> Result<Queued, Error> {
    let address = permitted(&call, address).await?;
    let (id, to) = match call.node.resolve_and_send(&address, content).await {
        Ok(sent) => sent,
        Err(error) => return Err(not_sent(&call.node, error).await),
    };
    let (unknown, node) = match to {
        Some(to) if to.agent == address => (None, call.host.name_of(to.node).await.ok().flatten()),
        Some(to) => (call.host.seen.check(&call.node, &address, &to).await, None),
        None => (None, None),
    };
    let (warning, nearest) = unknown.map(|unknown| (unknown.warning, unknown.nearest)).unzip();
    let address = node.map(|node| format!("{address}@{node}"));
    Ok(Queued { id: id.to_string(), warning, nearest: nearest.flatten(), address })
}

operation! {
    /// Lists the last messages that the node sent, and their states.
    ListSent {
        route: get("/v1/mail").paged(),
        query: {
            /// The most items of a page; without it, all. `Link` leads to the next page.
            limit: usize,
            /// The id of the message after which the page begins.
            after: Option<String> = json!({ "pattern": "^([0-9]{1,19}-[0-9]{1,19})?$" }),
        },
        answer: Vec<Outcome>,
        errors: [],
        needs: Needs::Node,
        handler: list_sent,
    }
}

async fn list_sent(wanted: ListSent, call: Call) -> Result<Vec<Outcome>, Error> {
    let page = (wanted.limit, wanted.after.as_deref());
    let sent = call.answer.page(call.node.sent().await?, page, |sent| sent.id)?;
    let names = call.node.labels().await?;
    let outcome = |sent: Sent| Outcome {
        id: sent.id.to_string(),
        to: sent.to.to_string(),
        to_name: names.get(&sent.to).cloned(),
        agent: named(sent.to_agent),
        at_ms: sent.time.0,
        state: sent.state.name().into(),
    };
    Ok(sent.into_iter().map(outcome).collect())
}

operation! {
    /// Returns the oldest unread messages.
    GetInbox {
        route: get("/v1/inbox").by_agent().waits(),
        query: {
            /// Whether to wait until there is one.
            wait: bool,
            /// Whether to leave `others` empty, which is faster if many agents have messages.
            alone: bool,
            /// Whether somebody else looks, so that the agent does not count as present.
            peek: bool,
        },
        answer: Unread,
        errors: [Busy],
        needs: Needs::Look,
        handler: get_inbox,
    }
}

async fn get_inbox(GetInbox { wait, alone, peek }: GetInbox, call: Call) -> Result<Unread, Error> {
    if wait {
        let _permit = call.served.stream_permit()?;
        tokio::time::timeout(call.headers.wait_limit(), call.node.until_unread())
            .await
            .unwrap_or(Ok(()))?;
    }
    if call.headers.wait.is_some() || !wait {
        call.until_caught_up(Duration::MAX).await?;
    }
    let (messages, left) =
        if peek { call.node.peek_unread().await? } else { call.node.unread().await? };
    messages.iter().for_each(|one| call.host.seen.add(one.sender, &one.sender_agent));
    let names = if messages.is_empty() { Default::default() } else { call.node.labels().await? };
    let describe = |message: DirectMessage| {
        let name = names.get(&message.sender).cloned();
        Letter::new(&call.node, message, name)
    };
    let messages = messages.into_iter().map(describe).collect();
    let alone = alone || call.may.token().is_some();
    let mut others = if alone { BTreeMap::new() } else { call.node.unread_by_agent().await? };
    others.remove(call.agent.as_deref().unwrap_or_default());
    Ok(Unread { messages, left, others })
}

pub(super) fn letter(message: DirectMessage, sender_name: Option<String>) -> Letter {
    let missing_writes = message.missing_writes.map(|node| match &sender_name {
        Some(name) if node == message.sender => name.clone(),
        _ => node.short(),
    });
    Letter {
        missing_writes,
        id: message.id.to_string(),
        sender: message.sender.to_string(),
        sender_name,
        sender_agent: named(message.sender_agent),
        agent: named(message.agent),
        message: message.payload[..].into(),
        at_ms: message.time.0,
        answer_by_ms: None,
        traceparent: None,
        deliveries: None,
    }
}

operation! {
    /// Removes the messages up to this one from the inbox.
    RemoveRead {
        route: delete("/v1/inbox/{id}").by_agent(),
        path: { id: String = id_schema() },
        query: {
            /// Whether to remove only this message, and no earlier ones.
            only: bool,
            /// The ids of up to 128 more messages, with commas between them. Each is removed
            /// without the earlier ones.
            also: Option<String> = json!({ "pattern": "^[0-9]+-[0-9]+(,[0-9]+-[0-9]+){0,127}$" }),
            /// Whether the stream that holds this message is about to end. It gets no further one,
            /// and what it has besides does not count as handed out.
            last: bool,
        },
        answer: (),
        errors: [; Code::WRITE_ERRORS],
        needs: Needs::Own,
        handler: remove_read,
    }
}

async fn remove_read(wanted: RemoveRead, call: Call) -> Result<(), Error> {
    let RemoveRead { id, only, also, last } = wanted;
    let (id, node) = (parse_id(&id)?, &call.node);
    let others = also.iter().flat_map(|ids| ids.split(',')).map(parse_id);
    let others = others.collect::<Result<Vec<_>, _>>()?;
    if others.len() > MAX_ALSO {
        return Err(Error::usage(format!("also takes at most {MAX_ALSO} ids")));
    }
    if last {
        node.note_last_message(id);
    }

    let first =
        async { if only { node.remove_message(id).await } else { node.remove_read(id).await } };
    // Together, so that they share a commit.
    tokio::try_join!(first, try_join_all(others.into_iter().map(|id| node.remove_message(id))))?;
    Ok(())
}
