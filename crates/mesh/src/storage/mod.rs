//! The disk of a node, which holds everything that the node holds. A node without a data folder
//! stores nothing.
//!
//! ```text
//!   own records, denials, incarnation: every write is acknowledged
//!   node task ──Persist──> DiskThread: one transaction, one fsync ──> state.redb
//!                             │ after a failure: reported in `Health`, tried again
//!                             └─ backup: a copy of the file, marked as outdated
//!
//!   records of others: peers hold them as well, nobody waits
//!   node task ──keep──> OthersThread ──> others.log
//!                             └─ at the stop: messages on topics ──> topics.log
//! ```

pub mod backup;
pub(crate) mod database;
mod disk_thread;
mod file;
pub(crate) mod legacy;
mod others;
mod others_thread;
mod overlay;
pub(crate) mod packed;
pub(crate) mod repeats;
pub(crate) mod restored;
pub(crate) mod shelf;
mod topics;
pub(crate) mod with_files;

use std::path::{Path, PathBuf};

use knhk_mesh_core::error::StoreFault;
use knhk_mesh_core::identity::{MeshId, NodeId};
use knhk_mesh_core::messages::Persist;
use knhk_mesh_core::messages::sink::PersistId;
use knhk_mesh_core::node::Restored;
use tokio::sync::oneshot;

use disk_thread::DiskThread;
use repeats::Remembered;

pub use crate::files::StoreError;
#[doc(hidden)]
pub use crate::files::text_file;
#[doc(hidden)]
pub use database::CHECK_THREAD;
pub use file::inspect;
pub(crate) use file::{Age, age_of_state, create_folder, damaged, is_copy};
pub(crate) use others::{Messages, inspect as inspect_others};
pub use others_thread::OthersFile;
pub(crate) use others_thread::{OthersThread, Request};

impl StoreError {
    /// The file in `folder` is intact, but the signatures of its records are not valid.
    pub(crate) fn not_as_signed(folder: &Path) -> Self {
        file::damaged(&folder.join(file::FILE_NAME), &"some records are not validly signed")
    }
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

/// The result for all batches since the last answer, up to this one.
pub(crate) type Answer = (PersistId, Result<(), StoreFault>);

pub(crate) enum Store {
    Memory,
    Disk(DiskThread),
}

impl Store {
    /// Opens or creates the store in `folder`. Blocks on the disk.
    pub(crate) fn open(
        folder: &Path,
        node: NodeId,
        mesh: MeshId,
    ) -> Result<(Store, Restored), StoreError> {
        let folder = folder.to_owned();
        let path = folder.join(file::FILE_NAME);
        Self::open_with(path, node, mesh, move || file::open_in(&folder, node, mesh))
    }

    /// Opens the store in the database that `open` returns. `open` is called again after a failure.
    fn open_with(
        path: PathBuf,
        node: NodeId,
        mesh: MeshId,
        open: impl Fn() -> Result<redb::Database, StoreError> + Send + Sync + 'static,
    ) -> Result<(Store, Restored), StoreError> {
        let open =
            move || file::catch_panic(&path, || file::StateFile::check(open()?, &path, node, mesh));
        let state = open()?;
        let found = file::catch_panic(state.path(), || state.read())?;
        let remembered = state.remembered()?;
        let mut disk = DiskThread::start(state, open)?;
        disk.remembered = remembered;
        Ok((Store::Disk(disk), found))
    }

    /// Returns the idempotency keys that the store had when it was opened.
    pub(crate) fn take_remembered(&mut self) -> Remembered {
        match self {
            Store::Memory => Remembered::default(),
            Store::Disk(disk) => std::mem::take(&mut disk.remembered),
        }
    }

    /// Stores a batch. Returns the answer if there is no disk; otherwise [`Store::answer`] does.
    pub(crate) fn persist(&self, batch: Persist) -> Option<Answer> {
        match self {
            Store::Memory => Some((batch.id, Ok(()))),
            Store::Disk(disk) => {
                disk.persist(batch);
                None
            }
        }
    }

    /// Begins to commit, and waits for the next answer. Returns `None` if there is no disk, or if
    /// the store is closed.
    pub(crate) async fn answer(&mut self) -> Option<Answer> {
        match self {
            Store::Memory => None,
            Store::Disk(disk) => disk.answers().recv().await,
        }
    }

    pub(crate) fn health(&self) -> Health {
        match self {
            Store::Memory => Health::Memory,
            Store::Disk(disk) => disk.failure().map_or(Health::Good, Health::Failed),
        }
    }

    /// Copies the store into a new file.
    pub(crate) fn back_up(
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

    /// Commits what waits and closes the file. The file is closed when [`Store::answer`] returns
    /// `None`.
    pub(crate) fn close(&self) {
        if let Store::Disk(disk) = self {
            disk.close();
        }
    }
}

#[cfg(test)]
mod fault_tests;
#[cfg(test)]
mod tests;
