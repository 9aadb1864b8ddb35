//! `knhk-mesh dev`: starts many real nodes in one process and measures updates between them.

mod agents;
mod args;
mod chaos;
mod exercise;
mod idle;
mod live;
mod load;
mod measure;
mod measure_agents;
mod plan;
mod report;
mod swarm;
mod threads;

use std::sync::Arc;
use std::time::Duration;

use knhk_mesh::identity::Scope;
use knhk_mesh_core::error::Refused;
use knhk_mesh_core::rng::Rng;
use knhk_mesh_gateway::Served;
use tokio::sync::mpsc;
use tokio::time::Instant;

use crate::control::running::{self, Kind};
use crate::control::socket::{self, Socket, SocketError};
use crate::failure::{Failure, Local};
use crate::flags::Output;
use crate::node::fixed_access::FixedAccess;
use crate::node::log::{LibraryEvents, Log};
use crate::node::serving::{self, Serving};
use crate::output::stdout;
use crate::process;
pub(crate) use args::Dev;
use chaos::Chaos;
use measure::Meter;
use measure_agents::AgentFigures;
use plan::Plan;
use report::{Crossings, Report, progress, progress_done, round, summarise};
use swarm::Swarm;

/// How long a run with `--updates` may take without `--for`, for each hundred nodes.
const DEFAULT_TIME: Duration = Duration::from_secs(60);
/// With `--load`, `--for` does not limit the start. Its timeout is this multiple of the usual one.
const LOAD_SETUP_FACTOR: u32 = 10;
/// After this time, an update that has not reached every node counts as lost.
const LOST_AFTER: Duration = Duration::from_secs(20);
const MORE_TIME: &str = "allow more time with --for";
/// Orders from `knhk-mesh chaos` that may wait in the queue.
const ORDER_QUEUE_CAPACITY: usize = 16;
/// The part of the time that is kept for printing the result.
const RESERVE: Duration = Duration::from_millis(300);

pub(crate) async fn run(mut args: Dev, output: Output) -> Result<(), Failure> {
    let started = Instant::now();
    let seed = args.seed.unwrap_or_else(clock_seed);
    if args.exercise && args.config.is_none() {
        args.distance.regions.get_or_insert(3);
    }

    let log = Log::new(None, output == Output::Json)?;
    let _events = LibraryEvents::write_errors(log);
    let plan = Arc::new(Plan::new(&args, seed, log).await?);
    if args.exercise {
        exercise::network(&plan)?;
    }
    header(output, &plan, seed)?;
    plan.export.begin_log();
    let needed = plan.shape.nodes() as u64 * if args.data_dir.is_some() { 4 } else { 2 } + 64;
    process::allow_open_files(needed).map_err(|limit| {
        let message = format!("{needed} open files are needed, {limit} are allowed");
        Failure::new(Local::OpenFiles, &message, &format!("run `ulimit -n {needed}` first"))
    })?;
    let usual = DEFAULT_TIME * plan.shape.nodes().div_ceil(100) as u32;
    let time = match args.load {
        Some(_) => Some(usual * LOAD_SETUP_FACTOR),
        None => args.time.or_else(|| args.measured_updates().map(|_| usual)),
    };
    let deadline = time.map_or_else(far_future, |time| started + time);
    let session = Session { args: &args, output, log, plan: &plan, seed, started, deadline };
    let mut stop = None;
    let result = tokio::select! {
        result = session.run(&mut stop) => result,
        _ = tokio::signal::ctrl_c() => Err(Failure::interrupted()),
        () = stdout::reader_gone() => Ok(()),
    };
    progress_done();
    plan.export.stop().await;
    if let Some(swarm) = stop {
        // A second Ctrl-C or the deadline cuts the shutdown short.
        let end = deadline.max(Instant::now() + RESERVE / 2);
        tokio::select! {
            () = swarm.stop() => {}
            () = tokio::time::sleep_until(end) => {}
            _ = tokio::signal::ctrl_c() => {}
        }
    }
    result
}

/// One run.
struct Session<'a> {
    args: &'a Dev,
    output: Output,
    log: Log,
    plan: &'a Arc<Plan>,
    seed: u64,
    started: Instant,
    deadline: Instant,
}

