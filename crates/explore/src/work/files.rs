//! Files.

use std::collections::{BTreeMap, BTreeSet};

use knhk_mesh::{FileError, FileInfo, Presence};
use knhk_mesh_core::admission::CATALOGUE;
use knhk_mesh_machine::now;
use parking_lot::Mutex;

use super::agent::Agent;
use crate::disks;
use crate::losses::Ack;
use crate::random::{any_of, chance, content, next_number};
use crate::records::{Durability, Match, Tracked};
use crate::rules::{FILES_STAY, SYNCED_FIRST, text};
use crate::timeline::note;

/// Some have more than one range of 128 KiB.
const LONGEST: u32 = 200_000;

#[derive(Clone, Default)]
struct File {
    stored: Option<Ack>,
    author: usize,
    name: Option<Tracked>,
    /// It was seen with copies in two failure domains.
    was_spread: bool,
    may_be_deleted: bool,
    deletion: Option<Tracked>,
}

static HISTORY: Mutex<BTreeMap<u64, File>> = Mutex::new(BTreeMap::new());

pub(super) async fn run(agent: Agent) {
    while agent.pause(1_200).await {
        let known = Vec::from_iter(HISTORY.lock().keys().copied());
        match any_of(&known) {
            Some(number) if chance(0.2) => {
                let result = get(&agent, number).await;
                note!("get file #{number}: {result:?}");
            }
            Some(number) if chance(0.15) => delete(&agent, number).await,
            _ => put(&agent).await,
        }
    }
}

async fn put(agent: &Agent) {
    let number = next_number();
    let asked = now();
    let result =
        agent.mesh.put_file(&number.to_string(), &content(number, LONGEST)[..], None).await;
    let result = result.map(|stored| stored.shortfall);
    note!("put file #{number}: {result:?}");
    if let Ok(shortfall) = result {
        check_copies(agent, number, if shortfall.is_none() { 2 } else { 1 });
        let file = File {
            stored: Some(Ack::new(asked)),
            author: agent.node.number,
            name: Some(track(agent, number, Match::AnyValue)),
            ..File::default()
        };
        HISTORY.lock().insert(number, file);
    }
}

fn track(agent: &Agent, number: u64, matches: Match) -> Tracked {
    Tracked::new(agent.node, &[CATALOGUE, format!("f{number}").as_bytes()].concat(), matches)
}

/// So many disks have synced the bytes of a file that was just acknowledged.
fn check_copies(agent: &Agent, number: u64, wanted: usize) {
    let mut copies = usize::from(agent.losses.has_lost_copy(number));
    for node in agent.cluster.all() {
        if let Some(path) = disks::contents(node).get(&number)
            && node.machine.unsynced_since(path).is_none()
            && (wanted == 1 || !node.is_ephemeral)
        {
            copies += 1;
        }
    }
    if copies < wanted {
        SYNCED_FIRST
            .broken(format!("file #{number} is acknowledged with {copies} of {wanted} copies"));
    }
}

async fn delete(agent: &Agent, number: u64) {
    HISTORY.lock().entry(number).or_default().may_be_deleted = true;
    let result = agent.mesh.delete_file(&number.to_string()).await.map(drop);
    note!("delete file #{number}: {result:?}");
    if result.is_ok() {
        HISTORY.lock().entry(number).or_default().deletion =
            Some(track(agent, number, Match::AnyDeletion));
    }
}

async fn get(agent: &Agent, number: u64) -> Result<(), FileError> {
    let mut bytes = Vec::new();
    agent.mesh.get_file(&number.to_string(), &mut bytes).await?;
    if bytes != content(number, LONGEST) {
        FILES_STAY.broken(format!("the bytes of file #{number} have changed"));
    }
    Ok(())
}

fn durability_of(record: Option<Tracked>) -> Durability {
    record.map_or(Durability::MayBeLost, Tracked::durability)
}

pub(super) async fn check(agent: Agent) -> Result<(), String> {
    let history = HISTORY.lock().clone();
    for (number, file) in history {
        let Err(why) = check_file(&agent, number, &file).await else { continue };
        let states = [file.name, file.deletion].map(durability_of);
        if !states.contains(&Durability::Returned { after_restart: true })
            || !agent.plan.layout.may_displace_records()
        {
            return Err(why);
        }
    }
    Ok(())
}

async fn check_file(agent: &Agent, number: u64, file: &File) -> Result<(), String> {
    if durability_of(file.deletion) != Durability::MayBeLost {
        return match get(agent, number).await {
            Err(FileError::NotFound(_)) => Ok(()),
            _ => Err(format!("the deleted file #{number} is back")),
        };
    }

    // A disaster can take a deletion after the bytes have gone.
    if durability_of(file.name) == Durability::MayBeLost
        || !agent.losses.must_keep_content(number, file.stored)
        || file.deletion.is_some()
    {
        return Ok(());
    }
    match get(agent, number).await {
        Err(FileError::NotFound(_)) if file.may_be_deleted => Ok(()),
        other => other.map_err(|error| format!("file #{number}: {error}")),
    }
}

/// The acknowledged files that this node knows, and that nobody has tried to delete.
async fn listed(agent: &Agent) -> Result<Vec<(u64, FileInfo)>, String> {
    let mut listed = Vec::new();
    for info in agent.mesh.files("").await.map_err(text)? {
        if let Ok(number) = info.name.parse()
            && HISTORY.lock().get(&number).is_some_and(|file| !file.may_be_deleted)
        {
            listed.push((number, info));
        }
    }
    Ok(listed)
}

/// Each file has copies in two failure domains that are online.
pub(super) async fn check_spread(agent: Agent) -> Result<(), String> {
    let mut online = agent.mesh.member_states().await.map_err(text)?;
    online.retain(|member| member.presence == Presence::Here);
    let is_outage = online.len() < agent.cluster.members().len();

    for (number, info) in listed(&agent).await? {
        let holders = online.iter().filter(|member| info.holders.contains(&member.id));
        let domains = BTreeSet::from_iter(holders.map(|it| agent.cluster.domain_of(&it.id)));
        if domains.is_empty() && is_outage && !outlasts_outage(&agent, number) {
            continue;
        }
        if domains.len() < 2 {
            return Err(format!("file #{number} is only in the domains {domains:?}"));
        }
        HISTORY.lock().entry(number).or_default().was_spread = true;
    }
    Ok(())
}

/// A domain that is cut off acknowledges its files with the copies that it can make.
fn outlasts_outage(agent: &Agent, number: u64) -> bool {
    let file = HISTORY.lock().get(&number).cloned().unwrap_or_default();
    file.was_spread || !agent.cluster.node(file.author).is_running()
}

/// The files can be read during an outage.
pub(super) async fn check_readable(agent: Agent) -> Result<(), String> {
    for (number, _) in listed(&agent).await? {
        if outlasts_outage(&agent, number) {
            get(&agent, number).await.map_err(|error| format!("file #{number}: {error}"))?;
        }
    }
    Ok(())
}
