//! The machines of a world and the processes on them, which can be killed and started again with or
//! without their disks, and the operator, who admits every node of the world.

use core::ops::Range;
use core::time::Duration;
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;

use bytes::Bytes;
use knhk_mesh_core::admission::{Denial, NEVER as NEVER_ENDS, Pass, Rights, Terms};
use knhk_mesh_core::config::{Admission, Config, Settings};
use knhk_mesh_core::crdt::keep_list::KeepList;
use knhk_mesh_core::identity::{Incarnation, Keypair, MeshId, NodeId, Signer as _};
use knhk_mesh_core::messages::Input;
use knhk_mesh_core::node::{Node, Restored};
use knhk_mesh_core::peer_registry::{PeerInfo, PeerRegistry};
use knhk_mesh_core::rng::mix;
use knhk_mesh_core::summary::{Roles, Summary};
use knhk_mesh_core::time::{Time, WallMs};

use super::{NodeIx, World};
use crate::engine::Routing;
use crate::engine::host::{Host, NEVER};
use crate::network::Network;

/// The maximum number of members that a machine remembers from its last process.
const MAX_KNOWN: usize = 64;
/// How many of them it dials at a time.
const KNOWN_AT_ONCE: usize = 4;
/// The milliseconds that an election takes.
const ELECTION_MS: Range<u32> = 450..700;

/// The secret key of node `i` in a run with this seed.
pub(crate) fn secret_key(seed: u64, i: NodeIx) -> [u8; 32] {
    let mut key = [0; 32];
    for (at, chunk) in key.chunks_mut(8).enumerate() {
        chunk.copy_from_slice(&mix(seed ^ ((i as u64) << 8) ^ at as u64).to_le_bytes());
    }
    key
}

/// The operator of the mesh.
pub(super) struct Operator {
    pub(super) key: Keypair,
    mesh: MeshId,
    /// The nodes that it admits as ephemeral members, each with the end of its pass.
    pub(super) ephemeral: BTreeMap<NodeIx, WallMs>,
    inviters: BTreeSet<NodeIx>,
    /// The nodes with a list of rights, which they ignore.
    limited: BTreeMap<NodeIx, Rights>,
}

impl Operator {
    /// Adds the key of the operator to the configuration.
    pub(super) fn new(config: &mut Config) -> Self {
        let key = Keypair::from_secret(&[0xad; 32]);
        config.genesis.admission_key = Some(key.node_id());
        let mesh = config.genesis.mesh_id();
        Operator {
            key,
            mesh,
            ephemeral: BTreeMap::new(),
            inviters: BTreeSet::new(),
            limited: BTreeMap::new(),
        }
    }

    fn admit(&self, i: NodeIx, node: NodeId) -> Bytes {
        let until = self.ephemeral.get(&i).copied().unwrap_or(NEVER_ENDS);
        let inviter = self.inviters.contains(&i);
        let terms = Terms { node, region: None, inviter, may_lead: true, until };
        let mut pass = Pass::by_operator(&self.key, &self.mesh, terms);
        if self.ephemeral.contains_key(&i) {
            pass = pass.into_ephemeral(&self.key, &self.mesh);
        }
        let rights = self.limited.get(&i).cloned().unwrap_or_default();
        pass.with_rights(rights, &self.key, &self.mesh).encode().into()
    }
}

impl World {
    /// `n` nodes that know each other from the start. They have no links yet.
    ///
    /// # Panics
    /// If the configuration is out of range.
    #[must_use]
    pub fn standing(n: usize, config: Config, network: Network, seed: u64) -> Self {
        let mut world = Self::empty(config, network, seed);
        let mut all = PeerRegistry::new(NodeId([0; 32]), (&**world.settings).into());
        world.keys = (0..n).map(|i| secret_key(seed, i)).collect();
        let signers = world.keys.iter().map(|key| Box::new(Keypair::from_secret(key)));
        let signers: Vec<_> = signers.collect();
        for (i, signer) in signers.iter().enumerate() {
            let member = PeerInfo {
                id: signer.node_id(),
                name: String::new(),
                addresses: vec![world.address(i)],
                region: world.settings.region.clone(),
                zone: String::new(),
                leads: false,
                incarnation: Incarnation(1),
            };
            let listed = all.register(member, Time::ZERO);
            assert!(listed.is_ok(), "the mesh has room for its members");
        }
        let directory = all.snapshot();
        for (i, signer) in signers.into_iter().enumerate() {
            let settings = Arc::clone(&world.settings);
            let directory = Arc::clone(&directory);
            let seed = mix(seed ^ (i as u64 + 1));
            let node = Node::over_snapshot(settings, signer, directory, seed, world.clock());
            world.put(i, node);
        }
        world
    }

