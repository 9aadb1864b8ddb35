//! The tools `claim` and `release`. A session renews its claims, and frees them when it ends.

use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use knhk_mesh::clock::WallClock;
use knhk_mesh::lease::{Deadline, Renewal};
use knhk_mesh_gateway::claims::Verb;
use parking_lot::Mutex;
use schemars::JsonSchema;
use serde::Deserialize;
use serde_json::json;

use super::access::Needs;
use super::answer::Answer;
use super::caller::Owner;
use super::kept::{Grant, Holding, still_holds};
use super::session::Session;
use super::tool::{Call, Tool};
use crate::control::claimant::{Claimant, random_nonce};
use crate::control::lease::{Held, OnExpiry, Renew};
use crate::failure::{Code, Failure};
use crate::process::boxed;

/// The maximum number of claims of a session.
const MAX_CLAIMS: usize = 64;

pub(super) fn tools() -> Vec<Tool> {
    let takes = "Locks a name for you, until you release it or exit. Use it for shared work that \
                 is in no queue. If `claimed` is false, do something else.";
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
    entries: Mutex<Vec<Entry>>,
}

/// A claim that the agent has taken, and that is not known to be released.
struct Entry {
    owner: Owner,
    claimant: Claimant,
    fence: Option<u64>,
    lease: Held,
    /// `Done` or `Release`, if the agent has asked for that and no leader has confirmed it yet.
    ending: Option<Verb>,
}

impl Entry {
    fn is(&self, name: &str, nonce: u64) -> bool {
        self.claimant.name == name && self.claimant.nonce == nonce
    }

    fn is_of(&self, name: &str, owner: &Owner) -> bool {
        self.claimant.name == name && self.owner == *owner
    }
}

async fn claim(Call { session, id, owner, .. }: Call, Claim { name }: Claim) -> Answer {
    let claims = &session.claims;
    if claims.entries.lock().iter().filter(|held| !held.is_of(&name, &owner)).count() >= MAX_CLAIMS
    {
        let message = format!("an agent can have {MAX_CLAIMS} claims");
        return Err(Failure::new(Code::QuotaExceeded, &message, "release one first"));
    }
    // With the same nonce, the voters grant a claim again to the one who has it.
    let is_kept = |held: &&Entry| held.is_of(&name, &owner) && held.ending.is_none();
    let nonce = claims.entries.lock().iter().find(is_kept).map(|held| held.claimant.nonce);
    let is_new = nonce.is_none();
    let nonce = nonce.unwrap_or_else(|| claims.next_nonce(&owner));
    let claimant = Claimant::new(session.link.clone(), name.clone(), nonce, session.ttl);
    if is_new {
        let unwanted = claimant.clone();
        session
            .undo
            .on_cancel(id, |session| async move { session.claims.undo_take(unwanted).await });
    }
    let (fence, deadline) = match claimant.act_retrying(Verb::Take).await {
        Err(why) if why.is_any(&[Code::Taken, Code::Done]) => {
            claims.entries.lock().retain(|held| !held.is_of(&name, &owner));
            let error = why.to_json();
            let mut answer =
                json!({ "claimed": false, "holder": error["holder"], "state": error["state"] });
            if claims.held(|_| true).contains(&name) {
                answer["help"] = "Your parent or a subagent of this conversation has it.".into();
            }
            return Ok(answer);
        }
        taken => taken?,
    };
    let lease = hold(&session, &claimant, deadline);
    let mut answer = json!({ "claimed": true, "fence": fence });
    if claims.entries.lock().iter().any(|held| held.is_of(&name, &owner) && held.fence != fence) {
        answer["help"] = "You had lost this claim, so others may have had it.".into();
    }
    claims.insert(Entry { owner, claimant, fence, lease, ending: None });
    Ok(answer)
}

fn hold(session: &Arc<Session>, claimant: &Claimant, deadline: Deadline) -> Held {
    let renewer = Arc::clone(session);
    let name = claimant.name.clone();
    let nonce = claimant.nonce;
    let renew: Renew = Box::new(move || {
        let session = Arc::clone(&renewer);
        let name = name.clone();
        boxed(async move { session.claims.renew(&name, nonce).await })
    });
    // A late renewal can save the claim, until the agent has been told of the loss.
    Held::new(deadline, OnExpiry::KeepTrying { ttl: session.ttl }, renew)
}

/// Takes over a claim of another process of this agent.
pub(super) async fn adopt(
    session: &Arc<Session>,
    name: String,
    Grant { owner, nonce, fence }: Grant,
) -> Result<(), Failure> {
    let claimant = Claimant::new(session.link.clone(), name, nonce, session.ttl);
    let deadline = Deadline::after(session.ttl, WallClock::system());
    let renewed = claimant.act_retrying(Verb::Renew).await;
    let mut lease = hold(session, &claimant, deadline);
    if !still_holds(renewed.map(|(now, _)| now == fence))? {
        lease.abandon();
    }
    session.claims.insert(Entry { owner, claimant, fence, lease, ending: None });
    Ok(())
}

