//! The options of `sim`.

use std::path::PathBuf;
use std::str::FromStr;
use std::time::Duration;

use clap::builder::ArgPredicate::IsPresent;
use clap::builder::RangedI64ValueParser;
use clap::{Subcommand, ValueEnum};
use knhk_mesh_sim::adversary::Kind;
use knhk_mesh_sim::spread::MAX_AGENTS;

use crate::flags::{ScopeFlag, duration};
use crate::lab::latency::Distance;
use crate::lab::{Detection, load_factor};

/// Options of `sim`.
#[derive(Clone, Debug, clap::Args)]
#[command(args_conflicts_with_subcommands = true)]
pub(crate) struct Sim {
    #[command(subcommand)]
    pub(crate) command: Option<Command>,
    #[command(flatten)]
    pub(crate) run: Run,
}

#[derive(Clone, Debug, Subcommand)]
pub(crate) enum Command {
    /// Compare the options and the results of two runs
    Compare(Compare),
    /// Repeat one kind of fault with many seeds, and measure how the nodes cope with it
    #[command(subcommand)]
    Drill(Drill),
    /// Run all sizes from 10 to 1,000,000 nodes, with and without faults, and compare their
    /// rounds, times and traffic with the bounds for each size
    Matrix(Matrix),
}

/// The drills.
#[derive(Clone, Debug, Subcommand)]
pub(crate) enum Drill {
    /// Cut a minority off, reconnect it, and measure how long detection and recovery take
    Partition(PartitionDrill),
    /// Make a share of the nodes malicious, and check the guarantees for the honest ones
    Byzantine(ByzantineDrill),
    /// Run the hierarchy of a file through one fault a minute, and check its totals
    Hierarchy(HierarchyDrill),
}

/// Options of `sim drill hierarchy`.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct HierarchyDrill {
    /// A file with `topology: hierarchical`
    #[arg(short, long, value_name = "FILE")]
    pub(crate) config: PathBuf,
    /// Number of agents [default: those of the file]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=2_000_000))]
    pub(crate) agents: Option<u32>,
    /// Simulated minutes; the faults repeat after five
    #[arg(long, value_name = "M", default_value_t = 10)]
    pub(crate) minutes: u16,
    /// Seed of the random choices
    #[arg(long, value_name = "S", default_value_t = 1)]
    pub(crate) seed: u64,
}

/// Options of `sim drill byzantine`.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct ByzantineDrill {
    /// Number of nodes
    #[arg(long, value_name = "N", default_value_t = 100, value_parser = drilled())]
    pub(crate) agents: u32,
    /// Share of malicious nodes, such as 0.33 or 33%; the guarantees hold up to a third
    #[arg(long, value_name = "F", default_value = "0.33", value_parser = share)]
    pub(crate) share: f64,
    /// A kind of malicious nodes; can be repeated [default: all kinds]. Each kind runs alone, and
    /// then all of them together.
    /// Kinds: silent, forge, replay, flood, time-shift, lie-digest, omit, censor, equivocate,
    /// suspect, tamper, eclipse, cold-boot
    #[arg(verbatim_doc_comment, long, value_name = "KIND", value_parser = kind)]
    pub(crate) kind: Vec<Kind>,
    /// Writes per second of all honest nodes together, 10-10000
    #[arg(long, value_name = "N", default_value_t = 10)]
    #[arg(value_parser = clap::value_parser!(u32).range(10..=10_000))]
    pub(crate) writes_per_s: u32,
    /// Number of runs of each kind, each with its own seed
    #[arg(long, value_name = "R", default_value_t = 1, value_parser = drill_runs())]
    pub(crate) runs: u32,
    /// The first seed
    #[arg(long, value_name = "S", default_value_t = 1)]
    pub(crate) seed: u64,
    /// Share of the messages that are lost, such as 0.1 or 10%
    #[arg(long, value_name = "P", default_value = "0", value_parser = share)]
    pub(crate) loss: f64,
    #[command(flatten)]
    pub(crate) distance: Distance,
    /// Number of runs at a time, which does not change the results
    #[arg(long, value_name = "T", default_value_t = 1, value_parser = threads())]
    pub(crate) threads: u8,
}

