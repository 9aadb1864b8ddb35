//! The plain copy of a backup on its way to or from a bucket. It has the keys, so it is only ever
//! in the data folder, and only its owner can read it.

use std::fs::{self, DirBuilder, File, OpenOptions};
use std::io;
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

const PREFIX: &str = "backup-in-transit-";
/// A copy of another process that has not changed for this long was left by one that was killed.
const STALE: Duration = Duration::from_secs(3_600);

/// A name in a folder. Dropping it removes the files whose names begin with it, so also those that
/// the node is still writing.
pub(super) struct Staged {
    folder: PathBuf,
    name: String,
    /// The folders that were made for it, the innermost first. Those that stay empty are removed.
    made: Vec<PathBuf>,
}

impl Staged {
    /// `user` tells this copy from others that are made at the same time.
    pub(super) fn new(folder: &Path, user: &str) -> Self {
        let name = format!("{PREFIX}{user}.plain");
        let staged = Staged { folder: folder.into(), name, made: Vec::new() };
        staged.sweep();
        staged
    }

    pub(super) fn path(&self) -> PathBuf {
        self.folder.join(&self.name)
    }

    /// Makes an empty file, and the folder if it is missing.
    pub(super) fn create(&mut self) -> io::Result<File> {
        let is_missing = |folder: &&Path| !folder.as_os_str().is_empty() && !folder.exists();
        self.made.extend(self.folder.ancestors().take_while(is_missing).map(Path::to_owned));
        DirBuilder::new().recursive(true).mode(0o700).create(&self.folder)?;
        self.sweep();
        OpenOptions::new().write(true).create_new(true).mode(0o600).open(self.path())
    }

    /// Opens the file and removes its name, so that nothing is left however the upload ends.
    pub(super) fn take(self) -> io::Result<(File, u64)> {
        let file = File::open(self.path())?;
        let length = file.metadata()?.len();
        Ok((file, length))
    }

    fn sweep(&self) {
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
        self.sweep();
        for folder in &self.made {
            let _ = fs::remove_dir(folder);
        }
    }
}
