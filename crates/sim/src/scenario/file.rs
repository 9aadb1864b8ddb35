//! The format of scenario files. A file with an unknown name, a number out of range or an entry
//! without effect is refused before anything runs.

use core::fmt;
use core::str::FromStr;

use serde::Deserialize;

use super::stage::SEEDS;
use crate::adversary::Kind;
use crate::latency::Latency;
use crate::network::Group;

/// The largest scenario file in bytes.
pub(super) const MAX_FILE: usize = 256 * 1024;
/// The largest number of entries on a timeline.
pub(super) const MAX_ENTRIES: usize = 2_000;
/// The largest number of nodes in a run, those that join included.
pub(super) const MAX_NODES: u64 = 4_000;

/// A scenario file.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct File {
    pub(super) name: Label,
    /// A hash of the file.
    #[serde(skip)]
    pub(super) hash: u64,
    /// Where the failure that the scenario reproduces was reported.
    pub(super) source: String,
    pub(super) agents: Whole<2, 2_000>,
    pub(super) seconds: Whole<1, 86_400>,
    #[serde(default)]
    pub(super) seed: u64,
    #[serde(default)]
    pub(super) config: Settings,
    #[serde(default)]
    pub(super) network: Links,
    #[serde(default)]
    pub(super) load: Load,
    #[serde(default)]
    pub(super) at: Vec<At>,
    #[serde(default)]
    pub(super) expect: Expect,
}

/// The configuration of the nodes.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub(super) struct Settings {
    pub(super) fanout: Option<Whole<1, 100>>,
    pub(super) interval_ms: Option<Whole<10, 60_000>>,
    pub(super) lanes: Lanes,
    pub(super) chosen_links: Option<Whole<1, 256>>,
    pub(super) max_links: Option<Whole<1, 4_096>>,
    pub(super) detect: Detection,
}

/// Whether nodes detect partitions, and at what cost.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Detection {
    #[default]
    Off,
    Fast,
    Thrifty,
}

/// Which lanes carry updates.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Lanes {
    #[default]
    All,
    Repair,
}

/// The network at the start.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub(super) struct Links {
    pub(super) latency: Option<LatencyEntry>,
    pub(super) loss: Share,
    pub(super) duplicate: Share,
    pub(super) reorder: Share,
    pub(super) bandwidth: Option<Whole<1_000, 1_000_000_000>>,
}

/// The name of a latency, or a table with the content of a latency file.
#[derive(Clone, Debug, Deserialize)]
#[serde(try_from = "toml::Value")]
pub(super) struct LatencyEntry(pub(super) Latency);

impl TryFrom<toml::Value> for LatencyEntry {
    type Error = String;
    fn try_from(value: toml::Value) -> Result<Self, String> {
        let latency = match value {
            toml::Value::String(name) => name.parse(),
            table => Latency::from_file(
                "inline",
                table.try_into().map_err(|e: toml::de::Error| e.to_string())?,
            ),
        };
        latency.map(LatencyEntry).map_err(|why| why.to_string())
    }
}

/// The writes of random honest nodes, until the faults end.
#[derive(Clone, Copy, Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub(super) struct Load {
    pub(super) writes_per_s: Whole<0, 10_000>,
    pub(super) from_ms: Whole<0, 86_400_000>,
}

/// What happens at one moment of the timeline, in the order of these fields.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct At {
    pub(super) ms: Whole<0, 86_400_000>,
    /// Removes all cuts.
    #[serde(default)]
    pub(super) heal: bool,
    /// Cuts the nodes below this index off from the others, and ends the links between them.
    pub(super) split: Option<Whole<1, 100_000>>,
    /// Cuts one direction. Links stay until they time out.
    pub(super) cut: Option<OneWay>,
    pub(super) loss: Option<Share>,
    pub(super) duplicate: Option<Share>,
    pub(super) reorder: Option<Share>,
    pub(super) bandwidth: Option<Whole<1_000, 1_000_000_000>>,
    pub(super) adversary: Option<Hostile>,
    pub(super) slow: Option<Slow>,
    pub(super) clock: Option<Clock>,
    pub(super) kill: Option<Named<Who>>,
    pub(super) restart: Option<Restart>,
    pub(super) join: Option<Whole<1, 2_000>>,
    pub(super) leave: Option<Leave>,
    pub(super) write: Option<Write>,
    pub(super) delete: Option<Delete>,
}

