//! The send queues of a link. Each priority has a bounded queue, from which the writer takes whole
//! batches, so priorities and bounds are the same for all transports.
//!
//! ```text
//!   urgent     control 64 KiB │ digest: newest
//!   requests   long requests and answers 3 MiB
//!   data       broadcast, delta 1 MiB │ repair and mail 3 MiB │ files and streams 1 MiB
//! ```
//!
//! The writer never waits for more messages. Those queued while it is busy form the next batch, so
//! batches grow with the load.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use knhk_mesh_core::gossip::reconcile::MAX_RECORD_BYTES;
use knhk_mesh_core::messages::{Lane, is_call, subject};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;

use crate::protocol::batch::{MAX_MESSAGE_BYTES, MAX_MESSAGES, is_transfer};

/// The target size of a batch. Only a single larger message exceeds it.
const BATCH_BYTES: usize = 64 * 1_024;
/// A link is busy above this many queued bytes of new frames. The rest of the lanes' capacity is
/// left for forwarded frames.
const BUSY_BYTES: usize = 256 * 1_024;
/// A peer counts as stalled if the writer took no batch for this long.
const STALLED_AFTER: Duration = Duration::from_secs(1);
/// One in so many batches of data is repair or mail, and one is a file, if these wait. So a stream
/// of new frames cannot starve them.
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

/// The queues of a link, most urgent first. They are the lanes, but bulk is divided in three.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Priority {
    Control,
    Digest,
    /// Long requests and answers, such as the entries of a Raft log.
    Requests,
    Broadcast,
    Delta,
    Bulk,
    Files,
}

/// Priorities that a writer may serve independently of the others.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Class {
    Urgent,
    Requests,
    Data,
}

impl Priority {
    const ALL: [Priority; 7] = {
        use Priority::{Broadcast, Bulk, Control, Delta, Digest, Files, Requests};
        [Control, Digest, Requests, Broadcast, Delta, Bulk, Files]
    };

    fn of(lane: Lane, message: &[u8]) -> Self {
        match lane {
            Lane::Control => Priority::Control,
            Lane::Digest => Priority::Digest,
            Lane::Broadcast => Priority::Broadcast,
            Lane::Delta => Priority::Delta,
            Lane::Bulk if is_call(message) => Priority::Requests,
            Lane::Bulk if is_transfer(message) => Priority::Files,
            Lane::Bulk => Priority::Bulk,
        }
    }

    const fn lane(self) -> Lane {
        match self {
            Priority::Control => Lane::Control,
            Priority::Digest => Lane::Digest,
            Priority::Broadcast => Lane::Broadcast,
            Priority::Delta => Lane::Delta,
            Priority::Requests | Priority::Bulk | Priority::Files => Lane::Bulk,
        }
    }

    const fn class(self) -> Class {
        match self {
            Priority::Control | Priority::Digest => Class::Urgent,
            Priority::Requests => Class::Requests,
            Priority::Broadcast | Priority::Delta | Priority::Bulk | Priority::Files => Class::Data,
        }
    }

    /// Whether the queue carries the records of gossip.
    pub(crate) const fn has_records(self) -> bool {
        matches!(self, Priority::Broadcast | Priority::Delta | Priority::Bulk)
    }

    /// The capacity of the queue in bytes.
    pub(super) const fn capacity(self) -> usize {
        match self {
            Priority::Control | Priority::Digest => 64 * 1_024,
            // A few frames of the maximum size, 256 KiB; or more ranges than a peer asks for.
            Priority::Broadcast | Priority::Delta | Priority::Files => 1 << 20,
            // A repair session queues its records, proofs and digests at once. What does not fit is
            // dropped, and has to wait for another session.
            Priority::Requests | Priority::Bulk => MAX_RECORD_BYTES + (1 << 20),
        }
    }
}

/// Messages of one queue that are sent together.
pub(crate) struct Batch {
    pub(crate) priority: Priority,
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
    /// The number of batches of data that the writer took.
    batches: u64,
    /// When the writer took the last batch of data, or there began to be some.
    taken: Instant,
    /// By priority.
    queues: [Queue; Priority::ALL.len()],
}

impl State {
    /// The queue of `class`, or of any class, from which the next batch comes.
    fn next_queue(&self, class: Option<Class>) -> Option<Priority> {
        let waits = |priority: &Priority| {
            class.is_none_or(|class| class == priority.class())
                && !self.queues[*priority as usize].messages.is_empty()
        };
        let first = Priority::ALL.into_iter().find(waits)?;
        let favoured = match self.batches % BULK_EVERY {
            turn if turn == BULK_EVERY - 1 => Priority::Bulk,
            turn if turn == BULK_EVERY / 2 - 1 => Priority::Files,
            _ => first,
        };
        Some(if first.class() == Class::Data && waits(&favoured) { favoured } else { first })
    }
}

