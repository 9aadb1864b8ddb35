//! The report of a run. `sim -o json` prints it as it is; it can also be shown as text, as CSV and
//! as an HTML page, and compared with another one. Equal runs lead to equal reports, except for
//! `cpu_s`, `events_per_cpu_s` and `rss_bytes`.

mod chart;
mod compare;
mod format;
mod page;
mod table;

pub use compare::{Comparison, Figure, SetupDifference, compare};
pub(crate) use format::count;
pub use format::shell_word;
pub use page::page;
pub use table::{csv, table};

use core::time::Duration;

use serde::{Deserialize, Serialize};

/// The report of one run.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct Report {
    /// How many nodes there were, with one agent each.
    pub agents: u32,
    /// Whole intervals from the write until the last honest node had the update. In a scenario,
    /// from the end of the faults until all honest nodes had the same state.
    pub rounds: u32,
    /// The same in simulated milliseconds.
    pub sim_ms: u64,
    /// Milliseconds of a round as the bound on rounds counts them: an interval, or the mean time of
    /// an exchange if that is longer.
    #[serde(default)]
    pub round_ms: u64,
    /// For how many milliseconds after the write copies and bytes are counted: until no more copies
    /// arrive. In a scenario, the whole run.
    #[serde(default)]
    pub counted_ms: u64,
    /// The share of the honest nodes that have the update, 0-1. In a scenario, the share that holds
    /// the most common state.
    pub informed: f64,
    /// Records that a node received in that time on average, duplicates included.
    pub copies_per_agent: f64,
    /// Bytes that a node sent in that time on average.
    pub bytes_per_agent: f64,
    /// Messages and timers that were handled in the whole run.
    pub events: u64,
    /// Events per second of CPU time.
    pub events_per_cpu_s: f64,
    /// CPU time of all threads in seconds.
    pub cpu_s: f64,
    /// The largest resident memory of the process.
    pub rss_bytes: u64,
    /// A hash of all events.
    pub trace_hash: String,
    /// Whether all required targets and invariants held.
    pub verdict: Verdict,
    /// The options of the run.
    pub setup: Setup,
    /// Bounds, and what was measured.
    pub targets: Vec<Target>,
    /// Invariants that did not hold.
    pub broken: Vec<String>,
    /// Share of the honest nodes that had the update, over time.
    pub curve: Vec<Point>,
    /// The cost of each round.
    pub per_round: Vec<RoundRow>,
    /// The curve of each region, if there are several.
    pub regions: Vec<RegionCurve>,
    /// The faults of the run.
    pub faults: Vec<FaultSpan>,
    /// What only scenarios measure.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub aftermath: Option<Aftermath>,
    /// Milliseconds until each further update was everywhere, or `None` if it never was.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub further_ms: Vec<Option<u64>>,
    /// What a reader has to know to interpret the results.
    pub notes: Vec<String>,
    /// The command that repeats this run.
    pub reproduce: String,
}

/// Agreement after the faults of a scenario, and what became of its writes.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Aftermath {
    /// Milliseconds from the end of the faults until all honest nodes had the same state; `None` if
    /// they did not in time.
    pub agreed_after_ms: Option<u64>,
    /// Writes of the load that were acknowledged.
    pub writes_acknowledged: u64,
    /// Writes of the load that were refused.
    pub writes_refused: u64,
    /// Acknowledged writes that were lost with a disk before every node held them.
    pub writes_gone: u64,
    /// The number of (node, author) pairs in which the node lacks acknowledged writes that had to
    /// survive.
    pub writes_lost: u64,
    /// Messages that nodes refused.
    pub messages_refused: u64,
}

/// Whether a run passed.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Verdict {
    /// All required targets and invariants held.
    Pass,
    /// One did not hold.
    Fail,
}

impl Report {
    /// Sets the cost of the run. The caller measures it, because the simulator reads no clock.
    pub fn cost(&mut self, cpu: Duration, rss_bytes: u64) {
        self.cpu_s = cpu.as_secs_f64();
        self.rss_bytes = rss_bytes;
        self.events_per_cpu_s = self.events as f64 / self.cpu_s.max(1e-9);
    }

    /// Sets the verdict.
    pub fn judge(&mut self) {
        let missed = self.targets.iter().any(|target| target.required && !target.held);
        let fails = missed || !self.broken.is_empty();
        self.verdict = if fails { Verdict::Fail } else { Verdict::Pass };
    }
}

/// The options of a run.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct Setup {
    /// The name of the scenario, or `spread`.
    pub scenario: String,
    /// Determines every random choice.
    pub seed: u64,
    /// How many peers a node contacts in a round.
    pub fanout: u32,
    /// Length of a round.
    pub interval_ms: u64,
    /// `all` or `repair`.
    pub lanes: String,
    /// The name of the latency, or its file.
    pub latency: String,
    /// Share of the messages that were lost, 0-1.
    pub loss: f64,
    /// Shares of the adversaries by kind.
    pub adversaries: Vec<(String, f64)>,
    /// Updates before the measured one.
    pub warm_up: u32,
    /// A hash of the scenario or the latency.
    #[serde(default)]
    pub inputs: String,
    /// Worker threads.
    pub threads: u32,
    /// The version of the program.
    pub version: String,
}

/// A bound and what was measured.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct Target {
    /// What is measured, such as `rounds` or `simulated time`.
    pub name: String,
    /// The unit of both values, such as `rounds`, `ms`, `bytes`, `copies` or `share`.
    pub unit: String,
    /// The bound.
    pub bound: f64,
    /// What was measured.
    pub measured: f64,
    /// Whether the bound is a lower one.
    pub at_least: bool,
    /// Whether the run fails if the bound does not hold. Otherwise it is a goal.
    pub required: bool,
    /// Whether the bound held.
    pub held: bool,
}

/// A point of a curve.
#[derive(Clone, Copy, PartialEq, Debug, Serialize, Deserialize)]
pub struct Point {
    /// Milliseconds since the write, or since the start of a scenario.
    pub ms: f64,
    /// The share of the nodes, 0-1.
    pub informed: f64,
}

/// The cost of one round.
#[derive(Clone, Copy, PartialEq, Debug, Serialize, Deserialize)]
pub struct RoundRow {
    /// The number of the round, from 1.
    pub round: u32,
    /// Honest nodes that had the update at the end of the round, or that agreed in a scenario.
    pub informed: u64,
    /// Honest nodes at the end of the round. In a scenario, only those that ran.
    #[serde(default)]
    pub honest: u64,
    /// Messages that were sent.
    pub messages: u64,
    /// Records that were received.
    pub copies: u64,
    /// Bytes that were sent.
    pub bytes: u64,
    /// The expected share of informed nodes at the end of the round, with push-pull and this
    /// fanout, and without faults. Scenarios have none.
    pub theory: Option<f64>,
}

impl RoundRow {
    /// Share of the honest nodes that had the update at the end of the round, 0-1.
    #[must_use]
    pub(crate) fn share(&self) -> f64 {
        self.informed as f64 / self.honest.max(1) as f64
    }
}

/// The curve of one region.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct RegionCurve {
    /// The name of the region.
    pub name: String,
    /// How many nodes it has.
    pub agents: u32,
    /// Share of its honest nodes that had the update, over time.
    pub curve: Vec<Point>,
}

/// A fault and its duration.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct FaultSpan {
    /// Its start, in milliseconds since the write or the start of the scenario.
    pub from_ms: f64,
    /// Its end, unless it lasted until the end of the run.
    pub until_ms: Option<f64>,
    /// A description.
    pub what: String,
}