/// The messages from some nodes to others are lost, or a share of them.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct OneWay {
    pub(super) from: Named<Side>,
    pub(super) to: Named<Side>,
    pub(super) loss: Option<Share>,
}

#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Hostile {
    pub(super) who: Named<Who>,
    pub(super) kind: Named<Kind>,
    /// The nodes that a censor hides or an eclipse surrounds, by number.
    pub(super) hides: Option<Named<Who>>,
}

#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Slow {
    pub(super) who: Named<Who>,
    pub(super) by_ms: Whole<0, 60_000>,
}

#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Clock {
    pub(super) who: Named<Who>,
    pub(super) ahead_ms: i32,
}

#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Restart {
    pub(super) who: Named<Who>,
    #[serde(default = "yes")]
    pub(super) disk: bool,
    /// Whether the nodes listen at another address.
    #[serde(default)]
    pub(super) moved: bool,
}

#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Leave {
    pub(super) who: Named<Who>,
    #[serde(default = "yes")]
    pub(super) notice: bool,
}

/// A node sets a register.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Write {
    pub(super) node: Whole<0, 100_000>,
    pub(super) key: Label,
    #[serde(default)]
    pub(super) value: String,
    /// The value is padded to this many bytes.
    #[serde(default)]
    pub(super) len: Whole<0, 65_536>,
    /// How many registers are set. Each has the name `key` and a number.
    pub(super) burst: Option<Whole<1, 900>>,
    /// Whether the time until every honest node shows the value is measured.
    #[serde(default)]
    pub(super) measured: bool,
    /// Whether the write has to be refused.
    #[serde(default)]
    pub(super) refused: bool,
}

#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Delete {
    pub(super) node: Whole<0, 100_000>,
    pub(super) key: Label,
}

/// What must hold in addition to the invariants.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub(super) struct Expect {
    /// The time limit from the end of the faults until all honest nodes have the same state.
    pub(super) agree_within_ms: Whole<1, 86_400_000>,
    /// The time limit from each measured write until every honest node shows it.
    pub(super) reach_within_ms: Option<Whole<1, 86_400_000>>,
    /// How many members every node lists.
    pub(super) members: Option<Whole<1, 100_000>>,
    pub(super) max_links: Option<Whole<1, 4_096>>,
    /// The limit on what the busiest honest node sends in its busiest second during the faults.
    pub(super) max_bytes_per_s: Option<Whole<1, 1_000_000_000>>,
    /// The limit on what a node sends per second on average.
    pub(super) mean_bytes_per_s: Option<Whole<1, 1_000_000_000>>,
    pub(super) max_digest_bytes: Option<Whole<1, 1_000_000>>,
    /// The limit on the records that a node holds.
    pub(super) max_records: Option<Whole<1, 10_000_000>>,
    /// How often honest nodes that were never slow may report a partition.
    pub(super) max_alarms: Option<Whole<0, 1_000_000>>,
    /// How often such nodes may report each other as lost.
    pub(super) max_failed_members: Option<Whole<0, 1_000_000>>,
    /// How many messages full uplinks have to drop, to prove that there was congestion.
    pub(super) min_congested: Option<Whole<0, 1_000_000_000>>,
    /// Registers and their values at every honest node at the end.
    pub(super) shows: std::collections::BTreeMap<Label, String>,
    /// Registers that have no value at the end.
    pub(super) absent: Vec<Label>,
}

impl Default for Expect {
    fn default() -> Self {
        Expect {
            agree_within_ms: Whole(30_000),
            reach_within_ms: None,
            members: None,
            max_links: None,
            max_bytes_per_s: None,
            mean_bytes_per_s: None,
            max_digest_bytes: None,
            max_records: None,
            max_alarms: None,
            max_failed_members: None,
            min_congested: None,
            shows: Default::default(),
            absent: Vec::new(),
        }
    }
}

