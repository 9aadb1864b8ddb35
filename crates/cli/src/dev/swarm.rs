//! The nodes of one run. They start in waves, each with a few earlier nodes as seeds, and stop
//! together.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use knhk_mesh::Mesh;
use knhk_mesh_core::digest::Root;
use knhk_mesh_core::error::Refused;
use knhk_mesh_core::node::Status;
use knhk_mesh_core::rng::Rng;
use knhk_mesh_gateway::Nodes;
use tokio::task::JoinSet;

use super::plan::Plan;
use crate::control::Serving;
use crate::failure::Failure;

/// Nodes that start at a time. More would overload the earlier ones with handshakes.
const WAVE: usize = 128;
/// Earlier nodes that a new node gets as seeds.
const SEEDS: usize = 3;
/// Pause between two looks at a node that has not joined yet.
const LOOK_AGAIN: Duration = Duration::from_millis(10);

pub(crate) struct Swarm {
    /// All nodes. Those that `knhk-mesh chaos` killed are absent.
    pub(crate) nodes: Nodes,
    /// The control socket of the nodes.
    pub(crate) control: Option<Serving>,
}

impl Swarm {
    /// Starts all nodes. `progress` is told how many there are.
    pub(crate) async fn start(
        plan: &Arc<Plan>,
        rng: &mut Rng,
        progress: impl Fn(&str),
    ) -> Result<Self, Failure> {
        let wanted = plan.agents;
        let mut nodes: Vec<Mesh> = Vec::with_capacity(wanted);
        while nodes.len() < wanted {
            let wave = (4 * nodes.len()).clamp(1, WAVE).min(wanted - nodes.len());
            let known: Vec<SocketAddr> = nodes.iter().map(Mesh::local_addr).collect();
            let mut starting = JoinSet::new();
            for i in 0..wave {
                let mut seeds = Vec::with_capacity(SEEDS);
                rng.sample(&known, SEEDS, &mut seeds);
                let plan = Arc::clone(plan);
                let i = nodes.len() + i;
                let random = rng.next_u64();
                starting.spawn(async move { (i, plan.start(i, seeds, random).await) });
            }
            let mut started = starting.join_all().await;
            // Number 3 has to be the node of the folder node-003.
            started.sort_unstable_by_key(|(i, _)| *i);
            for (_, joined) in started {
                nodes.push(joined?);
            }
            // Nodes that detect partitions would suspect those that start slowly.
            for node in nodes.iter().filter(|_| plan.detects()) {
                lists(node, nodes.len()).await?;
            }
            progress(&format!("{} of {wanted} nodes started", nodes.len()));
        }
        // This fails if the data folders have leaders already, or the mesh has an operator's key.
        if nodes[0].init_leaders(None).await.is_ok() {
            progress("the nodes elect their leaders");
            let regions = plan.latency.as_ref().map_or(1, |latency| latency.regions().len());
            let regions = regions.min(wanted);
            while regions > 1 && nodes[0].leaders().len() <= regions {
                tokio::time::sleep(LOOK_AGAIN).await;
            }
        }
        Ok(Swarm { nodes: Nodes::new(nodes), control: None })
    }

    /// Waits until every node has all the others in its directory and all hold the same records.
    pub(crate) async fn joined(&self, progress: impl Fn(&str)) -> Result<(), Failure> {
        let wanted = self.nodes.len();
        for (i, node) in self.nodes.running() {
            lists(&node, wanted).await?;
            progress(&format!("{} of {wanted} nodes know all members", i + 1));
        }
        while !self.agree().await? {
            tokio::time::sleep(LOOK_AGAIN).await;
        }
        Ok(())
    }

    /// Whether all nodes hold the same records now.
    pub(crate) async fn agree(&self) -> Result<bool, Failure> {
        let mut first: Option<Root> = None;
        for (_, node) in self.nodes.running() {
            let root = node.digest().await.map_err(|e| stopped(&e))?;
            if *first.get_or_insert(root) != root {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// What all nodes received so far: copies of records, and bytes.
    pub(crate) async fn received(&self) -> Result<(u64, u64), Failure> {
        let mut copies = 0;
        let mut bytes = 0;
        for (_, node) in self.nodes.running() {
            copies += status(&node).await?.counters.copies;
            bytes += node.network().await.map_err(|e| stopped(&e))?.traffic.bytes_in;
        }
        Ok((copies, bytes))
    }

    /// How often records have crossed between regions so far.
    pub(crate) async fn crossings(&self) -> Result<u64, Failure> {
        let mut all = 0;
        for (_, node) in self.nodes.running() {
            all += status(&node).await?.counters.crossings;
        }
        Ok(all)
    }

    /// Messages of a region that reached nodes of another one, which refused them.
    pub(crate) async fn misdirected(&self) -> Result<u64, Failure> {
        let mut all = 0;
        for (_, node) in self.nodes.running() {
            let counters = status(&node).await?.counters;
            all += u64::from(counters.refused_for(Refused::Scope));
        }
        Ok(all)
    }

    /// Stops all nodes at the same time.
    pub(crate) async fn stop(self) {
        drop(self.control);
        let mut stopping = JoinSet::new();
        for (_, node) in self.nodes.running() {
            stopping.spawn(async move { node.close().await });
        }
        stopping.join_all().await;
    }
}

/// Waits until `node` has `wanted` members in its directory.
async fn lists(node: &Mesh, wanted: usize) -> Result<(), Failure> {
    while status(node).await?.members < wanted {
        tokio::time::sleep(LOOK_AGAIN).await;
    }
    Ok(())
}

pub(crate) async fn status(node: &Mesh) -> Result<Status, Failure> {
    node.status().await.map_err(|e| stopped(&e))
}

pub(crate) fn stopped(error: &dyn std::fmt::Display) -> Failure {
    Failure::new("node_stopped", error, "this is a bug: please report it")
}
