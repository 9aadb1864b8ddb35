//! Compares and edits trees in the worker's repository.

use std::fs;
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;

use super::change::{Change, Entry};
use super::checkout::Checkout;
use super::command::{split_paths, with_nuls};
use super::repository::unwritable;
use super::task::Oid;
use crate::failure::Failure;

impl Checkout<'_> {
    pub(super) async fn diff(&self, old: &Oid, new: &Oid) -> Result<Vec<Change>, Failure> {
        let diff = self.git(&["diff-tree", "-r", "-z", "--ignore-submodules=none", old, new]);
        Ok(parse_changes(&diff.bytes().await?))
    }

    /// The changes of each commit after `start` up to `head`, against each of its parents.
    pub(super) async fn changes_of_commits(
        &self,
        start: &Oid,
        head: &Oid,
    ) -> Result<Vec<Change>, Failure> {
        let commits = self.git(&["rev-list", head, "--not", start]).bytes().await?;
        let diff =
            self.git(&["diff-tree", "--stdin", "-r", "-z", "-m", "--root", "--no-commit-id"]);
        Ok(parse_changes(&diff.input(commits).bytes().await?))
    }

    pub(super) async fn empty_tree(&self) -> Result<Oid, Failure> {
        self.git(&["mktree"]).oid().await
    }

    pub(super) async fn contents(&self, file: &Entry) -> Result<Vec<u8>, Failure> {
        self.git(&["cat-file", "blob", &file.oid]).bytes().await
    }

    pub(super) async fn store(&self, mode: &str, contents: Vec<u8>) -> Result<Entry, Failure> {
        let oid = self.git(&["hash-object", "-w", "--stdin"]).input(contents).text().await?;
        Ok(Entry { mode: mode.into(), oid })
    }

    /// The value that .gitattributes gives to `name` for each of the changed files.
    pub(super) async fn attribute(
        &self,
        name: &str,
        changes: &[Change],
    ) -> Result<Vec<String>, Failure> {
        let check = self.git(&["check-attr", "--stdin", "-z", name]);
        let answer = check.input(with_nuls(changes.iter().map(|it| &it.path))).text().await?;
        Ok(answer.split('\0').skip(2).step_by(3).map(String::from).collect())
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
            fs::write(file, self.contents(entry).await?)
                .map_err(|error| unwritable(file, &error))?;
        }
        let merge = self.git(&["merge-file", "-p", "-L", "base", "-L", "", "-L", "attempt"]);
        // git refuses binary files.
        let Ok((conflicts, bytes)) = merge.arguments(&files).code_and_bytes().await else {
            return Ok((theirs.clone(), false));
        };
        let mode = if theirs.mode == base.mode { &ours.mode } else { &theirs.mode };
        Ok((self.store(mode, bytes).await?, conflicts == 0))
    }
}

/// Reads the output of `git diff-tree -z`.
fn parse_changes(raw: &[u8]) -> Vec<Change> {
    let entry = |mode: &str, oid: &str| {
        (mode != "000000").then(|| Entry { mode: mode.into(), oid: oid.into() })
    };
    let parse = |[fields, path]: &[PathBuf; 2]| {
        let fields = Vec::from_iter(fields.to_str()?.strip_prefix(':')?.split(' '));
        let [old_mode, new_mode, old, new, _] = fields[..] else { return None };
        Some(Change { path: path.clone(), old: entry(old_mode, old), new: entry(new_mode, new) })
    };
    split_paths(raw).as_chunks().0.iter().filter_map(parse).collect()
}
