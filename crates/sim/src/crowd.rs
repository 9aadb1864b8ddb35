//! A crowd: up to a million nodes that share one directory, to measure how an update spreads. Each
//! node chooses its links at random, and they do not change during the run.

use std::collections::BTreeMap;
use std::sync::Arc;

use foldhash::fast::FixedState;
use hashbrown::HashMap;
use knhk_mesh_core::config::{Config, OutOfRange, Settings};
use knhk_mesh_core::crdt::Op;
use knhk_mesh_core::identity::{Incarnation, Keypair, NodeId, PeerIx, Scope, Signer};
use knhk_mesh_core::messages::sink::WriteId;
use knhk_mesh_core::messages::{Input, Lane, Message};
use knhk_mesh_core::node::Node;
use knhk_mesh_core::peer_registry::{Directory, PeerInfo, PeerRegistry};
use knhk_mesh_core::rng::{Rng, mix};
use knhk_mesh_core::time::{Now, Time};

use crate::adversary::{Conduct, Kind, forked};
use crate::engine::host::{Host, NEVER};
use crate::engine::{Engine, Ms, Routing};
use crate::network::Network;
use crate::world::{NodeIx, secret_key};

/// Up to this size, all nodes have keys. In larger crowds only the nodes that sign have one,
/// because generating a million keys is slow.
const ALL_HAVE_KEYS: usize = 10_000;
/// How many links a node has to other regions.
const FAR_LINKS: usize = 2;

/// The adversaries of a crowd.
pub(crate) type Corrupt = HashMap<NodeIx, Kind, FixedState>;

/// How many adversaries of one kind there are.
#[derive(Clone, Copy, PartialEq, Debug)]
pub(crate) struct Part {
    pub(crate) kind: Kind,
    /// The share of all nodes that was asked for, 0-1.
    pub(crate) share: f64,
    pub(crate) nodes: u32,
}

/// The largest number of nodes, which is the capacity of a directory.
pub const MAX_AGENTS: u32 = 1 << 20;

/// Why a run with these options is not possible.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum SpreadError {
    /// There are too few or too many nodes.
    #[error("cannot run {0} agents; use 2-{MAX_AGENTS}")]
    Agents(u32),
    /// A share is not in the range 0-1.
    #[error("{0} is not a share; use a number from 0 to 1, such as 0.33")]
    Share(String),
    /// A share is less than half a node.
    #[error("{kind}={share} of {agents} agents is less than one node; use a larger share or none")]
    NoNode {
        /// The kind of adversary.
        kind: Kind,
        /// Its share.
        share: String,
        /// How many nodes there are.
        agents: u32,
    },
    /// Every node is an adversary.
    #[error("{liars} of {agents} agents break the protocol; at least one has to be honest")]
    NobodyHonest {
        /// Adversaries of all kinds.
        liars: u32,
        /// How many nodes there are.
        agents: u32,
    },
    /// A setting of the nodes is out of range.
    #[error(transparent)]
    Setting(#[from] OutOfRange),
}

/// How many of `agents` nodes are adversaries of each kind. Shares of the same kind are added up,
/// so that the command that a report prints leads to the same adversaries.
///
/// # Errors
/// [`SpreadError`] if a share is less than half a node, or no honest node is left.
pub(crate) fn parts(agents: u32, shares: &[(Kind, f64)]) -> Result<Vec<Part>, SpreadError> {
    let mut sums: BTreeMap<Kind, f64> = BTreeMap::new();
    for (kind, share) in shares.iter().filter(|(_, share)| *share > 0.0) {
        *sums.entry(*kind).or_default() += share;
    }
    let part = |(kind, share): (Kind, f64)| match (share * f64::from(agents)).round() as u32 {
        0 => Err(SpreadError::NoNode { kind, share: share.to_string(), agents }),
        nodes => Ok(Part { kind, share, nodes }),
    };
    let parts: Vec<Part> = sums.into_iter().map(part).collect::<Result<_, _>>()?;
    let liars = parts.iter().fold(0u32, |sum, part| sum.saturating_add(part.nodes));
    if liars >= agents {
        return Err(SpreadError::NobodyHonest { liars, agents });
    }
    Ok(parts)
}

/// Draws the adversaries among `n` nodes, and `writers` honest nodes, which may repeat.
pub(crate) fn draw(n: u32, seed: u64, parts: &[Part], writers: usize) -> (Corrupt, Vec<NodeIx>) {
    let mut rng = Rng::new(mix(seed ^ 0x6361_7374));
    let mut corrupt = Corrupt::default();
    for part in parts {
        let mut left = part.nodes;
        while left > 0 {
            let i = rng.below(n) as NodeIx;
            if !corrupt.contains_key(&i) {
                corrupt.insert(i, part.kind);
                left -= 1;
            }
        }
    }
    let mut drawn = Vec::new();
    while drawn.len() < writers {
        let i = rng.below(n) as NodeIx;
        if !corrupt.contains_key(&i) {
            drawn.push(i);
        }
    }
    (corrupt, drawn)
}

