//! The handle of a link, and its outbox. Each of the five lanes has a bounded queue. One writer
//! takes whole batches from them, so priorities and bounds are the same for all transports.
//!
//! ```text
//! Link::send ─► control 64 KiB │ digest: newest │ broadcast, delta 1 MiB │ bulk 3 MiB ─► writer
//! ```
//!
//! The writer never waits for more messages. Those queued while it is busy form the next batch, so
//! batches grow with the load.

use std::collections::VecDeque;
use std::fmt;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use knhk_mesh_core::admission::{NEVER, NotAdmitted};
use knhk_mesh_core::gossip::reconcile::MAX_RECORD_BYTES;
use knhk_mesh_core::identity::NodeId;
use knhk_mesh_core::messages::{Close, Lane, subject};
use knhk_mesh_core::time::WallMs;
use tokio::sync::Notify;
use tokio::time::Instant;

use super::counters::{Datagrams, Traffic, TrafficCounters};
use super::limits::ReadRate;
use super::{Down, Path};
use crate::admission::Trust;
use crate::protocol::batch::{MAX_MESSAGE_BYTES, MAX_MESSAGES};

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

    /// The number of ACKs received from the peer. While it grows, the path works in both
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
    pub(crate) async fn send_when_ready(
        &self,
        lane: Lane,
        message: Bytes,
    ) -> Result<(), SendError> {
        loop {
            let changed = self.0.outbox.wake_senders.notified();
            match self.send(lane, message.clone()) {
                Err(SendError::Full) => changed.await,
                result => return result,
            }
        }
    }

    /// Waits until the link has ended.
    pub(crate) async fn closed(&self) {
        loop {
            let changed = self.0.outbox.wake_senders.notified();
            if self.0.outbox.lock().phase == Phase::Closed {
                return;
            }
            changed.await;
        }
    }

    /// Whether so many new frames are queued that their author should pause (backpressure). A peer
    /// that has stopped reading does not count as busy, so it holds up nobody.
    #[doc(hidden)]
    pub fn is_busy(&self) -> bool {
        let state = self.0.outbox.lock();
        let waiting = |lane: Lane| state.queues[lane as usize].bytes;
        waiting(Lane::Broadcast) + waiting(Lane::Delta) > BUSY_BYTES
            && state.taken.elapsed() < STALLED_AFTER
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
        self.0.handshake.get().copied().filter(|_| self.0.dialled)
    }

    pub(crate) fn set_handshake(&self, took: Duration) {
        self.0.handshake.get_or_init(|| took);
    }

    /// The number of messages in all lanes.
    #[doc(hidden)]
    pub fn unsent(&self) -> usize {
        self.0.outbox.lock().queues.iter().map(|queue| queue.messages.len()).sum()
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

/// The target size of a batch. Only a single larger message exceeds it.
const BATCH_BYTES: usize = 64 * 1_024;
/// A link is busy above this many queued bytes of new frames. The rest of the lanes' capacity is
/// left for forwarded frames.
const BUSY_BYTES: usize = 256 * 1_024;
/// A peer counts as stalled if the writer took no batch for this long.
const STALLED_AFTER: Duration = Duration::from_secs(1);
/// Every so many batches the bulk lane has top priority, so that a stream of new frames cannot
/// starve repair and direct messages.
const BULK_EVERY: u64 = 8;
/// An empty queue frees its buffer if its capacity is above this.
const MAX_IDLE_CAPACITY: usize = 32;

/// Why a message was not queued.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, thiserror::Error)]
pub enum SendError {
    /// The lane is full. It empties as the peer reads.
    #[error("the lane is full")]
    Full,
    /// The message is larger than the largest message, or than the whole lane.
    #[error("the message is larger than its lane takes")]
    TooLarge,
    /// The link ended or is about to end.
    #[error("the link is closed")]
    Closed,
}

/// Messages of one lane that are sent together.
pub(crate) struct Batch {
    pub(crate) lane: Lane,
    pub(crate) messages: Vec<Bytes>,
}

#[derive(Default)]
struct Queue {
    messages: VecDeque<Bytes>,
    bytes: usize,
}

impl Queue {
    fn push(&mut self, message: Bytes, capacity: usize) -> Result<(), SendError> {
        if self.bytes + message.len() > capacity {
            return Err(SendError::Full);
        }
        self.bytes += message.len();
        self.messages.push_back(message);
        Ok(())
    }

    /// Drops the message that `new` replaces: an older heartbeat, or a digest of the same scope.
    fn remove_outdated(&mut self, new: &Bytes) {
        self.messages.retain(|message| subject(message) != subject(new));
        self.bytes = self.messages.iter().map(Bytes::len).sum();
    }

    fn take_batch(&mut self) -> Vec<Bytes> {
        let mut count = 0;
        let mut bytes = 0;
        for message in self.messages.iter().take(MAX_MESSAGES) {
            if count > 0 && bytes + message.len() > BATCH_BYTES {
                break;
            }
            count += 1;
            bytes += message.len();
        }
        self.bytes -= bytes;
        let taken = self.messages.drain(..count).collect();
        if self.messages.is_empty() && self.messages.capacity() > MAX_IDLE_CAPACITY {
            self.messages = VecDeque::new();
        }
        taken
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Phase {
    Open,
    /// New messages are refused, and queued ones are still written.
    Draining,
    Closed,
}

struct State {
    phase: Phase,
    flushed: bool,
    writer_waits: bool,
    /// Whether a message was refused for a full lane since the last batch.
    was_full: bool,
    /// The number of batches that the writer took.
    batches: u64,
    /// When the writer took the last batch, or was woken for it.
    taken: Instant,
    /// By lane.
    queues: [Queue; Lane::ALL.len()],
}

/// The send queues of one link.
pub(crate) struct Outbox {
    state: Mutex<State>,
    wake_writer: Notify,
    wake_flushed: Notify,
    /// Notified when a full lane may have space again, and when the link ends.
    wake_senders: Notify,
}

impl Outbox {
    fn new() -> Self {
        let state = State {
            phase: Phase::Open,
            flushed: false,
            writer_waits: false,
            was_full: false,
            batches: 0,
            taken: Instant::now(),
            queues: Default::default(),
        };
        Outbox {
            state: Mutex::new(state),
            wake_writer: Notify::new(),
            wake_flushed: Notify::new(),
            wake_senders: Notify::new(),
        }
    }

    fn push(&self, lane: Lane, message: Bytes) -> Result<(), SendError> {
        if message.len() > capacity(lane).min(MAX_MESSAGE_BYTES) {
            return Err(SendError::TooLarge);
        }
        let mut state = self.lock();
        if state.phase != Phase::Open {
            return Err(SendError::Closed);
        }
        let queue = &mut state.queues[lane as usize];
        if lane == Lane::Digest {
            queue.remove_outdated(&message);
        }
        let pushed = queue.push(message, capacity(lane));
        state.was_full |= pushed.is_err();
        let wake = pushed.is_ok() && std::mem::take(&mut state.writer_waits);
        if wake {
            state.taken = Instant::now();
        }
        drop(state);
        if wake {
            self.wake_writer.notify_one();
        }
        pushed
    }

    /// Waits for the next batch of the most urgent lane. Returns `None` when there is nothing left
    /// to write before the link ends. Only the writer of the link may call this.
    pub(crate) async fn next(&self) -> Option<Batch> {
        loop {
            {
                let mut state = self.lock();
                let waits = |lane: &Lane| !state.queues[*lane as usize].messages.is_empty();
                let bulk = (state.batches % BULK_EVERY == BULK_EVERY - 1).then_some(Lane::Bulk);
                if let Some(lane) = bulk.into_iter().chain(Lane::ALL).find(waits) {
                    if std::mem::take(&mut state.was_full) {
                        self.wake_senders.notify_waiters();
                    }
                    state.batches += 1;
                    state.taken = Instant::now();
                    return Some(Batch {
                        lane,
                        messages: state.queues[lane as usize].take_batch(),
                    });
                }
                if state.phase != Phase::Open {
                    return None;
                }
                state.writer_waits = true;
            }
            self.wake_writer.notified().await;
        }
    }

    /// Refuses new messages. Those that wait are still written.
    pub(crate) fn drain(&self) {
        let mut state = self.lock();
        if state.phase == Phase::Open {
            state.phase = Phase::Draining;
        }
        drop(state);
        self.wake_writer.notify_one();
    }

    /// Refuses new messages and drops those that wait.
    fn close(&self) {
        let mut state = self.lock();
        state.phase = Phase::Closed;
        state.queues = Default::default();
        drop(state);
        self.wake_senders.notify_waiters();
        self.wake_writer.notify_one();
    }

    /// The writer has ended: the peer has everything, or the link is lost.
    pub(crate) fn set_flushed(&self) {
        self.lock().flushed = true;
        self.wake_flushed.notify_waiters();
    }

    /// Waits for [`Outbox::set_flushed`].
    pub(crate) async fn flushed(&self) {
        loop {
            let notified = self.wake_flushed.notified();
            if self.lock().flushed {
                return;
            }
            notified.await;
        }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The capacity of a lane's queue in bytes.
const fn capacity(lane: Lane) -> usize {
    match lane {
        Lane::Control | Lane::Digest => 64 * 1_024,
        // A few frames of the maximum size, 256 KiB.
        Lane::Broadcast | Lane::Delta => 1 << 20,
        // A repair session queues its records, proofs and digests at once. What does not fit is
        // dropped, and has to wait for another session.
        Lane::Bulk => MAX_RECORD_BYTES + (1 << 20),
    }
}

#[cfg(test)]
mod tests;
