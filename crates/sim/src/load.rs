//! A mesh whose agents write at a steady rate. It counts what that costs each node, and how long a
//! write takes to reach the last node of its scope.
//!
//! ```text
//!   nodes join --> leaders are appointed --> agents write --> until all nodes have all writes
//! ```

use core::time::Duration;

use foldhash::fast::FixedState;
use hashbrown::HashMap;
use knhk_mesh_core::config::{Config, OutOfRange, Settings};
use knhk_mesh_core::crdt::{Key, Op};
use knhk_mesh_core::error::Refused;
use knhk_mesh_core::identity::Scope;
use knhk_mesh_core::rng::{Rng, mix};
use knhk_mesh_core::time::Time;
use serde::Serialize;

use crate::drill::Measure;
use crate::latency::Latency;
use crate::shape::Shape;
use crate::spread::{Progress, TIMES_MS};
use crate::{Network, NodeIx, World};

/// With a factor of 1, each agent writes once in this time.
pub const WRITE_EVERY: Duration = Duration::from_secs(60);
/// One agent in so many writes in the scope of the mesh, and the others in their region.
pub const MESH_WRITER_EVERY: usize = 100;
/// The length of a value in bytes.
pub const VALUE_BYTES: usize = 100;
/// A write that is not everywhere this long after the load has stopped is lost.
pub const DRAIN: Duration = Duration::from_secs(70);
/// The time in which the nodes find each other, and then that in which they link with the leaders.
const JOIN_TIME: Duration = Duration::from_secs(10);
/// How often the nodes are checked for new values, which is the resolution of the delays.
const STEP: Duration = Duration::from_millis(1);

/// The options of a run.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Load {
    /// The nodes and their agents.
    pub shape: Shape,
    /// The settings of the nodes.
    pub config: Config,
    /// How long messages take. It needs the regions of the shape.
    pub latency: Latency,
    /// How many nodes of each region lead it, if the shape has no aggregators.
    pub leaders: usize,
    /// Share of the messages that are lost, 0-1.
    pub loss: f64,
    /// How many times the usual load is offered.
    pub factor: f64,
    /// How long the agents write.
    pub time: Duration,
    /// Determines every random choice.
    pub seed: u64,
    /// Worker threads, 1-8.
    pub threads: usize,
}

/// What became of the writes.
#[derive(Clone, PartialEq, Debug, Serialize)]
#[non_exhaustive]
pub struct Writes {
    /// Those that the agents made.
    pub offered: u64,
    /// Those that reached all nodes of their scope.
    pub done: u64,
    /// The others.
    pub lost: u64,
    /// Those among the lost ones that ended with an error.
    pub(crate) refused: u64,
    /// The median time until the last node had a write.
    pub p50_ms: u64,
    /// The 99th percentile of that time.
    pub p99_ms: u64,
    /// Its maximum.
    pub max_ms: u64,
    /// The specification's loose bound for that time, by the number of agents.
    pub bound_ms: u64,
    /// The share of all offered writes that met it, in per cent, rounded down to three decimals.
    pub in_time_percent: f64,
    /// Its strict bound.
    pub strict_bound_ms: u64,
    /// The share that met the strict bound.
    pub in_strict_time_percent: f64,
}

/// The results of a run. Rates are means over the time of the load.
#[derive(Clone, PartialEq, Debug, Serialize)]
#[non_exhaustive]
pub struct Figures {
    /// How many times the usual load was offered.
    pub factor: f64,
    /// For how long.
    pub seconds: f64,
    /// What became of the writes.
    pub writes: Writes,
    /// The time from the end of the load until all nodes had all writes; absent if they did not.
    pub converged_ms: Option<u64>,
    /// Messages that nodes refused for their rate limit.
    pub messages_refused: u64,
    /// The bytes that all nodes together sent, without the headers of QUIC.
    pub bytes_per_s: u64,
    /// The signed messages that the busiest node verified.
    pub signatures_per_s: u64,
    /// The most that a node verified in one second.
    pub peak_signatures_per_s: u64,
    /// The mean number of new records in a verified message.
    pub records_per_signature: f64,
    /// The most links of a node.
    pub links: usize,
}

/// A write that some nodes lack.
struct Pending {
    number: u64,
    wrote: Time,
    /// A bit for each node that has it.
    seen: Vec<u64>,
    missing: usize,
}

impl Load {
    /// The usual load for a minute, on a network without losses.
    #[must_use]
    pub const fn new(shape: Shape, config: Config, latency: Latency) -> Self {
        let time = WRITE_EVERY;
        Load {
            shape,
            config,
            latency,
            leaders: 0,
            loss: 0.0,
            factor: 1.0,
            time,
            seed: 1,
            threads: 1,
        }
    }

