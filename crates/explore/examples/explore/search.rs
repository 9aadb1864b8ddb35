//! Runs seeds on all cores, each in a process of its own, or replays one.

use std::collections::BTreeMap;
use std::io::{self, IsTerminal, Write, stderr, stdout};
use std::num::{NonZeroU64, NonZeroUsize};
use std::os::unix::process::CommandExt;
use std::process::Command;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::mpsc;
use std::time::{Duration, Instant, UNIX_EPOCH};

use clap::Parser;
use knhk_mesh_explore::plan::Focus;
use knhk_mesh_explore::report::{Failure, Report};
use knhk_mesh_explore::run::random_run;
use knhk_mesh_explore::simulation::{run_here, run_process};
use parking_lot::Mutex;
use serde::Serialize;
use tokio::signal::unix::{SignalKind, signal};

/// A search of so many seeds fails if it has never reached one of the rare paths.
const SEEDS_FOR_COVERAGE: usize = 200;
/// How often the progress is printed if that goes to a file.
const PROGRESS_EVERY: Duration = Duration::from_secs(30);
/// The variable that turns a fault on, in the program that `make explore-planted` builds.
const PLANTED: &str = "PLANTED";

static IS_INTERRUPTED: AtomicBool = AtomicBool::new(false);
/// No further result is wanted, so the seeds that still run are ended.
static HAS_ENDED: AtomicBool = AtomicBool::new(false);

/// Searches for faults of knhk-mesh. In `make explore`, each option is a variable, such as SEED=7.
#[derive(Parser)]
#[command(name = "explore")]
struct Options {
    /// Replays this seed, and prints its timeline
    #[arg(long, conflicts_with_all = ["minutes", "seeds", "from", "focus"])]
    seed: Option<u64>,
    /// Starts new seeds for so long [default: 5, or no limit with --seeds]
    #[arg(long, value_parser = minutes)]
    minutes: Option<Duration>,
    /// Runs so many seeds
    #[arg(long)]
    seeds: Option<NonZeroU64>,
    /// The first seed [default: the time in milliseconds, so that all are new]
    #[arg(long)]
    from: Option<u64>,
    /// Skips the seeds with other kinds of plans
    #[arg(long)]
    focus: Option<Focus>,
    /// Stops after so many failures
    #[arg(long)]
    failures: Option<NonZeroUsize>,
    /// How many seeds run at a time [default: the number of cores]
    #[arg(long)]
    jobs: Option<NonZeroUsize>,
    /// With json, it prints the hash and the counts of each seed
    #[arg(short, long, value_parser = ["text", "json"], default_value = "text")]
    output: String,
    /// Looks at no more than so many seeds, including those that --focus skips
    #[arg(long, hide = true, default_value_t = u64::MAX)]
    among: u64,
    /// Runs the seed in this process, on that core
    #[arg(long, hide = true)]
    on_core: Option<usize>,
}

fn minutes(text: &str) -> Result<Duration, &'static str> {
    match text.parse().map(|minutes: f64| Duration::try_from_secs_f64(60.0 * minutes)) {
        Ok(Ok(time)) if !time.is_zero() => Ok(time),
        _ => Err("give a number above 0"),
    }
}

/// Returns whether all has passed.
pub(crate) fn main() -> io::Result<bool> {
    let options = Options::parse();
    if let (Some(seed), Some(core)) = (options.seed, options.on_core) {
        knhk_mesh_machine::pin_to_core(core);
        run_here(seed, random_run);
    }
    check_planted()?;
    catch_signals()?;
    match options.seed {
        Some(seed) => replay(&options, seed),
        None => search(&options),
    }
}

/// A misspelt fault would stay off, and its seed would pass.
fn check_planted() -> io::Result<()> {
    let Ok(name) = std::env::var(PLANTED) else { return Ok(()) };
    let faults = include_str!("../../planted/faults.txt");
    if faults.lines().any(|line| line.starts_with(&format!("fault {name} "))) {
        return Ok(());
    }
    Err(io::Error::other(format!("crates/explore/planted/faults.txt has no fault {name:?}")))
}

