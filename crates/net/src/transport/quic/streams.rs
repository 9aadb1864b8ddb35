//! Reads the streams of one connection. Each batch has a stream of its own; a digest is sent in a
//! datagram if it fits.
//!
//! One task reads all open streams concurrently, so a large batch does not delay a small one. A
//! batch is delivered when its stream is complete. Nothing is read while the owner of the transport
//! takes no events; flow control then stalls the peer.

use std::future::poll_fn;
use std::task::{Context, Poll};

use bytes::Bytes;
use knhk_mesh_core::messages::Lane;
use quinn::{Connection, ReadError, RecvStream};
use tokio::sync::mpsc::Receiver;

use super::endpoint::uni_streams;
use crate::protocol::batch::{self, BatchError, HEADER_BYTES, Header};
use crate::transport::Link;
use crate::transport::state::TransportState;

/// The initial buffer size of a stream. Most small batches fit.
const INITIAL_BUFFER_BYTES: usize = 1_024;
/// The parts of a batch of this size count as the progress of a transfer.
const LARGE_BATCH_BYTES: usize = 16 * 1_024;

/// Reads batches until the connection ends or the peer breaks the protocol. If the relay task reads
/// the connection's datagrams, those with batches arrive through `forwarded`.
pub(super) async fn read_batches(
    local: &TransportState,
    link: &Link,
    connection: &Connection,
    mut forwarded: Option<Receiver<Bytes>>,
) {
    let max_streams = uni_streams(local.settings.profile) as usize;
    let mut streams: Vec<PartialBatch> = Vec::new();
    let mut accepts = true;
    let mut datagrams = true;

    while accepts || datagrams || !streams.is_empty() {
        let read = tokio::select! {
            // Digests are rare and must not starve. Open streams come before new ones.
            biased;
            datagram = next_datagram(connection, &mut forwarded), if datagrams => match datagram {
                Some(bytes) => check_datagram(bytes),
                None => {
                    datagrams = false;
                    continue;
                }
            },
            read = poll_fn(|cx| poll_any(link, &mut streams, cx)), if !streams.is_empty() => read,
            accepted = connection.accept_uni(), if accepts && streams.len() < max_streams => {
                match accepted {
                    Ok(stream) => streams.push(PartialBatch::new(stream)),
                    // What arrived before the end is still read.
                    Err(_) => accepts = false,
                }
                continue;
            }
        };

        let bytes = match read {
            Ok(Some(bytes)) => bytes,
            Ok(None) => continue,
            Err(error) => return local.protocol_error(link, error),
        };
        let (lane, messages) = match batch::decode(&bytes) {
            Ok(decoded) => decoded,
            Err(error) => return local.protocol_error(link, error),
        };

        if !local.deliver(link, bytes.len(), lane, messages).await {
            return;
        }
    }
}

async fn next_datagram(
    connection: &Connection,
    forwarded: &mut Option<Receiver<Bytes>>,
) -> Option<Bytes> {
    if let Some(forwarded) = forwarded {
        return forwarded.recv().await;
    }

    let datagram = connection.read_datagram().await.ok()?;
    // Without a copy, the much larger buffer of the packet would be kept.
    Some(Bytes::copy_from_slice(&datagram))
}

/// A datagram may be 0-RTT data, which an attacker can replay. So only the digest lane is allowed.
fn check_datagram(datagram: Bytes) -> Result<Option<Bytes>, BatchError> {
    match datagram.get(1) {
        Some(lane) if *lane != Lane::Digest as u8 => Err(BatchError::Unknown),
        _ => Ok(Some(datagram)),
    }
}

/// Returns the content of the next complete stream, or `None` if the peer reset it.
fn poll_any(
    link: &Link,
    streams: &mut Vec<PartialBatch>,
    cx: &mut Context<'_>,
) -> Poll<Result<Option<Bytes>, BatchError>> {
    for at in 0..streams.len() {
        if let Poll::Ready(read) = streams[at].poll(link, cx) {
            streams.swap_remove(at);
            return Poll::Ready(read);
        }
    }
    Poll::Pending
}

/// A stream, and what has arrived of its batch.
struct PartialBatch {
    stream: RecvStream,
    bytes: Vec<u8>,
    /// How many of these bytes have arrived.
    filled: usize,
    /// The length of header and body, once the header has arrived.
    length: Option<usize>,
}

impl PartialBatch {
    fn new(stream: RecvStream) -> Self {
        PartialBatch { stream, bytes: Vec::new(), filled: 0, length: None }
    }

    fn poll(
        &mut self,
        link: &Link,
        cx: &mut Context<'_>,
    ) -> Poll<Result<Option<Bytes>, BatchError>> {
        loop {
            if self.filled == self.bytes.len() {
                let step = self.read_size();
                // Grow exactly, so that an unfinished stream holds at most twice what it sent.
                self.bytes.reserve_exact(step);
                self.bytes.resize(self.filled + step, 0);
            }

            let count = match self.stream.poll_read(cx, &mut self.bytes[self.filled..]) {
                Poll::Pending => return Poll::Pending,
                Poll::Ready(Ok(0)) => return Poll::Ready(self.finish()),
                Poll::Ready(Ok(count)) => count,
                // The end of the connection is reported elsewhere.
                Poll::Ready(Err(ReadError::Reset(_) | ReadError::ConnectionLost(_))) => {
                    return Poll::Ready(Ok(None));
                }
                Poll::Ready(Err(_)) => return Poll::Ready(Err(BatchError::Truncated)),
            };

            self.filled += count;
            if let Err(error) = self.check_length() {
                return Poll::Ready(Err(error));
            }
            if self.length.is_some_and(|length| length >= LARGE_BATCH_BYTES) {
                link.traffic_counters().advance(count);
            }
        }
    }

    /// How many bytes to read next. The buffer doubles, up to one byte beyond the batch, which
    /// detects trailing data.
    fn read_size(&self) -> usize {
        let doubled = self.bytes.len().max(INITIAL_BUFFER_BYTES);
        match self.length {
            Some(length) => doubled.min(length - self.bytes.len() + 1),
            None => doubled,
        }
    }

    fn check_length(&mut self) -> Result<(), BatchError> {
        if self.length.is_none()
            && let Some(head) = self.bytes[..self.filled].first_chunk::<HEADER_BYTES>()
        {
            self.length = Some(HEADER_BYTES + Header::parse(head)?.body_bytes);
        }

        match self.length {
            Some(length) if self.filled > length => Err(BatchError::Trailing),
            _ => Ok(()),
        }
    }

    fn finish(&mut self) -> Result<Option<Bytes>, BatchError> {
        if self.length != Some(self.filled) {
            return Err(BatchError::Truncated);
        }

        let mut bytes = std::mem::take(&mut self.bytes);
        bytes.truncate(self.filled);
        // Messages are slices of this buffer and may be kept for long.
        bytes.shrink_to_fit();
        Ok(Some(bytes.into()))
    }
}
