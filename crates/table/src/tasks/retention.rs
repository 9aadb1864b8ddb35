//! How long a finished task is kept.

use std::sync::OnceLock;
use std::time::Duration;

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
