//! Path monitoring and hole punching. If a link falls silent, or its relay drops too much, another
//! relay is sought. If it is relayed, both ends dial each other periodically.
//!
//! Both ends dial at the same link ages, so the dials are simultaneous, and each opens its own NAT
//! for the other. The monitor watches the peer's ACKs, which a relay cannot forge or replay.

use std::sync::Arc;
use std::time::Duration;

use knhk_mesh_core::identity::NodeId;
use quinn::{Connection, ConnectionStats};
use tokio::time::{Instant, sleep, sleep_until};

use super::super::{Shared, handshake};
use super::search::{self, Cause};
use super::wire::Datagram;
use crate::transport::{Link, Target};

/// The interval between checks of a link.
const TICK: Duration = Duration::from_millis(500);
/// A path is silent if packets have gone unacknowledged for this long plus four round trips.
const SILENCE: Duration = Duration::from_secs(1);
/// Loss is measured over at least this many packets and ticks. A path is lossy if it loses one
/// packet in `LOSSY`; congestion control stays far below that, even at a relay's rate limit.
const SAMPLE: (u64, u32) = (20, 3);
const LOSSY: u64 = 5;
/// The minimum time between relay changes for loss, which may be that of this node's own network.
const CHANGE_EVERY: Duration = Duration::from_secs(10);

/// What the acknowledgements say about a path.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Verdict {
    Works,
    Silent,
    Lossy,
}

#[derive(Default)]
struct PathMonitor {
    acknowledged: u64,
    /// The frames that had been sent at the last acknowledgement.
    sent: u64,
    /// How long later ones have waited; `None` if there are none.
    waited: Option<Duration>,
    /// The packets that were sent and lost when the sample began, and its ticks.
    sample: (u64, u64, u32),
}

impl PathMonitor {
    fn tick(&mut self, stats: &ConnectionStats) -> Verdict {
        let sent = stats.frame_tx.stream + stats.frame_tx.datagram + stats.frame_tx.ping;
        if stats.frame_rx.acks != self.acknowledged {
            self.acknowledged = stats.frame_rx.acks;
            self.sent = sent;
            self.waited = None;
        } else if sent != self.sent {
            self.waited = Some(self.waited.map_or(Duration::ZERO, |waited| waited + TICK));
        }
        if self.waited.is_some_and(|waited| waited >= SILENCE + 4 * stats.path.rtt - TICK / 2) {
            return Verdict::Silent;
        }
        let sent = stats.path.sent_packets;
        let lost = stats.path.lost_packets;
        let (sent_before, lost_before, ticks) = self.sample;
        self.sample.2 = ticks.saturating_add(1);
        if sent - sent_before < SAMPLE.0 || self.sample.2 < SAMPLE.1 {
            return Verdict::Works;
        }
        self.sample = (sent, lost, 0);
        match (lost - lost_before) * LOSSY >= sent - sent_before {
            true => Verdict::Lossy,
            false => Verdict::Works,
        }
    }
}

fn is_current(shared: &Shared, link: &Link) -> bool {
    shared.local.links.get(&link.node()).is_some_and(|current| current.id() == link.id())
}

/// Seeks a relay whenever the path of `link` fails. Returns when the link has been replaced.
pub(super) async fn keep_working(shared: &Arc<Shared>, link: &Link, connection: &Connection) {
    let node = link.node();
    let relay = link.path().relay();
    let mut monitor = PathMonitor::default();
    let mut next_change = Instant::now();
    loop {
        sleep(TICK).await;
        if !is_current(shared, link) {
            return;
        }
        let cause = match (monitor.tick(&connection.stats()), relay) {
            (_, Some(relay)) if shared.relays.hop(&relay).is_none() => Cause::Silence,
            (Verdict::Silent, _) => Cause::Silence,
            (Verdict::Lossy, Some(relay)) if Instant::now() >= next_change => {
                next_change = Instant::now() + CHANGE_EVERY;
                Cause::Loss(relay)
            }
            _ => continue,
        };
        relay.inspect(|relay| shared.relays.has_failed(*relay, node));
        search::begin(shared, node, cause);
    }
}

/// The interval between hole punching attempts, for a link of this age.
fn punch_interval(age: Duration) -> Duration {
    Duration::from_secs(match age.as_secs() {
        0..120 => 4,
        120..600 => 8,
        _ => 24,
    })
}

/// Tries to replace a relayed link by a direct one, until it has been replaced.
pub(super) async fn find_direct_path(shared: &Arc<Shared>, link: &Link, relay: NodeId) {
    let node = link.node();
    let began = Instant::now();
    let mut due = began;
    while is_current(shared, link) {
        let relays = &shared.relays;
        let permits = if due == began { &relays.first_punches } else { &relays.punches };
        let Ok(permit) = permits.acquire().await else { return };
        let hop = shared.relays.hop(&relay);
        let rtt = hop.inspect(|hop| _ = hop.send(Datagram::Seek(node))).map(|hop| hop.rtt());
        sleep(Duration::from_millis(20) + 2 * rtt.unwrap_or_default().min(TICK)).await;
        let mut addresses = Vec::new();
        if let Some(route) = shared.relays.state.lock().routes.get(&(relay, node)) {
            addresses.clone_from(&route.announced);
            addresses.extend(route.seen.filter(|seen| !route.announced.contains(seen)));
        }
        for addr in addresses {
            if is_current(shared, link) {
                dial(shared, Target { node: Some(node), addr });
            }
        }
        sleep(shared.local.settings.handshake_timeout).await;
        drop(permit);
        while due <= Instant::now() {
            due += punch_interval(due - began);
        }
        sleep_until(due).await;
    }
}

/// Spawns a dial. A separate function breaks the recursion of async types: the dial's future
/// contains that of `find_direct_path`.
fn dial(shared: &Arc<Shared>, target: Target) {
    tokio::spawn(shared.watch_link(handshake::dial(Arc::clone(shared), target, true, false)));
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each step has the packets that were sent, acknowledged and lost since the last one.
    fn verdicts(steps: &[(u64, u64, u64)]) -> Vec<Verdict> {
        let mut monitor = PathMonitor::default();
        let mut stats = ConnectionStats::default();
        let tick = |&(sent, acknowledged, lost): &(u64, u64, u64)| {
            stats.frame_tx.stream += sent;
            stats.path.sent_packets += sent;
            stats.frame_rx.acks += acknowledged;
            stats.path.lost_packets += lost;
            monitor.tick(&stats)
        };
        steps.iter().map(tick).collect()
    }

    #[test]
    fn an_idle_path_is_not_silent_and_one_without_acknowledgements_is() {
        use Verdict::{Silent, Works};
        assert_eq!(verdicts(&[(0, 0, 0); 9]), [Works; 9]);
        let steps = [(1, 1, 0), (1, 0, 0), (0, 0, 0), (0, 0, 0), (0, 1, 0), (0, 0, 0)];
        assert_eq!(verdicts(&steps), [Works, Works, Works, Silent, Works, Works]);
    }

    #[test]
    fn a_path_is_lossy_from_a_fifth_on() {
        assert!(!verdicts(&[(100, 50, 19); 9]).contains(&Verdict::Lossy));
        assert_eq!(verdicts(&[(100, 50, 20); 3])[2], Verdict::Lossy);
        assert!(!verdicts(&[(2, 1, 1); 9]).contains(&Verdict::Lossy), "too few to tell");
    }
}
