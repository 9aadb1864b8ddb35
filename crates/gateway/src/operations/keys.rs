//! `/v1/keys`: keys and their values. A key shows one type, as [`Mesh::update`] describes.

use std::time::Duration;

use hyper::body::Bytes;
use knhk_mesh::{Key, Mesh, Receipt, Update, UpdateError, Value, ValueKind, Verb};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::tasks::LEADER_ERRORS;
use super::updates::{failed_write, interrupt_own_update};
use crate::error::{Code, Error};
use crate::operation::{Call, Cursor, JsonBody, Kind, Needs, operation};
use crate::types::{Content, Data, key_schema};

/// Limit on the keys and values in one answer.
const MAX_LIST_BYTES: usize = 32 << 20;

/// The names of the types.
const TYPES: [(ValueKind, &str); 6] = [
    (ValueKind::Lww, "lww"),
    (ValueKind::Counter, "counter"),
    (ValueKind::Set, "set"),
    (ValueKind::Multi, "multi"),
    (ValueKind::Max, "max"),
    (ValueKind::Min, "min"),
];

/// A key and its value.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
pub struct Item {
    /// The key.
    pub key: Data,
    /// `lww`, `counter`, `set`, `multi`, `max` or `min`.
    #[serde(rename = "type")]
    pub kind: String,
    /// The value; null after a deletion.
    pub value: Option<Content>,
    /// The node that wrote the key last, also if others contributed to the value.
    pub author: Option<String>,
    /// The name of the author; only in a list.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub author_name: Option<String>,
    /// The agent of the author that wrote a register.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub agent: Option<String>,
    /// When it was written, in milliseconds since 1970.
    pub at_ms: Option<u64>,
    /// Whether another node wrote at nearly the same time, so that the order is not certain.
    pub concurrent: bool,
    /// The node that answered; only in the answer for a single key.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<String>,
    /// Its name.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node_name: Option<String>,
}

impl From<&knhk_mesh::Change> for Item {
    fn from(change: &knhk_mesh::Change) -> Self {
        let newest = match &change.value {
            Some(Value::Lww(entry)) => Some(entry),
            Some(Value::Multi(entries)) => entries.first(),
            _ => None,
        };
        let kind = TYPES.iter().find(|(kind, _)| *kind == change.kind);
        Item {
            key: change.key.as_bytes().into(),
            kind: kind.map_or("", |(_, name)| name).into(),
            value: change.value.as_ref().map(content),
            author: change.last_write.map(|(author, _)| author.to_string()),
            at_ms: change.last_write.map(|(_, clock)| clock.wall().0),
            concurrent: newest.is_some_and(|entry| entry.concurrent),
            agent: newest.map(|entry| entry.agent.clone()).filter(|agent| !agent.is_empty()),
            author_name: None,
            node: None,
            node_name: None,
        }
    }
}

fn content(value: &Value) -> Content {
    let many = |all: &[Bytes]| Content::Many(all.iter().map(|one| one[..].into()).collect());
    match value {
        Value::Lww(entry) => Content::One(entry.value[..].into()),
        Value::Multi(entries) => {
            Content::Many(entries.iter().map(|entry| entry.value[..].into()).collect())
        }
        Value::Set(members) => many(members),
        Value::Counter(sum) => (*sum).into(),
        Value::Max(number) | Value::Min(number) => Content::Integer(*number),
    }
}

operation! {
    /// Returns the value of a key.
    GetKey {
        route: get("/v1/keys/{*key}").in_scope().conditional(),
        path: { key: Vec<u8> = key_schema() },
        query: {
            /// The type of the value; without it, the type that the key shows.
            kind as "type": Option<String> = json!({ "enum": TYPES.map(|(_, name)| name) }),
        },
        answer: Item,
        errors: [KeyLength],
        needs: Needs::Read(|op, may| may.readable(Kind::Key).require(&op.key)),
        handler: get_key,
    }
}

async fn get_key(GetKey { key, kind }: GetKey, call: Call) -> Result<Item, Error> {
    let key = Key::new(key)?;
    let of_type = kind.as_ref().map(|kind| format!(" of the type {kind}")).unwrap_or_default();
    let found = match kind {
        None => call.node.shown(&key).await?,
        Some(wanted) => {
            let unknown = || Error::usage("type must be one of lww, counter, set, multi, max, min");
            let (kind, _) = TYPES.iter().find(|(_, name)| *name == wanted).ok_or_else(unknown)?;
            call.node.read(&key, &[*kind]).await?
        }
    };
    if let Some(found) = found {
        let version = found.version();
        if !call.headers.matching().holds_for(Some(version)) {
            return Err(Error::precondition_failed(format!(
                "{:?} has another ETag",
                key.to_string()
            )));
        }
        call.answer.set_etag(version, !call.headers.condition().holds_for(Some(version)));
        let node = Some(call.node.node_id().to_string());
        let node_name = Some(call.node.name().to_owned());
        return Ok(Item { node, node_name, ..Item::from(&found) });
    }
    let message = format!("this node has no value{of_type} for {:?}", key.to_string());
    let other = call.scope.other().name();
    let help = format!(
        "if another node wrote it just now, try again, or look in the other scope with `--scope \
         {other}`"
    );
    Err(Error::with_code(Code::NotFound, message, &help))
}

