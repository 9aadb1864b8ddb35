//! The Byzantine drill makes a share of the nodes adversaries of one kind, or of all kinds, and
//! checks that the guarantees for the honest nodes hold.
//!
//! ```text
//!   nodes join --> writes, crashes with and without disk, forks, suspicions --> agreement
//! ```

mod run;
mod tracking;

use core::fmt;

use knhk_mesh_core::config::{Config, Detect, OutOfRange, Settings};
use serde::Serialize;

use crate::adversary::Kind;
use crate::latency::Latency;
use crate::spread::Spread;
use run::Run;

/// The name of the runs with all kinds of adversaries.
pub const MIXED: &str = "mixed";
/// The writes a second of [`Byzantine::run`].
const USUAL_RATE: u32 = 10;

/// The options of the drill. It runs `runs` times with each kind of adversary alone, and `runs`
/// times with all kinds mixed.
#[derive(Clone, Debug)]
pub struct Byzantine {
    /// How many nodes there are.
    pub agents: u32,
    /// Share of the nodes that are adversaries, 0-1. The guarantees hold up to a third.
    pub share: f64,
    /// The kinds of adversaries.
    pub kinds: Vec<Kind>,
    /// How many runs there are. Each has its own seed.
    pub runs: u32,
    /// The seed of the first run.
    pub seed: u64,
    /// Share of the messages that are lost, 0-1.
    pub loss: f64,
    /// How long messages take.
    pub latency: Latency,
    /// How many runs happen at the same time.
    pub threads: usize,
    /// How many writes there are, one every 100 ms.
    pub writes: u32,
}

impl Default for Byzantine {
    /// One run with each kind: a third of a hundred nodes are adversaries.
    fn default() -> Self {
        Byzantine {
            agents: 100,
            share: 0.33,
            kinds: Kind::ALL.to_vec(),
            runs: 1,
            seed: 1,
            loss: 0.0,
            latency: Latency::default(),
            threads: 1,
            writes: 80,
        }
    }
}

/// Why the drill cannot run with these options.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum ByzantineError {
    /// There is no adversary, or there are fewer than two honest nodes.
    #[error(
        "{share} of {agents} agents are {liars} adversaries; at least one adversary and two honest \
         nodes are needed"
    )]
    Liars {
        /// The share of the adversaries.
        share: String,
        /// How many nodes there are.
        agents: u32,
        /// How many of them are adversaries.
        liars: u32,
    },
    /// There is no kind of adversary.
    #[error("no kind of adversary is given; name at least one")]
    NoKind,
    /// A setting of the nodes is out of range.
    #[error(transparent)]
    Setting(#[from] OutOfRange),
}

/// The results with one kind of adversary, or with all kinds.
#[derive(Clone, PartialEq, Debug, Default, Serialize)]
pub struct KindFigures {
    /// The kind, or [`MIXED`].
    pub kind: String,
    /// How many nodes there were.
    pub agents: u32,
    /// How many of them were adversaries.
    pub liars: u32,
    /// How many runs there were.
    pub runs: u32,
    /// Whether all honest nodes reached one state in time in every run, crashed ones included.
    pub converged: bool,
    /// Whole rounds that the slowest write of all runs took to reach the last honest node.
    pub rounds: u64,
    /// The largest number of rounds with which the drill passes.
    pub bound: u64,
    /// Honest nodes that another one convicted, in all runs.
    pub honest_convicted: u64,
    /// Honest nodes that ran at the end, but that another one did not list.
    pub honest_evicted: u64,
    /// Forks that reached honest nodes, but that one of them had not convicted two rounds after the
    /// bound.
    pub equivocators_unconvicted: u64,
    /// Records and headers at honest nodes that their authors did not sign.
    pub forged_accepted: u64,
    /// Acknowledged writes of honest nodes that another one lacked at the end.
    pub lost_writes: u64,
    /// Whole rounds that the slowest conviction took, if there was a fork.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub conviction_rounds: Option<u64>,
}

/// The results of a drill. Counts are those of all kinds together.
#[derive(Clone, PartialEq, Debug, Default, Serialize)]
pub struct Figures {
    /// Share of the nodes that were adversaries.
    pub share: f64,
    /// See [`KindFigures::converged`].
    pub converged: bool,
    /// See [`KindFigures::rounds`].
    pub rounds: u64,
    /// See [`KindFigures::honest_convicted`].
    pub honest_convicted: u64,
    /// See [`KindFigures::honest_evicted`].
    pub honest_evicted: u64,
    /// See [`KindFigures::equivocators_unconvicted`].
    pub equivocators_unconvicted: u64,
    /// See [`KindFigures::forged_accepted`].
    pub forged_accepted: u64,
    /// The results with each kind, and with all kinds.
    pub kinds: Vec<KindFigures>,
}

impl KindFigures {
    /// Which guarantees did not hold.
    #[must_use]
    pub(crate) fn broken(&self) -> Vec<String> {
        let counts = [
            (self.honest_convicted, "honest nodes convicted"),
            (self.honest_evicted, "honest nodes evicted"),
            (self.equivocators_unconvicted, "equivocators not convicted"),
            (self.forged_accepted, "forged records accepted"),
            (self.lost_writes, "acknowledged writes lost"),
        ];
        let mut broken = Vec::new();
        if !self.converged {
            broken.push("no convergence".into());
        }
        if self.rounds > self.bound {
            broken.push(format!("{} rounds, the bound is {}", self.rounds, self.bound));
        }
        let counted = counts.into_iter().filter(|(count, _)| *count > 0);
        broken.extend(counted.map(|(count, what)| format!("{count} {what}")));
        broken
    }

