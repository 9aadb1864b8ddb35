//! The configuration of a node.

use core::fmt;
use core::ops::Deref;
use core::time::Duration;
use std::net::SocketAddr;
use std::sync::Arc;

use crate::identity::{Genesis, MeshId, NodeId, Scope, ScopeId};
use crate::time::WallMs;

pub(crate) const DEFAULT_MAX_LINKS: usize = 64;

/// The settings of a node.
#[derive(Clone, Debug)]
pub struct Config {
    /// The properties that all members of the mesh share.
    pub genesis: Genesis,
    /// The number of peers in a round, 1-100 (default 3).
    pub fanout: usize,
    /// The interval between two rounds, 10-60,000 ms (default 100 ms).
    pub interval: Duration,
    /// The number of leaders of other regions in a round of a leader, 1-100 (default 3).
    pub inter_region_fanout: usize,
    /// The minimum interval between two such rounds, 10-60,000 ms (default 500 ms).
    pub inter_region_interval: Duration,
    /// The share of the peers that must have the same state before a node reports convergence, 0-1.
    pub convergence_threshold: f64,
    /// How the peers of a round are chosen (default: hybrid).
    pub strategy: Strategy,
    /// The ways in which updates spread.
    pub delivery: Delivery,
    /// The nodes that may become members.
    pub admission: Admission,
    /// The number of links that this node dials, at least `fanout` (default 12).
    pub chosen_links: usize,
    /// The maximum number of links, including inbound ones (default 64). From 64 on, it grows with
    /// the members: see [`Node::link_limit`](crate::node::Node::link_limit).
    pub max_links: usize,
    /// The maximum number of records in a frame, 1-256 (default 128).
    pub batch_size: usize,
    /// The reputation below which a peer is not chosen, 0-1 (default 0.5).
    pub byzantine_threshold: f32,
    /// The number of messages that a peer may send in a second, 1-1,000,000 (default 1,000).
    pub rate_limit_per_peer: u32,
    /// Whether the node has a disk (default: yes). Without one, a write is acknowledged before its
    /// frame is signed.
    pub has_disk: bool,
    /// What this node still does while it is cut off from its quorum (default: everything).
    pub mode: Mode,
    /// How the node detects partitions (default: not at all).
    pub detect: Detect,
    /// The name of the node: see [`is_name`].
    pub name: String,
    /// The region of the node.
    pub region: String,
    /// The zone of the node inside its region.
    pub zone: String,
    /// The node's intended role in the hierarchy.
    pub level: Level,
    /// How the numbers of agents are summarised.
    pub summaries: Summaries,
    /// The addresses at which other nodes dial this one.
    pub addresses: Vec<SocketAddr>,
}

impl Default for Config {
    fn default() -> Self {
        Config {
            genesis: Genesis::default(),
            fanout: 3,
            interval: Duration::from_millis(100),
            inter_region_fanout: 3,
            inter_region_interval: Duration::from_millis(500),
            convergence_threshold: 0.99,
            strategy: Strategy::Hybrid,
            delivery: Delivery::TreeAndRounds,
            admission: Admission::Open,
            chosen_links: 12,
            max_links: DEFAULT_MAX_LINKS,
            batch_size: 128,
            byzantine_threshold: 0.5,
            rate_limit_per_peer: 1_000,
            has_disk: true,
            mode: Mode::Available,
            detect: Detect::Off,
            name: "node".into(),
            region: "local".into(),
            zone: String::new(),
            level: Level::Edge,
            summaries: Summaries::default(),
            addresses: Vec::new(),
        }
    }
}

/// A setting that is out of range.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{key} is {value}; allowed is {allowed}")]
pub struct OutOfRange {
    /// The name of the setting.
    pub key: &'static str,
    /// Its value.
    pub value: String,
    /// The allowed values.
    pub allowed: &'static str,
}

