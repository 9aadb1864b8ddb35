//! `dev --load`: the agents write values, send messages and work on tasks at a fixed rate. An
//! operation that is not done some time after the load has stopped is lost.

mod leaders;
mod payload;
mod recorder;
mod work;
mod writes;

use std::fmt::Write as _;
use std::io::{self, IsTerminal as _, Write as _};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use knhk_mesh_core::rng::Rng;
use knhk_mesh_sim::load::{DRAIN, WRITE_EVERY};
use serde::Serialize;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until, timeout_at};

use super::plan::Plan;
use super::report::{progress, progress_done, round};
use super::swarm::{Swarm, stopped};
use crate::failure::{Failure, Local, exit};
use crate::flags::Output;
use crate::output::table::{Column, in_columns};
use crate::process::{self, boxed};
use leaders::Terms;
use recorder::{ErrorCount, Figures};
use work::{Host, Recorders, Schedule};

/// How long the load lasts without `--for`.
pub(super) const DEFAULT_TIME: Duration = Duration::from_secs(60);
/// With `--load 1`, each agent does a task once in this time.
const TASK_EVERY: Duration = Duration::from_secs(600);
/// Nodes open the links for heartbeats only when their region has not grown for 5 s.
const LINK_TIME: Duration = Duration::from_secs(7);
const WARM_UP_WRITES: u8 = 3;
const PROGRESS_EVERY: Duration = Duration::from_millis(500);
/// How often progress is printed without a terminal.
const LOG_EVERY: Duration = Duration::from_secs(10);

/// The result of `--load`; the field names are part of the command's interface.
#[derive(Clone, PartialEq, Debug, Serialize)]
pub(crate) struct LoadReport {
    pub(crate) factor: f64,
    pub(crate) seconds: f64,
    pub(crate) writes: Figures,
    pub(crate) messages: Figures,
    pub(crate) tasks: Figures,
    /// The new Raft terms of all groups, during the load and the wait after it.
    pub(crate) leader_changes: u64,
    /// The CPU time of the process while the load was offered, for one node and second.
    pub(crate) cpu_ms_per_node_per_s: Option<f64>,
    pub(crate) peak_rss_bytes: Option<u64>,
}

/// Offers `factor` times the usual load for `time`, and waits for its end.
pub(super) async fn run(
    plan: &Plan,
    swarm: &Swarm,
    factor: f64,
    time: Duration,
    output: Output,
    rng: &mut Rng,
) -> Result<LoadReport, Failure> {
    let agents = plan.shape.agents;
    if factor * time.div_duration_f64(WRITE_EVERY) * (agents as f64) < 1.0 {
        let message = format!("{agents} agents would make less than one write in this time");
        let failure = Failure::new(Local::Time, &message, "raise --load, --for or --agents");
        return Err(failure.with_exit_code(exit::WRONG_USAGE));
    }
    let recorders = Arc::new(Recorders::default());
    let hosts = hosts(plan, swarm);
    // Dropping the set ends the watchers, the readers and all operations.
    let mut tasks = JoinSet::new();
    for number in 0..hosts.len() {
        observe(&hosts, number, &recorders, &mut tasks).await?;
    }
    until_linked(&hosts).await?;
    warm_up(&hosts[..plan.shape.regions.len().min(hosts.len())]).await;
    let terms_before = Terms::of(&hosts);
    let cpu_before = process::cpu_time();
    let start = Instant::now();
    let end = start + time;
    for (_, recorder) in recorders.kinds() {
        recorder.set_end_of_load(end);
    }
    // The channel closes when every node has offered all its operations.
    let (offering, mut offered) = mpsc::channel::<()>(1);
    for number in 0..hosts.len() {
        let driver =
            Driver { hosts: Arc::clone(&hosts), number, recorders: Arc::clone(&recorders) };
        let offer = driver.run(factor, start..end, rng.next_u64(), offering.clone());
        tasks.spawn_on(boxed(offer), &hosts[number].runtime);
    }
    drop(offering);
    let measure = async {
        sleep_until(end).await;
        let cpu = process::cpu_time().zip(cpu_before).map(|(now, then)| now.saturating_sub(then));
        offered.recv().await;
        let drained = async {
            recorders.writes.recorder.until_empty().await;
            recorders.messages.until_empty().await;
            recorders.tasks.until_empty().await;
        };
        // What is still open then is lost.
        let _ = timeout_at(end + DRAIN, drained).await;
        cpu
    };
    let cpu = tokio::select! {
        cpu = measure => cpu,
        () = show_progress(&recorders, start..end, output) => None,
    };
    progress_done();
    let node_seconds = hosts.len() as f64 * time.as_secs_f64();
    Ok(LoadReport {
        factor,
        seconds: time.as_secs_f64(),
        writes: recorders.writes.recorder.figures(),
        messages: recorders.messages.figures(),
        tasks: recorders.tasks.figures(),
        leader_changes: Terms::of(&hosts).changes_since(&terms_before),
        cpu_ms_per_node_per_s: cpu.map(|cpu| round(cpu.as_secs_f64() * 1_000.0 / node_seconds)),
        peak_rss_bytes: process::peak_resident_bytes(),
    })
}

