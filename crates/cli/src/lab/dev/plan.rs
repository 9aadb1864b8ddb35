//! Combines the flags of `dev` and its configuration file into a plan for all nodes.
//!
//! ```text
//!   flags ───────────────┐
//!   -c FILE, flags ─ load ┴─> Plan ─> a builder for each node
//! ```

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use knhk_mesh::clock::WallClock;
use knhk_mesh::config::{Config, Detect, Level};
use knhk_mesh::config_file::{self, FlagValue, NodeConfig, Origin, Topology, Transport};
use knhk_mesh::identity::Keypair;
use knhk_mesh::key_file;
use knhk_mesh::transport::Profile;
use knhk_mesh::transport::memory::MemoryHub;
use knhk_mesh::transport::quic::faults::Network;
use knhk_mesh::{Identity, JoinError, Mesh, MeshBuilder, TransportKind};
use knhk_mesh_core::partition::{LARGE_MESH, WATCH_ALL_UP_TO};
use knhk_mesh_core::rng::{Rng, mix};
use knhk_mesh_sim::latency::Latency;
use knhk_mesh_sim::shape::Shape;
use parking_lot::Mutex;

use super::agents::Agents;
use super::threads::Threads;
use crate::failure::{Code, Failure, exit};
use crate::lab::Detection;
use crate::lab::dev::Dev;
use crate::lab::dev::args::Wire;
use crate::node::config::{self, NodeFlags};
use crate::node::log::Log;
use crate::node::run::start;
use crate::node::telemetry::Export;

const DEFAULT_AGENTS: usize = 10;
const MAX_NODES: usize = 10_000;
/// The agents of a file without a hierarchy share at most this many nodes.
const MAX_NODES_FROM_FILE: usize = 100;
/// Above this number of nodes, each connection gets little memory.
const LEAN_ABOVE: usize = 64;
/// Up to this number of nodes, a swarm detects partitions fast by default. In larger ones the
/// heartbeats cost too much.
const DETECT_UP_TO: usize = 64;
/// The same for the nodes of a file, with `--load`.
const LOADED_DETECT_UP_TO: usize = 32;

pub(crate) struct Plan {
    pub(crate) shape: Shape,
    /// `None` in a run that only measures nodes.
    pub(crate) agents: Option<Arc<Agents>>,
    pub(crate) wire: Wire,
    pub(crate) fanout: usize,
    pub(crate) interval: Duration,
    pub(crate) export: Export,
    /// The wall clock of all nodes, with `--virtual-time`.
    pub(super) virtual_clock: Option<WallClock>,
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
    pub(super) threads: Threads,
    /// Addresses of the file that no node has taken yet.
    addresses: Mutex<Box<dyn Iterator<Item = SocketAddr> + Send>>,
}

impl Plan {
    /// Combines flags and file; `seed` decides every random choice.
    pub(crate) async fn new(args: &Dev, seed: u64, log: Log) -> Result<Plan, Failure> {
        let mut file = args.config.as_ref().map(|path| from_file(args, path)).transpose()?;
        let config = file.as_ref().map(NodeConfig::core_config).unwrap_or_default();
        let mut shape = shape(args, file.as_ref())?;
        let nodes = shape.nodes();
        let wire = wire(args, file.as_ref());
        let addresses: Box<dyn Iterator<Item = SocketAddr> + Send> = match &file {
            Some(file) if wire != Wire::Memory => Box::new(file.bind_candidates()),
            _ => Box::new(std::iter::empty()),
        };
        // Generated region names imply no location, so they get latencies only from a flag.
        let is_listed = file.as_ref().is_some_and(|file| !file.regions.is_empty());
        let are_apart = is_listed || args.distance.latency.is_some();
        let latency = args.distance.between(if are_apart { &shape.regions } else { &[] })?;
        if let Some(latency) = latency.as_ref().filter(|latency| latency.regions().len() > 1) {
            shape.regions = latency.regions().to_vec();
        }
        check_wire(args, wire, latency.is_some())?;
        if !args.virtual_time
            && let Some(file) = &mut file
        {
            share_machine(file, &shape, args.load.is_some());
        }
        let stays = args.measured_updates().is_none();
        // A run that only measures updates leaves out what would disturb them.
        let is_complete = stays || args.load.is_some();
        let detect = match (args.detect, &file) {
            (Some(detect), _) => detect.of_core(),
            (None, Some(file)) => file.core_config().detect,
            (None, None) if is_complete && nodes <= DETECT_UP_TO => Detect::Fast,
            (None, None) if is_complete => Detect::Thrifty,
            (None, None) => config.detect,
        };
        let are_described = file.is_some() || args.per_node.is_some();
        // Reports would disturb the measurements of other topologies.
        let report =
            shape.leaders() > 0 || (is_complete && (are_described || nodes <= DETECT_UP_TO));
        let has_threads = args.load.is_some() && wire != Wire::Memory && !args.virtual_time;
        let network = match args.virtual_time {
            true => Some(virtual_network(latency.clone().unwrap_or_default(), seed)),
            false => network(stays && wire == Wire::Quic, latency.clone(), seed),
        };
        Ok(Plan {
            export: export(args, file.as_ref(), &shape, log).await?,
            virtual_clock: args
                .virtual_time
                .then(|| WallClock::virtual_from(WallClock::system().now())),
            agents: (is_complete || are_described).then(|| Agents::new(report, args.scope.into())),
            wire,
            fanout: match args.fanout {
                Some(fanout) if file.is_none() => fanout.into(),
                _ => config.fanout,
            },
            interval: match args.interval_ms {
                Some(ms) if file.is_none() => Duration::from_millis(ms),
                _ => config.interval,
            },
            detect,
            data_dir: args.data_dir.clone(),
            file,
            hub: MemoryHub::new(),
            network,
            latency,
            threads: if has_threads { Threads::start(&shape)? } else { Threads::default() },
            keys: (0..shape.nodes()).map(|_| OnceLock::new()).collect(),
            shape,
            addresses: Mutex::new(addresses),
        })
    }

