//! Reading and writing the shared state.

use std::time::Duration;

use bytes::Bytes;
use knhk_mesh_core::crdt::{Entry, Key, Op, Store, Value, ValueKind};
use knhk_mesh_core::error::WriteError;
use knhk_mesh_core::messages::Receipt;
use knhk_mesh_core::time::WallMs;
use tokio::sync::oneshot;

use super::Mesh;
use crate::error::Stopped;
use crate::node_task::Command;
use crate::node_task::watch::Change;

/// # Shared state
///
/// Every write is sent to the peers at once, and returns a [`Receipt`] when it is on the node's own
/// disk. A key can have a value of each type; they are independent.
impl Mesh {
    /// Sets `key` (1-255 bytes) to `value` (at most 64,000 bytes). A node has room for 16,384
    /// values of up to 1 KiB and 256 larger ones. Deleted keys take no room.
    ///
    /// # Errors
    /// Nothing was written, unless the [`WriteError`] says otherwise.
    pub async fn set(
        &self,
        key: impl AsRef<[u8]>,
        value: impl AsRef<[u8]>,
    ) -> Result<Receipt, WriteError> {
        let value = Bytes::copy_from_slice(value.as_ref());
        self.write(Op::Set { key: key_of(&key)?, value, ttl: None }).await
    }

    /// Sets `key` to a value that expires `ttl` after the write, in steps of 100 ms.
    ///
    /// # Errors
    /// Nothing was written, unless the [`WriteError`] says otherwise.
    pub async fn set_with_ttl(
        &self,
        key: impl AsRef<[u8]>,
        value: impl AsRef<[u8]>,
        ttl: Duration,
    ) -> Result<Receipt, WriteError> {
        let value = Bytes::copy_from_slice(value.as_ref());
        self.write(Op::Set { key: key_of(&key)?, value, ttl: Some(ttl) }).await
    }

    /// The value of `key` at this node; `None` if it was never set, was deleted or has expired.
    ///
    /// # Errors
    /// Fails only if the node has stopped.
    pub async fn get(&self, key: impl AsRef<[u8]>) -> Result<Option<Entry>, Stopped> {
        self.look_up(&key, Store::get).await
    }

    /// Deletes `key` at every node. A node that was disconnected does not bring the value back.
    ///
    /// # Errors
    /// Nothing was written, unless the [`WriteError`] says otherwise.
    pub async fn delete(&self, key: impl AsRef<[u8]>) -> Result<Receipt, WriteError> {
        self.write(Op::Delete { key: key_of(&key)? }).await
    }

    /// Writes a value of a multi-value register. It replaces all values that this node holds.
    /// Values written concurrently remain.
    ///
    /// # Errors
    /// Nothing was written, unless the [`WriteError`] says otherwise.
    pub async fn put(
        &self,
        key: impl AsRef<[u8]>,
        value: impl AsRef<[u8]>,
    ) -> Result<Receipt, WriteError> {
        let value = Bytes::copy_from_slice(value.as_ref());
        self.write(Op::Put { key: key_of(&key)?, value }).await
    }

    /// The values of a multi-value register that no other write has replaced, the newest first.
    ///
    /// # Errors
    /// Fails only if the node has stopped.
    pub async fn siblings(&self, key: impl AsRef<[u8]>) -> Result<Vec<Entry>, Stopped> {
        self.look_up(&key, Store::siblings).await
    }

    /// Adds `by` to a counter; negative numbers count down.
    ///
    /// # Errors
    /// Nothing was written, unless the [`WriteError`] says otherwise.
    pub async fn incr(&self, key: impl AsRef<[u8]>, by: i64) -> Result<Receipt, WriteError> {
        self.write(Op::Incr { key: key_of(&key)?, by }).await
    }

    /// The sum of all increments that this node knows; `None` if there was none.
    ///
    /// # Errors
    /// Fails only if the node has stopped.
    pub async fn counter(&self, key: impl AsRef<[u8]>) -> Result<Option<i128>, Stopped> {
        self.look_up(&key, Store::counter).await
    }

