//! The requests of one holder for a claim or a set of paths. Commands and MCP tools share them.

use std::hash::{BuildHasher, RandomState};
use std::time::Duration;

use knhk_mesh::clock::WallClock;
use knhk_mesh::lease::{Deadline, Renewal};
use knhk_mesh_gateway::claims::{Act, Acted, Verb};
use knhk_mesh_gateway::operations::{ActOnClaim, ActOnPaths};
use knhk_mesh_gateway::reservations::Reservation;

use super::lease::{Held, OnExpiry, Renew};
use super::link::Link;
use super::retry::Retry;
use crate::failure::{Code, Failure};
use crate::flags::millis;
use crate::process::boxed;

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
    /// How long the claim stays done; `None` for the default.
    pub(crate) done_for: Option<Duration>,
}

/// A nonce that no other process has.
pub(crate) fn random_nonce() -> u64 {
    RandomState::new().hash_one(std::process::id())
}

impl Claimant {
    pub(crate) const fn new(link: Link, name: String, nonce: u64, ttl: Duration) -> Self {
        Claimant { link, name, nonce, ttl, paths: Vec::new(), done_for: None }
    }

    /// Sends one request. Returns the fence, and the deadline of a claim that was granted.
    pub(crate) async fn act(&self, action: Verb) -> Result<(Option<u64>, Deadline), Failure> {
        let (name, nonce, ttl_ms) = (self.name.as_str(), self.nonce, millis(self.ttl));
        let deadline = Deadline::after(self.ttl, WallClock::system());
        let Acted { fence } = if self.paths.is_empty() {
            let request = ActOnClaim::new(name, Act { action, nonce, ttl_ms });
            self.link.call(request.done_for_ms(self.done_for.map(millis))).await?
        } else {
            let mut reservation = Reservation::new(action, nonce, self.paths.clone());
            reservation.ttl_ms = Some(ttl_ms);
            self.link.call(ActOnPaths::new(name, reservation)).await?
        };
        Ok((fence, deadline))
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
