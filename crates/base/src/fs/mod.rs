//! Helpers for the files of a data folder: atomic writes, format versions, checksums, and the
//! advice for a damaged file.

pub mod advice;
pub mod aside;
pub mod key_file;
pub mod new_file;
pub mod sealed;
pub mod space;
pub mod text_file;

use std::io;
use std::path::{Path, PathBuf};

/// Why a data folder could not be used. Nothing in it was changed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum StoreError {
    /// The folder or file could not be created or opened.
    #[error(
        "cannot open {path}: {reason}; check that the folder exists, is writable and has space"
    )]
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

/// Runs blocking work, such as disk I/O, on tokio's blocking thread pool.
pub async fn blocking<T: Send + 'static>(function: impl FnOnce() -> T + Send + 'static) -> T {
    let function: Box<dyn FnOnce() -> T + Send> = Box::new(function);
    match tokio::task::spawn_blocking(function).await {
        Ok(result) => result,
        // The runtime shuts down, and is about to drop the caller as well.
        Err(ended) if ended.is_cancelled() => std::future::pending().await,
        Err(ended) => std::panic::resume_unwind(ended.into_panic()),
    }
}

/// How many files this process may have open; `None` if there is no limit, or it is not known.
#[must_use]
pub fn open_file_limit() -> Option<u64> {
    #[cfg(unix)]
    return rustix::process::getrlimit(rustix::process::Resource::Nofile).current;
    #[cfg(not(unix))]
    None
}
