//! The nodes of one run. They connect in waves, each with a few earlier nodes as seeds, and stop
//! together.

use std::net::SocketAddr;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use knhk_mesh::leaders::Group;
use knhk_mesh::{Mesh, Stopped};
use knhk_mesh_core::node::Status;
use knhk_mesh_core::rng::{Rng, mix};
use knhk_mesh_core::telemetry::Counters;
use knhk_mesh_gateway::Nodes;
use tokio::task::JoinSet;

use super::plan::Plan;
use super::report::{progress, progress_bar};
use crate::failure::{Failure, Local};
use crate::node::serving::Serving;
use crate::process::{boxed, spawn};

/// Nodes that start at a time.
const MAX_CONCURRENT_STARTS: usize = 16;
/// Nodes that connect at a time. More would overload the earlier ones with handshakes.
const MAX_WAVE_SIZE: usize = 128;
/// Earlier nodes that a new node gets as seeds.
const SEEDS: usize = 3;
/// How often a node that has not joined yet is polled.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

pub(crate) struct Swarm {
    /// All nodes. Those that `knhk-mesh chaos` killed are absent.
    pub(crate) nodes: Nodes,
    /// The control socket of the nodes.
    pub(crate) control: Option<Serving>,
}

impl Swarm {
    /// Starts all nodes with their agents, and then connects them.
    pub(crate) async fn start(plan: &Arc<Plan>, rng: &mut Rng) -> Result<Self, Failure> {
        let shape = &plan.shape;
        // The voters of a hierarchy are elected while few nodes have to hear of it.
        let first = if shape.leaders() > 0 { shape.leaders() } else { shape.nodes() };
        let mut nodes = start_nodes(plan, 0..first, rng.next_u64()).await?;
        let edges = start_nodes(plan, first..shape.nodes(), rng.next_u64());
        let leaders = async {
            connect(plan, &nodes, rng).await?;
            elect(plan, &nodes[0]).await;
            Ok(())
        };
        let (edges, ()) = tokio::try_join!(edges, leaders)?;
        for (edge, aggregator) in edges.iter().zip(nodes[shape.coordinators..].iter().cycle()) {
            edge.set_seeds([aggregator.local_addr()]).map_err(|e| stopped(&e))?;
        }
        nodes.extend(edges);
        Ok(Swarm { nodes: Nodes::new(nodes), control: None })
    }

