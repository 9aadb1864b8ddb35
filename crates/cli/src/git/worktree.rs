//! What goes into the worktree of one attempt. `capture.rs` finds the change that comes out.

use std::collections::HashSet;
use std::path::{Path, PathBuf};

use super::change::Change;
use super::checkout::Checkout;
use super::command::{listed, refused};
use super::dependencies::Dependency;
use super::repository::{PRIVATE_PARENT, Repository};
use super::secrets::Secrets;
use super::task::{GitResult, Oid};
use super::{include, private};
use crate::failure::Failure;
use crate::supervisor::scratch::Scratch;

pub(crate) struct Worktree<'a> {
    pub(super) repository: &'a Repository,
    pub(super) checkout: Checkout<'a>,
    pub(crate) folder: &'a Path,
    pub(crate) base: Oid,
    pub(crate) dependencies: Vec<Dependency>,
    /// The base, merged with the dependencies.
    pub(super) start: Oid,
    /// HEAD when the command begins.
    pub(super) first: Oid,
    /// Whether it has the work of an earlier attempt.
    pub(crate) is_resumed: bool,
    /// What it lacks, for the log.
    pub(crate) notes: Vec<String>,
    /// The Python environments that `.worktreeinclude` names in vain.
    pub(crate) environments: Vec<PathBuf>,
    /// The paths that never enter a result.
    pub(super) excluded: HashSet<PathBuf>,
    pub(super) secrets: Secrets,
    /// The files of the earlier attempt that conflict with the base.
    pub(super) conflicts: Vec<PathBuf>,
    pub(super) setup: Setup,
}

/// What `--setup` has left in a worktree.
#[derive(Default)]
pub(super) struct Setup {
    pub(super) changes: Vec<Change>,
    pub(super) left_out: Vec<(PathBuf, String)>,
    /// What was ignored then. An older commit may not ignore it.
    pub(super) ignored: HashSet<PathBuf>,
    pub(super) ended: (i64, i64),
}

impl Setup {
    pub(super) fn has_written(&self, path: &Path) -> bool {
        // git lists changes in the order of the bytes of their paths.
        self.changes.binary_search_by(|it| it.path.as_os_str().cmp(path.as_os_str())).is_ok()
    }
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
            repository.common.join(PRIVATE_PARENT).join(folder.file_name().unwrap_or_default());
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
        notes.extend(included.note());
        let mut secrets = Secrets::default();
        secrets.add(&checkout, &included.copied).await?;
        let conflicts = match unfinished {
            Some(earlier) if is_resumed => earlier.conflicts.iter().map(PathBuf::from).collect(),
            _ => Vec::new(),
        };
        Ok(Worktree {
            repository,
            checkout,
            folder,
            base: base.clone(),
            dependencies: dependencies.into(),
            start,
            first,
            is_resumed,
            notes,
            environments: included.environments,
            excluded: included.copied.into_iter().collect(),
            secrets,
            conflicts,
            setup: Setup::default(),
        })
    }

    /// Reserves a file for a message of the command. Returns false if the task has that path.
    pub(crate) fn reserve(&mut self, name: &str) -> bool {
        self.folder.join(name).symlink_metadata().is_err() && self.excluded.insert(name.into())
    }

    pub(crate) fn read(&self, name: &str) -> Option<String> {
        private::read_file(&self.folder.join(name))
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
}
