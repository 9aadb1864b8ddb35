//! The report of a scenario. Its expectations are the targets of the report.

use knhk_mesh_core::identity::{NodeId, Scope};
use knhk_mesh_core::telemetry::Event;

use super::file::{Expect, File, Lanes};
use super::stage::{Stage, Watched, shows};
use super::{ledger, reproduce};
use crate::engine::Ms;
use crate::report::{Aftermath, Point, Report, RoundRow, Setup, Target, Verdict};
use crate::world::NodeIx;

/// How many errors of each kind a report lists.
const MAX_ERRORS: usize = 10;
/// The time reported for a write that never reached every node.
const NEVER_MS: Ms = Ms::MAX >> 12;

/// What was measured at the end.
pub(super) struct Measured {
    /// Milliseconds from the end of the faults until all live nodes agreed.
    pub(super) agreed_after: Option<Ms>,
    /// The share of the live nodes that hold the most common state.
    pub(super) in_agreement: f64,
    /// Errors in directories.
    pub(super) directories: Vec<String>,
    /// Acknowledged writes that are lost.
    pub(super) lost: Vec<String>,
    /// Wrong values, and writes without a result.
    pub(super) wrong: Vec<String>,
    /// The smallest and the largest number of members in any node's directory.
    pub(super) listed: (usize, usize),
    /// The most bytes that an honest node sent in a second.
    pub(super) busiest: u64,
    pub(super) live: Vec<NodeIx>,
    pub(super) interval: Ms,
}

pub(super) fn report(
    file: &File,
    threads: usize,
    mut stage: Stage,
    rows: Vec<RoundRow>,
    curve: Vec<Point>,
    measured: &Measured,
) -> Report {
    let tally = stage.world.tally();
    let nodes = stage.world.len();
    let sim_ms = measured.agreed_after.unwrap_or(file.expect.agree_within_ms.0);
    let mut broken = core::mem::take(&mut stage.broken);
    for list in [&measured.lost, &measured.wrong, &measured.directories] {
        broken.extend(list.iter().take(MAX_ERRORS).cloned());
    }
    broken.extend(wrong_writes(&stage, &file.expect, measured));
    let mut report = Report {
        agents: nodes as u32,
        rounds: sim_ms.div_ceil(measured.interval) as u32,
        sim_ms,
        round_ms: measured.interval,
        counted_ms: stage.now(),
        informed: measured.in_agreement,
        copies_per_agent: tally.copies as f64 / nodes as f64,
        bytes_per_agent: tally.bytes as f64 / nodes as f64,
        events: tally.events,
        events_per_cpu_s: 0.0,
        cpu_s: 0.0,
        rss_bytes: 0,
        trace_hash: format!("{:016x}", stage.world.trace()),
        verdict: Verdict::Pass,
        setup: setup(file, threads, &stage, measured),
        targets: targets(&file.expect, &stage, measured),
        broken,
        curve,
        per_round: rows,
        regions: Vec::new(),
        aftermath: Some(aftermath(&stage, measured)),
        further_ms: Vec::new(),
        notes: notes(file, &stage, measured),
        faults: stage.faults,
        reproduce: reproduce(&format!("{}.toml", file.name.0), file.seed),
    };
    report.judge();
    report
}

fn setup(file: &File, threads: usize, stage: &Stage, measured: &Measured) -> Setup {
    let nodes = stage.world.len();
    let mut adversaries: Vec<(String, f64)> = Vec::new();
    for kind in (0..nodes).filter_map(|i| stage.world.kind(i)) {
        let share = 1.0 / nodes as f64;
        match adversaries.iter_mut().find(|(name, _)| name == kind.name()) {
            Some((_, sum)) => *sum += share,
            None => adversaries.push((kind.name().into(), share)),
        }
    }
    let lanes = if file.config.lanes == Lanes::Repair { "repair" } else { "all" };
    let latency = file.network.latency.as_ref().map_or("lan", |entry| entry.0.name());
    Setup {
        scenario: file.name.0.clone(),
        seed: file.seed,
        fanout: file.config.fanout.map_or(3, |fanout| fanout.0) as u32,
        interval_ms: measured.interval,
        lanes: lanes.into(),
        latency: latency.into(),
        loss: file.network.loss.0,
        adversaries,
        warm_up: 0,
        inputs: format!("{:016x}", file.hash),
        threads: threads as u32,
        version: env!("CARGO_PKG_VERSION").into(),
    }
}

