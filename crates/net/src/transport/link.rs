//! The handle of a link. Its send queues are in `outbox.rs`.

pub(crate) mod outbox;

use std::fmt;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use knhk_mesh_core::admission::{NEVER, NotAdmitted};
use knhk_mesh_core::identity::NodeId;
use knhk_mesh_core::messages::{Close, Lane};
use knhk_mesh_core::time::WallMs;
use tokio::time::Instant;

use super::counters::{Datagrams, Traffic, TrafficCounters};
use super::limits::ReadRate;
use super::{Down, Path};
use crate::admission::Trust;
use outbox::Outbox;

pub use outbox::SendError;

/// A link is congested if it has at least this many bytes of records to deliver, and they take this
/// much longer than a round trip.
pub(crate) const CONGESTED_BYTES: usize = 32 * 1_024;
const CONGESTED_DELAY: Duration = Duration::from_millis(250);

/// A link of this process. Ids are never reused.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct LinkId(u64);

impl LinkId {
    /// Allocates the next id.
    pub fn fresh() -> Self {
        static NEXT: AtomicU64 = AtomicU64::new(0);
        LinkId(NEXT.fetch_add(1, Ordering::Relaxed))
    }
}

/// The connection below a link.
pub(crate) trait Connection: Send + Sync {
    /// Ends the connection and tells the peer why.
    fn close(&self, why: Close);

    /// Checks again whether the peer is admitted, and until when.
    fn check_admission(&self, node: &NodeId, trust: &Trust) -> Result<WallMs, NotAdmitted> {
        trust.admits(node)
    }

    /// The peer's current address, if it can change.
    fn addr(&self) -> Option<SocketAddr> {
        None
    }

    fn is_unversioned(&self) -> bool {
        false
    }

    fn path(&self) -> Path {
        Path::Direct
    }

    /// The mapped address of the peer, if the link runs over a relay or a WebSocket.
    fn mapped_addr(&self) -> Option<SocketAddr> {
        None
    }

    fn acknowledged(&self) -> u64 {
        0
    }

    fn rtt(&self) -> Option<Duration> {
        None
    }

    fn recent_min_rtt(&self) -> Option<Duration> {
        self.rtt()
    }

    /// The bytes that may be sent in a round trip.
    fn congestion_window(&self) -> Option<u64> {
        None
    }

    fn datagrams(&self) -> Option<Datagrams> {
        None
    }
}

struct Inner {
    id: LinkId,
    node: NodeId,
    addr: SocketAddr,
    dialled: bool,
    since: Instant,
    handshake: OnceLock<Duration>,
    outbox: Outbox,
    traffic: TrafficCounters,
    read_rate: ReadRate,
    ended: OnceLock<Down>,
    /// See [`Link::refuse_relaying`].
    refuses_relaying: AtomicBool,
    /// Milliseconds since 1970 at which the peer's admission ends.
    admitted_until: AtomicU64,
    /// Milliseconds since 1970 at which a new handshake is due.
    renew_at: AtomicU64,
    connection: Box<dyn Connection>,
}

/// A link to one node. Clones are the same link. Methods never block. The link lives until
/// [`Event::Down`](super::Event::Down), whether or not there are handles; a handle that is kept
/// longer keeps some of its memory.
#[derive(Clone)]
pub struct Link(Arc<Inner>);

impl Link {
    /// From now on, forwards no packet from or to the peer.
    #[doc(hidden)]
    pub fn refuse_relaying(&self) {
        self.0.refuses_relaying.store(true, Ordering::Relaxed);
    }

    pub(crate) fn refuses_relaying(&self) -> bool {
        self.0.refuses_relaying.load(Ordering::Relaxed)
    }