    /// Adds a member to a set.
    ///
    /// # Errors
    /// Nothing was written, unless the [`WriteError`] says otherwise.
    pub async fn add(
        &self,
        key: impl AsRef<[u8]>,
        member: impl AsRef<[u8]>,
    ) -> Result<Receipt, WriteError> {
        let member = Bytes::copy_from_slice(member.as_ref());
        self.write(Op::Add { key: key_of(&key)?, member }).await
    }

    /// Removes a member from a set. The member remains if another node adds it at the same time.
    ///
    /// # Errors
    /// Nothing was written, unless the [`WriteError`] says otherwise.
    pub async fn remove(
        &self,
        key: impl AsRef<[u8]>,
        member: impl AsRef<[u8]>,
    ) -> Result<Receipt, WriteError> {
        let member = Bytes::copy_from_slice(member.as_ref());
        self.write(Op::Remove { key: key_of(&key)?, member }).await
    }

    /// The members of a set in ascending order; empty if it was never written.
    ///
    /// # Errors
    /// Fails only if the node has stopped.
    pub async fn members(&self, key: impl AsRef<[u8]>) -> Result<Vec<Bytes>, Stopped> {
        match self.read(key, &[ValueKind::Set]).await?.and_then(|set| set.value) {
            Some(Value::Set(members)) => Ok(members),
            _ => Ok(Vec::new()),
        }
    }

    /// Offers `value` to a register that keeps the greatest.
    ///
    /// # Errors
    /// Nothing was written, unless the [`WriteError`] says otherwise.
    pub async fn offer_max(
        &self,
        key: impl AsRef<[u8]>,
        value: i64,
    ) -> Result<Receipt, WriteError> {
        self.write(Op::Max { key: key_of(&key)?, value }).await
    }

    /// The greatest value that this node knows; `None` if there is none.
    ///
    /// # Errors
    /// Fails only if the node has stopped.
    pub async fn max(&self, key: impl AsRef<[u8]>) -> Result<Option<i64>, Stopped> {
        self.look_up(&key, Store::max).await
    }

    /// Offers `value` to a register that keeps the smallest.
    ///
    /// # Errors
    /// Nothing was written, unless the [`WriteError`] says otherwise.
    pub async fn offer_min(
        &self,
        key: impl AsRef<[u8]>,
        value: i64,
    ) -> Result<Receipt, WriteError> {
        self.write(Op::Min { key: key_of(&key)?, value }).await
    }

    /// The smallest value that this node knows; `None` if there is none.
    ///
    /// # Errors
    /// Fails only if the node has stopped.
    pub async fn min(&self, key: impl AsRef<[u8]>) -> Result<Option<i64>, Stopped> {
        self.look_up(&key, Store::min).await
    }

    async fn write(&self, op: Op) -> Result<Receipt, WriteError> {
        self.begin_write(op).await?.await.unwrap_or(Err(WriteError::Stopped))
    }

    /// Passes a write to the node without waiting for its receipt.
    async fn begin_write(
        &self,
        op: Op,
    ) -> Result<oneshot::Receiver<Result<Receipt, WriteError>>, WriteError> {
        let (reply, answer) = oneshot::channel();
        let command = Command::Write { op, scope: self.scope, agent: self.agent.clone(), reply };
        self.inner.commands.send(command).await.map_err(|_| WriteError::Stopped)?;
        Ok(answer)
    }

    /// The value of `key` with its newest write, of the first of these types of which there is one;
    /// `None` if there is none.
    ///
    /// # Errors
    /// Fails only if the node has stopped.
    pub async fn read(
        &self,
        key: impl AsRef<[u8]>,
        kinds: &[ValueKind],
    ) -> Result<Option<Change>, Stopped> {
        let kinds = kinds.to_vec();
        let first = move |store: &Store, key: &Key, now| {
            kinds.into_iter().find_map(|kind| held(store, key.clone(), kind, now))
        };
        self.look_up(&key, first).await
    }

