//! The tools `claim` and `release`. A session renews its claims, and frees them when it ends.

use std::collections::BTreeMap;
use std::hash::{BuildHasher, RandomState};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use knhk_mesh::clock::WallClock;
use knhk_mesh::leaders::Deadline;
use knhk_mesh_gateway::claims::{Act, Acted, Verb};
use knhk_mesh_gateway::{Method, Request};
use serde_json::json;
use tokio::time::{Instant, sleep};

use super::Answer;
use super::node::RETRY;
use super::session::Session;
use crate::exit;
use crate::failure::Failure;

/// How long others wait for the claims of a session that was killed.
const TTL: Duration = Duration::from_secs(30);
/// The most claims of a session. They are renewed one after the other.
const MAX_CLAIMS: usize = 64;

pub(super) struct Claims {
    nonce: u64,
    leases: Mutex<BTreeMap<String, Lease>>,
}

struct Lease {
    fence: Option<u64>,
    deadline: Deadline,
    is_lost: bool,
}

impl Claims {
    pub(super) fn new() -> Self {
        Claims { nonce: RandomState::new().hash_one(std::process::id()), leases: Mutex::default() }
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<String, Lease>> {
        self.leases.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn names(&self, wanted: impl Fn(&Lease) -> bool) -> Vec<String> {
        self.lock()
            .iter()
            .filter(|(_, lease)| wanted(lease))
            .map(|(name, _)| name.clone())
            .collect()
    }

    pub(super) fn held(&self) -> Vec<String> {
        self.names(|lease| !lease.is_lost && !lease.deadline.left().is_zero())
    }

    /// The claims that others may have by now. Until the agent is told, a late renewal can still
    /// save one, as after a sleep of the only leader.
    pub(super) fn tell_lost(&self) -> Vec<String> {
        self.lock().values_mut().for_each(|lease| lease.is_lost |= lease.deadline.left().is_zero());
        self.names(|lease| lease.is_lost)
    }
}

impl Session {
    /// Repeats the request during an election or a restart of the node.
    async fn act(&self, name: &str, action: Verb) -> Result<Lease, Failure> {
        let act = Act { action, nonce: self.claims.nonce, ttl_ms: TTL.as_millis() as u64 };
        let began = Instant::now();
        loop {
            let deadline = Deadline::after(TTL, WallClock::system());
            let request = Request::named(Method::POST, "/v1/claims", name).json(&act);
            let why = match self.link.act(request).await {
                Ok(Acted { fence }) => return Ok(Lease { fence, deadline, is_lost: false }),
                Err(why) => why,
            };
            let may_pass = [exit::PARTITIONED, exit::UNREACHABLE].contains(&why.exit_code);
            if !may_pass || began.elapsed() >= self.link.reach.patience() {
                return Err(why);
            }
            sleep(RETRY).await;
        }
    }

    pub(super) async fn claim(&self, name: String) -> Answer {
        if self.claims.lock().keys().filter(|other| **other != name).count() >= MAX_CLAIMS {
            let message = format!("an agent can have {MAX_CLAIMS} claims");
            return Err(Failure::new("quota_exceeded", &message, "release one first"));
        }
        match self.act(&name, Verb::Take).await {
            Ok(lease) => {
                let answer = json!({ "claimed": true, "fence": lease.fence });
                self.claims.lock().insert(name, lease);
                Ok(answer)
            }
            Err(why) if [exit::TAKEN, exit::DONE].contains(&why.exit_code) => {
                self.claims.lock().remove(&name);
                let claim = why.to_json();
                Ok(json!({ "claimed": false, "holder": claim["holder"], "state": claim["state"] }))
            }
            Err(why) => Err(why),
        }
    }

    pub(super) async fn release(&self, name: String, done: bool) -> Answer {
        let Some(lease) = self.claims.lock().remove(&name) else {
            let message = format!("you have no claim called {name:?}");
            return Err(Failure::new("not_found", &message, "whoami lists your claims"));
        };
        if let Err(why) = self.act(&name, if done { Verb::Done } else { Verb::Release }).await {
            if why.exit_code != exit::LOST {
                self.claims.lock().insert(name, lease);
            }
            return Err(why);
        }
        Ok(json!({ "released": true, "done": done }))
    }

    pub(super) async fn renew_claims(&self) {
        for name in self.claims.names(|one| !one.is_lost && one.deadline.left() < TTL * 5 / 6) {
            let fence = self.claims.lock().get(&name).map(|lease| lease.fence);
            let renewed = self.act(&name, Verb::Renew).await;
            let mut leases = self.claims.lock();
            // The agent may have released the claim meanwhile, and taken it again.
            match (leases.get_mut(&name).filter(|lease| Some(lease.fence) == fence), renewed) {
                (Some(lease), Ok(renewed)) => lease.deadline = renewed.deadline,
                (Some(lease), Err(why)) => lease.is_lost |= why.exit_code == exit::LOST,
                (None, _) => {}
            }
        }
    }

    pub(super) async fn release_claims(&self) {
        for name in self.claims.names(|_| true) {
            // Otherwise the claim expires.
            let _ = self.act(&name, Verb::Release).await;
        }
    }
}
