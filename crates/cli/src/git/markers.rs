//! Finds the conflict markers that a change adds, also if the command has staged or committed them.

use std::path::PathBuf;

use super::change::Entry;
use super::checkout::Checkout;
use super::task::Oid;
use crate::failure::Failure;

/// The first or the last line of a conflict. The one between them also underlines headings.
const MARKER_LINE: &str = "-G^(<{7,}|>{7,}) ";
/// The length of a marker, unless the attribute `conflict-marker-size` sets another.
const MARKER_SIZE: usize = 7;

impl Checkout<'_> {
    /// The files that have more conflict markers in `tree` than in `start`.
    pub(super) async fn new_markers(
        &self,
        start: &Oid,
        tree: &Oid,
    ) -> Result<Vec<PathBuf>, Failure> {
        // Without `--text`, git skips files with the attribute `-diff`, as lock files often are.
        let search = self.git(&["diff-tree", "-r", "-z", "-M", "--name-only", "--text"]);
        let candidates = search.arguments([MARKER_LINE, start, tree]).paths().await?;
        if candidates.is_empty() {
            return Ok(candidates);
        }

        let mut changes = self.diff(start, tree).await?;
        changes.retain(|change| candidates.contains(&change.path));
        let sizes = self.attribute("conflict-marker-size", &changes).await?;

        let mut found = Vec::new();
        for (change, size) in changes.into_iter().zip(sizes) {
            let size = size.parse().unwrap_or(MARKER_SIZE);
            let before = self.count_markers(change.old.as_ref(), size).await?;
            if self.count_markers(change.new.as_ref(), size).await? > before {
                found.push(change.path);
            }
        }
        Ok(found)
    }

    async fn count_markers(&self, file: Option<&Entry>, size: usize) -> Result<usize, Failure> {
        let Some(file) = file.filter(|entry| entry.is_file()) else { return Ok(0) };
        let contents = self.contents(file).await?;
        let lines = contents.split(|byte| *byte == b'\n');
        Ok(lines.filter(|line| is_marker(line, size)).count())
    }
}

fn is_marker(line: &[u8], size: usize) -> bool {
    match line.split_at_checked(size) {
        Some((signs @ [sign @ (b'<' | b'>'), ..], [b' ', ..])) => signs.iter().all(|it| it == sign),
        _ => false,
    }
}
