//! Claims. Agents compete for a few names, and note until when they would rely on each grant.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use knhk_mesh::leaders::{Action, ClaimInfo, ClaimState};
use knhk_mesh::{Claim, ClaimError};
use knhk_mesh_machine::now;
use parking_lot::Mutex;
use tokio::time::sleep;

use super::agent::Agent;
use crate::losses::Ack;
use crate::plan::Kind;
use crate::random::{below, chance, next_number, one_of, up_to_ms};
use crate::rules::{
    BURSTS_ARE_SERVED, CLAIMS_END, DONE_STAYS_DONE, FENCES_RISE, ONE_HOLDER, SMOOTH_RESTARTS, text,
};
use crate::timeline::note;

const TTL: Duration = Duration::from_secs(3);
/// What is left of 30 days at the end of a run, also if clocks were wrong by hours.
const DONE_FOR_AT_LEAST: Duration = Duration::from_secs(29 * 24 * 3_600);

#[derive(Clone, Debug)]
struct Grant {
    name: String,
    fence: u64,
    granted: Ack,
    held_until: Duration,
    done: Option<Ack>,
    released: Option<Ack>,
}

static HISTORY: Mutex<BTreeMap<u64, Grant>> = Mutex::new(BTreeMap::new());
static REFUSED_AS_BUSY: Mutex<BTreeSet<String>> = Mutex::new(BTreeSet::new());

fn change(key: u64, change: impl FnOnce(&mut Grant)) {
    HISTORY.lock().entry(key).and_modify(change);
}

pub(super) async fn run(agent: Agent) {
    if agent.plan.kind == Kind::RollingRestart {
        return claim_without_failure(&agent).await;
    }
    while agent.pause(150).await {
        // A job is done once, and the next one comes half a second later. Some ask for an old one.
        let is_job = chance(0.5);
        let newest = now().as_millis() as usize / 500;
        let name = if is_job {
            format!("job-{}", if chance(0.2) { below(newest + 1) } else { newest })
        } else {
            format!("lock-{}", below(2))
        };

        let asked = now();
        match agent.mesh.claim(&name, TTL).await {
            Ok(claim) => {
                note!("claim {name}: fence {}", claim.fence());
                let key = record_grant(&agent, &name, &claim, asked);
                hold(&agent, key, &name, claim, is_job).await;
            }
            Err(ClaimError::Taken(other)) => {
                note!("claim {name}: {:?}", other.state);
                check_refusal(&agent, &other, asked);
                if chance(0.3) {
                    act_as_stranger(&agent, &name).await;
                }
            }
            Err(error) => note!("claim {name}: {error:?}"),
        }
        if chance(0.3) {
            read_last_done(&agent).await;
        }
    }
}

/// A read shows what any node has finished before it, or fails.
async fn read_last_done(agent: &Agent) {
    let last = HISTORY.lock().values().rfind(|grant| grant.done.is_some()).cloned();
    let Some(grant) = last else { return };
    let asked = now();
    let Ok(claims) = agent.mesh.claims(&grant.name).await else { return };

    if !claims.iter().any(|claim| claim.name == grant.name && claim.state == ClaimState::Done)
        && agent.losses.must_keep(grant.done)
        && !agent.losses.may_have_diverged_since(asked)
    {
        DONE_STAYS_DONE.broken(format!("{} reads {claims:?} after {grant:?}", agent.node));
    }
}

/// Takes a name that nobody else wants, and lets it expire.
pub(super) async fn claim_new_name(agent: Agent) -> Result<(), ClaimError> {
    let name = format!("new-{}", next_number());
    let asked = now();
    let result = agent.mesh.claim(&name, 10 * TTL).await;
    note!("claim {name}: {:?}", result.as_ref().map(Claim::fence));

    if matches!(result, Err(ClaimError::Busy)) {
        REFUSED_AS_BUSY.lock().insert(name.clone());
    }
    let claim = result?;
    record_grant(&agent, &name, &claim, asked);
    std::mem::forget(claim);
    Ok(())
}

/// Of the names of [`claim_new_name`], the granted ones are held, and the busy ones are not.
pub(super) async fn check_new_names(agent: Agent) -> Result<(), String> {
    let asked = now();
    let claims = agent.mesh.claims("new-").await.map_err(text)?;
    let held = BTreeSet::from_iter(claims.into_iter().map(|claim| claim.name));

    if let Some(name) = REFUSED_AS_BUSY.lock().intersection(&held).next() {
        BURSTS_ARE_SERVED.broken(format!("{name} is held, although it was refused as busy"));
    }
    for grant in HISTORY.lock().values() {
        if grant.name.starts_with("new-")
            && grant.granted.answered < asked
            && grant.held_until > now()
            && !held.contains(&grant.name)
            && !agent.losses.may_have_diverged_since(grant.granted.asked)
        {
            ONE_HOLDER.broken(format!("{grant:?} is free"));
        }
    }
    Ok(())
}

async fn claim_without_failure(agent: &Agent) {
    sleep(Duration::from_secs(1)).await;
    while agent.pause(40).await {
        if let Err(error) = claim_new_name(agent.clone()).await
            && !agent.node.is_stopping.load(Relaxed)
        {
            SMOOTH_RESTARTS.broken(format!("at {}: {error}", agent.node));
        }
    }
}