/// The send queues of one link.
pub(crate) struct Outbox {
    state: Mutex<State>,
    wake_writer: Notify,
    wake_flushed: Notify,
    /// Notified when a full lane may have space again, and when the link ends.
    pub(super) wake_senders: Notify,
    /// The bytes of records that the writer has taken, and the peer has not acknowledged.
    unacknowledged: AtomicUsize,
}

impl Outbox {
    pub(super) fn new() -> Self {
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
            unacknowledged: AtomicUsize::new(0),
        }
    }

    pub(super) fn push(&self, lane: Lane, message: Bytes) -> Result<(), SendError> {
        let priority = Priority::of(lane, &message);
        if message.len() > priority.capacity().min(MAX_MESSAGE_BYTES) {
            return Err(SendError::TooLarge);
        }
        let mut state = self.state.lock();
        if state.phase != Phase::Open {
            return Err(SendError::Closed);
        }
        if priority.class() == Class::Data && state.next_queue(Some(Class::Data)).is_none() {
            state.taken = Instant::now();
        }
        let queue = &mut state.queues[priority as usize];
        if lane == Lane::Digest {
            queue.remove_outdated(&message);
        }
        let pushed = queue.push(message, priority.capacity());
        state.was_full |= pushed.is_err();
        let wake = pushed.is_ok() && std::mem::take(&mut state.writer_waits);
        drop(state);
        if wake {
            self.wake_writer.notify_waiters();
        }
        pushed
    }

    /// Waits for the next batch of the most urgent queue. Returns `None` when there is nothing left
    /// to write before the link ends. Only the writer of the link may call this.
    pub(crate) async fn next(&self) -> Option<Batch> {
        self.next_of(None).await
    }

    /// Like [`Outbox::next`], but only for `class` if there is one.
    pub(crate) async fn next_of(&self, class: Option<Class>) -> Option<Batch> {
        loop {
            let woken = self.wake_writer.notified();
            {
                let mut state = self.state.lock();
                if let Some(priority) = state.next_queue(class) {
                    if std::mem::take(&mut state.was_full) {
                        self.wake_senders.notify_waiters();
                    }
                    if priority.class() == Class::Data {
                        state.batches += 1;
                        state.taken = Instant::now();
                    }
                    let messages = state.queues[priority as usize].take_batch();
                    return Some(Batch { priority, lane: priority.lane(), messages });
                }
                if state.phase != Phase::Open {
                    return None;
                }
                state.writer_waits = true;
            }
            woken.await;
        }
    }

    pub(super) fn is_closed(&self) -> bool {
        self.state.lock().phase == Phase::Closed
    }

    pub(super) fn is_busy(&self) -> bool {
        let state = self.state.lock();
        let waiting = |priority: Priority| state.queues[priority as usize].bytes;
        waiting(Priority::Broadcast) + waiting(Priority::Delta) > BUSY_BYTES
            && state.taken.elapsed() < STALLED_AFTER
    }

    /// The number of messages in all queues.
    pub(super) fn unsent(&self) -> usize {
        self.state.lock().queues.iter().map(|queue| queue.messages.len()).sum()
    }

    pub(crate) fn set_unacknowledged(&self, bytes: usize) {
        self.unacknowledged.store(bytes, Ordering::Relaxed);
    }

    /// The bytes of records that are queued or in flight.
    pub(super) fn undelivered_records(&self) -> usize {
        let state = self.state.lock();
        let queues = Priority::ALL.into_iter().filter(|priority| priority.has_records());
        let queued: usize = queues.map(|priority| state.queues[priority as usize].bytes).sum();
        queued + self.unacknowledged.load(Ordering::Relaxed)
    }

    /// Refuses new messages. Those that wait are still written.
    pub(crate) fn drain(&self) {
        let mut state = self.state.lock();
        if state.phase == Phase::Open {
            state.phase = Phase::Draining;
        }
        drop(state);
        self.wake_writer.notify_waiters();
    }

    /// Refuses new messages and drops those that wait.
    pub(super) fn close(&self) {
        let mut state = self.state.lock();
        state.phase = Phase::Closed;
        state.queues = Default::default();
        drop(state);
        self.wake_senders.notify_waiters();
        self.wake_writer.notify_waiters();
    }

    /// The writer has ended: the peer has everything, or the link is lost.
    pub(crate) fn set_flushed(&self) {
        self.state.lock().flushed = true;
        self.wake_flushed.notify_waiters();
    }

    /// Waits for [`Outbox::set_flushed`].
    pub(crate) async fn flushed(&self) {
        loop {
            let notified = self.wake_flushed.notified();
            if self.state.lock().flushed {
                return;
            }
            notified.await;
        }
    }
}