impl Session<'_> {
    /// Runs until there is a result. The swarm is left in `started_swarm`, so that the caller can
    /// stop it after an error as well.
    async fn run(&self, started_swarm: &mut Option<Swarm>) -> Result<(), Failure> {
        let Session { args, output, plan, deadline, .. } = self;
        let mut rng = Rng::new(self.seed);
        let end = *deadline - RESERVE;
        let (swarm, setup) = self.start(started_swarm, &mut rng).await?;
        let ready_ms = self.started.elapsed().as_millis() as u64;
        progress_done();
        let (order_sender, orders) = mpsc::channel(ORDER_QUEUE_CAPACITY);
        let stays = args.measured_updates().is_none();
        let served = serving::served(swarm.nodes.clone(), stays.then_some(order_sender));
        let control = serve(args, swarm, served, self.log).await?;
        if let Some(factor) = args.load {
            return self.run_load(swarm, factor, &mut rng, setup).await;
        }
        let idle = match args.idle {
            Some(rest) => Some(idle::measured(swarm, rest, end).await?),
            None => None,
        };
        let updates = args.measured_updates().unwrap_or(1);
        if args.measured_updates().is_none() && *output == Output::Text {
            table(plan, swarm, setup).await?;
        }
        let report =
            measured(plan, swarm, args.scope.into(), &mut rng, setup, updates, end).await?;
        let mut report = Report { idle, ..report };
        if let Some(agents) = &plan.agents {
            let measured =
                measure_agents::measured(plan, agents, swarm, &mut rng, report.updates, end)
                    .await?;
            progress_done();
            report.lost += measured.lost;
            report.converged &= measured.lost == 0;
            report.rss_bytes = process::peak_resident_bytes();
            report.agent_figures = Some(AgentFigures { ready_ms, ..measured });
        }
        match output {
            Output::Json => stdout::print_line(&report.json())?,
            Output::Text if args.measured_updates().is_some() => {
                stdout::print_line(&report.text())?;
            }
            Output::Text => first_update(&report, &control, plan)?,
        }
        if !report.converged {
            let message = report.missing(updates);
            return Err(Failure::new(Local::NotConverged, &message, MORE_TIME));
        }
        if args.measured_updates().is_some() {
            return Ok(());
        }
        if args.exercise {
            exercise::run(plan, swarm, *output, end).await?;
        }
        let chaos = Chaos::new(Arc::clone(plan), swarm.nodes.clone(), rng);
        live::show(swarm, chaos, orders, *output, *deadline).await
    }

    /// Starts the swarm, and waits until it is ready. Also returns when its nodes had joined.
    async fn start<'a>(
        &self,
        started_swarm: &'a mut Option<Swarm>,
        rng: &mut Rng,
    ) -> Result<(&'a mut Swarm, Duration), Failure> {
        let Session { args, plan, deadline, .. } = self;
        let too_late = |what: &str| {
            let message = format!("timed out: {what}");
            let help = if args.load.is_some() { "start fewer nodes" } else { MORE_TIME };
            Failure::new(Local::Time, &message, help)
        };
        let end = *deadline - RESERVE;
        let swarm = tokio::time::timeout_at(end, Swarm::start(plan, rng)).await;
        let swarm: &mut Swarm = started_swarm
            .insert(swarm.map_err(|_| too_late("not all nodes have started and met"))??);
        match tokio::time::timeout_at(end, swarm.joined()).await {
            Ok(result) => result?,
            Err(_) => return Err(too_late(&join_progress(swarm).await)),
        }
        let setup = self.started.elapsed();
        if plan.shape.leaders() > 0
            && let Some(first) = swarm.nodes.get(0)
        {
            let received = 0;
            let totals = measure_agents::settled(&first, received, end).await;
            if totals.is_none_or(|totals| totals.coverage < 1.0) {
                return Err(too_late("the totals do not cover all nodes"));
            }
        }
        Ok((swarm, setup))
    }

    async fn run_load(
        &self,
        swarm: &Swarm,
        factor: f64,
        rng: &mut Rng,
        setup: Duration,
    ) -> Result<(), Failure> {
        let time = self.args.time.unwrap_or(load::DEFAULT_TIME);
        let load = load::run(self.plan, swarm, factor, time, self.output, rng).await?;
        let losses = load.losses();
        let text = load.text();
        let deadline = Instant::now() + LOST_AFTER;
        let report = measured(self.plan, swarm, Scope::Mesh, rng, setup, 0, deadline).await?;
        let converged = report.converged && losses.is_none();
        let report = Report { converged, load: Some(load), ..report };
        stdout::print_line(&if self.output == Output::Json { report.json() } else { text })?;
        if converged {
            return Ok(());
        }
        let message = losses.unwrap_or_else(|| report.missing(0));
        let help = match self.args.virtual_time {
            true => "docs/SCALE.md says where each kind of work stops scaling",
            false => "all nodes share this machine: lower --load, or use --virtual-time",
        };
        Err(Failure::new(Local::NotConverged, &message, help))
    }
}

