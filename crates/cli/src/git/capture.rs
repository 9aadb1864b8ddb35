//! Finds the change that the command has made in its worktree, and commits it.

use std::collections::{BTreeMap, HashSet};
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use super::change::Change;
use super::checkout::{Snapshot, changed_submodules};
use super::command::{NUMSTAT, listed, refused};
use super::findings::Findings;
use super::include::is_generated;
use super::private::{metadata_inside, read_file};
use super::repository::{GITLINK, unwritable};
use super::task::{GitResult, Oid};
use super::worktree::{Setup, Work, Worktree};
use crate::failure::{Code, Failure};

/// How much of its diff a result carries, for readers without git.
const MAX_DIFF: usize = 64 << 10;
/// The kernel gives files a time that is behind by up to this much.
const CLOCK_TICK: Duration = Duration::from_millis(10);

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
        self.secrets.add(checkout, &ignored).await?;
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
        tree = self.without_secrets(tree, found).await?;
        // A command that asks a question, or is stopped, may be in the middle of a conflict.
        if has_finished {
            self.check_markers(&tree, found).await?;
            self.check_placeholders(&tree, found).await?;
        }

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
            if filtered.is_empty() && self.can_keep_commits(&own).await? {
                head = own;
            }
        }
        if changes.len() == filtered.len() {
            self.redact_findings(found).await?;
            return Ok((None, found.flaw.take()));
        }
        found.note("ignored, so not in the branch", &self.newly_ignored(&changes).await?);
        self.redact_findings(found).await?;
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

    async fn check_markers(&self, tree: &Oid, found: &mut Findings) -> Result<(), Failure> {
        let paths = self.checkout.new_markers(&self.start, tree).await?;
        if !paths.is_empty() {
            let message = format!("the command has left conflict markers in {}", listed(&paths));
            let help = "resolve the conflicts; a file that is meant to show such markers needs \
                        `conflict-marker-size=32` in .gitattributes";
            found.refuse(refused(&message, help));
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

    /// The ignored files that the command has made.
    async fn newly_ignored(&self, changes: &[Change]) -> Result<Vec<PathBuf>, Failure> {
        let known = self.excluded.iter().chain(changes.iter().map(|it| &it.path));
        let known = HashSet::<_>::from_iter(known.flat_map(|path| path.ancestors()));
        let mut all = self.ignored().await?;
        let folders =
            HashSet::<_>::from_iter(all.iter().filter_map(|it| Some(it.parent()?.to_owned())));
        all.retain(|path| {
            let is_old = known.contains(&**path) || self.setup.ignored.contains(path);
            !is_generated(path) && !is_old && !folders.contains(path)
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

    /// Whether the command's commits up to `head` have nothing that never enters a result, not even
    /// in a file that a later one removes.
    async fn can_keep_commits(&self, head: &Oid) -> Result<bool, Failure> {
        let changes = self.checkout.changes_of_commits(&self.start, head).await?;
        let is_excluded =
            |it: &Change| self.excluded.contains(&it.path) || self.setup.has_written(&it.path);
        Ok(!changes.iter().any(is_excluded) && !self.has_secret(head, &changes).await?)
    }

    /// The new files among `changes` that need a filter, with its name. The worker runs none but
    /// that of Git LFS, and a bundle lacks the contents of those.
    async fn filtered(&self, changes: &[Change]) -> Result<Vec<(Change, String)>, Failure> {
        let written = Vec::from_iter(changes.iter().filter(|it| it.new.is_some()).cloned());
        let filters = self.checkout.attribute("filter", &written).await?;
        let is_needed = |name: &str| {
            name == "lfs" || self.repository.settings.is_true(&format!("filter.{name}.required"))
        };
        Ok(written.into_iter().zip(filters).filter(|(_, name)| is_needed(name)).collect())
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
