//! What a reviewer has to know about the branches that `task fetch` has made.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use serde::Serialize;

use super::command::{listed, split_paths};
use super::repository::Repository;
use super::task::{GitResult, Oid};
use crate::failure::Failure;
use crate::output::formatting::{counted, keep_start};

/// The first line of a private key, as in PEM files and in JSON.
const PRIVATE_KEY: &str = r"-G-----BEGIN [A-Z0-9 ]*PRIVATE KEY( BLOCK)?-----(\\[nr]|[[:space:]]*$)";
/// The most pairs of branches that one run merges.
const MAX_PAIRS: usize = 500;

#[derive(Default, Serialize)]
pub(crate) struct Review {
    /// The files that the worker has committed, in a project that has hooks for commits.
    without_hooks: Vec<String>,
    /// How many commits lack the signature that this clone gives its own.
    unsigned: usize,
    /// The files in which it conflicts with `HEAD`, and with each other branch.
    conflicts: BTreeMap<String, Vec<String>>,
    /// Whether git is too old to merge in memory, so that `conflicts` are only shared files.
    conflicts_unchecked: bool,
    /// The files named `.env`, and those with a private key, that one of its commits adds.
    pub(crate) secrets: Vec<String>,
    /// What the worker says that the branch lacks.
    notes: Vec<String>,
}

/// A local branch, as it is now.
pub(crate) struct Branch {
    pub(crate) name: String,
    pub(crate) base: Oid,
    pub(crate) tip: Oid,
}

fn names(paths: impl IntoIterator<Item = PathBuf>) -> Vec<String> {
    BTreeSet::from_iter(paths).iter().map(|path| path.to_string_lossy().into()).collect()
}

impl Review {
    /// `task` is `QUEUE/ID`.
    pub(crate) async fn of(
        repository: &Repository,
        task: &str,
        result: &GitResult,
        Branch { base, tip, .. }: &Branch,
    ) -> Result<Self, Failure> {
        let log_of = |range: &[&str], options: &[&str]| {
            let log = repository.git(&[
                "-c",
                "diff.relative=false",
                "log",
                "--no-show-signature",
                "--no-color",
                "--no-textconv",
                "--no-ext-diff",
            ]);
            log.arguments(options)
                .arguments(range)
                .arguments(["--exclude=*/mesh/*", "--remotes", "--"])
                .bounded()
        };
        let own = [tip, "--not", base];
        let log = |options: &[&str]| log_of(&own, options);
        let files = ["-m", "--format=", "--name-only", "--no-renames", "-z", "--diff-filter=AMT"];
        let mut secrets = Vec::new();
        // After a review, the base has the commits of an earlier task.
        for range in [&own[..], &[base, "--not", "--exclude=mesh/*", "--branches"]] {
            secrets.extend(
                log_of(range, &[&files[..], &["--text", PRIVATE_KEY]].concat()).paths().await?,
            );
            let added =
                log_of(range, &[&files[..5], &["--diff-filter=A"]].concat()).paths().await?;
            secrets.extend(added.into_iter().filter(|path| path.ends_with(".env")));
        }
        let mut review =
            Review { secrets: names(secrets), notes: result.notes.clone(), ..Review::default() };
        if result.has_hooks || repository.has_commit_hooks() {
            let trailer = format!("--grep=Task: {task}");
            review.without_hooks =
                names(log(&[&files[..5], &["--fixed-strings", &trailer]].concat()).paths().await?);
        }
        if repository.settings.is_true("commit.gpgsign") {
            let raw = log(&["--format=raw"]).text().await?;
            let count = |start| raw.lines().filter(|line| line.starts_with(start)).count();
            review.unsigned = count("commit ").saturating_sub(count("gpgsig"));
        }
        Ok(review)
    }

    pub(crate) fn lines(&self, Branch { name, base, .. }: &Branch) -> Vec<String> {
        let mut lines = Vec::from_iter(self.notes.iter().take(10).map(|it| keep_start(it, 500)));
        if !self.secrets.is_empty() {
            lines.push(format!("warning: it may add a secret: {}", listed(&self.secrets)));
        }
        if !self.without_hooks.is_empty() {
            lines.push(format!(
                "committed without the project's hooks: {}",
                listed(&self.without_hooks)
            ));
        }
        if self.unsigned > 0 {
            lines.push(format!(
                "{} not signed; `git rebase -f -S {} {name}` signs",
                counted(self.unsigned, "commit"),
                base.short()
            ));
        }
        let verb = if self.conflicts_unchecked { "may conflict" } else { "conflicts" };
        let conflicts = self.conflicts.iter().take(5);
        lines.extend(
            conflicts.map(|(other, paths)| format!("{verb} with {other} in {}", listed(paths))),
        );
        lines.extend(
            (self.conflicts.len() > 5)
                .then(|| format!("{verb} with {} more branches", self.conflicts.len() - 5)),
        );
        lines
    }
}

/// Fills in the conflicts. Returns false if there were too many pairs to merge them all.
pub(crate) async fn find_conflicts(
    repository: &Repository,
    all: &mut [(&Branch, &mut Review)],
) -> bool {
    let changed = async |from: &str, to: &str| {
        let diff =
            repository.git(&["diff-tree", "-r", "-z", "--name-only", "--merge-base", from, to]);
        BTreeSet::from_iter(diff.bounded().paths().await.unwrap_or_default())
    };
    // Returns the files, and whether they are only shared.
    let conflicts = async |a: &Oid, b: &Oid| {
        let merge = repository.git(&[
            "merge-tree",
            "--write-tree",
            "--name-only",
            "--no-messages",
            "-z",
            a,
            b,
        ]);
        match merge.bounded().code_and_bytes().await {
            Ok((_, printed)) => (names(split_paths(&printed).into_iter().skip(1)), false),
            // That needs git 2.38.
            Err(_) => {
                (names(changed(a, b).await.intersection(&changed(b, a).await).cloned()), true)
            }
        }
    };
    let (head, mut open, mut pairs) =
        (repository.resolve("HEAD").await, Vec::<(usize, BTreeSet<PathBuf>)>::new(), 0);
    for at in 0..all.len() {
        let Branch { base, tip, name } = all[at].0;
        let mut found = Vec::new();
        if let Some(head) = &head {
            if repository.is_ancestor(tip, head).await {
                continue;
            }
            found.push((None, conflicts(head, tip).await));
        }
        let own = changed(head.as_ref().unwrap_or(base), tip).await;
        for (other, _) in open.iter().filter(|(_, paths)| !paths.is_disjoint(&own)) {
            pairs += 1;
            if pairs <= MAX_PAIRS {
                found.push((Some(*other), conflicts(&all[*other].0.tip, tip).await));
            }
        }
        for (other, (paths, is_unchecked)) in found.into_iter().filter(|it| !it.1.0.is_empty()) {
            let other_name = other.map_or("HEAD", |other| &all[other].0.name).to_owned();
            for (own, with) in [(Some(at), other_name), (other, name.clone())] {
                if let Some((_, review)) = own.map(|own| &mut all[own]) {
                    review.conflicts.insert(with, paths.clone());
                    review.conflicts_unchecked = is_unchecked;
                }
            }
        }
        open.push((at, own));
    }
    pairs <= MAX_PAIRS
}

/// Whether `--allow-file` has named `path`.
pub(crate) fn is_allowed(path: &str, allowed: &[PathBuf]) -> bool {
    allowed.iter().any(|it| it.strip_prefix(".").unwrap_or(it) == Path::new(path))
}
