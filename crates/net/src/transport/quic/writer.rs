//! Writes the batches of a link to its connection. Each [`Class`] has a loop of its own, and a
//! limit on what the peer has not acknowledged. So data never uses up the send window or the peer's
//! streams, and a heartbeat or a vote is written at once.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::pin::pin;
use std::task::Poll;
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt as _;
use knhk_mesh_core::messages::{Close, Lane};
use quinn::{Connection, SendStream, VarInt};
use tokio::time::timeout;

use super::endpoint::{send_window, uni_streams};
use crate::protocol::batch;
use crate::transport::link::CONGESTED_BYTES;
use crate::transport::link::outbox::{Batch, Class, Priority};
use crate::transport::{Down, Link, Profile};

/// A link ends if a write waits for credit this long, and nothing else is sent either.
const STALL_TIMEOUT: Duration = Duration::from_secs(10);
/// How often a waiting write looks for progress.
const STALL_CHECK: Duration = Duration::from_secs(1);
/// Each stream has a QUIC priority of its own. Those of one level repeat after so many streams.
const STREAMS_PER_LEVEL: i32 = 1 << 29;
/// The reset code of a stream that the writer abandoned.
const ABANDONED: VarInt = VarInt::from_u32(1);

/// Why a batch could not be written.
#[derive(Debug, thiserror::Error)]
pub(super) enum WriteError {
    #[error("the connection is lost")]
    Lost,
    #[error("the peer gives no credit")]
    Stalled,
}

/// The streams of one class that are not known to be acknowledged, oldest first.
#[derive(Default)]
struct Unacknowledged(VecDeque<(SendStream, Priority, usize)>);

impl Unacknowledged {
    fn bytes(&self, counts: impl Fn(Priority) -> bool) -> usize {
        self.0.iter().filter(|(_, priority, _)| counts(*priority)).map(|(.., bytes)| bytes).sum()
    }

    /// Waits until at least one stream is acknowledged or lost, and removes it.
    async fn remove_some(&mut self) {
        let before = self.0.len();
        while self.0.front().is_some_and(|(stream, ..)| stream.stopped().now_or_never().is_some()) {
            self.0.pop_front();
        }
        if self.0.len() == before {
            // A later stream with a higher priority may be the first.
            let mut all: Vec<_> = self.0.iter().map(|(it, ..)| Box::pin(it.stopped())).collect();
            let first = poll_fn(|cx| {
                let at = all.iter_mut().position(|stopped| stopped.poll_unpin(cx).is_ready());
                at.map_or(Poll::Pending, Poll::Ready)
            });
            let at = first.await;
            self.0.remove(at);
        }
    }
}

/// Writes batches until the link ends. If this node ends it, the connection is closed only after
/// the peer has acknowledged everything, because closing discards data in flight.
pub(super) async fn write_batches(
    link: Link,
    connection: Connection,
    compress: bool,
    profile: Profile,
) {
    let (streams, bytes) = (uni_streams(profile) as usize, send_window(profile));
    let write = |class, limits| write_class(&link, &connection, compress, class, limits);
    let (urgent, requests, data) = tokio::join!(
        biased;
        write(Class::Urgent, (streams, bytes)),
        write(Class::Requests, (streams / 4, bytes / 4)),
        write(Class::Data, (streams / 2, bytes / 2)),
    );
    if link.ended().is_none() && connection.close_reason().is_none() {
        for (stream, ..) in urgent.0.iter().chain(&requests.0).chain(&data.0) {
            let _ = stream.stopped().await;
        }
        link.end(Down::ClosedHere(Close::Leaving));
    }
    link.outbox().set_flushed();
}