    /// Starts node `i` without seeds at the next free address of the file, or at a free port.
    pub(crate) async fn start(&self, i: usize, random: u64) -> Result<Mesh, Failure> {
        loop {
            let address = self.addresses.lock().next();
            let bind = address.unwrap_or(SocketAddr::from(([127, 0, 0, 1], 0)));
            match self.node(i, &[], random)?.bind(bind).join().await {
                Ok(mesh) => return self.with_agents(i, mesh).await,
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
                Ok(mesh) => return self.with_agents(i, mesh).await,
                Err(error) if bind.port() != 0 && start::is_taken(&error) => {}
                Err(error) => return Err(not_started(&error)),
            }
        }
        Err(Failure::new(Code::Start, &"no port is free", "end other programs, and try again"))
    }

    async fn with_agents(&self, i: usize, node: Mesh) -> Result<Mesh, Failure> {
        self.export.observe(&node).await;
        if let Some(agents) = &self.agents {
            agents.start(&node, self.shape.agents_of(i)).await?;
        }
        Ok(node)
    }

    /// The number of voters that each region of a hierarchy gets.
    pub(crate) fn region_voters(&self) -> usize {
        let of_file =
            self.file.as_ref().filter(|file| file.regions.iter().all(|r| r.leader_count.is_none()));
        of_file.map_or(0, |file| file.leader_settings().region_voters.min(self.shape.aggregators))
    }

    /// Whether nodes detect partitions.
    pub(crate) fn detects(&self) -> bool {
        self.detect != Detect::Off
    }

    /// The identity in the data folder. Without a folder, a node draws a key at its first start and
    /// keeps it.
    fn identity(&self, i: usize, again: bool) -> Result<Identity, Failure> {
        if self.data_dir.is_some() {
            return Ok(Identity::Auto);
        }
        let Some(kept) = self.keys.get(i) else { return Ok(Identity::Auto) };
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
        let profile = if self.shape.nodes() > LEAN_ABOVE { Profile::Lean } else { Profile::Normal };
        let base = match &self.file {
            Some(file) => of_file(file, i, self.shape.level(i))?,
            None => self.of_flags(),
        };
        let base = base.region(self.shape.region(i));
        let transport = match self.wire {
            Wire::Quic => match &self.network {
                Some(network) => TransportKind::QuicOver(network.of_node(i)),
                None => TransportKind::Quic,
            },
            Wire::Tcp => TransportKind::Tcp,
            Wire::Memory => TransportKind::Memory(self.hub.clone()),
        };
        let node = base.transport(transport).seeds(seeds).identity(identity);
        let mut node = node.profile(profile).random_seed(random);
        if let Some(clock) = &self.virtual_clock {
            // A link over the system's TCP would not follow the virtual clock.
            node = node.clock(clock.clone()).tcp(false);
        }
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
        Mesh::builder().configure(|all| *all = config)
    }
}

fn wire(args: &Dev, file: Option<&NodeConfig>) -> Wire {
    args.transport.unwrap_or(match file {
        Some(file) if file.network.transport == Transport::Tcp => Wire::Tcp,
        _ => Wire::Quic,
    })
}

/// Delays and virtual time act below QUIC.
fn check_wire(args: &Dev, wire: Wire, has_latency: bool) -> Result<(), Failure> {
    if wire == Wire::Quic || !(has_latency || args.virtual_time) {
        return Ok(());
    }

    let (flags, help) = match args.virtual_time {
        true => ("--virtual-time needs", "set `network.transport` to QUIC in the file"),
        false => ("--regions and --latency need", "remove --transport"),
    };
    let message = format!("{flags} QUIC, not {}", wire.name());
    Err(Failure::new(Code::NeedsQuic, &message, help).with_exit_code(exit::WRONG_USAGE))
}

async fn export(
    args: &Dev,
    file: Option<&NodeConfig>,
    shape: &Shape,
    log: Log,
) -> Result<Export, Failure> {
    // The exporter's thread would stop the virtual clock, and its timestamps would be wrong.
    if args.virtual_time {
        return Ok(Export::default());
    }
    Export::start(&telemetry(args, file, shape)?, log, false).await
}

