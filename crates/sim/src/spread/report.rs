//! The report of a run: what the measured update cost, beside its targets.

use knhk_mesh_core::config::Delivery;
use knhk_mesh_core::identity::Scope;

use super::{Course, Run};
use crate::crowd::{Crowd, Part};
use crate::engine::host::NEVER;
use crate::engine::{Ms, Tally};
use crate::report::{
    FaultSpan, Point, RegionCurve, Report, Setup, Target, Verdict, count, shell_word,
};

/// The largest number of points of a curve.
const MAX_POINTS: usize = 200;
/// Sizes of meshes, each with its loosest and its strictest target in milliseconds.
pub(crate) const TIMES_MS: [(u32, f64, f64); 6] = [
    (10, 100.0, 50.0),
    (100, 500.0, 50.0),
    (1_000, 1_000.0, 100.0),
    (10_000, 5_000.0, 300.0),
    (100_000, 10_000.0, 500.0),
    (1_000_000, 30_000.0, 1_000.0),
];

impl Run<'_> {
    /// The report of the measured update, before the nodes are checked.
    pub(super) fn report(&self, crowd: &Crowd, course: &Course) -> Report {
        let spread = self.spread;
        let informed = crowd.engine.hosts().filter(|(_, host)| host.informed != NEVER);
        let mut times: Vec<(Ms, usize)> =
            informed.map(|(i, host)| (host.informed - course.wrote, i)).collect();
        times.sort_unstable();
        let all = times.len() as u64 == self.honest;
        let counted_ms = course.ended - course.wrote;
        let sim_ms = if all { times.last().map_or(0, |(at, _)| *at) } else { counted_ms };
        let per_agent = |of: fn(&Tally) -> u64| {
            (of(&course.after) - of(&course.before)) as f64 / f64::from(spread.agents)
        };
        Report {
            agents: spread.agents,
            rounds: sim_ms.div_ceil(self.interval()) as u32,
            sim_ms,
            round_ms: spread.round_ms(),
            counted_ms,
            informed: times.len() as f64 / self.honest as f64,
            copies_per_agent: per_agent(|tally| tally.copies),
            bytes_per_agent: per_agent(|tally| tally.bytes),
            events: course.after.events,
            events_per_cpu_s: 0.0,
            cpu_s: 0.0,
            rss_bytes: 0,
            trace_hash: String::new(),
            verdict: Verdict::Pass,
            setup: self.setup(),
            targets: Vec::new(),
            broken: Vec::new(),
            curve: curve(times.iter().map(|(at, _)| *at), self.honest),
            per_round: course.rows.clone(),
            regions: self.regions(crowd, &times),
            faults: self.faults(sim_ms),
            aftermath: None,
            notes: self.notes(course),
            further_ms: Vec::new(),
            reproduce: self.command(),
        }
    }

    fn setup(&self) -> Setup {
        let spread = self.spread;
        let share = |part: &Part| (part.kind.to_string(), part.share);
        Setup {
            scenario: "spread".into(),
            seed: spread.seed,
            fanout: spread.fanout as u32,
            interval_ms: self.interval(),
            lanes: lanes(spread.delivery).into(),
            latency: spread.latency.name().into(),
            loss: spread.loss,
            adversaries: self.parts.iter().map(share).collect(),
            warm_up: spread.warm_up(),
            inputs: format!("{:016x}", spread.latency.hash()),
            threads: spread.threads as u32,
            version: env!("CARGO_PKG_VERSION").into(),
        }
    }

    fn regions(&self, crowd: &Crowd, times: &[(Ms, usize)]) -> Vec<RegionCurve> {
        let latency = &self.spread.latency;
        let names = latency.regions().iter().enumerate();
        let one = |(region, name): (usize, &String)| {
            let inside = |i: &usize| latency.region_of(*i) == region;
            let agents = (0..self.plan.nodes).filter(inside).count() as u32;
            let honest = |i: &usize| inside(i) && crowd.engine.host(*i).is_honest();
            let honest = (0..self.plan.nodes).filter(honest).count() as u64;
            let times = times.iter().filter(|(_, i)| inside(i)).map(|(at, _)| *at);
            RegionCurve { name: name.clone(), agents, curve: curve(times, honest) }
        };
        if names.len() > 1 { names.map(one).collect() } else { Vec::new() }
    }

    fn faults(&self, sim_ms: Ms) -> Vec<FaultSpan> {
        let loss = self.spread.loss;
        let always = |what: String| FaultSpan { from_ms: 0.0, until_ms: Some(sim_ms as f64), what };
        let loss = (loss > 0.0).then(|| format!("{} % of messages lost", percent(loss)));
        let adversaries = self.parts.iter().map(|Part { kind, share, nodes }| {
            format!("{} % {kind}: {}", percent(*share), count(u64::from(*nodes), "node"))
        });
        loss.into_iter().chain(adversaries).map(always).collect()
    }

    fn notes(&self, course: &Course) -> Vec<String> {
        let counted = course.ended - course.wrote;
        let after = if course.has_copies {
            "An adversary still sent copies then."
        } else {
            "After that no node received a copy."
        };
        let mut notes = vec![
            format!(
                "Each node dialled {} others of one shared directory, most of them in its own \
                 region. Links did not change during the run.",
                self.plan.links_each()
            ),
            format!("Copies and bytes are counted for {counted} ms after the write. {after}"),
        ];
        if self.spread.round_ms() > self.interval() {
            notes.push(format!(
                "An exchange (digest, request, records) takes {} ms on average, which is longer \
                 than an interval. The bound counts rounds of that length; the same bound in \
                 intervals is a goal.",
                self.spread.round_ms()
            ));
        }
        notes
    }

    fn command(&self) -> String {
        let s = self.spread;
        let mut line = format!("knhk-mesh sim --agents {} --seed {}", s.agents, s.seed);
        line += &format!(" --lanes {} --fanout {}", lanes(s.delivery), s.fanout);
        line += &format!(" --interval-ms {}", self.interval());
        let regions = s.latency.regions().len();
        if regions > 1 {
            line += &format!(" --regions {regions}");
        }
        line += &format!(" --latency {}", shell_word(s.latency.name()));
        if s.leaders > 0 {
            line += &format!(" --leaders {}", s.leaders);
        }
        if s.loss > 0.0 {
            line += &format!(" --loss {}", s.loss);
        }
        if s.updates > 1 {
            line += &format!(" --updates {}", s.updates);
        }
        if s.scope == Scope::Region {
            line += " --scope region";
        }
        for Part { kind, share, .. } in &self.parts {
            line += &format!(" --adversary {kind}={share}");
        }
        line
    }
}