    /// All keys that begin with `prefix` (empty: all keys) with their values, sorted. This reads
    /// every record; to follow changes, use [`Mesh::watch_with_existing`].
    ///
    /// # Errors
    /// Fails only if the node has stopped.
    pub async fn list(&self, prefix: impl AsRef<[u8]>) -> Result<Vec<Change>, Stopped> {
        let prefix = prefix.as_ref().to_vec();
        let scope = self.scope;
        self.with_node(move |task| {
            let store = task.node.store(scope);
            let now = task.node.mesh_time(task.now);
            let all = store.keys(&prefix).into_iter();
            all.filter_map(|(key, kind)| held(store, key, kind, now)).collect()
        })
        .await
    }

    /// Reads a value. A key of an invalid length has none.
    async fn look_up<R: Default + Send + 'static>(
        &self,
        key: &impl AsRef<[u8]>,
        view: impl FnOnce(&Store, &Key, WallMs) -> R + Send + 'static,
    ) -> Result<R, Stopped> {
        let Ok(key) = key_of(key) else { return Ok(R::default()) };
        let scope = self.scope;
        self.with_node(move |task| {
            view(task.node.store(scope), &key, task.node.mesh_time(task.now))
        })
        .await
    }
}

/// The key, if it has a value.
fn held(store: &Store, key: Key, kind: ValueKind, now: WallMs) -> Option<Change> {
    Some(Change::read(store, key, kind, now)).filter(|change| change.value.is_some())
}

pub(crate) fn key_of(key: &impl AsRef<[u8]>) -> Result<Key, WriteError> {
    key.as_ref().try_into()
}

/// The order in which a key is searched for the value that it shows.
const SHOWN_FIRST: [ValueKind; 6] = [
    ValueKind::Lww,
    ValueKind::Counter,
    ValueKind::Set,
    ValueKind::Multi,
    ValueKind::Max,
    ValueKind::Min,
];
/// How many members of a set are removed at a time. They share a signature and a commit.
const REMOVED_TOGETHER: usize = 256;

/// A write for [`Mesh::update`].
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum Update {
    /// Sets the value, as [`Mesh::set`] and [`Mesh::set_with_ttl`] do.
    Set {
        /// The value.
        value: Bytes,
        /// The time after which it expires.
        ttl: Option<Duration>,
    },
    /// Writes a multi-value register, as [`Mesh::put`] does.
    Put(Bytes),
    /// Adds to a counter.
    Increment(i64),
    /// Adds a member to a set.
    Add(Bytes),
    /// Removes a member from a set.
    Remove(Bytes),
    /// Offers a number to a maximum.
    Max(i64),
    /// Offers a number to a minimum.
    Min(i64),
}

impl Update {
    fn into_op(self, key: Key) -> (ValueKind, Op) {
        match self {
            Update::Set { value, ttl } => (ValueKind::Lww, Op::Set { key, value, ttl }),
            Update::Put(value) => (ValueKind::Multi, Op::Put { key, value }),
            Update::Increment(by) => (ValueKind::Counter, Op::Incr { key, by }),
            Update::Add(member) => (ValueKind::Set, Op::Add { key, member }),
            Update::Remove(member) => (ValueKind::Set, Op::Remove { key, member }),
            Update::Max(value) => (ValueKind::Max, Op::Max { key, value }),
            Update::Min(value) => (ValueKind::Min, Op::Min { key, value }),
        }
    }
}

