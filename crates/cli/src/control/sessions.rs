//! The registry of a node's MCP sessions. Each session locks a file named after its agent, and
//! writes its client's process id into it, so that a hook of the same client finds the agent.

use std::fs::{self, File, TryLockError};
use std::path::{Path, PathBuf};

use knhk_mesh::storage::text_file;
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

/// Whether a running session has locked `file`.
pub(crate) fn is_locked(file: &Path) -> bool {
    File::open(file)
        .is_ok_and(|file| matches!(file.try_lock_shared(), Err(TryLockError::WouldBlock)))
}

/// The agent of the session that `client` has started. Of several, it is the newest in `cwd`.
pub(crate) fn of_client(sessions: &Path, client: u32, cwd: &Path) -> Option<String> {
    let own = fs::read_dir(sessions).ok()?.flatten().filter_map(|file| {
        let started: Started = serde_json::from_str(&text_file::read(file.path()).ok()?).ok()?;
        if started.client != client || !is_locked(&file.path()) {
            return None;
        }
        let at = file.metadata().ok()?.modified().ok()?;
        Some((cwd.starts_with(&started.folder), at, file.file_name().into_string().ok()?))
    });
    own.max().map(|(.., name)| name)
}

/// Removes the files of the sessions that ran in `folder` and have ended, and returns their agents.
pub(crate) fn take_ended_in(sessions: &Path, folder: &Path) -> Vec<String> {
    let ended = fs::read_dir(sessions).into_iter().flatten().flatten().filter_map(|file| {
        let started: Started = serde_json::from_str(&text_file::read(file.path()).ok()?).ok()?;
        if !started.folder.starts_with(folder) || is_locked(&file.path()) {
            return None;
        }
        fs::remove_file(file.path()).ok()?;
        file.file_name().into_string().ok()
    });
    ended.collect()
}
