//! The threads of the nodes in `dev --load`. On one shared runtime, each of the tasks that handle a
//! message would wait for those of all other nodes, which makes a hop four times as slow.

use knhk_mesh_sim::shape::Shape;
use tokio::runtime::Handle;

use crate::failure::Failure;
use crate::process::WorkerThread;

/// The most threads for nodes that do not lead. Further nodes share them.
const MAX_SHARED: usize = 256;
/// Up to this number of other threads, an equal share of the CPU is enough for a leader.
const EQUAL_UP_TO: usize = 16;

/// Without any threads, all nodes use the current runtime.
#[derive(Default)]
pub(super) struct Threads {
    /// One for each of the first nodes, which lead.
    of_leaders: Vec<WorkerThread>,
    shared: Vec<WorkerThread>,
}

impl Threads {
    pub(super) fn start(shape: &Shape) -> Result<Self, Failure> {
        let start =
            |count| (0..count).map(|_| WorkerThread::start()).collect::<Result<Vec<_>, _>>();
        let leaders = shape.leaders().max(1);
        let shared = start(MAX_SHARED.min(shape.nodes().saturating_sub(leaders)))?;
        // A leader needs five times the CPU of another node, and would only get an equal share.
        if shared.len() > EQUAL_UP_TO {
            for thread in &shared {
                thread.runtime.spawn(async { lower_priority_of_thread() });
            }
        }
        Ok(Threads { of_leaders: start(leaders)?, shared })
    }

    /// The runtime of the node with this number.
    pub(super) fn runtime(&self, node: usize) -> Handle {
        let shared = || self.shared.get(node % self.shared.len().max(1));
        self.of_leaders
            .get(node)
            .or_else(shared)
            .map_or_else(Handle::current, |it| it.runtime.clone())
    }
}

/// Only on Linux does each thread have a nice value of its own.
fn lower_priority_of_thread() {
    const NICE_INCREMENT: i32 = 8;
    if cfg!(target_os = "linux") {
        // Without it, the load still runs.
        let _ = rustix::process::nice(NICE_INCREMENT);
    }
}
