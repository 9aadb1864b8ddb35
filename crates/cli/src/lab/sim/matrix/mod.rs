//! `sim matrix`: runs each size with its own fanout and with 3, with and without faults, and
//! compares the results with the bounds of that size.
//!
//! ```text
//!   bounds (per size) ─> runs, one for each seed ─> Line (the worst of them) ─> table or JSON
//! ```

mod bounds;
mod table;

use std::time::Duration;

use knhk_mesh_sim::adversary::Kind;
use knhk_mesh_sim::latency::Latency;
use knhk_mesh_sim::report::{Report, Verdict};
use knhk_mesh_sim::spread::{self, Spread};
use serde::Serialize;

use super::args::Matrix;
use super::progress::Bar;
use super::{json, plan, usage_failure};
use crate::failure::{Failure, Local};
use crate::flags::Output;
use crate::output::stdout::print_line;
use bounds::{SIZES, Size, min_rounds};

/// A fanout with which each size runs in addition to its own.
const COMMON_FANOUT: usize = 3;
/// The faults: this share of the nodes is silent, and this share of the messages is lost.
const SILENT: f64 = 0.33;
const LOSS: f64 = 0.1;
/// The interval of the rounds in milliseconds.
const INTERVAL_MS: u64 = 100;
/// Meshes of this size and above are hierarchies in practice.
const FLAT_FROM: u32 = 100_000;

/// The worst run of one size and fanout, with or without faults.
#[derive(Clone, PartialEq, Debug, Serialize)]
struct Line {
    #[serde(flatten)]
    size: Size,
    fanout: usize,
    interval_ms: u64,
    /// Whether a third of the nodes is silent and a tenth of the messages is lost.
    faults: bool,
    seeds: u32,
    /// Rounds until the last honest node had the update: whole intervals, or whole exchanges if
    /// those take longer.
    rounds: u32,
    /// The length of such a round in milliseconds.
    round_ms: u64,
    /// The smallest possible number of rounds if all nodes exchange at the same time.
    rounds_least: u32,
    sim_ms: u64,
    /// Megabytes a second that all nodes sent while the update spread.
    megabytes_per_s: f64,
    copies_per_agent: f64,
    /// Updates of all seeds. Each was written when the previous one was everywhere.
    updates: u32,
    /// The number of updates that is needed to check the SLA.
    updates_needed: u32,
    /// The share of the updates that were everywhere within the loosest time, in per cent.
    in_time_percent: f64,
    /// The same within the strict time.
    in_strict_time_percent: f64,
    /// Whether the first share meets the SLA; `None` without an SLA or with too few updates.
    sla_held: Option<bool>,
    /// Whether every run passed within the loosest number of rounds.
    held: bool,
    /// The command that repeats the first run that failed.
    failed: Option<String>,
}

/// What `-o json` prints.
#[derive(Serialize)]
struct Printed<'a> {
    lanes: &'a str,
    latency: &'a str,
    first_seed: u64,
    notes: Vec<String>,
    lines: &'a [Line],
    verdict: Verdict,
}

pub(super) fn run(args: &Matrix, output: Output) -> Result<(), Failure> {
    let latency = args.distance.latency()?.unwrap_or_default();
    let people = output == Output::Text;
    if people {
        print_line(&table::head())?;
    }
    let mut lines: Vec<Line> = Vec::new();
    for size in SIZES.iter().filter(|size| size.agents <= args.max) {
        for fanout in fanouts(size) {
            for faults in [false, true] {
                let line = line(args, &latency, size, fanout, faults)?;
                if people {
                    print_line(&table::row(&line))?;
                }
                lines.push(line);
            }
        }
    }
    let failed = lines.iter().filter(|line| !line.held).count();
    let verdict = if failed == 0 { Verdict::Pass } else { Verdict::Fail };
    let round_ms = lines.iter().map(|line| line.round_ms).max().unwrap_or(0);
    let notes = notes(args, latency.name(), round_ms);
    if people {
        print_line(&table::foot(&notes, &lines))?;
    } else {
        let lanes = lanes(args);
        let first_seed = args.seed;
        let latency = latency.name();
        let all = Printed { lanes, latency, first_seed, notes, lines: &lines, verdict };
        print_line(&json(&all)?)?;
    }
    if failed == 0 {
        return Ok(());
    }
    let message = format!("{failed} of {} lines failed", lines.len());
    let first = lines.iter().find_map(|line| line.failed.clone());
    Err(Failure::new(Local::Verdict, &message, &first.unwrap_or_default()))
}

