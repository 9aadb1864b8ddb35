//! Temporary folders.

use std::path::{Path, PathBuf};

use tempfile::TempDir;

use crate::failure_report;

/// A folder that is deleted when dropped. Its path is short enough for a Unix socket.
pub struct Folder(TempDir);

impl Folder {
    /// Creates an empty folder.
    #[allow(clippy::new_without_default, reason = "it has an effect on the disk")]
    pub fn new() -> Self {
        Folder(TempDir::with_prefix("knhk-").unwrap())
    }

    /// The path of the folder itself.
    pub fn root(&self) -> &Path {
        self.0.path()
    }

    /// The path of `name` in the folder.
    pub fn path(&self, name: &str) -> PathBuf {
        self.root().join(name)
    }

    /// The same as text, for a command line.
    pub fn at(&self, name: &str) -> String {
        self.path(name).display().to_string()
    }

    /// Writes a file, and returns its path as text.
    #[track_caller]
    pub fn write(&self, name: &str, content: &str) -> String {
        std::fs::write(self.path(name), content).unwrap();
        self.at(name)
    }
}

impl Drop for Folder {
    fn drop(&mut self) {
        if std::thread::panicking() {
            failure_report::print_pending();
            failure_report::print_logs_in(self.root());
        }
    }
}
