//! Counters for the traffic of a link, and for the handshakes and batches that a transport refused.

use std::ops::AddAssign;
use std::sync::atomic::{AtomicU64, Ordering};

use crate::protocol::batch::BatchError;

/// The traffic of one link, or of all links of a node since it started. Bytes are those of batches
/// as sent, without the overhead of QUIC, TLS, TCP and UDP.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Traffic {
    /// Bytes received.
    pub bytes_in: u64,
    /// Bytes sent.
    pub bytes_out: u64,
    /// Messages received.
    pub messages_in: u64,
    /// Messages sent.
    pub messages_out: u64,
}

impl AddAssign for Traffic {
    fn add_assign(&mut self, more: Traffic) {
        self.bytes_in += more.bytes_in;
        self.bytes_out += more.bytes_out;
        self.messages_in += more.messages_in;
        self.messages_out += more.messages_out;
    }
}

/// The UDP datagrams that were sent for a link since its handshake began, acknowledgements
/// included.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Datagrams {
    /// Datagrams sent.
    pub count: u64,
    /// Bytes in them, without the headers of UDP and IP.
    pub bytes: u64,
}

/// Counts the [`Traffic`] of one link.
#[derive(Default)]
pub(crate) struct TrafficCounters {
    bytes_in: AtomicU64,
    bytes_out: AtomicU64,
    messages_in: AtomicU64,
    messages_out: AtomicU64,
    /// The bytes of large batches that have arrived, also of incomplete ones.
    progress: AtomicU64,
}

impl TrafficCounters {
    pub(crate) fn received(&self, bytes: usize, messages: usize) {
        self.bytes_in.fetch_add(bytes as u64, Ordering::Relaxed);
        self.messages_in.fetch_add(messages as u64, Ordering::Relaxed);
    }

    pub(crate) fn sent(&self, bytes: usize, messages: usize) {
        self.bytes_out.fetch_add(bytes as u64, Ordering::Relaxed);
        self.messages_out.fetch_add(messages as u64, Ordering::Relaxed);
    }

    pub(crate) fn advance(&self, bytes: usize) {
        self.progress.fetch_add(bytes as u64, Ordering::Relaxed);
    }

    pub(crate) fn progress(&self) -> u64 {
        self.progress.load(Ordering::Relaxed)
    }

    pub(crate) fn get(&self) -> Traffic {
        Traffic {
            bytes_in: self.bytes_in.load(Ordering::Relaxed),
            bytes_out: self.bytes_out.load(Ordering::Relaxed),
            messages_in: self.messages_in.load(Ordering::Relaxed),
            messages_out: self.messages_out.load(Ordering::Relaxed),
        }
    }
}

/// Why a handshake or a batch was refused. Both ends count a refused handshake.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum Refusal {
    /// The peer has another key than the dialled one.
    WrongKey,
    /// The peer is not admitted.
    NotAdmitted,
    /// The peer belongs to another mesh or speaks another version.
    OtherMesh,
    /// The peer did not prove its identity.
    BadProof,
    /// The handshake took too long.
    TimedOut,
    /// Too many handshakes were under way.
    Busy,
    /// All links were in use.
    Full,
    /// The peer is this node itself.
    Myself,
    /// A batch ended early.
    Truncated,
    /// A batch or message was above the limits.
    Oversize,
    /// A batch was malformed in another way.
    Malformed,
}

impl Refusal {
    /// All reasons.
    pub const ALL: [Refusal; 11] = [
        Refusal::WrongKey,
        Refusal::NotAdmitted,
        Refusal::OtherMesh,
        Refusal::BadProof,
        Refusal::TimedOut,
        Refusal::Busy,
        Refusal::Full,
        Refusal::Myself,
        Refusal::Truncated,
        Refusal::Oversize,
        Refusal::Malformed,
    ];

    /// A short name for telemetry and JSON.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Refusal::WrongKey => "wrong_key",
            Refusal::NotAdmitted => "not_admitted",
            Refusal::OtherMesh => "other_mesh",
            Refusal::BadProof => "bad_proof",
            Refusal::TimedOut => "timed_out",
            Refusal::Busy => "busy",
            Refusal::Full => "full",
            Refusal::Myself => "myself",
            Refusal::Truncated => "truncated",
            Refusal::Oversize => "oversize",
            Refusal::Malformed => "malformed",
        }
    }
}

impl From<BatchError> for Refusal {
    fn from(error: BatchError) -> Self {
        match error {
            BatchError::Truncated => Refusal::Truncated,
            BatchError::Oversize => Refusal::Oversize,
            _ => Refusal::Malformed,
        }
    }
}

/// How often a transport refused something since it was bound.
#[derive(Debug, Default)]
pub struct Counters {
    refused: [AtomicU64; Refusal::ALL.len()],
}

impl Counters {
    /// The count of one reason.
    #[must_use]
    pub fn refused(&self, reason: Refusal) -> u64 {
        self.refused[reason as usize].load(Ordering::Relaxed)
    }

    /// The name and count of every reason.
    #[must_use]
    pub fn all(&self) -> Vec<(&'static str, u64)> {
        Refusal::ALL.map(|reason| (reason.name(), self.refused(reason))).to_vec()
    }

    pub(crate) fn count(&self, reason: Refusal) {
        self.refused[reason as usize].fetch_add(1, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_reason_has_its_own_counter() {
        let counters = Counters::default();
        for (position, reason) in Refusal::ALL.into_iter().enumerate() {
            assert_eq!(reason as usize, position);
            (0..=position).for_each(|_| counters.count(reason));
        }
        let counted = Refusal::ALL.map(|reason| counters.refused(reason));
        assert_eq!(counted, [1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11]);
    }
}
