//! The partition drill cuts some nodes off and measures how fast they detect it, and how fast all
//! nodes recover afterwards. The slowest node of a run counts.
//!
//! ```text
//!   mesh --8 s--> cut ---------------------------------> heal --> one root, all nodes healthy
//!                  |-- detection_ms --> minority refuses   |-- recovery_ms --> lost_writes
//! ```

use core::time::Duration;
use std::collections::BTreeMap;

use knhk_mesh_core::config::{Config, Detect, Mode, OutOfRange, Settings};
use knhk_mesh_core::crdt::{Key, Op};
use knhk_mesh_core::error::WriteError;
use knhk_mesh_core::identity::Scope;
use knhk_mesh_core::messages::sink::WriteId;
use knhk_mesh_core::partition::PartitionStatus;
use knhk_mesh_core::rng::{Rng, mix};
use knhk_mesh_core::telemetry::Event;
use knhk_mesh_core::time::Time;
use serde::Serialize;

use super::availability::{Availability, Recorder};
use crate::adversary::Kind;
use crate::latency::Latency;
use crate::network::Network;
use crate::world::{NodeIx, World};

/// Time for the nodes to link. They wait until the directory has not grown for 5 s.
const WARM_UP: Duration = Duration::from_secs(8);
/// Time between two writes of each side.
const WRITE_EVERY: Duration = Duration::from_millis(100);
/// How many writes each side makes at most before and during the cut.
const MAX_WRITES: usize = 100;
/// Time between two checks whether the nodes agree.
const CHECK_EVERY: Duration = Duration::from_millis(10);
/// Time for the nodes to recover.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a run continues after the recovery, to find false alarms.
const AFTER: Duration = Duration::from_secs(1);

/// In a [`Deployment`]: the time between two nodes that join, and from the last one until the cut.
const JOIN_EVERY: Duration = Duration::from_millis(20);
const SETTLE: Duration = Duration::from_secs(10);
/// In a [`Deployment`], only one in so many writes of each side changes a value.
const CHANGE_EVERY: usize = 10;

/// Nodes that join one after the other, instead of knowing each other from the start.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Deployment {
    /// Their settings. The drill sets the mode, and how partitions are detected.
    pub(crate) config: Config,
    /// How many nodes of each region lead it.
    pub leaders: usize,
    /// Which nodes are cut off.
    pub side: Side,
}

/// Which nodes are cut off.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum Side {
    /// Those that joined first.
    Oldest,
    /// Those that joined last.
    Newest,
    /// Random ones.
    Random,
}

impl Deployment {
    /// Nodes with these settings, of which the oldest are cut off.
    #[must_use]
    pub const fn new(config: Config) -> Self {
        Deployment { config, leaders: 0, side: Side::Oldest }
    }
}

/// The options of the drill.
#[derive(Clone, Debug)]
pub struct Partition {
    /// How many nodes there are.
    pub agents: u32,
    /// How many of them are cut off. With 0, only false alarms are counted.
    pub minority: u32,
    /// How many runs there are. Each has its own seed.
    pub runs: u32,
    /// The seed of the first run.
    pub seed: u64,
    /// Share of the messages that are lost, 0-1.
    pub loss: f64,
    /// Share of the nodes that receive messages and never send one, 0-1.
    pub silent: f64,
    /// How long the cut lasts.
    pub split: Duration,
    /// How nodes detect partitions.
    pub detect: Detect,
    /// What a node in a minority may do.
    pub mode: Mode,
    /// How long messages take.
    pub latency: Latency,
    /// How many runs happen at the same time.
    pub threads: usize,
}

impl Default for Partition {
    /// One run, in which three of ten nodes are cut off for 5 s.
    fn default() -> Self {
        Partition {
            agents: 10,
            minority: 3,
            runs: 1,
            seed: 1,
            loss: 0.0,
            silent: 0.0,
            split: Duration::from_secs(5),
            detect: Detect::Fast,
            mode: Mode::ReadOnly,
            latency: Latency::default(),
            threads: 1,
        }
    }
}