fn target(name: &str, unit: &str, bound: u64, measured: u64) -> Target {
    Target {
        name: name.into(),
        unit: unit.into(),
        bound: bound as f64,
        measured: measured as f64,
        at_least: false,
        required: true,
        held: measured <= bound,
    }
}

fn targets(expect: &Expect, stage: &Stage, measured: &Measured) -> Vec<Target> {
    let world = &stage.world;
    let live = &measured.live;
    let bound = expect.agree_within_ms.0;
    let ms = measured.agreed_after;
    let agreement = Target {
        held: ms.is_some_and(|ms| ms <= bound),
        ..target("agreement after the faults", "ms", bound, ms.unwrap_or(bound))
    };
    let lost = target("acknowledged writes lost", "writes", 0, measured.lost.len() as u64);
    let wrong = target("wrong directories", "nodes", 0, measured.directories.len() as u64);

    let max_over_nodes =
        |of: &dyn Fn(NodeIx) -> usize| live.iter().map(|&i| of(i)).max().unwrap_or(0) as u64;
    let took = |w: &Watched| w.reached.map_or(NEVER_MS, |at| at - w.wrote);
    let slowest = stage.watched.iter().filter(|w| w.measured).map(took).max();
    let sent = live.iter().map(|&i| world.sent(i)).sum::<u64>() / live.len().max(1) as u64;
    let optional = [
        (
            "a measured write everywhere",
            "ms",
            expect.reach_within_ms.map(|n| n.0),
            slowest.unwrap_or(NEVER_MS),
        ),
        (
            "links of a node",
            "links",
            expect.max_links.map(|n| n.0),
            max_over_nodes(&|i| world.node(i).linked().count()),
        ),
        (
            "bytes of the busiest second of a node",
            "bytes",
            expect.max_bytes_per_s.map(|n| n.0),
            measured.busiest,
        ),
        (
            "bytes a second and node",
            "bytes",
            expect.mean_bytes_per_s.map(|n| n.0),
            sent * 1_000 / stage.now().max(1),
        ),
        (
            "longest message of the digest lane",
            "bytes",
            expect.max_digest_bytes.map(|n| n.0),
            world.tally().longest_digest,
        ),
        (
            "entries of a node",
            "records",
            expect.max_records.map(|n| n.0),
            max_over_nodes(&|i| world.node(i).store(Scope::Mesh).len()),
        ),
    ];
    let optional = optional
        .into_iter()
        .filter_map(|(name, unit, bound, measured)| Some(target(name, unit, bound?, measured)));
    let members = expect.members.map(|members| {
        let least = measured.listed.0 as u64;
        let found = if least == members.0 { measured.listed.1 as u64 } else { least };
        Target { held: found == members.0, ..target("members", "nodes", members.0, found) }
    });
    let required = [agreement, lost, wrong].into_iter();
    required.chain(optional).chain(alarms(expect, stage, live)).chain(members).collect()
}