fn hosts(plan: &Plan, swarm: &Swarm) -> Arc<[Host]> {
    let shape = &plan.shape;
    let nodes_in_mesh = shape.nodes();
    let host = |(number, node)| Host {
        node,
        runtime: plan.threads.runtime(number),
        agents: shape.agents_of(number),
        nodes_in_mesh,
        nodes_in_region: (0..nodes_in_mesh)
            .filter(|other| shape.region(*other) == shape.region(number))
            .count(),
    };
    swarm.nodes.running().into_iter().map(host).collect()
}

/// Waits until the nodes have opened their links, which is a part of the start.
async fn until_linked(hosts: &[Host]) -> Result<(), Failure> {
    let began = Instant::now();
    let mut before = 0;
    loop {
        let mut links = 0;
        for host in hosts {
            links += host.node.links().await.map_err(|error| stopped(&error))?.len();
        }
        progress(&format!("{} links are open", links / 2));
        let grows = links > before + before / 100;
        if links == hosts.len() * (hosts.len() - 1) || (!grows && began.elapsed() > LINK_TIME) {
            return Ok(());
        }
        before = links;
        sleep(2 * PROGRESS_EVERY).await;
    }
}

/// Writes at one node of each region. The first frames of a scope take every link of its tree, and
/// prune those that are not needed.
async fn warm_up(hosts: &[Host]) {
    for round in 0..WARM_UP_WRITES {
        for node in hosts
            .iter()
            .take(1)
            .map(|host| host.node.clone())
            .chain(hosts.iter().map(|host| host.node.region()))
        {
            // If writes are refused, the load will show it.
            let _ = node.set("load-warm-up", vec![round]).await;
        }
        sleep(PROGRESS_EVERY).await;
    }
}

/// Starts the watchers and the readers of messages at one node.
async fn observe(
    hosts: &Arc<[Host]>,
    number: usize,
    recorders: &Arc<Recorders>,
    tasks: &mut JoinSet<()>,
) -> Result<(), Failure> {
    let Host { node, runtime, .. } = &hosts[number];
    for node in [node.clone(), node.region()] {
        let watch = node.watch(writes::PREFIX).await.map_err(|error| stopped(&error))?;
        let recorders = Arc::clone(recorders);
        let follow = async move { recorders.writes.follow(node, number, watch).await };
        tasks.spawn_on(boxed(follow), runtime);
    }
    let hosts = Arc::clone(hosts);
    let recorders = Arc::clone(recorders);
    let read = async move { hosts[number].read_messages(&recorders.messages).await };
    tasks.spawn_on(boxed(read), runtime);
    Ok(())
}

/// Offers the load of the node with this number.
struct Driver {
    hosts: Arc<[Host]>,
    number: usize,
    recorders: Arc<Recorders>,
}

