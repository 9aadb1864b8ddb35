//! The worktree of one attempt. Its HEAD is detached, and its repository is its own.

use std::path::Path;

use super::dependencies::Dependency;
use super::repository::{Git, NUMSTAT, Repository};
use crate::control::git_task::{GitResult, Oid, Tokens};
use crate::failure::{Failure, Local};
use crate::supervisor::scratch::Scratch;

/// How much of its diff a result carries, for readers without git.
const MAX_DIFF: usize = 64 << 10;
/// A parallel checkout takes half as much CPU time again, which fewer cores do not make up for.
const MIN_CORES: usize = 4;
/// The mode of a submodule in a tree.
const GITLINK: &str = "160000";

pub(crate) struct Worktree<'a> {
    repository: &'a Repository,
    pub(crate) folder: &'a Path,
    base: Oid,
    /// The commit with which the command begins.
    start: Oid,
}

fn refused(message: &str, help: &str) -> Failure {
    Failure::new(Local::Git, &message, help)
}

impl<'a> Worktree<'a> {
    /// Checks out `base`, merged with the `dependencies`.
    pub(crate) async fn add(
        repository: &'a Repository,
        Scratch { folder, .. }: &'a Scratch,
        base: &Oid,
        dependencies: &[Dependency],
    ) -> Result<Self, Failure> {
        let mut own = Worktree { repository, folder, base: base.clone(), start: base.clone() };
        let mut rest = dependencies;
        while let [(_, commit), later @ ..] = rest
            && repository.is_ancestor(&own.start, commit).await
        {
            (own.start, rest) = (commit.clone(), later);
        }
        repository.add_worktree(folder, &own.start).await?;
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        let parallel: &[&str] = if cores < MIN_CORES { &[] } else { &["-c", "checkout.workers=0"] };
        own.git(&[parallel, &["read-tree", "--reset", "-u", "HEAD"]].concat()).bytes().await?;
        for dependency in rest {
            own.merge(dependency).await?;
        }
        Ok(own)
    }