fn yes() -> bool {
    true
}

/// A whole number from `MIN` to `MAX`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Deserialize)]
#[serde(try_from = "u64")]
pub(super) struct Whole<const MIN: u64, const MAX: u64>(pub(super) u64);

impl<const MIN: u64, const MAX: u64> TryFrom<u64> for Whole<MIN, MAX> {
    type Error = String;
    fn try_from(n: u64) -> Result<Self, String> {
        if (MIN..=MAX).contains(&n) {
            return Ok(Whole(n));
        }
        Err(format!("{n} is out of range; use {MIN}-{MAX}"))
    }
}

impl<const MIN: u64, const MAX: u64> Default for Whole<MIN, MAX> {
    fn default() -> Self {
        Whole(MIN)
    }
}

/// A name or a key of 1-200 bytes.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Deserialize)]
#[serde(try_from = "String")]
pub(super) struct Label(pub(super) String);

impl TryFrom<String> for Label {
    type Error = String;
    fn try_from(text: String) -> Result<Self, String> {
        let len = text.len();
        if (1..=200).contains(&len) {
            return Ok(Label(text));
        }
        Err(format!("a name of {len} bytes; use 1-200 bytes"))
    }
}

/// A share in the range 0-1.
#[derive(Clone, Copy, PartialEq, Debug, Default, Deserialize)]
#[serde(try_from = "f64")]
pub(super) struct Share(pub(super) f64);

impl TryFrom<f64> for Share {
    type Error = String;
    fn try_from(share: f64) -> Result<Self, String> {
        if (0.0..=1.0).contains(&share) {
            return Ok(Share(share));
        }
        Err(format!("{share} is not a share; use 0-1"))
    }
}

/// A value that is written as text.
#[derive(Clone, PartialEq, Debug, Deserialize)]
#[serde(try_from = "String")]
#[serde(bound(deserialize = "T: FromStr<Err: fmt::Display>"))]
pub(super) struct Named<T>(pub(super) T);

impl<T: FromStr<Err: fmt::Display>> TryFrom<String> for Named<T> {
    type Error = String;
    fn try_from(text: String) -> Result<Self, String> {
        text.parse().map(Named).map_err(|why: T::Err| why.to_string())
    }
}

/// A selection of nodes: `7` or `10..20` by number, `20%` or `5 any` at random among the running
/// ones, `down` or `all`.
#[derive(Clone, Copy, PartialEq, Debug)]
pub(super) enum Who {
    Range(usize, usize),
    Share(f64),
    Any(usize),
    Down,
    All,
}

impl FromStr for Who {
    type Err = String;
    fn from_str(text: &str) -> Result<Self, String> {
        let unknown = || {
            format!("`{text}` names no nodes; use `7`, `10..20`, `20%`, `5 any`, `down` or `all`")
        };
        let number = |text: &str| text.parse::<usize>().map_err(|_| unknown());
        match text {
            "down" => return Ok(Who::Down),
            "all" => return Ok(Who::All),
            _ => {}
        }
        if let Some(share) = text.strip_suffix('%') {
            let share = share.parse::<f64>().map_err(|_| unknown())?;
            let fits = (0.0..=100.0).contains(&share);
            return if fits { Ok(Who::Share(share / 100.0)) } else { Err(unknown()) };
        }
        if let Some(count) = text.strip_suffix(" any") {
            return Ok(Who::Any(number(count)?));
        }
        match text.split_once("..") {
            Some((first, end)) => {
                let first = number(first)?;
                let end = number(end)?;
                if first < end { Ok(Who::Range(first, end)) } else { Err(unknown()) }
            }
            None => number(text).map(|n| Who::Range(n, n + 1)),
        }
    }
}

/// One side of a cut: `7`, `10..20` or `region eu-west`.
#[derive(Clone, PartialEq, Debug)]
pub(super) enum Side {
    Range(usize, usize),
    Region(String),
}

