//! Runs a hierarchy through one fault a minute. In each minute the numbers of all agents change, a
//! message is published, and the totals are checked during the fault and after it. Elections are
//! not simulated, so leaders that fail are not replaced.

use core::time::Duration;
use std::collections::BTreeSet;

use bytes::Bytes;
use knhk_mesh_core::config::Config;
use knhk_mesh_core::crdt::Key;
use knhk_mesh_core::identity::Scope;
use knhk_mesh_core::summary::{Aggregate, Summary};
use knhk_mesh_core::topics::Delivery;
use serde::Serialize;

use crate::adversary::Kind;
use crate::latency::Latency;
use crate::network::{Cut, Group};
use crate::shape::Shape;
use crate::{Network, NodeIx, World};

const KEY: &str = "tasks";
/// How long a fault lasts, and the pause after it.
const HALF_MINUTE: Duration = Duration::from_secs(30);
const CHECK_EVERY: Duration = Duration::from_millis(250);
const MAX_AGE: Duration = Duration::from_secs(5);
/// The time in which the totals have to be right after a change.
const BOUND_MS: u64 = 10_000;

/// What goes wrong in a minute.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Fault {
    /// The last region is cut off.
    RegionLost,
    /// A minority of the aggregators of each region reports doubled numbers.
    LyingAggregators,
    /// A minority of the coordinators and of the aggregators of each region is killed.
    LeadersKilled,
    /// One in eleven edge nodes is killed.
    EdgesKilled,
    /// One message in 20 is lost. Unlike QUIC, the simulator does not retransmit, so nodes briefly
    /// drop out of the totals. Only the first time at which the totals are exact counts.
    Loss,
}

const FAULTS: [Fault; 5] = [
    Fault::RegionLost,
    Fault::LyingAggregators,
    Fault::LeadersKilled,
    Fault::EdgesKilled,
    Fault::Loss,
];

/// The results of one minute. A time is absent if it exceeded 30 s.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
pub struct Minute {
    /// The fault.
    pub fault: Fault,
    /// The number of agents that the fault has left running and connected.
    pub agents: usize,
    /// The time until a message had reached their nodes.
    pub message_ms: Option<u64>,
    /// The time after which the coordinators showed the exact sum and coverage of those agents, at
    /// most 5 s old.
    pub exact_ms: Option<u64>,
    /// The same time for all agents, measured from the end of the fault.
    pub healed_ms: Option<u64>,
}

impl Minute {
    /// Whether each of the times is at most 10 s.
    #[must_use]
    pub fn held(&self) -> bool {
        let times = [self.message_ms, self.exact_ms, self.healed_ms];
        times.iter().all(|ms| ms.is_some_and(|ms| ms <= BOUND_MS))
    }
}

/// A running hierarchy.
pub struct Hierarchy {
    world: World,
    shape: Shape,
    coordinators: Vec<NodeIx>,
    aggregators: Vec<NodeIx>,
    minute: usize,
}

impl Hierarchy {
    /// Forms the mesh. `latency` applies between the regions.
    ///
    /// # Panics
    /// If the configuration is out of range.
    #[must_use]
    pub fn new(shape: Shape, config: Config, latency: &Latency, seed: u64) -> Self {
        let [coordinators, aggregators] = shape.roles(&config.summaries);
        let network =
            Network { latency: latency.in_named_regions(&shape.regions), ..Network::default() };
        let world = World::new(shape.nodes(), config, network, seed);
        let mut drill = Hierarchy { world, shape, coordinators, aggregators, minute: 0 };
        drill.report();
        drill.world.run_for(HALF_MINUTE);
        drill
    }

    /// Runs the next minute.
    pub fn minute(&mut self) -> Minute {
        let fault = FAULTS[self.minute % FAULTS.len()];
        self.minute += 1;
        let lost = self.begin(fault);
        let left: Vec<_> = (0..self.shape.nodes()).filter(|i| !lost.contains(i)).collect();
        let [message_ms, exact_ms] = self.observe(&left);
        self.world.network().cuts.clear();
        self.world.network().loss = 0.0;
        for i in 0..self.shape.nodes() {
            self.world.engine.host_mut(i).conduct = None;
            if !self.world.is_up(i) {
                self.world.restart(i, true, &[]);
                self.world.dial_known(i);
            }
        }
        let [_, healed_ms] = self.observe(&(0..self.shape.nodes()).collect::<Vec<_>>());
        let agents = left.iter().map(|&i| self.shape.agents_of(i).len()).sum();
        Minute { fault, agents, message_ms, exact_ms, healed_ms }
    }

