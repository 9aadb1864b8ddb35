//! The sessions of `mcp` at a node. Each locks a file with the name of its agent, and notes there
//! who started it, so that a hook of the same client finds the agent.

use std::fs::{self, File, TryLockError};
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

#[derive(Serialize, Deserialize)]
pub(crate) struct Started {
    /// The process id of the client.
    pub(crate) client: u32,
    pub(crate) folder: PathBuf,
}

/// The folder with the files of the sessions at the node with this socket and number.
pub(crate) fn folder(socket: &Path, number: usize) -> PathBuf {
    socket.with_extension("agents").join(number.to_string())
}

/// Whether a session has this file.
pub(crate) fn runs(file: &Path) -> bool {
    File::open(file).is_ok_and(|it| matches!(it.try_lock_shared(), Err(TryLockError::WouldBlock)))
}

/// The agent of the session that `client` has started. Of several, it is the newest in `cwd`.
pub(crate) fn of_client(sessions: &Path, client: u32, cwd: &Path) -> Option<String> {
    let own = fs::read_dir(sessions).ok()?.flatten().filter_map(|file| {
        let started: Started = serde_json::from_slice(&fs::read(file.path()).ok()?).ok()?;
        (started.client == client && runs(&file.path())).then_some(())?;
        let at = file.metadata().ok()?.modified().ok()?;
        Some((cwd.starts_with(&started.folder), at, file.file_name().into_string().ok()?))
    });
    own.max().map(|(.., name)| name)
}
