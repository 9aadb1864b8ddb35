//! Reads the files of Raft in a data folder in which no voter runs. All of it blocks on the disk.

use std::path::{Path, PathBuf};

use knhk_mesh_core::identity::Scope;
use knhk_mesh_leaders::folder::LogFolder;
use knhk_mesh_leaders::raft::log::Log;
use knhk_mesh_leaders::raft::log_copy::LogCopy;
use knhk_mesh_leaders::restored::Note;

use crate::fs::StoreError;

/// A file in `folder` with tasks or claims that this build cannot keep. With Raft, there is none.
pub(crate) const fn unusable_file(_folder: &Path) -> Option<PathBuf> {
    None
}

/// Checks the log of `scope`, if there is one.
pub(crate) fn check_log(folder: &Path, scope: Scope) -> Result<(), StoreError> {
    Log::read_only(&LogFolder::new(folder), scope).map(drop)
}

/// Checks the claims and tasks that a restore has left, if there are any.
pub(crate) fn check_note(folder: &Path) -> Result<(), StoreError> {
    Note::read(folder)?;
    knhk_mesh_store::restored_contents::RestoredContents::open(folder).map(drop)
}

/// Whether the log of `scope` in `folder` may have tasks or claims of `region`.
pub(crate) fn has_work(folder: &Path, scope: Scope, region: &str) -> bool {
    let Ok(log) = Log::read_only(&LogFolder::new(folder), scope) else { return true };
    let copy = log.as_ref().and_then(LogCopy::of);
    copy.is_some_and(|copy| copy.table.decides(region) && copy.table.regions().contains(region))
}
