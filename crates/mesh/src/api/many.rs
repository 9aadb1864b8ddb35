//! Many writes or messages in one call. They share signatures and commits.

use std::time::Duration;

use bytes::Bytes;
use knhk_mesh_core::crdt::op::MAX_VALUE;
use knhk_mesh_core::crdt::{Key, Op, ValueKind};
use knhk_mesh_core::error::WriteError;
use knhk_mesh_core::messages::Receipt;
use tokio::sync::oneshot;

use super::Mesh;
use super::update::{UpdateError, other_type};
use super::values::key_of;
use crate::node_task::Command;

/// The most entries that [`Mesh::set_many`] and [`Mesh::publish_many`] take.
pub const MAX_BATCH: usize = 256;

type Reply = oneshot::Sender<Result<Receipt, WriteError>>;

/// Why a call with many entries failed.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum BatchError {
    /// There are more than [`MAX_BATCH`] entries. Nothing was written.
    #[error("a call takes at most {MAX_BATCH} entries, and this one has {0}")]
    TooMany(usize),
    /// An entry was refused.
    #[error("entry {index}: {error}")]
    Entry {
        /// The position of the first one that was, from 0.
        index: usize,
        /// The reason.
        error: UpdateError,
        /// The positions of the entries that were written all the same.
        written: Vec<usize>,
    },
}

fn refused(index: usize, error: impl Into<UpdateError>) -> BatchError {
    BatchError::Entry { index, error: error.into(), written: Vec::new() }
}

/// # Many at once
///
/// The entries of one call are written in their order. If one is too long or has a wrong key, or
/// if the node is busy, none is written. But the call is no transaction: the room of the node may
/// run out in the middle, and other nodes may see some entries before the rest.
impl Mesh {
    /// Sets each key to its value, as [`Mesh::update`] does, and returns when all are on disk.
    ///
    /// # Errors
    /// The [`BatchError`] says which entries were written.
    pub async fn set_many(
        &self,
        entries: impl IntoIterator<Item = (impl AsRef<[u8]>, impl AsRef<[u8]>)>,
        ttl: Option<Duration>,
    ) -> Result<Vec<Receipt>, BatchError> {
        let entries = checked(entries)?;
        let keys = Vec::from_iter(entries.iter().map(|(key, _)| key.clone()));
        let scope = self.scope;
        let conflict = self.with_node(move |task| {
            let store = task.node.store(scope);
            let now = task.node.mesh_time(task.now);
            keys.into_iter().enumerate().find_map(|(index, key)| {
                let shown = other_type(store, &key, ValueKind::Lww, now)?;
                Some(refused(index, UpdateError::OtherType { key, shown }))
            })
        });
        if let Some(conflict) = conflict.await.map_err(|_| refused(0, WriteError::Stopped))? {
            return Err(conflict);
        }
        self.write_many(entries, |key, value, reply| Command::Write {
            op: Op::Set { key, value, ttl },
            scope,
            agent: self.agent.clone(),
            reply,
        })
        .await
    }

    /// Publishes each message on its topic, as [`Mesh::publish`] does.
    ///
    /// # Errors
    /// The [`BatchError`] says which messages were published.
    pub async fn publish_many(
        &self,
        messages: impl IntoIterator<Item = (impl AsRef<[u8]>, impl AsRef<[u8]>)>,
    ) -> Result<Vec<Receipt>, BatchError> {
        self.write_many(checked(messages)?, |topic, payload, reply| Command::Publish {
            topic,
            payload,
            scope: self.scope,
            agent: self.agent.clone(),
            reply,
        })
        .await
    }

    async fn write_many(
        &self,
        entries: Vec<(Key, Bytes)>,
        command: impl Fn(Key, Bytes, Reply) -> Command,
    ) -> Result<Vec<Receipt>, BatchError> {
        let (commands, answers): (Vec<_>, Vec<_>) = entries
            .into_iter()
            .map(|(key, bytes)| {
                let (reply, answer) = oneshot::channel();
                (command(key, bytes, reply), answer)
            })
            .unzip();
        // If the node has stopped, each answer says so.
        let _ = self.inner.commands.send(Command::Many(commands)).await;
        let mut results = Vec::with_capacity(answers.len());
        for answer in answers {
            results.push(answer.await.unwrap_or(Err(WriteError::Stopped)));
        }
        let written = Vec::from_iter((0..results.len()).filter(|index| results[*index].is_ok()));
        let failed = |index, error: WriteError| BatchError::Entry {
            index,
            error: error.into(),
            written: written.clone(),
        };
        let numbered = results.into_iter().enumerate();
        numbered.map(|(index, result)| result.map_err(|error| failed(index, error))).collect()
    }
}

/// Copies the entries, and refuses those that no node would take.
fn checked(
    entries: impl IntoIterator<Item = (impl AsRef<[u8]>, impl AsRef<[u8]>)>,
) -> Result<Vec<(Key, Bytes)>, BatchError> {
    let entries = Vec::from_iter(entries);
    if entries.len() > MAX_BATCH {
        return Err(BatchError::TooMany(entries.len()));
    }
    let mut copies = Vec::with_capacity(entries.len());
    for (index, (key, bytes)) in entries.iter().enumerate() {
        let bytes = bytes.as_ref();
        if bytes.len() > MAX_VALUE {
            return Err(refused(index, WriteError::TooLarge { len: bytes.len(), max: MAX_VALUE }));
        }
        let key = key_of(key).map_err(|error| refused(index, error))?;
        copies.push((key, Bytes::copy_from_slice(bytes)));
    }
    Ok(copies)
}