/// Why [`Mesh::update`] or [`Mesh::clear`] failed.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum UpdateError {
    /// The key shows a value of another type. Nothing was written.
    #[error("{:?} is {}", .key.to_string(), type_in_words(*.shown))]
    OtherType {
        /// The key.
        key: Key,
        /// The type that it shows.
        shown: ValueKind,
    },
    /// The set does not have the member that was to be removed. Nothing was written.
    #[error("{:?} has no such member", .0.to_string())]
    NoMember(Key),
    /// The key has no value that can be deleted. Nothing was written.
    #[error("{:?} has no value to delete", .0.to_string())]
    NoValue(Key),
    /// The node refused the write, or could not store it.
    #[error(transparent)]
    Write(#[from] WriteError),
}

fn type_in_words(kind: ValueKind) -> &'static str {
    match kind {
        ValueKind::Lww => "a single value",
        ValueKind::Counter => "a counter",
        ValueKind::Set => "a set",
        ValueKind::Multi => "a value of the type multi",
        ValueKind::Max => "a maximum",
        ValueKind::Min => "a minimum",
    }
}

/// # One type for a key
///
/// HTTP, the command line and MCP show one value for a key. These methods are their rules.
impl Mesh {
    /// Returns the value that `key` shows. If nodes gave it several types at the same time, that is
    /// the first of: single value, counter, set, multi-value register, maximum, minimum.
    ///
    /// # Errors
    /// Fails only if the node has stopped.
    pub async fn shown(&self, key: impl AsRef<[u8]>) -> Result<Option<Change>, Stopped> {
        self.read(key, &SHOWN_FIRST).await
    }

    /// Writes to `key`, unless it [shows](Mesh::shown) another type. One of the two values would
    /// hide the other.
    ///
    /// # Errors
    /// Each [`UpdateError`] says whether something was written.
    pub async fn update(
        &self,
        key: impl AsRef<[u8]>,
        update: Update,
    ) -> Result<Receipt, UpdateError> {
        let key = key_of(&key)?;
        let (kind, op) = update.into_op(key.clone());
        let other = self.look_up(&key, move |store, key, now| other_type(store, key, kind, now));
        if let Some(shown) = other.await.map_err(|_| WriteError::Stopped)? {
            return Err(UpdateError::OtherType { key, shown });
        }
        let is_removal = matches!(op, Op::Remove { .. });
        let receipt = self.write(op).await?;
        if is_removal && receipt.seq.is_none() {
            return Err(UpdateError::NoMember(key));
        }
        Ok(receipt)
    }

    /// Deletes the value of `key`, and every member of its set that this node knows. It returns the
    /// receipt of the last write.
    ///
    /// # Errors
    /// After [`UpdateError::Write`], or if the future is dropped, some members may be left.
    pub async fn clear(&self, key: impl AsRef<[u8]>) -> Result<Receipt, UpdateError> {
        let key = key_of(&key)?;
        let mut last = self.delete(&key).await?;
        let members = self.members(&key).await.map_err(|_| WriteError::Stopped)?;
        for batch in members.chunks(REMOVED_TOGETHER) {
            let mut begun = Vec::with_capacity(batch.len());
            for member in batch.iter().cloned() {
                begun.push(self.begin_write(Op::Remove { key: key.clone(), member }).await?);
            }
            for answer in begun {
                let receipt = answer.await.unwrap_or(Err(WriteError::Stopped))?;
                // Somebody else may have removed this member in the meantime.
                if receipt.seq.is_some() {
                    last = receipt;
                }
            }
        }
        if last.seq.is_none() {
            return Err(UpdateError::NoValue(key));
        }
        Ok(last)
    }
}

/// Returns the type that `key` shows, if that is not `wanted`.
fn other_type(store: &Store, key: &Key, wanted: ValueKind, now: WallMs) -> Option<ValueKind> {
    let has = |kind: &ValueKind| store.read(*kind, key, now).is_some();
    // The wanted type is read last and only if it matters, because it may be a large set.
    let other = SHOWN_FIRST.into_iter().filter(|kind| *kind != wanted).find(has)?;
    let place = |kind| SHOWN_FIRST.iter().position(|one| *one == kind);
    (place(other) < place(wanted) || !has(&wanted)).then_some(other)
}
