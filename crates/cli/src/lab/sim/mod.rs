//! `knhk-mesh sim`: runs simulations and prints their reports.
//!
//! ```text
//!   args ─> plan ─> simulator ─> report ─> table or JSON, page, CSV
//!                      └─> progress, if standard error is a terminal
//!   matrix   many runs, compared with their bounds           compare   two reports
//!   drill    one fault with many seeds                       load      agents that write
//! ```

mod args;
mod compare;
mod drill;
mod files;
mod load;
mod matrix;
mod plan;
mod progress;
mod topology;

use std::path::Path;
use std::time::Duration;

use knhk_mesh_sim::report::{self, Report, Target};
use knhk_mesh_sim::scenario;
use knhk_mesh_sim::spread::{self, Spread};

use crate::failure::{Failure, Local, exit};
use crate::flags::Output;
use crate::output::stdout;
use crate::process;
pub(crate) use args::Sim;
use args::{Command, Run};
use files::OutputFile;
use progress::Bar;
use topology::Topology;

/// From this number of nodes on, nearly all memory of the process belongs to the nodes.
const MEMORY_COUNTS_FROM: u32 = 10_000;
/// Memory that a node may use in bytes, so that a million of them fit.
const MEMORY_GOAL: f64 = 8_192.0;

pub(crate) fn run(sim: &Sim, output: Output) -> Result<(), Failure> {
    match &sim.command {
        Some(Command::Compare(args)) => compare::run(args, output),
        Some(Command::Drill(args)) => drill::run(args, output),
        Some(Command::Matrix(args)) => matrix::run(args, output),
        None => match sim.run.load {
            Some(factor) => load::run(&sim.run, factor, output),
            None => one(&sim.run, output),
        },
    }
}

/// Runs one simulation and writes its reports.
fn one(args: &Run, output: Output) -> Result<(), Failure> {
    if args.report.is_some() && args.report == args.csv {
        let message = "--report and --csv name the same file";
        return Err(usage_failure(Local::Unwritable, &message, "choose different files"));
    }
    // A run can take minutes, so files that cannot be written are reported before it.
    let page = args.report.as_deref().map(OutputFile::open).transpose()?;
    let csv = args.csv.as_deref().map(OutputFile::open).transpose()?;
    let report = simulated(args)?;
    if let Some(file) = page {
        file.write(&report::page(&report))?;
    }
    if let Some(file) = csv {
        file.write(&report::csv(&report))?;
    }
    match output {
        Output::Json => stdout::print_line(&json(&report)?)?,
        Output::Text => stdout::print_line(&report::table(&report).trim_end())?,
    }
    report.failure().map_or(Ok(()), |why| {
        let help = format!("repeat the run: {}", report.reproduce);
        Err(Failure::new(Local::Verdict, &why, &help))
    })
}

fn simulated(args: &Run) -> Result<Report, Failure> {
    let before = process::cpu_time();
    let mut bar = Bar::new();
    let mut report = if let Some(path) = &args.scenario {
        let help = "give the path of a scenario file, such as \
                    crates/sim/scenarios/half-forgotten-split.toml";
        let text = files::read(path, help)?;
        let threads = args.threads.into();
        let mut report =
            scenario::run(&text, args.seed, threads, &mut |at| bar.show(at)).map_err(|e| {
                usage_failure(
                    Local::Scenario,
                    &e,
                    "docs/internals/simulation.md describes scenario files",
                )
            })?;
        report.reproduce = scenario::reproduce(&path.to_string_lossy(), report.setup.seed);
        report
    } else {
        let file = Topology::read(args.topology.as_deref())?;
        let spread = plan::spread(args, &file)?;
        let mut report = spread::run_with(&spread, file.config(), &mut |at| bar.show(at))
            .map_err(|e| usage_failure(Local::Simulation, &e, "see `knhk-mesh sim --help`"))?;
        if let Some(path) = &args.topology {
            report.reproduce = with_file(&report.reproduce, args, &spread, path);
        }
        report
    };
    bar.done();
    cost(&mut report, before);
    Ok(report)
}

/// The `command` that repeats a run, for one whose regions and settings came from `file`.
fn with_file(command: &str, args: &Run, spread: &Spread, file: &Path) -> String {
    let mut command = command.to_owned();
    if args.distance.regions.is_none() {
        command = command.replace(&format!(" --regions {}", spread.latency.regions().len()), "");
    }
    if args.distance.latency.is_none() {
        command = command.replace(&format!(" --latency {}", spread.latency.name()), "");
    }
    if args.leaders == Some(0) {
        command.push_str(" --leaders 0");
    }
    format!("{command} -c {}", report::shell_word(&file.to_string_lossy()))
}

/// Adds CPU time and memory, which the simulator does not read.
fn cost(report: &mut Report, before: Option<Duration>) {
    let now = process::cpu_time();
    let spent = now.zip(before).map(|(now, before)| now.saturating_sub(before));
    let memory = process::peak_resident_bytes();
    report.cost(spent.unwrap_or_default(), memory.unwrap_or(0));
    if let Some(bytes) = memory
        && report.agents >= MEMORY_COUNTS_FROM
    {
        let measured = bytes as f64 / f64::from(report.agents);
        report.targets.push(Target {
            name: "memory a node".into(),
            unit: "bytes".into(),
            bound: MEMORY_GOAL,
            measured,
            at_least: false,
            // It depends on the machine, and the verdict must not.
            required: false,
            held: measured <= MEMORY_GOAL,
        });
    }
}

fn json(value: &impl serde::Serialize) -> Result<String, Failure> {
    serde_json::to_string(value)
        .map_err(|e| Failure::new(Local::Json, &e, "this is a bug: please report it"))
}

/// An error before anything ran. The exit code is that of wrong usage.
fn usage_failure(code: Local, message: &dyn std::fmt::Display, help: &str) -> Failure {
    Failure::new(code, message, help).with_exit_code(exit::WRONG_USAGE)
}
