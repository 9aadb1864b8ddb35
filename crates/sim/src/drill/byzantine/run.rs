//! One run of the drill.
//!
//! ```text
//!   join     every node dials three seeds, until all honest nodes know each other
//!   load     writes, forks and suspicions; nodes crash, and every second one loses its disk;
//!            adversaries surround the nodes that crash
//!   settle   the crashed nodes recover, and all honest nodes reach one state
//! ```

use core::time::Duration;

use knhk_mesh_core::crdt::{Key, Op};
use knhk_mesh_core::node::Phase;
use knhk_mesh_core::rng::{Rng, mix};
use knhk_mesh_core::time::Time;

use super::tracking::{Forks, Writes};
use super::{Adversaries, Byzantine, KindFigures};
use crate::adversary::Kind;
use crate::checkers;
use crate::network::Network;
use crate::world::{NodeIx, World};

/// Time between two writes.
const TICK: Duration = Duration::from_millis(100);
/// Ticks between two actions of adversaries, and between two redials by nodes without a link.
const ACTION_TICKS: u32 = 10;
/// Time for the honest nodes to get to know each other.
const JOIN_TIMEOUT: Duration = Duration::from_secs(60);
/// The earliest start of the load. Nodes answer no recovery requests in their first 5 s.
const LOAD_FROM: Duration = Duration::from_secs(6);
/// How long suspicions go on. Members are removed after 10 s.
const SUSPICION_PERIOD: Duration = Duration::from_secs(15);
/// Time for crashed nodes to recover.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(30);
/// Time for the honest nodes to agree after that.
const AGREEMENT_TIMEOUT: Duration = Duration::from_secs(5);
/// Ticks for which a crashed node stays down.
const DOWN_TICKS: u32 = 6;
/// Ticks between two crashes.
const CRASH_GAP_TICKS: u32 = 4;
/// How many nodes are suspected in runs with an even seed. In the others all nodes are.
const FEW_SUSPECTED: usize = 8;
/// The largest number of members that one suspicion can name.
const MAX_SUSPECTED: usize = 255;

/// A crash that is planned or has happened.
struct Crash {
    node: NodeIx,
    with_disk: bool,
    /// The first tick in which the node may crash, or the tick in which it starts again.
    due: u32,
    down: bool,
}

pub(super) struct Run<'a> {
    drill: &'a Byzantine,
    seed: u64,
    world: World,
    rng: Rng,
    honest: Vec<NodeIx>,
    /// The seeds of each node.
    seeds: Vec<Vec<NodeIx>>,
    /// The seeds that each node has not reached since its start.
    unreached: Vec<Vec<NodeIx>>,
    writers: Vec<NodeIx>,
    crashes: Vec<Crash>,
    /// Honest nodes that crash, and that adversaries surround.
    victims: Vec<NodeIx>,
    /// Honest nodes that started again and do not have all records yet.
    recovering: Vec<NodeIx>,
    equivocators: Vec<NodeIx>,
    writes: Writes,
    forks: Forks,
    tick: u32,
    forged: u64,
}

impl<'a> Run<'a> {
    pub(super) fn new(drill: &'a Byzantine, adversaries: Adversaries<'_>, seed: u64) -> Self {
        let network =
            Network { latency: drill.latency.clone(), loss: drill.loss, ..Network::default() };
        let n = drill.agents as usize;
        let mut world = World::new(0, drill.config(), network, seed);
        for _ in 0..n {
            world.add_alone();
        }
        let mut rng = Rng::new(mix(seed ^ 0x6279_7a61));
        let seeds = n.min(5.max(n / 10));
        let liars = draw_adversaries(n, seeds, drill.liars() as usize, &mut rng);
        let honest: Vec<NodeIx> = (0..n).filter(|i| liars.binary_search(i).is_err()).collect();
        // Seeds do not crash.
        let mut victims = Vec::new();
        let inner: Vec<NodeIx> = honest.iter().copied().filter(|&i| i >= seeds).collect();
        rng.sample(&inner, (honest.len() / 8).clamp(2, 8), &mut victims);
        let mut writers = victims.clone();
        rng.sample(&honest, (honest.len() / 4).clamp(2, 16), &mut writers);
        corrupt(&mut world, adversaries, &liars, &victims, &writers, seed, &mut rng);
        let honest_seeds: Vec<NodeIx> = honest.iter().copied().filter(|&i| i < seeds).collect();
        let seeds: Vec<Vec<NodeIx>> =
            (0..n).map(|i| seeds_of(i, seeds, &honest_seeds, &mut rng)).collect();
        let equivocators = world.adversaries(Kind::Equivocate);
        let crash = |(at, &node): (usize, &NodeIx)| {
            let due = drill.writes / 4 + at as u32 * CRASH_GAP_TICKS;
            Crash { node, with_disk: at % 2 == 1, due, down: false }
        };
        let crashes = victims.iter().enumerate().map(crash).collect();
        let unreached = seeds.clone();
        Run {
            drill,
            seed,
            world,
            rng,
            honest,
            seeds,
            unreached,
            writers,
            crashes,
            victims,
            recovering: Vec::new(),
            equivocators,
            writes: Writes::default(),
            forks: Forks::default(),
            tick: 0,
            forged: 0,
        }
    }

