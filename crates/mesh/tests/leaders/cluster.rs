//! Whole nodes with leaders on the network in memory, which can be killed and started again.

use std::net::SocketAddr;
use std::time::Duration;

use knhk_mesh::clock::WallClock;
use knhk_mesh::identity::Keypair;
use knhk_mesh::leaders::Group;
use knhk_mesh::transport::quic::faults::Network;
use knhk_mesh::{Identity, Mesh};
use knhk_mesh_core::rng::mix;
use knhk_mesh_testkit::{eventually, over, started, virtual_clock};
use tempfile::TempDir;

pub(super) struct Cluster {
    pub(super) net: Network,
    pub(super) nodes: Vec<Mesh>,
    /// A letter for each node, a capital one if it is always on. There are 80 ms from one region to
    /// another.
    regions: &'static str,
    pub(super) folder: TempDir,
    clock: WallClock,
    seed: u64,
    has_disks: bool,
}

pub(super) fn address(i: usize) -> SocketAddr {
    SocketAddr::from(([127, 0, 0, 1], 2_000 + i as u16))
}

impl Cluster {
    /// Starts the first `count` nodes. Node 0 is the founder.
    pub(super) async fn new(regions: &'static str, count: usize, seed: u64) -> Self {
        Self::begin(regions, count, seed, true).await
    }

    /// Starts nodes whose stops can be timed. The paused clock runs on while one waits for a disk.
    pub(super) async fn without_disks(regions: &'static str) -> Self {
        Self::begin(regions, regions.len(), 1, false).await
    }

    pub(super) async fn begin(
        regions: &'static str,
        count: usize,
        seed: u64,
        has_disks: bool,
    ) -> Self {
        let net = Network::in_memory(seed);
        net.set_one_way(move |a, b, _| {
            let is_near = regions[a..=a].eq_ignore_ascii_case(&regions[b..=b]);
            Duration::from_millis(if is_near { 1 } else { 80 })
        });
        let folder = TempDir::new().unwrap();
        let clock = virtual_clock();
        let mut cluster =
            Cluster { net, nodes: Vec::new(), regions, folder, clock, seed, has_disks };
        for _ in 0..count {
            cluster.add().await;
        }
        cluster.nodes[0].init_leaders(None).await.unwrap();
        cluster
    }

    pub(super) async fn add(&mut self) {
        let node = self.start(self.nodes.len(), Identity::New).await;
        self.nodes.push(node);
    }

    async fn start(&self, i: usize, identity: fn(Keypair) -> Identity) -> Mesh {
        let node = over(&self.net, i as u64)
            .random_seed(mix(self.seed) ^ i as u64)
            .identity(identity(Keypair::from_secret(&[i as u8 + 1; 32])))
            .name(format!("n{i}"))
            .region(self.regions[i..=i].to_lowercase())
            .always_on(self.regions.as_bytes()[i].is_ascii_uppercase())
            .bind(address(i))
            .seeds((0..self.nodes.len()).filter(|&other| other != i).take(3).map(address))
            .clock(self.clock.clone());
        let folder = self.folder.path().join(i.to_string());
        let node = if self.has_disks { node.data_dir(folder) } else { node };
        started(node.join().await.unwrap()).await
    }

    /// Stops a node as in a crash.
    pub(super) async fn kill(&self, i: usize) {
        self.net.kill(address(i));
        self.nodes[i].crash().await;
    }

    /// Starts a node again, and ends all cuts.
    pub(super) async fn restart(&mut self, i: usize, with_disk: bool) {
        if !with_disk {
            std::fs::remove_dir_all(self.folder.path().join(i.to_string())).unwrap();
        }
        self.net.heal();
        self.nodes[i] = self.start(i, Identity::Existing).await;
    }

    /// Waits until node `at` sees that the group has `voters` that all answer.
    pub(super) async fn complete(&self, at: usize, region: Option<&str>, voters: usize) -> Group {
        let is_of_region = |group: &Group| group.region.as_deref() == region;
        let is_complete = |(group, silent): &(Group, Option<Vec<_>>)| {
            is_of_region(group) && group.voters.len() == voters && *silent == Some(Vec::new())
        };
        eventually(|| async { self.nodes[at].check_leaders().await.iter().any(is_complete) }).await;
        self.nodes[at].leaders().into_iter().find(is_of_region).unwrap()
    }

    pub(super) fn leader_of(&self, group: &Group) -> usize {
        self.nodes.iter().position(|node| node.node_id() == group.leader).unwrap()
    }
}