impl Driver {
    /// Drops `offering` once it has started the last operation of each kind.
    async fn run(self, factor: f64, time: Range<Instant>, seed: u64, offering: mpsc::Sender<()>) {
        let host = &self.hosts[self.number];
        let Recorders { writes, messages, tasks } = &*self.recorders;
        let schedule =
            |period: Duration| Schedule { period: period.div_f64(factor), time: time.clone() };
        let often = schedule(WRITE_EVERY);
        let rarely = schedule(TASK_EVERY);
        let mut seeds = Rng::new(seed);
        let [mut of_writes, mut of_messages, mut of_tasks, mut of_receivers] =
            [(); 4].map(|()| Rng::new(seeds.next_u64()));
        let [writing, sending, working] = [offering.clone(), offering.clone(), offering];
        let write = async {
            let write = |agent, due| host.write(writes, agent, due);
            let running = host.repeat(&often, &mut of_writes, write).await;
            drop(writing);
            running.count().await
        };
        let send = async {
            let send = |agent, due| {
                host.send(messages, agent, self.random_address(&mut of_receivers), due)
            };
            let running = host.repeat(&often, &mut of_messages, send).await;
            drop(sending);
            running.count().await
        };
        let work = async {
            let work = |agent, due| host.work(tasks, agent, due);
            let running = host.repeat(&rarely, &mut of_tasks, work).await;
            drop(working);
            running.count().await
        };
        tokio::join!(write, send, work);
    }

    fn random_address(&self, rng: &mut Rng) -> String {
        let agents = self.hosts.last().map_or(0, |last| last.agents.end);
        let agent = rng.below(agents as u32) as usize;
        let host = &self.hosts[self.hosts.partition_point(|host| host.agents.end <= agent)];
        format!("agent-{agent}@{}", host.node.name())
    }
}

/// Never returns.
async fn show_progress(recorders: &Recorders, time: Range<Instant>, output: Output) {
    let has_log = output == Output::Text && !io::stderr().is_terminal();
    let mut next_log = time.start + LOG_EVERY;
    loop {
        let now = Instant::now();
        let mut line = match now < time.end {
            true => format!("{} s of load left", (time.end - now).as_secs()),
            false => format!("up to {} s for the rest", (time.end + DRAIN - now).as_secs()),
        };
        for (name, recorder) in recorders.kinds() {
            let Figures { offered, done, refused, .. } = recorder.figures();
            let _ = write!(line, "; {name} {done} of {offered}");
            if refused > 0 {
                let _ = write!(line, ", {refused} refused");
            }
        }
        progress(&line);
        if has_log && now >= next_log {
            next_log += LOG_EVERY;
            let _ = writeln!(io::stderr(), "{line}");
        }
        sleep(PROGRESS_EVERY).await;
    }
}

impl LoadReport {
    fn kinds(&self) -> [(&'static str, &Figures); 3] {
        [("writes", &self.writes), ("messages", &self.messages), ("tasks", &self.tasks)]
    }

    /// Says what was lost, if anything was.
    pub(super) fn losses(&self) -> Option<String> {
        let mut losses = Vec::new();
        for (name, figures) in self.kinds() {
            let Figures { offered, lost, refused, under_way, .. } = figures;
            if *lost == 0 {
                continue;
            }
            let mut loss = format!("{lost} of {offered} {name} were lost");
            if let Some(error) = &figures.first_error {
                let _ = write!(loss, ", {refused} after an error: {error}");
            }
            if *under_way > 0 {
                let _ = write!(loss, " ({under_way} were acknowledged and are still under way)");
            }
            losses.push(loss);
        }
        (!losses.is_empty()).then(|| losses.join("; "))
    }

    /// When the work was done, and what has become of the rest.
    fn details(&self) -> String {
        let mut out = String::new();
        for (name, figures) in self.kinds() {
            let Figures { done_during_load, under_way, refused, unanswered, .. } = figures;
            let _ = writeln!(
                out,
                "  {name}: {done_during_load} during the load; {under_way} still under way, \
                 {refused} refused, {unanswered} unanswered"
            );
            for ErrorCount { error, count } in &figures.errors {
                let _ = writeln!(out, "    {count} x {error}");
            }
        }
        out + &format!("  leader changes: {}\n", self.leader_changes)
    }

    pub(super) fn text(&self) -> String {
        let show = |value: Option<f64>| value.map_or("-".into(), |value| format!("{value:.1}"));
        let mut out = format!("load {} for {} s\n", self.factor, self.seconds);
        let titles = ["", "offered", "done", "lost", "p50 ms", "p99 ms", "max ms"];
        let mut rows = vec![titles.map(String::from)];
        for (name, figures) in self.kinds() {
            let [offered, done, lost] =
                [figures.offered, figures.done, figures.lost].map(|count| count.to_string());
            let [p50, p99, max] = [figures.p50_ms, figures.p99_ms, figures.max_ms].map(show);
            rows.push([format!("  {name}"), offered, done, lost, p50, p99, max]);
        }
        let mut columns = [Column::RIGHT.at_least(10).tight(); 7];
        columns[0] = Column::LEFT.at_least(10).tight();
        out += &in_columns(columns, &rows);
        out += &self.details();

        let cpu = show(self.cpu_ms_per_node_per_s);
        let memory = show(self.peak_rss_bytes.map(|bytes| bytes as f64 / 1_048_576.0));
        out + &format!("  CPU of one node {cpu} ms a second, peak memory of all {memory} MiB")
    }
}

#[cfg(test)]
mod tests {
    use clap::{Args, FromArgMatches};