    pub(super) fn play(mut self, further_per_s: u32) -> KindFigures {
        let joined = self.join();
        self.load(further_per_s);
        let recovered = self.run_until(RECOVERY_TIMEOUT, |run| {
            run.crash();
            run.recovering.is_empty() && run.writes.is_empty() && run.crashes.is_empty()
        });
        let agreed = self.run_until(AGREEMENT_TIMEOUT, |run| run.world.agrees());
        self.figures(joined && recovered && agreed)
    }

    /// Lets every node dial its seeds. Returns whether the honest nodes got to know each other.
    fn join(&mut self) -> bool {
        self.keep_linked();
        let joined = self.run_until(JOIN_TIMEOUT, |run| {
            let lists = |at: NodeIx, other: NodeIx| checkers::lists(&run.world, at, other);
            run.honest.iter().all(|&at| run.honest.iter().all(|&other| lists(at, other)))
        });
        let rest = (Time::ZERO + LOAD_FROM).since(self.world.now());
        self.run_until(rest, |_| false);
        joined
    }

    /// Runs for `span`, or until `done` returns true. Returns whether `done` did.
    fn run_until(&mut self, span: Duration, done: impl Fn(&mut Self) -> bool) -> bool {
        let end = self.world.now() + span;
        while self.world.now() < end {
            if done(self) {
                return true;
            }
            self.pass_tick(0);
        }
        done(self)
    }

    /// Spreads so many `further_writes` over the tick.
    fn pass_tick(&mut self, further_writes: u32) {
        self.tick += 1;
        let began = self.world.now();
        if further_writes > 0 {
            // A node crashes only while it has no open write.
            let ready = self.ready();
            let mut writers = ready.clone();
            writers.retain(|i| !self.victims.contains(i));
            for number in 0..further_writes {
                self.world.run_until(began + TICK * number / further_writes, |_| false);
                let writer = writers[self.rng.below(writers.len() as u32) as usize];
                self.writes.set_new(&mut self.world, writer, &ready);
            }
        }

        self.world.run_until(began + TICK, |_| false);
        self.writes.update(&self.world);
        self.forks.update(&mut self.world, &self.honest);
        let world = &mut self.world;
        let writes = &self.writes;
        self.recovering.retain(|&i| {
            let now = world.clock_of(i);
            let ready = world.node_mut(i).status(now).phase == Phase::Ready;
            !ready || !writes.are_shown(world, i)
        });
        if self.tick.is_multiple_of(ACTION_TICKS) {
            self.keep_linked();
        }
        if self.tick.is_multiple_of(ACTION_TICKS / 2) {
            self.world.surround(Kind::Eclipse, &self.victims);
            self.world.surround(Kind::ColdBoot, &self.recovering);
        }
    }

    /// The honest nodes that run and have all records. Measured writes have to reach them.
    fn ready(&self) -> Vec<NodeIx> {
        let counts = |i: &NodeIx| self.world.is_up(*i) && !self.recovering.contains(i);
        self.honest.iter().copied().filter(counts).collect()
    }

