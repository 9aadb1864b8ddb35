//! Many writes or messages in one call. They share signatures and commits.

use std::time::Duration;

use bytes::Bytes;
use knhk_mesh_core::crdt::op::MAX_VALUE;
use knhk_mesh_core::crdt::{Key, Op, ValueKind};
use knhk_mesh_core::error::WriteError;
use knhk_mesh_core::messages::Receipt;

use super::Mesh;
use super::once::{Request, of_entry, together};
use super::update::{UpdateError, other_type};
use super::values::key_of;
use crate::node_task::Write;
use crate::node_task::dedup::IdempotencyKey;

/// The most entries that [`Mesh::set_many`] and [`Mesh::publish_many`] take.
pub const MAX_BATCH: usize = 256;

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
        let tickets = self.tickets(&entries, |request| request.part("set_many").ttl(ttl));
        let writes = together(tickets.zip(entries), |(key, value), reply| {
            self.edit(Op::Set { key, value, ttl }, reply)
        });
        let results = self.submit_checked(writes, move |node, now| {
            keys.into_iter().enumerate().find_map(|(index, key)| {
                let shown = other_type(node.store(scope), &key, ValueKind::Lww, now)?;
                Some(refused(index, UpdateError::OtherType { key, shown }))
            })
        });
        all_or_first_error(results.await?)
    }

    /// Publishes each message on its topic, as [`Mesh::publish`] does.
    ///
    /// # Errors
    /// The [`BatchError`] says which messages were published.
    pub async fn publish_many(
        &self,
        messages: impl IntoIterator<Item = (impl AsRef<[u8]>, impl AsRef<[u8]>)>,
    ) -> Result<Vec<Receipt>, BatchError> {
        let messages = checked(messages)?;
        let tickets = self.tickets(&messages, |request| request.part("publish_many"));
        let writes = together(tickets.zip(messages), |(topic, payload), reply| Write::Publish {
            topic,
            payload,
            scope: self.scope,
            agent: self.agent.clone(),
            reply,
        });
        all_or_first_error(self.submit_all(writes).await)
    }

    /// Returns a ticket for each entry, so that a repetition writes only those that are missing.
    fn tickets<D: FnOnce(&mut Request) -> &mut Request>(
        &self,
        entries: &[(Key, Bytes)],
        describe: D,
    ) -> impl Iterator<Item = Option<IdempotencyKey>> + use<D> {
        let ticket = self.ticket(|request| {
            let all = entries.iter();
            all.fold(describe(request), |it, (key, bytes)| it.part(key.as_bytes()).part(bytes))
        });
        (0..).map(move |index| ticket.map(|ticket| of_entry(ticket, index)))
    }
}

fn all_or_first_error(
    results: Vec<Result<Receipt, WriteError>>,
) -> Result<Vec<Receipt>, BatchError> {
    let written = Vec::from_iter((0..results.len()).filter(|index| results[*index].is_ok()));
    let failed = |index, error: WriteError| BatchError::Entry {
        index,
        error: error.into(),
        written: written.clone(),
    };
    let numbered = results.into_iter().enumerate();
    numbered.map(|(index, result)| result.map_err(|error| failed(index, error))).collect()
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