/// The parameters of a crowd.
pub(crate) struct Plan {
    pub(crate) settings: Arc<Settings>,
    pub(crate) network: Network,
    pub(crate) nodes: usize,
    /// The number of leaders in each region. They are its first nodes.
    pub(crate) leaders: usize,
    pub(crate) seed: u64,
    pub(crate) threads: usize,
    pub(crate) corrupt: Corrupt,
    pub(crate) writers: Vec<NodeIx>,
}

/// The identity of a node that never signs anything.
struct Unsigned(u64);

impl Signer for Unsigned {
    fn node_id(&self) -> NodeId {
        let mut id = [0; 32];
        for (at, chunk) in id.chunks_mut(8).enumerate() {
            chunk.copy_from_slice(&mix(self.0.wrapping_mul(4) + at as u64).to_le_bytes());
        }
        NodeId(id)
    }
    /// # Panics
    /// Always, because only nodes with keys write.
    fn sign(&self, _: &[u8]) -> [u8; 64] {
        unreachable!("a node without a key does not write")
    }
}

impl Plan {
    fn signer(&self, i: NodeIx) -> Box<dyn Signer + Send> {
        let signs = self.nodes <= ALL_HAVE_KEYS
            || self.writers.contains(&i)
            || self.corrupt.get(&i).is_some_and(|kind| kind.writes());
        if signs {
            Box::new(Keypair::from_secret(&secret_key(self.seed, i)))
        } else {
            Box::new(Unsigned(mix(self.seed) ^ i as u64))
        }
    }

    fn directory(&self, signers: &[Box<dyn Signer + Send>]) -> Arc<Directory> {
        let mut all = PeerRegistry::new(NodeId([0; 32]), (&**self.settings).into());
        for (i, signer) in signers.iter().enumerate() {
            let member = PeerInfo {
                id: signer.node_id(),
                name: String::new(),
                addresses: Vec::new(),
                region: self.network.latency.region(i).to_owned(),
                zone: String::new(),
                leads: i < self.all_leaders(),
                incarnation: Incarnation(1),
            };
            let listed = all.register(member, Time::ZERO);
            assert_eq!(listed, Ok(PeerIx::new(i, 0)), "a node has one index everywhere");
        }
        all.snapshot()
    }

    /// The settings of the nodes in each region.
    fn regional_settings(&self) -> Vec<Arc<Settings>> {
        let of_region = |region: &String| {
            let config = Config { region: region.clone(), ..(**self.settings).clone() };
            Settings::new(config).unwrap_or_else(|_| Arc::clone(&self.settings))
        };
        self.network.latency.regions().iter().map(of_region).collect()
    }

    /// The adversary at `i`, if there is one.
    fn conduct(&self, i: NodeIx, directory: &Directory) -> Option<Conduct> {
        let kind = *self.corrupt.get(&i)?;
        let targets = self.writers.iter().filter_map(|&i| directory.id_at(i)).collect();
        let mut conduct = Conduct::new(kind, secret_key(self.seed, i), targets);
        if kind == Kind::Eclipse {
            let allies = self.corrupt.iter().filter(|(_, kind)| **kind == Kind::Eclipse);
            conduct.allies = allies.filter_map(|(&i, _)| directory.id_at(i)).collect();
        }
        Some(conduct)
    }

    /// The nodes that each node dials, node by node. They are drawn uniformly from its own region,
    /// except for [`FAR_LINKS`] from other regions.
    fn dialled(&self) -> Vec<u32> {
        let n = self.nodes as u32;
        let each = self.links_each();
        let regions = self.network.latency.regions().len() as u32;
        let mut rng = Rng::new(mix(self.seed ^ 0x6c69_6e6b));
        let mut dialled = Vec::with_capacity(self.nodes * each);
        for i in 0..n {
            let first = dialled.len();
            // Node i is in region i mod the number of regions.
            let neighbours = (n - i % regions).div_ceil(regions) as usize - 1;
            let far_links = match regions {
                1 => 0,
                _ => FAR_LINKS.max(each.saturating_sub(neighbours)),
            };
            while dialled.len() < first + each {
                let far = dialled.len() - first < far_links;
                let other = rng.below(n);
                let near = other % regions == i % regions;
                if other != i && near != far && !dialled[first..].contains(&other) {
                    dialled.push(other);
                }
            }
        }
        dialled
    }