    fn load(&mut self, further_per_s: u32) {
        let first = self.tick;
        let began = self.world.now();
        self.crashes.iter_mut().for_each(|crash| crash.due += first);
        while self.tick - first < self.drill.writes || self.is_suspecting(began) {
            let passed = self.tick - first;
            if passed < self.drill.writes {
                self.write();
                self.fork(passed);
            }
            self.crash();
            if self.tick.is_multiple_of(ACTION_TICKS) {
                self.suspect_and_write();
            }

            let ticks_per_s = (1_000 / TICK.as_millis()) as u32;
            let due_until = |tick: u32| tick.min(self.drill.writes) * further_per_s / ticks_per_s;
            self.pass_tick(due_until(passed + 1) - due_until(passed));
        }
        self.forged += self.forged_now();
    }

    fn is_suspecting(&self, began: Time) -> bool {
        let suspects = !self.world.adversaries(Kind::Suspect).is_empty();
        suspects && self.world.now().since(began) < SUSPICION_PERIOD
    }

    fn write(&mut self) {
        let ready = self.ready();
        let able: Vec<NodeIx> =
            self.writers.iter().copied().filter(|i| ready.contains(i)).collect();
        if !able.is_empty() {
            let i = able[self.rng.below(able.len() as u32) as usize];
            self.writes.write(&mut self.world, i, Some(&ready), &mut self.rng);
        }
    }

    /// Makes some equivocators fork, so that all have done so after half of the writes.
    fn fork(&mut self, passed: u32) {
        let half = (self.drill.writes / 2).max(1) as usize;
        let each = self.equivocators.len().div_ceil(half);
        let first = (passed as usize * each).min(self.equivocators.len());
        let end = (first + each).min(self.equivocators.len());
        let ready = self.ready();
        let lossy = self.drill.loss > 0.0;
        for at in first..end {
            let i = self.equivocators[at];
            self.forks.fork(&mut self.world, i, &ready, lossy);
        }
    }

    /// Kills nodes when their crashes are due and their writes are everywhere, and starts them
    /// again later.
    fn crash(&mut self) {
        let mut crashes = core::mem::take(&mut self.crashes);
        crashes.retain_mut(|crash| {
            let i = crash.node;
            if self.tick < crash.due || !(crash.down || self.writes.is_done(i)) {
                return true;
            }
            if crash.down {
                self.start_again(i, crash.with_disk);
                return false;
            }
            (crash.down, crash.due) = (true, self.tick + DOWN_TICKS);
            self.world.kill(i);
            self.writes.stopped(i);
            self.forks.stopped(i);
            true
        });
        self.crashes = crashes;
    }

    fn start_again(&mut self, i: NodeIx, with_disk: bool) {
        self.unreached[i].clone_from(&self.seeds[i]);
        self.recovering.push(i);
        let seeds = self.seeds[i].clone();
        // Adversaries reach the node before its seeds do.
        self.world.restart(i, with_disk, &[]);
        self.world.surround(Kind::ColdBoot, &[i]);
        self.world.surround(Kind::Eclipse, &[i]);
        seeds.iter().for_each(|&seed| self.world.dial(i, seed));
        self.world.dial_known(i);
        // An application writes at once, not only after the recovery.
        self.writes.write(&mut self.world, i, None, &mut self.rng);
        self.writes.count(&mut self.world, i);
    }

    /// Lets adversaries suspect honest nodes, and write with clocks that are ahead.
    fn suspect_and_write(&mut self) {
        if self.seed.is_multiple_of(2) || self.world.len() > MAX_SUSPECTED {
            let few: Vec<NodeIx> = self.honest.iter().copied().rev().take(FEW_SUSPECTED).collect();
            let up: Vec<NodeIx> = few.into_iter().filter(|&i| self.world.is_up(i)).collect();
            self.world.suspect_together(&up);
        } else {
            self.world.suspect_all();
        }
        let ahead = self.world.adversaries(Kind::TimeShift);
        if !ahead.is_empty() {
            let i = ahead[self.rng.below(ahead.len() as u32) as usize];
            if let Ok(key) = Key::try_from("ahead") {
                self.world.write(i, &Op::Set { key, value: "of time".into(), ttl: None });
            }
        }
    }

