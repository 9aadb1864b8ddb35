//! Scenarios on simulated machines. Each seed of a test runs in a process of its own.
#![cfg(all(target_os = "linux", target_env = "gnu", target_pointer_width = "64"))]
#![allow(clippy::unwrap_used, clippy::panic, reason = "a failed step is a failed test")]

use std::process::Command;

use knhk_mesh_explore::report::Report;
use knhk_mesh_explore::simulation::{run_here, run_process};

/// The full name of a test in the current module.
macro_rules! test_name {
    ($name:ident) => {
        concat!(module_path!(), "::", stringify!($name)).trim_start_matches("explore_tests::")
    };
}

/// Declares a test that runs an async function with so many seeds.
macro_rules! simulated {
    ($(#[$attribute:meta])* $name:ident, $seeds:literal, $scenario:path) => {
        #[test]
        $(#[$attribute])*
        fn $name() {
            for seed in 0..$seeds {
                let (report, timeline) = crate::simulate(test_name!($name), seed, $scenario);
                assert_eq!(report.failure, None, "seed {seed}:\n{}", timeline.join("\n"));
            }
        }
    };
}

mod absences;
mod attachments;
mod copies;
mod delays;
mod delegates;
mod deleting_load;
mod far_backup;
mod found;
mod healing;
mod initial_sync;
mod keys;
mod locks;
mod machines;
mod merges;
mod overload;
mod repeated_terms;
mod replay;
mod restores;
mod search;
mod swarm;
mod throttles;
mod two_always_on;
mod voters;
mod woken_leader;
mod workers;

/// Starts this binary again with only the test `name`, in which this call runs the scenario.
fn simulate<F>(name: &str, seed: u64, scenario: fn() -> F) -> (Report, Vec<String>)
where
    F: Future<Output = ()> + 'static,
{
    if let Ok(seed) = std::env::var("KNHK_TEST_SIMULATED_SEED") {
        knhk_mesh_machine::pin_to_core(std::process::id() as usize);
        run_here(seed.parse().unwrap(), scenario);
    }

    let mut command = Command::new(std::env::current_exe().unwrap());
    command.args(["--exact", name, "--quiet", "--nocapture", "--include-ignored"]);
    command.env("KNHK_TEST_SIMULATED_SEED", seed.to_string());
    let mut timeline = Vec::new();
    let report = run_process(&mut command, |line| {
        // The test harness of the child writes this after a real minute.
        if !line.ends_with("has been running for over 60 seconds") {
            timeline.push(line.to_owned());
        }
        Ok(())
    });
    (report.unwrap(), timeline)
}
