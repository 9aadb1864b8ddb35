//! The worktree of one attempt: what goes into it, and the change that comes out.

use std::collections::HashSet;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use super::checkout::{Checkout, Snapshot, changed_submodules};
use super::command::{NUMSTAT, listed, refused, with_nuls};
use super::dependencies::Dependency;
use super::repository::{Repository, unwritable};
use super::trees::{Change, GITLINK};
use super::{include, private};
use crate::control::git_task::{GitResult, Oid};
use crate::failure::{Code, Failure};
use crate::supervisor::scratch::Scratch;

/// How much of its diff a result carries, for readers without git.
const MAX_DIFF: usize = 64 << 10;
/// The kernel gives files a time that is behind by up to this much.
const CLOCK_TICK: Duration = Duration::from_millis(10);

pub(crate) struct Worktree<'a> {
    repository: &'a Repository,
    checkout: Checkout<'a>,
    pub(crate) folder: &'a Path,
    pub(crate) base: Oid,
    pub(crate) dependencies: Vec<Dependency>,
    /// The base, merged with the dependencies.
    start: Oid,
    /// HEAD when the command begins.
    first: Oid,
    /// Whether it has the work of an earlier attempt.
    pub(crate) is_resumed: bool,
    /// What it lacks, for the log.
    pub(crate) notes: Vec<String>,
    /// The paths that never enter a result.
    excluded: HashSet<PathBuf>,
    /// What the setup has changed.
    of_setup: Vec<Change>,
    /// What was ignored before the command, and the time then. An older commit may not ignore it.
    ignored: (HashSet<PathBuf>, (i64, i64)),
}

/// The change of an attempt.
pub(crate) struct Work {
    pub(crate) header: GitResult,
    pub(crate) diff: Vec<u8>,
    /// All commits after the base, unless they are too large.
    pub(crate) bundle: Option<Vec<u8>>,
    /// The repository that has them as its HEAD.
    pub(super) git_dir: PathBuf,
}

fn changed_at(file: &fs::Metadata) -> (i64, i64) {
    (file.ctime(), file.ctime_nsec())
}

impl<'a> Worktree<'a> {
    /// Checks out `base`, merged with the `dependencies`, or else `unfinished` work on that.
    pub(crate) async fn add(
        repository: &'a Repository,
        Scratch { folder, .. }: &'a Scratch,
        base: &Oid,
        dependencies: &[Dependency],
        unfinished: Option<&GitResult>,
    ) -> Result<Self, Failure> {
        let (mut start, mut rest) = (base.clone(), dependencies);
        while let [(_, commit), later @ ..] = rest
            && repository.is_ancestor(&start, commit).await
        {
            (start, rest) = (commit.clone(), later);
        }
        let others =
            dependencies.iter().map(|(_, commit)| commit).chain(unfinished.map(|it| &it.commit));
        repository.prefetch(base, &Vec::from_iter(others)).await?;
        let parent =
            repository.common.join(private::PARENT).join(folder.file_name().unwrap_or_default());
        let mut checkout =
            Checkout::new((repository, folder), repository, (&parent, folder), &start).await?;
        checkout.fill(&start).await?;
        for dependency in rest {
            start = merge(&checkout, dependency).await?;
            checkout.commit = start.clone();
        }
        let (mut first, mut notes) = (start.clone(), Vec::new());
        // Each attempt makes a merge commit of its own.
        let is_resumed = match unfinished {
            Some(earlier) if checkout.diff(&start, &earlier.start).await?.is_empty() => {
                start = earlier.start.clone();
                first = earlier.head.clone().unwrap_or_else(|| earlier.commit.clone());
                checkout.fill(&earlier.commit).await?;
                true
            }
            Some(_) => {
                notes.push("a dependency has changed, so the earlier work is not continued".into());
                false
            }
            None => false,
        };
        let empty = checkout.finish(repository, &first, 0).await?;
        if !empty.is_empty() {
            notes.push(format!(
                "the clone lacks the submodule {}, which stays empty; \
                 run `git submodule update --init` there",
                listed(&empty)
            ));
        }
        let included = include::copy(repository, folder).await?;
        if !included.skipped.is_empty() {
            notes.push(format!(
                "not copied, because it leads out of the clone, or the task has that path: {}",
                listed(&included.skipped)
            ));
        }
        let (base, dependencies, excluded) =
            (base.clone(), dependencies.into(), included.copied.into_iter().collect());
        let (of_setup, ignored) = Default::default();
        Ok(Worktree {
            repository,
            checkout,
            folder,
            base,
            dependencies,
            start,
            first,
            is_resumed,
            notes,
            excluded,
            of_setup,
            ignored,
        })
    }

