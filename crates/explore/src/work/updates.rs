//! Updates under a lock. Agents append numbers to one value, and some die while they edit it.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use knhk_mesh::{LockedUpdate, LockedUpdateError};
use parking_lot::Mutex;
use tokio::time::sleep;

use super::agent::Agent;
use crate::random::{chance, next_number, up_to_ms};
use crate::rules::{UPDATES_ARE_KEPT, text};
use crate::timeline::note;

const KEY: &str = "plan";
const WAIT: Duration = Duration::from_secs(30);

static ACKNOWLEDGED: Mutex<BTreeSet<u64>> = Mutex::new(BTreeSet::new());
/// The numbers of the updates whose errors say that nothing was written.
static REFUSED: Mutex<BTreeSet<u64>> = Mutex::new(BTreeSet::new());

pub(super) async fn run(agent: Agent) {
    // The first update comes at once, when the node may still lack the value.
    while !agent.is_winding_down.load(Relaxed) {
        let number = next_number();
        let result = append(&agent, number).await;
        note!("update #{number}: {result:?}");
        if !agent.pause(100).await {
            return;
        }
    }
}

async fn append(agent: &Agent, number: u64) -> Result<(), LockedUpdateError> {
    let (update, plan) = read(agent).await?;
    if chance(0.1) {
        sleep(up_to_ms(2_000)).await;
    }
    if chance(0.1) {
        note!("the agent of update #{number} dies");
        return Ok(());
    }

    let result = update.commit(format!("{plan} {number}"), None).await;
    match result {
        Ok(_) => ACKNOWLEDGED.lock().insert(number),
        Err(LockedUpdateError::Interrupted) => REFUSED.lock().insert(number),
        Err(_) => false,
    };
    result.map(drop)
}

/// Gets the lock, and checks the value against all that was acknowledged before the request.
async fn read(agent: &Agent) -> Result<(LockedUpdate, String), LockedUpdateError> {
    let acknowledged = ACKNOWLEDGED.lock().clone();
    let update = agent.mesh.begin_update(KEY, WAIT).await?;
    let bytes = update.value().map(|entry| entry.value.clone()).unwrap_or_default();
    let plan = String::from_utf8_lossy(&bytes).into_owned();

    let mut found = BTreeSet::new();
    for number in plan.split_whitespace().filter_map(|word| word.parse::<u64>().ok()) {
        if !found.insert(number) || REFUSED.lock().contains(&number) {
            UPDATES_ARE_KEPT.broken(format!("{} reads #{number} too often: {plan}", agent.node));
        }
    }
    if let Some(lost) = acknowledged.difference(&found).next() {
        UPDATES_ARE_KEPT.broken(format!("{} reads no #{lost}: {plan}", agent.node));
    }
    Ok((update, plan))
}

pub(super) async fn check(agent: Agent) -> Result<(), String> {
    read(&agent).await.map(drop).map_err(text)
}
