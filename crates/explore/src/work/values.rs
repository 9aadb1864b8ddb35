//! Single values, sets and counters. Before each write, an agent reads all of them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use knhk_mesh::{Receipt, Value, WriteError};
use knhk_mesh_core::time::Hlc;
use knhk_mesh_machine::now;
use parking_lot::Mutex;

use super::agent::Agent;
use crate::disks::{has_synced_record, has_synced_removal};
use crate::plan::Fault;
use crate::random::{any_of, below, chance, content, next_number, number_of};
use crate::records::{Durability, Match, Tracked};
use crate::rules::{LOSSES_ARE_REPORTED, READS_ARE_CURRENT, SYNCED_FIRST, WRITES_STAY, text};
use crate::timeline::note;

const LONGEST: u32 = 3_000;
const SET: &str = "set";
/// Four nodes share a counter. Each counts in its own bits, so the sum shows each share.
const NODES_PER_COUNTER: usize = 4;
const BITS_PER_NODE: usize = 15;
const TTL: Duration = Duration::from_secs(4);
/// By how much mesh time may lag behind a slow line before a node refuses writes.
const MAX_LAG: Duration = Duration::from_secs(5);

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Target {
    Key(String),
    Member(u64),
    ShareOf(usize),
}

#[derive(Clone, Default, Debug)]
struct Write {
    number: u64,
    node: usize,
    asked: Duration,
    is_removal: bool,
    expires: bool,
    /// The write whose value the node has read just before.
    seen: Option<u64>,
    /// Both are set when it is acknowledged.
    time: Option<Hlc>,
    record: Option<Tracked>,
}

impl Write {
    fn durability(&self) -> Durability {
        self.record.map_or(Durability::MayBeLost, Tracked::durability)
    }
}

static HISTORY: Mutex<BTreeMap<Target, Vec<Write>>> = Mutex::new(BTreeMap::new());

/// What a node shows: the number of a write, or the count of a share.
struct Reading {
    began: Duration,
    shown: BTreeMap<Target, u64>,
}

pub(super) async fn run(agent: Agent) {
    let node = agent.node;
    // A power cut can take the records of others, so this begins anew in each process.
    let mut seen = BTreeSet::new();
    let started = now();
    // Programs write at their start, when their node may not have met the others yet.
    for _ in 0..below(5) {
        if agent.is_winding_down.load(Relaxed) {
            return;
        }
        write_any(&agent, &Reading { began: started, shown: BTreeMap::new() }).await;
    }

    while agent.pause(200).await {
        let Ok(reading) = read(&agent).await else { return };
        let is_known = |write: &Write| {
            // The node may have dropped a value that such a record has replaced.
            let is_retained = agent.plan.layout.retention.is_none() || write.asked >= started;
            (write.node == node.number && is_retained) || seen.contains(&write.number)
        };
        if let Err(why) = check_reading(&agent, &reading, &is_known) {
            READS_ARE_CURRENT.broken(format!("at {node}: {why}"));
        }

        for (target, number) in &reading.shown {
            if !matches!(target, Target::ShareOf(_)) {
                seen.insert(*number);
            }
        }
        write_any(&agent, &reading).await;
    }
}

async fn write_any(agent: &Agent, reading: &Reading) {
    let mesh = &agent.mesh;
    let node = agent.node.number;
    let number = next_number();
    let mut write = Write { number, node, asked: now(), ..Write::default() };
    match below(7) {
        0 => {
            let (key, shift) = share_of(node);
            record(agent, Target::ShareOf(node), write, mesh.incr(key, 1 << shift)).await;
        }
        1 => record(agent, Target::Member(number), write, mesh.add(SET, number.to_string())).await,
        2 => {
            let members = reading.shown.range(Target::Member(0)..Target::ShareOf(0));
            let Some((target, &added)) = any_of(&Vec::from_iter(members)) else { return };
            write = Write { is_removal: true, seen: Some(added), ..write };
            record(agent, target.clone(), write, mesh.remove(SET, added.to_string())).await;
        }
        _ => {
            let key = format!("key-{}", if chance(0.3) { number } else { below(12) as u64 });
            let target = Target::Key(key.clone());
            let value = content(number, LONGEST);
            write.seen = reading.shown.get(&target).copied();
            if write.seen.is_some() && chance(0.25) {
                write.is_removal = true;
                record(agent, target, write, mesh.delete(key)).await;
            } else if agent.plan.layout.retention.is_some() && chance(0.3) {
                write.expires = true;
                record(agent, target, write, mesh.set_with_ttl(key, value, TTL)).await;
            } else {
                record(agent, target, write, mesh.set(key, value)).await;
            }
        }
    }
}

