//! The storage of a node: its own records, those of other nodes, blobs and backups. A node without
//! a data folder stores nothing.
//!
//! ```text
//!   own records, denials, incarnation: every write is acknowledged
//!   node task ──Persist──> DiskThread: one append, one fsync ──> state.wal ──> state.redb
//!                             │ after a failure: reported in `Health`, tried again
//!                             └─ backup: a copy of the file, marked as outdated
//!
//!   records of others: written in the background, since peers hold them too
//!   node task ──keep──> OthersThread ──> others.log
//!                             └─ at the stop: messages on topics ──> topics.log
//! ```
//!
//! **This crate is internal**, and any release may change its interface. Depend on `knhk-mesh`,
//! which re-exports what programs need.
#![forbid(unsafe_code)]

pub mod backup;
pub mod blob_store;
pub mod database;
mod disk_thread;
mod file;
pub mod fuzzing;
pub mod legacy;
mod logged;
mod others;
mod others_thread;
mod overlay;
pub mod packed;
pub mod repeats;
pub mod restored;
pub mod restored_contents;
pub mod rows;
mod topics;
pub mod wal;
pub mod with_files;

use std::path::{Path, PathBuf};

use knhk_mesh_base::background::Background;
use knhk_mesh_base::{dropped, error, fs, protocol};
use knhk_mesh_core::error::StoreFault;
use knhk_mesh_core::identity::{MeshId, NodeId};
use knhk_mesh_core::messages::Persist;
use knhk_mesh_core::messages::sink::PersistId;
use knhk_mesh_core::node::Restored;
use tokio::sync::oneshot;

use disk_thread::DiskThread;
use logged::LoggedState;
use repeats::Remembered;
use wal::WalFile;

pub use crate::fs::StoreError;
pub use database::CHECK_THREAD;
pub use file::{Age, age_of_state, create_folder, damaged, inspect, is_copy};
pub use others::{
    Messages, extract as extract_others, inspect as inspect_others, prepend as prepend_others,
};
pub use others_thread::{OthersFile, OthersThread, Request};

/// The error for a state file in `folder` that is intact, but has invalid signatures.
pub fn not_as_signed(folder: &Path) -> StoreError {
    file::damaged(&folder.join(file::FILE_NAME), &"some records are not validly signed")
}

/// The state of a node's store.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Health {
    /// The node has no data folder.
    Memory,
    /// Everything that was acknowledged is on disk.
    Good,
    /// The disk failed. The node refuses writes, and goes on with reads and the records of others.
    /// The store is opened again from time to time until it works.
    Failed(StoreFault),
}

/// The result of a commit. It covers all batches since the previous answer, up to this id.
pub type Answer = (PersistId, Result<(), StoreFault>);

/// The store of a node's own records.
pub enum Store {
    /// No data folder: batches are acknowledged at once and discarded.
    Memory,
    /// `state.redb` and its log, behind their writer thread.
    Disk(DiskThread),
}

impl Store {
    /// Opens or creates the store in `folder`. Blocks on the disk.
    pub fn open(
        folder: &Path,
        node: NodeId,
        mesh: MeshId,
    ) -> Result<(Store, Restored), StoreError> {
        let folder = folder.to_owned();
        let path = folder.join(file::FILE_NAME);
        Self::open_with(path, logged::log_in(&folder), node, mesh, move || {
            file::open_in(&folder, node, mesh)
        })
    }

    /// Opens the store in the database that `open` returns, with its write-ahead log. `open` is
    /// called again after a failure.
    pub fn open_with(
        path: PathBuf,
        log: WalFile,
        node: NodeId,
        mesh: MeshId,
        open: impl Fn() -> Result<redb::Database, StoreError> + Send + Sync + 'static,
    ) -> Result<(Store, Restored), StoreError> {
        let open = move || {
            file::catch_panic(&path, || {
                LoggedState::open(file::StateFile::check(open()?, &path, node, mesh)?, log.clone())
            })
        };
        let state = open()?;
        let database = state.database();
        let found = file::catch_panic(database.path(), || database.read())?;
        let remembered = database.remembered()?;
        let mut disk = DiskThread::start(state, open)?;
        disk.remembered = remembered;
        Ok((Store::Disk(disk), found))
    }

    /// Returns the idempotency keys that the store had when it was opened.
    pub fn take_remembered(&mut self) -> Remembered {
        match self {
            Store::Memory => Remembered::default(),
            Store::Disk(disk) => std::mem::take(&mut disk.remembered),
        }
    }

    /// Queues a batch. Without a disk the answer is returned here; otherwise by [`Store::answer`].
    pub fn persist(&self, batch: Persist) -> Option<Answer> {
        self.queue(batch, true)
    }

    /// Like [`Store::persist`], but the batch gets no sync of its own. Until the next sync it
    /// survives the end of the process, and may not survive a power loss.
    pub fn persist_unsynced(&self, batch: Persist) -> Option<Answer> {
        self.queue(batch, false)
    }

    fn queue(&self, batch: Persist, needs_sync: bool) -> Option<Answer> {
        match self {
            Store::Memory => Some((batch.id, Ok(()))),
            Store::Disk(disk) => {
                disk.persist(batch, needs_sync);
                None
            }
        }
    }

    /// Starts the commit of the queued batches, and waits for the next answer. Returns `None` if
    /// there is no disk, or if the store is closed.
    pub async fn answer(&mut self) -> Option<Answer> {
        match self {
            Store::Memory => None,
            Store::Disk(disk) => disk.answers().recv().await,
        }
    }

    /// Has the panic of the disk's thread, if there was one.
    pub fn background(&self) -> Option<&Background> {
        match self {
            Store::Memory => None,
            Store::Disk(disk) => Some(&disk.background),
        }
    }

    /// Whether the disk works.
    pub fn health(&self) -> Health {
        match self {
            Store::Memory => Health::Memory,
            Store::Disk(disk) => disk.failure().map_or(Health::Good, Health::Failed),
        }
    }

    /// Copies the store into a new file.
    pub fn back_up(
        &self,
        to: PathBuf,
    ) -> oneshot::Receiver<Result<backup::Summary, backup::BackupError>> {
        let (reply, answer) = oneshot::channel();
        match self {
            Store::Memory => drop(reply.send(Err(backup::BackupError::NoStore))),
            Store::Disk(disk) => disk.back_up(to, reply),
        }
        answer
    }

    /// Like [`Store::close`], but drops the queued batches and leaves the write-ahead log, as a
    /// killed process does.
    pub fn abandon(&self) {
        if let Store::Disk(disk) = self {
            disk.abandon();
        }
    }

    /// Commits the queued batches and closes the file. It is closed when [`Store::answer`] returns
    /// `None`.
    pub fn close(&self) {
        if let Store::Disk(disk) = self {
            disk.close();
        }
    }
}

#[cfg(test)]
mod fault_tests;
#[cfg(test)]
mod tests;