    /// Lets nodes dial the seeds that they have not reached, and all seeds and known members if
    /// they have no link.
    fn keep_linked(&mut self) {
        let linked: std::collections::BTreeSet<(NodeIx, NodeIx)> = self.world.links().collect();
        for i in 0..self.world.len() {
            if !self.world.is_up(i) {
                continue;
            }
            if self.world.node(i).linked().next().is_none() {
                self.unreached[i].clone_from(&self.seeds[i]);
                self.world.dial_known(i);
            }
            self.unreached[i].retain(|&seed| !linked.contains(&(i.min(seed), i.max(seed))));
            let open = self.unreached[i].clone();
            open.into_iter().for_each(|seed| self.world.dial(i, seed));
        }
    }

    fn forged_now(&self) -> u64 {
        let forged = |&i: &NodeIx| checkers::forged(&self.world.engine, self.world.node(i));
        self.honest.iter().map(forged).sum()
    }

    fn figures(&self, converged: bool) -> KindFigures {
        let spread = self.drill.spread();
        let round_ms = spread.round_ms();
        let bound = u64::from(spread.bound());
        let world = &self.world;
        let unlisted =
            |&&other: &&NodeIx| self.honest.iter().any(|&at| !checkers::lists(world, at, other));
        let max_ms = (bound + 2) * round_ms;
        KindFigures {
            converged,
            rounds: self.writes.slowest_ms.div_ceil(round_ms),
            honest_convicted: self.forks.honest_convicted(world),
            honest_evicted: self.honest.iter().filter(unlisted).count() as u64,
            equivocators_unconvicted: self.forks.unconvicted(world, &self.honest, max_ms),
            forged_accepted: self.forged + self.forged_now(),
            lost_writes: self.writes.lost(world, &self.honest),
            conviction_rounds: self.forks.slowest_ms().map(|ms| ms.div_ceil(round_ms)),
            ..KindFigures::default()
        }
    }
}

/// Draws `count` adversaries among `n` nodes, some of them seeds, but never the first two nodes.
fn draw_adversaries(n: usize, seeds: usize, count: usize, rng: &mut Rng) -> Vec<NodeIx> {
    let hostile_seeds = (2..seeds).step_by(3).take(count.div_ceil(2));
    let mut liars: Vec<NodeIx> = hostile_seeds.collect();
    let left = count - liars.len();
    let others: Vec<NodeIx> = (2..n).filter(|i| !liars.contains(i)).collect();
    let inner: Vec<NodeIx> = others.iter().copied().filter(|&i| i >= seeds).collect();
    let from = if inner.len() > left + 2 { inner } else { others };
    let mut drawn = Vec::new();
    rng.sample(&from, left, &mut drawn);
    liars.extend(drawn);
    liars.sort_unstable();
    liars
}

/// Makes the nodes in `liars` adversaries. In a mix the first one is silent, and the other kinds
/// follow in turn.
fn corrupt(
    world: &mut World,
    adversaries: Adversaries<'_>,
    liars: &[NodeIx],
    victims: &[NodeIx],
    writers: &[NodeIx],
    seed: u64,
    rng: &mut Rng,
) {
    let mut kinds = adversaries.kinds().to_vec();
    let turn = seed as usize % kinds.len();
    kinds.rotate_left(turn);
    kinds.sort_by_key(|kind| *kind != Kind::Silent);
    let mut order = Vec::new();
    rng.sample(liars, liars.len(), &mut order);
    for (&i, &kind) in order.iter().zip(kinds.iter().cycle()) {
        let targets = if kind == Kind::Censor { writers } else { victims };
        world.corrupt_against(i, kind, if kind.has_targets() { targets } else { &[] });
    }
}

/// Up to three seeds of node `i`, one of them honest. Honest seeds form a ring, in which each one
/// knows the one before it.
fn seeds_of(i: NodeIx, seeds: usize, honest: &[NodeIx], rng: &mut Rng) -> Vec<NodeIx> {
    let at = honest.iter().position(|&seed| seed == i);
    let first = match at {
        Some(at) => honest[(at + honest.len() - 1) % honest.len()],
        None => honest[rng.below(honest.len() as u32) as usize],
    };
    let mut out = vec![first];
    while out.len() < seeds.min(3) {
        let other = rng.below(seeds as u32) as NodeIx;
        if !out.contains(&other) {
            out.push(other);
        }
    }
    out.retain(|&seed| seed != i);
    out
}
