//! Lets ephemeral nodes come and go in virtual time, and compares what three lasting nodes in mode
//! `read_only` cost while they are idle, before and afterwards.
//!
//! ```text
//!   cargo run --release -p knhk-mesh-sim --example lives -- 10000
//! ```
#![allow(clippy::print_stdout, clippy::print_stderr, reason = "it is a program")]

use std::process::ExitCode;
use std::time::{Duration, Instant};

use knhk_mesh_core::config::{Admission, Config, Detect, Mode};
use knhk_mesh_core::crdt::Key;
use knhk_mesh_core::identity::Scope;
use knhk_mesh_core::node::EPHEMERAL_SILENCE;
use knhk_mesh_sim::{Network, World};

const LASTING: usize = 3;
const AT_A_TIME: usize = 10;
const IDLE: Duration = Duration::from_secs(3_600);

/// The bytes and the microseconds of CPU that an idle node takes in a second, from the fastest of
/// five hours.
fn idle(world: &mut World) -> (f64, f64) {
    let sent = |world: &World| (0..LASTING).map(|i| world.sent(i)).sum::<u64>();
    let hour = |_| {
        let (before, began) = (sent(world), Instant::now());
        world.run_for(IDLE);
        (began.elapsed(), sent(world) - before)
    };
    let (took, bytes) = (0..5).map(hour).min().unwrap_or_default();
    let node_seconds = IDLE.as_secs_f64() * LASTING as f64;
    (bytes as f64 / node_seconds, took.as_secs_f64() * 1e6 / node_seconds)
}

fn main() -> ExitCode {
    let Ok(lives) = std::env::args().nth(1).map_or(Ok(10_000), |text| text.parse::<usize>()) else {
        eprintln!("the only argument is the number of lives");
        return ExitCode::from(2);
    };
    let (admission, mode, detect) = (Admission::Passes, Mode::ReadOnly, Detect::Auto);
    let config = Config { admission, mode, detect, ..Config::default() };
    let mut world = World::new(LASTING, config, Network::default(), 1);
    world.run_for(Duration::from_secs(60));
    let before = idle(&mut world);
    for lived in (0..lives).step_by(AT_A_TIME) {
        if !world.live_briefly(LASTING, AT_A_TIME.min(lives - lived)) {
            eprintln!("after {lived} lives, a write or a goodbye has reached nobody");
            return ExitCode::FAILURE;
        }
        world.run_for(Duration::from_secs(10));
        if lived % 1_000 == 0 {
            eprintln!("{lived} of {lives} lives");
        }
    }
    world.run_for(EPHEMERAL_SILENCE + Duration::from_secs(60));
    let after = idle(&mut world);
    let is_kept = |life: &usize| {
        let Ok(key) = Key::new(format!("result/{life}")) else { return false };
        (0..LASTING)
            .all(|i| world.node(i).store(Scope::Mesh).get(&key, world.clock().wall).is_some())
    };
    let kept = (LASTING..world.len()).filter(is_kept).count();
    println!("{kept} of {lives} results are at all lasting nodes");
    println!("members: {}", world.node(0).registry().members());
    for (what, before, after) in [("bytes", before.0, after.0), ("µs of CPU", before.1, after.1)] {
        let times = after / before;
        println!("{what} a second: {before:.1} before, {after:.1} after, {times:.2} times");
    }
    if kept == lives { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}
