//! The commands and options.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Parser, Subcommand, ValueEnum};
use knhk_mesh::config::Detect;
use knhk_mesh::identity::Scope;

use crate::latency::Distance;
use crate::telemetry::TelemetryFlags;

/// A peer-to-peer mesh for swarms of agents.
#[derive(Debug, Parser)]
#[command(name = "knhk-mesh", version, max_term_width = 100)]
pub(crate) struct Cli {
    #[command(subcommand)]
    pub(crate) command: Command,
    /// How to print results and errors
    #[arg(short, long, value_enum, default_value_t = Output::Text, global = true)]
    pub(crate) output: Output,
}

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Start the node of this machine; the first time, it founds a mesh
    ///
    /// Prints the command that adds another machine. Ctrl-C or `knhk-mesh down` stops the node, and
    /// `knhk-mesh up` starts it again with the same options, which are kept in the file node.yaml
    /// of the data folder. You may edit that file.
    Up(Box<crate::up::Up>),
    /// Join a mesh by an invitation, and start the node of this machine
    ///
    /// `knhk-mesh up` and `knhk-mesh invite` print invitations. Afterwards, `knhk-mesh up` starts
    /// the node.
    Join(Box<crate::up::Join>),
    /// Stop the node of this machine, which stays a member
    Down(crate::down::Down),
    /// Start the node of this machine at boot, with systemd
    ///
    /// `service install` writes a unit for the node that `up`, `join` or `run` has started before,
    /// and lets systemd run it from now on. `service uninstall` removes the unit.
    Service(crate::service::Service),
    /// Give a coding agent the tools of the mesh: `claude mcp add mesh -- knhk-mesh mcp`
    ///
    /// Serves the Model Context Protocol on standard input and output, and starts the node if none
    /// runs. The agent can find others, exchange messages, share notes and claim tasks.
    /// docs/AGENTS.md is a guide.
    Mcp(crate::commands::mcp::Mcp),
    /// Run many nodes in one process, to try the mesh and to measure it
    ///
    /// Each node has its own key, socket and records.
    ///
    /// Without --updates, the nodes run until Ctrl-C or the end of --for. Commands such as `set`,
    /// `get` and `status` work with them, and --node selects one.
    Dev(Dev),
    /// Kill, cut off or delay nodes of a running `knhk-mesh dev`
    ///
    /// The faults act on the network below the nodes, which are not told of them. `heal` ends all
    /// faults. If several `dev` run, --pid selects one.
    Chaos(crate::chaos::Chaos),
    /// Run one node as a service, with a configuration file
    ///
    /// It starts only as a member, or with an invitation in KNHK_MESH_INVITATION.
    ///
    /// Flags override KNHK_MESH_* variables, which override the file, which overrides the defaults.
    /// SIGTERM and Ctrl-C stop it. SIGHUP reads the configuration again.
    Run(Box<crate::run::Run>),
    /// Run a command unless somebody else does or did: `claim issue-42 -- ./fix-it`
    ///
    /// The claim is renewed while the command runs, and the command is ended if the claim is lost.
    /// KNHK_FENCE holds a number that is greater than that of every earlier holder. If the command
    /// succeeds, the claim is done, and nobody gets it for 30 days. Otherwise it is free at once.
    ///
    /// The exit code is that of the command, or 9 (held by somebody else), 10 (done), 11 (lost) or
    /// 7 (too few leaders answer).
    Claim(crate::commands::claim::Claim),
    #[command(flatten)]
    Ask(crate::commands::Ask),
    #[command(flatten)]
    Members(crate::commands::members::Members),
    /// Simulate a mesh of up to a million nodes, deterministically
    ///
    /// Runs the real protocol code in virtual time: one update, or a scenario.
    /// Exit code 0: every required target and invariant held; 1: one did not; 2: nothing was run.
    #[command(verbatim_doc_comment)]
    Sim(crate::sim::Sim),
    /// Check and explain a configuration, or print the schema of its file
    Config(crate::config::Config),
    /// Make the key of a node and print its node id, which others need to admit it
    ///
    /// Only the owner can read the file (mode 0600). Keep it secret: whoever has it can act as the
    /// node. An existing file is never overwritten (exit code 6).
    Keygen(crate::keygen::Keygen),
    /// Make, renew and show the certificates of a mesh with `admission: ca`
    ///
    /// The operator keeps the key of the authority. Each node gets the certificate of the authority
    /// and one of its own.
    Cert(crate::cert::Cert),
    /// Restore a node from a file that `knhk-mesh backup` wrote
    ///
    /// If the backup has no keys, put node.key and membership back first. Existing records are not
    /// overwritten. When the node starts, it takes the records that are newer than the backup from
    /// its peers, and accepts writes afterwards.
    Restore(crate::restore::Restore),
    /// Print the mesh id and the values that determine it
    ///
    /// Nodes can connect only if their mesh ids are equal.
    Genesis(crate::genesis::Genesis),
    /// Find what would keep a node from running on this machine
    ///
    /// Checks the configuration, key, data folder, port, limits, clock and seeds of a node with the
    /// same options, without joining the mesh or changing anything.
    ///
    /// Prints ok, warn or FAIL for each check. Exit code 0: no check failed; 1: one failed; 78: the
    /// configuration is wrong. -o json prints [{check,state,detail,help}], where state is ok, warn
    /// or fail.
    Doctor(crate::doctor::Doctor),
    /// Print a script that completes commands and options in a shell
    ///
    /// For bash, write it to ~/.local/share/bash-completion/completions/knhk-mesh
    Completions(crate::shell_words::Completions),
    /// Print or write the manual pages
    Man(crate::shell_words::ManualPages),
}

