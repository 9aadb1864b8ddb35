//! The tools `claim` and `release`. A session renews its claims, and frees them when it ends.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use knhk_mesh::clock::WallClock;
use knhk_mesh::lease::{self, Deadline, Loss, Renewal};
use knhk_mesh_gateway::claims::Verb;
use schemars::JsonSchema;
use serde::Deserialize;
use serde_json::json;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use super::answer::Answer;
use super::node::RETRY;
use super::session::Session;
use super::tool::{Call, Tool};
use crate::control::claimant::{Claimant, NO_QUORUM, random_nonce};
use crate::failure::{Code, Failure};

/// How long others wait for the claims of a session that was killed.
pub(super) const TTL: Duration = Duration::from_secs(30);
/// The most claims of a session.
const MAX_CLAIMS: usize = 64;
/// The pause between attempts to renew a claim whose time is over.
pub(super) const LATE_RETRY: Duration = Duration::from_secs(1);

pub(super) fn tools() -> Vec<Tool> {
    let takes = "Takes a name for you alone, until you release it or exit. Use it for shared work \
                 that is in no queue. If `claimed` is false, do something else.";
    let ends = "Ends your claim. Use it when you have finished a task or give it up.";
    vec![
        Tool::new("claim", takes, claim).only_adding().repeatable().closed(),
        // Work that is finished has to be marked, whether or not the client waits for that.
        Tool::new("release", ends, release).repeatable().closed().never_cancelled(),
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
    by_name: Mutex<BTreeMap<String, Held>>,
}

/// A claim that the agent has taken, and that is not known to be released.
struct Held {
    claimant: Claimant,
    fence: Option<u64>,
    deadline: Deadline,
    /// `Done` or `Release`, if the agent has asked for that and no leader has confirmed it yet.
    ending: Option<Verb>,
    is_lost: bool,
    /// The task that renews the claim, until this is dropped.
    _keeper: JoinSet<()>,
}

async fn claim(Call { session, id }: Call, Claim { name }: Claim) -> Answer {
    let claims = &session.claims;
    if claims.lock().keys().filter(|other| **other != name).count() >= MAX_CLAIMS {
        let message = format!("an agent can have {MAX_CLAIMS} claims");
        return Err(Failure::new(Code::QuotaExceeded, &message, "release one first"));
    }
    // With the same nonce, the leaders grant a claim again to the one who has it.
    let is_kept = |held: &&Held| held.ending.is_none();
    let nonce = claims.lock().get(&name).filter(is_kept).map(|held| held.claimant.nonce);
    let is_new = nonce.is_none();
    let nonce = nonce.unwrap_or_else(|| claims.nonce.load(Ordering::Relaxed));
    let claimant = Claimant::new(session.link.clone(), name.clone(), nonce, TTL);
    if is_new {
        let unwanted = claimant.clone();
        session.undo.note(id, |session| async move { session.claims.forgo(unwanted).await });
    }
    let (fence, deadline) = match insist(&claimant, Verb::Take).await {
        Err(why) if why.is_any(&[Code::Taken, Code::Done]) => {
            claims.lock().remove(&name);
            let it = why.to_json();
            return Ok(json!({ "claimed": false, "holder": it["holder"], "state": it["state"] }));
        }
        taken => taken?,
    };
    let mut keeper = JoinSet::new();
    keeper.spawn(keep(Arc::clone(&session), name.clone(), deadline.clone()));
    let held = Held { claimant, fence, deadline, ending: None, is_lost: false, _keeper: keeper };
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

/// Sends a request, and repeats it during an election or a restart of the node.
pub(super) async fn insist(
    claimant: &Claimant,
    verb: Verb,
) -> Result<(Option<u64>, Deadline), Failure> {
    let end = Instant::now() + claimant.link.reach.patience();
    let may_pass = |why: &Failure| why.is_any(NO_QUORUM) || why.is(Code::Unreachable);
    loop {
        match claimant.act(verb).await {
            Err(why) if may_pass(&why) && Instant::now() < end => sleep(RETRY).await,
            result => return result,
        }
    }
}

/// Keeps the claim `name` until it is lost.
async fn keep(session: Arc<Session>, name: String, mut deadline: Deadline) {
    let renew = |next| session.claims.renew(&name, next);
    while lease::keep(&mut deadline, Duration::ZERO, renew).await == Loss::Expired {
        // If the only leader slept as well, it still counts the claim as held. So a late renewal
        // can save it, until the agent has been told of the loss.
        let next = Deadline::after(TTL, WallClock::system());
        match renew(next.clone()).await {
            Renewal::Granted => deadline = next,
            Renewal::Failed => sleep(LATE_RETRY).await,
            Renewal::Refused => return,
        }
    }
}

impl Claims {
    pub(super) fn new() -> Self {
        Claims { nonce: random_nonce().into(), by_name: Mutex::default() }
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<String, Held>> {
        self.by_name.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn names(&self, wanted: impl Fn(&Held) -> bool) -> Vec<String> {
        self.lock().iter().filter(|(_, held)| wanted(held)).map(|(name, _)| name.clone()).collect()
    }

    /// The claims on which the agent may work.
    pub(super) fn held(&self) -> Vec<String> {
        self.names(|held| !held.is_lost && held.ending.is_none() && !held.deadline.left().is_zero())
    }

    /// The claims that others may have by now. From now on, they are not renewed.
    pub(super) fn report_lost(&self) -> Vec<String> {
        self.lock().values_mut().for_each(|held| held.is_lost |= held.deadline.left().is_zero());
        self.names(|held| held.is_lost)
    }

    /// Asks once to extend a claim until `next`, or repeats its release if that has failed.
    async fn renew(&self, name: &str, next: Deadline) -> Renewal {
        let of = |held: &Held| (held.claimant.clone(), held.fence, held.ending);
        let held = self.lock().get(name).filter(|held| !held.is_lost).map(of);
        let Some((claimant, fence, ending)) = held else { return Renewal::Refused };
        if let Some(verb) = ending {
            // When the claim has ended, `Refused` stops its keeper.
            return self.end(&claimant, verb).await.map_or(Renewal::Failed, |()| Renewal::Refused);
        }
        let renewal = claimant.renew(fence).await;
        match (self.lock().get_mut(name), renewal) {
            (Some(held), Renewal::Granted) => held.deadline = next,
            (Some(held), Renewal::Refused) => held.is_lost = true,
            _ => {}
        }
        renewal
    }

    /// Frees a claim of which the agent may not know that it has it.
    async fn forgo(&self, claimant: Claimant) {
        self.nonce.fetch_add(1, Ordering::Relaxed);
        self.lock()
            .retain(|name, it| *name != claimant.name || it.claimant.nonce != claimant.nonce);
        // If this fails, the claim expires after its time.
        let _ = insist(&claimant, Verb::Release).await;
    }

    /// Ends a claim, and forgets it unless the request has to be repeated.
    async fn end(&self, claimant: &Claimant, verb: Verb) -> Result<(), Failure> {
        let ended = insist(claimant, verb).await.map(drop);
        if ended.as_ref().err().is_none_or(|why| why.is(Code::Lost)) {
            // The agent may have taken the claim again meanwhile.
            let Claimant { name, nonce, .. } = claimant;
            self.lock().retain(|other, held| other != name || held.claimant.nonce != *nonce);
        }
        ended
    }

    pub(super) async fn release_all(&self) {
        let all = std::mem::take(&mut *self.lock());
        for Held { claimant, ending, .. } in all.into_values() {
            // If this fails, the claim expires after its time.
            let _ = insist(&claimant, ending.unwrap_or(Verb::Release)).await;
        }
    }
}