operation! {
    /// Lists the keys that begin with a prefix, and their values.
    ListKeys {
        route: get("/v1/keys").in_scope().paged(),
        query: {
            /// The first characters of the keys; without it, all keys.
            prefix: String,
            /// The most items of a page; without it, all. `Link` leads to the next page.
            limit: usize,
            /// The key after which the page begins.
            after: Option<String>,
        },
        answer: Vec<Item>,
        errors: [],
        needs: Needs::Read(|op, may| may.readable(Kind::Key).require_listing(&op.prefix)),
        handler: list_keys,
    }
}

async fn list_keys(wanted: ListKeys, call: Call) -> Result<Vec<Item>, Error> {
    let ListKeys { prefix, limit, after } = wanted;
    let start = Vec::read(after.as_deref().unwrap_or_default())?;
    // Fetch one extra item to learn whether there is a next page.
    let fetch_limit = if limit == 0 { usize::MAX } else { limit.saturating_add(1) };
    let mut found = Vec::new();
    for pattern in call.may.readable(Kind::Key).within(&prefix) {
        let wanted = pattern.items_to_fetch(fetch_limit);
        let items = call.node.list_after(&pattern.start, &start, wanted).await?;
        found.extend(items.into_iter().filter(|item| pattern.matches(item.key.as_bytes())));
    }

    let found = call.answer.page(found, (limit, None), |found| found.key.as_bytes().to_vec())?;
    let size: usize = found.iter().map(size).sum();
    if size > MAX_LIST_BYTES {
        let message = format!("the values have {} MiB, and a list at most 32", size >> 20);
        return Err(Error::with_code(Code::TooLarge, message, "give a longer prefix, or a limit"));
    }
    let names = call.node.labels().await?;
    let item = |change: &knhk_mesh::Change| {
        let author_name = change.last_write.and_then(|(author, _)| names.get(&author).cloned());
        Item { author_name, ..Item::from(change) }
    };
    Ok(found.iter().map(item).collect())
}

fn size(found: &knhk_mesh::Change) -> usize {
    let value = match &found.value {
        Some(Value::Lww(entry)) => entry.value.len(),
        Some(Value::Multi(entries)) => entries.iter().map(|entry| entry.value.len()).sum(),
        Some(Value::Set(members)) => members.iter().map(Bytes::len).sum(),
        _ => 0,
    };
    found.key.as_bytes().len() + value
}

/// The position of a write in its author's log.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
pub struct Written {
    /// The key.
    pub key: Data,
    /// The node that wrote.
    pub author: String,
    /// The author's incarnation, which increases with each restart.
    pub incarnation: u64,
    /// The sequence number of the record in that incarnation; null if nothing had to be written.
    pub seq: Option<u64>,
}

pub(super) fn written(node: &Mesh, receipt: &Receipt) -> Written {
    Written {
        key: receipt.key.as_bytes().into(),
        author: node.node_id().to_string(),
        incarnation: receipt.incarnation.0,
        seq: receipt.seq.map(|seq| seq.0),
    }
}

operation! {
    /// Sets a key to the body.
    SetKey {
        route: put("/v1/keys/{*key}").in_scope().by_agent().once().conditional(),
        path: { key: Vec<u8> = key_schema() },
        query: {
            /// The type of the value.
            kind as "type": Option<String> = json!({ "enum": ["lww", "multi"] }),
            /// The time after which the value is no longer shown.
            ttl_ms: Option<u64>,
            /// Checks the precondition at this node only, so that two nodes can both succeed.
            local: bool,
        },
        body: { value: Bytes },
        answer: Written,
        errors: [Taken, Lost, Unavailable; LEADER_ERRORS, Code::WRITE_ERRORS],
        needs: Needs::Right("write:KEY", |op, may| may.require(Verb::Write, &op.key)),
        handler: set_key,
    }
}

async fn set_key(set: SetKey, mut call: Call) -> Result<Written, Error> {
    let SetKey { key, kind, ttl_ms, local, value } = set;
    if local {
        call.node = call.node.checking_locally();
    }

    let ttl = ttl_ms.map(Duration::from_millis);
    match kind.as_deref() {
        None | Some("lww") => write(&call, key, Update::Set { value, ttl }, None).await,
        Some("multi") => write(&call, key, Update::Put(value), ttl).await,
        _ => Err(Error::usage("PUT writes the types lww and multi: change the others with POST")),
    }
}

