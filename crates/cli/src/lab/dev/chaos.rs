//! Injects the faults that `knhk-mesh chaos` requests into the nodes of a running `dev`.
//!
//! ```text
//!   chaos kill ... ─> control socket ─> queue ─> Chaos ─┬─> the network below the nodes' QUIC
//!                                                       └─> nodes end, and start again
//! ```

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use knhk_mesh::Mesh;
use knhk_mesh::identity::NodeId;
use knhk_mesh::transport::quic::faults::{Conditions, Network};
use knhk_mesh_core::messages::Message;
use knhk_mesh_core::rng::Rng;
use knhk_mesh_gateway::faults::{Cut, Delay, InForce, MAX_DELAY_MS, Order, Whom};
use knhk_mesh_gateway::{Error, Nodes};
use tokio::task::JoinSet;

use super::plan::Plan;
use crate::failure::{Code, Failure};
use crate::process::boxed;

/// The minimum length of an id prefix that names a node.
const MIN_ID_PREFIX: usize = 4;
/// The number of seeds that a restarted node gets.
const SEEDS: usize = 3;

/// Carries out orders, one at a time.
pub(super) struct Chaos {
    plan: Arc<Plan>,
    nodes: Nodes,
    /// Id and latest address of each node.
    known: Vec<(NodeId, SocketAddr)>,
    rng: Rng,
    in_force: InForce,
    /// Nodes that were killed and still release their sockets and files.
    ending: JoinSet<()>,
}

impl Chaos {
    pub(super) fn new(plan: Arc<Plan>, nodes: Nodes, rng: Rng) -> Self {
        let running = nodes.running();
        let known = running.iter().map(|(_, node)| (node.node_id(), node.local_addr())).collect();
        let in_force = InForce {
            pid: std::process::id(),
            transport: plan.wire.name().into(),
            agents: running.len(),
            running: running.len(),
            detects: plan.detects(),
            ..InForce::default()
        };
        Chaos { plan, nodes, known, rng, in_force, ending: JoinSet::new() }
    }

    /// The active faults.
    pub(super) fn in_force(&self) -> &InForce {
        &self.in_force
    }

    /// Carries `order` out. Returns the faults that are in force afterwards.
    pub(super) async fn apply(&mut self, order: &Order) -> Result<InForce, Error> {
        let network = match order {
            Order::Show => return Ok(self.in_force.clone()),
            _ => self.network()?,
        };
        match order {
            Order::Show => {}
            Order::Kill(whom) => self.kill(&network, whom)?,
            Order::Partition { whom, one_way } => self.partition(&network, whom, *one_way)?,
            Order::Delay { ms, jitter_ms, loss, nodes } => {
                let nodes = if nodes.is_empty() { None } else { Some(self.named(nodes)?) };
                self.delay(&network, *ms, *jitter_ms, *loss, nodes)?;
            }
            Order::Lie(count) => self.lie(*count).await?,
            Order::Heal => self.heal(&network).await?,
        }
        self.in_force.running = self.nodes.running().len();
        Ok(self.in_force.clone())
    }

    fn network(&self) -> Result<Network, Error> {
        self.plan.network.clone().ok_or_else(|| {
            let wire = self.plan.wire.name();
            let message = format!("faults need QUIC, and these nodes use {wire}");
            let help = "start them with `knhk-mesh dev --transport quic`";
            Error::with_code(Code::NeedsQuic, message, help)
        })
    }

    fn kill(&mut self, network: &Network, whom: &Whom) -> Result<(), Error> {
        let running: Vec<usize> = self.nodes.running().iter().map(|(i, _)| *i).collect();
        let chosen = self.chosen(whom, &running)?;
        if running.iter().all(|i| chosen.contains(i)) {
            return Err(usage(
                "at least one node has to remain, because it holds the records of the others",
            ));
        }
        for i in chosen {
            // Cut the network first, so that no peer receives the node's goodbye.
            network.kill(self.known[i].1);
            if let Some(node) = self.nodes.replace(i, None) {
                self.ending.spawn(boxed(async move { node.crash().await }));
                self.in_force.killed.push(i);
            }
        }
        self.in_force.killed.sort_unstable();
        Ok(())
    }

    fn partition(&mut self, network: &Network, whom: &Whom, one_way: bool) -> Result<(), Error> {
        let running: Vec<usize> = self.nodes.running().iter().map(|(i, _)| *i).collect();
        let side = self.chosen(whom, &running)?;
        if running.iter().all(|i| side.contains(i)) {
            return Err(usage("no node would be on the other side: select fewer nodes"));
        }
        network.cut(self.addresses(&side), one_way);
        let nodes = side.into_iter().collect();
        self.in_force.partition = Some(Cut { nodes, one_way });
        Ok(())
    }

    fn delay(
        &mut self,
        network: &Network,
        ms: u64,
        jitter_ms: u64,
        loss: f64,
        nodes: Option<BTreeSet<usize>>,
    ) -> Result<(), Error> {
        if ms > MAX_DELAY_MS || jitter_ms > MAX_DELAY_MS {
            return Err(usage(&format!("delay and jitter must be at most {MAX_DELAY_MS} ms")));
        }
        if !(0.0..=1.0).contains(&loss) {
            return Err(usage("the loss must be from 0 to 1"));
        }
        let mut conditions = Conditions::default();
        self.in_force.delay = None;
        if ms > 0 || jitter_ms > 0 || loss > 0.0 {
            let delay = Duration::from_millis(ms);
            let jitter = Duration::from_millis(jitter_ms);
            conditions = Conditions { delay, jitter, loss };
            let nodes = nodes.as_ref().map(|nodes| nodes.iter().copied().collect());
            self.in_force.delay = Some(Delay { ms, jitter_ms, loss, nodes });
        }
        network.set_conditions_at(self.addresses(&nodes.unwrap_or_default()), conditions);
        Ok(())
    }

