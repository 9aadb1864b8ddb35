//! Finds the change that the command has made in its worktree, and commits it.

use std::collections::{BTreeMap, HashSet};
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use super::change::Change;
use super::checkout::{Snapshot, changed_submodules};
use super::command::{NUMSTAT, listed, refused, with_nuls};
use super::private::{metadata_inside, read_file};
use super::replay::Moves;
use super::repository::{GITLINK, unwritable};
use super::task::{GitResult, Oid};
use super::worktree::{Setup, Work, Worktree};
use crate::failure::{Code, Failure};

/// How much of its diff a result carries, for readers without git.
const MAX_DIFF: usize = 64 << 10;
/// The kernel gives files a time that is behind by up to this much.
const CLOCK_TICK: Duration = Duration::from_millis(10);
/// Nobody misses these ignored files in a branch.
const CACHES: [&str; 9] = [
    "target",
    "node_modules",
    "__pycache__",
    ".venv",
    ".pytest_cache",
    ".mypy_cache",
    ".ruff_cache",
    ".coverage",
    ".DS_Store",
];

/// What is wrong with a change.
#[derive(Default)]
struct Findings {
    /// With this, it is no result.
    flaw: Option<Failure>,
    notes: Vec<String>,
    conflicts: Vec<PathBuf>,
}

impl Findings {
    fn refuse(&mut self, why: Failure) {
        self.flaw.get_or_insert(why);
    }

    fn note(&mut self, what: &str, paths: &[PathBuf]) {
        self.notes.extend((!paths.is_empty()).then(|| format!("{what}: {}", listed(paths))));
    }
}

fn paths_of(changes: &[Change]) -> Vec<PathBuf> {
    changes.iter().map(|change| change.path.clone()).collect()
}

fn changed_at(file: &fs::Metadata) -> (i64, i64) {
    (file.ctime(), file.ctime_nsec())
}

