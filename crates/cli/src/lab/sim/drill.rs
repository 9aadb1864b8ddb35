//! `sim drill`: repeats a fault with many seeds, and prints the figures.

use std::fmt::Write as _;
use std::time::Duration;

use knhk_mesh::config::{Config, Detect, Mode};
use knhk_mesh::config_file::Topology;
use knhk_mesh_sim::drill::hierarchy::{Hierarchy, Minute};
use knhk_mesh_sim::drill::{
    Availability, Byzantine, Deployment, Figures, Measure, Partition, Side, byzantine,
};
use serde::Serialize;

use super::args::{ByzantineDrill, Drill, HierarchyDrill, ModeArg, PartitionDrill, SideArg};
use super::progress::Count;
use super::{json, topology, usage_failure};
use crate::failure::{Failure, Local};
use crate::flags::Output;
use crate::lab::latency;
use crate::node::config::{self, NodeFlags};
use crate::output::stdout::print_line;
use crate::output::table::{Column, in_columns};

pub(super) fn run(drill: &Drill, output: Output) -> Result<(), Failure> {
    match drill {
        Drill::Partition(args) => run_partition(args, output),
        Drill::Byzantine(args) => run_byzantine(args, output),
        Drill::Hierarchy(args) => run_hierarchy(args, output),
    }
}

fn run_hierarchy(args: &HierarchyDrill, output: Output) -> Result<(), Failure> {
    let file = config::load(Some(&args.config), &NodeFlags::default())?;
    if file.topology != Topology::Hierarchical {
        return Err(usage_failure(
            Local::Drill,
            &"the file has no hierarchy",
            "try deploy/hierarchical.yaml",
        ));
    }
    let shape = config::hierarchy(&file).scaled(args.agents.map(|agents| agents as usize), None);
    let mut config = Config { region: shape.region(0).into(), ..file.core_config() };

    if config.detect == Detect::Auto {
        config.detect = Detect::Thrifty;
    }
    let say = |line: &str| if output == Output::Text { print_line(&line) } else { Ok(()) };
    say(&format!("{} agents on {} nodes", shape.agents, shape.nodes()))?;
    say("fault               agents  message_ms  exact_ms  healed_ms")?;
    let latency = latency::named(latency::BETWEEN_REGIONS)?;
    let mut drill = Hierarchy::new(shape, config, &latency, args.seed);
    let mut minutes = Vec::new();
    for minute in (0..args.minutes).map(|_| drill.minute()) {
        let fault = json(&minute.fault)?.replace('"', "");
        let times = [minute.message_ms, minute.exact_ms, minute.healed_ms];
        let [message, exact, healed] = times.map(|ms| ms.map_or("-".into(), |ms| ms.to_string()));
        say(&format!("{fault:<17} {:>8} {message:>11} {exact:>9} {healed:>10}", minute.agents))?;
        minutes.push(minute);
    }
    if output == Output::Json {
        print_line(&json(&minutes)?)?;
    }
    let late = || Failure::new(Local::Verdict, &"a time exceeds 10 s", "the same seed repeats it");
    if minutes.iter().all(Minute::held) { Ok(()) } else { Err(late()) }
}

fn run_partition(args: &PartitionDrill, output: Output) -> Result<(), Failure> {
    let file = topology::Topology::read(args.config.as_deref())?;
    let drill = partition(args, &file)?;
    let bar = Count::new();
    let done = |over| bar.show(over, args.runs.into());
    let results = match &file.0 {
        None => drill.run(&done).map(|figures| Results { figures, availability: None }),
        Some(_) => (drill.run_on(&deployment(args, &file), &done))
            .map(|(figures, availability)| Results { figures, availability: Some(availability) }),
    };
    bar.done();
    let results = results.map_err(|e| {
        usage_failure(Local::Drill, &e, "see `knhk-mesh sim drill partition --help`")
    })?;
    match output {
        Output::Json => print_line(&json(&results)?),
        Output::Text => print_line(&text(&results).trim_end()),
    }
}

/// The results of `sim drill partition`.
#[derive(Serialize)]
struct Results {
    #[serde(flatten)]
    figures: Figures,
    #[serde(skip_serializing_if = "Option::is_none")]
    availability: Option<Availability>,
}

fn deployment(args: &PartitionDrill, file: &topology::Topology) -> Deployment {
    let mut deployment = Deployment::new(file.config());
    deployment.leaders = file.leaders();
    deployment.side = match args.cut {
        None | Some(SideArg::Oldest) => Side::Oldest,
        Some(SideArg::Newest) => Side::Newest,
        Some(SideArg::Random) => Side::Random,
    };
    deployment
}

fn run_byzantine(args: &ByzantineDrill, output: Output) -> Result<(), Failure> {
    let bar = Count::new();
    let figures = byzantine(args)?.run_at_rate(args.writes_per_s, &|over, all| bar.show(over, all));
    let figures = figures.map_err(|e| {
        usage_failure(Local::Drill, &e, "see `knhk-mesh sim drill byzantine --help`")
    })?;
    bar.done();
    match output {
        Output::Json => print_line(&json(&figures)?)?,
        Output::Text => print_line(&table(&figures).trim_end())?,
    }
    let help = "the same seed repeats it, and --kind NAME runs one kind alone";
    figures.broken().map_or(Ok(()), |why| Err(Failure::new(Local::Verdict, &why, help)))
}