/// The distribution of a time over all runs, in milliseconds.
#[derive(Clone, Copy, PartialEq, Debug, Default, Serialize)]
pub struct Measure {
    /// The median.
    pub p50: u64,
    /// The 99th percentile.
    pub p99: u64,
    /// The maximum.
    pub max: u64,
}

impl Measure {
    pub(crate) fn of(mut all: Vec<u64>) -> Self {
        all.sort_unstable();
        let at = |share: f64| {
            let rank = (share * all.len() as f64).ceil() as usize;
            all.get(rank.saturating_sub(1)).copied().unwrap_or(0)
        };
        Measure { p50: at(0.5), p99: at(0.99), max: at(1.0) }
    }
}

/// The results of a drill. Counts are sums over all runs.
#[derive(Clone, PartialEq, Debug, Default, Serialize)]
pub struct Figures {
    /// How many nodes there were.
    pub agents: u32,
    /// How many of them were cut off.
    pub minority: u32,
    /// How many runs there were.
    pub runs: u32,
    /// From the cut until every honest node of the minority reports a partition.
    pub detection_ms: Measure,
    /// From the end of the cut until all honest nodes have one root and are healthy.
    pub recovery_ms: Measure,
    /// From the end of the cut until all honest nodes have one root.
    pub agreement_ms: Measure,
    /// How often honest nodes reported a partition although they were not cut off.
    pub false_alarms: u64,
    /// Seconds in which honest nodes were not cut off.
    pub node_seconds: f64,
    /// Acknowledged writes that an honest node lacked at the end.
    pub lost_writes: u64,
    /// Acknowledged writes.
    pub acknowledged_writes: u64,
    /// Writes that a partitioned, read-only node accepted.
    pub writes_not_refused: u64,
    /// Writes of the majority that were refused.
    pub majority_writes_refused: u64,
    /// Runs in which a node of the minority did not detect the partition before the cut ended.
    pub undetected: u64,
    /// Runs in which the nodes had not recovered a minute after the cut.
    pub unrecovered: u64,
}

/// The results of one run.
#[derive(Default)]
struct Outcome {
    detection_ms: Option<u64>,
    agreement_ms: Option<u64>,
    recovery_ms: Option<u64>,
    figures: Figures,
    availability: Option<Recorder>,
}

impl Partition {
    /// Runs the drill. `done` receives the number of completed runs. Equal options lead to equal
    /// results, whatever the number of threads.
    ///
    /// # Errors
    /// [`OutOfRange`] if there are too many or fewer than two nodes, or all nodes are cut off.
    ///
    /// # Panics
    /// If the simulator itself has a bug.
    pub fn run(&self, done: &(dyn Fn(u64) + Sync)) -> Result<Figures, OutOfRange> {
        Ok(self.sum(&self.outcomes(None, done)?))
    }

    /// Runs the drill on `deployment`, and also measures what the cut means for writers.
    ///
    /// # Errors
    /// Like [`Partition::run`].
    ///
    /// # Panics
    /// If the simulator itself has a bug.
    pub fn run_on(
        &self,
        deployment: &Deployment,
        done: &(dyn Fn(u64) + Sync),
    ) -> Result<(Figures, Availability), OutOfRange> {
        let outcomes = self.outcomes(Some(deployment), done)?;
        let recorded: Vec<_> =
            outcomes.iter().filter_map(|run| run.availability.as_ref()).collect();
        Ok((self.sum(&outcomes), Availability::of(&recorded)))
    }

    fn outcomes(
        &self,
        deployment: Option<&Deployment>,
        done: &(dyn Fn(u64) + Sync),
    ) -> Result<Vec<Outcome>, OutOfRange> {
        Settings::new(self.config(deployment))?;
        let fits = self.agents >= 2 && self.minority < self.agents;
        if !fits {
            let key = "minority";
            let allowed = "less than agents, which are 2 at least";
            return Err(OutOfRange { key, value: self.minority.to_string(), allowed });
        }
        let run = |n: u64| Run::new(self, deployment, self.seed + n).play();
        Ok(super::run_all(self.runs.into(), self.threads, &run, done))
    }

