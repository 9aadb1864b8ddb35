//! Builds a simulation from flags and a topology file.

use std::time::Duration;

use knhk_mesh::config::Delivery;
use knhk_mesh_sim::adversary::Kind;
use knhk_mesh_sim::spread::Spread;

use super::args::{LanesArg, Run};
use super::topology::Topology;
use crate::failure::{Failure, exit};

/// The run that `args` describe. Flags override the topology file, which overrides the defaults.
pub(super) fn spread(args: &Run) -> Result<Spread, Failure> {
    let file = args.topology.as_deref().map(Topology::read).transpose();
    // Nothing ran, so the exit code is that of wrong usage.
    let file =
        file.map_err(|failure| failure.with_exit_code(exit::WRONG_USAGE))?.unwrap_or_default();
    let usual = Spread::default();
    let silent = (args.silent > 0.0).then_some((Kind::Silent, args.silent));
    let interval_ms = args.interval_ms.or(file.interval_ms);
    Ok(Spread {
        agents: args.agents.or(file.agents).unwrap_or(usual.agents),
        delivery: lanes(args.lanes),
        fanout: args.fanout.map(usize::from).or(file.fanout).unwrap_or(usual.fanout),
        interval: interval_ms.map_or(usual.interval, Duration::from_millis),
        seed: args.seed.unwrap_or(usual.seed),
        threads: args.threads.into(),
        loss: args.loss,
        adversaries: silent.into_iter().chain(args.adversary.iter().copied()).collect(),
        latency: args.distance.latency()?.unwrap_or_default(),
        leaders: args.leaders.into(),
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
