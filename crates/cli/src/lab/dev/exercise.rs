//! `dev --exercise`: causes every signal of the telemetry.

use knhk_mesh::transport::quic::faults::Network;
use tokio::time::{Instant, timeout_at};

use super::plan::Plan;
use super::swarm::Swarm;
use crate::failure::{Code, Failure, Local};
use crate::flags::Output;
use crate::node::telemetry;
use crate::output::stdout;

/// The network for the faults, if the plan allows an exercise.
pub(super) fn network(plan: &Plan) -> Result<&Network, Failure> {
    let regions = plan.shape.regions.len();
    if let Some(network) = &plan.network
        && regions > 1
        && plan.shape.nodes() >= 3 * regions
    {
        return Ok(network);
    }

    let message = "an exercise needs QUIC, and several regions with three nodes each";
    let help = "run `knhk-mesh dev --agents 10 --exercise`";
    Err(Failure::new(Code::Usage, &message, help))
}

pub(super) async fn run(
    plan: &Plan,
    swarm: &Swarm,
    output: Output,
    end: Instant,
) -> Result<(), Failure> {
    let nodes: Vec<_> = swarm.nodes.running().into_iter().map(|(_, node)| node).collect();
    let guest = plan.start(nodes.len(), 0).await?;
    let start = Instant::now();
    let done = |what: &str| {
        if output == Output::Text {
            let seconds = start.elapsed().as_secs_f64();
            // The run ends by itself when nobody reads.
            let _ = stdout::print_line(&format!("{seconds:7.2} s  staged {what}"));
        }
    };
    let result = timeout_at(end, telemetry::exercise(&nodes, &guest, network(plan)?, done)).await;
    let message = "timed out: the exercise has not finished";
    let result =
        result.map_err(|_| Failure::new(Local::Time, &message, "allow more time with --for"))?;
    result.map_err(|error| Failure::new(Local::Exercise, &error, ""))
}
