//! Builds a simulation from flags and a topology file.

use std::time::Duration;

use knhk_mesh::config::Delivery;
use knhk_mesh_sim::adversary::Kind;
use knhk_mesh_sim::spread::Spread;

use super::args::{LanesArg, Run};
use super::topology::Topology;
use crate::failure::Failure;

/// The run that `args` describe. Flags override the topology file, which overrides the defaults.
pub(super) fn spread(args: &Run, file: &Topology) -> Result<Spread, Failure> {
    let usual = Spread::default();
    let config = file.config();
    let silent = (args.silent > 0.0).then_some((Kind::Silent, args.silent));
    Ok(Spread {
        agents: args.agents.or(file.agents()).unwrap_or(usual.agents),
        delivery: lanes(args.lanes),
        fanout: args.fanout.map_or(config.fanout, usize::from),
        interval: args.interval_ms.map_or(config.interval, Duration::from_millis),
        seed: args.seed.unwrap_or(usual.seed),
        threads: args.threads.into(),
        loss: args.loss,
        adversaries: silent.into_iter().chain(args.adversary.iter().copied()).collect(),
        latency: file.latency(&args.distance)?,
        leaders: args.leaders.map_or(file.leaders(), usize::from),
        updates: args.updates,
        scope: args.scope.into(),
        ..usual
    })
}

pub(super) fn lanes(lanes: LanesArg) -> Delivery {
    match lanes {
        LanesArg::All => Delivery::TreeAndRounds,
        LanesArg::Repair => Delivery::RoundsOnly,
    }
}