impl FromStr for Side {
    type Err = String;
    fn from_str(text: &str) -> Result<Self, String> {
        if let Some(region) = text.strip_prefix("region ") {
            return Ok(Side::Region(region.into()));
        }
        match text.parse() {
            Ok(Who::Range(first, end)) => Ok(Side::Range(first, end)),
            _ => Err(format!("`{text}` names no nodes; use `7`, `10..20` or `region NAME`")),
        }
    }
}

impl Side {
    pub(super) fn group(&self, latency: &Latency) -> Result<Group, String> {
        match self {
            Side::Range(first, end) => Ok(Group::Range(*first, *end)),
            Side::Region(name) => {
                let at = latency.regions().iter().position(|region| region == name);
                let all = || latency.regions().join(", ");
                at.map(Group::Region)
                    .ok_or_else(|| format!("there is no region {name}; use one of {}", all()))
            }
        }
    }
}

impl fmt::Display for Side {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Side::Range(first, end) => write!(f, "{first}..{end}"),
            Side::Region(name) => write!(f, "{name}"),
        }
    }
}

impl File {
    /// Checks that an entry of the timeline names only nodes that exist, and would have an effect.
    pub(super) fn check(&self, at: &At) -> Result<(), String> {
        let joining: u64 = self.at.iter().filter_map(|at| at.join).map(|join| join.0).sum();
        let nodes = (self.agents.0 + joining) as usize;
        let latency = self.network.latency.as_ref();
        let latency = latency.map(|latency| latency.0.clone()).unwrap_or_default();
        for side in at.cut.iter().flat_map(|cut| [&cut.from.0, &cut.to.0]) {
            side.group(&latency)?;
            if let Side::Range(first, end) = *side {
                exist(nodes, &Who::Range(first, end))?;
            }
        }
        if let Some(split) = at.split.filter(|split| split.0 as usize >= nodes) {
            return Err(format!("a split at {} has no effect on {nodes} nodes", split.0));
        }
        let named = [
            at.adversary.as_ref().map(|hostile| &hostile.who.0),
            at.slow.as_ref().map(|slow| &slow.who.0),
            at.clock.as_ref().map(|clock| &clock.who.0),
            at.kill.as_ref().map(|who| &who.0),
            at.restart.as_ref().map(|restart| &restart.who.0),
            at.leave.as_ref().map(|leave| &leave.who.0),
        ];
        named.into_iter().flatten().try_for_each(|who| exist(nodes, who))?;
        let writers = [at.write.as_ref().map(|w| w.node.0), at.delete.as_ref().map(|d| d.node.0)];
        for node in writers.into_iter().flatten() {
            exist(nodes, &Who::Range(node as usize, node as usize + 1))?;
        }
        if let Some(hostile) = &at.adversary {
            hostile.check(nodes)?;
        }
        match &at.restart {
            Some(restart) if !matches!(restart.who.0, Who::Down | Who::Range(..)) => {
                Err("restart takes `down`, or nodes by number such as `7` or `10..20`".into())
            }
            _ => Ok(()),
        }
    }
}

impl Hostile {
    fn check(&self, nodes: usize) -> Result<(), String> {
        if matches!(self.who.0, Who::All | Who::Down | Who::Range(0..SEEDS, _)) {
            return Err(format!(
                "the first {SEEDS} nodes are the seeds of all others and cannot be adversaries"
            ));
        }
        let kind = self.kind.0;
        match self.hides.as_ref().map(|who| who.0) {
            Some(who @ Who::Range(..)) if kind.has_targets() => exist(nodes, &who),
            _ if kind.has_targets() => {
                Err(format!("{kind} needs `hides` with nodes by number, such as `7` or `3..5`"))
            }
            Some(_) => Err(format!("{kind} does not take `hides`; a censor and an eclipse do")),
            None => Ok(()),
        }
    }
}

/// Checks that the scenario has as many nodes as `who` names, counting those that join.
fn exist(nodes: usize, who: &Who) -> Result<(), String> {
    match *who {
        Who::Range(_, end) if end > nodes => {
            Err(format!("there is no node {}; the nodes are 0-{}", end - 1, nodes - 1))
        }
        Who::Any(count) if count > nodes => Err(format!("{count} of only {nodes} nodes")),
        _ => Ok(()),
    }
}