    fn git(&self, arguments: &[&str]) -> Git<'a> {
        self.repository.git(arguments).in_worktree(self.folder)
    }

    async fn descends_from_start(&self, commit: &Oid) -> bool {
        *commit == self.start
            || self.git(&["merge-base", "--is-ancestor", &self.start, commit]).bytes().await.is_ok()
    }

    async fn merge(&mut self, (id, commit): &Dependency) -> Result<(), Failure> {
        let options = ["--quiet", "--ff", "--no-edit", "--no-gpg-sign", "--no-verify-signatures"];
        let merge = self.git(&["merge", "-m", &format!("Merge the task {id}")]).arguments(options);
        if let Err(why) = merge.arguments([&**commit]).bytes().await {
            let paths = self.git(&["diff", "--name-only", "--diff-filter=U"]).text().await?;
            let paths = paths.lines().take(5).collect::<Vec<_>>().join(", ");
            let message = format!(
                "the result of the dependency {id} conflicts with the base or an earlier \
                 dependency, in {paths}"
            );
            let help = "fetch and merge the branches, and add the task again from there";
            return Err(if paths.is_empty() { why } else { refused(&message, help) });
        }
        self.start = self.git(&["rev-parse", "HEAD"]).oid().await?;
        Ok(())
    }

    /// Commits what the command has left, on top of its own commits. Returns `None` if the files
    /// are as they were.
    pub(crate) async fn commit(&self, message: &str) -> Result<Option<Oid>, Failure> {
        if !self.folder.join(".git").exists() {
            return Err(refused("the command has removed its worktree", "keep the file .git"));
        }
        // This is the only pass over all files.
        self.git(&["add", "--all"]).bytes().await?;
        self.check_submodules().await?;
        let tree = self.git(&["write-tree"]).oid().await?;
        let changes = self.git(&["diff-tree", "-r", "-z", &self.start, &tree]).bytes().await?;
        if changes.is_empty() {
            return Ok(None);
        }
        self.check_changes(&changes).await?;
        let mut commit = match self.git(&["rev-parse", "HEAD"]).oid().await {
            Ok(head) if self.descends_from_start(&head).await => head,
            _ => self.start.clone(),
        };
        if self.git(&["rev-parse", &format!("{}^{{tree}}", &*commit)]).oid().await? != tree {
            let create = self.git(&["commit-tree", "--no-gpg-sign", "-p", &commit, &tree]);
            commit = create.input(message.replace('\0', "")).oid().await?;
        }
        self.git(&["update-ref", "--no-deref", "HEAD", &commit]).bytes().await?;
        Ok(Some(commit))
    }

    /// Undoes all changes of the command, except those to ignored files.
    pub(crate) async fn reset(&self) -> Result<(), Failure> {
        self.git(&["reset", "--quiet", "--hard", &self.start]).bytes().await?;
        self.git(&["clean", "--quiet", "--force", "-d"]).bytes().await.map(drop)
    }

    /// `git add` passes over what is inside the folder of a submodule, so that would be lost.
    async fn check_submodules(&self) -> Result<(), Failure> {
        if !self.folder.join(".gitmodules").exists() {
            return Ok(());
        }
        let entries = self.git(&["ls-files", "--stage", "-z"]).text().await?;
        let links = entries.split('\0').filter(|entry| entry.starts_with(GITLINK));
        for (_, path) in links.filter_map(|entry| entry.split_once('\t')) {
            let folder = self.folder.join(path);
            let is_changed = if folder.join(".git").exists() {
                let diff = ["--literal-pathspecs", "diff-files", "--ignore-submodules=none", "--"];
                !self.git(&diff).arguments([path]).bytes().await?.is_empty()
            } else {
                folder.read_dir().is_ok_and(|mut files| files.next().is_some())
            };
            if is_changed {
                return Err(changed_submodule(path));
            }
        }
        Ok(())
    }

    /// Refuses changes whose contents a bundle does not carry. `changes` is a raw diff.
    async fn check_changes(&self, changes: &[u8]) -> Result<(), Failure> {
        let (fields, mut paths) = (Vec::from_iter(changes.split(|byte| *byte == 0)), Vec::new());
        for [modes, path] in fields.as_chunks().0 {
            match modes.split(|byte| *byte == b' ').nth(1).unwrap_or_default() {
                b"000000" => {}
                mode if mode == GITLINK.as_bytes() => {
                    return Err(changed_submodule(&String::from_utf8_lossy(path)));
                }
                _ => paths.extend(path.iter().chain(b"\0")),
            }
        }
        let check = self.git(&["check-attr", "--stdin", "-z", "filter"]);
        let filters = check.input(paths).text().await?;
        let filters: Vec<_> = filters.split('\0').collect();
        match filters.as_chunks().0.iter().find(|[_, _, filter]| *filter == "lfs") {
            Some([path, ..]) => Err(refused(
                &format!("{path} is a file of Git LFS, whose contents a result cannot carry"),
                "change it outside of the mesh",
            )),
            None => Ok(()),
        }
    }

    /// The result for `commit`, which is HEAD. Its bundle has all commits after the base.
    pub(crate) async fn result(
        &self,
        commit: Oid,
        message: String,
        tokens: Option<Tokens>,
        denied: &[String],
    ) -> Result<Vec<u8>, Failure> {
        let diff = self.git(&["diff-tree", "-p", "-M", &self.start, &commit]);
        let (diff, diff_truncated) = diff.head(MAX_DIFF).await?;
        let bundle = self.git(&["bundle", "create", "--quiet", "-", "HEAD", "--not", &self.base]);
        let bundle = bundle.bytes().await?;
        let size = self.git(&NUMSTAT).arguments([&*self.start, &*commit]).size().await?;
        let (start, diff_bytes) = (self.start.clone(), diff.len());
        let header = GitResult {
            version: 1,
            message,
            start,
            commit,
            size,
            tokens,
            denied: denied.into(),
            diff_bytes,
            diff_truncated,
        };
        Ok(header.encode(&diff, &bundle))
    }
}

fn changed_submodule(path: &str) -> Failure {
    let message =
        format!("{path} is a submodule or another repository, whose changes a result cannot carry");
    refused(&message, "add the task in that repository")
}
