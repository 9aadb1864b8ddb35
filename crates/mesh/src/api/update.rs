//! The rules by which a key shows one value, and writes that keep it so.

use std::time::Duration;

use bytes::Bytes;
use knhk_mesh_core::crdt::{Key, Op, Store, ValueKind};
use knhk_mesh_core::error::WriteError;
use knhk_mesh_core::messages::Receipt;
use knhk_mesh_core::time::WallMs;

use super::Mesh;
use super::values::key_of;
use crate::error::Stopped;
use crate::node_task::watch::Change;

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
pub(super) fn other_type(
    store: &Store,
    key: &Key,
    wanted: ValueKind,
    now: WallMs,
) -> Option<ValueKind> {
    let has = |kind: &ValueKind| store.read(*kind, key, now).is_some();
    // The wanted type is read last and only if it matters, because it may be a large set.
    let other = SHOWN_FIRST.into_iter().filter(|kind| *kind != wanted).find(has)?;
    let place = |kind| SHOWN_FIRST.iter().position(|one| *one == kind);
    (place(other) < place(wanted) || !has(&wanted)).then_some(other)
}
