//! Finds the command's own change if it has moved HEAD to other commits, and applies that to the
//! start of the attempt (ADR 0126).
//!
//! The *base* of a commit is the commit itself, unless the command has made it. Then it is the base
//! of its first parent.

use std::collections::{BTreeMap, HashMap};
use std::path::PathBuf;

use super::change::{Change, Entry};
use super::checkout::Checkout;
use super::command::refused;
use super::private::read_file;
use super::task::Oid;
use crate::failure::Failure;

const MAX_BASES: usize = 32;
/// A reflog tells only in its messages why HEAD has moved. Git does not translate them. This one
/// tells a merge commit from a fast-forward.
const MERGE_MADE: &str = ": Merge made by";
/// Precedes the branch or the commit that a checkout has left.
const CHECKOUT_FROM: &str = "checkout: moving from ";

/// Where HEAD has been.
pub(super) struct Moves {
    /// The bases from which the files may stem. A reflog does not tell whether a reset was hard.
    pub(super) bases: Vec<Oid>,
    /// HEAD, if only commits of the command lie between the start and it.
    pub(super) own_head: Option<Oid>,
    /// The own commits that the command has left for others, with their bases.
    pub(super) left: Vec<(Oid, Oid)>,
}

/// Whether the entry of a reflog with this message has made its commit.
fn makes_commit(message: &str) -> bool {
    let action = message.split(':').next().unwrap_or_default();
    let is_step = ["(pick)", "(continue)", "(squash)", "(fixup)", "(reword)", "(edit)", "(merge)"]
        .iter()
        .any(|it| action.ends_with(it));
    let verb = action.split(' ').next().unwrap_or_default();
    let is_merge = ["merge", "pull"].contains(&verb) && message.contains(MERGE_MADE);
    is_step || is_merge || ["commit", "cherry-pick", "revert", "am"].contains(&verb)
}

