//! `/v1/updates`: read-modify-write under a lock that the node holds for its client. A stream has
//! the lock for as long as it is open, so a client that dies frees it at once.

use std::time::Duration;

use futures_util::{StreamExt, stream};
use hyper::body::Bytes;
use knhk_mesh::leaders::ClaimError;
use knhk_mesh::{Condition, LockedUpdateError, UpdateError, Verb};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::claims::{describe, explained};
use super::keys::{Written, written};
use super::tasks::LEADER_ERRORS;
use crate::error::{Code, Error};
use crate::operation::{Call, Needs, Streamed, operation};
use crate::state::updates::Subject;
use crate::types::{Data, key_schema};

/// The only event of the stream of an update.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct BegunUpdate {
    /// What the request that writes the new value has to name.
    pub id: String,
    /// The value, with the edits of all earlier updates; null if the key has none.
    pub value: Option<Data>,
}

operation! {
    /// Waits for the lock of a key, sends its value, and holds the lock until the stream ends.
    BeginUpdate {
        route: get("/v1/updates/{*key}").in_scope().by_agent().waits(),
        path: { key: Vec<u8> = key_schema() },
        answer: Streamed<BegunUpdate>,
        errors: [Taken, Lost, Unavailable; LEADER_ERRORS, Code::WRITE_ERRORS],
        needs: Needs::Right("write:KEY", |op, may| may.require(Verb::Write, &op.key)),
        handler: begin_update,
    }
}

fn subject(call: &Call, key: Vec<u8>) -> Subject {
    Subject { key, scope: call.scope.name(), agent: call.agent.clone() }
}

async fn begin_update(
    BeginUpdate { key }: BeginUpdate,
    call: Call,
) -> Result<Streamed<BegunUpdate>, Error> {
    let permit = call.served.stream_permit()?;
    let update = match call.node.begin_update(&key, call.headers.wait_limit()).await {
        Ok(update) => update,
        Err(error) => return Err(failed(&call, error).await),
    };

    let value = update.value().map(|entry| entry.value[..].into());
    let open = call.host.updates.add(subject(&call, key), update);
    let begun = BegunUpdate { id: open.id().into(), value };
    let end = stream::once(open.until_taken()).filter_map(|()| async { None });
    Ok(Streamed::new(stream::iter([begun]).chain(end), permit))
}

operation! {
    /// Sets a key to the body under the lock of an update, and frees that.
    CommitUpdate {
        route: put("/v1/updates/{*key}").in_scope().by_agent(),
        path: { key: Vec<u8> = key_schema() },
        query: {
            /// The `id` from the stream of the update.
            id: String,
            /// The time after which the value is no longer shown.
            ttl_ms: Option<u64>,
        },
        body: { value: Bytes },
        answer: Written,
        errors: [Lost; LEADER_ERRORS, Code::WRITE_ERRORS],
        needs: Needs::Right("write:KEY", |op, may| may.require(Verb::Write, &op.key)),
        handler: commit_update,
    }
}

async fn commit_update(wanted: CommitUpdate, call: Call) -> Result<Written, Error> {
    let CommitUpdate { key, id, ttl_ms, value } = wanted;
    let committed = match call.host.updates.take(&id, &subject(&call, key)) {
        Some(update) => update.commit(value, ttl_ms.map(Duration::from_millis)).await,
        None => Err(LockedUpdateError::Interrupted),
    };

    match committed {
        Ok(receipt) => Ok(written(&call.node, &receipt)),
        Err(error) => Err(failed(&call, error).await),
    }
}

/// Ends the caller's own update of `key` if the precondition of its write is true. The write would
/// otherwise wait for its caller's lock. The update begins again, as after a plain write.
pub(super) async fn interrupt_own_update(call: &Call, key: &[u8]) -> Result<(), Error> {
    let condition = call.headers.condition();
    if condition == Condition::default() {
        return Ok(());
    }

    let subject = subject(call, key.to_vec());
    let Some(id) = call.host.updates.id_of(&subject) else { return Ok(()) };
    let version = call.node.shown(key).await?.map(|shown| shown.version());
    if !condition.holds_for(version) {
        return Ok(());
    }

    drop(call.host.updates.take(&id, &subject));
    Ok(())
}

/// Converts the error of a write that may have had a precondition, and so a lock.
pub(super) async fn failed_write(call: &Call, error: UpdateError) -> Error {
    match error {
        UpdateError::Lock(error) => failed(call, *error).await,
        error => error.into(),
    }
}

async fn failed(call: &Call, error: LockedUpdateError) -> Error {
    let names = call.node.labels().await.unwrap_or_default();
    let wait_longer = "nothing was written: try again, and begin no update or conditional write \
                       inside an update of the same key";

    match error {
        LockedUpdateError::Update(error) => error.into(),
        LockedUpdateError::Lock(ClaimError::Taken(lock)) => {
            let holder = describe(*lock, &names).holder;
            let message = format!("an update by {holder} still holds the lock of the key");
            Error::with_code(Code::Taken, message, wait_longer)
        }
        LockedUpdateError::Lock(error) => explained(call, error).await,
        LockedUpdateError::Timeout => Error::with_code(Code::Taken, error, wait_longer),
        LockedUpdateError::MissingVersion { author, .. } => {
            let name = names.get(&author).cloned().unwrap_or_else(|| author.short());
            let message =
                format!("the last update of the key was made at {name}, and has not arrived");
            let help = format!(
                "nothing was written: start or reconnect {name}. To discard its edit, write the \
                 key with `set`"
            );
            let details = serde_json::json!({ "missing_writes": name });
            Error::with_code(Code::Unavailable, message, &help).with(&details)
        }
        LockedUpdateError::Interrupted => {
            Error::with_code(Code::Lost, error, "nothing was written: begin the update again")
        }
        _ => Error::with_code(Code::NoMajority, error, "read the value before you repeat the edit"),
    }
}
