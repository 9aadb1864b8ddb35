//! Gets commits and files from the clone's remote, also for a shallow or partial clone.

use super::repository::Repository;
use super::task::Oid;
use crate::failure::{Failure, Local};

/// With these options, a fetch gets only what it names, and leaves no `FETCH_HEAD`.
pub(super) const FETCH_OPTIONS: [&str; 4] =
    ["--quiet", "--no-tags", "--no-write-fetch-head", "--no-recurse-submodules"];
/// By how many commits a shallow clone is deepened, one step after the other.
const DEPTHS: [u32; 3] = [32, 512, 8_192];

impl Repository {
    /// The remote that the workers are taken to have: `origin`, or else the first one.
    pub(super) async fn remote(&self) -> Result<Option<String>, Failure> {
        let all = self.git(&["remote"]).text().await?;
        Ok(all.lines().find(|name| *name == "origin").or(all.lines().next()).map(String::from))
    }

    /// Fetches the remote's branches, and leaves the user's remote-tracking branches as they are,
    /// on which `push --force-with-lease` relies. Returns the outcome, for an error message.
    pub(super) async fn fetch_remote(&self, deepen: Option<u32>) -> String {
        let Ok(Some(remote)) = self.remote().await else { return "the clone has no remote".into() };
        let fetch = self
            .git(&["-c", "fetch.pruneTags=false", "fetch", "--prune", "--refmap="])
            .arguments(FETCH_OPTIONS);
        let fetch = fetch.arguments(deepen.map(|depth| format!("--deepen={depth}")));
        match fetch.arguments(["--", &remote, "+refs/heads/*:refs/knhk-mesh/remote/*"]).run().await
        {
            Ok(()) => format!("fetching {remote} did not help"),
            Err(why) => why.message,
        }
    }

    /// The next depth for [`Self::fetch_remote`] after so many steps, if the clone is shallow.
    pub(super) fn next_depth(&self, steps: usize) -> Option<u32> {
        let depth = *DEPTHS.get(steps)?;
        if self.common.join("shallow").exists() { Some(depth) } else { None }
    }

    /// Gets the commit at which a task has this submodule. Returns whether that has worked.
    pub(super) async fn obtain_pinned(&self, commit: &Oid) -> bool {
        let Ok(_lock) = self.lock().await else { return false };
        if !self.has(commit).await
            && let Ok(Some(remote)) = self.remote().await
            && self
                .git(&["fetch"])
                .arguments(FETCH_OPTIONS)
                .arguments(["--", &remote, commit])
                .run()
                .await
                .is_err()
        {
            self.fetch_remote(None).await;
        }
        self.has(commit).await && self.fetch_files(&[commit.to_string()]).await.is_ok()
    }

    /// Gets the files that a partial clone needs to check out `base` and merge `others`.
    pub(super) async fn prefetch(&self, base: &Oid, others: &[&Oid]) -> Result<(), Failure> {
        if self.settings.promisor().is_none() {
            return Ok(());
        }
        let mut commits = vec![base.to_string()];
        for other in others {
            commits.push(other.to_string());
            commits.extend(self.git(&["merge-base", base, other]).text().await);
        }
        let _lock = self.lock().await?;
        self.fetch_files(&commits).await
    }

    /// One request gets the missing trees, and one the missing files.
    async fn fetch_files(&self, commits: &[String]) -> Result<(), Failure> {
        let Some(remote) = self.settings.promisor() else { return Ok(()) };
        for _ in 0..2 {
            let list = self.git(&[
                "rev-list",
                "--objects",
                "--no-object-names",
                "--no-walk",
                "--missing=print",
            ]);
            let objects = list.arguments(commits).text().await?;
            let missing: String = objects
                .lines()
                .filter_map(|it| it.strip_prefix('?'))
                .flat_map(|it| [it, "\n"])
                .collect();
            if missing.is_empty() {
                break;
            }
            let fetch = self.git(&[
                "-c",
                "fetch.negotiationAlgorithm=noop",
                "fetch",
                "--filter=blob:none",
                "--stdin",
            ]);
            fetch
                .arguments(FETCH_OPTIONS)
                .arguments(["--", remote])
                .input(missing)
                .run()
                .await
                .map_err(|why| {
                    let message =
                        format!("this partial clone cannot get the files of the task: {why}");
                    Failure::new(
                        Local::MissingCommit,
                        &message,
                        "check its remote with `git fetch`",
                    )
                })?;
        }
        Ok(())
    }
}