    /// Notes what the setup has written, which is no part of the result.
    pub(crate) async fn note_setup(&mut self) -> Result<(), Failure> {
        let checkout = &self.checkout;
        let Snapshot { tree, left_out } =
            checkout.snapshot(&[], &|path| self.excluded.contains(path)).await?;
        self.of_setup = checkout.diff(&checkout.commit, &tree).await?;
        self.excluded.extend(left_out);
        let list = checkout.git(&[
            "ls-files",
            "-z",
            "--others",
            "--ignored",
            "--exclude-standard",
            "--directory",
        ]);
        let (ignored, marker) = (list.paths().await?, checkout.pair.worker.join("began"));
        tokio::time::sleep(CLOCK_TICK).await;
        let began = fs::write(&marker, "").and_then(|()| marker.metadata());
        self.ignored = (
            ignored.into_iter().collect(),
            changed_at(&began.map_err(|error| unwritable(marker, &error))?),
        );
        Ok(())
    }

    /// Reserves a file for a message of the command. Returns false if the task has that path.
    pub(crate) fn reserve(&mut self, name: &str) -> bool {
        self.folder.join(name).symlink_metadata().is_err() && self.excluded.insert(name.into())
    }

    pub(crate) fn read(&self, name: &str) -> Option<String> {
        private::read_file(&self.folder.join(name))
    }

    fn is_excluded(&self, path: &Path) -> bool {
        let (ignored, began) = &self.ignored;
        let is_old =
            || self.folder.join(path).symlink_metadata().is_ok_and(|it| changed_at(&it) < *began);
        self.excluded.contains(path)
            || (path.ancestors().any(|it| ignored.contains(it)) && is_old())
    }

    /// Commits the command's change with `message`, on top of its own commits if they can stay.
    /// There is no work if the files are as they were. With a failure, the work is no whole result.
    pub(crate) async fn capture(
        &self,
        message: &str,
    ) -> Result<(Option<Work>, Option<Failure>), Failure> {
        if !self.folder.exists() {
            return Err(refused("the command has removed its worktree", "keep its folder"));
        }
        let (checkout, start) = (&self.checkout, &self.start);
        let moves = checkout.moves(start, &self.first).await?;
        let others = Vec::from_iter(moves.bases.iter().filter(|base| *base != start).cloned());
        let Snapshot { mut tree, mut left_out } =
            checkout.snapshot(&others, &|path| self.is_excluded(path)).await?;
        left_out.retain(|path| !self.excluded.contains(path));
        let mut flaw = (!left_out.is_empty()).then(|| changed_submodules(&left_out));
        tree = self.without_setup(tree).await?;
        let mut changes = checkout.diff(start, &tree).await?;
        if !others.is_empty() {
            let (own, mut doubtful) = checkout.replay(start, &moves.bases, &tree).await?;
            tree = checkout.patched(start, &own).await?;
            changes = checkout.diff(start, &tree).await?;
            // A file has taken the place of a folder, or the reverse.
            let edited: HashSet<_> = own.iter().map(|it| &it.path).collect();
            doubtful
                .extend(changes.iter().map(|it| it.path.clone()).filter(|it| !edited.contains(it)));
            if !doubtful.is_empty() {
                let message = format!(
                    "the command has left the commit of the task for {}, and its change \
                     cannot be told from the difference to that in {}",
                    others[0].short(),
                    listed(&doubtful)
                );
                flaw = flaw.or(Some(refused(
                    &message,
                    "check those files, which may have conflict markers, and stay on this commit",
                )));
            }
        }
        let filtered = self.filtered(&changes).await?;
        if let Some((change, filter)) = filtered.first() {
            let what =
                if filter == "lfs" { "Git LFS".into() } else { format!("the filter {filter}") };
            let message = format!(
                "{} is a file of {what}, whose contents a result cannot carry",
                change.path.display()
            );
            flaw = flaw.or(Some(refused(&message, "change it outside of the mesh")));
            tree = checkout
                .patched(&tree, &Vec::from_iter(filtered.iter().map(|it| it.0.clone().reversed())))
                .await?;
        }
        let mut head = start.clone();
        if let Some(own) = moves.own_head.filter(|own| own != start) {
            let is_link = |it: &Change| it.new.as_ref().is_some_and(|it| it.mode == GITLINK);
            let links = Vec::from_iter(
                checkout.diff(start, &own).await?.into_iter().filter(is_link).map(|it| it.path),
            );
            flaw = flaw.or((!links.is_empty()).then(|| changed_submodules(&links)));
            if filtered.is_empty() && !self.has_excluded(&own).await? {
                head = own;
            }
        }
        if changes.len() == filtered.len() {
            return Ok((None, flaw));
        }
        let (work, too_large) = self.commit(head, &tree, message).await?;
        Ok((Some(work), flaw.or(too_large)))
    }