/// Makes the updates and summarises what they cost.
async fn measured(
    plan: &Plan,
    swarm: &Swarm,
    scope: Scope,
    rng: &mut Rng,
    setup: Duration,
    updates: u32,
    deadline: Instant,
) -> Result<Report, Failure> {
    let mut meter = Meter::attach(swarm, scope).await?;
    let (copies_before, bytes_before) = swarm.received().await?;
    let cpu_before = process::cpu_time();
    let begin = Instant::now();
    let mut times = Vec::with_capacity(updates as usize);
    let has_regions = plan.latency.as_ref().is_some_and(|latency| latency.regions().len() > 1);
    let mut crossed = if has_regions {
        vec![swarm.count(|counters| counters.crossings).await?]
    } else {
        Vec::new()
    };
    let mut made = 0;
    while made < updates && Instant::now() < deadline {
        made += 1;
        let give_up = deadline.min(Instant::now() + LOST_AFTER);
        progress(&format!("update {made} of {updates}"));
        times.extend(meter.update(swarm, rng, give_up).await?);
        if has_regions {
            crossed.push(swarm.count(|counters| counters.crossings).await?);
        }
    }
    let cpu_after = process::cpu_time();
    let took = begin.elapsed();
    progress_done();
    let (copies, bytes) = swarm.received().await?;
    let lost = made - times.len() as u32;
    let misdirected = swarm.count(|counters| counters.refused_for(Refused::Scope).into()).await?;
    let mut agree = swarm.agree().await?;
    while lost == 0 && !agree && Instant::now() < deadline {
        tokio::time::sleep(Duration::from_millis(20)).await;
        agree = swarm.agree().await?;
    }
    let (convergence_ms, rounds) = summarise(&mut times, plan.interval);
    let agents = swarm.nodes.len() as f64;
    // Without updates, the elapsed time has no meaning.
    let seconds = if made == 0 { 0.0 } else { took.as_secs_f64() };
    let per = |amount: f64, of: f64| (of > 0.0).then(|| round(amount / of));
    let cpu = cpu_before.zip(cpu_after).map(|(before, after)| after.saturating_sub(before));
    Ok(Report {
        agents: plan.shape.agents,
        nodes: swarm.nodes.len(),
        transport: plan.wire.name(),
        virtual_time: plan.virtual_clock.is_some(),
        interval_ms: plan.interval.as_millis() as u64,
        fanout: plan.fanout,
        setup_ms: setup.as_millis() as u64,
        updates: made,
        lost,
        misdirected,
        converged: lost == 0 && misdirected == 0 && agree && made == updates,
        convergence_ms,
        rounds,
        copies_per_agent: per((copies - copies_before) as f64, agents * f64::from(made)),
        bytes_per_agent_per_s: per((bytes - bytes_before) as f64, agents * seconds),
        cpu_ms_per_update: cpu.and_then(|cpu| per(cpu.as_secs_f64() * 1_000.0, made.into())),
        rss_bytes: process::resident_bytes(),
        crossings: Crossings::between(&crossed),
        idle: None,
        load: None,
        agent_figures: None,
    })
}

fn header(output: Output, plan: &Plan, seed: u64) -> Result<(), Failure> {
    if output == Output::Json {
        return Ok(());
    }
    let nodes = plan.shape.nodes();
    let agents = plan.shape.agents;
    let agents = if agents == nodes { String::new() } else { format!("{agents} agents on ") };
    let transport = plan.wire.name();
    let time = if plan.virtual_clock.is_some() { " in virtual time" } else { "" };
    let fanout = plan.fanout;
    let interval = plan.interval.as_millis();
    stdout::print_line(&format!(
        "knhk-mesh {}: starting {agents}{nodes} node{} over {transport}{time}, fanout {fanout}, \
         rounds of {interval} ms, seed {seed}",
        env!("CARGO_PKG_VERSION"),
        if nodes == 1 { "" } else { "s" },
    ))
}

async fn table(plan: &Plan, swarm: &Swarm, setup: Duration) -> Result<(), Failure> {
    let addresses = swarm.nodes.running().into_iter().map(|(_, node)| node.local_addr());
    let rows: Vec<_> = addresses.zip(swarm.statuses().await?).collect();
    stdout::print_line(&report::table(&rows, &plan.shape))?;
    stdout::print_line(&format!("all joined after {:.2} s", setup.as_secs_f64()))
}

/// How other commands reach the nodes of this run.
enum Control {
    /// Not at all: the run ends by itself, and no socket was asked for.
    None,
    /// Through a socket. A command has to add this flag, if it is not empty.
    Open { flag: String, page: Option<String> },
    /// Not at all, for the reason in the text.
    Unavailable(String),
}