impl Config {
    /// Checks the ranges of all settings.
    ///
    /// # Errors
    /// Returns the first setting that is out of range.
    pub fn check(&self) -> Result<(), OutOfRange> {
        let ms = self.interval.as_millis() as usize;
        check("gossip.fanout", self.fanout, 1, 100, "1-100")?;
        check("gossip.interval_ms", ms, 10, 60_000, "10-60000")?;
        let ms = self.inter_region_interval.as_millis() as usize;
        check("gossip.inter_region.fanout", self.inter_region_fanout, 1, 100, "1-100")?;
        check("gossip.inter_region.interval_ms", ms, 10, 60_000, "10-60000")?;
        let Summaries { aggregators, coordinators, regional_every, global_every } = self.summaries;
        check("gossip.edge_to_aggregator", aggregators, 1, 100, "1-100")?;
        check("gossip.aggregator_to_coordinator", coordinators, 1, 100, "1-100")?;
        for every in [regional_every, global_every] {
            check("gossip.intervals", every.as_millis() as usize, 10, 60_000, "10-60000")?;
        }
        check("network.batch_size", self.batch_size, 1, 256, "1-256")?;
        check("links.max", self.max_links, 1, 4_096, "1-4096")?;
        check("mesh.name (bytes)", self.genesis.name.len(), 1, 64, "1-64")?;
        if !is_name(&self.name) {
            let value = format!("{:?}", self.name);
            let allowed = "1-64 letters, digits, '-', '_' and '.', first a letter or a digit";
            return Err(OutOfRange { key: "node.name", value, allowed });
        }
        check("node.region (bytes)", self.region.len(), 1, 64, "1-64")?;
        check("node.zone (bytes)", self.zone.len(), 0, 64, "0-64")?;
        check("node.advertise (addresses)", self.addresses.len(), 0, 4, "0-4")?;
        let rate = self.rate_limit_per_peer as usize;
        check("security.rate_limit_per_peer", rate, 1, 1_000_000, "1-1000000")?;
        if self.mode == Mode::ReadOnly && self.detect == Detect::Off {
            let allowed = "fast or thrifty with partition.mode: read_only";
            return Err(OutOfRange { key: "partition.detect", value: "off".into(), allowed });
        }
        check_share("gossip.convergence_threshold", self.convergence_threshold)?;
        check_share("security.byzantine_threshold", f64::from(self.byzantine_threshold))
    }

    /// The limit on links before members add to it. It is raised above `max_links` for the failure
    /// detector's links to and from witnesses, and on a leader for the nodes that report to it.
    #[must_use]
    pub fn most_links(&self) -> usize {
        let witnessing = match self.detect {
            Detect::Off => 0,
            Detect::Auto | Detect::Thrifty => 96,
            Detect::Fast => 384,
        };
        let reporting = if self.level == Level::Edge { 0 } else { 2_048 };
        self.max_links.max(witnessing).max(reporting)
    }

    /// The number of links that this node dials.
    #[must_use]
    pub fn wanted_links(&self) -> usize {
        self.chosen_links.max(self.fanout).min(self.max_links)
    }
}

/// Whether `text` can be the name of a node: up to 64 ASCII letters, digits, `-`, `_` and `.`, the
/// first a letter or a digit. So a name is safe on a terminal and as an argument, and no two names
/// look alike.
#[must_use]
pub fn is_name(text: &str) -> bool {
    let may_follow = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
    text.len() <= 64
        && text.bytes().next().is_some_and(|first| first.is_ascii_alphanumeric())
        && text.bytes().all(may_follow)
}

/// Checks the proof of admission in a member record.
pub trait CheckProof: fmt::Debug + Send + Sync {
    /// Whether `proof` admits `node` to the mesh at the time `at`. The answer must depend on
    /// nothing else, because all replicas have to accept the same records.
    fn check(&self, node: &NodeId, proof: &[u8], at: WallMs) -> bool;

    /// The [encoded rights](crate::admission::Rights::encode) in a valid `proof`; `None` if it sets
    /// no limits.
    fn rights(&self, _proof: &[u8]) -> Option<Vec<u8>> {
        None
    }
}

/// A valid [`Config`] and values that are derived from it.
#[derive(Clone, Debug)]
pub struct Settings {
    config: Config,
    /// The id of the mesh.
    pub mesh: MeshId,
    region_scope: ScopeId,
}

impl Settings {
    /// Checks `config`.
    ///
    /// # Errors
    /// Returns the first setting that is out of range.
    pub fn new(config: Config) -> Result<Arc<Self>, OutOfRange> {
        config.check()?;
        let mesh = config.genesis.mesh_id();
        let region_scope = ScopeId::region(&mesh, &config.region);
        Ok(Arc::new(Settings { config, mesh, region_scope }))
    }

    /// The id of `scope` in messages.
    #[must_use]
    pub const fn scope_id(&self, scope: Scope) -> ScopeId {
        match scope {
            Scope::Mesh => ScopeId::MESH,
            Scope::Region => self.region_scope,
        }
    }

    /// The scope with this id; `None` if it belongs to another region.
    #[must_use]
    pub fn scope_of(&self, id: ScopeId) -> Option<Scope> {
        Scope::ALL.into_iter().find(|scope| self.scope_id(*scope) == id)
    }

    /// The scope whose messages have this id ([`ScopeId::topics`]).
    #[must_use]
    pub fn topics_of(&self, id: ScopeId) -> Option<Scope> {
        self.scope_of(id.topics())
    }
}

impl Deref for Settings {
    type Target = Config;
    fn deref(&self) -> &Config {
        &self.config
    }
}

fn check(
    key: &'static str,
    value: usize,
    min: usize,
    max: usize,
    allowed: &'static str,
) -> Result<(), OutOfRange> {
    if (min..=max).contains(&value) {
        return Ok(());
    }
    Err(OutOfRange { key, value: value.to_string(), allowed })
}

