//! Compares and edits trees in the worker's repository.

use std::fs;
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;

use super::change::{Change, Entry};
use super::checkout::Checkout;
use super::command::split_paths;
use super::repository::unwritable;
use super::task::Oid;
use crate::failure::Failure;

impl Checkout<'_> {
    pub(super) async fn diff(&self, old: &Oid, new: &Oid) -> Result<Vec<Change>, Failure> {
        let raw = self
            .git(&["diff-tree", "-r", "-z", "--ignore-submodules=none", old, new])
            .bytes()
            .await?;
        let entry = |mode: &str, oid: &str| {
            (mode != "000000").then(|| Entry { mode: mode.into(), oid: oid.into() })
        };
        let parse = |[fields, path]: &[PathBuf; 2]| {
            let fields = Vec::from_iter(fields.to_str()?.strip_prefix(':')?.split(' '));
            let [old_mode, new_mode, old, new, _] = fields[..] else { return None };
            Some(Change {
                path: path.clone(),
                old: entry(old_mode, old),
                new: entry(new_mode, new),
            })
        };
        Ok(split_paths(&raw).as_chunks().0.iter().filter_map(parse).collect())
    }

    /// `tree` with the new side of `changes`. `tree` is a commit only if there are changes.
    pub(super) async fn patched(&self, tree: &Oid, changes: &[Change]) -> Result<Oid, Failure> {
        if changes.is_empty() {
            return Ok(tree.clone());
        }
        let none = Entry { mode: "0".into(), oid: "0".repeat(tree.len()) };
        let line = |change: &Change| {
            let Entry { mode, oid } = change.new.as_ref().unwrap_or(&none);
            [format!("{mode} {oid}\t").as_bytes(), change.path.as_os_str().as_bytes(), b"\0"]
                .concat()
        };
        self.git_with("patch", &["read-tree", tree]).run().await?;
        let update = self.git_with("patch", &["update-index", "-z", "--index-info"]);
        update.input(Vec::from_iter(changes.iter().flat_map(line))).run().await?;
        self.git_with("patch", &["write-tree"]).oid().await
    }

    /// Applies the edit from `base` to `theirs` to the file `ours`. Returns the file, which may
    /// have conflict markers, and whether it has none.
    pub(super) async fn merge_file(
        &self,
        [ours, base, theirs]: [&Entry; 3],
    ) -> Result<(Entry, bool), Failure> {
        let files = ["ours", "between", "theirs"].map(|name| self.pair.worker.join(name));
        for (file, entry) in files.iter().zip([ours, base, theirs]) {
            let bytes = self.git(&["cat-file", "blob", &entry.oid]).bytes().await?;
            fs::write(file, bytes).map_err(|error| unwritable(file, &error))?;
        }
        let merge = self.git(&["merge-file", "-p", "-L", "base", "-L", "", "-L", "attempt"]);
        // git refuses binary files.
        let Ok((conflicts, bytes)) = merge.arguments(&files).code_and_bytes().await else {
            return Ok((theirs.clone(), false));
        };
        let oid = self.git(&["hash-object", "-w", "--stdin"]).input(bytes).text().await?;
        let mode = if theirs.mode == base.mode { &ours.mode } else { &theirs.mode };
        Ok((Entry { mode: mode.clone(), oid }, conflicts == 0))
    }
}
