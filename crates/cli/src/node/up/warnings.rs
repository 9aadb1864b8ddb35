//! What keeps a node that has just started from its mesh: its clock, or its pass.

use std::time::Duration;

use knhk_mesh::{Mesh, Problem};
use tokio::time::{Instant, sleep};

/// How long `up` waits for the first handshake with a member. The node works meanwhile.
const PATIENCE: Duration = Duration::from_millis(300);
const LOOK_EVERY: Duration = Duration::from_millis(10);

/// The texts of these problems. Later ones are in the log.
pub(super) async fn at_start(mesh: &Mesh) -> Vec<String> {
    let deadline = Instant::now() + PATIENCE;
    let is_of_clock = |problem: &Problem| problem.name() == "wrong_clock";
    while let (Ok(status), Ok(health)) = (mesh.status().await, mesh.recent_health().await) {
        let has_met = status.members == 1 || (status.links > 0 && status.converged);
        if has_met || health.problems.iter().any(is_of_clock) || Instant::now() >= deadline {
            let is_cause = |one: &&Problem| is_of_clock(one) || one.name() == "pass_ended";
            return health.problems.iter().filter(is_cause).map(ToString::to_string).collect();
        }
        sleep(LOOK_EVERY).await;
    }
    Vec::new()
}