    /// Runs the simulation. Equal options lead to equal figures.
    ///
    /// # Errors
    /// [`OutOfRange`] if the configuration is.
    ///
    /// # Panics
    /// If the simulator itself has a bug.
    pub fn run(&self, progress: &mut dyn FnMut(Progress)) -> Result<Figures, OutOfRange> {
        Settings::new(self.config.clone())?;
        let network =
            Network { latency: self.latency.clone(), loss: self.loss, ..Network::default() };
        let mut world = World::new(self.shape.nodes(), self.config.clone(), network, self.seed);
        world.engine.threads = self.threads;
        let mut run = Run {
            load: self,
            world,
            progress,
            pending: HashMap::default(),
            delays: Vec::new(),
            offered: 0,
            refused: 0,
        };
        run.wait("joining");
        let [coordinators, mut aggregators] = self.shape.roles(&self.config.summaries);
        if aggregators.is_empty() {
            aggregators.extend(0..self.shape.nodes().min(self.leaders * self.shape.regions.len()));
        }
        run.world.appoint(&coordinators, &aggregators);
        run.wait("linking");
        Ok(run.measure())
    }
}

struct Run<'a> {
    load: &'a Load,
    world: World,
    progress: &'a mut dyn FnMut(Progress),
    /// By agent, the oldest first.
    pending: HashMap<usize, Vec<Pending>, FixedState>,
    delays: Vec<u64>,
    offered: u64,
    refused: u64,
}

/// What the nodes have counted so far.
struct Totals {
    bytes: u64,
    merged: u64,
    verified: Vec<u64>,
}

const fn scope_of(agent: usize) -> Scope {
    if agent.is_multiple_of(MESH_WRITER_EVERY) { Scope::Mesh } else { Scope::Region }
}