    fn config(&self, deployment: Option<&Deployment>) -> Config {
        let config = deployment.map(|it| it.config.clone()).unwrap_or_default();
        Config { detect: self.detect, mode: self.mode, ..config }
    }

    fn world(&self, deployment: Option<&Deployment>, seed: u64) -> World {
        let network =
            Network { latency: self.latency.clone(), loss: self.loss, ..Network::default() };
        let nodes = self.agents as usize;
        let config = self.config(deployment);
        let Some(deployment) = deployment else {
            return World::standing(nodes, config, network, seed);
        };
        let mut world = World::new(1, config, network, seed);
        while world.len() < nodes {
            world.run_for(JOIN_EVERY);
            world.add();
        }
        let leaders = deployment.leaders * self.latency.regions().len();
        if leaders > 0 {
            world.appoint(&[], &Vec::from_iter(0..leaders.min(nodes)));
        }
        if self.silent > 0.0 {
            // A node that falls silent before it has joined would make the mesh smaller.
            let has_joined = |world: &mut World| {
                let knows_all = |i| world.node(i).registry().members() == nodes;
                (0..nodes).all(knows_all)
            };
            world.run_until(world.now() + 6 * SETTLE, has_joined);
            world.run_for(SETTLE);
        }
        world
    }

    fn sum(&self, outcomes: &[Outcome]) -> Figures {
        let mut sum = Figures {
            agents: self.agents,
            minority: self.minority,
            runs: self.runs,
            ..Figures::default()
        };
        let measure =
            |of: fn(&Outcome) -> Option<u64>| Measure::of(outcomes.iter().filter_map(of).collect());
        sum.detection_ms = measure(|run| run.detection_ms);
        sum.agreement_ms = measure(|run| run.agreement_ms);
        sum.recovery_ms = measure(|run| run.recovery_ms);
        for run in outcomes {
            sum.false_alarms += run.figures.false_alarms;
            sum.node_seconds += run.figures.node_seconds;
            sum.lost_writes += run.figures.lost_writes;
            sum.acknowledged_writes += run.figures.acknowledged_writes;
            sum.writes_not_refused += run.figures.writes_not_refused;
            sum.majority_writes_refused += run.figures.majority_writes_refused;
            let cut = self.minority > 0;
            sum.undetected += u64::from(cut && run.detection_ms.is_none());
            sum.unrecovered += u64::from(cut && run.recovery_ms.is_none());
        }
        sum
    }
}

struct Run<'a> {
    drill: &'a Partition,
    world: World,
    rng: Rng,
    /// All nodes that are cut off.
    side: Vec<NodeIx>,
    /// When that happens, apart from a random delay.
    cut_at: Time,
    /// Honest nodes that are cut off.
    minority: Vec<NodeIx>,
    /// Honest nodes that are not cut off.
    majority: Vec<NodeIx>,
    /// Writes without a result.
    open: BTreeMap<WriteId, Key>,
    /// How often each side has had its turn to write.
    begun: usize,
    /// Keys of acknowledged writes.
    kept: Vec<Key>,
    next_write: Time,
    outcome: Outcome,
}

