//! Claims. Agents compete for a few names, and note until when they would rely on each grant.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use knhk_mesh::leaders::ClaimState;
use knhk_mesh::{Claim, ClaimError};
use knhk_mesh_machine::now;
use parking_lot::Mutex;
use tokio::time::sleep;

use super::agent::Agent;
use crate::losses::Data;
use crate::random::{below, chance, next_number, up_to_ms};
use crate::rules::{DONE_STAYS_DONE, FENCES_RISE, ONE_HOLDER, SMOOTH_RESTARTS, text};
use crate::timeline::note;

const TTL: Duration = Duration::from_secs(3);

#[derive(Clone, Debug)]
struct Grant {
    name: String,
    fence: u64,
    granted: Duration,
    held_until: Duration,
    done: Option<Duration>,
}

static HISTORY: Mutex<BTreeMap<u64, Grant>> = Mutex::new(BTreeMap::new());

pub(super) async fn run(agent: Agent) {
    if agent.plan.is_rolling_restart {
        return claim_without_failure(&agent).await;
    }
    while agent.pause(150).await {
        // A job is done once, and the next one comes half a second later.
        let is_job = chance(0.5);
        let name = if is_job {
            format!("job-{}", now().as_millis() / 500)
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
            Err(ClaimError::Taken(other)) => note!("claim {name}: {:?}", other.state),
            Err(error) => note!("claim {name}: {error:?}"),
        }
    }
}

async fn claim_without_failure(agent: &Agent) {
    sleep(Duration::from_secs(1)).await;
    while agent.pause(40).await {
        let name = format!("lock-{}", next_number());
        let asked = now();
        let result = agent.mesh.claim(&name, 10 * TTL).await;
        note!("claim {name}: {:?}", result.as_ref().map(Claim::fence));
        match result {
            Ok(claim) => {
                record_grant(agent, &name, &claim, asked);
                std::mem::forget(claim);
            }
            Err(_) if agent.node.is_stopping.load(Relaxed) => {}
            Err(error) => SMOOTH_RESTARTS.broken(format!("at {}: {error}", agent.node)),
        }
    }
}

/// Checks a new grant against the earlier ones, and returns its key in the history.
fn record_grant(agent: &Agent, name: &str, claim: &Claim, asked: Duration) -> u64 {
    let fence = claim.fence();
    let new = Grant {
        name: name.into(),
        fence,
        granted: now(),
        held_until: now() + claim.left(),
        done: None,
    };
    let mut history = HISTORY.lock();
    if !agent.losses.may_have_diverged() {
        for old in history.values() {
            let is_same_name = old.name == name;
            if is_same_name && old.done.is_some() {
                DONE_STAYS_DONE.broken(format!("{new:?} follows {old:?}"));
            }
            if is_same_name && old.held_until > new.granted {
                ONE_HOLDER.broken(format!("{new:?} overlaps {old:?}"));
            }
            if (is_same_name || old.granted < asked) && old.fence >= fence {
                FENCES_RISE.broken(format!("{new:?} follows {old:?}"));
            }
        }
    }
    let key = next_number();
    history.insert(key, new);
    key
}

async fn hold(agent: &Agent, key: u64, name: &str, mut claim: Claim, is_job: bool) {
    while chance(0.15) {
        // Sometimes the holder sleeps beyond its lease.
        sleep(up_to_ms(4_000)).await;
        let renewed = claim.renew().await;
        note!("renew {name}: {renewed:?}");
        if renewed.is_ok() {
            let mut history = HISTORY.lock();
            if let Some((_, later)) = history.range(key + 1..).find(|(_, it)| it.name == name)
                && !agent.losses.may_have_diverged()
            {
                ONE_HOLDER.broken(format!("fence {} is renewed after {later:?}", claim.fence()));
            }
            history.entry(key).and_modify(|grant| grant.held_until = now() + claim.left());
        }
    }
    if chance(0.1) {
        note!("the holder of {name} dies");
        return std::mem::forget(claim);
    }

    HISTORY.lock().entry(key).and_modify(|grant| grant.held_until = grant.held_until.min(now()));
    let ended = if is_job { claim.done().await } else { claim.release().await };
    note!("{} {name}: {ended:?}", if is_job { "done" } else { "release" });
    if is_job && ended.is_ok() {
        HISTORY.lock().entry(key).and_modify(|grant| grant.done = Some(now()));
    }
}

pub(super) async fn check_done(agent: Agent) -> Result<(), String> {
    let history = HISTORY.lock().clone();
    let claims = agent.mesh.claims("job-").await.map_err(text)?;
    for grant in history.values() {
        if agent.losses.must_keep(Data::Log, grant.done)
            && !claims.iter().any(|it| it.name == grant.name && it.state == ClaimState::Done)
        {
            return Err(format!("{grant:?} is not done"));
        }
    }
    Ok(())
}

/// Also after copies have diverged and were merged, a new fence is above those of both.
pub(super) async fn check_fence(agent: Agent) -> Result<(), String> {
    let history = HISTORY.lock().clone();
    let name = format!("last-{}", next_number());
    let fence = agent.mesh.claim(&name, TTL).await.map_err(text)?.fence();
    for grant in history.values() {
        if grant.fence >= fence && agent.losses.must_keep(Data::Log, Some(grant.granted)) {
            return Err(format!("fence {fence} follows {grant:?}"));
        }
    }
    Ok(())
}