/// Targets for false alarms, and for congestion. Alarms count only at nodes that were never slow,
/// and only about such nodes.
fn alarms(expect: &Expect, stage: &Stage, live: &[NodeIx]) -> Vec<Target> {
    let world = &stage.world;
    let healthy = |i: &NodeIx| !stage.slowed.contains(i);
    let count = |wanted: &dyn Fn(&Event) -> bool| -> u64 {
        let of = |&i: &NodeIx| world.events(i).iter().filter(|e| wanted(e)).count() as u64;
        live.iter().filter(|i| healthy(i)).map(of).sum()
    };
    let partitions = expect.max_alarms.map(|limit| {
        let found = count(&|event| matches!(event, Event::Partitioned { .. }));
        target("alarms of a partition", "times", limit.0, found)
    });
    let lost = expect.max_failed_members.map(|limit| {
        let is_healthy = |id: &NodeId| world.by_id(id).is_some_and(|i| healthy(&i));
        let found = count(&|event| matches!(event, Event::MemberFailed(id) if is_healthy(id)));
        target("members taken for lost", "times", limit.0, found)
    });
    let congested = expect.min_congested.map(|least| {
        let found = world.tally().congested;
        let dropped = target("messages dropped by full uplinks", "messages", least.0, found);
        Target { at_least: true, held: found >= least.0, ..dropped }
    });
    partitions.into_iter().chain(lost).chain(congested).collect()
}

/// The writes of the timeline whose result, and the registers whose value, is not the expected one.
fn wrong_writes(stage: &Stage, expect: &Expect, measured: &Measured) -> Vec<String> {
    let mut wrong = Vec::new();
    for watched in &stage.watched {
        let name = &watched.key;
        match (watched.refused, watched.outcome) {
            (true, Some(false)) | (false, Some(true)) => {}
            (true, _) => wrong.push(format!("the write of {name} was not refused")),
            (false, Some(false)) => wrong.push(format!("the write of {name} was refused")),
            // A node that was killed, has left or is an adversary need not report a result.
            (false, None) if watched.orphaned || !measured.live.contains(&watched.node) => {}
            (false, None) => wrong.push(format!("the write of {name} has no result")),
        }
    }
    for &i in &measured.live {
        for (name, value) in &expect.shows {
            if !shows(&stage.world, i, &name.0, value.as_bytes()) {
                wrong.push(format!("node {i} does not show {} as {value}", name.0));
            }
        }
        let wall = stage.world.clock_of(i).wall;
        let store = stage.world.node(i).store(Scope::Mesh);
        for name in &expect.absent {
            if store.get(&ledger::key(&name.0), wall).is_some() {
                wrong.push(format!("node {i} shows {}, which should have no value", name.0));
            }
        }
    }
    wrong.truncate(MAX_ERRORS);
    wrong
}

fn aftermath(stage: &Stage, measured: &Measured) -> Aftermath {
    let world = &stage.world;
    Aftermath {
        agreed_after_ms: measured.agreed_after,
        writes_acknowledged: stage.ledger.acknowledged,
        writes_refused: stage.ledger.refused,
        writes_gone: stage.ledger.gone,
        writes_lost: measured.lost.len() as u64,
        messages_refused: (0..world.len()).map(|i| world.node(i).counters().refused_total()).sum(),
    }
}

fn notes(file: &File, stage: &Stage, measured: &Measured) -> Vec<String> {
    let Aftermath { writes_acknowledged, writes_refused, writes_gone, messages_refused, .. } =
        aftermath(stage, measured);
    let convicted = |e: &&Event| matches!(e, Event::Convicted(..));
    let convictions = measured.live.first().map(|&i| stage.world.events(i).iter());
    let convictions = convictions.map_or(0, |events| events.filter(convicted).count());
    let after = measured.agreed_after.map_or("not in time".into(), |ms| format!("after {ms} ms"));
    vec![
        format!("The failure: {}.", file.source),
        format!(
            "Agreement after the faults: {after}. Writes: {writes_acknowledged} acknowledged, \
             {writes_refused} refused, {writes_gone} lost with a disk before every node held them. \
             Messages refused: {messages_refused}; convictions: {convictions}."
        ),
        "The first three nodes are the seeds of all others. Curve and rounds count the honest \
         nodes that run and hold the state that limit of them hold."
            .into(),
    ]
}