/// The targets beside what was measured.
///
/// The bound on rounds assumes that an exchange ends within its round. If it takes longer than an
/// interval, the bound counts exchanges, and intervals are a goal.
pub(super) fn targets(report: &Report, rounds: u32) -> Vec<Target> {
    let target = |name: &str, unit: &str, bound: f64, measured: f64, required: bool| Target {
        name: name.into(),
        unit: unit.into(),
        bound,
        measured,
        at_least: false,
        required,
        held: measured <= bound,
    };
    let informed = Target {
        at_least: true,
        held: report.informed >= 1.0,
        ..target("honest nodes informed", "share", 1.0, report.informed, true)
    };
    let bound = f64::from(rounds);
    let intervals = f64::from(report.rounds);
    let mut targets = vec![informed];
    if report.round_ms <= report.setup.interval_ms {
        targets.push(target("rounds", "rounds", bound, intervals, true));
    } else {
        let exchanges = report.sim_ms.div_ceil(report.round_ms) as f64;
        let name = format!("rounds of {} ms, an exchange", report.round_ms);
        targets.push(target(&name, "rounds", bound, exchanges, true));
        targets.push(target("rounds, as intervals", "rounds", bound, intervals, false));
    }
    if let Some((_, loose, strict)) = TIMES_MS.iter().find(|(n, ..)| report.agents <= *n) {
        let ms = report.sim_ms as f64;
        targets.push(target("simulated time, loosest bound", "ms", *loose, ms, false));
        targets.push(target("simulated time, strictest bound", "ms", *strict, ms, false));
    }
    if report.setup.adversaries.is_empty() && report.setup.loss == 0.0 {
        let copies = report.copies_per_agent;
        targets.push(target("payload copies a node", "copies", 1.5, copies, false));
    }
    targets
}

/// How long the further updates took, if there were any.
pub(super) fn further_note(report: &Report) -> Option<String> {
    let mut times: Vec<u64> = report.further_ms.iter().flatten().copied().collect();
    times.sort_unstable();
    let slowest = *times.last()?;
    let at = |share: f64| times[((times.len() - 1) as f64 * share).round() as usize];
    Some(format!(
        "{}, one after the other: everywhere after {} ms (median), {} ms (99 %), {slowest} ms \
         (slowest).",
        count(times.len() as u64, "further update"),
        at(0.5),
        at(0.99)
    ))
}

const fn lanes(delivery: Delivery) -> &'static str {
    match delivery {
        Delivery::TreeAndRounds => "all",
        Delivery::RoundsOnly => "repair",
    }
}

fn percent(share: f64) -> f64 {
    (share * 1_000.0).round() / 10.0
}

/// The share of `of` nodes that are informed, over time. `times` must be sorted.
fn curve(times: impl Iterator<Item = Ms>, of: u64) -> Vec<Point> {
    let mut points = Vec::<Point>::new();
    for (i, at) in times.enumerate() {
        let point = Point { ms: at as f64, informed: (i + 1) as f64 / of.max(1) as f64 };
        match points.last_mut() {
            Some(last) if last.ms == point.ms => *last = point,
            _ => points.push(point),
        }
    }
    let every = points.len().div_ceil(MAX_POINTS).max(1);
    let last = points.len().saturating_sub(1);
    let kept = points.into_iter().enumerate().filter(|(i, _)| i % every == 0 || *i == last);
    kept.map(|(_, point)| point).collect()
}
