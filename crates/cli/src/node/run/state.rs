//! Reads the part of the node's state that is logged. This runs on the node's runtime, so the main
//! thread, which may block on the log, sleeps while nothing changes.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use knhk_mesh::identity::NodeId;
use knhk_mesh::storage::Health;
use knhk_mesh::{Mesh, Presence, Problem, SeedStatus, Stopped, Warning};
use knhk_mesh_core::node::Phase;
use tokio::sync::mpsc;

use super::problems::RECOVERY_GRACE;

/// How often the state is read. Problems such as an expiring pass begin without an event.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The result of one seed is logged at most this often.
pub(super) const SEED_LOG_INTERVAL: Duration = Duration::from_secs(10);
/// How often the same state is sent, because some changes are logged with a delay. Problems have
/// the longest one.
const MAX_SENDS: u64 = 2 * SEED_LOG_INTERVAL.as_secs() / POLL_INTERVAL.as_secs();
const MAX_SENDS_WITH_PROBLEMS: u64 = 2 * RECOVERY_GRACE.as_secs() / POLL_INTERVAL.as_secs();

#[derive(Clone, PartialEq)]
pub(super) struct State {
    /// The numbers of members and links.
    pub(super) counts: (usize, usize),
    /// The connected nodes and their names, if a person is told of them.
    pub(super) connected: BTreeMap<NodeId, String>,
    pub(super) seeds: Vec<SeedStatus>,
    /// The addresses of the offline members, if a seed has failed.
    pub(super) offline: BTreeSet<String>,
    pub(super) phase: Phase,
    pub(super) is_retired: bool,
    /// Whether another process uses the key, and this one has nothing left to hand over.
    pub(super) has_yielded: bool,
    pub(super) storage: Health,
    /// The problem of the file with other nodes' records.
    pub(super) others: Option<String>,
    pub(super) problems: Vec<Problem>,
    pub(super) warnings: Vec<Warning>,
}

/// Sends the state whenever it has changed, until the node stops.
pub(super) async fn follow(mesh: Mesh, with_names: bool, states: mpsc::Sender<State>) {
    let mut last = None;
    let mut sends = 0;
    while let Ok(state) = read(&mesh, with_names).await {
        if last.as_ref() != Some(&state) {
            last = Some(state.clone());
            sends = 0;
        }

        let max_sends = if state.problems.is_empty() { MAX_SENDS } else { MAX_SENDS_WITH_PROBLEMS };
        if sends < max_sends {
            sends += 1;
            if states.send(state).await.is_err() {
                return;
            }
        }
        mesh.sleep_coalesced(POLL_INTERVAL).await;
    }
}

async fn read(mesh: &Mesh, with_names: bool) -> Result<State, Stopped> {
    let status = mesh.status().await?;
    let health = mesh.recent_health().await?;
    let seeds = mesh.network().await?.seeds;
    let has_failed_seed = seeds.iter().any(|seed| seed.failure.is_some());
    Ok(State {
        counts: (status.members, status.links),
        connected: if with_names { connected(mesh).await? } else { BTreeMap::new() },
        seeds,
        offline: if has_failed_seed { offline_addresses(mesh).await? } else { BTreeSet::new() },
        phase: status.phase,
        is_retired: mesh.is_retired().await?,
        has_yielded: status.phase == Phase::KeyInUse && !mesh.is_yielding().await,
        storage: mesh.storage().await?,
        others: mesh.others_file().await?.and_then(|others| others.problem()),
        problems: health.problems,
        warnings: health.warnings,
    })
}

async fn offline_addresses(mesh: &Mesh) -> Result<BTreeSet<String>, Stopped> {
    let mut members = mesh.member_states().await?;
    members.retain(|member| member.presence != Presence::Here);
    Ok(members.iter().filter_map(|member| Some(member.address?.to_string())).collect())
}

async fn connected(mesh: &Mesh) -> Result<BTreeMap<NodeId, String>, Stopped> {
    let names = mesh.names().await?;
    let mut connected = BTreeMap::new();
    for link in mesh.links().await? {
        if let Some(name) = names.get(&link.node) {
            connected.insert(link.node, name.clone());
        }
    }
    Ok(connected)
}
