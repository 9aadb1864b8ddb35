//! Writes from changing nodes of a fleet, each timed until the last node has it.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::join_all;
use knhk_mesh::Mesh;
use knhk_mesh::identity::NodeId;
use knhk_mesh::leaders::Group;
use knhk_mesh::transport::quic::faults::Network;
use tokio::time::{Instant, sleep, sleep_until, timeout_at};

/// The specification's limit for several regions.
const TARGET: Duration = Duration::from_secs(5);
const INTERVAL: Duration = Duration::from_millis(50);
/// How long after the last write a node may still get one, so that a miss has a figure too.
const PATIENCE: Duration = Duration::from_secs(20);
/// A prime, so that consecutive writes come from nodes of all regions and ages.
const STRIDE: usize = 7_919;

#[derive(Debug)]
#[allow(dead_code, reason = "they are printed")]
pub(crate) struct Figures {
    pub(crate) writes: usize,
    pub(crate) refused: usize,
    /// The writes that some running node has never got.
    pub(crate) incomplete: usize,
    /// From the call until the last node has the write.
    pub(crate) median: Duration,
    pub(crate) slowest: Duration,
    pub(crate) killed: Vec<String>,
    /// The groups that no running node leads at the end.
    pub(crate) leaderless: Vec<Group>,
}

impl Figures {
    pub(crate) fn meet_target(&self) -> bool {
        self.refused == 0
            && self.incomplete == 0
            && self.slowest <= TARGET
            && self.leaderless.is_empty()
    }
}

/// Makes `count` writes. With `kills`, the [`leaders_to_kill`] lose power after half of them.
pub(crate) async fn run(net: &Network, nodes: &[Mesh], count: usize, kills: bool) -> Figures {
    let began = Instant::now();
    let deadline = due(began, count) + PATIENCE;
    let mut running = Vec::new();
    for node in nodes {
        running.push((node, tokio::spawn(arrivals(node.clone(), count, deadline))));
    }

    let mut killed = Vec::new();
    let mut calls = Vec::new();
    for number in 0..count {
        if kills && number == count / 2 {
            let leaders = leaders_to_kill(nodes).await;
            for (node, watcher) in running.extract_if(.., |it| leaders.contains(&it.0.node_id())) {
                watcher.abort();
                net.kill(node.local_addr());
                killed.push(node.name().to_owned());
            }
        }

        // A write that has not left its author would be killed with it, so no voter writes.
        let mut turn = number * STRIDE;
        while !running[turn % running.len()].0.is_ephemeral().await.unwrap() {
            turn += 1;
        }
        let writer = running[turn % running.len()].0.clone();
        sleep_until(due(began, number)).await;
        calls.push(tokio::spawn(async move { writer.set(key(number), "value").await.is_ok() }));
    }

    let accepted = join_all(calls).await.into_iter().filter(|it| matches!(it, Ok(true))).count();
    let (survivors, watchers): (Vec<&Mesh>, Vec<_>) = running.into_iter().unzip();
    let seen = Vec::from_iter(join_all(watchers).await.into_iter().map(Result::unwrap));
    let mut delays = Vec::new();
    for number in 0..count {
        let key = key(number);
        let times: Option<Vec<_>> = seen.iter().map(|node| node.get(&key)).collect();
        if let Some(last) = times.and_then(|times| times.into_iter().max()) {
            delays.push(*last - due(began, number));
        }
    }
    delays.sort_unstable();

    while !leaderless(&survivors).is_empty() && Instant::now() < deadline {
        sleep(INTERVAL).await;
    }
    Figures {
        writes: count,
        refused: count - accepted,
        incomplete: count - delays.len(),
        median: delays.get(delays.len() / 2).copied().unwrap_or_default(),
        slowest: delays.last().copied().unwrap_or_default(),
        killed,
        leaderless: leaderless(&survivors),
    }
}

/// The leader of the mesh, and that of another region if the mesh keeps its majority. In a small
/// fleet, those are usually two of its three voters.
async fn leaders_to_kill(nodes: &[Mesh]) -> Vec<NodeId> {
    let groups = nodes[0].leaders();
    let (mesh, regions) = groups.split_first().unwrap();
    let leader = nodes.iter().find(|node| node.node_id() == mesh.leader).unwrap();
    let home = Some(leader.status().await.unwrap().region);

    for group in regions {
        let keeps_majority = mesh.voters.len() >= 5 || !mesh.voters.contains(&group.leader);
        if group.region != home && keeps_majority {
            return vec![mesh.leader, group.leader];
        }
    }
    vec![mesh.leader]
}

/// The first interval is for the watches to begin.
fn due(began: Instant, number: usize) -> Instant {
    began + INTERVAL * (number as u32 + 1)
}

fn key(number: usize) -> String {
    format!("write/{number}")
}

/// When `node` got each key.
async fn arrivals(node: Mesh, count: usize, deadline: Instant) -> BTreeMap<String, Instant> {
    let mut watch = node.watch("write/").await.unwrap();
    let mut times = BTreeMap::new();
    while times.len() < count {
        let Ok(change) = timeout_at(deadline, watch.next()).await else { break };
        times.entry(change.unwrap().unwrap().key.to_string()).or_insert_with(Instant::now);
    }
    times
}

fn leaderless(nodes: &[&Mesh]) -> Vec<Group> {
    let mut groups = nodes[0].leaders();
    groups.retain(|group| nodes.iter().all(|node| node.node_id() != group.leader));
    groups
}