    /// Adds the results of a run.
    fn add(&mut self, run: &KindFigures) {
        self.converged &= run.converged;
        self.rounds = self.rounds.max(run.rounds);
        self.honest_convicted += run.honest_convicted;
        self.honest_evicted += run.honest_evicted;
        self.equivocators_unconvicted += run.equivocators_unconvicted;
        self.forged_accepted += run.forged_accepted;
        self.lost_writes += run.lost_writes;
        self.conviction_rounds = self.conviction_rounds.max(run.conviction_rounds);
    }
}

impl Figures {
    /// Which guarantees did not hold with which kinds of adversaries, if any.
    #[must_use]
    pub fn broken(&self) -> Option<String> {
        let of = |kind: &KindFigures| {
            let broken = kind.broken();
            (!broken.is_empty()).then(|| format!("{}: {}", kind.kind, broken.join(", ")))
        };
        let all: Vec<String> = self.kinds.iter().filter_map(of).collect();
        (!all.is_empty()).then(|| all.join("; "))
    }
}

/// The adversaries of a run.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Adversaries<'a> {
    One(Kind),
    Mixed(&'a [Kind]),
}

impl Adversaries<'_> {
    fn kinds(&self) -> &[Kind] {
        match self {
            Adversaries::One(kind) => core::slice::from_ref(kind),
            Adversaries::Mixed(kinds) => kinds,
        }
    }
}

impl fmt::Display for Adversaries<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Adversaries::One(kind) => kind.fmt(f),
            Adversaries::Mixed(_) => f.write_str(MIXED),
        }
    }
}

impl Byzantine {
    /// Runs the drill. `done` receives the number of completed runs and of all runs. Equal options
    /// lead to equal results, whatever the number of threads.
    ///
    /// # Errors
    /// [`ByzantineError`] if the options are out of range. Nothing has run then.
    ///
    /// # Panics
    /// If the simulator itself has a bug.
    pub fn run(&self, done: &(dyn Fn(u64, u64) + Sync)) -> Result<Figures, ByzantineError> {
        self.run_at_rate(USUAL_RATE, done)
    }

    /// Like [`Byzantine::run`], with further writes that bring their rate to `writes_per_s`.
    ///
    /// # Errors
    /// [`ByzantineError`] if the options are out of range. Nothing has run then.
    ///
    /// # Panics
    /// If the simulator itself has a bug.
    pub fn run_at_rate(
        &self,
        writes_per_s: u32,
        done: &(dyn Fn(u64, u64) + Sync),
    ) -> Result<Figures, ByzantineError> {
        Settings::new(self.config())?;
        let liars = self.liars();
        if !(1..self.agents.saturating_sub(1)).contains(&liars) {
            let share = self.share.to_string();
            return Err(ByzantineError::Liars { share, agents: self.agents, liars });
        }
        let groups = self.groups();
        if groups.is_empty() {
            return Err(ByzantineError::NoKind);
        }
        let runs = u64::from(self.runs);
        let total = groups.len() as u64 * u64::from(self.runs);
        let run = |n: u64| {
            let further_per_s = writes_per_s.saturating_sub(USUAL_RATE);
            Run::new(self, groups[(n / runs) as usize], self.seed + n % runs).play(further_per_s)
        };
        let outcomes = super::run_all(total, self.threads, &run, &|count| done(count, total));
        let each = groups.iter().zip(outcomes.chunks(runs.max(1) as usize));
        let kinds = each.map(|(group, runs)| self.sum(group, runs)).collect();
        Ok(self.together(kinds))
    }

    fn groups(&self) -> Vec<Adversaries<'_>> {
        let alone = self.kinds.iter().map(|&kind| Adversaries::One(kind));
        let mixed = (self.kinds.len() > 1).then_some(Adversaries::Mixed(&self.kinds));
        alone.chain(mixed).collect()
    }

    /// How many nodes are adversaries, rounded down.
    fn liars(&self) -> u32 {
        (f64::from(self.agents) * self.share + 1e-9).floor() as u32
    }

    fn config(&self) -> Config {
        Config { detect: Detect::Auto, ..Config::default() }
    }

    /// A [`Spread`] with these options, from which the drill takes the bound on rounds and the
    /// length of a round.
    fn spread(&self) -> Spread {
        Spread { agents: self.agents, latency: self.latency.clone(), ..Spread::default() }
    }

    fn sum(&self, adversaries: &Adversaries<'_>, runs: &[KindFigures]) -> KindFigures {
        let mut sum = KindFigures {
            kind: adversaries.to_string(),
            agents: self.agents,
            liars: self.liars(),
            runs: self.runs,
            converged: true,
            bound: self.spread().bound().into(),
            ..KindFigures::default()
        };
        runs.iter().for_each(|run| sum.add(run));
        sum
    }

    fn together(&self, kinds: Vec<KindFigures>) -> Figures {
        let mut all = KindFigures { converged: true, ..KindFigures::default() };
        kinds.iter().for_each(|kind| all.add(kind));
        Figures {
            share: self.share,
            converged: all.converged,
            rounds: all.rounds,
            honest_convicted: all.honest_convicted,
            honest_evicted: all.honest_evicted,
            equivocators_unconvicted: all.equivocators_unconvicted,
            forged_accepted: all.forged_accepted,
            kinds,
        }
    }
}