    pub(crate) fn new(
        node: NodeId,
        addr: SocketAddr,
        dialled: bool,
        connection: impl Connection + 'static,
    ) -> Self {
        Link(Arc::new(Inner {
            id: LinkId::fresh(),
            node,
            addr,
            dialled,
            since: Instant::now(),
            handshake: OnceLock::new(),
            outbox: Outbox::new(),
            traffic: TrafficCounters::default(),
            read_rate: ReadRate::default(),
            ended: OnceLock::new(),
            refuses_relaying: AtomicBool::new(false),
            admitted_until: AtomicU64::new(NEVER.0),
            renew_at: AtomicU64::new(NEVER.0),
            connection: Box::new(connection),
        }))
    }

    /// The id of the link.
    #[must_use]
    pub fn id(&self) -> LinkId {
        self.0.id
    }

    /// The peer, authenticated.
    #[must_use]
    pub fn node(&self) -> NodeId {
        self.0.node
    }

    /// The peer's current address. That of a relayed peer is not known, and is `0.0.0.0:0`.
    #[must_use]
    pub fn addr(&self) -> SocketAddr {
        self.0.connection.addr().unwrap_or(self.0.addr)
    }

    /// Whether the handshake has left open if the peer is of the last release or an earlier one.
    #[doc(hidden)]
    pub fn is_unversioned(&self) -> bool {
        self.0.connection.is_unversioned()
    }

    /// How the peer is reached.
    #[must_use]
    pub fn path(&self) -> Path {
        self.0.connection.path()
    }

    /// The address at which the peer is dialled on the same path.
    #[doc(hidden)]
    pub fn addr_to_dial(&self) -> SocketAddr {
        self.0.connection.mapped_addr().unwrap_or_else(|| self.addr())
    }

    /// The address from which the peer's own packets come, and at which it may be dialled later.
    #[doc(hidden)]
    pub fn seen_at(&self) -> Option<SocketAddr> {
        self.0.connection.addr()
    }

    /// The number of packets that the peer has acknowledged. While it grows, the path works in both
    /// directions.
    #[doc(hidden)]
    pub fn acknowledged(&self) -> u64 {
        self.0.connection.acknowledged()
    }

    /// Whether this node dialled.
    #[must_use]
    pub fn dialled(&self) -> bool {
        self.0.dialled
    }

    /// The smoothed round-trip time, if the transport measures it.
    #[must_use]
    pub fn rtt(&self) -> Option<Duration> {
        self.0.connection.rtt()
    }

    /// The shortest round trip of the last seconds, which load does not lengthen.
    #[must_use]
    pub fn recent_min_rtt(&self) -> Option<Duration> {
        self.0.connection.recent_min_rtt()
    }

    /// The UDP datagrams that were sent for this link; `None` without UDP.
    #[must_use]
    pub fn datagrams(&self) -> Option<Datagrams> {
        self.0.connection.datagrams()
    }

    /// What the link carried so far.
    #[must_use]
    pub fn traffic(&self) -> Traffic {
        self.0.traffic.get()
    }

    /// Queues a message. A digest replaces an older one that still waits.
    ///
    /// # Errors
    /// [`SendError`]; the message was not queued.
    pub fn send(&self, lane: Lane, message: Bytes) -> Result<(), SendError> {
        self.0.outbox.push(lane, message)
    }

    /// Like [`Link::send`], but waits while the lane is full.
    #[doc(hidden)]
    pub async fn send_when_ready(&self, lane: Lane, message: Bytes) -> Result<(), SendError> {
        loop {
            let changed = self.0.outbox.wake_senders.notified();
            match self.send(lane, message.clone()) {
                Err(SendError::Full) => changed.await,
                result => return result,
            }
        }
    }

    /// Waits until the link has ended.
    #[doc(hidden)]
    pub async fn closed(&self) {
        loop {
            let changed = self.0.outbox.wake_senders.notified();
            if self.0.outbox.is_closed() {
                return;
            }
            changed.await;
        }
    }

    /// Whether so many new frames are queued that their author should pause (backpressure). A peer
    /// that has stopped reading does not count as busy, so it holds up nobody.
    #[doc(hidden)]
    pub fn is_busy(&self) -> bool {
        self.0.outbox.is_busy()
    }