fn byzantine(args: &ByzantineDrill) -> Result<Byzantine, Failure> {
    let usual = Byzantine::default();
    let mut kinds = args.kind.clone();
    kinds.sort_unstable();
    kinds.dedup();
    Ok(Byzantine {
        agents: args.agents,
        share: args.share,
        kinds: if kinds.is_empty() { usual.kinds.clone() } else { kinds },
        runs: args.runs,
        seed: args.seed,
        loss: args.loss,
        latency: args.distance.latency()?.unwrap_or_default(),
        threads: args.threads.into(),
        ..usual
    })
}

/// A table with a line for each kind of malicious nodes.
fn table(figures: &byzantine::Figures) -> String {
    let titles = [
        "kind",
        "malicious",
        "rounds",
        "bound",
        "convicted",
        "evicted",
        "unconvicted",
        "forged",
        "lost",
        "proof",
        "",
    ];
    let mut rows = vec![titles.map(String::from)];
    for kind in &figures.kinds {
        rows.push([
            kind.kind.to_string(),
            kind.liars.to_string(),
            kind.rounds.to_string(),
            kind.bound.to_string(),
            kind.honest_convicted.to_string(),
            kind.honest_evicted.to_string(),
            kind.equivocators_unconvicted.to_string(),
            kind.forged_accepted.to_string(),
            kind.lost_writes.to_string(),
            kind.conviction_rounds.map_or("-".into(), |rounds| rounds.to_string()),
            if kind.converged { String::new() } else { " NOT CONVERGED".into() },
        ]);
    }
    let mut columns = [Column::RIGHT.at_least(11).tight(); 11];
    columns[0] = Column::LEFT.at_least(12).tight();
    let mut out = in_columns(columns, &rows);

    let verdict =
        if figures.broken().is_none() { "all guarantees held" } else { "a guarantee was BROKEN" };
    let (agents, runs) = figures.kinds.first().map_or((0, 0), |of| (of.agents, of.runs));
    let _ = write!(out, "{agents} agents, {runs} runs of each kind: {verdict}");
    out
}

fn partition(args: &PartitionDrill, file: &topology::Topology) -> Result<Partition, Failure> {
    let usual = Partition::default();
    let config = file.0.is_some().then(|| file.config());
    Ok(Partition {
        agents: args.agents,
        minority: args.minority,
        runs: args.runs,
        seed: args.seed,
        loss: args.loss,
        silent: args.silent,
        split: Duration::from_millis(args.split_ms),
        detect: match args.detect {
            Some(detect) => detect.of_core(),
            None => config.as_ref().map_or(usual.detect, |config| config.detect),
        },
        mode: match args.mode {
            Some(ModeArg::Available) => Mode::Available,
            Some(ModeArg::ReadOnly) => Mode::ReadOnly,
            None => config.map_or(usual.mode, |config| config.mode),
        },
        latency: file.latency(&args.distance)?,
        threads: args.threads.into(),
    })
}

fn text(Results { figures, availability }: &Results) -> String {
    let mut rows = Vec::new();
    let mut line = |name: &str, value: String| rows.push([name.to_owned(), value]);
    let measure = |m: Measure| format!("p50 {:>6}   p99 {:>6}   max {:>6}", m.p50, m.p99, m.max);
    line("agents", figures.agents.to_string());
    line("minority", figures.minority.to_string());
    line("runs", figures.runs.to_string());
    let is_detected = figures.minority > 0 && figures.undetected < u64::from(figures.runs);
    line("detection_ms", if is_detected { measure(figures.detection_ms) } else { "-".into() });
    line("agreement_ms", measure(figures.agreement_ms));
    line("recovery_ms", measure(figures.recovery_ms));
    line("false_alarms", figures.false_alarms.to_string());
    line("node_seconds", format!("{:.0}", figures.node_seconds));
    line("lost_writes", figures.lost_writes.to_string());
    line("acknowledged_writes", figures.acknowledged_writes.to_string());
    line("writes_not_refused", figures.writes_not_refused.to_string());
    line("majority_writes_refused", figures.majority_writes_refused.to_string());
    line("undetected", figures.undetected.to_string());
    line("unrecovered", figures.unrecovered.to_string());
    if let Some(writers) = availability {
        line("late", format!("{} of {} wrote after 1 s", writers.late, writers.cut_off));
        line("refusing", format!("{} of {}", writers.refusing, writers.nodes - writers.cut_off));
        line("wrong_side", format!("{} of {}", writers.wrong_side, writers.nodes));
        line("wait_ms", measure(writers.wait_ms));
        line("bytes_per_s", measure(writers.bytes_per_s));
        line("healthy_ms", measure(writers.healthy_ms));
    }
    in_columns([Column::LEFT.at_least(24).tight(), Column::LEFT], &rows)
}