    fn all_leaders(&self) -> usize {
        (self.leaders * self.network.latency.regions().len()).min(self.nodes)
    }

    /// The earlier leaders that node `i` dials if it leads: those of its region, and one of each
    /// other region.
    fn dialled_leaders(&self, i: NodeIx) -> impl Iterator<Item = NodeIx> {
        let regions = self.network.latency.regions().len();
        let earlier = if i < self.all_leaders() { 0..i } else { 0..0 };
        earlier
            .filter(move |other| other % regions == i % regions || other / regions == i / regions)
    }

    /// How many nodes each node dials.
    pub(crate) fn links_each(&self) -> usize {
        self.settings.wanted_links().min(self.nodes - 1)
    }
}

/// Linked nodes that share one directory.
pub(crate) struct Crowd {
    pub(crate) engine: Engine,
    settings: Arc<Settings>,
    seed: u64,
    writes: u64,
}

impl Crowd {
    /// Creates and links the nodes; `progress` receives the number of nodes that are linked.
    pub(crate) fn new(plan: &Plan, mut progress: impl FnMut(usize)) -> Self {
        assert!(plan.nodes >= 2, "a mesh has at least two nodes");
        let signers: Vec<_> = (0..plan.nodes).map(|i| plan.signer(i)).collect();
        let directory = plan.directory(&signers);
        let mut engine =
            Engine::new(plan.network.clone(), Routing::ByIndex, plan.seed, plan.threads);
        let now = engine.shared.now(0, 0);
        let regions = plan.regional_settings();
        for (i, signer) in signers.into_iter().enumerate() {
            let settings = Arc::clone(&regions[i % regions.len()]);
            let seed = mix(plan.seed ^ (i as u64 + 1));
            let node = Node::over_snapshot(settings, signer, Arc::clone(&directory), seed, now);
            let mut host = Host::new(node);
            host.conduct = plan.conduct(i, &directory).map(Box::new);
            if host.kind() == Some(Kind::TimeShift) {
                host.clock_error = 3_600_000;
            }
            engine.add(host);
        }
        let settings = Arc::clone(&plan.settings);
        let mut crowd = Crowd { engine, settings, seed: plan.seed, writes: 0 };
        crowd.link(plan, &directory, &mut progress);
        crowd
    }

    /// Reports every link to both of its ends, and delivers the requests to add it to the tree. The
    /// digests that they would exchange are not sent, because all states are equal.
    fn link(&mut self, plan: &Plan, directory: &Directory, progress: &mut impl FnMut(usize)) {
        let dialled = plan.dialled();
        let each = plan.links_each();
        let mut degrees = vec![each; plan.nodes];
        dialled.iter().for_each(|&other| degrees[other as usize] += 1);
        for (i, &degree) in degrees.iter().enumerate() {
            self.engine.host_mut(i).node.reserve_links(degree);
        }
        let now = self.engine.shared.now(0, 0);
        for i in 0..plan.nodes {
            let random = dialled[i * each..(i + 1) * each].iter().map(|&other| other as usize);
            for other in plan.dialled_leaders(i).chain(random) {
                let mut requests = Vec::new();
                for (me, peer, dialled) in [(i, other, true), (other, i, false)] {
                    let Some(node) = directory.id_at(peer) else { continue };
                    let sent = self.handle(now, me, Input::LinkUp { node, dialled });
                    let wants = sent.into_iter().filter(|sent| matches!(sent, Message::Want(..)));
                    requests.extend(wants.map(|want| (peer, me, want)));
                }
                for (to, from, want) in requests {
                    self.handle(now, to, Input::Control(PeerIx::new(from, 0), &want));
                }
            }
            if i % 1_024 == 0 {
                progress(i);
            }
        }
        for i in 0..plan.nodes {
            let (shard, local, shared) = self.engine.place(i);
            shard.schedule(0, local, shared);
        }
    }

    /// Gives node `i` an input, and returns the messages that it would send.
    fn handle(&mut self, now: Now, i: NodeIx, input: Input<'_>) -> Vec<Message> {
        let (shard, local, _) = self.engine.place(i);
        shard.hosts[local].node.handle(now, input, &mut shard.outcome);
        let sent = core::mem::take(&mut shard.outcome.sends);
        shard.outcome.discard();
        sent.into_iter().map(|(_, _, message)| message).collect()
    }

    /// Node `i` writes in one of its scopes.
    pub(crate) fn write(&mut self, i: NodeIx, scope: Scope, op: &Op) {
        self.writes += 1;
        let id = WriteId(self.writes);
        let now = self.engine.now;
        let (shard, local, shared) = self.engine.place(i);
        shard.call(now, local, shared, Input::Write(id, scope, "", op));
        shard.schedule(now, local, shared);
        self.engine.queue_sent();
    }