impl Checkout<'_> {
    /// Reads the command's reflog. It began at `first`, which is `start` or an own commit on it.
    pub(super) async fn moves(&self, start: &Oid, first: &Oid) -> Result<Moves, Failure> {
        let log = read_file(&self.pair.command.join("logs/HEAD")).unwrap_or_default();
        let parse = |line: &'_ str| {
            let (fields, message) = line.split_once('\t').unwrap_or((line, ""));
            let commit = Oid::try_from(fields.split(' ').nth(1)?.to_owned()).ok()?;
            commit.contains(|it| it != '0').then(|| (commit, message.to_owned()))
        };
        let head = self.pair.head_of_command();
        // HEAD can also move without an entry.
        let entries =
            log.lines().filter_map(parse).chain(head.clone().map(|it| (it, "reset".into())));
        let mut known = HashMap::from([start, first].map(|it| (it.to_string(), start.clone())));
        let (mut bases, mut current, mut has_reset) = (vec![start.clone()], start.clone(), false);
        let (mut previous, mut left) = (first.clone(), Vec::new());
        for (commit, message) in entries {
            left.retain(|(earlier, _)| *earlier != commit);
            if previous != commit && previous != current && self.leaves_commits(&message) {
                left.push((previous, current.clone()));
            }
            previous = commit.clone();
            let base = match known.get(&*commit) {
                Some(base) => base.clone(),
                None if makes_commit(&message) => current.clone(),
                None => self.base_of(&commit, start).await?,
            };
            known.insert(commit.to_string(), base.clone());
            if base != current {
                has_reset |= message.starts_with("reset");
                bases.retain(|other| has_reset && *other != base);
                bases.push(base.clone());
                current = base;
            }
            if bases.len() > MAX_BASES {
                return Err(refused(
                    "the command has moved HEAD too often to determine its change",
                    "let it stay on the commit of the task",
                ));
            }
        }

        // The command may have merged what it had left.
        let mut unmerged = Vec::new();
        for (commit, base) in left {
            let merged = self.git(&["merge-base", "--is-ancestor", &commit, &previous]);
            if merged.run().await.is_err() {
                unmerged.push((commit, base));
            }
        }

        let mut own_head = if current == *start { head } else { None };
        if let Some(head) = own_head.as_ref().filter(|head| *head != start)
            && self.git(&["merge-base", "--is-ancestor", start, head]).run().await.is_err()
        {
            own_head = None;
        }
        Ok(Moves { bases, own_head, left: unmerged })
    }

    /// Whether the entry of a reflog with this message leaves commits that the command may still
    /// want. With a reset, or by deleting their branch, it has discarded them.
    fn leaves_commits(&self, message: &str) -> bool {
        let Some(rest) = message.strip_prefix(CHECKOUT_FROM) else { return false };
        let from = rest.split(' ').next().unwrap_or_default();
        let was_detached = Oid::try_from(from.to_owned()).is_ok();
        was_detached || self.pair.ref_of_command(&format!("refs/heads/{from}")).is_some()
    }

    /// The base of a commit that the reflog does not explain. It may be from another worktree.
    pub(super) async fn base_of(&self, commit: &Oid, start: &Oid) -> Result<Oid, Failure> {
        let fetched = read_file(&self.pair.command.join("FETCH_HEAD")).unwrap_or_default();
        let fetched = fetched
            .lines()
            .filter_map(|line| Oid::try_from(line.split('\t').next()?.to_owned()).ok());
        let known: String =
            fetched.chain([start.clone()]).map(|it| format!("^{}\n", &*it)).collect();
        let walk = self.git(&[
            "rev-list",
            "--first-parent",
            "--parents",
            "--ignore-missing",
            "--stdin",
            commit,
            "--not",
            "--all",
        ]);
        let own = walk.input(known).text().await?;
        let parent = own
            .lines()
            .last()
            .and_then(|oldest| oldest.split(' ').nth(1)?.to_owned().try_into().ok());
        Ok(parent.unwrap_or_else(|| commit.clone()))
    }

    /// The changes that give `start` the edits in `tree`, whose files stem from one of `bases`.
    /// Also returns the paths for which that is not certain, or has left conflict markers.
    pub(super) async fn replay(
        &self,
        start: &Oid,
        bases: &[Oid],
        tree: &Oid,
    ) -> Result<(Vec<Change>, Vec<PathBuf>), Failure> {
        // For each base, its version of the files that differ from it.
        let mut all: Vec<BTreeMap<PathBuf, Option<Entry>>> = Vec::new();
        let mut renamed = Vec::new();
        for base in bases {
            let renames = self.git(&["diff-tree", "-r", "-z", "-M", "--diff-filter=R", base, tree]);
            renamed.extend(renames.paths().await?.into_iter().skip(1).step_by(3));
            all.push(
                self.diff(base, tree).await?.into_iter().map(|it| (it.path, it.old)).collect(),
            );
        }
        // A base is likely unless another one explains a file that it does not.
        let is_likely = |own: &&BTreeMap<_, _>| {
            all.iter().all(|other| own.keys().all(|it| other.contains_key(it)))
        };
        let mut likely = Vec::from_iter(all.iter().filter(is_likely));
        let is_mixed = likely.is_empty();
        if is_mixed {
            likely = all.iter().collect();
        }
        let (mut changes, mut doubtful) = (Vec::new(), Vec::new());
        for mut change in self.diff(start, tree).await? {
            let versions: Option<Vec<_>> =
                likely.iter().map(|base| base.get(&change.path)).collect();
            let Some(versions) = versions else {
                // git has written this version. But the command may have deleted the file itself.
                doubtful.extend((is_mixed && change.new.is_none()).then_some(change.path));
                continue;
            };
            let mut outcomes = Vec::new();
            for version in versions {
                outcomes.push(match (&change.old, version, &change.new) {
                    (ours, base, theirs) if ours == base => (theirs.clone(), true),
                    // Under a new name, the file would lack the edits of the start.
                    (.., None) => (None, !renamed.contains(&change.path)),
                    (Some(ours), Some(base), Some(theirs))
                        if [ours, base, theirs].iter().all(|it| it.is_file()) =>
                    {
                        let (merged, is_clean) = self.merge_file([ours, base, theirs]).await?;
                        (Some(merged), is_clean)
                    }
                    (.., theirs) => (theirs.clone(), false),
                });
            }
            let Some((new, is_clean)) = outcomes.pop() else { continue };
            if !is_clean || outcomes.iter().any(|(other, is_clean)| *other != new || !is_clean) {
                doubtful.push(change.path.clone());
            }
            change.new = new;
            changes.push(change);
        }
        Ok((changes, doubtful))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_merge_makes_a_commit_unless_it_is_a_fast_forward() {
        assert!(makes_commit("merge side: Merge made by the 'ort' strategy."));
        assert!(!makes_commit("merge side: Fast-forward"));
        assert!(!makes_commit("checkout: moving from main to side"));
    }
}
