//! The requests of one holder for a claim or a set of paths. Commands and MCP tools share them.

use std::hash::{BuildHasher, RandomState};
use std::time::Duration;

use knhk_mesh::Mesh;
use knhk_mesh::clock::WallClock;
use knhk_mesh::lease::{Deadline, Renewal};
use knhk_mesh_gateway::claims::{Act, Acted, Verb};
use knhk_mesh_gateway::operations::{ActOnClaim, ActOnPaths};
use knhk_mesh_gateway::reservations::Reservation;
use serde::{Deserialize, Serialize};

use super::lease::{Held, OnExpiry, Renew};
use super::link::Link;
use super::retry::Retry;
use crate::failure::{Code, Failure};
use crate::flags::millis;
use crate::process::boxed;

/// Paths within one project.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub(crate) struct PathSet {
    pub(crate) project: String,
    pub(crate) paths: Vec<String>,
    /// Whether a reservation goes on without these if the caller lacks the right, or they are too
    /// long. That is for a project that the caller does not know of.
    #[serde(default)]
    pub(crate) is_optional: bool,
}

impl PathSet {
    pub(crate) const fn new(project: String, paths: Vec<String>) -> PathSet {
        PathSet { project, paths, is_optional: false }
    }

    /// The names of the claims that reserve these paths.
    pub(crate) fn claims(&self) -> Vec<String> {
        Mesh::claims_of_paths(&self.project, &self.paths).unwrap_or_default()
    }

    /// Whether it has `path` of `project`, in any spelling.
    pub(crate) fn contains(&self, project: &str, path: &str) -> bool {
        let wanted = Mesh::claims_of_paths(project, &[path]).unwrap_or_default();
        self.claims().iter().any(|name| wanted.contains(name))
    }
}

/// A holder, or would-be holder, of the claim `name`.
#[derive(Clone)]
pub(crate) struct Claimant {
    pub(crate) link: Link,
    pub(crate) name: String,
    /// Distinguishes this holder from others with the same agent and node.
    pub(crate) nonce: u64,
    /// How long the claim lasts without a renewal.
    pub(crate) ttl: Duration,
    /// If not empty, it reserves these paths of the project `name` instead of taking a claim.
    pub(crate) paths: Vec<String>,
    /// The same files as other projects name them, such as a repository around a submodule.
    pub(crate) also: Vec<PathSet>,
    /// How long the claim stays done; `None` for the default.
    pub(crate) done_for: Option<Duration>,
}

/// A nonce that no other process has.
pub(crate) fn random_nonce() -> u64 {
    RandomState::new().hash_one(std::process::id())
}

impl Claimant {
    pub(crate) const fn new(link: Link, name: String, nonce: u64, ttl: Duration) -> Self {
        Claimant { link, name, nonce, ttl, paths: Vec::new(), also: Vec::new(), done_for: None }
    }

    /// The paths in each project; none for a claim.
    pub(crate) fn path_sets(&self) -> Vec<PathSet> {
        if self.paths.is_empty() {
            return Vec::new();
        }

        let mut sets = self.also.clone();
        sets.push(PathSet::new(self.name.clone(), self.paths.clone()));
        sets
    }

    /// Sends one request for each project. Returns the fence, and the deadline of a claim that was
    /// granted. After an error, it may hold the paths of some projects.
    pub(crate) async fn act(&self, action: Verb) -> Result<(Option<u64>, Deadline), Failure> {
        let (nonce, ttl_ms) = (self.nonce, millis(self.ttl));
        let deadline = Deadline::after(self.ttl, WallClock::system());
        if self.paths.is_empty() {
            let request = ActOnClaim::new(self.name.as_str(), Act { action, nonce, ttl_ms });
            let request = request.done_for_ms(self.done_for.map(millis));
            let Acted { fence } = self.link.call(request).await?;
            return Ok((fence, deadline));
        }

        // The own project comes last, and gives the fence.
        let mut fence = None;
        for PathSet { project, paths, is_optional } in self.path_sets() {
            let mut reservation = Reservation::new(action, nonce, paths);
            reservation.ttl_ms = Some(ttl_ms);
            match self.link.call(ActOnPaths::new(project, reservation)).await {
                Ok(acted) => fence = acted.fence,
                Err(why) if is_optional && why.is_any(&[Code::Denied, Code::NotFound]) => {}
                Err(why) => return Err(why),
            }
        }
        Ok((fence, deadline))
    }

    /// Frees its paths, except those in `kept`. If that fails, they expire after their time.
    pub(crate) async fn release_paths_except(&self, kept: &[PathSet]) {
        for PathSet { project, mut paths, .. } in self.path_sets() {
            paths.retain(|path| !kept.iter().any(|set| set.contains(&project, path)));
            if !paths.is_empty() {
                let part = Claimant { name: project, paths, also: Vec::new(), ..self.clone() };
                let _ = part.act_retrying(Verb::Release).await;
            }
        }
    }

    /// Frees what a refused request has got in some projects, except the paths in `kept`.
    pub(crate) async fn undo_partial_take(&self, kept: &[PathSet]) {
        if !self.also.is_empty() {
            self.release_paths_except(kept).await;
        }
    }

    /// Like [`Claimant::act`], but retries until `--timeout` is over, also while the node restarts.
    pub(crate) async fn act_retrying(
        &self,
        action: Verb,
    ) -> Result<(Option<u64>, Deadline), Failure> {
        let mut retry = Retry::within(self.link.connection.request_timeout());
        loop {
            match self.act(action).await {
                Ok(acted) => return Ok(acted),
                Err(why) => retry.after(why).await?,
            }
        }
    }

    /// Keeps renewing the claim that was granted under `fence`.
    pub(crate) fn hold(&self, fence: Option<u64>, deadline: Deadline, on_expiry: OnExpiry) -> Held {
        // A slow answer counts while the lease lasts, whatever `--timeout` is.
        let claimant = Claimant { link: self.link.with_extra_timeout(self.ttl), ..self.clone() };
        let renew: Renew = Box::new(move || {
            let claimant = claimant.clone();
            boxed(async move { claimant.renew(fence).await })
        });
        Held::new(deadline, on_expiry, renew)
    }

    /// Asks once to extend the claim that was granted under `fence`.
    pub(crate) async fn renew(&self, fence: Option<u64>) -> Renewal {
        match self.act(Verb::Renew).await {
            Ok((now, _)) if now == fence => Renewal::Granted,
            Err(why) if !why.is(Code::Lost) => Renewal::Failed,
            _ => Renewal::Refused,
        }
    }
}
