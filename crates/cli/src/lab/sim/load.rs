//! `sim --load`: lets the agents of a simulated mesh write, and prints what that costs.

use std::time::Duration;

use knhk_mesh::config::Config;
use knhk_mesh::config_file::Topology as Kind;
use knhk_mesh_sim::load::{Figures, Load, WRITE_EVERY};
use knhk_mesh_sim::shape::Shape;
use knhk_mesh_sim::spread::Spread;
use serde_json::json;

use super::args::Run;
use super::progress::Bar;
use super::topology::Topology;
use super::{plan, usage_failure};
use crate::failure::{Failure, Local};
use crate::flags::Output;
use crate::node::config;
use crate::output::stdout::print_line;

const DEFAULT_TIME: Duration = Duration::from_secs(5);
/// Each node has its own directory here, so the cost grows with the square of their number.
const MAX_NODES: usize = 2_000;
/// The agents of a file without a hierarchy share at most this many nodes, unless a flag says more.
const MAX_NODES_FROM_FILE: usize = 1_000;
/// The most records that all nodes together may hold, which take about 10 GB.
const MAX_COPIES: f64 = 30e6;

pub(super) fn run(args: &Run, factor: f64, output: Output) -> Result<(), Failure> {
    let file = Topology::read(args.topology.as_deref())?;
    let spread = plan::spread(args, &file)?;
    let Spread { fanout, interval, delivery, .. } = spread;
    let config = Config { fanout, interval, delivery, ..file.config() };
    let mut load = Load::new(shape(args, &file, &spread), config, spread.latency);
    load.leaders = spread.leaders;
    load.loss = spread.loss;
    load.factor = factor;
    load.time = args.time.unwrap_or(DEFAULT_TIME);
    load.seed = spread.seed;
    load.threads = spread.threads;
    check_size(&load)?;
    let mut bar = Bar::new();
    let figures = load
        .run(&mut |at| bar.show(at))
        .map_err(|e| usage_failure(Local::Simulation, &e, "see `knhk-mesh sim --help`"))?;
    bar.done();
    let shape = &load.shape;
    let failure = failure(&figures);
    match output {
        Output::Text => print_line(&text(shape, &figures))?,
        Output::Json => print_line(&json!({
            "nodes": shape.nodes(),
            "agents": shape.agents,
            "regions": shape.regions,
            "verdict": if failure.is_none() { "pass" } else { "fail" },
            "load": figures,
        }))?,
    }
    let help = match load.loss > 0.0 && figures.messages_refused == 0 {
        true => "lower --loss: unlike QUIC, the simulator does not retransmit messages".into(),
        false => format!(
            "a link carries {} messages a second (`security.rate_limit_per_peer`); docs/SCALE.md \
             says where each kind of work stops scaling",
            load.config.rate_limit_per_peer
        ),
    };
    failure.map_or(Ok(()), |why| Err(Failure::new(Local::Verdict, &why, &help)))
}

/// `--agents` is the number of nodes, as in every simulation.
fn shape(args: &Run, file: &Topology, spread: &Spread) -> Shape {
    let regions = spread.latency.regions().to_vec();
    let per_node = args.per_node.map(usize::from);
    let nodes = args.agents.map(|nodes| nodes as usize);
    if let Some(file) = file.0.as_ref().filter(|file| file.topology == Kind::Hierarchical) {
        let whole = Shape { regions, ..config::hierarchy(file) };
        let per_node = per_node.unwrap_or(whole.agents / whole.edges);
        let edges = nodes.map_or(whole.edges, |nodes| nodes.saturating_sub(whole.leaders()));
        return Shape { edges, agents: edges * per_node, ..whole };
    }
    let of_file = file.agents().zip(per_node).map(|(all, each)| (all as usize).div_ceil(each));
    let edges = nodes.or(of_file).unwrap_or(MAX_NODES_FROM_FILE.min(spread.agents as usize));
    let agents = per_node.map_or(spread.agents as usize, |per_node| edges * per_node);
    Shape { regions, coordinators: 0, aggregators: 0, edges, agents }
}

fn check_size(Load { shape, factor, time, .. }: &Load) -> Result<(), Failure> {
    let refuse = |message: String, help| Err(usage_failure(Local::Simulation, &message, help));
    if shape.edges == 0 {
        let message = format!("the hierarchy has {} nodes without agents", shape.leaders());
        return refuse(message, "give more nodes with --agents");
    }
    if shape.nodes() > MAX_NODES {
        let message = format!("--load runs up to {MAX_NODES} nodes, and not {}", shape.nodes());
        return refuse(message, "give fewer nodes with --agents, and their agents with --per-node");
    }
    let share = factor * time.as_millis() as f64 / WRITE_EVERY.as_millis() as f64;
    if share * (shape.agents as f64) < 0.5 {
        let message = format!("none of {} agents would write in this time", shape.agents);
        return refuse(message, "raise --load, --for or --per-node");
    }
    let copies = share.min(1.0) * (shape.agents * shape.nodes() / shape.regions.len()) as f64;
    if copies > MAX_COPIES {
        let message = format!("the nodes would hold {copies:.0} records, which takes over 10 GB");
        return refuse(message, "shorten --for, or lower --load");
    }
    Ok(())
}

fn failure(Figures { writes, messages_refused, .. }: &Figures) -> Option<String> {
    match (writes.lost, messages_refused) {
        (0, 0) => None,
        (0, _) => Some(format!("nodes refused {messages_refused} messages of each other")),
        (lost, _) => Some(format!("{lost} of {} writes were lost", writes.offered)),
    }
}

fn text(shape: &Shape, figures: &Figures) -> String {
    let Figures { writes, factor, seconds, .. } = figures;
    let converged = figures.converged_ms.map_or("never".into(), |ms| format!("after {ms} ms"));
    let regions = match shape.regions.len() {
        1 => "one region".into(),
        count => format!("{count} regions"),
    };
    [
        format!(
            "{} agents on {} nodes in {regions}, load {factor} for {seconds} s of virtual time",
            shape.agents,
            shape.nodes(),
        ),
        format!(
            "  writes      {} offered, {} done, {} lost",
            writes.offered, writes.done, writes.lost
        ),
        match writes.done {
            0 => "  delay       unknown: no write has reached all nodes".into(),
            _ => format!(
                "  delay       p50 {} ms, p99 {} ms, max {} ms until the last node has a write",
                writes.p50_ms, writes.p99_ms, writes.max_ms
            ),
        },
        format!(
            "  in time     {} % within {} ms, {} % within the strict {} ms",
            writes.in_time_percent,
            writes.bound_ms,
            writes.in_strict_time_percent,
            writes.strict_bound_ms
        ),
        format!("  converged   {converged}"),
        format!("  refused     {} messages", figures.messages_refused),
        format!("  traffic     {:.1} MB a second from all nodes", figures.bytes_per_s as f64 / 1e6),
        format!(
            "  signatures  {} a second at the busiest node, at most {}; {} records for each",
            figures.signatures_per_s, figures.peak_signatures_per_s, figures.records_per_signature
        ),
        format!("  links       at most {} at a node", figures.links),
    ]
    .join("\n")
}
