//! Detects that the disk of a log has stalled. Such a voter neither leads nor answers heartbeats,
//! so the others go on without it (ADR 0092).

use std::sync::atomic::AtomicBool;
use std::time::Duration;

use knhk_mesh_base::simulation::injected::Gate;
use parking_lot::Mutex;
use tokio::time::Instant;

/// A disk has stalled if no write ends for three times as long as its recent ones took, within
/// these multiples of the failover time.
const MIN_FAILOVERS: u32 = 2;
const MAX_FAILOVERS: u32 = 6;
/// A shorter failover time does not make disks faster.
const MIN_UNIT: Duration = Duration::from_secs(1);

/// The writes to the file of one log.
#[derive(Default)]
pub struct Writes {
    state: Mutex<State>,
    /// Writes wait while a test has closed this.
    pub gate: Gate,
    /// The disk counts as nearly full while a test has set this.
    pub is_nearly_full: AtomicBool,
}

#[derive(Default)]
struct State {
    open: usize,
    /// When the pending writes last made progress.
    waiting_since: Option<Instant>,
    /// The longest recent write. It decays with each further one.
    slowest: Duration,
}

/// A write that ends when this is dropped.
pub(crate) struct OpenWrite<'a>(&'a Writes);

impl Writes {
    pub(crate) fn begin(&self) -> OpenWrite<'_> {
        let mut state = self.state.lock();
        state.open += 1;
        state.waiting_since.get_or_insert_with(Instant::now);
        OpenWrite(self)
    }

    /// For how long the disk has not answered, if that is a stall.
    pub(crate) fn stalled_for(&self, failover: Duration) -> Option<Duration> {
        let state = self.state.lock();
        let unit = failover.max(MIN_UNIT);
        let limit = (3 * state.slowest).clamp(MIN_FAILOVERS * unit, MAX_FAILOVERS * unit);
        Some(state.waiting_since?.elapsed()).filter(|waited| *waited >= limit)
    }
}

impl Drop for OpenWrite<'_> {
    fn drop(&mut self) {
        let mut state = self.0.state.lock();
        let took = state.waiting_since.map_or(Duration::ZERO, |since| since.elapsed());
        state.slowest = took.max(state.slowest * 3 / 4);
        state.open -= 1;
        state.waiting_since = (state.open > 0).then(Instant::now);
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::sleep;

    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[tokio::test(start_paused = true)]
    async fn a_disk_that_is_always_slow_has_not_stalled() {
        let (writes, mut stalled) = (Writes::default(), Vec::new());
        for seconds in [1, 2, 5, 5, 7] {
            let _open = writes.begin();
            sleep(seconds * SECOND).await;
            stalled.push(writes.stalled_for(SECOND).is_some());
        }
        assert_eq!(stalled, [false, false, false, false, true]);
        assert_eq!(writes.stalled_for(SECOND), None);
    }
}