/// After Ctrl-C, the running seeds are ended, their folders removed, and the others summed up.
fn catch_signals() -> io::Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_io().build()?;
    for kind in [SignalKind::interrupt(), SignalKind::terminate()] {
        let mut signals = runtime.block_on(async { signal(kind) })?;
        runtime.spawn(async move {
            signals.recv().await;
            IS_INTERRUPTED.store(true, Relaxed);
        });
    }
    std::thread::spawn(move || runtime.block_on(std::future::pending::<()>()));
    Ok(())
}

fn run_seed(
    seed: u64,
    core: usize,
    mut on_line: impl FnMut(&str) -> io::Result<()>,
) -> io::Result<Report> {
    // This path stays the same program if a build replaces its file during the search.
    let mut command = Command::new("/proc/self/exe");
    command.arg0("explore").process_group(0);
    command.args([format!("--seed={seed}"), format!("--on-core={core}")]);

    run_process(&mut command, |line| {
        if IS_INTERRUPTED.load(Relaxed) || HAS_ENDED.load(Relaxed) {
            return Err(io::ErrorKind::Interrupted.into());
        }
        on_line(line)
    })
}

fn describe(seed: u64, Failure { rule, promise, detail }: &Failure) -> String {
    // A replay with the build of the search compiles nothing.
    let is_optimised = std::env::var("EXPLORE_PROFILE").is_ok_and(|name| name == "explore");
    let profile = if is_optimised { " PROFILE=explore" } else { "" };
    let replay = match (std::env::var(PLANTED), std::env::current_exe()) {
        (Ok(fault), Ok(program)) => {
            format!("{PLANTED}={fault} {} --seed {seed}", program.display())
        }
        _ => format!("make explore SEED={seed}{profile}"),
    };
    format!("seed {seed} breaks {rule}: {detail}\n  rule:   {promise}\n  replay: {replay}")
}

fn replay(options: &Options, seed: u64) -> io::Result<bool> {
    let is_json = options.output == "json";
    let mut timeline = Vec::new();
    let report = run_seed(seed, seed as usize, |line| {
        timeline.push(line.to_owned());
        if is_json { Ok(()) } else { writeln!(stdout(), "{line}") }
    })?;

    let Report { hash, virtual_seconds, failure, .. } = &report;
    let end = match failure {
        _ if is_json => {
            serde_json::json!({ "seed": seed, "report": report, "timeline": timeline }).to_string()
        }
        Some(failure) => describe(seed, failure),
        None => format!("seed {seed} passes after {virtual_seconds} virtual seconds, hash {hash}"),
    };
    writeln!(stdout(), "{end}")?;
    Ok(failure.is_none())
}

#[derive(Default, Serialize)]
struct Summary {
    seeds: BTreeMap<u64, Report>,
    failed: Vec<u64>,
    counts: BTreeMap<String, u64>,
    /// The rare paths that a search of this length should have reached.
    unreached: Vec<String>,
    real_seconds: f64,
}

impl Summary {
    fn add(&mut self, seed: u64, report: Report) {
        for (name, count) in &report.counts {
            *self.counts.entry(name.clone()).or_default() += count;
        }
        if report.failure.is_some() {
            self.failed.push(seed);
        }
        self.seeds.insert(seed, report);
    }

    fn progress(&self) -> String {
        let failed = self.failed.len();
        let passed = self.seeds.len() - failed;
        let seconds = self.real_seconds;
        let rate = 3_600.0 * self.seeds.len() as f64 / seconds.max(1.0);
        format!(
            "explore: {passed} passed, {failed} failed in {seconds:.0} s ({rate:.0} seeds an hour)"
        )
    }

