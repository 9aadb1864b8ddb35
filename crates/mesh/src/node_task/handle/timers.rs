//! Timer coalescing: periodic work runs when the node task is awake anyway (ADR 0146).

use std::time::Duration;

use tokio::time::{Instant, sleep_until, timeout_at};

use super::{Command, NodeHandle};

impl NodeHandle {
    /// Sleeps for `period`, give or take an eighth, and ends with a turn of the node task if there
    /// is one in that range. If not, it ends late, so that a loop drifts towards the node's timer.
    pub(crate) async fn sleep_coalesced(&self, period: Duration) {
        let due = Instant::now() + period;
        let slack = period / 8;

        let turn = self.call(|reply| Command::WakeAfter(due - slack, reply));
        if matches!(timeout_at(due + slack, turn).await, Ok(None)) {
            // The node has stopped, and the caller's loop must not spin.
            sleep_until(due).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use knhk_mesh_core::config::{Config, Detect};

    use super::*;
    use crate::transport::quic::faults::Network;
    use crate::{Mesh, TransportKind};

    const PERIOD: Duration = Duration::from_millis(500);

    /// When each of 40 sleeps has ended.
    async fn wake_ups(handle: &NodeHandle, offset: Duration) -> Vec<Instant> {
        tokio::time::sleep(offset).await;
        let mut times = Vec::new();
        for _ in 0..40 {
            let began = Instant::now();
            handle.sleep_coalesced(PERIOD).await;
            assert!(began.elapsed().abs_diff(PERIOD) < PERIOD / 7, "{:?}", began.elapsed());
            times.push(Instant::now());
        }
        times
    }

    #[tokio::test(start_paused = true)]
    async fn loops_come_to_share_their_wake_ups_and_keep_their_period() {
        let net = Network::in_memory(1);
        let config = Config { detect: Detect::Thrifty, ..Config::default() };
        let builder = Mesh::builder().configure(|all| *all = config).random_seed(1);
        let mesh = builder.transport(TransportKind::QuicOver(net.of_node(0))).join().await.unwrap();
        let handle = mesh.inner.handle.clone();

        let (first, second) =
            tokio::join!(wake_ups(&handle, PERIOD / 5), wake_ups(&handle, PERIOD * 3 / 5));
        let shared = first.iter().filter(|time| second.contains(time)).count();
        assert!(shared >= 20, "{shared}");

        // The period also holds after the node has stopped.
        mesh.close().await;
        wake_ups(&handle, Duration::ZERO).await;
    }
}