impl<'a> Run<'a> {
    fn new(drill: &'a Partition, deployment: Option<&Deployment>, seed: u64) -> Self {
        let n = drill.agents as usize;
        let mut world = drill.world(deployment, seed);
        let mut rng = Rng::new(mix(seed ^ 0x0064_7269_6c6c));
        let all: Vec<NodeIx> = (0..n).collect();
        let mut silent = Vec::new();
        rng.sample(&all, (n as f64 * drill.silent).round() as usize, &mut silent);
        silent.iter().for_each(|&i| world.corrupt(i, Kind::Silent));
        let count = drill.minority as usize;
        let mut side = Vec::new();
        match deployment.map_or(Side::Oldest, |it| it.side) {
            Side::Oldest => side.extend(&all[..count]),
            Side::Newest => side.extend(&all[n - count..]),
            Side::Random => rng.sample(&all, count, &mut side),
        }
        let honest = all.into_iter().filter(|i| !silent.contains(i));
        let (minority, majority): (Vec<_>, Vec<_>) = honest.partition(|i| side.contains(i));
        let availability = deployment.map(|_| Recorder::new(&minority, &majority));
        let start = world.now();
        Run {
            drill,
            world,
            rng,
            side,
            cut_at: start + if deployment.is_some() { SETTLE } else { WARM_UP },
            minority,
            majority,
            open: BTreeMap::new(),
            begun: 0,
            kept: Vec::new(),
            next_write: if deployment.is_some() { start } else { start + WARM_UP / 2 },
            outcome: Outcome { availability, ..Outcome::default() },
        }
    }

    fn play(mut self) -> Outcome {
        // The cut happens at a random time between two heartbeats.
        let phase = Duration::from_millis(self.rng.below(500).into());
        self.run_until(self.cut_at + phase, |_, _| false);
        self.outcome.availability.iter_mut().for_each(|it| it.begin_cut(&self.world));
        if self.drill.minority == 0 {
            self.run_until(self.world.now() + self.drill.split, |_, _| false);
            self.outcome.availability.iter_mut().for_each(|it| it.end_cut(&self.world));
            self.outcome.figures.false_alarms = self.alarms(&self.majority);
            self.outcome.figures.node_seconds = self.node_seconds(&self.majority, Time::ZERO);
            return self.outcome;
        }
        let before = self.alarms(&self.minority);
        let cut_at = self.world.now();
        self.outcome.figures.node_seconds = self.node_seconds(&self.minority, Time::ZERO);
        self.world.cut_off(&self.side);
        let healed_at = cut_at + self.drill.split;
        let detected = self.run_until(healed_at, |world, minority| {
            minority.iter().all(|&i| is_partitioned(world, i))
        });
        self.outcome.detection_ms = detected.then(|| ms_since(&self.world, cut_at));
        self.write_at_minority();
        self.run_until(healed_at, |_, _| false);
        let during = self.alarms(&self.minority);
        self.outcome.availability.iter_mut().for_each(|it| it.end_cut(&self.world));
        self.world.cut_off(&[]);
        self.recover(healed_at);
        let end = self.world.now() + AFTER;
        self.world.run_until(end, |_| false);
        let after = self.alarms(&self.minority) - during;
        self.outcome.figures.false_alarms = before + after + self.alarms(&self.majority);
        self.outcome.figures.node_seconds += self.node_seconds(&self.majority, Time::ZERO)
            + self.node_seconds(&self.minority, healed_at);
        self.count_lost();
        self.outcome
    }

    /// Runs until `until`, or until `done` returns true for the minority, while both sides write.
    /// Returns whether `done` did.
    fn run_until(&mut self, until: Time, done: impl Fn(&World, &[NodeIx]) -> bool) -> bool {
        while self.world.now() < until {
            let stop = self.next_write.max(self.world.now()).min(until);
            let minority = &self.minority;
            if self.world.run_until(stop, |world| done(world, minority)) {
                return true;
            }
            if self.world.now() >= self.next_write {
                self.next_write = self.world.now() + WRITE_EVERY;
                self.collect();
                self.write_on_both_sides();
            }
        }
        false
    }

    fn write_on_both_sides(&mut self) {
        self.begun += 1;
        let changes = match &mut self.outcome.availability {
            Some(recorder) => {
                recorder.write(&mut self.world);
                self.collect();
                self.begun.is_multiple_of(CHANGE_EVERY)
            }
            None => self.begun <= MAX_WRITES,
        };
        if changes {
            let sides = [self.majority.clone(), self.minority.clone()];
            sides.iter().for_each(|side| self.write(side));
        }
    }

    fn write(&mut self, side: &[NodeIx]) {
        if side.is_empty() {
            return;
        }
        let i = side[self.rng.below(side.len() as u32) as usize];
        self.write_at(i);
    }