fn check_share(key: &'static str, value: f64) -> Result<(), OutOfRange> {
    if (0.0..=1.0).contains(&value) {
        return Ok(());
    }
    Err(OutOfRange { key, value: value.to_string(), allowed: "0-1" })
}

/// A node's intended role in the hierarchy. A Raft group takes voters of another level only if it
/// has too few of its own.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Level {
    /// Leads nothing, and serves agents.
    #[default]
    Edge,
    /// Leads its region.
    Aggregator,
    /// Leads the mesh.
    Coordinator,
}

/// The settings of summaries. All nodes of a mesh need the same values.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Summaries {
    /// The maximum number of a region's leaders that act as aggregators (default 5).
    pub aggregators: usize,
    /// The maximum number of the mesh's leaders that act as coordinators (default 3).
    pub coordinators: usize,
    /// The time between two reports of an aggregator (default 500 ms).
    pub regional_every: Duration,
    /// The shortest time between two totals of a coordinator (default 1 s).
    pub global_every: Duration,
}

impl Default for Summaries {
    fn default() -> Self {
        Summaries {
            aggregators: 5,
            coordinators: 3,
            regional_every: Duration::from_millis(500),
            global_every: Duration::from_secs(1),
        }
    }
}

/// The ways in which updates spread.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Delivery {
    /// The tree, and rounds that guarantee delivery.
    TreeAndRounds,
    /// Only the rounds, to measure them.
    RoundsOnly,
}

/// How the peers of a round are chosen.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Strategy {
    /// Uniformly among all links.
    Random,
    /// Among the peers with the shortest round trips, and one in 16 among all.
    Latency,
    /// Four in five among the peers with the shortest round trips, and one among all.
    Hybrid,
    /// In this node's zone or else its region, and one in 16 among all.
    Geographic,
}

impl Strategy {
    /// All strategies.
    pub const ALL: [Self; 4] = [Self::Random, Self::Latency, Self::Hybrid, Self::Geographic];

    /// The name in configuration files and in the status.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Strategy::Random => "random",
            Strategy::Latency => "latency",
            Strategy::Hybrid => "hybrid",
            Strategy::Geographic => "geographic",
        }
    }
}

/// What a node does while it is cut off from its quorum.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Mode {
    /// The node accepts reads and writes.
    Available,
    /// The node refuses writes until it has recovered.
    ReadOnly,
}

impl Mode {
    /// The name in configuration files and in the status.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Mode::Available => "available",
            Mode::ReadOnly => "read_only",
        }
    }
}

/// How a node detects partitions.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Detect {
    /// The node does not detect partitions.
    Off,
    /// In mode [`Mode::ReadOnly`], [`Detect::Fast`] with up to 64 members. With more, writes wait
    /// within a second, and a sample of the members decides. Otherwise [`Detect::Thrifty`].
    Auto,
    /// Detection takes less than a second.
    Fast,
    /// Detection takes up to ten seconds, with a tenth of the heartbeats.
    Thrifty,
}

/// The nodes that may become members.
#[derive(Clone, Debug)]
pub enum Admission {
    /// All nodes. The shell allows this on loopback only.
    Open,
    /// The nodes with a [`Pass`](crate::admission::Pass). They show it when a link is opened, and
    /// in their member record.
    Passes,
    /// The nodes with another proof, which this value checks.
    Proofs(Arc<dyn CheckProof>),
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_defaults_are_valid_and_ranges_are_checked() {
        let good = Config::default();
        assert_eq!(good.check(), Ok(()));
        let bad = [
            Config { fanout: 0, ..good.clone() },
            Config { fanout: 101, ..good.clone() },
            Config { interval: Duration::from_millis(9), ..good.clone() },
            Config { batch_size: 257, ..good.clone() },
            Config { convergence_threshold: 1.5, ..good.clone() },
            Config { byzantine_threshold: f32::NAN, ..good.clone() },
            Config { name: "r".repeat(65), ..good.clone() },
            Config { region: "r".repeat(65), ..good.clone() },
            Config { region: String::new(), ..good.clone() },
            Config { mode: Mode::ReadOnly, ..good.clone() },
        ];
        assert!(bad.iter().all(|config| config.check().is_err()));
        let text = Config { fanout: 0, ..good }.check().map_err(|e| e.to_string());
        assert_eq!(text, Err("gossip.fanout is 0; allowed is 1-100".into()));
    }

    #[test]
    fn a_name_can_neither_steer_a_terminal_nor_be_taken_for_an_option() {
        let longest = "n".repeat(64);
        for good in ["ada", "7", "Ada-2.local", "a_b", &longest] {
            assert!(is_name(good), "{good}");
        }
        for bad in ["", "-rf", ".", "a b", "a~b", "a@b", "a\x1b[2J", "a\n", "\u{430}da"] {
            assert!(!is_name(bad), "{bad:?}");
        }
    }
}