    /// Whether the records that are queued or in flight will take long to arrive.
    #[doc(hidden)]
    pub fn is_congested(&self) -> bool {
        let (bytes, connection) = (self.0.outbox.undelivered_records(), &self.0.connection);
        bytes >= CONGESTED_BYTES
            && connection.rtt().zip(connection.congestion_window()).is_some_and(|(rtt, window)| {
                rtt.mul_f64(bytes as f64 / window.max(1) as f64) > rtt + CONGESTED_DELAY
            })
    }

    /// The bytes of large batches that have arrived, also of incomplete ones.
    #[doc(hidden)]
    pub fn large_batch_bytes(&self) -> u64 {
        self.traffic_counters().progress()
    }

    /// Ends the link and drops what waits. [`Event::Down`](super::Event::Down) follows.
    pub fn close(&self, why: Close) {
        self.end(Down::ClosedHere(why));
    }

    pub(crate) fn outbox(&self) -> &Outbox {
        &self.0.outbox
    }

    pub(crate) fn traffic_counters(&self) -> &TrafficCounters {
        &self.0.traffic
    }

    pub(crate) fn read_rate(&self) -> &ReadRate {
        &self.0.read_rate
    }

    /// How long the handshake took, if this node dialled over QUIC.
    #[doc(hidden)]
    pub fn handshake(&self) -> Option<Duration> {
        if self.0.dialled { self.0.handshake.get().copied() } else { None }
    }

    pub(crate) fn set_handshake(&self, took: Duration) {
        self.0.handshake.get_or_init(|| took);
    }

    /// The number of messages in all lanes.
    #[doc(hidden)]
    pub fn unsent(&self) -> usize {
        self.0.outbox.unsent()
    }

    #[doc(hidden)]
    pub fn age(&self) -> Duration {
        self.0.since.elapsed()
    }

    /// When the peer's admission ends.
    pub(crate) fn admitted_until(&self) -> WallMs {
        WallMs(self.0.admitted_until.load(Ordering::Relaxed))
    }

    /// Records when the peer's admission expires, and schedules a new handshake after three
    /// quarters of the remaining time.
    pub(crate) fn set_admitted_until(&self, until: WallMs, now: WallMs) {
        let left = until.0.saturating_sub(now.0);
        let renew_at = if until == NEVER { NEVER.0 } else { until.0 - left / 4 };
        self.0.admitted_until.store(until.0, Ordering::Relaxed);
        self.0.renew_at.store(renew_at, Ordering::Relaxed);
    }

    /// Whether this end should dial again, because the peer's admission ends soon. True only once.
    pub(crate) fn take_renewal(&self, now: WallMs) -> bool {
        let due = self.0.dialled && self.0.renew_at.load(Ordering::Relaxed) <= now.0;
        if due {
            self.0.renew_at.store(NEVER.0, Ordering::Relaxed);
        }
        due
    }

    /// Checks again whether the peer is admitted, and until when.
    pub(crate) fn check_admission(&self, trust: &Trust) -> Result<WallMs, NotAdmitted> {
        self.0.connection.check_admission(&self.0.node, trust)
    }

    /// Why the link ended; `None` while it is up.
    #[doc(hidden)]
    pub fn ended(&self) -> Option<Down> {
        self.0.ended.get().copied()
    }

    /// Notes why the link is about to end. Only the first reason counts.
    pub(crate) fn will_end(&self, why: Down) {
        let _ = self.0.ended.set(why);
    }

    /// Ends the link. Only the first reason counts.
    pub(crate) fn end(&self, why: Down) {
        self.will_end(why);
        self.0.outbox.close();
        self.0.connection.close(why.code());
    }
}

impl fmt::Debug for Link {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let direction = if self.0.dialled { "to" } else { "from" };
        write!(f, "Link({} {direction} {:?} {})", self.0.id.0, self.0.node, self.0.addr)
    }
}

#[cfg(test)]
mod tests;
