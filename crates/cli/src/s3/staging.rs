//! The temporary, unencrypted copy of a backup during a transfer. It may contain the keys,
//! so it is kept in the data folder and only its owner can read it.

use std::fs::{self, DirBuilder, File, OpenOptions};
use std::io;
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

const PREFIX: &str = "backup-in-transit-";
/// A copy of another process that has not changed for this long was left by one that was killed.
const STALE: Duration = Duration::from_secs(3_600);

/// The path of a temporary copy. Dropping it removes all files whose names begin with its name,
/// which includes those that the node is still writing.
pub(crate) struct Staged {
    folder: PathBuf,
    name: String,
    /// The folders that were made for it, the innermost first. Those that stay empty are removed.
    created_folders: Vec<PathBuf>,
}

impl Staged {
    /// `tag` distinguishes this copy from concurrent ones.
    pub(crate) fn new(folder: &Path, tag: &str) -> Self {
        let name = format!("{PREFIX}{tag}.plain");
        let staged = Staged { folder: folder.into(), name, created_folders: Vec::new() };
        staged.remove_leftovers();
        staged
    }

    pub(crate) fn path(&self) -> PathBuf {
        self.folder.join(&self.name)
    }

    /// Makes an empty file, and the folder if it is missing.
    pub(crate) fn create(&mut self) -> io::Result<File> {
        let is_missing = |folder: &&Path| !folder.as_os_str().is_empty() && !folder.exists();
        self.created_folders
            .extend(self.folder.ancestors().take_while(is_missing).map(Path::to_owned));
        DirBuilder::new().recursive(true).mode(0o700).create(&self.folder)?;
        self.remove_leftovers();
        OpenOptions::new().write(true).create_new(true).mode(0o600).open(self.path())
    }

    /// Opens the file and unlinks it, so that nothing is left behind however the upload ends.
    pub(crate) fn take(self) -> io::Result<(File, u64)> {
        let file = File::open(self.path())?;
        let length = file.metadata()?.len();
        Ok((file, length))
    }

    fn remove_leftovers(&self) {
        for entry in fs::read_dir(&self.folder).into_iter().flatten().flatten() {
            let name = entry.file_name().to_string_lossy().into_owned();
            let age = || entry.metadata().ok()?.modified().ok()?.elapsed().ok();
            if name.starts_with(&self.name) || (name.starts_with(PREFIX) && age() > Some(STALE)) {
                let _ = fs::remove_file(entry.path());
            }
        }
    }
}

impl Drop for Staged {
    fn drop(&mut self) {
        self.remove_leftovers();
        for folder in &self.created_folders {
            let _ = fs::remove_dir(folder);
        }
    }
}