    /// Adds a node with a new key, which dials up to three other nodes.
    pub fn add(&mut self) -> NodeIx {
        let i = self.add_alone();
        for _ in 0..i.min(3) {
            let seed = self.rng.below(i as u32) as usize;
            self.dial(i, seed);
        }
        i
    }

    /// Like [`World::add`], for a member that has only these `rights` and ignores that. The mesh
    /// has to use passes.
    pub fn add_limited(&mut self, rights: Rights) -> NodeIx {
        self.operator.limited.insert(self.len(), rights);
        self.add()
    }

    /// Adds a node with a new key, which knows no other node.
    pub fn add_alone(&mut self) -> NodeIx {
        let i = self.len();
        self.keys.push(secret_key(self.seed, i));
        let node = self.make_node(i, &Restored { new_key: true, ..Restored::default() });
        self.put(i, node);
        i
    }

    fn put(&mut self, i: NodeIx, node: Node) {
        if let Routing::ById { ids, machines } = &mut self.engine.shared.routing {
            machines.insert(node.id(), i);
            ids.push(node.id());
        }
        self.engine.add(Host::new(node));
        self.admit(i);
        self.schedule(i);
    }

    pub(super) fn make_node(&self, i: NodeIx, restored: &Restored) -> Node {
        let mut config = (**self.settings).clone();
        let latency = &self.engine.shared.network.latency;
        if latency.regions().len() > 1 {
            config.region = latency.region(i).into();
        }
        if let Some(zone) = self.zones.get(&i) {
            config.zone.clone_from(zone);
        }
        config.addresses = vec![self.address(i)];
        let Ok(settings) = Settings::new(config) else { unreachable!() };
        let signer = Box::new(Keypair::from_secret(&self.keys[i]));
        let seed = mix(self.seed ^ (i as u64 + 1));
        let mut node = Node::new(settings, signer, restored, seed, self.clock());
        if self.operator.limited.contains_key(&i) {
            node.ignore_own_rights();
        }
        node
    }

    /// Gives node `i` the pass of an inviter.
    pub fn make_inviter(&mut self, i: NodeIx) {
        self.operator.inviters.insert(i);
        self.admit(i);
    }

    /// Gives node `i` a proof that it was admitted, if nodes need one.
    fn admit(&mut self, i: NodeIx) {
        if matches!(self.settings.admission, Admission::Passes) {
            let proof = self.operator.admit(i, self.id(i));
            self.handle(i, Input::Proof(proof));
        }
    }

    /// The operator denies `node` up to this incarnation, and gives the denial to node `i`.
    pub fn deny(&mut self, i: NodeIx, node: NodeId, up_to: Incarnation) {
        let Operator { key, mesh, .. } = &self.operator;
        let denial = Denial::up_to(key, mesh, node, up_to, self.clock().wall);
        self.handle(i, Input::Deny(&denial));
    }

    /// Node `i` denies `node` with the operator's key, and keeps what it holds of that node.
    /// Returns whether that has changed anything.
    pub fn deny_keeping(&mut self, i: NodeIx, node: NodeId) -> bool {
        let key = Keypair::from_secret(&self.operator.key.secret());
        let plain = Denial::sign(&key, &self.operator.mesh, node, self.clock().wall);

        let now = self.engine.now;
        let (shard, local, shared) = self.engine.place(i);
        let is_new = shard.with_node(now, local, shared, |own, now, sink| {
            own.deny_keeping(now, (&plain, &key), KeepList::default(), sink)
        });
        self.after_call(i);
        is_new
    }

    /// The operator freezes or unfreezes `node`, and gives the statement to node `i`.
    pub fn freeze(&mut self, i: NodeIx, node: NodeId, frozen: bool) {
        let Operator { key, mesh, .. } = &self.operator;
        let freeze = Denial::freeze(key, None, mesh, node, frozen, self.clock().wall);
        self.handle(i, Input::Deny(&freeze));
    }

    /// The operator's key, for tests that sign with it.
    #[must_use]
    pub const fn operator(&self) -> &Keypair {
        &self.operator.key
    }

    /// Runs for as long as an election takes, then makes `leaders` the only leaders of their
    /// regions. The election itself is not simulated.
    pub fn elect(&mut self, leaders: &[NodeIx]) {
        let ms = ELECTION_MS.start + self.rng.below(ELECTION_MS.len() as u32);
        self.run_for(Duration::from_millis(ms.into()));
        self.appoint(&[], leaders);
    }