    /// Makes node `i` sign two frames with the same sequence number and send each to half of its
    /// peers.
    pub(crate) fn fork(&mut self, i: NodeIx) {
        let now = self.engine.now;
        let wall = self.engine.shared.now(now, 0).wall;
        let frames = forked(&self.settings, &secret_key(self.seed, i), wall);
        let (shard, local, shared) = self.engine.place(i);
        let peers: Vec<PeerIx> = shard.hosts[local].node.linked().collect();
        let halves = peers.split_at(peers.len() / 2);
        for (to, frame) in [halves.0, halves.1].into_iter().zip(frames) {
            let sending = (to.to_vec(), Lane::Delta, Message::Signed(frame));
            shard.send(now, local, &sending, shared);
        }
        self.engine.queue_sent();
    }

    /// Starts to measure how a change of this register spreads.
    pub(crate) fn watch(&mut self, key: &[u8]) {
        for shard in &mut self.engine.shards {
            shard.outcome.watched = Some(key.to_vec());
            shard.tally.informed = 0;
            shard.hosts.iter_mut().for_each(|host| host.informed = NEVER);
        }
    }

    /// Runs up to and including the step `last`, or until `done` returns true. Returns whether
    /// `done` did.
    pub(crate) fn run_until(&mut self, last: Ms, mut done: impl FnMut(&Engine) -> bool) -> bool {
        while let Some(ms) = self.engine.next().filter(|&ms| ms <= last) {
            self.engine.step(ms);
            // Links do not change here.
            drop(self.engine.take_requests());
            if done(&self.engine) {
                return true;
            }
        }
        self.engine.now = self.engine.now.max(last);
        false
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn set(value: u64) -> Op {
        Op::Set { key: "update".try_into().unwrap(), value: value.to_string().into(), ttl: None }
    }

    fn crowd(nodes: usize, latency: &str) -> Crowd {
        let network = Network { latency: latency.parse().unwrap(), ..Network::default() };
        let settings = Settings::new(Config::default()).unwrap();
        let (corrupt, writers) = (Corrupt::default(), Vec::new());
        let plan =
            Plan { settings, network, nodes, leaders: 0, seed: 1, threads: 1, corrupt, writers };
        Crowd::new(&plan, |_| ())
    }

    #[test]
    fn a_node_receives_about_one_copy_while_many_nodes_write_all_the_time() {
        let mut crowd = crowd(50, "10-50ms");
        // The order of the writers decides how soon the tree settles: seeds give 1.3 to 2.0.
        let mut rng = Rng::new(2);
        let mut copies_in_two_seconds = || {
            let before = crowd.engine.tally().copies;
            for i in 0..200 {
                crowd.write(rng.below(50) as usize, Scope::Mesh, &set(i));
                crowd.run_until(crowd.engine.now + 10, |_| false);
            }
            (crowd.engine.tally().copies - before) as f64 / 200.0 / 50.0
        };
        let copies = [(); 3].map(|()| copies_in_two_seconds());
        assert!(copies[2] < 1.4, "{copies:?}");
    }

    #[test]
    fn shares_of_one_kind_are_added_up_in_any_order() {
        let one = [(Kind::Forge, 0.1), (Kind::Silent, 0.2)];
        let other =
            [(Kind::Silent, 0.1), (Kind::Omit, 0.0), (Kind::Forge, 0.1), (Kind::Silent, 0.1)];
        let [one, other] = [&one[..], &other].map(|shares| parts(50, shares).unwrap());
        assert_eq!(one, other);
        let nodes: Vec<_> = one.iter().map(|part| (part.kind, part.nodes)).collect();
        assert_eq!(nodes, [(Kind::Silent, 10), (Kind::Forge, 5)]);
        let (corrupt, writers) = draw(50, 7, &one, 2);
        assert_eq!((corrupt.len(), writers.len()), (15, 2));
        assert!(writers.iter().all(|i| !corrupt.contains_key(i)));
    }

    #[test]
    fn shares_without_a_node_and_without_an_honest_node_are_refused() {
        // Each share rounds to one node, although their sum does not round to two.
        let both = parts(2, &[(Kind::Silent, 0.25), (Kind::Forge, 0.25)]);
        assert_eq!(both, Err(SpreadError::NobodyHonest { liars: 2, agents: 2 }));
        let none = parts(10, &[(Kind::Forge, 0.04)]).map_err(|why| why.to_string());
        assert!(none.is_err_and(|why| why.contains("forge=0.04 of 10")));
    }
}