    /// Starts a fault, and returns the nodes that are lost.
    fn begin(&mut self, fault: Fault) -> Vec<NodeIx> {
        let Hierarchy { world, shape, coordinators, aggregators, .. } = self;
        let regions = shape.regions.len();
        let minority = &aggregators[..(aggregators.len() / regions - 1) / 2 * regions];
        let mut killed = Vec::new();
        match fault {
            Fault::RegionLost if regions == 1 => {}
            Fault::RegionLost => {
                let last = Group::Region(regions - 1);
                for other in (0..regions - 1).map(Group::Region) {
                    world
                        .network()
                        .cuts
                        .extend([Cut { from: last, to: other }, Cut { from: other, to: last }]);
                }
                return (regions - 1..shape.nodes()).step_by(regions).collect();
            }
            Fault::LyingAggregators => {
                minority.iter().for_each(|&i| world.corrupt(i, Kind::Double));
            }
            Fault::LeadersKilled => {
                killed = [minority, &coordinators[..(coordinators.len() - 1) / 2]].concat();
            }
            Fault::EdgesKilled => killed.extend((shape.leaders()..shape.nodes()).step_by(11)),
            Fault::Loss => world.network().loss = 0.05,
        }
        killed.iter().for_each(|&i| world.kill(i));
        killed
    }

    fn numbers_of(&self, i: NodeIx) -> impl Iterator<Item = f64> {
        self.shape.agents_of(i).map(|agent| (agent % 7 + self.minute) as f64)
    }

    /// Tells each running node who the leaders are, and gives it the numbers of its agents.
    fn report(&mut self) {
        self.world.appoint(&self.coordinators, &self.aggregators);
        for i in 0..self.shape.nodes() {
            if self.world.is_up(i) {
                let summary = Summary::of(self.numbers_of(i).map(|value| (KEY, value, 1.0)));
                self.world.report(i, summary);
            }
        }
    }

    /// Runs for half a minute. Returns when a message had reached all of `nodes`, and when their
    /// totals were right.
    fn observe(&mut self, nodes: &[NodeIx]) -> [Option<u64>; 2] {
        self.report();
        let start = self.world.now();
        let sum: f64 = nodes.iter().flat_map(|&i| self.numbers_of(i)).sum();
        let edges = nodes.iter().filter(|&&i| i >= self.shape.leaders()).count();
        let coverage = edges as f64 / self.shape.edges as f64;
        let world = &mut self.world;
        let mut waiting: BTreeSet<_> = nodes.iter().copied().collect();
        nodes.iter().for_each(|&i| drop(world.take_deliveries(i)));
        if let (Some(&author), Ok(topic)) = (nodes.last(), Key::try_from("all")) {
            world.publish(author, Scope::Mesh, &topic, &Bytes::new());
        }
        let mut times = [None; 2];
        while world.now() < start + HALF_MINUTE {
            world.run_for(CHECK_EVERY);
            let is_frame =
                |(_, delivery): &(Scope, Delivery)| matches!(delivery, Delivery::Frame(_));
            waiting.retain(|&i| !world.take_deliveries(i).iter().any(is_frame));
            let now = world.clock();
            let reached = self.coordinators.iter().filter(|i| nodes.contains(i));
            let all: Vec<_> = reached.filter_map(|&i| world.node_mut(i).totals(now)).collect();
            let all = Aggregate::median(&all, self.coordinators.len()).unwrap_or_default().mesh;
            let shown = all.keys.get(KEY).map_or(0.0, |stats| stats.sum);
            let is_right = shown == sum && all.coverage() == coverage && all.age <= MAX_AGE;
            let ms = world.now().since(start).as_millis() as u64;
            times[0] = times[0].or(waiting.is_empty().then_some(ms));
            let stands = is_right || world.network().loss > 0.0;
            if !stands {
                times[1] = None;
            } else if is_right && times[1].is_none() {
                times[1] = Some(ms);
            }
        }
        times
    }
}
