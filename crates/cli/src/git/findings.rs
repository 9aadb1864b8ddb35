//! What is wrong with the change of an attempt, and what its reviewer has to know.

use std::path::PathBuf;

use super::command::listed;
use crate::failure::Failure;

#[derive(Default)]
pub(super) struct Findings {
    /// With this, the change is no result.
    pub(super) flaw: Option<Failure>,
    pub(super) notes: Vec<String>,
    /// The files that an attempt which continues this work has to edit.
    pub(super) conflicts: Vec<PathBuf>,
}

impl Findings {
    /// Only the first flaw is reported, because later ones may follow from it.
    pub(super) fn refuse(&mut self, why: Failure) {
        self.flaw.get_or_insert(why);
    }

    pub(super) fn note(&mut self, what: &str, paths: &[PathBuf]) {
        if !paths.is_empty() {
            self.notes.push(format!("{what}: {}", listed(paths)));
        }
    }
}
