//! Who received what, and when.

use std::ops::Range;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering::Relaxed};
use std::time::{Duration, Instant};

/// Bytes of each message. The first eight are its number.
const MESSAGE_BYTES: usize = 256;

/// The message with this number.
pub fn message(number: u64) -> Vec<u8> {
    let mut bytes = number.to_le_bytes().to_vec();
    // A simple generator makes the rest, so that it cannot be compressed.
    let mut state = number.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1;
    while bytes.len() < MESSAGE_BYTES {
        state ^= state << 13;
        state ^= state >> 7;
        state ^= state << 17;
        bytes.extend(state.to_le_bytes());
    }
    bytes
}

/// Counts what the applications of all nodes receive.
pub struct Receipts {
    start: Instant,
    /// How many nodes received each message.
    copies: Vec<AtomicUsize>,
    /// When the last of them received it, in nanoseconds from the start.
    last: Vec<AtomicU64>,
    total: AtomicUsize,
}

impl Receipts {
    pub fn new(messages: usize) -> Self {
        Receipts {
            start: Instant::now(),
            copies: (0..messages).map(|_| AtomicUsize::new(0)).collect(),
            last: (0..messages).map(|_| AtomicU64::new(0)).collect(),
            total: AtomicUsize::new(0),
        }
    }

    /// The application of a node, which is not the sender, received `message`.
    pub fn received(&self, message: &[u8]) {
        let now = self.start.elapsed().as_nanos() as u64;
        let number = message.first_chunk().map_or(u64::MAX, |bytes| u64::from_le_bytes(*bytes));
        let number = number as usize;
        if let (Some(copies), Some(last)) = (self.copies.get(number), self.last.get(number)) {
            last.fetch_max(now, Relaxed);
            copies.fetch_add(1, Relaxed);
            self.total.fetch_add(1, Relaxed);
        }
    }

    /// The number of deliveries so far.
    pub fn total(&self) -> usize {
        self.total.load(Relaxed)
    }

    /// Waits until there are `wanted` deliveries, or until `patience` passes without a new one.
    pub async fn wait_for(&self, wanted: usize, patience: Duration) {
        let mut seen = self.total();
        let mut since = Instant::now();
        while seen < wanted && since.elapsed() < patience {
            tokio::time::sleep(Duration::from_micros(500)).await;
            if self.total() > seen {
                seen = self.total();
                since = Instant::now();
            }
        }
    }

    /// How long after `sent` the last of `wanted` nodes received the message; `None` if not all
    /// did.
    pub fn last_after(&self, number: usize, sent: Instant, wanted: usize) -> Option<Duration> {
        let complete = self.copies[number].load(Relaxed) >= wanted;
        let last = self.start + Duration::from_nanos(self.last[number].load(Relaxed));
        complete.then(|| last - sent)
    }

    /// How long after `began` the last of these messages was received anywhere.
    pub fn last_of(&self, numbers: Range<usize>, began: Instant) -> Duration {
        let last = self.last[numbers].iter().map(|last| last.load(Relaxed)).max().unwrap_or(0);
        self.start + Duration::from_nanos(last) - began
    }
}