/// The fanout of the size and the common one.
fn fanouts(size: &Size) -> impl Iterator<Item = usize> {
    let own = size.fanout;
    [own, COMMON_FANOUT]
        .into_iter()
        .enumerate()
        .filter(move |(i, k)| *i == 0 || *k != own)
        .map(|(_, k)| k)
}

fn lanes(args: &Matrix) -> &'static str {
    match args.lanes {
        super::args::LanesArg::All => "all",
        super::args::LanesArg::Repair => "repair",
    }
}

fn notes(args: &Matrix, latency: &str, round_ms: u64) -> Vec<String> {
    let mut notes = vec![format!(
        "Lanes {}, latency {latency}, rounds of 100 ms, first seed {}. Each line shows the worst \
         of its seeds.",
        lanes(args),
        args.seed
    )];
    notes.push(
        "% in time: the share of n updates that were everywhere within the loosest time. ?: n is \
         too small to check the SLA, which takes 1,000 updates for 99.9 %, 200 for 99.5 % and 100 \
         for 99 % (--updates)."
            .into(),
    );
    notes.push(
        "faults: 33 % of the nodes are silent and 10 % of the messages are lost. least: \
         ceil(log_(2k+1) n), the smallest possible number of rounds if all nodes exchange at the \
         same time. Real nodes may need fewer, because they forward within a round."
            .into(),
    );
    if round_ms > INTERVAL_MS {
        notes.push(format!(
            "An exchange (digest, request, records) takes {round_ms} ms on average, which is \
             longer than an interval, so rounds are counted in exchanges."
        ));
    }
    if args.max >= FLAT_FROM {
        notes.push(
            "100,000 and 1,000,000 nodes are one group with random links; see also `sim drill \
             hierarchy`."
                .into(),
        );
    }
    notes
}

/// Runs all seeds of one line.
fn line(
    args: &Matrix,
    latency: &Latency,
    size: &Size,
    fanout: usize,
    faults: bool,
) -> Result<Line, Failure> {
    let seeds = args.seeds.min(size.max_seeds);
    let updates = args.updates.unwrap_or(size.updates()).div_ceil(seeds);
    let mut reports = Vec::new();
    for i in 0..seeds {
        let spread = Spread {
            agents: size.agents,
            delivery: plan::lanes(args.lanes),
            fanout,
            interval: Duration::from_millis(size.interval_ms),
            seed: args.seed.wrapping_add(i.into()),
            threads: args.threads.into(),
            loss: if faults { LOSS } else { 0.0 },
            adversaries: if faults { vec![(Kind::Silent, SILENT)] } else { Vec::new() },
            latency: latency.clone(),
            updates,
            ..Spread::default()
        };
        let with = if faults { " with faults" } else { "" };
        let label = format!("{} k {fanout}{with}, seed {}  ", size.agents, spread.seed);
        let mut bar = Bar::labelled(label);
        let report = spread::run(&spread, &mut |at| bar.show(at));
        bar.done();
        reports.push(
            report.map_err(|e| usage_failure(Local::Simulation, &e, "see `sim matrix --help`"))?,
        );
    }
    Ok(worst(&reports, size, fanout, faults))
}