    /// Waits until every node has all the others in its directory and all hold the same records.
    pub(crate) async fn joined(&self) -> Result<(), Failure> {
        let wanted = self.nodes.len();
        loop {
            let known: usize =
                self.statuses().await?.iter().map(|status| status.members.min(wanted)).sum();
            progress_bar(known / wanted, wanted, "members are known to the average node");
            if known == wanted * wanted {
                break;
            }
            tokio::time::sleep(POLL_INTERVAL * (1 + wanted as u32 / 16)).await;
        }
        while !self.agree().await? {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Asks all nodes at once. On a busy machine, asking in turn would take minutes.
    pub(crate) async fn each<T, F>(&self, ask: impl Fn(Mesh) -> F) -> Result<Vec<T>, Failure>
    where
        T: Send + 'static,
        F: Future<Output = Result<T, Stopped>> + Send + 'static,
    {
        let asked = self.nodes.running().into_iter().map(|(_, node)| spawn(ask(node)));
        let mut answers = Vec::new();
        for answer in asked.collect::<Vec<_>>() {
            answers.push(answer.await.map_err(|e| stopped(&e))?.map_err(|e| stopped(&e))?);
        }
        Ok(answers)
    }

    /// The status of each node that runs, in order.
    pub(crate) async fn statuses(&self) -> Result<Vec<Status>, Failure> {
        self.each(|node| async move { node.status().await }).await
    }

    /// Whether all nodes hold the same records now.
    pub(crate) async fn agree(&self) -> Result<bool, Failure> {
        let roots = self.each(|node| async move { node.digest().await }).await?;
        Ok(roots.iter().all(|root| *root == roots[0]))
    }

    /// The sum of a counter over all nodes.
    pub(crate) async fn count(&self, counter: fn(&Counters) -> u64) -> Result<u64, Failure> {
        Ok(self.statuses().await?.iter().map(|status| counter(&status.counters)).sum())
    }

    /// What all nodes received so far: copies of records, and bytes.
    pub(crate) async fn received(&self) -> Result<(u64, u64), Failure> {
        let networks = self.each(|node| async move { node.network().await }).await?;
        let bytes = networks.iter().map(|network| network.traffic.bytes_in).sum();
        Ok((self.count(|counters| counters.copies).await?, bytes))
    }

    /// Stops all nodes at the same time.
    pub(crate) async fn stop(self) {
        drop(self.control);
        let mut stopping = JoinSet::new();
        for (_, node) in self.nodes.running() {
            stopping.spawn(boxed(async move { node.vanish().await }));
        }
        stopping.join_all().await;
    }
}

async fn start_nodes(
    plan: &Arc<Plan>,
    numbers: Range<usize>,
    seed: u64,
) -> Result<Vec<Mesh>, Failure> {
    let mut nodes = Vec::with_capacity(numbers.len());
    for first in numbers.clone().step_by(MAX_CONCURRENT_STARTS) {
        let starting = (first..numbers.end).take(MAX_CONCURRENT_STARTS).map(|i| {
            let plan = Arc::clone(plan);
            let runtime = plan.threads.runtime(i);
            let _entered = runtime.enter();
            spawn(async move { plan.start(i, mix(seed ^ i as u64)).await })
        });
        for node in starting.collect::<Vec<_>>() {
            nodes.push(node.await.map_err(|e| stopped(&e))??);
        }
        progress_bar(numbers.start + nodes.len(), plan.shape.nodes(), "nodes started");
    }
    Ok(nodes)
}

/// Gives the nodes their seeds.
async fn connect(plan: &Plan, nodes: &[Mesh], rng: &mut Rng) -> Result<(), Failure> {
    let addresses: Vec<SocketAddr> = nodes.iter().map(Mesh::local_addr).collect();
    let mut connected = 1;
    while connected < nodes.len() {
        let next = nodes.len().min(connected + MAX_WAVE_SIZE.min(4 * connected));
        for node in &nodes[connected..next] {
            let mut seeds = Vec::with_capacity(SEEDS);
            rng.sample(&addresses[..connected], SEEDS, &mut seeds);
            node.set_seeds(seeds).map_err(|e| stopped(&e))?;
        }
        connected = next;
        // Nodes that detect partitions would suspect those that start slowly.
        if plan.detects() {
            for node in &nodes[..connected] {
                wait_for_members(node, connected).await?;
            }
        }
        progress_bar(connected, plan.shape.nodes(), "nodes connected");
    }
    Ok(())
}

/// Makes `first` the first leader, and waits until each region has its own.
async fn elect(plan: &Plan, first: &Mesh) {
    // This fails if there are leaders already, or the mesh has an operator's key.
    if first.init_leaders(None).await.is_err() {
        return;
    }
    progress("the nodes elect their leaders");
    let regions = plan.shape.regions.len().min(plan.shape.nodes());
    let is_complete =
        |group: &&Group| group.region.is_some() && group.voters.len() >= plan.region_voters();
    while regions > 1 && first.leaders().iter().filter(is_complete).count() < regions {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Waits until `node` has `wanted` members in its directory.
async fn wait_for_members(node: &Mesh, wanted: usize) -> Result<(), Failure> {
    while status(node).await?.members < wanted {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

pub(crate) async fn status(node: &Mesh) -> Result<Status, Failure> {
    node.status().await.map_err(|e| stopped(&e))
}

pub(crate) fn stopped(error: &dyn std::fmt::Display) -> Failure {
    Failure::new(Local::NodeStopped, error, "this is a bug: please report it")
}