/// What carries the links.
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

/// How fast partitions are detected, and at what cost: docs/PARTITIONS.md.
#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
pub(crate) enum Detection {
    /// Within a second, with many heartbeats
    Fast,
    /// Within ten seconds, with a tenth of the heartbeats
    Thrifty,
}

impl Detection {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Detection::Fast => "fast",
            Detection::Thrifty => "thrifty",
        }
    }

    pub(crate) fn of_core(self) -> Detect {
        match self {
            Detection::Fast => Detect::Fast,
            Detection::Thrifty => Detect::Thrifty,
        }
    }
}

/// How results are printed.
#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
pub(crate) enum Output {
    /// For people
    Text,
    /// One JSON object
    Json,
}

/// The two scopes of a node.
#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
pub(crate) enum Of {
    /// The whole mesh
    Mesh,
    /// The region of the node
    Region,
}

impl From<Of> for Scope {
    fn from(of: Of) -> Self {
        match of {
            Of::Mesh => Scope::Mesh,
            Of::Region => Scope::Region,
        }
    }
}

/// Options of `dev`.
#[derive(Clone, Debug, clap::Args)]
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
    /// What carries the links [default: quic]
    #[arg(long, value_enum)]
    pub(crate) transport: Option<Wire>,
    #[command(flatten)]
    pub(crate) distance: Distance,
    /// Which nodes get the updates: all, or those in the writer's region
    #[arg(long, value_enum, default_value_t = Of::Mesh)]
    pub(crate) scope: Of,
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
    /// Exit after this time at the latest, such as 90s or 2m [default with --updates: 60s]
    #[arg(long = "for", value_name = "D", value_parser = duration)]
    pub(crate) time: Option<Duration>,
    /// Keep keys and records in DIR/node-000 and so on
    #[arg(long, value_name = "DIR")]
    pub(crate) data_dir: Option<PathBuf>,
    /// Socket for commands [default: in the data folder, else $XDG_RUNTIME_DIR/knhk-mesh]
    #[arg(long, value_name = "PATH")]
    pub(crate) control_socket: Option<PathBuf>,
    #[command(flatten)]
    pub(crate) telemetry: TelemetryFlags,
    /// Cause every signal of the telemetry in three regions: a claim, a summary, a partition, an
    /// election, a liar and more. This takes about 20 s
    #[arg(long, conflicts_with_all = ["updates", "idle", "transport"])]
    pub(crate) exercise: bool,
    /// Seed of the random choices, to repeat those of an earlier run
    #[arg(long, value_name = "S")]
    pub(crate) seed: Option<u64>,
}

impl Dev {
    /// The number of updates of a run that measures; `None` if the nodes run until Ctrl-C.
    pub(crate) fn measured_updates(&self) -> Option<u32> {
        self.updates.or(self.idle.map(|_| 0))
    }
}

/// `500ms`, `1.5h`, `1h30m`, `7d`; a bare number is seconds.
pub(crate) fn duration(text: &str) -> Result<Duration, String> {
    let is_bare = text.trim().chars().all(|c| c.is_ascii_digit() || c == '.');
    let time = knhk_mesh::parse_duration(&format!("{text}{}", if is_bare { "s" } else { "" }));
    let time = time.map_err(|error| error.to_string())?;
    let allowed = Duration::from_millis(1)..=Duration::from_secs(30 * 86_400);
    allowed.contains(&time).then_some(time).ok_or_else(|| "from 1ms to 30 days".into())
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::CommandFactory;

    #[test]
    fn durations_need_a_number_and_a_known_unit() {
        let ms = |text| duration(text).map(|d| d.as_millis());
        assert_eq!(ms("60s"), Ok(60_000));
        assert_eq!(ms("5"), Ok(5_000));
        assert_eq!(ms("250ms"), Ok(250));
        assert_eq!(ms("2m"), Ok(120_000));
        assert_eq!(ms("1.5"), Ok(1_500));
        assert_eq!(ms("7d"), Ok(604_800_000));
        assert_eq!(ms("1h30m"), ms("1.5h"));
        for bad in ["", "s", "31d", "-1s", "1h30", "0s", "99999999999999999999s", "999999h"] {
            assert!(duration(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn clap_accepts_the_definition() {
        Cli::command().debug_assert();
    }
}
