//! The tools `claim` and `release`. A session renews its claims, and frees them when it ends.

use std::collections::BTreeMap;
use std::hash::{BuildHasher, RandomState};
use std::sync::atomic::{AtomicU64, Ordering};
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
    /// It changes with each release, so that a late one cannot free a later claim.
    nonce: AtomicU64,
    leases: Mutex<BTreeMap<String, Lease>>,
}

struct Lease {
    nonce: u64,
    /// How the agent has asked to end the claim, which may have happened.
    ending: Option<Verb>,
    fence: Option<u64>,
    deadline: Deadline,
    is_lost: bool,
}

impl Claims {
    pub(super) fn new() -> Self {
        Claims {
            nonce: RandomState::new().hash_one(std::process::id()).into(),
            leases: Mutex::default(),
        }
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
        self.names(|lease| {
            !lease.is_lost && lease.ending.is_none() && !lease.deadline.left().is_zero()
        })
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
    async fn act(&self, name: &str, nonce: u64, action: Verb) -> Result<Lease, Failure> {
        let act = Act { action, nonce, ttl_ms: TTL.as_millis() as u64 };
        let began = Instant::now();
        loop {
            let deadline = Deadline::after(TTL, WallClock::system());
            let request = Request::named(Method::POST, "/v1/claims", name).json(&act);
            let why = match self.link.act(request).await {
                Ok(Acted { fence }) => {
                    return Ok(Lease { nonce, ending: None, fence, deadline, is_lost: false });
                }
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
        let kept = |lease: &&Lease| lease.ending.is_none();
        let nonce = self.claims.lock().get(&name).filter(kept).map(|lease| lease.nonce);
        let nonce = nonce.unwrap_or_else(|| self.claims.nonce.load(Ordering::Relaxed));
        match self.act(&name, nonce, Verb::Take).await {
            Ok(lease) => {
                let fence = lease.fence;
                let mut answer = json!({ "claimed": true, "fence": fence });
                if self.claims.lock().insert(name, lease).is_some_and(|old| old.fence != fence) {
                    answer["help"] = "You had lost this claim, so others may have had it.".into();
                }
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
        let verb = if done { Verb::Done } else { Verb::Release };
        self.claims.nonce.fetch_add(1, Ordering::Relaxed);
        let nonce = self.claims.lock().get_mut(&name).map(|lease| {
            lease.ending = Some(verb);
            lease.nonce
        });
        let Some(nonce) = nonce else {
            let message = format!("you have no claim called {name:?}");
            return Err(Failure::new("not_found", &message, "whoami lists your claims"));
        };
        self.end_claim(&name, nonce, verb).await?;
        Ok(json!({ "released": true, "done": done }))
    }

    async fn end_claim(&self, name: &str, nonce: u64, verb: Verb) -> Result<(), Failure> {
        let ended = self.act(name, nonce, verb).await.map(drop);
        if ended.as_ref().err().is_none_or(|why| why.exit_code == exit::LOST) {
            self.claims.lock().retain(|other, lease| other != name || lease.nonce != nonce);
        }
        ended
    }

    pub(super) async fn renew_claims(&self) {
        for name in self.claims.names(|one| !one.is_lost && one.deadline.left() < TTL * 5 / 6) {
            let known = self.claims.lock().get(&name).map(|one| (one.nonce, one.fence, one.ending));
            let Some((nonce, fence, ending)) = known else { continue };
            if let Some(verb) = ending {
                // The next renewal tries again.
                let _ = self.end_claim(&name, nonce, verb).await;
                continue;
            }
            let renewed = self.act(&name, nonce, Verb::Renew).await;
            let mut leases = self.claims.lock();
            // The agent may have released the claim meanwhile, and taken it again.
            match (leases.get_mut(&name).filter(|lease| lease.fence == fence), renewed) {
                (Some(lease), Ok(renewed)) => lease.deadline = renewed.deadline,
                (Some(lease), Err(why)) => lease.is_lost |= why.exit_code == exit::LOST,
                (None, _) => {}
            }
        }
    }

    pub(super) async fn release_claims(&self) {
        let leases = std::mem::take(&mut *self.claims.lock());
        for (name, lease) in leases {
            // Otherwise the claim expires.
            let _ = self.act(&name, lease.nonce, lease.ending.unwrap_or(Verb::Release)).await;
        }
    }
}