fn share_of(node: usize) -> (String, usize) {
    (format!("counter-{}", node / NODES_PER_COUNTER), node % NODES_PER_COUNTER * BITS_PER_NODE)
}

async fn record(
    agent: &Agent,
    target: Target,
    write: Write,
    call: impl Future<Output = Result<Receipt, WriteError>>,
) {
    let Write { number, asked, is_removal, .. } = write;
    HISTORY.lock().entry(target.clone()).or_default().push(write);
    let result = call.await;
    let verb = if is_removal { "remove" } else { "write" };
    note!("{verb} {target:?} #{number}: {:?}", result.as_ref().map(drop));

    let mut history = HISTORY.lock();
    let writes = history.entry(target).or_default();
    let Some(position) = writes.iter().position(|write| write.number == number) else { return };
    match result {
        Ok(Receipt { key, hlc, seq, .. }) => {
            // Somebody else was quicker with the removal, so this one has no record.
            if seq.is_none() {
                return;
            }
            let has_synced = if is_removal { has_synced_removal } else { has_synced_record };
            if !has_synced(agent.node, hlc, asked) {
                SYNCED_FIRST.broken(format!("{} acknowledges write #{number}", agent.node));
            }
            writes[position].time = Some(hlc);
            writes[position].record =
                Some(Tracked::new(agent.node, key.as_bytes(), Match::Time(hlc)));
        }
        // A write that is refused has changed nothing.
        Err(
            WriteError::Partitioned { .. }
            | WriteError::WrongClock { .. }
            | WriteError::QuotaExceeded { .. },
        ) => {
            writes.remove(position);
        }
        Err(_) => {}
    }
}

async fn read(agent: &Agent) -> Result<Reading, String> {
    let began = now();
    let mut shown = BTreeMap::new();
    for change in agent.mesh.list("").await.map_err(text)? {
        let key = change.key.to_string();
        match change.value {
            Some(Value::Lww(entry)) if key.starts_with("key-") => {
                let Some(number) = number_of(&entry.value, LONGEST) else {
                    WRITES_STAY.broken(format!("the bytes of {key} have changed"));
                };
                shown.insert(Target::Key(key), number);
            }
            Some(Value::Set(members)) if key == SET => {
                for member in members {
                    let number = String::from_utf8_lossy(&member).parse().unwrap_or(0);
                    shown.insert(Target::Member(number), number);
                }
            }
            Some(Value::Counter(sum)) => {
                for node in agent.cluster.all() {
                    let (counter, shift) = share_of(node.number);
                    if counter == key {
                        let share = (sum >> shift) as u64 % (1 << BITS_PER_NODE);
                        shown.insert(Target::ShareOf(node.number), share);
                    }
                }
            }
            _ => {}
        }
    }
    Ok(Reading { began, shown })
}

/// The nodes have converged, so each knows all writes.
pub(super) async fn check(agent: Agent) -> Result<(), String> {
    check_reading(&agent, &read(&agent).await?, &|_| true)
}