    fn print(&self) -> io::Result<()> {
        for (name, count) in &self.counts {
            writeln!(stdout(), "{count:10} {name}")?;
        }

        let mut by_rule: BTreeMap<&str, Vec<u64>> = BTreeMap::new();
        for (seed, report) in &self.seeds {
            if let Some(failure) = &report.failure {
                by_rule.entry(&failure.rule).or_default().push(*seed);
            }
        }
        for (rule, seeds) in by_rule {
            writeln!(stdout(), "{:10} FAILED {rule}, first in seed {}", seeds.len(), seeds[0])?;
        }

        for name in &self.unreached {
            writeln!(stdout(), "FAILED: there were no {name}, so the search has missed that code")?;
        }
        if let Some(last) = self.seeds.keys().next_back() {
            writeln!(stdout(), "the highest seed was {last}")?;
        }
        writeln!(stdout(), "{}", self.progress())
    }
}

fn search(options: &Options) -> io::Result<bool> {
    let began = Instant::now();
    let first = options.from.unwrap_or(UNIX_EPOCH.elapsed().unwrap_or_default().as_millis() as u64);
    let count = options.seeds.map_or(u64::MAX, NonZeroU64::get);
    let default_time =
        if options.seeds.is_some() { Duration::MAX } else { Duration::from_secs(300) };
    let time = options.minutes.unwrap_or(default_time);
    let jobs = options.jobs.map_or_else(std::thread::available_parallelism, Ok)?;
    eprintln!("explore: seeds from {first}, {jobs} at a time");

    let seeds = (0..options.among).map(|index| first.wrapping_add(index));
    let wanted = seeds.filter(|seed| options.focus.is_none_or(|focus| focus.includes(*seed)));
    let seeds = &Mutex::new(wanted.take(count as usize));
    let (sender, results) = mpsc::sync_channel(0);
    let summary = std::thread::scope(|scope| {
        for core in 0..jobs.get() {
            let sender = sender.clone();
            scope.spawn(move || {
                while began.elapsed() < time {
                    let Some(seed) = seeds.lock().next() else { return };
                    if sender.send((seed, run_seed(seed, core, |_| Ok(())))).is_err() {
                        return;
                    }
                }
            });
        }
        drop(sender);
        collect(options, results)
    })?;

    if options.output == "json" {
        writeln!(stdout(), "{}", serde_json::to_string(&summary)?)?;
    } else {
        summary.print()?;
    }
    if IS_INTERRUPTED.load(Relaxed) {
        return Err(io::ErrorKind::Interrupted.into());
    }
    Ok(summary.failed.is_empty() && summary.unreached.is_empty())
}

/// Shows the progress and each failure. The search ends when this drops `results`.
fn collect(
    options: &Options,
    results: mpsc::Receiver<(u64, io::Result<Report>)>,
) -> io::Result<Summary> {
    let began = Instant::now();
    let mut shown = began;
    let clear_line = if stderr().is_terminal() { "\r\x1b[K" } else { "" };
    let mut summary = Summary::default();

    for (seed, report) in results {
        if IS_INTERRUPTED.load(Relaxed) {
            break;
        }
        let report = report?;
        eprint!("{clear_line}");
        if let Some(failure) = &report.failure
            && options.output == "text"
        {
            writeln!(stdout(), "{}", describe(seed, failure))?;
        }
        summary.add(seed, report);
        summary.real_seconds = began.elapsed().as_secs_f64();
        if options.failures.is_some_and(|limit| summary.failed.len() >= limit.get()) {
            HAS_ENDED.store(true, Relaxed);
            break;
        }

        if stderr().is_terminal() {
            eprint!("{}", summary.progress());
        } else if shown.elapsed() >= PROGRESS_EVERY {
            shown = Instant::now();
            eprintln!("{}", summary.progress());
        }
    }
    eprint!("{clear_line}");
    // The time of an interrupted seed counts too.
    summary.real_seconds = began.elapsed().as_secs_f64();

    if summary.seeds.len() >= SEEDS_FOR_COVERAGE && options.focus.is_none() {
        let unreached = summary.counts.iter().filter(|(_, count)| **count == 0);
        summary.unreached = unreached.map(|(name, _)| name.clone()).collect();
    }
    Ok(summary)
}
