//! The options of `dev`.

use std::path::PathBuf;
use std::time::Duration;

use clap::{ArgGroup, ValueEnum};

use crate::flags::{ScopeFlag, duration};
use crate::lab::latency::Distance;
use crate::lab::{Detection, load_factor};
use crate::node::telemetry::TelemetryFlags;

/// Options of `dev`.
#[derive(Clone, Debug, clap::Args)]
#[command(group(ArgGroup::new("measurement").args(["updates", "idle", "load"]).multiple(true)))]
pub(crate) struct Dev {
    /// Start the mesh that this file describes; flags override it
    #[arg(short, long, value_name = "FILE")]
    pub(crate) config: Option<PathBuf>,
    /// Number of agents [default: those of the file's hierarchy, else its least agent_count, else
    /// 10]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=10_000_000))]
    pub(crate) agents: Option<u32>,
    /// Agents on each node [default: 1; with a file, its agents_per_edge, or as many as it takes
    /// to start at most 100 nodes]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..=16_384))]
    pub(crate) per_node: Option<u16>,
    /// The transport of the links [default: quic]
    #[arg(long, value_enum)]
    pub(crate) transport: Option<Wire>,
    #[command(flatten)]
    pub(crate) distance: Distance,
    /// Which nodes get the updates: all, or those in the writer's region
    #[arg(long, value_enum, default_value_t = ScopeFlag::Mesh)]
    pub(crate) scope: ScopeFlag,
    /// Peers per gossip round, 1 to 100 [default: 3]
    #[arg(long, value_name = "K", value_parser = clap::value_parser!(u8).range(1..=100))]
    pub(crate) fanout: Option<u8>,
    /// Length of a gossip round in milliseconds, 10 to 60000 [default: 100]
    #[arg(long, value_name = "T", value_parser = clap::value_parser!(u64).range(10..=60_000))]
    pub(crate) interval_ms: Option<u64>,
    /// Make this many updates one after the other, print the measurements, and exit
    #[arg(long, value_name = "U")]
    pub(crate) updates: Option<u32>,
    /// How fast nodes detect partitions [default: fast for up to 64 nodes, else thrifty; with
    /// --updates and no file, not at all]
    #[arg(long, value_enum)]
    pub(crate) detect: Option<Detection>,
    /// Before the updates, measure the idle nodes for this time
    #[arg(long, value_name = "D", value_parser = duration)]
    pub(crate) idle: Option<Duration>,
    /// Let the agents write, send messages and work on tasks, print the measurements, and exit.
    /// With 1, each writes and sends once a minute, and does a task every ten minutes
    #[arg(long, value_name = "FACTOR", value_parser = load_factor)]
    #[arg(conflicts_with_all = ["updates", "idle", "exercise", "scope"])]
    pub(crate) load: Option<f64>,
    /// Exit after this time at the latest, such as 90s [default with --updates: 60s for 100 nodes].
    /// With --load, how long the load lasts [default: 60s]
    #[arg(long = "for", value_name = "D", value_parser = duration)]
    pub(crate) time: Option<Duration>,
    /// Measure as if each node had unlimited CPU: the clock stands still while nodes compute, and
    /// the network is in memory [default of --latency: lan]
    #[arg(long, requires = "measurement")]
    #[arg(conflicts_with_all = ["transport", "data_dir", "control_socket", "otel", "metrics"])]
    pub(crate) virtual_time: bool,
    /// Keep keys and records in DIR/node-000 and so on
    #[arg(long, value_name = "DIR")]
    pub(crate) data_dir: Option<PathBuf>,
    /// Socket for commands [default: in the data folder, else $XDG_RUNTIME_DIR/knhk-mesh]
    #[arg(long, value_name = "PATH")]
    pub(crate) control_socket: Option<PathBuf>,
    #[command(flatten)]
    pub(crate) telemetry: TelemetryFlags,
    /// Trigger every telemetry signal in three regions: a claim, a summary, a partition, an
    /// election, a malicious node and more. This takes about 20 s
    #[arg(long, conflicts_with_all = ["updates", "idle", "transport"])]
    pub(crate) exercise: bool,
    /// Seed of the random choices, to repeat those of an earlier run
    #[arg(long, value_name = "S")]
    pub(crate) seed: Option<u64>,
}

impl Dev {
    /// The number of updates of a run that measures; `None` if the nodes run until Ctrl-C.
    pub(crate) fn measured_updates(&self) -> Option<u32> {
        self.updates.or(self.idle.map(|_| 0)).or(self.load.map(|_| 0))
    }
}

/// The transport of the links.
#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
pub(crate) enum Wire {
    /// UDP with TLS 1.3
    Quic,
    /// Without encryption, on loopback only
    Tcp,
    /// Channels inside the process
    Memory,
}

impl Wire {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Wire::Quic => "quic",
            Wire::Tcp => "tcp",
            Wire::Memory => "memory",
        }
    }
}