fn check_refusal(agent: &Agent, other: &ClaimInfo, asked: Duration) {
    if other.state == ClaimState::Held && other.left > TTL {
        CLAIMS_END.broken(format!("{other:?} lasts longer than its holder has asked for"));
    }

    for old in HISTORY.lock().values() {
        if old.fence == other.fence
            && old.released.is_some_and(|it| it.answered < asked)
            && !agent.losses.may_have_diverged_since(old.granted.asked)
        {
            CLAIMS_END.broken(format!("{old:?} is still taken"));
        }
    }
}

/// Acts on the claim of somebody else. A release succeeds, and must have no effect.
async fn act_as_stranger(agent: &Agent, name: &str) {
    let action = one_of(&[Action::Renew(TTL), Action::Done, Action::Release]);
    let result = agent.mesh.act_on_claim(name, next_number(), action).await;
    note!("{action:?} of {name} without holding it: {result:?}");
    if result.is_ok() && action != Action::Release {
        ONE_HOLDER.broken(format!("{action:?} of {name} succeeds for a stranger"));
    }
}

/// Checks a new grant against the earlier ones, and returns its key in the history.
fn record_grant(agent: &Agent, name: &str, claim: &Claim, asked: Duration) -> u64 {
    let new = Grant {
        name: name.into(),
        fence: claim.fence(),
        granted: Ack::new(asked),
        held_until: now() + claim.left(),
        done: None,
        released: None,
    };

    let mut history = HISTORY.lock();
    if !agent.losses.may_have_diverged_since(asked) {
        for old in history.values() {
            check_pair(agent, old, &new);
        }
    }
    let key = next_number();
    history.insert(key, new);
    key
}

fn check_pair(agent: &Agent, old: &Grant, new: &Grant) {
    let losses = agent.losses;
    let is_same_name = old.name == new.name;
    if is_same_name && losses.must_keep(old.done) {
        DONE_STAYS_DONE.broken(format!("{new:?} follows {old:?}"));
    }

    // A merge takes over no claim that is held.
    if is_same_name
        && old.held_until > new.granted.answered
        && !losses.may_have_diverged_since(old.granted.asked)
    {
        ONE_HOLDER.broken(format!("{new:?} overlaps {old:?}"));
    }

    let is_earlier = is_same_name || old.granted.answered < new.granted.asked;
    let is_wrong = old.fence == new.fence || (is_earlier && old.fence > new.fence);
    if is_wrong && losses.must_keep(Some(old.granted)) {
        FENCES_RISE.broken(format!("{new:?} follows {old:?}"));
    }
}

/// A holder's call that was `asked` after somebody else got the name has to be refused.
fn check_no_successor(agent: &Agent, key: u64, asked: Duration) {
    let history = HISTORY.lock();
    let own = &history[&key];
    if let Some((_, later)) = history.range(key + 1..).find(|(_, it)| it.name == own.name)
        && later.granted.answered < asked
        && !agent.losses.may_have_diverged_since(own.granted.asked)
    {
        ONE_HOLDER.broken(format!("{own:?} is still used after {later:?}"));
    }
}

async fn hold(agent: &Agent, key: u64, name: &str, mut claim: Claim, is_job: bool) {
    while chance(0.15) {
        // Sometimes the holder sleeps beyond its lease.
        sleep(up_to_ms(4_000)).await;
        if chance(0.2) {
            break;
        }

        let renewed = claim.renew().await;
        note!("renew {name}: {renewed:?}");
        if renewed.is_ok() {
            check_no_successor(agent, key, now());
            change(key, |grant| grant.held_until = now() + claim.left());
        }
    }
    if chance(0.1) {
        note!("the holder of {name} dies");
        return std::mem::forget(claim);
    }

    let asked = now();
    change(key, |grant| grant.held_until = grant.held_until.min(asked));
    let ended = if is_job { claim.done().await } else { claim.release().await };
    note!("{} {name}: {ended:?}", if is_job { "done" } else { "release" });
    if ended.is_ok() && is_job {
        check_no_successor(agent, key, asked);
        change(key, |grant| grant.done = Some(Ack::new(asked)));
    } else if ended.is_ok() {
        change(key, |grant| grant.released = Some(Ack::new(asked)));
    }
}

pub(super) async fn check_done(agent: Agent) -> Result<(), String> {
    let history = HISTORY.lock().clone();
    let mut done = agent.mesh.claims("job-").await.map_err(text)?;
    done.retain(|claim| claim.state == ClaimState::Done && claim.left >= DONE_FOR_AT_LEAST);

    for grant in history.values() {
        if agent.losses.must_keep(grant.done) && !done.iter().any(|it| it.name == grant.name) {
            DONE_STAYS_DONE.broken(format!("{grant:?} is not done for 30 days"));
        }
    }
    Ok(())
}

/// The locks become free, with fences above all others.
pub(super) async fn check_locks(agent: Agent) -> Result<(), String> {
    for name in ["lock-0", "lock-1"] {
        let asked = now();
        let claim = agent.mesh.claim(name, TTL).await.map_err(text)?;
        let key = record_grant(&agent, name, &claim, asked);
        change(key, |grant| grant.held_until = now());
    }
    Ok(())
}
