//! Combines the flags of `dev` and its configuration file into a plan for all nodes.
//!
//! ```text
//!   flags ───────────────┐
//!   -c FILE, flags ─ load ┴─> Plan ─> a builder for each node
//! ```

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::{Mutex, OnceLock, PoisonError};
use std::time::Duration;

use knhk_mesh::config::{Config, Detect};
use knhk_mesh::config_file::{self, FlagValue, NodeConfig, Transport};
use knhk_mesh::identity::Keypair;
use knhk_mesh::key_file;
use knhk_mesh::transport::Profile;
use knhk_mesh::transport::memory::MemoryHub;
use knhk_mesh::transport::quic::faults::Network;
use knhk_mesh::{Identity, JoinError, Mesh, MeshBuilder, TransportKind};
use knhk_mesh_sim::latency::Latency;

use crate::args::{Detection, Dev, Wire};
use crate::config::{self, NodeFlags};
use crate::exit;
use crate::failure::Failure;
use crate::run::start;

const DEFAULT_AGENTS: u64 = 10;
const MOST_AGENTS: u64 = 10_000;
/// Above this number of nodes, each connection gets little memory.
const LEAN_ABOVE: usize = 64;
/// Up to this number of nodes, a swarm that stays up detects partitions by default. In larger ones
/// the heartbeats cost too much.
const DETECT_UP_TO: usize = 64;

pub(crate) struct Plan {
    pub(crate) agents: usize,
    pub(crate) wire: Wire,
    pub(crate) fanout: usize,
    pub(crate) interval: Duration,
    detect: Detect,
    data_dir: Option<PathBuf>,
    file: Option<NodeConfig>,
    hub: MemoryHub,
    /// The regions of the nodes and the delays between them, if flags or file set them.
    pub(crate) latency: Option<Latency>,
    /// The network that delays datagrams and makes faults.
    pub(crate) network: Option<Network>,
    /// The keys of nodes without a data folder. A node that starts again needs its old one.
    keys: Vec<OnceLock<Keypair>>,
    /// Addresses of the file that no node has taken yet.
    addresses: Mutex<Box<dyn Iterator<Item = SocketAddr> + Send>>,
}

impl Plan {
    /// Combines flags and file; `seed` decides every random choice.
    pub(crate) fn new(args: &Dev, seed: u64) -> Result<Plan, Failure> {
        let mut file = args.config.as_ref().map(|path| from_file(args, path)).transpose()?;
        let config = file.as_ref().map(NodeConfig::core_config).unwrap_or_default();
        let of_file = file.as_ref().and_then(|file| file.agent_count).map(|count| count.min);
        let agents = args.agents.map(u64::from).or(of_file).unwrap_or(DEFAULT_AGENTS);
        let agents = agents.clamp(1, MOST_AGENTS);
        let wire = args.transport.unwrap_or(match &file {
            Some(file) if file.network.transport == Transport::Tcp => Wire::Tcp,
            _ => Wire::Quic,
        });
        let addresses: Box<dyn Iterator<Item = SocketAddr> + Send> = match &file {
            Some(file) if wire != Wire::Memory => Box::new(file.bind_candidates()),
            _ => Box::new(std::iter::empty()),
        };
        let agents = usize::try_from(agents).unwrap_or(usize::MAX);
        let regions = file.iter().flat_map(|file| &file.regions);
        let regions: Vec<String> = regions.map(|region| region.name.clone()).collect();
        let latency = args.distance.between(&regions)?;
        if latency.is_some() && wire != Wire::Quic {
            let message = format!("--regions and --latency need QUIC, not {}", wire.name());
            return Err(Failure::new("needs_quic", &message, "remove --transport")
                .ending_with(exit::WRONG_USAGE));
        }
        // Small regions would detect fast, but their heartbeats add up in this one process.
        if let Some(file) = file.as_mut().filter(|_| agents > DETECT_UP_TO && regions.len() > 1) {
            file.partition.detect.get_or_insert(config_file::Detect::Thrifty);
        }
        let stays = args.measured_updates().is_none();
        let detect = match (args.detect, &file) {
            (Some(detect), _) => detect.of_core(),
            (None, Some(file)) => file.core_config().detect,
            (None, None) if stays && agents <= DETECT_UP_TO => Detect::Fast,
            (None, None) => config.detect,
        };
        Ok(Plan {
            agents,
            wire,
            fanout: args.fanout.filter(|_| file.is_none()).map_or(config.fanout, usize::from),
            interval: args
                .interval_ms
                .filter(|_| file.is_none())
                .map_or(config.interval, Duration::from_millis),
            detect,
            data_dir: args.data_dir.clone(),
            file,
            hub: MemoryHub::new(),
            network: network(stays && wire == Wire::Quic, latency.clone(), seed),
            latency,
            keys: (0..agents).map(|_| OnceLock::new()).collect(),
            addresses: Mutex::new(addresses),
        })
    }

    /// Starts node `i` at the next free address of the file, or at a free port.
    pub(crate) async fn start(
        &self,
        i: usize,
        seeds: Vec<SocketAddr>,
        random: u64,
    ) -> Result<Mesh, Failure> {
        loop {
            let address = self.addresses.lock().unwrap_or_else(PoisonError::into_inner).next();
            let bind = address.unwrap_or(SocketAddr::from(([127, 0, 0, 1], 0)));
            match self.node(i, &seeds, random)?.bind(bind).join().await {
                Ok(mesh) => return Ok(mesh),
                Err(error) if address.is_some() && start::is_taken(&error) => {}
                Err(error) => return Err(not_started(&error)),
            }
        }
    }

