//! Delay-based congestion control, after FAST TCP (ADR 0093). A controller that waits for loss
//! fills the buffer of a line, where heartbeats then wait for seconds, and takes the random loss of
//! a radio link for congestion. This one moves its window towards
//!
//! ```text
//!   rate × (base round trip + allowed delay) + QUEUED_BYTES
//! ```
//!
//! On a local network, where a loss costs little and buffers are short, CUBIC limits it too.

use std::any::Any;
use std::sync::Arc;
use std::time::{Duration, Instant};

use quinn::Connection;
use quinn::congestion::{Controller, ControllerFactory, Cubic};
use quinn_proto::RttEstimator;

/// The queueing delay that is allowed: this, or a quarter of the round trip if that is more.
const ALLOWED_DELAY: Duration = Duration::from_millis(50);
/// What a link may keep queued besides. It gives each link an equal share of a line.
const QUEUED_BYTES: f64 = 16_384.0;
/// A path with a shorter round trip is local.
const LOCAL_RTT: Duration = Duration::from_millis(2);
/// A loss with less queueing delay than this is taken for a random one.
const RANDOM_LOSS_DELAY: Duration = Duration::from_millis(10);
/// For this many round trips after a loss, the window grows by only this fraction in each.
const CAUTIOUS_ROUNDS: u32 = 8;
const CAUTIOUS_GROWTH: f64 = 0.125;
/// The greatest decrease for the losses or the ECN marks of one round trip, as in CUBIC.
const BACKOFF: f64 = 0.7;
const MIN_PACKETS: f64 = 4.0;
/// Twice the bulk data that a link has in flight at most.
const MAX_WINDOW: f64 = 2_097_152.0;

/// [`recent_min_rtt`] covers one to two such intervals.
const MIN_RTT_INTERVAL: Duration = Duration::from_secs(5);

/// The shortest round trip of the last seconds. Queues and a lack of CPU time at either end only
/// lengthen round trips, so unlike the smoothed one, this shows the distance. Unlike QUIC's own
/// minimum, it follows a route that has become longer.
pub(super) fn recent_min_rtt(connection: &Connection) -> Option<Duration> {
    let controller = connection.congestion_state().into_any().downcast::<DelayBased>().ok()?;
    controller.recent_rtts.min()
}

/// A windowed minimum: that of the current interval, and that of the one before.
#[derive(Clone)]
struct RecentRtts {
    since: Instant,
    current: Option<Duration>,
    previous: Option<Duration>,
}

impl RecentRtts {
    fn add(&mut self, now: Instant, rtt: Duration) {
        if now.saturating_duration_since(self.since) >= MIN_RTT_INTERVAL {
            self.since = now;
            self.previous = self.current.take();
        }
        self.current = Some(self.current.map_or(rtt, |current| current.min(rtt)));
    }

    fn min(&self) -> Option<Duration> {
        self.current.into_iter().chain(self.previous).min()
    }
}

/// The packets that the peer has acknowledged on the current path. The number of its ACK frames
/// would not do: a peer that no longer hears this node repeats old ones in its own packets.
pub(super) fn acknowledged_packets(connection: &Connection) -> u64 {
    let controller = connection.congestion_state().into_any().downcast::<DelayBased>();
    controller.map_or(0, |controller| controller.acknowledged)
}

/// Builds the controller of each path.
pub(super) struct Factory;

impl ControllerFactory for Factory {
    fn build(self: Arc<Self>, now: Instant, mtu: u16) -> Box<dyn Controller> {
        let cubic = Cubic::new(Arc::default(), now, mtu);
        Box::new(DelayBased {
            window: cubic.initial_window() as f64,
            cubic,
            mtu: mtu.into(),
            base_rtt: Duration::MAX,
            rtt: Duration::ZERO,
            recent_rtts: RecentRtts { since: now, current: None, previous: None },
            was_idle: false,
            is_local: true,
            last_backoff: None,
            acknowledged: 0,
        })
    }
}

