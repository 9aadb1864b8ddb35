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
//! ```

pub(crate) mod advice;
pub mod backup;
pub(crate) mod database;
mod disk_thread;
mod file;
mod others;
mod others_thread;
mod parcel;
pub(crate) mod restored;
pub(crate) mod sealed;
#[doc(hidden)]
pub mod text_file;

use std::io;
use std::path::{Path, PathBuf};

use knhk_mesh_core::error::StoreFault;
use knhk_mesh_core::identity::{MeshId, NodeId};
use knhk_mesh_core::messages::Persist;
use knhk_mesh_core::messages::sink::PersistId;
use knhk_mesh_core::node::Restored;
use tokio::sync::oneshot;

pub use database::CHECK_THREAD;
use disk_thread::DiskThread;
pub use file::inspect;
pub(crate) use file::{Age, age_of_state, create_folder, damaged, is_copy};
pub(crate) use others::inspect as inspect_others;
pub use others_thread::OthersFile;
pub(crate) use others_thread::{OthersThread, Request};

/// Why a data folder could not be used. Nothing in it was changed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum StoreError {
    /// The folder or file could not be created or opened.
    #[error("cannot open {path}: {reason}; check that the folder exists, is writable and has room")]
    Unusable {
        /// The file or folder.
        path: PathBuf,
        /// The system's error.
        reason: io::Error,
    },
    /// Another node uses it, in this process or in another one.
    #[error("{path} is in use by another node; give each node its own data folder")]
    InUse {
        /// The file.
        path: PathBuf,
    },
    /// The file is damaged.
    #[error("{path} is damaged ({reason}); {}", advice::for_damage(path))]
    Damaged {
        /// The file.
        path: PathBuf,
        /// What is wrong with it.
        reason: String,
    },
    /// A newer release wrote the file, or a version before the first release.
    #[error("{}", other_version(path, *found, *known))]
    Version {
        /// The file.
        path: PathBuf,
        /// Its format.
        found: u64,
        /// The format of this version.
        known: u64,
    },
    /// The file belongs to another key or to another mesh.
    #[error("{path} belongs to another {what}; use the data folder of this node and mesh")]
    Foreign {
        /// The file.
        path: PathBuf,
        /// "node key" or "mesh".
        what: &'static str,
    },
}

fn other_version(path: &Path, found: u64, known: u64) -> String {
    if found > known {
        return format!("{}; {}", advice::newer(path, found, known), advice::FOR_NEWER);
    }
    format!(
        "{} has the older format {found}, and this version reads {known}: start it with the \
         version that wrote it; or move it away, and the node gets its records back from its peers",
        path.display()
    )
}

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
        let open = move || {
            file::catch_panic(&path, || {
                let state = file::StateFile::check(open()?, &path, node, mesh)?;
                let found = state.read()?;
                Ok((state, found))
            })
        };
        let (state, found) = open()?;
        let open = move || open().map(|(state, _)| state);
        Ok((Store::Disk(DiskThread::start(state, open)?), found))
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

    /// Waits for the next answer. Returns `None` if there is no disk, or if the store is closed.
    pub(crate) async fn answer(&mut self) -> Option<Answer> {
        match self {
            Store::Memory => None,
            Store::Disk(disk) => disk.answers.recv().await,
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
