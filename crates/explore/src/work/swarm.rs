//! Agents that fall asleep and wake, their totals, and heartbeats that expire.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use knhk_mesh::{AgentState, Attached, Filter, Update, Value};
use knhk_mesh_machine::now;
use parking_lot::Mutex;
use tokio::time::{sleep, timeout};

use super::agent::Agent;
use crate::plan::Fault;
use crate::random::{below, chance, next_number, one_of};
use crate::rules::{EXPIRIES_ARE_SEEN, text};
use crate::timeline::note;

/// Each node has an agent of this name.
const NAME: &str = "reviewer";
const NUMBER: &str = "tasks";
const ALIVE: &str = "alive/";
const TTL: Duration = Duration::from_secs(2);
/// How often a watcher compares what it was told with what it reads. That is the promised second.
const COMPARE_EVERY: Duration = Duration::from_secs(1);

/// The node whose agent stays awake at the end. All others fall asleep then.
static LAST_AWAKE: Mutex<Option<usize>> = Mutex::new(None);
/// The nodes whose agents have their final state.
static SETTLED: Mutex<BTreeSet<usize>> = Mutex::new(BTreeSet::new());

/// Each agent reports its own bit, so the sum shows who counts.
fn number_of(node: usize) -> f64 {
    f64::from(1_u32 << (node % 32))
}

pub(super) async fn run(agent: Agent) {
    let node = agent.node.number;
    SETTLED.lock().remove(&node);
    let Ok(reviewer) = agent.mesh.attach(knhk_mesh::Agent::new(NAME, &["review"])) else { return };
    let _ = reviewer.report(NUMBER, number_of(node));

    tokio::join!(change_state(&agent, &reviewer), write_heartbeats(&agent), watch(&agent));
}

async fn change_state(agent: &Agent, reviewer: &Attached) {
    while agent.pause(500).await {
        let state = one_of(&[AgentState::Idle, AgentState::Working, AgentState::Asleep]);
        note!("its agent is {}", state.name());
        let _ = reviewer.set_state(state, "");
    }

    let node = agent.node.number;
    let first = || agent.cluster.permanent().first().map_or(0, |first| first.number);
    let is_last = *LAST_AWAKE.lock().get_or_insert_with(first) == node;
    let _ = reviewer.set_state(if is_last { AgentState::Idle } else { AgentState::Asleep }, "");
    SETTLED.lock().insert(node);
}

async fn write_heartbeats(agent: &Agent) {
    while agent.pause(150).await {
        let value = "x".repeat(one_of(&[1, 300])).into();
        let (kind, update) = match below(5) {
            0 => ("counter", Update::Increment(1)),
            1 => ("set", Update::Add(next_number().to_string().into())),
            2 => ("multi", Update::Put(value)),
            3 => ("max", Update::Max(below(100) as i64)),
            _ => ("value", Update::Set { value, ttl: None }),
        };
        let key = format!("{ALIVE}{kind}-{}", if chance(0.5) { 0 } else { below(8) });
        let result = agent.mesh.update_for(&key, update, TTL, Default::default()).await;
        note!("heartbeat {key}: {:?}", result.map(drop));
    }
}

/// What a watcher believes must not differ from what its node shows for longer than a second.
async fn watch(agent: &Agent) {
    let Ok(mut changes) = agent.mesh.watch_with_existing(ALIVE).await else { return };
    // A value comes back if the clock does.
    if agent.plan.faults.contains(&Fault::ClockStep) {
        return std::future::pending().await;
    }

    let mut believed = BTreeMap::new();
    let mut outdated: BTreeMap<String, (Option<Value>, Option<Value>)> = BTreeMap::new();
    loop {
        let began = now();
        let reading = async {
            while let Some(Ok(change)) = changes.next().await {
                outdated.remove(&change.key.to_string());
                believed.insert(change.key.to_string(), change.value);
            }
            sleep(COMPARE_EVERY).await;
        };
        let _ = timeout(COMPARE_EVERY, reading).await;

        // After a pause of the process, the timeout may come before the changes.
        let was_paused = now() - began > COMPARE_EVERY + COMPARE_EVERY / 10;
        let is_slowed = agent.plan.faults.contains(&Fault::SlowReceiver);
        if let Some((key, (told, shown))) = outdated.pop_first()
            && !was_paused
            && !is_slowed
            && let Ok(current) = agent.mesh.shown(&key).await
            && current.and_then(|it| it.value).map(without_origin) == shown
            && now() - began < 2 * COMPARE_EVERY
        {
            EXPIRIES_ARE_SEEN.broken(format!("{key} is {shown:?}, and its watcher has {told:?}"));
        }

        outdated.clear();
        let Ok(list) = agent.mesh.list(ALIVE).await else { return };
        let mut values =
            BTreeMap::from_iter(list.into_iter().map(|it| (it.key.to_string(), it.value)));
        for (key, told) in &believed {
            let shown = values.remove(key).flatten().map(without_origin);
            let told = told.clone().map(without_origin);
            if told != shown {
                outdated.insert(key.clone(), (told, shown));
            }
        }
    }
}

/// Whether a register had a concurrent write changes with the expiry of that write.
fn without_origin(value: Value) -> Value {
    match value {
        Value::Lww(entry) => Value::Set(vec![entry.value]),
        value => value,
    }
}

fn last_awake(agent: &Agent) -> Result<usize, String> {
    let settled = SETTLED.lock();
    if agent.cluster.members().iter().any(|node| !settled.contains(&node.number)) {
        return Err("some agents have not ended their work".into());
    }
    LAST_AWAKE.lock().ok_or_else(|| "no agent has ended its work".into())
}

/// The name leads to the one agent that is awake, and a search lists that first.
pub(super) async fn check_name(agent: Agent) -> Result<(), String> {
    let awake = agent.cluster.node(last_awake(&agent)?).id.get().copied();
    let address = agent.mesh.resolve(NAME).await.map_err(text)?;
    let filter = Filter { skill: Some("review".into()), limit: 1, ..Filter::default() };
    let found = agent.mesh.find(filter).await.map_err(text)?;

    let first = found.agents.first().map(|it| it.node);
    if Some(address.node) != awake || first != awake {
        return Err(format!(
            "{awake:?} is awake; the name is {address:?}, and a search has {first:?}"
        ));
    }
    Ok(())
}

pub(super) async fn check_totals(agent: Agent) -> Result<(), String> {
    let awake = last_awake(&agent)?;
    let totals = agent.mesh.aggregate().await.map_err(text)?;
    let stats = totals.mesh.keys.get(NUMBER).map(|stats| (stats.count, stats.sum));
    if stats != Some((1, number_of(awake))) {
        return Err(format!("only the agent of n{awake} is awake, and the totals are {stats:?}"));
    }
    Ok(())
}
