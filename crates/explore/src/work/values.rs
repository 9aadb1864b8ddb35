//! Single values, sets and counters.

use std::collections::BTreeMap;
use std::time::Duration;

use knhk_mesh::{Receipt, WriteError};
use knhk_mesh_machine::now;
use parking_lot::Mutex;

use super::agent::Agent;
use crate::losses::{Data, Losses};
use crate::random::{any_of, below, chance, content, next_number, number_of};
use crate::rules::{WRITES_STAY, text};
use crate::timeline::note;

const LONGEST: u32 = 3_000;
const SET: &str = "set";
/// Four nodes share a counter. Each counts in its own bits, so the sum shows each share.
const NODES_PER_COUNTER: usize = 4;
const BITS_PER_NODE: usize = 15;

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Target {
    Key(String),
    Member(u64),
    ShareOf(usize),
}

#[derive(Clone, Debug)]
struct Write {
    number: u64,
    node: usize,
    is_removal: bool,
    /// The write whose value the node has read just before.
    seen: Option<u64>,
    acknowledged: Option<Duration>,
}

static HISTORY: Mutex<BTreeMap<Target, Vec<Write>>> = Mutex::new(BTreeMap::new());

pub(super) async fn run(agent: Agent) {
    let mesh = &agent.mesh;
    let node = agent.node.number;
    while agent.pause(200).await {
        let number = next_number();
        let mut write = Write { number, node, is_removal: false, seen: None, acknowledged: None };
        match below(6) {
            0 => {
                let (key, shift) = share_of(node);
                record(Target::ShareOf(node), write, mesh.incr(key, 1 << shift)).await;
            }
            1 => record(Target::Member(number), write, mesh.add(SET, number.to_string())).await,
            2 => {
                let members = mesh.members(SET).await.unwrap_or_default();
                let Some(member) = any_of(&members) else { continue };
                let added = String::from_utf8_lossy(&member).parse().unwrap_or(0);
                write = Write { is_removal: true, seen: Some(added), ..write };
                record(Target::Member(added), write, mesh.remove(SET, member)).await;
            }
            _ => {
                let key = format!("key-{}", if chance(0.4) { number } else { below(20) as u64 });
                write.seen = read(&agent, &key).await.unwrap_or_default();
                write.is_removal = write.seen.is_some() && chance(0.2);
                let target = Target::Key(key.clone());
                if write.is_removal {
                    record(target, write, mesh.delete(key)).await;
                } else {
                    record(target, write, mesh.set(key, content(number, LONGEST))).await;
                }
            }
        }
    }
}

fn share_of(node: usize) -> (String, usize) {
    (format!("counter-{}", node / NODES_PER_COUNTER), node % NODES_PER_COUNTER * BITS_PER_NODE)
}

async fn record(
    target: Target,
    write: Write,
    call: impl Future<Output = Result<Receipt, WriteError>>,
) {
    let Write { number, is_removal, .. } = write;
    HISTORY.lock().entry(target.clone()).or_default().push(write);
    let result = call.await.map(drop);
    note!("{} {target:?} #{number}: {result:?}", if is_removal { "remove" } else { "write" });

    let mut history = HISTORY.lock();
    let writes = history.entry(target).or_default();
    let Some(position) = writes.iter().position(|write| write.number == number) else { return };
    match result {
        Ok(()) => writes[position].acknowledged = Some(now()),
        // A write that is refused has changed nothing.
        Err(WriteError::Partitioned { .. } | WriteError::WrongClock { .. }) => {
            writes.remove(position);
        }
        Err(_) => {}
    }
}

/// The number of the write whose value `key` has.
async fn read(agent: &Agent, key: &str) -> Result<Option<u64>, String> {
    let Some(entry) = agent.mesh.get(key).await.map_err(text)? else { return Ok(None) };
    match number_of(&entry.value, LONGEST) {
        None => WRITES_STAY.broken(format!("the bytes of {key} have changed")),
        number => Ok(number),
    }
}

/// Whether `found` is the effect of a write that no acknowledged one is known to follow.
fn is_possible(found: Option<u64>, writes: &[Write], losses: &Losses) -> bool {
    let stays = |it: &Write| losses.must_keep(Data::Values(it.node), it.acknowledged);
    let kept = Vec::from_iter(writes.iter().filter(|write| stays(write)));
    if found.is_none() && kept.is_empty() {
        return true;
    }

    for write in writes {
        let effect = if write.is_removal { None } else { Some(write.number) };
        let is_replaced = kept.iter().any(|later| {
            let follows_at_node = later.node == write.node && later.number > write.number;
            later.seen == Some(write.number) || (follows_at_node && stays(write))
        });
        if effect == found && !is_replaced {
            return true;
        }
    }
    false
}

pub(super) async fn check(agent: Agent) -> Result<(), String> {
    let members = agent.mesh.members(SET).await.map_err(text)?;
    let history = HISTORY.lock().clone();
    for (target, writes) in history {
        let found = match &target {
            Target::Key(key) => read(&agent, key).await?,
            Target::Member(number) => {
                members.contains(&number.to_string().into()).then_some(*number)
            }
            Target::ShareOf(node) => {
                check_share(&agent, *node, &writes).await?;
                continue;
            }
        };
        if !is_possible(found, &writes, agent.losses) {
            return Err(format!("{target:?} is {found:?} after {writes:?}"));
        }
    }
    Ok(())
}

async fn check_share(agent: &Agent, node: usize, writes: &[Write]) -> Result<(), String> {
    let (key, shift) = share_of(node);
    let sum = agent.mesh.counter(key).await.map_err(text)?.unwrap_or(0);
    let share = (sum >> shift) as usize % (1 << BITS_PER_NODE);
    let kept =
        writes.iter().filter(|it| agent.losses.must_keep(Data::Counters(node), it.acknowledged));
    let possible = kept.count()..=writes.len();
    if !possible.contains(&share) {
        return Err(format!("n{node} has counted {possible:?} times, and its share is {share}"));
    }
    Ok(())
}
