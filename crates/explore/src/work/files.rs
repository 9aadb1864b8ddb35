//! Files.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use knhk_mesh::{FileError, FileInfo, Presence};
use knhk_mesh_machine::now;
use parking_lot::Mutex;

use super::agent::Agent;
use crate::losses::Data;
use crate::plan::Disaster;
use crate::random::{any_of, chance, content, next_number};
use crate::rules::{FILES_STAY, text};
use crate::timeline::note;

/// Some have more than one range of 128 KiB.
const LONGEST: u32 = 200_000;

#[derive(Clone, Default)]
struct File {
    stored: Option<Duration>,
    author: usize,
    has_two_copies: bool,
    /// It was seen with copies in two failure domains.
    was_spread: bool,
    may_be_deleted: bool,
    deleted: Option<Duration>,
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
    let result =
        agent.mesh.put_file(&number.to_string(), &content(number, LONGEST)[..], None).await;
    let result = result.map(|stored| stored.shortfall);
    note!("put file #{number}: {result:?}");
    if let Ok(shortfall) = result {
        let file = File {
            stored: Some(now()),
            author: agent.node.number,
            has_two_copies: shortfall.is_none(),
            ..File::default()
        };
        HISTORY.lock().insert(number, file);
    }
}

async fn delete(agent: &Agent, number: u64) {
    HISTORY.lock().entry(number).or_default().may_be_deleted = true;
    let result = agent.mesh.delete_file(&number.to_string()).await.map(drop);
    note!("delete file #{number}: {result:?}");
    if result.is_ok() {
        HISTORY.lock().entry(number).or_default().deleted = Some(now());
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

fn must_stay(agent: &Agent, file: &File) -> bool {
    let losses = agent.losses;
    let has_name = losses.must_keep(Data::Values(file.author), file.stored);
    let has_bytes = if agent.plan.disaster == Some(Disaster::LostMesh) {
        losses.must_keep(Data::Contents, file.stored)
    } else {
        file.has_two_copies || !losses.affects(Data::Contents)
    };
    // A disaster can take a deletion after the bytes have gone.
    has_name && has_bytes && !(file.may_be_deleted && losses.affects(Data::Contents))
}

pub(super) async fn check(agent: Agent) -> Result<(), String> {
    let losses = agent.losses;
    let history = HISTORY.lock().clone();
    for (number, file) in history {
        if losses.must_keep(Data::Contents, file.deleted) {
            if !matches!(get(&agent, number).await, Err(FileError::NotFound(_))) {
                return Err(format!("the deleted file #{number} is back"));
            }
        } else if must_stay(&agent, &file) {
            match get(&agent, number).await {
                Err(FileError::NotFound(_)) if file.may_be_deleted => {}
                other => other.map_err(|error| format!("file #{number}: {error}"))?,
            }
        }
    }
    Ok(())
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
