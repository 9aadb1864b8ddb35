//! Keeps the nodes of `dev` running: injects the requested faults, and shows their effect. Each
//! change is printed with the time since the start; on a terminal, the last line shows the current
//! state.
//!
//! ```text
//!   orders ─> Chaos ─┐
//!   every 0.25-1 s ──┴─> the state of each node ─> what changed, and the current state
//! ```

use std::fmt::Write as _;
use std::time::Duration;

use knhk_mesh_core::node::{Phase, Status};
use knhk_mesh_gateway::faults::{Asked, InForce, Order};
use tokio::sync::mpsc;
use tokio::time::Instant;

use super::chaos::Chaos;
use super::report::{progress, progress_done};
use super::swarm::{self, Swarm};
use crate::failure::Failure;
use crate::flags::Output;
use crate::lab::chaos::words::{any, kinds, nodes, text};
use crate::output::stdout;

/// How often the states are polled while all nodes are healthy.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The same while there are faults, and until all nodes are healthy again.
const POLL_INTERVAL_DURING_FAULTS: Duration = Duration::from_millis(250);
/// Larger swarms are always polled at the slower rate.
const MAX_NODES_POLLED_FAST: usize = 64;

/// States of nodes, in the words of `status`. Killed nodes are not running.
const KILLED: &str = "killed";
/// The node still recovers its own records.
const STARTING: &str = "starting";
const HEALTHY: &str = "healthy";

/// Stays up until `deadline`.
pub(super) async fn show(
    swarm: &Swarm,
    mut chaos: Chaos,
    mut orders: mpsc::Receiver<Asked>,
    output: Output,
    deadline: Instant,
) -> Result<(), Failure> {
    let mut view = View::new(swarm.nodes.len(), output);
    let mut received = None;
    let mut polled_at = Instant::now();
    loop {
        let troubled = any(chaos.in_force()) || view.states.iter().any(|state| *state != HEALTHY);
        let often = troubled && swarm.nodes.len() <= MAX_NODES_POLLED_FAST;
        let pause = if often { POLL_INTERVAL_DURING_FAULTS } else { POLL_INTERVAL };
        let next = deadline.min(polled_at + pause);
        let order = tokio::select! {
            () = tokio::time::sleep_until(next) => None,
            asked = orders.recv() => asked,
        };
        if let Some(Asked { order, reply }) = order {
            let done = chaos.apply(&order).await;
            if let (Ok(in_force), false) = (&done, order == Order::Show) {
                view.event(&text(in_force))?;
            }
            // The client may have gone away.
            let _ = reply.send(done);
            // The web page polls this constantly, which must not cause a poll of the nodes.
            if order == Order::Show {
                continue;
            }
        } else if Instant::now() >= deadline {
            return Ok(());
        }
        let first = poll_states(swarm, &mut view, troubled || any(chaos.in_force())).await?;
        polled_at = Instant::now();
        let Some((i, first, bytes)) = first else { continue };
        let before = received.replace((Instant::now(), i, bytes));
        let rate = before.filter(|(_, node, before)| *node == i && *before <= bytes);
        let rate = rate.map_or(0.0, |(then, _, before)| {
            (bytes - before) as f64 / then.elapsed().as_secs_f64().max(0.001)
        });
        view.now(chaos.in_force(), i, &first, rate);
    }
}

/// Asks the first node that runs, and all others too if `all` is set. Returns the number and the
/// status of the first.
async fn poll_states(
    swarm: &Swarm,
    view: &mut View,
    all: bool,
) -> Result<Option<(usize, Status, u64)>, Failure> {
    let running = swarm.nodes.running();
    let Some((i, first)) = running.first() else { return Ok(None) };
    let statuses = if all { swarm.statuses().await? } else { vec![swarm::status(first).await?] };
    let mut states = vec![if all { KILLED } else { HEALTHY }; swarm.nodes.len()];
    for ((i, _), status) in running.iter().zip(&statuses) {
        states[*i] = match status.phase {
            Phase::Recovering | Phase::Starting => STARTING,
            _ => status.partition.name(),
        };
    }
    view.changed(states)?;
    let network = first.network().await.map_err(|e| swarm::stopped(&e))?;
    Ok(statuses.into_iter().next().map(|status| (*i, status, network.traffic.bytes_in)))
}

/// What was printed so far.
struct View {
    output: Output,
    start: Instant,
    states: Vec<&'static str>,
}

impl View {
    fn new(nodes: usize, output: Output) -> Self {
        View { output, start: Instant::now(), states: vec![HEALTHY; nodes] }
    }

    fn event(&self, what: &str) -> Result<(), Failure> {
        if self.output == Output::Json {
            return Ok(());
        }
        progress_done();
        stdout::print_line(&format!("{:7.2} s  {what}", self.start.elapsed().as_secs_f64()))
    }

    /// Stores the new states and prints which nodes changed.
    fn changed(&mut self, states: Vec<&'static str>) -> Result<(), Failure> {
        for state in [STARTING, "partitioned", "recovering", HEALTHY] {
            let differs = |i: &usize| states[*i] == state && self.states[*i] != state;
            let who: Vec<usize> = (0..states.len()).filter(differs).collect();
            if !who.is_empty() {
                self.event(&format!("{state}: {}", nodes(&who)))?;
            }
        }
        self.states = states;
        Ok(())
    }

    /// Shows the current state in a line that the next one overwrites.
    fn now(&self, in_force: &InForce, i: usize, first: &Status, rate: f64) {
        let mut line = String::new();
        if any(in_force) || self.states.iter().any(|state| *state != HEALTHY) {
            for state in [HEALTHY, "partitioned", "recovering", STARTING, KILLED] {
                let count = self.states.iter().filter(|other| **other == state).count();
                if count > 0 {
                    let _ = write!(line, "{count} {state}, ");
                }
            }
            line.truncate(line.len() - 2);
            let _ = write!(line, " [{}] ", kinds(in_force));
        }
        let node = first;
        let converged = if node.converged { "converged" } else { "converging" };
        let members = node.members;
        let links = node.links;
        let records: usize = node.records.iter().sum();
        progress(&format!(
            "{line}node {i}: {members} members, {links} links, {records} records, {rate:.0} B/s \
             received, {converged}"
        ));
    }
}
