//! The retry rule of all commands and MCP tools: repeat a request after a transient error
//! ([`Failure::is_transient`]), with exponential backoff. Callers choose the deadline, and whether
//! to wait for a node that is down.

use std::time::Duration;

use knhk_mesh_core::backoff::Backoff;
use tokio::time::{Instant, sleep};

use crate::failure::Failure;

/// The node is on this machine, so a retry is cheap, and a long delay would only add latency.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(50), Duration::from_millis(200));

/// The state of the retries of one request.
pub(crate) struct Retry {
    backoff: Backoff,
    deadline: Option<Instant>,
    waits_for_node: bool,
}

impl Retry {
    /// Retries without a time limit, also while the node restarts.
    pub(crate) const fn forever() -> Self {
        Retry { backoff: BACKOFF, deadline: None, waits_for_node: true }
    }

    /// Retries until `deadline`, also while the node restarts.
    pub(crate) const fn until(deadline: Instant) -> Self {
        Retry { backoff: BACKOFF, deadline: Some(deadline), waits_for_node: true }
    }

    /// Retries for `timeout` from now, also while the node restarts.
    pub(crate) fn within(timeout: Duration) -> Self {
        Retry { deadline: Instant::now().checked_add(timeout), ..Retry::forever() }
    }

    /// Gives up at once if the node is down. A short command has to report that, not wait for it.
    pub(crate) const fn unless_node_is_down(self) -> Self {
        Retry { waits_for_node: false, ..self }
    }

    /// Waits for the next try, or returns `why` if there is to be none.
    pub(crate) async fn after(&mut self, why: Failure) -> Result<(), Failure> {
        let is_over = self.deadline.is_some_and(|deadline| Instant::now() >= deadline);
        if is_over || !why.is_transient() || (why.is_node_down() && !self.waits_for_node) {
            return Err(why);
        }
        self.wait().await;
        Ok(())
    }

    /// Waits for the next try, for a caller that has its own reason to repeat the request.
    pub(crate) async fn wait(&mut self) {
        sleep(self.backoff.next_delay()).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::failure::{Code, Local};

    /// For how many milliseconds `retry` goes on while each try fails with `code`.
    async fn lasts(mut retry: Retry, code: Code) -> u128 {
        let began = Instant::now();
        while retry.after(Failure::new(code, &"", "")).await.is_ok() {}
        began.elapsed().as_millis()
    }

    #[tokio::test(start_paused = true)]
    async fn only_transient_errors_are_retried_and_only_until_the_deadline() {
        let second = || Retry::within(Duration::from_secs(1));
        for code in [Code::NoLeaders, Code::NoMajority, Code::Partitioned, Code::Busy] {
            assert_eq!(lasts(second().unless_node_is_down(), code).await, 50 + 100 + 5 * 200);
        }
        for code in [Code::Unreachable, Code::Left] {
            assert_eq!(lasts(second(), code).await, 50 + 100 + 5 * 200);
            assert_eq!(lasts(second().unless_node_is_down(), code).await, 0);
        }
        for code in [Code::Lost, Code::Taken, Code::Denied, Code::QuotaExceeded, Code::Failed] {
            assert_eq!(lasts(Retry::forever(), code).await, 0);
        }
        let timeout = Failure::new(Local::Timeout, &"", "");
        assert!(Retry::within(Duration::MAX).after(timeout).await.is_ok());
    }
}
