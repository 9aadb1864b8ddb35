//! The tools `claim` and `release`. A session renews its claims, and frees them when it ends.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use knhk_mesh::lease::Renewal;
use knhk_mesh_gateway::claims::Verb;
use schemars::JsonSchema;
use serde::Deserialize;
use serde_json::json;

use super::access::Needs;
use super::answer::Answer;
use super::tool::{Call, Tool};
use crate::control::claimant::{Claimant, random_nonce};
use crate::control::lease::{Held, OnExpiry, Renew};
use crate::failure::{Code, Failure};
use crate::process::boxed;

/// How long others wait for the claims of a session that was killed.
pub(super) const TTL: Duration = Duration::from_secs(30);
/// The maximum number of claims of a session.
const MAX_CLAIMS: usize = 64;

pub(super) fn tools() -> Vec<Tool> {
    let takes = "Takes a name for you alone, until you release it or exit. Use it for shared work \
                 that is in no queue. If `claimed` is false, do something else.";
    let ends = "Ends your claim. Use it when you have finished a task or give it up.";
    vec![
        Tool::new("claim", takes, claim)
            .needs(Needs::Right(knhk_mesh::Verb::Claim))
            .non_destructive()
            .idempotent()
            .closed_world(),
        // Finished work has to be marked as done, even if the client stops waiting.
        Tool::new("release", ends, release)
            .needs(Needs::Right(knhk_mesh::Verb::Claim))
            .idempotent()
            .closed_world()
            .never_cancelled(),
    ]
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct Claim {
    /// The name that all agents use for the work, such as issue-42.
    name: String,
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct Release {
    /// The name that you claimed.
    name: String,
    /// true: it is finished, and nobody can claim it for 30 days. false: others can claim it.
    done: bool,
}

/// The claims of a session.
pub(super) struct Claims {
    /// The nonce of the next claim. It changes with each release, so that a request to release that
    /// arrives late cannot free a later claim of the same name.
    nonce: AtomicU64,
    by_name: Mutex<BTreeMap<String, Entry>>,
}

/// A claim that the agent has taken, and that is not known to be released.
struct Entry {
    claimant: Claimant,
    fence: Option<u64>,
    lease: Held,
    /// `Done` or `Release`, if the agent has asked for that and no leader has confirmed it yet.
    ending: Option<Verb>,
}

async fn claim(Call { session, id }: Call, Claim { name }: Claim) -> Answer {
    let claims = &session.claims;
    if claims.lock().keys().filter(|other| **other != name).count() >= MAX_CLAIMS {
        let message = format!("an agent can have {MAX_CLAIMS} claims");
        return Err(Failure::new(Code::QuotaExceeded, &message, "release one first"));
    }
    // With the same nonce, the leaders grant a claim again to the one who has it.
    let is_kept = |held: &&Entry| held.ending.is_none();
    let nonce = claims.lock().get(&name).filter(is_kept).map(|held| held.claimant.nonce);
    let is_new = nonce.is_none();
    let nonce = nonce.unwrap_or_else(|| claims.nonce.load(Ordering::Relaxed));
    let claimant = Claimant::new(session.link.clone(), name.clone(), nonce, TTL);
    if is_new {
        let unwanted = claimant.clone();
        session
            .undo
            .on_cancel(id, |session| async move { session.claims.undo_take(unwanted).await });
    }
    let (fence, deadline) = match claimant.act_retrying(Verb::Take).await {
        Err(why) if why.is_any(&[Code::Taken, Code::Done]) => {
            claims.lock().remove(&name);
            let error = why.to_json();
            return Ok(
                json!({ "claimed": false, "holder": error["holder"], "state": error["state"] }),
            );
        }
        taken => taken?,
    };
    let (renewer, renewed) = (Arc::clone(&session), name.clone());
    let renew: Renew = Box::new(move || {
        let (session, name) = (Arc::clone(&renewer), renewed.clone());
        boxed(async move { session.claims.renew(&name).await })
    });
    // A late renewal can save the claim, until the agent has been told of the loss.
    let lease = Held::new(deadline, OnExpiry::KeepTrying { ttl: TTL }, renew);
    let held = Entry { claimant, fence, lease, ending: None };
    let mut answer = json!({ "claimed": true, "fence": fence });
    if claims.lock().insert(name, held).is_some_and(|before| before.fence != fence) {
        answer["help"] = "You had lost this claim, so others may have had it.".into();
    }
    Ok(answer)
}

async fn release(Call { session, .. }: Call, Release { name, done }: Release) -> Answer {
    let verb = if done { Verb::Done } else { Verb::Release };
    session.claims.nonce.fetch_add(1, Ordering::Relaxed);
    let claimant = session.claims.lock().get_mut(&name).map(|held| {
        held.ending = Some(verb);
        held.claimant.clone()
    });
    let Some(claimant) = claimant else {
        let message = format!("you have no claim called {name:?}");
        return Err(Failure::new(Code::NotFound, &message, "whoami lists your claims"));
    };
    session.claims.end(&claimant, verb).await?;
    Ok(json!({ "released": true, "done": done }))
}

impl Claims {
    pub(super) fn new() -> Self {
        Claims { nonce: random_nonce().into(), by_name: Mutex::default() }
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<String, Entry>> {
        self.by_name.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn names(&self, wanted: impl Fn(&Entry) -> bool) -> Vec<String> {
        self.lock().iter().filter(|(_, held)| wanted(held)).map(|(name, _)| name.clone()).collect()
    }

    /// The claims on which the agent may work.
    pub(super) fn held(&self) -> Vec<String> {
        self.names(|held| {
            !held.lease.is_lost() && !held.lease.is_expired() && held.ending.is_none()
        })
    }

    /// The claims that others may have by now. From now on, they are not renewed.
    pub(super) fn report_lost(&self) -> Vec<String> {
        for held in self.lock().values_mut().filter(|held| held.lease.is_expired()) {
            held.lease.abandon();
        }
        self.names(|held| held.lease.is_lost())
    }

    /// Asks once to extend a claim, or repeats its release if that has failed.
    async fn renew(&self, name: &str) -> Renewal {
        let of = |held: &Entry| (held.claimant.clone(), held.fence, held.ending);
        let held = self.lock().get(name).map(of);
        let Some((claimant, fence, ending)) = held else { return Renewal::Refused };
        if let Some(verb) = ending {
            // When the claim has ended, `Refused` stops the renewals.
            return self.end(&claimant, verb).await.map_or(Renewal::Failed, |()| Renewal::Refused);
        }
        claimant.renew(fence).await
    }

    /// Releases a claim that a cancelled call may have taken without the agent knowing.
    async fn undo_take(&self, claimant: Claimant) {
        self.nonce.fetch_add(1, Ordering::Relaxed);
        self.lock()
            .retain(|name, entry| *name != claimant.name || entry.claimant.nonce != claimant.nonce);
        // If this fails, the claim expires after its time.
        let _ = claimant.act_retrying(Verb::Release).await;
    }

    /// Ends a claim, and forgets it unless the request has to be repeated.
    async fn end(&self, claimant: &Claimant, verb: Verb) -> Result<(), Failure> {
        let ended = claimant.act_retrying(verb).await.map(drop);
        if ended.as_ref().err().is_none_or(|why| why.is(Code::Lost)) {
            // The agent may have taken the claim again meanwhile.
            let Claimant { name, nonce, .. } = claimant;
            self.lock().retain(|other, held| other != name || held.claimant.nonce != *nonce);
        }
        ended
    }

    pub(super) async fn release_all(&self) {
        let all = std::mem::take(&mut *self.lock());
        for Entry { claimant, ending, .. } in all.into_values() {
            // If this fails, the claim expires after its time.
            let _ = claimant.act_retrying(ending.unwrap_or(Verb::Release)).await;
        }
    }
}
