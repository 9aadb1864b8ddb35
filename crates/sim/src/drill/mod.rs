//! Drills repeat one fault with many seeds and measure its effect on the honest nodes. One drill
//! cuts a mesh in two parts, one makes a share of the nodes adversaries, and one runs a hierarchy
//! through a series of faults.

mod availability;
pub mod byzantine;
pub mod hierarchy;
mod partition;

use std::sync::atomic::{AtomicU64, Ordering};

pub use availability::Availability;
pub use byzantine::Byzantine;
pub use partition::{Deployment, Figures, Measure, Partition, Side};

/// Calls `run` with the numbers below `runs` on several threads, and returns the results in order.
/// `done` receives the number of completed runs.
fn run_all<T: Send>(
    runs: u64,
    threads: usize,
    run: &(dyn Fn(u64) -> T + Sync),
    done: &(dyn Fn(u64) + Sync),
) -> Vec<T> {
    let next = AtomicU64::new(0);
    let completed = AtomicU64::new(0);
    let work = || {
        let mut outcomes = Vec::new();
        loop {
            let n = next.fetch_add(1, Ordering::Relaxed);
            if n >= runs {
                return outcomes;
            }
            outcomes.push((n, run(n)));
            done(1 + completed.fetch_add(1, Ordering::Relaxed));
        }
    };
    let threads = threads.clamp(1, runs.max(1) as usize);
    let mut outcomes: Vec<(u64, T)> = std::thread::scope(|scope| {
        let workers: Vec<_> = (1..threads).map(|_| scope.spawn(work)).collect();
        let mut all = work();
        for worker in workers {
            match worker.join() {
                Ok(part) => all.extend(part),
                Err(panic) => std::panic::resume_unwind(panic),
            }
        }
        all
    });
    outcomes.sort_unstable_by_key(|(n, _)| *n);
    outcomes.into_iter().map(|(_, outcome)| outcome).collect()
}
