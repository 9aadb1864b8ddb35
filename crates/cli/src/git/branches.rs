//! Makes the local branch of a result, and never moves one that has commits of the user.

use super::repository::Repository;
use super::task::Oid;
use crate::failure::{Code, Failure};

impl Repository {
    /// Returns the tip of the branch, and whether it is new. Only a branch that is still at
    /// unfinished work, and is not checked out, moves on to later work.
    pub(crate) async fn make_branch(
        &self,
        branch: &str,
        commit: &Oid,
        is_unfinished: bool,
    ) -> Result<(Oid, bool), Failure> {
        let (name, mark) =
            (format!("refs/heads/{branch}"), format!("refs/knhk-mesh/unfinished/{branch}"));
        let mut is_new = true;
        match self.resolve(&name).await {
            // The empty old value makes git refuse a branch that exists.
            None => self.git(&["update-ref", "--create-reflog", &name, commit, ""]).run().await?,
            Some(tip) if self.resolve(&mark).await.as_ref() == Some(&tip) => {
                is_new = tip != *commit;
                if is_new {
                    self.git(&["branch", "--force", "--no-track", branch, commit]).run().await?;
                }
            }
            Some(tip) if self.stems_from(&name, &tip, commit).await => return Ok((tip, false)),
            Some(_) => {
                let message = format!("the branch {branch} has other commits, and stays as it is");
                let help = format!("rename it with `git branch -m {branch} NAME`, and fetch again");
                return Err(Failure::new(Code::Conflict, &message, &help));
            }
        }
        if is_unfinished {
            self.git(&["update-ref", &mark, commit]).run().await?;
        } else if self.resolve(&mark).await.is_some() {
            self.git(&["update-ref", "-d", &mark]).run().await?;
        }
        Ok((commit.clone(), is_new))
    }

    /// Whether the ref `name` has `commit`, or had it before the user rebased or amended it.
    pub(crate) async fn stems_from(&self, name: &str, tip: &Oid, commit: &Oid) -> bool {
        if self.is_ancestor(commit, tip).await {
            return true;
        }
        let log = self.git(&["rev-list", "--walk-reflogs", name, "--"]).text().await;
        log.is_ok_and(|log| log.lines().any(|line| line == &**commit))
    }
}