async fn write(
    call: &Call,
    key: Vec<u8>,
    update: Update,
    ttl: Option<Duration>,
) -> Result<Written, Error> {
    interrupt_own_update(call, &key).await?;
    let condition = call.headers.condition();
    let result = match ttl {
        None => call.node.update_if(key, update, condition).await,
        Some(ttl) => call.node.update_for(key, update, ttl, condition).await,
    };
    answer(call, result).await
}

async fn answer(call: &Call, result: Result<Receipt, UpdateError>) -> Result<Written, Error> {
    match result {
        Ok(receipt) => Ok(written(&call.node, &receipt)),
        Err(error) => Err(failed_write(call, error).await),
    }
}

/// A change of a value that several nodes write together: `{"increment":5}`, `{"add":"ada"}`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum Change {
    /// Adds to a counter.
    Increment(i64),
    /// Adds a member to a set.
    Add(Data),
    /// Removes a member from a set.
    Remove(Data),
    /// Offers a number to a maximum.
    Max(i64),
    /// Offers a number to a minimum.
    Min(i64),
}

impl JsonBody for Change {}

operation! {
    /// Changes a counter, a set, a maximum or a minimum.
    ChangeKey {
        route: post("/v1/keys/{*key}").in_scope().by_agent().once().conditional(),
        path: { key: Vec<u8> = key_schema() },
        query: {
            /// The time after which the member, the number, or all that this node has added to the
            /// counter is no longer shown.
            ttl_ms: Option<u64>,
        },
        body: { change: Change },
        answer: Written,
        errors: [Taken, Lost, Unavailable; LEADER_ERRORS, Code::WRITE_ERRORS],
        needs: Needs::Right("write:KEY", |op, may| may.require(Verb::Write, &op.key)),
        handler: change_key,
    }
}

async fn change_key(wanted: ChangeKey, call: Call) -> Result<Written, Error> {
    let ChangeKey { key, ttl_ms, change } = wanted;
    let bytes = |member: Data| {
        member
            .bytes()
            .map(Bytes::from)
            .ok_or_else(|| Error::usage("the member is not valid base64"))
    };
    let update = match change {
        Change::Increment(by) => Update::Increment(by),
        Change::Add(member) => Update::Add(bytes(member)?),
        Change::Remove(_) if ttl_ms.is_some() => {
            let message = "a removal does not expire";
            return Err(Error::with_code(Code::Conflict, message, "leave out ttl_ms"));
        }
        Change::Remove(member) => Update::Remove(bytes(member)?),
        Change::Max(number) => Update::Max(number),
        Change::Min(number) => Update::Min(number),
    };
    write(&call, key, update, ttl_ms.map(Duration::from_millis)).await
}

operation! {
    /// Deletes a value of any type.
    DeleteKey {
        route: delete("/v1/keys/{*key}").in_scope().by_agent().once().conditional(),
        path: { key: Vec<u8> = key_schema() },
        query: {
            /// Checks the precondition at this node only, so that two nodes can both succeed.
            local: bool,
        },
        answer: Written,
        errors: [Taken, Lost, Unavailable; LEADER_ERRORS, Code::WRITE_ERRORS],
        needs: Needs::Right("write:KEY", |op, may| may.require(Verb::Write, &op.key)),
        handler: delete_key,
    }
}

async fn delete_key(wanted: DeleteKey, mut call: Call) -> Result<Written, Error> {
    let DeleteKey { key, local } = wanted;
    if local {
        call.node = call.node.checking_locally();
    }

    interrupt_own_update(&call, &key).await?;
    let result = call.node.delete_if(key, call.headers.condition()).await;
    answer(&call, result).await
}

impl From<UpdateError> for Error {
    fn from(error: UpdateError) -> Self {
        let (code, help) = match error {
            UpdateError::Write(error) => return error.into(),
            UpdateError::OtherType { shown, .. } => (Code::Conflict, how_to_change(shown)),
            UpdateError::NoMember(_) => {
                (Code::NotFound, "list the members with `knhk-mesh get KEY`")
            }
            UpdateError::Unmet { .. } => return Error::precondition_failed(error),
            UpdateError::NoValue(_) => (Code::NotFound, "list the keys with `knhk-mesh list`"),
            _ => (Code::Failed, "see the message and the log of the node"),
        };
        Error::with_code(code, error, help)
    }
}

fn how_to_change(kind: ValueKind) -> &'static str {
    match kind {
        ValueKind::Counter => {
            "change it with `knhk-mesh incr`, delete it with `del`, or use another key"
        }
        ValueKind::Set => {
            "change it with `knhk-mesh add` and `remove`, delete it with `del`, or use another key"
        }
        ValueKind::Lww => {
            "replace it with `knhk-mesh set`, delete it with `del`, or use another key"
        }
        ValueKind::Multi | ValueKind::Max | ValueKind::Min => "delete it, or use another key",
    }
}
