//! An entry of a tree, and how it differs between two trees.

use std::path::PathBuf;

/// A file, a link or a submodule in a tree.
#[derive(Clone, PartialEq, Eq)]
pub(super) struct Entry {
    pub(super) mode: String,
    pub(super) oid: String,
}

#[derive(Clone)]
pub(super) struct Change {
    pub(super) path: PathBuf,
    pub(super) old: Option<Entry>,
    pub(super) new: Option<Entry>,
}

impl Entry {
    pub(super) fn is_file(&self) -> bool {
        self.mode.starts_with("100")
    }

    pub(super) fn with_mode(self, mode: String) -> Self {
        Entry { mode, ..self }
    }
}

impl Change {
    /// Whether it changes the contents of a file.
    pub(super) fn is_edit(&self) -> bool {
        self.old
            .as_ref()
            .zip(self.new.as_ref())
            .is_some_and(|(old, new)| old.is_file() && new.is_file() && old.oid != new.oid)
    }

    pub(super) fn reversed(self) -> Self {
        Change { path: self.path, old: self.new, new: self.old }
    }
}
