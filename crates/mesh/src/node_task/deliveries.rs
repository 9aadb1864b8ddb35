//! A log of a scope's latest topic messages in delivery order, from which subscriptions resume.

use std::collections::{VecDeque, vec_deque};
use std::sync::Arc;

use knhk_mesh_core::time::WallMs;
use knhk_mesh_core::topics::Delivery;
use parking_lot::Mutex;

use super::position::{LogId, new_log_id};

/// The size of the log in bytes. It shares most of them with the authors' own logs.
const CAPACITY: usize = 16 << 20;
/// The memory that a delivery takes in addition to its frame.
const DELIVERY_OVERHEAD: usize = 128;

/// An offset in the log. Each message and each report of missed messages advances it by one.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(super) struct Cursor {
    /// `None` for the older messages that a new subscription replays, which are ordered by time.
    pub(super) number: Option<u64>,
    /// The latest publication time of any message up to here.
    pub(super) newest: WallMs,
}

impl Cursor {
    /// Moves past a message that was published at `time`.
    pub(super) fn advance(&mut self, time: WallMs) -> Cursor {
        *self =
            Cursor { number: self.number.map(|number| number + 1), newest: self.newest.max(time) };
        *self
    }
}

/// The end of a log. Every subscriber's queue has been offered all messages up to it.
#[derive(Debug)]
pub(super) struct End {
    pub(super) log: LogId,
    cursor: Mutex<Cursor>,
}

impl End {
    pub(super) fn cursor(&self) -> Cursor {
        *self.cursor.lock()
    }
}

#[derive(Debug)]
pub(super) struct Deliveries {
    pub(super) end: Arc<End>,
    /// Each delivery with the cursor before it.
    kept: VecDeque<(Cursor, Delivery)>,
    size: usize,
}

fn cost(delivery: &Delivery) -> usize {
    DELIVERY_OVERHEAD + if let Delivery::Frame(frame) = delivery { frame.len() } else { 0 }
}

impl Deliveries {
    pub(super) fn new() -> Self {
        let cursor = Mutex::new(Cursor { number: Some(0), newest: WallMs(0) });
        let end = Arc::new(End { log: new_log_id(), cursor });
        Deliveries { end, kept: VecDeque::new(), size: 0 }
    }

    /// Adds a delivery that ends at `after`.
    pub(super) fn push(&mut self, delivery: &Delivery, after: Cursor) {
        let mut end = self.end.cursor.lock();
        self.kept.push_back((std::mem::replace(&mut *end, after), delivery.clone()));
        self.size += cost(delivery);
        while self.size > CAPACITY
            && let Some((_, oldest)) = self.kept.pop_front()
        {
            self.size -= cost(&oldest);
        }
    }

    /// Returns the deliveries that hold everything after `number`; `None` if some are not kept.
    pub(super) fn after(&self, number: u64) -> Option<vec_deque::Iter<'_, (Cursor, Delivery)>> {
        let number = Some(number);
        let end = self.end.cursor();
        let first = match self.kept.partition_point(|(before, _)| before.number <= number) {
            all if number == end.number => all,
            later if number < end.number => later.checked_sub(1)?,
            _ => return None,
        };
        Some(self.kept.range(first..))
    }
}