impl Worktree<'_> {
    /// Notes what the setup has written, which is no part of the result.
    pub(crate) async fn note_setup(&mut self) -> Result<(), Failure> {
        let checkout = &self.checkout;
        let Snapshot { tree, left_out } =
            checkout.snapshot(&[], &|path| self.excluded.contains(path)).await?;
        let changes = checkout.diff(&checkout.commit, &tree).await?;
        let (ignored, marker) = (self.ignored().await?, checkout.pair.worker.join("began"));
        tokio::time::sleep(CLOCK_TICK).await;
        let began = fs::write(&marker, "").and_then(|()| marker.metadata());
        let ended = changed_at(&began.map_err(|error| unwritable(marker, &error))?);
        self.setup = Setup { changes, left_out, ignored: ignored.into_iter().collect(), ended };
        Ok(())
    }

    async fn ignored(&self) -> Result<Vec<PathBuf>, Failure> {
        let options = ["--others", "--ignored", "--exclude-standard", "--directory"];
        self.checkout.git(&["ls-files", "-z"]).arguments(options).paths().await
    }

    fn is_excluded(&self, path: &Path) -> bool {
        let Setup { ignored, ended, .. } = &self.setup;
        let is_old =
            || self.folder.join(path).symlink_metadata().is_ok_and(|it| changed_at(&it) < *ended);
        self.excluded.contains(path)
            || (path.ancestors().any(|it| ignored.contains(it)) && is_old())
    }

    /// Commits the command's change with `message`, on top of its own commits if they can stay.
    /// There is no work if the files are as they were. With a failure, the work is no whole result.
    /// `has_finished` tells whether the command has chosen when to end.
    pub(crate) async fn capture(
        &self,
        message: &str,
        has_finished: bool,
    ) -> Result<(Option<Work>, Option<Failure>), Failure> {
        if !self.folder.exists() {
            return Err(refused("the command has removed its worktree", "keep its folder"));
        }
        let (checkout, start, found) = (&self.checkout, &self.start, &mut Findings::default());
        let moves = checkout.moves(start, &self.first).await?;
        let others = Vec::from_iter(moves.bases.iter().filter(|base| *base != start).cloned());
        let Snapshot { mut tree, mut left_out } =
            checkout.snapshot(&others, &|path| self.is_excluded(path)).await?;
        left_out.retain(|it| !self.setup.left_out.contains(it));
        if !left_out.is_empty() {
            found.refuse(changed_submodules(&Vec::from_iter(left_out.into_iter().map(|it| it.0))));
        }
        self.check_conflicts(&tree, found).await?;
        tree = self.without_setup(tree, found).await?;
        if let Some(other) = others.last() {
            tree = self.replayed(&moves.bases, &tree, found).await?;
            found.notes.push(format!(
                "the command moved to {}; this has only its own edits, on the base",
                other.short()
            ));
        }
        tree = self.with_left_behind(tree, &moves, has_finished, found).await?;
        let changes = checkout.diff(start, &tree).await?;
        let filtered = self.filtered(&changes).await?;
        if let Some((change, filter)) = filtered.first() {
            let what =
                if filter == "lfs" { "Git LFS".into() } else { format!("the filter {filter}") };
            let message = format!(
                "{} is a file of {what}, whose contents a result cannot carry",
                change.path.display()
            );
            found.refuse(refused(&message, "change it outside of the mesh"));
            let undone = Vec::from_iter(filtered.iter().map(|it| it.0.clone().reversed()));
            tree = checkout.patched(&tree, &undone).await?;
        }
        let mut head = start.clone();
        if let Some(own) = moves.own_head.filter(|own| own != start) {
            let mut links = checkout.diff(start, &own).await?;
            links.retain(|it| it.new.as_ref().is_some_and(|it| it.mode == GITLINK));
            if !links.is_empty() {
                found.refuse(changed_submodules(&paths_of(&links)));
            }
            if filtered.is_empty() && !self.has_excluded(&own).await? {
                head = own;
            }
        }
        if changes.len() == filtered.len() {
            return Ok((None, found.flaw.take()));
        }
        found.note("ignored, so not in the branch", &self.newly_ignored(&changes).await?);
        let (mut work, too_large) = self.commit(head, &tree, message).await?;
        let Findings { flaw, notes, conflicts } = std::mem::take(found);
        work.header.notes = notes;
        work.header.conflicts = conflicts.iter().map(|it| it.to_string_lossy().into()).collect();
        Ok((Some(work), flaw.or(too_large)))
    }

    /// Looks for what a rebase, a merge or an earlier attempt has left unresolved.
    async fn check_conflicts(&self, tree: &Oid, found: &mut Findings) -> Result<(), Failure> {
        let checkout = &self.checkout;
        if ["rebase-merge", "rebase-apply"].iter().any(|it| checkout.pair.command.join(it).exists())
        {
            found.refuse(refused("the command ended during a rebase", "finish it, or abort it"));
        }
        let has_markers = |path: &PathBuf| {
            let text =
                metadata_inside(self.folder, path).and_then(|_| read_file(&self.folder.join(path)));
            text.is_some_and(|text| text.lines().any(|line| line.starts_with("<<<<<<< ")))
        };
        let unmerged = checkout.listed_by_command(&["--unmerged"]).await.unwrap_or_default();
        let unmerged =
            unmerged.iter().filter_map(|it| Some(it.to_str()?.split_once('\t')?.1.into()));
        let mut unmerged = Vec::from_iter(unmerged.filter(has_markers));
        unmerged.dedup();
        found.note("warning: the command has left conflict markers in", &unmerged);
        if self.conflicts.is_empty() {
            return Ok(());
        }
        let edited = paths_of(&checkout.diff(&checkout.commit, tree).await?);
        let open = self.conflicts.iter().filter(|path| !edited.contains(path) || has_markers(path));
        found.conflicts.extend(open.cloned());
        if !found.conflicts.is_empty() {
            let message = format!(
                "earlier work still conflicts with the base in {}",
                listed(&found.conflicts)
            );
            found.refuse(refused(&message, "edit those files, so that they have both changes"));
        }
        Ok(())
    }

    /// The start with the edits in `tree`, whose files stem from one of `bases`.
    async fn replayed(
        &self,
        bases: &[Oid],
        tree: &Oid,
        found: &mut Findings,
    ) -> Result<Oid, Failure> {
        let (checkout, start) = (&self.checkout, &self.start);
        let (own, mut doubtful) = checkout.replay(start, bases, tree).await?;
        let tree = checkout.patched(start, &own).await?;
        // A file has taken the place of a folder, or the reverse.
        let edited: HashSet<_> = own.iter().map(|it| &it.path).collect();
        let changed = paths_of(&checkout.diff(start, &tree).await?);
        doubtful.extend(changed.into_iter().filter(|it| !edited.contains(it)));
        if !doubtful.is_empty() {
            let message = format!(
                "the command has moved off the task's commit, and its change cannot be separated \
                 from the difference between the commits in {}",
                listed(&doubtful)
            );
            let help = "edit those files, which may have conflict markers, and stay on this commit";
            found.refuse(refused(&message, help));
            found.conflicts.extend(doubtful);
        }
        Ok(tree)
    }

    /// Adds what is only in the stash or on a branch that the command has left, unless the command
    /// has finished with another change.
    async fn with_left_behind(
        &self,
        tree: Oid,
        moves: &Moves,
        has_finished: bool,
        found: &mut Findings,
    ) -> Result<Oid, Failure> {
        let (checkout, start, mut left_behind) = (&self.checkout, &self.start, BTreeMap::new());
        let stash = checkout.pair.ref_of_command("refs/stash");
        if stash.is_none() && moves.left.is_none() {
            return Ok(tree);
        }
        let changed = HashSet::<_>::from_iter(paths_of(&checkout.diff(start, &tree).await?));
        let (mut sources, mut conflicts) = (Vec::from_iter(moves.left.clone()), Vec::new());
        if let Some(stash) = stash
            && let Ok(parent) = checkout.git(&["rev-parse", &format!("{}^1", &*stash)]).oid().await
        {
            // The third parent has the untracked files.
            if let Ok(new) = checkout.git(&["rev-parse", &format!("{}^3", &*stash)]).oid().await {
                let empty = checkout.git(&["mktree"]).oid().await?;
                left_behind.extend(
                    checkout.diff(&empty, &new).await?.into_iter().map(|it| (it.path.clone(), it)),
                );
            }
            sources.push((stash, checkout.base_of(&parent, start).await?));
        }
        for (commit, base) in sources {
            let (changes, doubtful) = checkout.replay(start, &[base], &commit).await?;
            conflicts.extend(doubtful);
            left_behind.extend(changes.into_iter().map(|it| (it.path.clone(), it)));
        }
        let is_of_setup = |path: &PathBuf| self.setup.changes.iter().any(|it| it.path == *path);
        left_behind.retain(|path, _| {
            !changed.contains(path) && !self.excluded.contains(path) && !is_of_setup(path)
        });
        let (paths, changes): (Vec<_>, Vec<_>) = left_behind.into_iter().unzip();
        if paths.is_empty() || (has_finished && !changed.is_empty()) {
            found.note("warning: left in a stash or on another branch, so missing here", &paths);
            return Ok(tree);
        } else if has_finished {
            let message = format!(
                "the command has left its change to {} in a stash or on another branch",
                listed(&paths)
            );
            found.refuse(refused(&message, "leave the change in the worktree"));
        }
        found.conflicts.extend(conflicts.into_iter().filter(|path| paths.contains(path)));
        checkout.patched(&tree, &changes).await
    }

    /// The ignored files that the command has made.
    async fn newly_ignored(&self, changes: &[Change]) -> Result<Vec<PathBuf>, Failure> {
        let known = self.excluded.iter().chain(changes.iter().map(|it| &it.path));
        let known = HashSet::<_>::from_iter(known.flat_map(|path| path.ancestors()));
        let mut all = self.ignored().await?;
        let folders =
            HashSet::<_>::from_iter(all.iter().filter_map(|it| Some(it.parent()?.to_owned())));
        all.retain(|path| {
            let is_cache = path.iter().any(|name| CACHES.iter().any(|it| name == *it));
            let is_old = known.contains(&**path) || self.setup.ignored.contains(path);
            !is_cache && !is_old && !folders.contains(path)
        });
        Ok(all)
    }

    /// Undoes the changes of the setup, as far as the command has not built on them.
    async fn without_setup(&self, tree: Oid, found: &mut Findings) -> Result<Oid, Failure> {
        let (checkout, changes) = (&self.checkout, &self.setup.changes);
        if changes.is_empty() {
            return Ok(tree);
        }
        let after_setup = checkout.patched(&checkout.commit, changes).await?;
        let touched = checkout.diff(&after_setup, &tree).await?;
        let touched = BTreeMap::from_iter(touched.into_iter().map(|it| (it.path, it.new)));
        let (mut undone, mut kept) = (Vec::new(), Vec::new());
        for change in changes {
            match (&change.old, &change.new, touched.get(&change.path)) {
                (.., None) => undone.push(change.clone().reversed()),
                (Some(before), Some(after), Some(Some(now)))
                    if [before, after, now].iter().all(|it| it.is_file()) =>
                {
                    match checkout.merge_file([before, after, now]).await? {
                        (merged, true) => {
                            undone.push(Change { new: Some(merged), ..change.clone() });
                        }
                        _ => kept.push(change.path.clone()),
                    }
                }
                (.., Some(Some(_))) => kept.push(change.path.clone()),
                _ => {}
            }
        }
        found.note("warning: it may include changes made by --setup in", &kept);
        checkout.patched(&tree, &undone).await
    }

    /// Whether one of the command's commits has a file that never enters a result.
    async fn has_excluded(&self, head: &Oid) -> Result<bool, Failure> {
        let Setup { changes, .. } = &self.setup;
        if self.excluded.is_empty() && changes.is_empty() {
            return Ok(false);
        }
        let log = self.checkout.git(&[
            "log",
            "-m",
            "--format=",
            "--name-only",
            "--no-renames",
            "-z",
            head,
            "--not",
            &self.start,
        ]);
        let of_setup = HashSet::<_>::from_iter(paths_of(changes));
        Ok(log
            .paths()
            .await?
            .iter()
            .any(|path| self.excluded.contains(path) || of_setup.contains(path)))
    }

    /// The new files among `changes` that need a filter, with its name. The worker runs none but
    /// that of Git LFS, and a bundle lacks the contents of those.
    async fn filtered(&self, changes: &[Change]) -> Result<Vec<(Change, String)>, Failure> {
        let written = Vec::from_iter(changes.iter().filter(|it| it.new.is_some()));
        let check = self.checkout.git(&["check-attr", "--stdin", "-z", "filter"]);
        let answer = check.input(with_nuls(written.iter().map(|it| &it.path))).text().await?;
        let filters = answer.split('\0').skip(2).step_by(3);
        let is_needed = |name: &str| {
            name == "lfs" || self.repository.settings.is_true(&format!("filter.{name}.required"))
        };
        Ok(written
            .into_iter()
            .zip(filters)
            .filter(|(_, name)| is_needed(name))
            .map(|(it, name)| (it.clone(), name.into()))
            .collect())
    }

    async fn commit(
        &self,
        head: Oid,
        tree: &Oid,
        message: &str,
    ) -> Result<(Work, Option<Failure>), Failure> {
        let (checkout, start) = (&self.checkout, &self.start);
        let mut commit = head.clone();
        if head == *start || !checkout.diff(&head, tree).await?.is_empty() {
            let create = checkout.git(&["commit-tree", "-p", &head, tree]);
            commit = create.input(message.replace('\0', "")).oid().await?;
        }
        checkout.git(&["update-ref", "--no-deref", "HEAD", &commit]).run().await?;
        let (diff, diff_truncated) =
            checkout.git(&["diff-tree", "-p", "-M", start, &commit]).first_bytes(MAX_DIFF).await?;
        let bundle =
            checkout.git(&["bundle", "create", "--quiet", "-", "HEAD", "--not", &self.base]);
        let (bundle, too_large) = match bundle.bytes().await {
            Err(why) if why.is(Code::TooLarge) => (None, Some(why)),
            bundle => (Some(bundle?), None),
        };
        let header = GitResult {
            size: checkout.git(&NUMSTAT).arguments([&**start, &*commit]).size().await?,
            head: Some(head).filter(|head| *head != commit),
            has_hooks: self.repository.has_commit_hooks(),
            diff_bytes: diff.len(),
            diff_truncated,
            ..GitResult::new(start.clone(), commit)
        };
        Ok((Work { header, diff, bundle, git_dir: checkout.pair.worker.clone() }, too_large))
    }
}