/// The configuration of the telemetry. Without a file, flags and its own variables set it.
fn telemetry(args: &Dev, file: Option<&NodeConfig>, shape: &Shape) -> Result<NodeConfig, Failure> {
    let flags: Vec<_> = args.telemetry.values().collect();
    let own = config::environment().filter(|(name, _)| name.starts_with("KNHK_MESH_OBSERVABILITY"));
    let mut config = file.cloned().map_or_else(|| config_file::load(None, &flags, own), Ok)?;
    if file.is_none() && shape.regions.len() > 1 {
        config.topology = Topology::MultiRegionLeaders;
    }
    if args.exercise && config.origin("observability.trace_sample_rate") == Origin::Default {
        config.observability.trace_sample_rate = 0.02;
    }
    Ok(config)
}

/// Sets defaults that let the nodes share one machine, where the file sets nothing.
fn share_machine(file: &mut NodeConfig, shape: &Shape, has_load: bool) {
    let nodes = shape.nodes();
    // Small regions would detect fast, but their heartbeats add up. Under load, a node that waits
    // for the CPU would also seem to be cut off.
    let fast_up_to = if has_load { LOADED_DETECT_UP_TO } else { DETECT_UP_TO };
    if nodes > fast_up_to && nodes / shape.regions.len() <= WATCH_ALL_UP_TO {
        file.partition.detect.get_or_insert(config_file::Detect::Thrifty);
    }
    // A node that may refuse writes needs links with most members of its region.
    if nodes > LARGE_MESH && file.origin("partition.mode") == Origin::Default {
        file.partition.mode = Some(config_file::Mode::Available);
    }
    // A leader that waits for the CPU has not failed, and an election would add to the load.
    if nodes > LARGE_MESH && file.origin("leaders.failover_timeout_ms") == Origin::Default {
        file.leaders.failover_timeout_ms = 10_000;
    }
}

fn shape(args: &Dev, file: Option<&NodeConfig>) -> Result<Shape, Failure> {
    let agents = args.agents.map(|agents| agents as usize);
    let per_node = args.per_node.map(usize::from);
    let shape = if let Some(file) = file.filter(|file| file.topology == Topology::Hierarchical) {
        config::hierarchy(file).scaled(agents, per_node)
    } else {
        let of_file = file.and_then(|file| file.agent_count).map(|count| count.min.max(1) as usize);
        let agents = agents.or(of_file).unwrap_or(DEFAULT_AGENTS);
        let edges = match per_node {
            None if file.is_some() => agents.min(MAX_NODES_FROM_FILE),
            _ => agents.div_ceil(per_node.unwrap_or(1)),
        };
        let regions = file.map(NodeConfig::region_names).filter(|names| !names.is_empty());
        let own = || vec![file.map(NodeConfig::core_config).unwrap_or_default().region];
        Shape {
            regions: regions.unwrap_or_else(own),
            coordinators: 0,
            aggregators: 0,
            edges,
            agents,
        }
    };
    if shape.nodes() > MAX_NODES {
        let message = format!("that takes {} nodes, and the most is {MAX_NODES}", shape.nodes());
        let help = "put more agents on each node with --per-node";
        return Err(Failure::new(Code::Usage, &message, help));
    }
    Ok(shape)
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

/// The network of `--virtual-time`. The jitter is drawn once for each path, because otherwise most
/// datagrams would overtake each other.
fn virtual_network(latency: Latency, seed: u64) -> Network {
    let network = Network::in_memory(seed);
    network.set_one_way(move |from, to, _| {
        let mut rng = Rng::new(mix(seed ^ (from * MAX_NODES + to) as u64));
        Duration::from_millis(latency.one_way_ms(from, to, &mut rng))
    });
    network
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
    let flags =
        [fanout, interval, wire, detect].into_iter().flatten().chain(args.telemetry.values());
    let mut config = config::load_with(Some(path), &NodeFlags::default(), flags)?;
    // The nodes dial each other directly, and each gets its region when it starts.
    config.network.global_accelerator = false;
    config.node.region.get_or_insert_default();
    config.check_runnable().map_err(|why| start::not_runnable(&why))?;
    Ok(config)
}

/// A builder with the values of the file. Keys, folders, addresses and seeds are set for each node.
fn of_file(file: &NodeConfig, i: usize, level: Level) -> Result<MeshBuilder, Failure> {
    let mut file = file.clone();
    file.bootstrap.seeds.clear();
    file.bootstrap.global_seeds.clear();
    file.bootstrap.global_coordinators.clear();
    file.node.parent = None;
    file.node.level = Some(format!("{level:?}").to_lowercase());
    file.advertise_nothing();
    file.reach.via.clear();
    file.reach.tcp_port = 0;
    file.node.identity = None;
    file.node.data_dir = None;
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
    Failure::new(Code::Start, error, help)
}
