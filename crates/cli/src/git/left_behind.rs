//! Finds the edits that are only in a stash, or in commits that the command has left. The worktree
//! is removed after the attempt, so they are added to its work, which is then no result.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::path::PathBuf;
use std::slice;

use super::change::{Change, Entry};
use super::command::{listed, refused, split_paths, with_nuls};
use super::findings::Findings;
use super::replay::Moves;
use super::task::Oid;
use super::worktree::Worktree;
use crate::failure::Failure;

/// The ending of the file for a version that cannot be merged, as of a binary file.
const OTHER_VERSION: &str = "left-behind";

/// A stash or a commit, as changes to the start of the attempt.
#[derive(Default)]
struct Source {
    changes: Vec<Change>,
    /// The files in which those conflict with the start.
    conflicts: Vec<PathBuf>,
}

impl Worktree<'_> {
    /// Returns `tree` with the edits that it lacks. If the command `has_finished`, that is a flaw.
    pub(super) async fn with_left_behind(
        &self,
        mut tree: Oid,
        moves: &Moves,
        has_finished: bool,
        found: &mut Findings,
    ) -> Result<Oid, Failure> {
        let mut missing = BTreeSet::new();
        for Source { changes, conflicts } in self.sources(moves).await? {
            let current = self.checkout.diff(&self.start, &tree).await?;
            let current: HashMap<_, _> = current.into_iter().map(|it| (it.path, it.new)).collect();

            let mut added = Vec::new();
            for change in changes {
                let path = change.path.clone();
                if self.excluded.contains(&path) || self.setup.has_written(&path) {
                    continue;
                }

                let (change, is_clean) = match current.get(&path) {
                    None => (change, true),
                    Some(now) => match self.combined(change, now.as_ref()).await? {
                        Some(combined) => combined,
                        None => continue,
                    },
                };
                if !is_clean || conflicts.contains(&path) {
                    found.conflicts.push(change.path.clone());
                }
                added.push(change);
                missing.insert(path);
            }
            tree = self.checkout.patched(&tree, &added).await?;
        }

        if has_finished && !missing.is_empty() {
            let message = format!(
                "the command has left its change to {} in a stash or on another branch",
                listed(&Vec::from_iter(missing))
            );
            let help =
                "the unfinished work has that change too: keep it in the worktree, or undo it";
            found.refuse(refused(&message, help));
        }
        Ok(tree)
    }

    async fn sources(&self, moves: &Moves) -> Result<Vec<Source>, Failure> {
        let (checkout, start) = (&self.checkout, &self.start);
        let mut sources = Vec::new();
        for stash in checkout.pair.stashes_of_command() {
            let parent = |number| checkout.git(&["rev-parse", &format!("{}^{number}", &*stash)]);
            let Ok(head) = parent(1).oid().await else { continue };
            let tracked = self.tracked_files(&stash, &head).await?;
            sources.push(self.own_edits(tracked, &stash, moves).await?);

            // The third parent has the untracked files.
            if let Ok(untracked) = parent(3).oid().await {
                let changes = self.untracked_files(&untracked).await?;
                let files = Source { changes, ..Source::default() };
                sources.push(self.own_edits(files, &untracked, moves).await?);
            }
        }

        for (commit, base) in &moves.left {
            let (changes, conflicts) =
                checkout.replay(start, slice::from_ref(base), commit).await?;
            sources.push(self.own_edits(Source { changes, conflicts }, commit, moves).await?);
        }
        Ok(sources)
    }

    /// Leaves out the files that `commit` has as a base has them. git has written those: after a
    /// soft reset, the differences between two bases look like edits.
    async fn own_edits(
        &self,
        mut source: Source,
        commit: &Oid,
        moves: &Moves,
    ) -> Result<Source, Failure> {
        for base in &moves.bases {
            let different = self.checkout.diff(base, commit).await?;
            let different = HashSet::<_>::from_iter(different.into_iter().map(|it| it.path));
            source.changes.retain(|change| different.contains(&change.path));
        }
        Ok(source)
    }

    /// The edits of a stash that was made at the commit `head`.
    async fn tracked_files(&self, stash: &Oid, head: &Oid) -> Result<Source, Failure> {
        let (checkout, start) = (&self.checkout, &self.start);

        // After a conflict, git keeps the stash although the worktree has got its edit. The index
        // names the versions of such a file, also once it is resolved.
        let merged = checkout.listed_by_command(&["--unmerged", "--resolve-undo"]).await;
        let merged = merged.unwrap_or_default();
        let merged =
            HashSet::<_>::from_iter(merged.iter().filter_map(|it| it.to_str()?.split(' ').nth(1)));
        let mut edits = checkout.diff(head, stash).await?;
        edits.retain(|edit| edit.new.as_ref().is_none_or(|file| !merged.contains(&*file.oid)));
        let edited = HashSet::<_>::from_iter(edits.into_iter().map(|edit| edit.path));

        // The other files are from the command's commits, which it may have amended since.
        let base = checkout.base_of(head, start).await?;
        let (mut changes, conflicts) = checkout.replay(start, &[base], stash).await?;
        changes.retain(|change| edited.contains(&change.path));
        Ok(Source { changes, conflicts })
    }

    /// The files of a stash that git did not track, without the ignored ones of `git stash --all`.
    async fn untracked_files(&self, commit: &Oid) -> Result<Vec<Change>, Failure> {
        let checkout = &self.checkout;
        let mut files = checkout.diff(&checkout.empty_tree().await?, commit).await?;
        let check = checkout.git(&["check-ignore", "-z", "--stdin"]);
        let check = check.input(with_nuls(files.iter().map(|file| &file.path)));
        let ignored = HashSet::<_>::from_iter(split_paths(&check.code_and_bytes().await?.1));
        files.retain(|file| !ignored.contains(&file.path));
        Ok(files)
    }

    /// The change that adds the edit `left` to a file that the worktree has changed too, to `now`,
    /// and whether it has no conflict. There is none if `now` has that edit.
    async fn combined(
        &self,
        left: Change,
        now: Option<&Entry>,
    ) -> Result<Option<(Change, bool)>, Failure> {
        // Nothing is lost with a deletion that the command has not kept.
        let Some(edited) = left.new.clone().filter(|edited| Some(edited) != now) else {
            return Ok(None);
        };
        let Some(now) = now else { return Ok(Some((left, true))) };

        if edited.is_file() && now.is_file() {
            let base = match left.old.clone().filter(Entry::is_file) {
                Some(old) => old,
                None => self.checkout.store(&edited.mode, Vec::new()).await?,
            };
            let (merged, is_clean) = self.checkout.merge_file([&edited, &base, now]).await?;
            if is_clean && merged == *now {
                return Ok(None);
            }

            // After `git stash apply`, the stash stays, and conflicts with edits beside its own.
            if !is_clean && self.has_added_lines([&base, &edited, now]).await? {
                return Ok(None);
            }
            if is_clean || merged != *now {
                return Ok(Some((Change { new: Some(merged), ..left }, is_clean)));
            }
        }

        let path = left.path.with_added_extension(OTHER_VERSION);
        Ok(Some((Change { path, old: None, new: Some(edited) }, false)))
    }

    /// Whether the second file adds lines to the first, and the third has them all.
    async fn has_added_lines(&self, [base, edited, now]: [&Entry; 3]) -> Result<bool, Failure> {
        let base = self.checkout.contents(base).await?;
        let edited = self.checkout.contents(edited).await?;
        let now = self.checkout.contents(now).await?;

        let added = &lines(&edited) - &lines(&base);
        Ok(!added.is_empty() && added.is_subset(&lines(&now)))
    }
}

fn lines(contents: &[u8]) -> HashSet<&[u8]> {
    contents.split(|byte| *byte == b'\n').collect()
}
