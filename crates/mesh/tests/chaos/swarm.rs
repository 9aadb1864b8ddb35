//! Whole nodes on the network in memory. Their keys and random choices follow from the seed.

use std::sync::Arc;
use std::time::Duration;

use knhk_mesh::clock::WallClock;
use knhk_mesh::config::{Config, Delivery, Detect};
use knhk_mesh::identity::Keypair;
use knhk_mesh::transport::quic::faults::{Conditions, Network};
use knhk_mesh::transport::{Profile, Settings};
use knhk_mesh::{Identity, Mesh};
use knhk_mesh_core::node::Status;
use knhk_mesh_core::rng::mix;
use knhk_mesh_testkit::{MINUTE, over, virtual_clock, within};
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};

/// The interval of gossip rounds.
pub(crate) const ROUND: Duration = Duration::from_millis(100);
/// Nodes that start at once. More would overload their seeds.
const WAVE: usize = 50;

pub(crate) const FINE: Conditions =
    Conditions { delay: Duration::from_millis(4), jitter: Duration::from_millis(4), loss: 0.0 };

pub(crate) struct Swarm {
    pub(crate) net: Network,
    pub(crate) nodes: Vec<Mesh>,
    seed: u64,
    config: Config,
    born: u64,
    wall: WallClock,
    writes: u32,
}

/// Runs `test` on a runtime whose clock moves only when every task waits.
pub(crate) fn run<R>(test: impl Future<Output = R>) -> R {
    let mut builder = tokio::runtime::Builder::new_current_thread();
    let runtime = builder.enable_time().start_paused(true).build().unwrap();
    runtime.block_on(test)
}

impl Swarm {
    /// `n` nodes that know each other and do not watch for partitions: the heartbeats of a small
    /// mesh cost more than everything else.
    pub(crate) async fn gather(n: usize, seed: u64, delivery: Delivery) -> Self {
        Self::configured(n, seed, Config { delivery, detect: Detect::Off, ..Config::default() })
            .await
    }

    /// `n` nodes that know each other and detect partitions.
    pub(crate) async fn watchful(n: usize, seed: u64) -> Self {
        let detect = if n <= 64 { Detect::Fast } else { Detect::Thrifty };
        Self::configured(n, seed, Config { detect, ..Config::default() }).await
    }

    /// `n` nodes with this configuration that know each other.
    pub(crate) async fn configured(n: usize, seed: u64, config: Config) -> Self {
        let net = Network::in_memory(seed);
        net.set_conditions(FINE);
        let wall = virtual_clock();
        let mut swarm = Swarm { net, nodes: Vec::new(), seed, config, born: 0, wall, writes: 0 };
        while swarm.nodes.len() < n {
            for _ in 0..WAVE.min(n - swarm.nodes.len()) {
                swarm.join().await;
            }
            let took = swarm.all_joined().await;
            if n > WAVE {
                println!("{} of {n} nodes are in, the last after {took:?}", swarm.nodes.len());
            }
        }
        swarm
    }

    /// Starts one more node, and adds it to the swarm.
    pub(crate) async fn join(&mut self) {
        self.born += 1;
        let node = self.start(Identity::New(self.key(self.born)), self.born).await;
        self.nodes.push(node);
    }

    /// The key of the node that was started as number `born`, from 1.
    pub(crate) fn key(&self, born: u64) -> Keypair {
        let mut secret = [0; 32];
        secret[..8].copy_from_slice(&mix(self.seed ^ mix(born)).to_le_bytes());
        Keypair::from_secret(&secret)
    }

    /// Starts a node without adding it to the swarm.
    pub(crate) async fn start(&self, identity: Identity, number: u64) -> Mesh {
        let node = over(&self.net, number)
            .configure(|all| *all = self.config.clone())
            .seeds(self.nodes.iter().take(3).map(Mesh::local_addr))
            .identity(identity)
            .clock(self.wall.clone())
            .profile(Profile::Lean)
            .random_seed(mix(self.seed ^ mix(number)));
        node.join().await.unwrap()
    }

    /// Settings for a bare transport, for members that break the protocol.
    pub(crate) fn settings(&self, key: Keypair) -> Settings {
        let mesh = self.nodes[0].mesh_id();
        Settings {
            network: Some(self.net.clone()),
            clock: self.wall.clone(),
            ..Settings::new(Arc::new(key), mesh, Profile::Lean)
        }
    }

    /// The wall clock of all nodes.
    pub(crate) fn clock(&self) -> WallClock {
        self.wall.clone()
    }

    /// Waits until every node lists all others.
    pub(crate) async fn all_joined(&self) -> Duration {
        let n = self.nodes.len();
        self.every("all are members everywhere", |status| status.members >= n).await
    }

    /// Waits until the status of every node is as wanted, and returns how long that took.
    pub(crate) async fn every(&self, what: &str, wanted: impl Fn(&Status) -> bool) -> Duration {
        self.until(what, async |swarm: &Self| {
            for node in &swarm.nodes {
                if !wanted(&node.status().await.unwrap()) {
                    return false;
                }
            }
            true
        })
        .await
    }

    /// Waits until all nodes hold the same records, and returns how long that took.
    pub(crate) async fn agreed(&self) -> Duration {
        self.until("all nodes hold the same", async |swarm: &Self| {
            let first = swarm.nodes[0].digest().await.unwrap();
            for node in &swarm.nodes {
                if node.digest().await.unwrap() != first {
                    return false;
                }
            }
            true
        })
        .await
    }

    async fn until(&self, what: &str, holds: impl AsyncFn(&Self) -> bool) -> Duration {
        let start = Instant::now();
        let attempt = async || match holds(self).await {
            true => Ok(()),
            false => Err(format!("seed {}: awaited: {what}", self.seed)),
        };
        within(MINUTE, attempt).await;
        start.elapsed()
    }

    /// Rounds from a write at one of `nodes` until all of them show it.
    pub(crate) async fn spread(&mut self, writer: usize, nodes: &[usize]) -> u32 {
        rounds(self.spread_time(writer, nodes).await)
    }

    /// The time from a write at one of `nodes` until all of them show it.
    pub(crate) async fn spread_time(&mut self, writer: usize, nodes: &[usize]) -> Duration {
        self.writes += 1;
        let key = format!("news/{}", self.writes);
        let mut watches = JoinSet::new();
        for &at in nodes {
            let mut watch = self.nodes[at].watch(&key).await.unwrap();
            watches.spawn(async move { watch.next().await.is_some() });
        }
        let start = Instant::now();
        self.nodes[writer].set(&key, "said").await.unwrap();
        let seen = timeout(MINUTE, watches.join_all()).await;
        let seen = seen.unwrap_or_else(|_| panic!("seed {}: {key}: not everywhere", self.seed));
        assert!(seen.into_iter().all(|shown| shown), "a node stopped");
        start.elapsed()
    }

    /// Kills a node: nothing leaves or reaches it any more.
    pub(crate) fn kill(&mut self, at: usize) {
        let gone = self.nodes.remove(at);
        self.net.kill(gone.local_addr());
    }

    /// Cuts the nodes of `left` off from all others.
    pub(crate) fn cut(&self, left: impl Fn(usize) -> bool) {
        let addrs = self.nodes.iter().map(Mesh::local_addr).enumerate();
        self.net.cut(addrs.filter(|(at, _)| left(*at)).map(|(_, addr)| addr), false);
    }
}

/// The number of rounds in `elapsed`, rounded up.
pub(crate) fn rounds(elapsed: Duration) -> u32 {
    elapsed.as_nanos().div_ceil(ROUND.as_nanos()) as u32
}