/// Opens the control socket if one is named or the swarm stays up.
async fn serve(
    args: &Dev,
    swarm: &mut Swarm,
    served: Served,
    log: Log,
) -> Result<Control, Failure> {
    if args.measured_updates().is_some() && args.control_socket.is_none() {
        return Ok(Control::None);
    }
    let named = socket::named(args.control_socket.as_deref(), args.data_dir.as_deref());
    let is_named = named.is_some();
    let socket = match Socket::open(named, Kind::Dev) {
        Ok(socket) => socket,
        Err(SocketError::Unusable(why, _) | SocketError::NotCreated(why, _)) if !is_named => {
            return Ok(Control::Unavailable(why));
        }
        Err(why) => return Err(why.into()),
    };
    let path = socket.path().to_owned();
    let serving =
        Serving::start(socket, served, args.data_dir.as_deref(), FixedAccess::default(), log)
            .await?;
    for (_, node) in swarm.nodes.running() {
        node.background().include(&serving.background);
    }
    let page = swarm.control.insert(serving).page();
    Ok(Control::Open { flag: running::selecting_flag(&path), page })
}

const TRY_NEXT: &str = "  knhk-mesh dev --agents 100 --updates 50 --for 60s
  knhk-mesh dev --agents 10 --data-dir ./swarm     (keys and records survive a restart)

Ctrl-C ends it.";

fn first_update(report: &Report, control: &Control, plan: &Plan) -> Result<(), Failure> {
    let took = report.convergence_ms.max.map_or("-".into(), |ms| format!("{ms:.2} ms"));
    let mut out = format!("a first update was at every node after {took}\n");
    if let Some(agents) = &report.agent_figures
        && let Some(ms) = agents.last_agent_ms.max
    {
        out.push_str(&format!(
            "a message was at all {} agents after {ms:.2} ms\n",
            agents.delivered
        ));
    }
    if let Control::Unavailable(why) = control {
        out.push_str(&format!(
            "commands do not work: {why}; choose another socket with --control-socket PATH\n"
        ));
    }
    if let Control::Open { page: Some(page), flag } = control {
        let is_terminal = std::io::IsTerminal::is_terminal(&std::io::stdout());
        let url = is_terminal.then_some(page.as_str());
        out.push_str(&crate::node::serving::how_to_see_page(url, flag));
    }
    out.push_str("\nTry next:\n");
    if let Control::Open { flag, .. } = control {
        out.extend(to_try(plan).iter().map(|command| format!("  knhk-mesh {command}{flag}\n")));
    }
    stdout::print_line(&format!("{out}{TRY_NEXT}"))
}

/// Commands that show what this swarm can do.
fn to_try(plan: &Plan) -> Vec<String> {
    let nodes = plan.shape.nodes();
    let mut all =
        vec!["set greeting hello".into(), format!("get greeting --node {}", nodes.min(4) - 1)];
    all.push("agents --state idle --limit 10".into());
    if plan.agents.as_ref().is_some_and(|agents| agents.report) {
        all.push(format!("pub {} hello", agents::TOPIC));
        all.push(format!("aggregate sum {} --by region", agents::RECEIVED));
    } else {
        all.push("status".into());
    }
    if plan.network.is_some() && nodes >= 4 {
        all.push(match &plan.shape.regions[..] {
            [_, .., last] => format!("chaos partition --region {last}"),
            _ => format!("chaos partition --minority {}", nodes / 3),
        });
        all.push("chaos heal".into());
    }
    all
}

/// Describes how many nodes know all members. Asks as many nodes as there is time for.
async fn join_progress(swarm: &Swarm) -> String {
    let wanted = swarm.nodes.len();
    let end = Instant::now() + RESERVE / 2;
    let mut joined = 0;
    let mut asked = 0;
    for (_, node) in swarm.nodes.running() {
        let Ok(status) = tokio::time::timeout_at(end, swarm::status(&node)).await else { break };
        asked += 1;
        joined += usize::from(status.is_ok_and(|status| status.members >= wanted));
    }
    if asked == 0 {
        return format!("the {wanted} nodes are too busy to answer");
    }
    format!("{joined} of the {asked} nodes that were asked know all {wanted} members")
}

fn far_future() -> Instant {
    Instant::now() + Duration::from_secs(30 * 365 * 86_400)
}

/// The seed of a run without `--seed`.
fn clock_seed() -> u64 {
    let since = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH);
    since.map_or(0, |since| since.as_nanos() as u64)
}
