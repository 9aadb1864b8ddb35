//! How long a finished task is kept.

use std::sync::OnceLock;
use std::time::Duration;

use crate::protocol::tasks::{Part, Status};

pub(super) const RETENTION: Duration = Duration::from_secs(7 * 24 * 3_600);

static SIMULATED: OnceLock<Duration> = OnceLock::new();

/// Sets the retention of all tables of a run of `make explore`, before the first one exists.
/// It has no effect without the feature `simulation`.
#[doc(hidden)]
pub fn simulate_retention(time: Duration) {
    SIMULATED.get_or_init(|| time);
}

pub(super) fn retention() -> Duration {
    if cfg!(feature = "simulation")
        && let Some(time) = SIMULATED.get()
    {
        return *time;
    }
    RETENTION
}

/// Gives each finished task at least a day. A new table gets its tasks part by part, and would
/// forget an overdue one before the rest of its job has arrived.
pub(crate) fn keep_during_import(mut part: Part) -> Part {
    for task in &mut part.tasks {
        if task.counts_as_finished() {
            let left = task.status.timer().map(|left| left.max(retention() / 7));
            task.status = Status::new(task.state(), left);
        }
    }
    part
}