    /// Tells all nodes that run who leads the mesh, and who leads the regions.
    pub(crate) fn appoint(&mut self, coordinators: &[NodeIx], aggregators: &[NodeIx]) {
        let coordinators = coordinators.iter().map(|&i| self.id(i)).collect();
        let mut roles = Roles { coordinators, ..Roles::default() };
        for &i in aggregators {
            let region = self.node(i).settings().region.clone();
            roles.aggregators.entry(region).or_default().push(self.id(i));
        }
        for i in 0..self.len() {
            if self.is_up(i) {
                self.handle(i, Input::Roles(&roles));
            }
        }
    }

    /// Replaces the numbers of the agents of node `i`.
    pub(crate) fn report(&mut self, i: NodeIx, summary: Summary) {
        self.handle(i, Input::Numbers(summary));
    }

    /// Node `i` leaves the mesh. Its process goes on.
    pub fn leave(&mut self, i: NodeIx) {
        self.handle(i, Input::Leave { purge: false });
    }

    /// Node `i` leaves the mesh and deletes its records. Its process goes on.
    pub fn purge(&mut self, i: NodeIx) {
        self.handle(i, Input::Leave { purge: true });
    }

    /// The address at which node `i` listens. It only appears in directories: messages are routed
    /// by id.
    #[must_use]
    pub fn address(&self, i: NodeIx) -> SocketAddr {
        let port = 10_000 + (i % 50_000) as u16;
        let moves = if i < self.len() { self.engine.host(i).moves } else { 0 };
        SocketAddr::from(([127, 0, moves, 1], port))
    }

    /// Makes node `i` listen at another address from its next start on.
    pub(crate) fn move_away(&mut self, i: NodeIx) {
        let host = self.engine.host_mut(i);
        host.moves = host.moves.wrapping_add(1);
    }

    /// Puts node `i` into `zone` from its next start on. It need not have been added yet.
    pub fn set_zone(&mut self, i: NodeIx, zone: &str) {
        self.zones.insert(i, zone.into());
    }

    /// Kills the process of node `i`.
    pub fn kill(&mut self, i: NodeIx) {
        let ended: Vec<_> =
            self.links.iter().filter(|(a, b)| *a == i || *b == i).copied().collect();
        let host = self.engine.host_mut(i);
        host.up = false;
        host.process = host.process.wrapping_add(1);
        host.known =
            ended.iter().map(|&(a, b)| if a == i { b } else { a }).take(MAX_KNOWN).collect();
        self.engine.shared.processes[i] = self.engine.host(i).process;
        for (a, b) in ended {
            self.unlink(a, b);
        }
    }

    /// Node `i` dials a few of the members that its last process was linked with, as the shell does
    /// when a node has no link.
    pub(crate) fn dial_known(&mut self, i: NodeIx) {
        let known = &self.engine.host(i).known;
        let mut drawn = Vec::new();
        if !known.is_empty() {
            self.rng.sample(known, KNOWN_AT_ONCE, &mut drawn);
        }
        drawn.into_iter().for_each(|other| self.dial(i, other));
    }

    /// The records on the disk of node `i`.
    #[must_use]
    pub fn disk(&self, i: NodeIx) -> BTreeMap<Bytes, Bytes> {
        self.engine.host(i).disk.clone()
    }

    /// Starts node `i` again, with or without its disk.
    pub fn restart(&mut self, i: NodeIx, with_disk: bool, seeds: &[NodeIx]) {
        let host = self.engine.host_mut(i);
        if !with_disk {
            host.disk.clear();
            host.known.clear();
            host.incarnation = None;
        }
        self.start(i, false, seeds);
    }

    /// Starts node `i` again with an older copy of its disk.
    pub fn restart_from(&mut self, i: NodeIx, copy: BTreeMap<Bytes, Bytes>, seeds: &[NodeIx]) {
        self.engine.host_mut(i).disk = copy;
        self.start(i, true, seeds);
    }

    fn start(&mut self, i: NodeIx, outdated: bool, seeds: &[NodeIx]) {
        let host = self.engine.host_mut(i);
        host.peers.clear();
        let incarnation = host.incarnation;
        let records = host.disk.values().cloned().collect();
        // A backup and a new disk hold no records of others.
        let others = if outdated || host.disk.is_empty() { Vec::new() } else { host.others() };
        let restored = Restored { incarnation, records, others, outdated, new_key: false };
        let node = self.make_node(i, &restored);
        let host = self.engine.host_mut(i);
        (host.node, host.up, host.wake) = (node, true, NEVER);
        self.admit(i);
        self.schedule(i);
        seeds.iter().for_each(|&seed| self.dial(i, seed));
    }
}
