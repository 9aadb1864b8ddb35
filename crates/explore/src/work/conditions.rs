//! Agents compete for one version of a key: they create it, replace it, or update it under a lock.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use knhk_mesh::{Condition, Update, Value};
use knhk_mesh_machine::now;
use parking_lot::Mutex;
use tokio::time::sleep;

use super::agent::Agent;
use crate::node::Node;
use crate::random::{chance, next_number, up_to_ms};
use crate::rules::{ONE_WRITE_PER_VERSION, text};
use crate::timeline::note;

const WAIT: Duration = Duration::from_secs(10);

/// A key with one of its values, each of which is written only once. `None` precedes the first.
type Version = (String, Option<Bytes>);

/// The acknowledged write that has replaced each version, with its node.
static WINNERS: Mutex<BTreeMap<Version, (u64, &'static Node)>> = Mutex::new(BTreeMap::new());

pub(super) async fn run(agent: Agent) {
    while agent.pause(100).await {
        // Every two seconds, there is a new key to create.
        let key = format!("conditional/{}", if chance(0.5) { 0 } else { now().as_secs() / 2 });
        let number = next_number();
        let result = if chance(0.2) {
            Box::pin(update(&agent, &key, number)).await
        } else {
            Box::pin(replace(&agent, &key, number)).await
        };
        note!("conditional write #{number} of {key}: {result:?}");
    }
}

/// Without faults, a true condition is no obstacle.
pub(super) async fn check(agent: Agent) -> Result<(), String> {
    Box::pin(replace(&agent, "conditional/0", next_number())).await
}

async fn replace(agent: &Agent, key: &str, number: u64) -> Result<(), String> {
    let shown = agent.mesh.shown(key).await.map_err(text)?;
    let mut condition = Condition::default().absent();
    let mut replaced = None;
    if let Some(shown) = shown
        && let Some(Value::Lww(entry)) = &shown.value
    {
        condition = Condition::default().one_of([shown.version()]);
        replaced = Some(entry.value.clone());
    }

    // Others read the same version meanwhile.
    if chance(0.5) {
        sleep(up_to_ms(500)).await;
    }
    let update = Update::Set { value: number.to_string().into(), ttl: None };
    agent.mesh.update_if(key, update, condition).await.map_err(text)?;
    record_winner(agent, &(key.into(), replaced), number);
    Ok(())
}

async fn update(agent: &Agent, key: &str, number: u64) -> Result<(), String> {
    let update = agent.mesh.begin_update(key, WAIT).await.map_err(text)?;
    let replaced = update.value().map(|entry| entry.value.clone());
    update.commit(number.to_string(), None).await.map_err(text)?;
    record_winner(agent, &(key.into(), replaced), number);
    Ok(())
}

fn record_winner(agent: &Agent, version: &Version, number: u64) {
    let earlier = WINNERS.lock().insert(version.clone(), (number, agent.node));

    // The position of a node ends when it cannot return.
    if let Some((other, node)) = earlier
        && !node.is_gone()
    {
        ONE_WRITE_PER_VERSION.broken(format!("#{other} and #{number} have replaced {version:?}"));
    }
}