async fn write_class(
    link: &Link,
    connection: &Connection,
    compress: bool,
    class: Class,
    (max_streams, max_bytes): (usize, usize),
) -> Unacknowledged {
    let mut sent = Unacknowledged::default();
    loop {
        let records = sent.bytes(Priority::has_records);
        if class == Class::Data {
            link.outbox().set_unacknowledged(records);
        }
        if sent.0.len() >= max_streams || sent.bytes(|_| true) >= max_bytes {
            sent.remove_some().await;
            continue;
        }
        let batch = tokio::select! {
            biased;
            batch = link.outbox().next_of(Some(class)) => batch,
            // Acknowledgements wake the task only while the link may count as congested.
            () = sent.remove_some(), if records >= CONGESTED_BYTES => continue,
        };
        let Some(batch) = batch else { return sent };
        match write_batch(link, connection, &batch, compress).await {
            Ok(stream) => sent.0.extend(stream.map(|(it, bytes)| (it, batch.priority, bytes))),
            Err(WriteError::Stalled) => link.end(Down::Stalled),
            // The reader reports the end, which also ends the other loops.
            Err(WriteError::Lost) => return sent,
        }
    }
}

/// Writes a batch. Returns its stream and its size, unless it was sent in a datagram.
async fn write_batch(
    link: &Link,
    connection: &Connection,
    batch: &Batch,
    compress: bool,
) -> Result<Option<(SendStream, usize)>, WriteError> {
    let bytes = batch::encode(batch.lane, &batch.messages, compress);
    let size = bytes.len();
    link.traffic_counters().sent(size, batch.messages.len());
    if batch.lane == Lane::Digest && fits_datagram(connection, size) {
        // A lost digest does no harm, because the next one replaces it.
        let _ = connection.send_datagram(bytes);
        return Ok(None);
    }
    Ok(Some((write_stream(connection, batch.priority, bytes).await?, size)))
}

/// Whether a datagram fits into a packet and into the send buffer. A full buffer would drop its
/// oldest datagram.
fn fits_datagram(connection: &Connection, bytes: usize) -> bool {
    connection.max_datagram_size().is_some_and(|max| bytes <= max)
        && connection.datagram_send_buffer_space() >= bytes
}

/// Writes `bytes` as one whole stream.
pub(super) async fn write_stream(
    connection: &Connection,
    priority: Priority,
    bytes: Bytes,
) -> Result<SendStream, WriteError> {
    let opened = unless_stalled(connection, connection.open_uni()).await?;
    let mut stream = opened.map_err(|_| WriteError::Lost)?;
    let level: i32 = match priority {
        Priority::Control | Priority::Digest => 2,
        Priority::Requests => 1,
        Priority::Broadcast | Priority::Delta => 0,
        Priority::Bulk => -1,
        Priority::Files => -2,
    };
    // Older streams go first. With round-robin, all batches would arrive late and out of order.
    let place = (stream.id().index() % STREAMS_PER_LEVEL as u64) as i32;
    stream.set_priority(level * STREAMS_PER_LEVEL - place).map_err(|_| WriteError::Lost)?;
    let Ok(written) = unless_stalled(connection, stream.write_chunk(bytes)).await else {
        // To the peer, a stream that is dropped looks complete, and a reset one does not.
        let _ = stream.reset(ABANDONED);
        return Err(WriteError::Stalled);
    };
    written.map_err(|_| WriteError::Lost)?;
    stream.finish().map_err(|_| WriteError::Lost)?;
    Ok(stream)
}

/// Waits for `write` as long as the connection sends stream data, which may be ahead of it.
async fn unless_stalled<T>(
    connection: &Connection,
    write: impl Future<Output = T>,
) -> Result<T, WriteError> {
    let mut write = pin!(write);
    let (mut frames, mut stalled) = (None, Duration::ZERO);
    while stalled < STALL_TIMEOUT {
        if let Ok(written) = timeout(STALL_CHECK, &mut write).await {
            return Ok(written);
        }
        let now = connection.stats().frame_tx.stream;
        let has_sent = frames.replace(now).is_some_and(|before| before < now);
        stalled = if has_sent { Duration::ZERO } else { stalled + STALL_CHECK };
    }
    Err(WriteError::Stalled)
}
