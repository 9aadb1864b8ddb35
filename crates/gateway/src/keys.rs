//! Keys and their values: `/v1/keys`. A node could hold a value of each type for one key, and would
//! show one of them only. So a write of another type than the one that is shown is refused. Nodes
//! that write at the same time can still give a key several types.

use std::time::Duration;

use axum::Json;
use axum::body::Bytes;
use knhk_mesh::{Key, Mesh, Receipt, Stopped, Value, ValueKind};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::data::{Content, Data};
use crate::error::Error;
use crate::routes::{Answer, Body, Call};

/// The most bytes of keys and values that one list contains.
const MAX_LIST: usize = 32 << 20;

/// The names of the types, in the order in which a key is searched for a value.
pub(crate) const TYPES: [(ValueKind, &str); 6] = [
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
    /// What to call the author; only in a list.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub author_name: Option<String>,
    /// The agent of the author that wrote a register.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub agent: Option<String>,
    /// When it did, in milliseconds since 1970.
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

/// `GET /v1/keys/{key}`
pub(crate) async fn get(call: Call) -> Answer<Item> {
    let key = call.key()?;
    let wanted = call.params.kind.as_deref();
    if wanted.is_some_and(|wanted| TYPES.iter().all(|(_, name)| *name != wanted)) {
        return Err(Error::usage("type is one of lww, counter, set, multi, max, min"));
    }
    if let Some(found) = shown(&call.node, &key, wanted).await? {
        let node = Some(call.node.node_id().to_string());
        let node_name = Some(call.node.name().to_owned());
        return Ok(Json(Item { node, node_name, ..Item::from(&found) }));
    }
    let message = format!("this node has no value for {:?}", key.to_string());
    let other = call.params.scope.other().name();
    let help = format!(
        "if another node wrote it just now, try again, or look in the other scope with `--scope \
         {other}`"
    );
    Err(Error::new("not_found", message, &help))
}

/// The value of the type `wanted`, or the first one that `key` has.
async fn shown(
    node: &Mesh,
    key: &Key,
    wanted: Option<&str>,
) -> Result<Option<knhk_mesh::Change>, Stopped> {
    let kinds = TYPES.iter().filter(|(_, name)| wanted.is_none_or(|wanted| wanted == *name));
    let kinds: Vec<ValueKind> = kinds.map(|(kind, _)| *kind).collect();
    node.read(key, &kinds).await
}

/// Refuses a write of the type `kind` if `key` shows a value of another type, which would hide it.
async fn check_type(node: &Mesh, key: &Key, kind: ValueKind) -> Result<(), Error> {
    let found = shown(node, key, None).await?.filter(|found| found.kind != kind);
    let Some(found) = found else { return Ok(()) };
    let (is, help) = match found.kind {
        ValueKind::Counter => ("a counter", "change it with `knhk-mesh incr`, or use another key"),
        ValueKind::Set => (
            "a set",
            "change it with `knhk-mesh add` and `remove`, delete it with `del`, or use another key",
        ),
        ValueKind::Lww => (
            "a single value",
            "replace it with `knhk-mesh set`, delete it with `del`, or use another key",
        ),
        ValueKind::Multi => ("a value of the type multi", "delete it, or use another key"),
        ValueKind::Max => ("a maximum", "use another key"),
        ValueKind::Min => ("a minimum", "use another key"),
    };
    Err(Error::new("conflict", format!("{:?} is {is}", key.to_string()), help))
}

/// `GET /v1/keys?prefix=`
pub(crate) async fn list(call: Call) -> Answer<Vec<Item>> {
    let found = call.node.list(call.prefix()).await?;
    let size: usize = found.iter().map(size).sum();
    if size > MAX_LIST {
        let message = format!("the values have {} MiB, and a list at most 32", size >> 20);
        return Err(Error::new("too_large", message, "give a longer prefix"));
    }
    let names = call.node.names().await?;
    let item = |change: &knhk_mesh::Change| {
        let author_name = change.last_write.and_then(|(author, _)| names.get(&author).cloned());
        Item { author_name, ..Item::from(change) }
    };
    Ok(Json(found.iter().map(item).collect()))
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

/// The place of a write among those of its author.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
pub struct Written {
    /// The key.
    pub key: Data,
    /// The node that wrote.
    pub author: String,
    /// Its start, and the number of the record since then.
    pub incarnation: u64,
    /// Null if nothing had to be written.
    pub seq: Option<u64>,
}

pub(crate) fn written(node: &Mesh, receipt: &Receipt) -> Written {
    Written {
        key: receipt.key.as_bytes().into(),
        author: node.node_id().to_string(),
        incarnation: receipt.incarnation.0,
        seq: receipt.seq.map(|seq| seq.0),
    }
}

/// `PUT /v1/keys/{key}` with the value as the body.
pub(crate) async fn put(call: Call, Body(value): Body) -> Answer<Written> {
    let key = call.key()?;
    let node = &call.node;
    let is_multi = call.params.kind.as_deref() == Some("multi");
    check_type(node, &key, if is_multi { ValueKind::Multi } else { ValueKind::Lww }).await?;
    let receipt = match (call.params.kind.as_deref(), call.params.ttl_ms) {
        (None | Some("lww"), None) => node.set(key, value).await?,
        (None | Some("lww"), Some(ms)) => {
            node.set_with_ttl(key, value, Duration::from_millis(ms)).await?
        }
        (Some("multi"), None) => node.put(key, value).await?,
        (Some("multi"), Some(_)) => {
            let message = "a value of the type multi cannot expire";
            return Err(Error::new("conflict", message, "leave out type or ttl_ms"));
        }
        _ => {
            let message = "PUT writes the types lww and multi: change the others with POST";
            return Err(Error::usage(message));
        }
    };
    Ok(Json(written(node, &receipt)))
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

/// `POST /v1/keys/{key}` with a [`Change`].
pub(crate) async fn change(call: Call, body: Body) -> Answer<Written> {
    let key = call.key()?;
    let node = &call.node;
    let bytes = |member: &Data| {
        member.bytes().ok_or_else(|| Error::usage("the member is not valid base64"))
    };
    let change: Change = body.json()?;
    let kind = match change {
        Change::Increment(_) => ValueKind::Counter,
        Change::Add(_) | Change::Remove(_) => ValueKind::Set,
        Change::Max(_) => ValueKind::Max,
        Change::Min(_) => ValueKind::Min,
    };
    check_type(node, &key, kind).await?;
    let receipt = match &change {
        Change::Increment(by) => node.incr(&key, *by).await?,
        Change::Add(member) => node.add(&key, bytes(member)?).await?,
        Change::Remove(member) => node.remove(&key, bytes(member)?).await?,
        Change::Max(number) => node.offer_max(&key, *number).await?,
        Change::Min(number) => node.offer_min(&key, *number).await?,
    };
    if matches!(change, Change::Remove(_)) && receipt.seq.is_none() {
        let message = format!("{:?} has no such member", key.to_string());
        let help = "list the members with `knhk-mesh get KEY`";
        return Err(Error::new("not_found", message, help));
    }
    Ok(Json(written(node, &receipt)))
}

/// `DELETE /v1/keys/{key}`: deletes a value, or every member of a set.
pub(crate) async fn delete(call: Call) -> Answer<Written> {
    let key = call.key()?;
    let mut receipt = call.node.delete(&key).await?;
    for member in call.node.members(&key).await? {
        receipt = call.node.remove(&key, member).await?;
    }
    if receipt.seq.is_none() {
        let message = format!("{:?} has no value to delete", key.to_string());
        let help = "counters, maxima and minima cannot be deleted";
        return Err(Error::new("not_found", message, help));
    }
    Ok(Json(written(&call.node, &receipt)))
}

impl Call {
    /// The key in the path.
    fn key(&self) -> Result<Key, Error> {
        Ok(Key::new(self.rest("/v1/keys/"))?)
    }
}
