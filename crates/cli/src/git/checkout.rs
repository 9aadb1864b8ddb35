//! A folder with the files of a commit, as the worker's own repository sees it. Each submodule is
//! a checkout of its own, so that git never looks into another repository.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use super::change::Change;
use super::command::{Environment, Git, listed, refused, split_paths, with_nuls};
use super::private::{self, Pair, metadata_inside};
use super::repository::{GITLINK, Repository, unwritable};
use super::settings::isolated;
use super::task::Oid;
use crate::failure::Failure;

/// A parallel checkout takes half as much CPU time again, which fewer cores do not make up for.
const MIN_CORES: usize = 4;
const MAX_SUBMODULE_DEPTH: usize = 8;

pub(super) struct Checkout<'a> {
    clone: &'a Repository,
    /// The root of the whole worktree.
    scratch: &'a Path,
    pub(super) folder: PathBuf,
    pub(super) pair: Pair,
    /// The commit whose files were checked out.
    pub(super) commit: Oid,
    /// The commit of each submodule, and its files if the clone has them.
    submodules: BTreeMap<PathBuf, (Oid, Option<Checkout<'a>>)>,
    environment: Environment,
}

/// The files of a checkout at one moment.
pub(super) struct Snapshot {
    pub(super) tree: Oid,
    /// The submodules and other repositories whose changes the tree lacks, each with a text that
    /// differs after further changes.
    pub(super) left_out: Vec<(PathBuf, String)>,
}

pub(super) fn changed_submodules(paths: &[PathBuf]) -> Failure {
    let message = format!(
        "{} is a submodule or another repository, whose changes a result cannot carry",
        listed(paths)
    );
    refused(&message, "add the task in that repository")
}

impl<'a> Checkout<'a> {
    /// Makes the repositories in `parent`, with the objects of `source`: the clone, or a submodule.
    pub(super) async fn new(
        (clone, scratch): (&'a Repository, &'a Path),
        source: &Repository,
        (parent, folder): (&Path, &Path),
        commit: &Oid,
    ) -> Result<Self, Failure> {
        let list = source.git(&["for-each-ref", "--format=%(objectname) %(refname) %(symref)"]);
        let refs = list.arguments(["refs/heads", "refs/remotes", "refs/tags"]).bytes().await?;
        let pair = Pair::inside(parent, source);
        pair.create(source, commit, &refs).map_err(|error| unwritable(parent, &error))?;
        fs::create_dir_all(folder).map_err(|error| unwritable(folder, &error))?;
        let environment = [isolated(&pair.worker), clone.identity.clone()].concat();
        let (folder, commit, submodules) = (folder.into(), commit.clone(), BTreeMap::new());
        Ok(Checkout { clone, scratch, folder, pair, commit, submodules, environment })
    }