#[derive(Clone)]
struct DelayBased {
    window: f64,
    cubic: Cubic,
    mtu: f64,
    /// The shortest round trip since the link was last idle. So a new route, or a queue that other
    /// traffic keeps full, does not count as this link's queue.
    base_rtt: Duration,
    /// The smoothed round trip.
    rtt: Duration,
    recent_rtts: RecentRtts,
    was_idle: bool,
    is_local: bool,
    last_backoff: Option<Instant>,
    /// How many packets the peer has acknowledged on this path.
    acknowledged: u64,
}

impl DelayBased {
    fn set_window(&mut self, window: f64) {
        let most = if self.is_local { 2.0 * self.cubic.window() as f64 } else { MAX_WINDOW };
        self.window = window.min(most).max(MIN_PACKETS * self.mtu);
    }

    /// The base round trip plus `delay`, as a fraction of the current one.
    fn headroom(&self, delay: Duration) -> f64 {
        let rtt = self.rtt.max(Duration::from_micros(1));
        self.base_rtt.saturating_add(delay).div_duration_f64(rtt)
    }
}

impl Controller for DelayBased {
    fn on_ack(
        &mut self,
        now: Instant,
        sent: Instant,
        bytes: u64,
        app_limited: bool,
        rtt: &RttEstimator,
    ) {
        self.cubic.on_ack(now, sent, bytes, app_limited, rtt);
        self.acknowledged += 1;
        let sample = now.saturating_duration_since(sent);
        let was_idle = std::mem::take(&mut self.was_idle);
        self.base_rtt = if was_idle { sample } else { self.base_rtt.min(sample) };
        self.rtt = rtt.get();
        // On a quiet link, each sample includes a delayed ACK, which the smoothed value does not.
        self.recent_rtts.add(now, sample.min(self.rtt));
        let min_rtt = rtt.min().min(sample);
        self.is_local = min_rtt < LOCAL_RTT;

        let is_recent = |at| now.saturating_duration_since(at) < CAUTIOUS_ROUNDS * self.rtt;
        let max_growth = if app_limited {
            0.0
        } else if self.last_backoff.is_some_and(is_recent) {
            CAUTIOUS_GROWTH + 2.0 * self.mtu / self.window
        } else {
            1.0
        };
        let headroom = self.headroom(ALLOWED_DELAY.max(min_rtt / 4));
        let growth = (headroom - 1.0 + QUEUED_BYTES / self.window).clamp(-0.5, max_growth);
        self.set_window(self.window + growth * bytes as f64);
    }

    fn on_end_acks(&mut self, _: Instant, in_flight: u64, _: bool, _: Option<u64>) {
        self.was_idle = in_flight == 0;
    }

    fn on_congestion_event(&mut self, now: Instant, sent: Instant, persistent: bool, lost: u64) {
        self.cubic.on_congestion_event(now, sent, persistent, lost);
        if self.is_local {
            return;
        }
        // In proportion to the loss, so that a policer, which queues nothing, stops the growth.
        let mut window = if persistent { 0.0 } else { self.window - 2.0 * lost as f64 };
        if self.last_backoff.is_none_or(|at| sent > at) {
            self.last_backoff = Some(now);
            // Give up the part of the window that is queued. An ECN mark has no lost bytes.
            let unqueued = if lost == 0 { 0.0 } else { self.headroom(RANDOM_LOSS_DELAY) };
            window *= unqueued.clamp(BACKOFF, 1.0);
        }
        self.set_window(window);
    }

    fn on_mtu_update(&mut self, mtu: u16) {
        self.cubic.on_mtu_update(mtu);
        self.mtu = mtu.into();
        self.set_window(self.window);
    }

    fn window(&self) -> u64 {
        let window = self.window as u64;
        // With fewer packets in flight, each round trip would wait for a delayed ACK.
        let cubic = self.cubic.window().max((MIN_PACKETS * self.mtu) as u64);
        if self.is_local { window.min(cubic) } else { window }
    }

    fn clone_box(&self) -> Box<dyn Controller> {
        Box::new(self.clone())
    }

    fn initial_window(&self) -> u64 {
        self.cubic.initial_window()
    }

    fn into_any(self: Box<Self>) -> Box<dyn Any> {
        self
    }
}
