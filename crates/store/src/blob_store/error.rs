//! Why a file was not stored or read.

use std::io;
use std::path::{Path, PathBuf};

use knhk_mesh_core::error::WriteError;

use crate::error::Stopped;
use crate::protocol::files::MAX_FILE_NAME;

/// Why a file was not stored, read or deleted. No part of a new file is left behind.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum FileError {
    /// The name is empty or too long.
    #[error("the name of a file must have 1 to {MAX_FILE_NAME} bytes, and this one has {0}")]
    NameLength(usize),
    /// This node knows no file of that name.
    #[error("this node knows no file {0:?}")]
    NotFound(String),
    /// The node has no data folder. It can list, read and delete files, but not put any.
    #[error("this node has no data folder, so it cannot store files")]
    NoFolder,
    /// The file does not fit into the quota.
    #[error(
        "the file needs {needed} bytes or more, and files use {used} of the {quota} bytes that \
         this node allows them"
    )]
    Quota {
        /// The bytes of the file, as far as they are known.
        needed: u64,
        /// The bytes of the other files.
        used: u64,
        /// The quota.
        quota: u64,
    },
    /// The node holds as many files as it can.
    #[error("this node holds {0} files, and has no capacity for more")]
    TooMany(usize),
    /// The file would fill the disk of the node.
    #[error("the disk of {0} is too full for the file")]
    DiskFull(PathBuf),
    /// The disk of the node failed.
    #[error("cannot use {path}: {reason}")]
    Disk {
        /// The folder.
        path: PathBuf,
        /// The system's error.
        reason: io::Error,
    },
    /// No holder sent the right bytes. The text says what each one did.
    #[error("no node sends the file: {0}")]
    Unavailable(String),
    /// The reader or the writer of the caller failed.
    #[error(transparent)]
    Io(io::Error),
    /// The name could not be written.
    #[error(transparent)]
    Write(#[from] WriteError),
    /// The node stopped.
    #[error(transparent)]
    Stopped(#[from] Stopped),
    /// The file of a task does not have the hash that is in its name, or that was signed.
    #[error("the file {0:?} has been replaced since its task got it")]
    Replaced(String),
    /// The node is ephemeral, and no permanent member has taken a copy. The text says why. Unless
    /// an older file has got the name back, the node keeps trying while it runs.
    #[error("the only copy of the file is at this node, which is ephemeral: {0}")]
    NoPermanentCopy(String),
}

impl FileError {
    pub(super) fn of_disk(folder: &Path, reason: io::Error) -> Self {
        match reason.kind() {
            io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => {
                FileError::DiskFull(folder.into())
            }
            _ => FileError::Disk { path: folder.into(), reason },
        }
    }
}
