//! How a leader tells its table the verified time, by which delays, rates and done claims count an
//! outage (ADR 0154).

use std::time::Duration;

use knhk_mesh_core::frame::header::MAX_AHEAD;

use super::Voter;
use crate::protocol::Command;

/// A clock that is ahead moves the verified time by up to this much.
const TOLERANCE_MS: u64 = MAX_AHEAD.as_millis() as u64;
/// How long the only member has to run before its clock ends waits (ADR 0113).
const TRUSTED_AFTER: Duration = Duration::from_secs(3_600);

impl Voter {
    /// A wall time that has been reached, whatever this node's clock shows.
    async fn reached_ms(&self) -> u64 {
        let verified = self.context.handle.read_now(|view| view.node.verified_time(view.now).0);
        verified.await.unwrap_or(0).saturating_sub(TOLERANCE_MS)
    }

    /// The commands that raise a table to version 6. They allow for a clock that is known to be
    /// slow, whose correction would otherwise count as an outage.
    pub(super) async fn first_time_commands(&self) -> [Command; 2] {
        let slow_by_ms = self.context.handle.read_now(|view| {
            let behind = view.node.clock_behind(view.now).unwrap_or_default().as_millis() as u64;
            view.node.mesh_time(view.now).0.saturating_add(behind).saturating_sub(view.now.wall.0)
        });
        let slow_by_ms = slow_by_ms.await.unwrap_or(0);

        let reached_ms = self.reached_ms().await.saturating_add(slow_by_ms);
        let now_ms = self.context.clock.now().0.saturating_add(slow_by_ms);
        [Command::LeaderTime { unix_ms: now_ms }, Command::VerifiedTime { unix_ms: reached_ms }]
    }

    /// Has the table count the time that its clock has missed, as far as that is verified.
    pub(crate) async fn count_outages(&self) {
        // The node task is asked only if the own clock shows an outage.
        if self.is_table_behind(self.context.clock.now().0.saturating_sub(TOLERANCE_MS)) {
            let unix_ms = self.reached_ms().await;
            if self.is_table_behind(unix_ms) && !self.has_just_started_alone().await {
                self.propose_best_effort(Command::VerifiedTime { unix_ms }).await;
            }
        }

        while self.is_counting_outage() && self.propose(Command::Tick).await.is_ok() {}
    }

    /// An only member without values has no record of the time, so its verified time begins at
    /// whatever its clock shows.
    async fn has_just_started_alone(&self) -> bool {
        if self.started.elapsed() >= TRUSTED_AFTER {
            return false;
        }

        let handle = &self.context.handle;
        let is_alone = handle.read_now(|view| view.node.announced_by_members().next().is_none());
        is_alone.await.unwrap_or(true)
    }

    fn is_table_behind(&self, unix_ms: u64) -> bool {
        let state = self.log.state();
        state.table.is_behind(unix_ms, state.since_last_batch())
    }

    fn is_counting_outage(&self) -> bool {
        self.log.state().table.is_counting_outage()
    }
}