    /// Makes the first `count` aggregators of each region lie, and all other nodes honest.
    async fn lie(&mut self, count: usize) -> Result<(), Error> {
        let running = self.nodes.running();
        let mut groups = running[0].1.leaders();
        let has_regions = groups.len() > 1;
        groups.retain(|group| group.region.is_some() == has_regions);
        let liars: Vec<_> =
            groups.iter().flat_map(|group| group.voters.iter().take(count)).collect();
        self.in_force.lying.clear();
        for (i, node) in running {
            let lies = liars.contains(&&node.node_id());
            node.set_lie(lies.then_some(doubled)).await?;
            self.in_force.lying.extend(lies.then_some(i));
        }
        Ok(())
    }

    /// Where these nodes listen.
    fn addresses(&self, nodes: &BTreeSet<usize>) -> Vec<SocketAddr> {
        nodes.iter().map(|i| self.known[*i].1).collect()
    }

    /// Ends all faults and starts the killed nodes again, each with its old key.
    async fn heal(&mut self, network: &Network) -> Result<(), Error> {
        // Addresses and data folders have to be free.
        while self.ending.join_next().await.is_some() {}
        self.lie(0).await?;
        network.heal();
        network.set_conditions(Conditions::default());
        (self.in_force.partition, self.in_force.delay) = (None, None);
        while let Some(i) = self.in_force.killed.first().copied() {
            let running: Vec<SocketAddr> =
                self.nodes.running().iter().map(|(_, node)| node.local_addr()).collect();
            let mut seeds = Vec::with_capacity(SEEDS);
            self.rng.sample(&running, SEEDS, &mut seeds);
            let again = self.plan.start_again(i, self.known[i].1, seeds, self.rng.next_u64());
            let node: Mesh = again.await.map_err(|failure| restart_failed(i, &failure))?;
            self.known[i].1 = node.local_addr();
            self.nodes.replace(i, Some(node));
            self.in_force.killed.remove(0);
        }
        Ok(())
    }

    /// The nodes that `whom` selects. Random ones are drawn from `running`.
    fn chosen(&mut self, whom: &Whom, running: &[usize]) -> Result<BTreeSet<usize>, Error> {
        let count = match whom {
            Whom::Nodes(names) => return self.named(names),
            Whom::Region(name) => {
                let shape = &self.plan.shape;
                if !shape.regions.contains(name) {
                    let message = format!("there is no region {name:?}");
                    let help = format!("the regions are {}", shape.regions.join(", "));
                    return Err(Error::with_code(Code::NotFound, message, &help));
                }
                return Ok((0..shape.nodes()).filter(|i| shape.region(*i) == name).collect());
            }
            Whom::Count(count) => *count,
            Whom::Share(share) if (0.0..=1.0).contains(share) => {
                ((share * running.len() as f64).round() as usize).max(1)
            }
            Whom::Share(_) => return Err(usage("the share must be from 0 to 1")),
        };
        if running.len() == 1 {
            return Err(usage("cannot select the only node that runs"));
        }
        if count == 0 || count >= running.len() {
            let most = running.len().saturating_sub(1);
            return Err(usage(&format!(
                "cannot select {count} nodes: choose a number from 1 to {most}"
            )));
        }
        let mut drawn = Vec::with_capacity(count);
        self.rng.sample(running, count, &mut drawn);
        Ok(drawn.into_iter().collect())
    }

    fn named(&self, names: &[String]) -> Result<BTreeSet<usize>, Error> {
        if names.is_empty() {
            return Err(usage("give at least one node"));
        }
        names.iter().map(|name| self.number_of(name)).collect()
    }

    fn number_of(&self, name: &str) -> Result<usize, Error> {
        let number = name.strip_prefix("node-").unwrap_or(name);
        if let Some(i) = number.parse().ok().filter(|i| *i < self.known.len()) {
            return Ok(i);
        }
        let begins = |id: &NodeId| name.len() >= MIN_ID_PREFIX && id.to_string().starts_with(name);
        let found = self.known.iter().enumerate().filter(|(_, (id, _))| begins(id));
        match found.map(|(i, _)| i).collect::<Vec<_>>()[..] {
            [i] => Ok(i),
            [] => {
                let message = format!("there is no node {name:?}");
                let most = self.known.len() - 1;
                let help = format!(
                    "name it by its number, 0 to {most}, or by {MIN_ID_PREFIX} or more characters \
                     of its id"
                );
                Err(Error::with_code(Code::NotFound, message, &help))
            }
            _ => {
                let message = format!("the ids of several nodes begin with {name}");
                let help = "give more characters of the id, or the number of the node";
                Err(Error::with_code(Code::Ambiguous, message, help))
            }
        }
    }
}

fn doubled(message: &Message) -> Message {
    match message {
        Message::Report(report) => Message::Report(report.clone().doubled()),
        other => other.clone(),
    }
}

fn usage(message: &str) -> Error {
    let help = "see `knhk-mesh chaos --help`";
    Error::with_code(Code::Usage, message, help)
}

fn restart_failed(i: usize, failure: &Failure) -> Error {
    let message = format!("cannot restart node {i}: {failure}");
    Error::with_code(Code::Start, message, "remove the cause, and run `knhk-mesh chaos heal` again")
}