/// `is_known` selects the writes that the node must have.
fn check_reading(
    agent: &Agent,
    reading: &Reading,
    is_known: &dyn Fn(&Write) -> bool,
) -> Result<(), String> {
    for (target, writes) in HISTORY.lock().iter() {
        let mut kept = Vec::from_iter(writes.iter().filter(|write| is_known(write)));
        kept.retain(|write| {
            !matches!(write.durability(), Durability::MayBeLost | Durability::Forgotten)
        });
        let found = reading.shown.get(target).copied();
        if let Target::ShareOf(node) = target {
            check_share(agent, *node, found.unwrap_or(0) as usize, writes, &kept)?;
            continue;
        }

        // A write that is missing has taken along what it had replaced, but nothing later.
        let is_possible_without = |missing: Option<&Write>| {
            let since = missing.and_then(|write| write.record).map(Tracked::acknowledged);
            let later = Vec::from_iter(kept.iter().filter(|write| Some(write.asked) >= since));
            (found.is_none() && later.is_empty())
                || writes.iter().any(|write| {
                    may_show(agent, write, found, reading.began)
                        && !later.iter().any(|later| replaces(agent, later, write))
                })
        };
        let is_right = is_possible_without(None)
            || writes.iter().any(|it| is_possible_without(Some(it)) && may_be_missing(agent, it));
        if !is_right {
            return Err(format!("{target:?} is {found:?} after {writes:?}"));
        }
    }
    Ok(())
}

/// Whether a read that `began` then may give `found`, if `write` is the last one.
fn may_show(agent: &Agent, write: &Write, found: Option<u64>, began: Duration) -> bool {
    if write.is_removal {
        return found.is_none();
    }
    if !write.expires {
        return found == Some(write.number);
    }

    let has_wrong_clocks = agent.plan.faults.contains(&Fault::ClockStep);
    if found.is_none() {
        return has_wrong_clocks || now() >= write.asked + TTL / 2;
    }
    let has_expired = write.record.is_some_and(|it| began > it.acknowledged() + TTL + MAX_LAG);
    found == Some(write.number) && (has_wrong_clocks || !has_expired)
}

fn replaces(agent: &Agent, later: &Write, write: &Write) -> bool {
    let follows_at_node = later.node == write.node
        && later.number > write.number
        && write.durability() == Durability::Kept;
    // A node gives its records new times after its clock was set back.
    let has_later_time = !agent.plan.faults.contains(&Fault::ClockStep)
        && write.time.is_some()
        && later.time > write.time;
    later.seen == Some(write.number) || follows_at_node || has_later_time
}

/// Whether its author may lack `write`, or may have displaced it.
fn may_be_missing(agent: &Agent, write: &Write) -> bool {
    let Durability::Returned { after_restart } = write.durability() else {
        // After the retention, or without free slots, others drop what a lost write has replaced.
        let has_freed =
            write.durability() == Durability::MayBeLost && agent.plan.layout.retention.is_some();
        return write.durability() == Durability::Forgotten || has_freed;
    };
    let found_no_slot = agent.plan.layout.slots_per_pool < u32::MAX && is_reported(agent, write);
    found_no_slot || (after_restart && agent.plan.layout.may_displace_records())
}

fn is_reported(agent: &Agent, write: &Write) -> bool {
    agent.losses.has_reported_loss_since(write.node, write.asked)
}

fn check_share(
    agent: &Agent,
    node: usize,
    share: usize,
    writes: &[Write],
    kept: &[&Write],
) -> Result<(), String> {
    let possible = kept.len()..=writes.len();
    if possible.contains(&share) {
        return Ok(());
    }

    let detail = format!("n{node} has counted {possible:?} times, and its share is {share}");
    let never_forgotten =
        kept.iter().filter(|write| write.durability() == Durability::Kept).count();
    if !(never_forgotten..kept.len()).contains(&share) || !agent.plan.layout.may_displace_records()
    {
        return Err(detail);
    }

    // Peers return a displaced share from memory, so a restart leaves its loss unreported.
    let mut unreported = kept.to_vec();
    unreported.retain(|write| write.durability() == Durability::Kept || !is_reported(agent, write));
    unreported.retain(|write| write.durability() != Durability::Returned { after_restart: true });
    if share >= unreported.len() {
        return Ok(());
    }
    LOSSES_ARE_REPORTED.broken(detail)
}