    fn write_at(&mut self, i: NodeIx) -> WriteId {
        let name = format!("w{}-{}", self.kept.len() + self.open.len(), self.rng.next_u64());
        let key = Key::try_from(name.as_bytes());
        assert!(key.is_ok(), "a short name is a key");
        let Ok(key) = key else { unreachable!() };
        let op = Op::Set { key: key.clone(), value: name.into_bytes().into(), ttl: None };
        let id = self.world.write(i, &op);
        self.open.insert(id, key);
        id
    }

    /// Takes the results of the open writes.
    fn collect(&mut self) {
        let Outcome { figures, availability, .. } = &mut self.outcome;
        for i in 0..self.world.len() {
            for (id, result) in self.world.take_outcomes(i) {
                if let Some(recorder) = availability {
                    recorder.on_outcome(i, id, result.is_ok(), self.world.now());
                }
                let Some(key) = self.open.remove(&id) else { continue };
                if result.is_ok() {
                    self.kept.push(key);
                    figures.acknowledged_writes += 1;
                } else if !self.side.contains(&i) {
                    figures.majority_writes_refused += 1;
                }
            }
        }
    }

    /// Writes at every node of the minority that has detected the partition. Read-only nodes have
    /// to refuse it.
    fn write_at_minority(&mut self) {
        for i in self.minority.clone() {
            if !is_partitioned(&self.world, i) || self.drill.mode != Mode::ReadOnly {
                continue;
            }
            let id = self.write_at(i);
            let refused =
                matches!(self.world.outcome(i, id), Some(Err(WriteError::Partitioned { .. })));
            self.outcome.figures.writes_not_refused += u64::from(!refused);
        }
        self.collect();
    }

    fn recover(&mut self, healed_at: Time) {
        while self.world.now() < healed_at + RECOVERY_TIMEOUT {
            self.world.run_until(self.world.now() + CHECK_EVERY, |_| false);
            let passed = ms_since(&self.world, healed_at);
            let healthy = |&i: &NodeIx| status(&self.world, i) == PartitionStatus::Healthy;
            let is_healthy = self.minority.iter().chain(&self.majority).all(healthy);
            if let Some(recorder) = &mut self.outcome.availability {
                // A relapse starts the measurement again.
                recorder.healthy_ms = is_healthy.then(|| recorder.healthy_ms.unwrap_or(passed));
            }
            if !self.world.agrees() {
                continue;
            }
            self.outcome.agreement_ms.get_or_insert(passed);
            if is_healthy {
                self.outcome.recovery_ms = Some(passed);
                return;
            }
        }
    }

    fn count_lost(&mut self) {
        self.collect();
        let wall = self.world.clock().wall;
        let lacks = |key: &&Key| {
            let mut honest = self.minority.iter().chain(&self.majority);
            honest.any(|&i| self.world.node(i).store(Scope::Mesh).get(key, wall).is_none())
        };
        self.outcome.figures.lost_writes = self.kept.iter().filter(lacks).count() as u64;
    }

    /// How often these nodes reported a partition.
    fn alarms(&self, nodes: &[NodeIx]) -> u64 {
        let is_alarm = |event: &&Event| matches!(event, Event::Partitioned { .. });
        let of = |&i: &NodeIx| self.world.events(i).iter().filter(is_alarm).count() as u64;
        nodes.iter().map(of).sum()
    }

    fn node_seconds(&self, nodes: &[NodeIx], since: Time) -> f64 {
        nodes.len() as f64 * self.world.now().since(since).as_secs_f64()
    }
}

fn status(world: &World, i: NodeIx) -> PartitionStatus {
    world.node(i).partition()
}

fn is_partitioned(world: &World, i: NodeIx) -> bool {
    matches!(status(world, i), PartitionStatus::Partitioned { .. })
}

fn ms_since(world: &World, since: Time) -> u64 {
    world.now().since(since).as_millis() as u64
}