    use super::*;
    use crate::lab::dev::Dev;
    use crate::node::log::Log;

    /// 300 agents on five nodes.
    async fn swarm() -> (Arc<Plan>, Swarm) {
        let line = "dev --agents 300 --per-node 60 --transport memory --load 2";
        let matches =
            Dev::augment_args(clap::Command::new("dev")).get_matches_from(line.split(' '));
        let args = Dev::from_arg_matches(&matches).unwrap();
        let plan = Arc::new(Plan::new(&args, 1, Log::new(None, false).unwrap()).await.unwrap());
        let swarm = Swarm::start(&plan, &mut Rng::new(1)).await.unwrap();
        swarm.joined().await.unwrap();
        (plan, swarm)
    }

    #[tokio::test(start_paused = true)]
    async fn the_agents_do_the_load_at_its_rate_and_the_mesh_has_their_work() {
        let (plan, swarm) = swarm().await;
        let time = Duration::from_secs(30);
        let report = run(&plan, &swarm, 2.0, time, Output::Json, &mut Rng::new(2)).await.unwrap();
        let counts = report.kinds().map(|(_, figures)| (figures.offered, figures.done));
        assert_eq!(counts, [(300, 300), (300, 300), (30, 30)], "{report:?}");
        assert_eq!(report.losses(), None);
        assert_eq!(report.leader_changes, 0);
        assert!(report.tasks.done_during_load >= 25, "{report:?}");
        assert!(report.tasks.max_ms < Some(30_000.0), "the delay ends when a task is taken");
        let node = swarm.nodes.get(4).unwrap();
        assert_eq!(node.list("load/").await.unwrap().len(), 3);
        assert_eq!(node.region().list("load/").await.unwrap().len(), 297);
        assert_eq!(node.region().queue("load").counts().await.unwrap().done, 30);
    }

    #[tokio::test(start_paused = true)]
    async fn what_a_dead_node_does_not_get_is_lost() {
        let (plan, swarm) = swarm().await;
        let mut rng = Rng::new(2);
        let load = run(&plan, &swarm, 2.0, Duration::from_secs(30), Output::Json, &mut rng);
        let kill = async {
            sleep(PROGRESS_EVERY * WARM_UP_WRITES.into() + Duration::from_secs(15)).await;
            swarm.nodes.get(4).unwrap().vanish().await;
        };
        let report = tokio::join!(load, kill).0.unwrap();
        assert_eq!(report.writes.offered, 300);
        assert!((145..=155).contains(&report.writes.lost), "{report:?}");
        assert!(report.messages.lost > report.messages.refused, "{report:?}");
        assert_eq!(report.writes.under_way, report.writes.lost - 30, "{report:?}");
        let losses = report.losses().unwrap();
        assert!(losses.contains("of 300 writes were lost, 30 after an error"), "{losses}");
    }
}