/// Options of `sim drill partition`.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct PartitionDrill {
    /// Take regions and settings from this configuration. The nodes join one after the other, and
    /// the drill also measures how long writes wait
    #[arg(short, long, value_name = "FILE")]
    pub(crate) config: Option<PathBuf>,
    /// With --config, which nodes are cut off [default: oldest]
    #[arg(long, value_enum, requires = "config")]
    pub(crate) cut: Option<SideArg>,
    /// Number of nodes
    #[arg(long, value_name = "N", default_value_t = 10, value_parser = drilled())]
    pub(crate) agents: u32,
    /// Number of nodes that are cut off; 0 counts false alarms only
    #[arg(long, value_name = "M", default_value_t = 3)]
    pub(crate) minority: u32,
    /// Number of runs, each with its own seed
    #[arg(long, value_name = "R", default_value_t = 10, value_parser = drill_runs())]
    pub(crate) runs: u32,
    /// The first seed
    #[arg(long, value_name = "S", default_value_t = 1)]
    pub(crate) seed: u64,
    /// Share of the messages that are lost, such as 0.1 or 10%
    #[arg(long, value_name = "P", default_value = "0", value_parser = share)]
    pub(crate) loss: f64,
    /// Share of the nodes that receive but never send, such as 0.33 or 33%
    #[arg(long, value_name = "F", default_value = "0", value_parser = share)]
    pub(crate) silent: f64,
    /// Length of the partition in milliseconds
    #[arg(long, value_name = "T", default_value_t = 5_000)]
    pub(crate) split_ms: u64,
    /// How fast partitions are detected, and at what cost: see docs/reference/partitions.md. With
    /// --config, the default is that of the file
    #[arg(long, value_enum, default_value = "fast", default_value_if("config", IsPresent, None))]
    pub(crate) detect: Option<Detection>,
    /// What a partitioned node may do: see docs/reference/partitions.md. With --config, the default
    /// is that of the file
    #[arg(long, value_enum, default_value = "read_only")]
    #[arg(default_value_if("config", IsPresent, None))]
    pub(crate) mode: Option<ModeArg>,
    #[command(flatten)]
    pub(crate) distance: Distance,
    /// Number of runs at a time, which does not change the results
    #[arg(long, value_name = "T", default_value_t = 1, value_parser = threads())]
    pub(crate) threads: u8,
}

/// Which nodes are cut off.
#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
pub(crate) enum SideArg {
    /// Those that joined first
    Oldest,
    /// Those that joined last
    Newest,
    /// Random ones
    Random,
}

/// What a partitioned node may do.
#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
#[value(rename_all = "snake_case")]
pub(crate) enum ModeArg {
    /// Read and write
    Available,
    /// Read
    ReadOnly,
}

/// Options of a single run.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct Run {
    /// Number of nodes, with one agent each [default: 100]
    #[arg(long, value_name = "N", value_parser = agents())]
    pub(crate) agents: Option<u32>,
    /// How updates are spread
    #[arg(long, value_enum, default_value_t = LanesArg::All)]
    pub(crate) lanes: LanesArg,
    /// Peers per gossip round, 1 to 100 [default: 3]
    #[arg(long, value_name = "K", value_parser = clap::value_parser!(u8).range(1..=100))]
    pub(crate) fanout: Option<u8>,
    /// Length of a gossip round in milliseconds, 10 to 60000 [default: 100]
    #[arg(long, value_name = "T", value_parser = clap::value_parser!(u64).range(10..=60_000))]
    pub(crate) interval_ms: Option<u64>,
    /// Seed of all random choices: equal seeds lead to equal runs [default: 1]
    #[arg(long, value_name = "S")]
    pub(crate) seed: Option<u64>,
    /// Number of threads, which does not change the run
    #[arg(long, value_name = "T", default_value_t = 1, value_parser = threads())]
    pub(crate) threads: u8,
    /// Share of the messages that are lost, such as 0.1 or 10%
    #[arg(long, value_name = "P", default_value = "0", value_parser = share)]
    pub(crate) loss: f64,
    /// Share of the nodes that receive but never send, such as 0.33 or 33%
    #[arg(long, value_name = "F", default_value = "0", value_parser = share)]
    pub(crate) silent: f64,
    /// Share of the nodes that are malicious in this way; can be repeated.
    /// Kinds: silent, forge, replay, flood, time-shift, lie-digest, omit, censor, equivocate,
    /// tamper, eclipse, cold-boot
    #[arg(verbatim_doc_comment, long, value_name = "KIND=F", value_parser = adversary)]
    pub(crate) adversary: Vec<(Kind, f64)>,
    /// Number of updates, one after the other; only the time of the later ones is measured
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = updates())]
    pub(crate) updates: u32,
    #[command(flatten)]
    pub(crate) distance: Distance,
    /// Number of leaders in each region, 0 to 5. With --config, the default is that of the file
    #[arg(default_value = "0", default_value_if("topology", IsPresent, None))]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u8).range(0..=5))]
    pub(crate) leaders: Option<u8>,
    /// Let the agents write instead of one update. With 1, each writes once a minute
    #[arg(long, value_name = "FACTOR", value_parser = load_factor)]
    #[arg(conflicts_with_all = ["silent", "adversary", "updates", "scope", "report", "csv"])]
    pub(crate) load: Option<f64>,
    /// With --load, for how much virtual time [default: 5s]
    #[arg(long = "for", value_name = "D", value_parser = duration, requires = "load")]
    pub(crate) time: Option<Duration>,
    /// With --load, the agents on each node [default: 1, or those of the file]
    #[arg(long, value_name = "K", requires = "load")]
    #[arg(value_parser = clap::value_parser!(u16).range(1..=16_384))]
    pub(crate) per_node: Option<u16>,
    /// Which nodes get the updates: all, or those in the writer's region
    #[arg(long, value_enum, default_value_t = ScopeFlag::Mesh)]
    pub(crate) scope: ScopeFlag,
    /// Run this scenario instead of an update: docs/internals/simulation.md describes the file
    #[arg(long, value_name = "FILE", conflicts_with_all = ALL_OF_SPREAD)]
    pub(crate) scenario: Option<PathBuf>,
    /// Take agents, regions, leaders and settings from this configuration; flags override it
    #[arg(short = 'c', long = "config", value_name = "TOPOLOGY.yaml")]
    pub(crate) topology: Option<PathBuf>,
    /// Write a report as an HTML page
    #[arg(long, value_name = "FILE")]
    pub(crate) report: Option<PathBuf>,
    /// Write the rounds and curves as CSV
    #[arg(long, value_name = "FILE")]
    pub(crate) csv: Option<PathBuf>,
}