    /// Starts node `i` again with its old key, at its old address or, if that is taken, at a free
    /// port.
    pub(crate) async fn start_again(
        &self,
        i: usize,
        address: SocketAddr,
        seeds: Vec<SocketAddr>,
        random: u64,
    ) -> Result<Mesh, Failure> {
        for bind in [address, SocketAddr::new(address.ip(), 0)] {
            let node = self.node(i, &seeds, random)?.bind(bind).identity(self.identity(i, true)?);
            match node.join().await {
                Ok(mesh) => return Ok(mesh),
                Err(error) if bind.port() != 0 && start::is_taken(&error) => {}
                Err(error) => return Err(not_started(&error)),
            }
        }
        Err(Failure::new("start", &"no port is free", "end other programs, and try again"))
    }

    /// Whether nodes detect partitions.
    pub(crate) fn detects(&self) -> bool {
        self.detect != Detect::Off
    }

    /// The identity in the data folder. Without a folder, a node draws a key at its first start and
    /// keeps it.
    fn identity(&self, i: usize, again: bool) -> Result<Identity, Failure> {
        let Some(kept) = self.keys.get(i).filter(|_| self.data_dir.is_none()) else {
            return Ok(Identity::Auto);
        };
        if kept.get().is_none() {
            // If another task set a key first, that one counts.
            let _ = kept.set(key_file::fresh().map_err(|error| not_started(&error.into()))?);
        }
        let Some(key) = kept.get() else { return Ok(Identity::Auto) };
        let copy = Keypair::from_secret(&key.secret());
        Ok(if again { Identity::Existing(copy) } else { Identity::New(copy) })
    }

    fn node(&self, i: usize, seeds: &[SocketAddr], random: u64) -> Result<MeshBuilder, Failure> {
        let identity = self.identity(i, false)?;
        let profile = if self.agents > LEAN_ABOVE { Profile::Lean } else { Profile::Normal };
        let mut base = match &self.file {
            Some(file) => of_file(file, i)?,
            None => self.of_flags(),
        };
        if let Some(latency) = self.latency.as_ref().filter(|latency| latency.regions().len() > 1) {
            base = base.region(latency.region(i));
        }
        let transport = match self.wire {
            Wire::Quic => match &self.network {
                Some(network) => TransportKind::QuicOver(network.of_node(i)),
                None => TransportKind::Quic,
            },
            Wire::Tcp => TransportKind::Tcp,
            Wire::Memory => TransportKind::Memory(self.hub.clone()),
        };
        let node = base.transport(transport).seeds(seeds).identity(identity);
        let node = node.profile(profile).random_seed(random);
        let name = format!("node-{i:03}");
        let node = node.name(&name);
        Ok(match &self.data_dir {
            Some(folder) => node.data_dir(folder.join(name)),
            None => node,
        })
    }

    fn of_flags(&self) -> MeshBuilder {
        let mut config =
            Config { fanout: self.fanout, interval: self.interval, ..Config::default() };
        config.detect = self.detect;
        Mesh::builder().config(config)
    }
}

/// The network below QUIC; `None` if the sockets of the system are enough.
fn network(has_faults: bool, latency: Option<Latency>, seed: u64) -> Option<Network> {
    let network = (has_faults || latency.is_some()).then(|| Network::over_udp(seed))?;
    if let Some(latency) = latency {
        network.set_one_way(move |from, to, rng| {
            Duration::from_millis(latency.one_way_ms(from, to, rng))
        });
    }
    Some(network)
}

fn from_file(args: &Dev, path: &std::path::Path) -> Result<NodeConfig, Failure> {
    let fanout = args.fanout.map(|k| FlagValue::new("gossip.fanout", "--fanout", k.to_string()));
    let interval = args
        .interval_ms
        .map(|ms| FlagValue::new("gossip.interval_ms", "--interval-ms", ms.to_string()));
    let wire = args.transport.and_then(|wire| match wire {
        Wire::Quic => Some("QUIC"),
        Wire::Tcp => Some("TCP"),
        Wire::Memory => None,
    });
    let wire = wire.map(|wire| FlagValue::new("network.transport", "--transport", wire));
    let detect = args.detect.map(Detection::name);
    let detect = detect.map(|word| FlagValue::new("partition.detect", "--detect", word));
    let flags = [fanout, interval, wire, detect].into_iter().flatten();
    let mut config = config::load_with(Some(path), &NodeFlags::default(), flags)?;
    // The nodes dial each other directly, and each gets its region when it starts.
    config.network.global_accelerator = false;
    config.node.region.get_or_insert_default();
    config.check_runnable().map_err(|why| start::not_runnable(&why))?;
    Ok(config)
}

/// A builder with the values of the file. Keys, folders, addresses and seeds are set for each node.
fn of_file(file: &NodeConfig, i: usize) -> Result<MeshBuilder, Failure> {
    let mut file = file.clone();
    file.bootstrap.seeds.clear();
    file.bootstrap.global_seeds.clear();
    file.node.advertise.clear();
    (file.node.identity, file.node.data_dir) = (None, None);
    // The nodes are distributed over the regions in turn, and there over the zones.
    let regions = file.regions.len().max(1);
    if let Some(region) = file.regions.get(i % regions) {
        let zone = region.zones.get(i / regions % region.zones.len().max(1)).cloned();
        file.node.zone = file.node.zone.or(zone);
        file.node.region = Some(region.name.clone());
    }
    start::node(&file)
}

fn not_started(error: &JoinError) -> Failure {
    let help = match error {
        JoinError::Config(_) => "`knhk-mesh dev --help` describes the options",
        JoinError::Key(_) | JoinError::Store(_) => "check --data-dir, or choose another folder",
        _ => "start fewer nodes, or end other programs",
    };
    Failure::new("start", error, help)
}