impl Run<'_> {
    fn show(&mut self, stage: &'static str, done: f64) {
        let sim_ms = self.world.now().since(Time::ZERO).as_millis() as u64;
        (self.progress)(Progress {
            stage,
            sim_ms,
            done,
            is_measured_update: false,
            events: self.world.tally().events,
        });
    }

    fn wait(&mut self, stage: &'static str) {
        for step in 1..=100 {
            self.world.run_for(JOIN_TIME / 100);
            self.show(stage, f64::from(step) / 100.0);
        }
    }

    fn totals(&self) -> Totals {
        let hosts = || self.world.engine.hosts().map(|(_, host)| host);
        Totals {
            bytes: self.world.tally().bytes,
            merged: hosts().map(|host| host.node.counters().merged).sum(),
            verified: hosts().map(|host| host.verified.into()).collect(),
        }
    }

    fn measure(mut self) -> Figures {
        self.collect();
        let before = self.totals();
        let peak_signatures_per_s = self.offer();
        let after = self.totals();
        let stopped = self.world.now();
        while !self.pending.is_empty() && self.world.now() < stopped + DRAIN {
            self.world.run_for(STEP);
            self.collect();
            self.show("converging", self.delays.len() as f64 / self.offered as f64);
        }
        let seconds = self.load.time.as_secs_f64();
        let per_second = |count: u64| (count as f64 / seconds).round() as u64;
        let verified = || after.verified.iter().zip(&before.verified).map(|(now, then)| now - then);
        let nodes = || self.world.engine.hosts().map(|(_, host)| &host.node);
        let records = (after.merged - before.merged) as f64 / verified().sum::<u64>().max(1) as f64;
        let converged_ms = self.world.now().since(stopped).as_millis() as u64;
        Figures {
            factor: self.load.factor,
            seconds,
            writes: self.writes(),
            converged_ms: self.pending.is_empty().then_some(converged_ms),
            messages_refused: nodes()
                .map(|it| it.counters().refused_for(Refused::Rate))
                .map(u64::from)
                .sum(),
            bytes_per_s: per_second(after.bytes - before.bytes),
            signatures_per_s: per_second(verified().max().unwrap_or(0)),
            peak_signatures_per_s,
            records_per_signature: (records * 10.0).round() / 10.0,
            links: nodes().map(|node| node.links().len()).max().unwrap_or(0),
        }
    }

    fn writes(&self) -> Writes {
        let done = self.delays.len() as u64;
        let Measure { p50, p99, max } = Measure::of(self.delays.clone());
        let fitting =
            TIMES_MS.iter().find(|(agents, ..)| self.load.shape.agents <= *agents as usize);
        let &(_, loose, strict) = fitting.unwrap_or(&TIMES_MS[TIMES_MS.len() - 1]);
        let [bound_ms, strict_bound_ms] = [loose as u64, strict as u64];
        let percent_within = |bound: u64| {
            let in_time = self.delays.iter().filter(|&&delay| delay <= bound).count() as u64;
            (100_000 * in_time / self.offered.max(1)) as f64 / 1_000.0
        };
        Writes {
            offered: self.offered,
            done,
            lost: self.offered - done,
            refused: self.refused,
            p50_ms: p50,
            p99_ms: p99,
            max_ms: max,
            bound_ms,
            in_time_percent: percent_within(bound_ms),
            strict_bound_ms,
            in_strict_time_percent: percent_within(strict_bound_ms),
        }
    }

    /// Lets the agents write in a random order, each once in a period. Returns the most signed
    /// messages that a node has verified in a second.
    fn offer(&mut self) -> u64 {
        let Load { shape, factor, time, seed, .. } = self.load;
        let mut rng = Rng::new(mix(seed ^ 0x6c6f_6164));
        let of_node = |node| shape.agents_of(node).map(move |agent| (agent, node));
        let mut agents: Vec<(usize, NodeIx)> = (0..shape.nodes()).flat_map(of_node).collect();
        for last in (1..agents.len()).rev() {
            agents.swap(last, rng.below(last as u32 + 1) as usize);
        }
        let per_ms = agents.len() as f64 * factor / WRITE_EVERY.as_millis() as f64;
        let mut turns = agents.iter().cycle();
        let mut last_second = self.totals().verified;
        let mut peak = 0;
        let total_ms = time.as_millis() as u64;
        for ms in 1..=total_ms {
            let due = (per_ms * ms as f64).round() as u64 - self.offered;
            for &(agent, node) in turns.by_ref().take(due as usize) {
                self.write(agent, node);
            }
            self.world.run_for(STEP);
            self.collect();
            self.show("writing", ms as f64 / total_ms as f64);

            if ms.is_multiple_of(1_000) || ms == total_ms {
                let verified = self.totals().verified;
                let grown = verified.iter().zip(&last_second).map(|(now, then)| now - then);
                peak = grown.fold(peak, u64::max);
                last_second = verified;
            }
        }
        peak
    }

    fn write(&mut self, agent: usize, node: NodeIx) {
        let shape = &self.load.shape;
        let Ok(key) = Key::new(format!("load/{agent}")) else {
            unreachable!("a short name is a key")
        };
        self.offered += 1;
        let mut value = self.offered.to_le_bytes().to_vec();
        value.resize(VALUE_BYTES, 0);
        let scope = scope_of(agent);
        let missing = match scope {
            Scope::Mesh => shape.nodes(),
            Scope::Region => {
                (shape.nodes() - node % shape.regions.len()).div_ceil(shape.regions.len())
            }
        };
        let seen = vec![0; shape.nodes().div_ceil(64)];
        let write = Pending { number: self.offered, wrote: self.world.now(), seen, missing };
        self.pending.entry(agent).or_default().push(write);
        self.world.write_in(node, scope, &Op::Set { key, value: value.into(), ttl: None });
    }

    /// Notes what has changed at each node.
    fn collect(&mut self) {
        for node in 0..self.world.len() {
            let outcomes = self.world.take_outcomes(node);
            self.refused += outcomes.iter().filter(|(_, result)| result.is_err()).count() as u64;
            self.world.take_events(node);
            for (_, key) in self.world.take_changes(node) {
                self.see(node, key);
            }
        }
    }

    /// A node that has a write of an agent needs its earlier ones no more.
    fn see(&mut self, node: NodeIx, key: Vec<u8>) {
        let number = key.strip_prefix(b"load/").and_then(|digits| str::from_utf8(digits).ok());
        let Some(agent) = number.and_then(|digits| digits.parse().ok()) else { return };
        let Some(writes) = self.pending.get_mut(&agent) else { return };
        let store = self.world.node(node).store(scope_of(agent));
        let shown = Key::new(key).ok().and_then(|key| store.get(&key, self.world.clock().wall));
        let newest =
            shown.and_then(|it| it.value.first_chunk().copied()).map_or(0, u64::from_le_bytes);
        let bit = 1 << (node % 64);
        for write in writes.iter_mut().filter(|write| write.number <= newest) {
            if write.seen[node / 64] & bit == 0 {
                write.seen[node / 64] |= bit;
                write.missing -= 1;
            }
        }
        let now = self.world.now();
        let done = writes.extract_if(.., |write| write.missing == 0);
        self.delays.extend(done.map(|write| now.since(write.wrote).as_millis() as u64));
        if writes.is_empty() {
            self.pending.remove(&agent);
        }
    }
}