async fn release(Call { session, owner, .. }: Call, Release { name, done }: Release) -> Answer {
    let verb = if done { Verb::Done } else { Verb::Release };
    session.claims.nonce.fetch_add(1, Ordering::Relaxed);
    let claimant = {
        let mut all = session.claims.entries.lock();
        // A conversation can also end what its subagents hold, in case one was interrupted.
        let may_end = |held: &&mut Entry| {
            held.claimant.name == name && (held.owner == owner || !owner.is_subagent())
        };
        all.iter_mut().filter(may_end).max_by_key(|held| held.owner == owner).map(|held| {
            held.ending = Some(verb);
            held.claimant.clone()
        })
    };
    let Some(claimant) = claimant else {
        if !owner.is_subagent() && session.paths.take_from_subagents(&name).await {
            return Ok(json!({ "released": true, "done": false }));
        }
        let message = format!("you have no claim called {name:?}");
        return Err(Failure::new(Code::NotFound, &message, "whoami lists your claims"));
    };
    session.claims.end(&claimant, verb).await?;
    Ok(json!({ "released": true, "done": done }))
}

impl Claims {
    pub(super) fn new() -> Self {
        Claims { nonce: random_nonce().into(), entries: Mutex::default() }
    }

    /// Each subagent has other nonces, so the voters treat it as another holder.
    fn next_nonce(&self, owner: &Owner) -> u64 {
        let nonce = self.nonce.load(Ordering::Relaxed);
        BuildHasherDefault::<DefaultHasher>::default().hash_one((nonce, owner))
    }

    fn insert(&self, entry: Entry) {
        let mut all = self.entries.lock();
        let Claimant { name, nonce, .. } = &entry.claimant;
        all.retain(|held| !held.is_of(name, &entry.owner) && !held.is(name, *nonce));
        all.push(entry);
    }

    pub(super) fn forget(&self, name: &str, nonce: u64) {
        self.entries.lock().retain(|held| !held.is(name, nonce));
    }

    fn names(&self, wanted: impl Fn(&Entry) -> bool) -> Vec<String> {
        let all = self.entries.lock();
        let mut names: Vec<_> =
            all.iter().filter(|held| wanted(held)).map(|held| held.claimant.name.clone()).collect();
        names.sort();
        names
    }

    /// The claims on which these owners may work.
    pub(super) fn held(&self, of: impl Fn(&Owner) -> bool) -> Vec<String> {
        self.names(|held| {
            let is_valid = !held.lease.is_lost() && !held.lease.is_expired();
            of(&held.owner) && is_valid && held.ending.is_none()
        })
    }

    pub(super) fn kept(&self) -> Vec<Holding> {
        let holding = |Entry { owner, claimant, fence, .. }: &Entry| {
            let grant = Grant { owner: owner.clone(), nonce: claimant.nonce, fence: *fence };
            Holding::Claim { name: claimant.name.clone(), grant }
        };
        self.entries.lock().iter().filter(|held| !held.lease.is_lost()).map(holding).collect()
    }

    pub(super) fn pass_to_parent(&self, subagent: &Owner) {
        let mut all = self.entries.lock();
        all.retain(|held| held.owner != *subagent || !held.lease.is_lost());
        for held in all.iter_mut().filter(|held| held.owner == *subagent) {
            held.owner = Owner::default();
        }
    }

    /// The claims of `owner` that others may have by now. From now on, they are not renewed.
    pub(super) fn report_lost(&self, owner: &Owner) -> Vec<String> {
        let is_expired = |held: &&mut Entry| held.owner == *owner && held.lease.is_expired();
        for held in self.entries.lock().iter_mut().filter(is_expired) {
            held.lease.abandon();
        }
        self.names(|held| held.owner == *owner && held.lease.is_lost())
    }

    /// Asks once to extend a claim, or repeats its release if that has failed.
    async fn renew(&self, name: &str, nonce: u64) -> Renewal {
        let of = |held: &Entry| (held.claimant.clone(), held.fence, held.ending);
        let held = self.entries.lock().iter().find(|held| held.is(name, nonce)).map(of);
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
        self.forget(&claimant.name, claimant.nonce);
        // If this fails, the claim expires after its time.
        let _ = claimant.act_retrying(Verb::Release).await;
    }

    /// Ends a claim, and forgets it unless the request has to be repeated.
    async fn end(&self, claimant: &Claimant, verb: Verb) -> Result<(), Failure> {
        let ended = claimant.act_retrying(verb).await.map(drop);
        if ended.as_ref().err().is_none_or(|why| why.is(Code::Lost)) {
            // If the agent has taken the claim again meanwhile, that has another nonce.
            self.forget(&claimant.name, claimant.nonce);
        }
        ended
    }

    /// Stops all renewals, and releases nothing.
    pub(super) fn forget_all(&self) {
        self.entries.lock().clear();
    }

    pub(super) async fn release_all(&self) {
        self.nonce.fetch_add(1, Ordering::Relaxed);
        let all = std::mem::take(&mut *self.entries.lock());
        for Entry { claimant, ending, .. } in all {
            // If this fails, the claim expires after its time.
            let _ = claimant.act_retrying(ending.unwrap_or(Verb::Release)).await;
        }
    }
}