fn worst(reports: &[Report], size: &Size, fanout: usize, faults: bool) -> Line {
    let most = |of: fn(&Report) -> f64| reports.iter().map(of).fold(0.0, f64::max);
    let mut rounds = 0;
    let mut round_ms = 0;
    let mut sim_ms = 0;
    let mut updates = 0u32;
    let mut in_time = 0u32;
    let mut in_strict_time = 0u32;
    let mut failed = None;
    for report in reports {
        let took = report.sim_ms.div_ceil(report.round_ms) as u32;
        (rounds, sim_ms) = (rounds.max(took), sim_ms.max(report.sim_ms));
        round_ms = report.round_ms;
        let everywhere = report.informed >= 1.0;
        let first = everywhere.then_some(report.sim_ms);
        for took in core::iter::once(first).chain(report.further_ms.iter().copied()) {
            updates += 1;
            in_time += u32::from(took.is_some_and(|ms| ms <= size.ms_loose));
            in_strict_time += u32::from(took.is_some_and(|ms| ms <= size.ms_strict));
        }
        let passed = report.verdict == Verdict::Pass && took <= size.rounds_loose;
        if !passed || !everywhere {
            failed.get_or_insert_with(|| report.reproduce.clone());
        }
    }
    Line {
        size: *size,
        fanout,
        interval_ms: size.interval_ms,
        faults,
        seeds: reports.len() as u32,
        rounds,
        round_ms,
        rounds_least: min_rounds(size.agents, fanout),
        sim_ms,
        megabytes_per_s: most(megabytes_per_s),
        copies_per_agent: most(|report| report.copies_per_agent),
        updates,
        updates_needed: size.updates_needed(),
        in_time_percent: percent(in_time, updates),
        in_strict_time_percent: percent(in_strict_time, updates),
        sla_held: size.sla_percent.and_then(|sla| {
            let needed = size.updates_needed();
            // Too many updates are late: the SLA fails even if all remaining ones are in time.
            let has_failed = percent(needed.saturating_sub(updates - in_time), needed) < sla;
            let is_known = updates >= needed || has_failed;
            is_known.then(|| percent(in_time, updates) >= sla)
        }),
        held: failed.is_none(),
        failed,
    }
}

fn percent(part: u32, of: u32) -> f64 {
    100.0 * f64::from(part) / f64::from(of.max(1))
}

/// Megabytes a second that all nodes sent in the intervals in which the update spread.
fn megabytes_per_s(report: &Report) -> f64 {
    let rows = &report.per_round[..report.per_round.len().min(report.rounds as usize)];
    let bytes: u64 = rows.iter().map(|row| row.bytes).sum();
    let ms = rows.len() as u64 * report.setup.interval_ms;
    bytes as f64 / 1_000.0 / ms.max(1) as f64
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A report of a run of 20 nodes whose further updates took this long.
    fn with(further: Vec<Option<u64>>) -> Report {
        let small = Spread { agents: 20, ..Spread::default() };
        let mut report = spread::run(&small, &mut |_| ()).unwrap();
        report.further_ms = further;
        report
    }

    #[test]
    fn the_sla_is_checked_with_enough_updates() {
        let size = &SIZES[2];
        let line = |further| worst(&[with(further)], size, 3, false);
        let share = |line: &Line| (line.updates, line.in_time_percent, line.sla_held);
        assert_eq!(share(&line(Vec::new())), (1, 100.0, None), "one update proves nothing");
        assert_eq!(share(&line(vec![Some(1_000); 999])), (1_000, 100.0, Some(true)));
        assert_eq!(line(vec![Some(100), Some(101), None]).in_strict_time_percent, 50.0);
        let mut late = vec![Some(5); 999];
        late[7] = Some(1_001);
        assert_eq!(share(&line(late.clone())), (1_000, 99.9, Some(true)));
        late[8] = None;
        assert_eq!(share(&line(late)), (1_000, 99.8, Some(false)));
        // Two late updates of a thousand are too many, so the others need not run.
        let few = line(vec![Some(1_001), None, Some(3)]);
        assert_eq!(share(&few), (4, 50.0, Some(false)));
        assert_eq!(line(vec![None; 9]).sla_held, Some(false));
        assert_eq!(worst(&[with(Vec::new())], &SIZES[0], 3, false).sla_held, None, "no SLA");
    }
}