    pub(super) fn git(&self, arguments: &[&str]) -> Git<'a> {
        self.git_in(&self.folder, arguments)
    }

    fn git_in(&self, folder: &Path, arguments: &[&str]) -> Git<'a> {
        let own = &self.pair.worker;
        let options =
            ["-C".into(), folder.into(), "--git-dir".into(), own.into(), "--work-tree=.".into()];
        Git::new(&self.clone.slot, &options, &self.environment, arguments).in_scratch(self.scratch)
    }

    /// Runs git with another index of the worker's repository.
    pub(super) fn git_with(&self, index: &str, arguments: &[&str]) -> Git<'a> {
        self.git(arguments).env("GIT_INDEX_FILE", self.pair.worker.join(index))
    }

    /// Writes the files of `commit`.
    pub(super) async fn fill(&mut self, commit: &Oid) -> Result<(), Failure> {
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        let parallel: &[&str] = if cores < MIN_CORES { &[] } else { &["-c", "checkout.workers=0"] };
        self.commit = commit.clone();
        self.git(&[parallel, &["read-tree", "--reset", "-u", commit]].concat()).run().await
    }

    /// Checks out the submodules that `source` has, and gives the folder to the command at `head`.
    /// Returns the submodules that stay empty.
    pub(super) async fn finish(
        &mut self,
        source: &Repository,
        head: &Oid,
        depth: usize,
    ) -> Result<Vec<PathBuf>, Failure> {
        let mut empty = Vec::new();
        for (number, (path, commit)) in self.gitlinks().await?.into_iter().enumerate() {
            let mut child = None;
            if depth < MAX_SUBMODULE_DEPTH
                && metadata_inside(&self.folder, &path).is_some_and(|it| it.is_dir())
                && let Some(source) = source.submodule(&path).await
                && source.obtain_pinned(&commit).await
            {
                let places = (&*self.submodule_parent(number), &*self.folder.join(&path));
                let child = child.insert(
                    Checkout::new((self.clone, self.scratch), &source, places, &commit).await?,
                );
                child.fill(&commit).await?;
                let below = Box::pin(child.finish(&source, &commit, depth + 1)).await?;
                empty.extend(below.iter().map(|it| path.join(it)));
            } else {
                empty.push(path.clone());
            }
            self.submodules.insert(path, (commit, child));
        }
        self.pair
            .hand_over(&self.folder, head)
            .map_err(|error| unwritable(&self.folder, &error))?;
        Ok(empty)
    }

    fn submodule_parent(&self, submodule: usize) -> PathBuf {
        self.pair.worker.with_file_name(format!(".knhk-mesh-submodule-{submodule}"))
    }

    async fn gitlinks(&self) -> Result<Vec<(PathBuf, Oid)>, Failure> {
        let entries = self.git(&["ls-files", "--stage", "-z"]).bytes().await?;
        let parse = |entry: &[u8]| {
            let (fields, path) = entry.split_at(memchr::memchr(b'\t', entry)?);
            let commit = str::from_utf8(fields).ok()?.split(' ').nth(1)?.to_owned();
            Some((split_paths(&path[1..]).pop()?, commit.try_into().ok()?))
        };
        let entries = entries.split(|byte| *byte == 0);
        Ok(entries
            .filter(|entry| entry.starts_with(GITLINK.as_bytes()))
            .filter_map(parse)
            .collect())
    }

    /// The files as they are now, without those that are ignored, and new ones that `is_excluded`.
    /// `bases` are the other commits that the command may have checked out.
    pub(super) async fn snapshot(
        &self,
        bases: &[Oid],
        is_excluded: &dyn Fn(&Path) -> bool,
    ) -> Result<Snapshot, Failure> {
        let own = &self.pair.worker;
        private::copy_index(&own.join("index"), &own.join("snapshot"))
            .map_err(|error| unwritable(own, &error))?;
        let git = |arguments: &[&str]| self.git_with("snapshot", arguments);
        let (forced, untracked) = self.ignored_changes().await?;
        let mut new = git(&["ls-files", "-z", "--others", "--exclude-standard"]).paths().await?;
        new.extend(forced);
        new.retain(|path| !is_excluded(path));
        // git lists another repository with a slash at its end.
        let (nested, mut paths): (Vec<_>, Vec<_>) =
            new.into_iter().partition(|path| path.as_os_str().as_bytes().ends_with(b"/"));
        let mut left_out = Vec::from_iter(nested.into_iter().map(|path| (path, String::new())));
        paths.extend(git(&["ls-files", "-z", "--modified"]).paths().await?);
        let find = |path: &Path| metadata_inside(&self.folder, path).map(|it| it.file_type());
        paths.retain(|path| {
            !(self.submodules.contains_key(path) && find(path).is_some_and(|it| it.is_dir()))
        });
        let (present, mut gone): (Vec<_>, Vec<_>) = paths
            .into_iter()
            .partition(|path| find(path).is_some_and(|it| it.is_file() || it.is_symlink()));
        if !gone.is_empty() {
            // A sparse checkout of the command has removed these.
            let tagged = self.listed_by_command(&["-t"]).await.unwrap_or_default();
            let skipped =
                tagged.iter().filter_map(|it| it.as_os_str().as_bytes().strip_prefix(b"S "));
            let skipped = BTreeSet::from_iter(skipped);
            gone.retain(|path| !skipped.contains(path.as_os_str().as_bytes()));
        }
        gone.extend(untracked);
        for (paths, options) in
            [(present, &["--add", "--replace"][..]), (gone, &["--force-remove"])]
        {
            if !paths.is_empty() {
                let update = git(&["update-index"]).arguments(options).arguments(["-z", "--stdin"]);
                update.input(with_nuls(&paths)).run().await?;
            }
        }
        let mut tree = git(&["write-tree"]).oid().await?;
        for base in bases.iter().chain([&self.commit]) {
            tree = self.without_conversions(base, tree).await?;
        }
        for (number, (path, (commit, child))) in self.submodules.iter().enumerate() {
            if find(path).is_some_and(|it| it.is_dir())
                && let Some(state) =
                    Box::pin(self.submodule_state(number, path, commit, child.as_ref())).await?
            {
                left_out.push((path.clone(), state));
            }
        }
        Ok(Snapshot { tree, left_out })
    }

    /// What `git ls-files` lists of the command's index, if that can be read.
    pub(super) async fn listed_by_command(&self, options: &[&str]) -> Option<Vec<PathBuf>> {
        let index = self.pair.command.join("index");
        index.symlink_metadata().ok().filter(fs::Metadata::is_file)?;
        self.git(&["ls-files", "-z"])
            .arguments(options)
            .env("GIT_INDEX_FILE", index)
            .paths()
            .await
            .ok()
    }

    /// The ignored files that the command has added by force, and those that it has untracked.
    async fn ignored_changes(&self) -> Result<(Vec<PathBuf>, Vec<PathBuf>), Failure> {
        let options = ["--cached", "--ignored", "--exclude-standard"];
        let Some(now) = self.listed_by_command(&options).await else {
            return Ok(Default::default());
        };
        let before = self.git(&["ls-files", "-z"]).arguments(options).paths().await?;
        let [now, before] = [now, before].map(BTreeSet::from_iter);
        Ok((now.difference(&before).cloned().collect(), before.difference(&now).cloned().collect()))
    }

    /// Undoes the differences from `base` that only git's conversion has made: a file that is older
    /// than its attributes gets another hash when it is read, although it is as git wrote it.
    async fn without_conversions(&self, base: &Oid, tree: Oid) -> Result<Oid, Failure> {
        let mut changes = self.diff(base, &tree).await?;
        changes.retain(Change::is_edit);
        if changes.is_empty() {
            return Ok(tree);
        }
        let copies = tempfile::tempdir_in(&self.pair.worker)
            .map_err(|error| unwritable(&self.pair.worker, &error))?;
        self.git_with("base", &["read-tree", base]).run().await?;
        let write = self
            .git_in(copies.path(), &["checkout-index", "-z", "--stdin"])
            .env("GIT_INDEX_FILE", self.pair.worker.join("base"));
        write.input(with_nuls(changes.iter().map(|it| &it.path))).run().await?;
        changes.retain(|it| are_equal(&copies.path().join(&it.path), &self.folder.join(&it.path)));
        for change in &mut changes {
            let mode = change.new.take().map(|entry| entry.mode);
            change.new = change.old.clone().zip(mode).map(|(old, mode)| old.with_mode(mode));
        }
        self.patched(&tree, &changes).await
    }

    /// The state of the files of a submodule, if they differ from its commit.
    async fn submodule_state(
        &self,
        number: usize,
        path: &Path,
        commit: &Oid,
        child: Option<&Self>,
    ) -> Result<Option<String>, Failure> {
        let folder = self.folder.join(path);
        let differs = async |child: &Checkout<'_>| {
            let Snapshot { tree, left_out } = child.snapshot(&[], &|_| false).await?;
            let differs = !left_out.is_empty() || !child.diff(commit, &tree).await?.is_empty();
            Ok(differs.then(|| format!("{} {left_out:?}", &*tree)))
        };
        if let Some(child) = child {
            return differs(child).await;
        }
        let link = private::read_file(&folder.join(".git")).unwrap_or_default();
        let Some(git_dir) = link.trim().strip_prefix("gitdir: ") else {
            let count = folder.read_dir().map_or(0, Iterator::count);
            return Ok((count > 0).then(|| count.to_string()));
        };
        // The command has cloned the submodule itself. Only its objects are used.
        let parent = self.submodule_parent(number);
        let _ = fs::remove_dir_all(&parent);
        let mut child =
            Checkout::new((self.clone, self.scratch), self.clone, (&parent, &folder), commit)
                .await?;
        let alternates = format!("{}/objects\n", folder.join(git_dir).display());
        fs::write(child.pair.worker.join("objects/info/alternates"), alternates)
            .map_err(|error| unwritable(&parent, &error))?;
        child.git(&["read-tree", commit]).run().await?;
        child.submodules =
            child.gitlinks().await?.into_iter().map(|(path, it)| (path, (it, None))).collect();
        differs(&child).await
    }
}

fn are_equal(a: &Path, b: &Path) -> bool {
    let size = |path: &Path| path.metadata().ok().map(|it| it.len());
    let hash = |path| {
        Some(blake3::Hasher::new().update_reader(fs::File::open(path).ok()?).ok()?.finalize())
    };
    size(a) == size(b) && hash(a).is_some_and(|it| Some(it) == hash(b))
}