/// The options that conflict with `--scenario`.
const ALL_OF_SPREAD: [&str; 14] = [
    "load",
    "agents",
    "lanes",
    "fanout",
    "interval_ms",
    "loss",
    "silent",
    "adversary",
    "updates",
    "regions",
    "latency",
    "leaders",
    "scope",
    "topology",
];

/// Options of `sim compare`.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct Compare {
    /// The first run, as `sim -o json` printed it
    #[arg(value_name = "A.json")]
    pub(crate) a: PathBuf,
    /// The second run
    #[arg(value_name = "B.json")]
    pub(crate) b: PathBuf,
}

/// Options of `sim matrix`.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct Matrix {
    /// Largest number of nodes
    #[arg(long, value_name = "N", default_value_t = 1_000_000, value_parser = agents())]
    pub(crate) max: u32,
    /// Number of seeds for each line; at most 3 for 100,000 nodes and 1 for 1,000,000
    #[arg(long, value_name = "K", default_value_t = 3, value_parser = seeds())]
    pub(crate) seeds: u32,
    /// The first seed
    #[arg(long, value_name = "S", default_value_t = 1)]
    pub(crate) seed: u64,
    /// Number of updates for each line, over all its seeds [default: up to 10,000 nodes as many as
    /// are needed to check the SLA, above that one for each seed]
    #[arg(long, value_name = "U", value_parser = updates())]
    pub(crate) updates: Option<u32>,
    /// How updates are spread
    #[arg(long, value_enum, default_value_t = LanesArg::All)]
    pub(crate) lanes: LanesArg,
    #[command(flatten)]
    pub(crate) distance: Distance,
    /// Number of threads, which does not change the runs
    #[arg(long, value_name = "T", default_value_t = 1, value_parser = threads())]
    pub(crate) threads: u8,
}

/// How updates are spread.
#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
pub(crate) enum LanesArg {
    /// Over the tree, and by gossip rounds
    All,
    /// By gossip rounds alone
    Repair,
}

fn agents() -> RangedI64ValueParser<u32> {
    RangedI64ValueParser::new().range(2..=i64::from(MAX_AGENTS))
}

fn drilled() -> RangedI64ValueParser<u32> {
    RangedI64ValueParser::new().range(2..=10_000)
}

fn drill_runs() -> RangedI64ValueParser<u32> {
    RangedI64ValueParser::new().range(1..=1_000_000)
}

fn threads() -> RangedI64ValueParser<u8> {
    RangedI64ValueParser::new().range(1..=8)
}

fn seeds() -> RangedI64ValueParser<u32> {
    RangedI64ValueParser::new().range(1..=1_000)
}

fn updates() -> RangedI64ValueParser<u32> {
    RangedI64ValueParser::new().range(1..=100_000)
}

/// `0.33`, `33%`.
fn share(text: &str) -> Result<f64, String> {
    let (number, of) = match text.strip_suffix('%') {
        Some(percent) => (percent.trim_end(), 100.0),
        None => (text, 1.0),
    };
    let value = number.parse::<f64>().map(|value| value / of);
    let value = value.ok().filter(|value| (0.0..=1.0).contains(value));
    value.ok_or_else(|| "write a share from 0 to 1, such as 0.33, or 33%".into())
}

fn kind(text: &str) -> Result<Kind, String> {
    Kind::from_str(text).map_err(|e| e.to_string())
}

/// `forge=0.1`.
fn adversary(text: &str) -> Result<(Kind, f64), String> {
    let (kind, of) = text.split_once('=').ok_or("write a kind and a share, such as forge=0.1")?;
    Ok((self::kind(kind)?, share(of)?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shares_are_numbers_or_per_cent() {
        assert_eq!([share("0.33"), share("10%"), share("1")], [Ok(0.33), Ok(0.1), Ok(1.0)]);
        for bad in ["", "-0.1", "1.01", "101%", "NaN", "inf", "a third"] {
            assert!(share(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn adversaries_need_a_known_kind_and_a_share() {
        assert_eq!(adversary("forge=0.1"), Ok((Kind::Forge, 0.1)));
        assert_eq!(adversary("lie-digest=5%"), Ok((Kind::LieDigest, 0.05)));
        for bad in ["forge", "nice=0.1", "forge=2", "=", "forge="] {
            assert!(adversary(bad).is_err(), "{bad}");
        }
    }
}
