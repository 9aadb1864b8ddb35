//! Backups of a store, and how to restore them. A backup holds everything but the key, and a mark
//! that it is outdated. A node that starts with a marked store gets its newest records back from
//! its peers before it writes, like a node that lost its data folder. So an old backup can neither
//! fork the node's chain nor reset a counter.
//!
//! ```text
//!   running node ──back_up──> FILE (marked) ──restore──> DIR/state.redb (marked) ──start──> peers
//! ```
//!
//! ```
//! # async fn copy(mesh: knhk_mesh::Mesh) -> Result<(), knhk_mesh::storage::backup::BackupError> {
//! let copy = mesh.back_up("/backup/monday").await?;
//! println!("{} records are safe", copy.records);
//! # Ok(())
//! # }
//! ```

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};

use knhk_mesh_core::identity::{Incarnation, MeshId, NodeId};

use super::StoreError;
use super::file::{self, FILE_NAME, StateFile};
use crate::legacy;
use crate::new_file::NewFile;

/// What a backup holds.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Summary {
    /// Own records.
    pub records: u64,
    /// The highest incarnation.
    pub incarnation: Incarnation,
}

/// Why there is no backup. No file was left behind.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum BackupError {
    /// The node has no data folder.
    #[error("the node has no data folder: there is nothing to back up")]
    NoStore,
    /// The node's store has failed.
    #[error("the store of the node has failed: its status shows why")]
    Failed,
    /// Too many backups are being written.
    #[error("other backups are being written: try again")]
    Busy,
    /// The node stopped.
    #[error("the node stopped")]
    Stopped,
    /// The file exists. It is not overwritten.
    #[error("{path} exists and is not overwritten")]
    Exists {
        /// The file.
        path: PathBuf,
    },
    /// The backup could not be written.
    #[error("cannot write {path}: {reason}")]
    Io {
        /// The file.
        path: PathBuf,
        /// The system's error.
        reason: String,
    },
}

/// Why nothing was restored. The data folder was not changed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum RestoreError {
    /// The backup is damaged, or belongs to another node or mesh.
    #[error(transparent)]
    Copy(StoreError),
    /// The data folder has a store, which is not overwritten.
    #[error("{path} exists and is not overwritten: move it away first")]
    Exists {
        /// The file.
        path: PathBuf,
    },
    /// The store could not be written.
    #[error("cannot write {path}: {reason}")]
    Io {
        /// The file.
        path: PathBuf,
        /// The system's error.
        reason: String,
    },
}

/// Whether a restored node asks its peers for newer records.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Trust {
    /// The node asks its peers before it writes.
    AskPeers,
    /// The backup holds the newest records. If that is wrong, later writes are lost.
    Newest,
}

/// Writes a backup of `store` to `to`.
pub(super) fn write(store: &StateFile, to: &Path) -> Result<Summary, BackupError> {
    let failed = |reason: String| BackupError::Io { path: to.into(), reason };
    let found = store.read().map_err(|error| failed(error.to_string()))?;
    let (copy, file) = NewFile::create(to).map_err(|error| failed(error.to_string()))?;
    let records = store.copy_to(file).map_err(|error| failed(error.to_string()))?;
    copy.finish().map_err(|error| match error.kind() {
        io::ErrorKind::AlreadyExists => BackupError::Exists { path: to.into() },
        _ => failed(error.to_string()),
    })?;
    Ok(Summary { records, incarnation: found.incarnation.unwrap_or_default() })
}

/// Restores the backup `from` in `folder`. It has to be one of this node and mesh. A backup of
/// release 5034089 is upgraded by the next start, which also checks its mesh.
///
/// # Errors
/// [`RestoreError`].
pub fn restore(
    from: &Path,
    folder: &Path,
    node: NodeId,
    mesh: MeshId,
    trust: Trust,
) -> Result<Summary, RestoreError> {
    restore_for(from, folder, node, (mesh, None), trust)
}

/// Restores a backup of `mesh`, whose id in release 5034089 was `former`, if that is known.
pub(crate) fn restore_for(
    from: &Path,
    folder: &Path,
    node: NodeId,
    (mesh, former): (MeshId, Option<MeshId>),
    trust: Trust,
) -> Result<Summary, RestoreError> {
    let to = folder.join(FILE_NAME);
    if to.symlink_metadata().is_ok() {
        return Err(RestoreError::Exists { path: to });
    }
    let failed = |reason: String| RestoreError::Io { path: to.clone(), reason };
    file::create_folder(folder).map_err(|error| failed(error.to_string()))?;
    if legacy::is_format_2(from) {
        return legacy::restore(from, &to, node, former, trust);
    }
    let (new, mut file) = NewFile::create(&to).map_err(|error| failed(error.to_string()))?;
    // The check writes to the file. The backup itself may be on a read-only medium.
    File::open(from)
        .and_then(|mut copy| io::copy(&mut copy, &mut file))
        .map_err(|reason| RestoreError::Copy(StoreError::Unusable { path: from.into(), reason }))?;
    drop(file);
    let read = file::catch_panic(from, || {
        let store = file::open_existing(new.temporary(), from)?;
        let store = StateFile::check(store, from, node, mesh)?;
        match store.read()? {
            found if found.incarnation.is_some() => Ok((store, found)),
            _ => Err(file::damaged(from, &"it was never used")),
        }
    });
    let (store, found) = read.map_err(RestoreError::Copy)?;
    store.set_outdated(trust == Trust::AskPeers).map_err(|error| failed(error.to_string()))?;
    drop(store);
    new.finish().map_err(|error| match error.kind() {
        io::ErrorKind::AlreadyExists => RestoreError::Exists { path: to.clone() },
        _ => failed(error.to_string()),
    })?;
    let records = found.records.len() as u64;
    Ok(Summary { records, incarnation: found.incarnation.unwrap_or_default() })
}