    /// Undoes those changes of the setup that the command has not touched.
    async fn without_setup(&self, tree: Oid) -> Result<Oid, Failure> {
        if self.of_setup.is_empty() {
            return Ok(tree);
        }
        let after_setup = self.checkout.patched(&self.checkout.commit, &self.of_setup).await?;
        let touched = self.checkout.diff(&after_setup, &tree).await?;
        let touched: HashSet<_> = touched.iter().map(|it| &it.path).collect();
        let untouched = self.of_setup.iter().filter(|it| !touched.contains(&it.path));
        self.checkout
            .patched(&tree, &Vec::from_iter(untouched.cloned().map(Change::reversed)))
            .await
    }

    /// Whether one of the command's commits has a file that never enters a result.
    async fn has_excluded(&self, head: &Oid) -> Result<bool, Failure> {
        if self.excluded.is_empty() {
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
        Ok(log.paths().await?.iter().any(|path| self.excluded.contains(path)))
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
            checkout.git(&["diff-tree", "-p", "-M", start, &commit]).head(MAX_DIFF).await?;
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

/// Returns the merge commit.
async fn merge(checkout: &Checkout<'_>, (id, commit): &Dependency) -> Result<Oid, Failure> {
    let merge = checkout.git(&[
        "merge",
        "--quiet",
        "--no-edit",
        "-m",
        &format!("Merge the task {id}"),
        commit,
    ]);
    if let Err(why) = merge.run().await {
        let unmerged = checkout.git(&["ls-files", "--unmerged"]).text().await?;
        let mut paths =
            Vec::from_iter(unmerged.lines().filter_map(|line| Some(line.split_once('\t')?.1)));
        paths.dedup();
        let message = format!(
            "the result of the dependency {id} conflicts with the base or an earlier \
             dependency, in {}",
            listed(&paths)
        );
        let help = "fetch and merge the branches, and add the task again from there";
        return Err(if paths.is_empty() { why } else { refused(&message, help) });
    }
    checkout.git(&["rev-parse", "HEAD"]).oid().await
}

impl Work {
    /// The result, or the checkpoint.
    pub(crate) fn encode(&self) -> Option<Vec<u8>> {
        Some(self.header.encode(&self.diff, self.bundle.as_ref()?))
    }

    /// Stores it in the clone, and returns the name of its ref.
    pub(crate) async fn keep_in(
        &self,
        clone: &Repository,
        branch: &str,
    ) -> Result<String, Failure> {
        let name = format!("refs/knhk-mesh/kept/{branch}/{}", self.header.commit.short());
        let _lock = clone.lock().await?;
        let fetch = clone.git(&[
            "-c",
            "protocol.file.allow=always",
            "fetch",
            "--quiet",
            "--no-tags",
            "--no-write-fetch-head",
            "--no-recurse-submodules",
        ]);
        fetch
            .arguments([&self.git_dir])
            .arguments([format!("HEAD:{name}")])
            .run()
            .await
            .map(|()| name)
    }
}
