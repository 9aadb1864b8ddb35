//! The latest messages of a scope in the order of delivery, from which a subscription resumes.

use std::collections::{VecDeque, vec_deque};
use std::sync::{Arc, Mutex, PoisonError};

use knhk_mesh_core::time::WallMs;
use knhk_mesh_core::topics::Delivery;

use super::position::{LogId, new_log_id};

/// The most bytes that are kept. The logs of the authors hold most of them anyway.
const CAPACITY: usize = 16 << 20;
/// What a delivery takes besides its frame.
const DELIVERY_COST: usize = 128;

/// A point in the order of delivery. Each message and each report of missed ones moves it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(super) struct Place {
    /// `None` among the older messages with which a subscription begins. They come by their time.
    pub(super) number: Option<u64>,
    /// No message up to here was published later.
    pub(super) newest: WallMs,
}

impl Place {
    /// Moves past a message that was published at `time`.
    pub(super) fn advance(&mut self, time: WallMs) -> Place {
        *self = Place { number: self.number.map(|it| it + 1), newest: self.newest.max(time) };
        *self
    }
}

/// The end of a log. Every queue has got what it wants up to there.
#[derive(Debug)]
pub(super) struct End {
    pub(super) log: LogId,
    place: Mutex<Place>,
}

impl End {
    pub(super) fn place(&self) -> Place {
        *self.place.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[derive(Debug)]
pub(super) struct Deliveries {
    pub(super) end: Arc<End>,
    /// Each with the place before it.
    kept: VecDeque<(Place, Delivery)>,
    size: usize,
}

fn cost(delivery: &Delivery) -> usize {
    DELIVERY_COST + if let Delivery::Frame(frame) = delivery { frame.len() } else { 0 }
}

impl Deliveries {
    pub(super) fn new() -> Self {
        let place = Mutex::new(Place { number: Some(0), newest: WallMs(0) });
        let end = Arc::new(End { log: new_log_id(), place });
        Deliveries { end, kept: VecDeque::new(), size: 0 }
    }

    /// Adds a delivery that ends at `after`.
    pub(super) fn push(&mut self, delivery: &Delivery, after: Place) {
        let mut end = self.end.place.lock().unwrap_or_else(PoisonError::into_inner);
        self.kept.push_back((std::mem::replace(&mut *end, after), delivery.clone()));
        self.size += cost(delivery);
        while self.size > CAPACITY
            && let Some((_, oldest)) = self.kept.pop_front()
        {
            self.size -= cost(&oldest);
        }
    }

    /// Returns the deliveries that hold everything after `number`; `None` if some are not kept.
    pub(super) fn after(&self, number: u64) -> Option<vec_deque::Iter<'_, (Place, Delivery)>> {
        let (number, end) = (Some(number), self.end.place());
        let first = match self.kept.partition_point(|(before, _)| before.number <= number) {
            all if number == end.number => all,
            later => later.checked_sub(1).filter(|_| number < end.number)?,
        };
        Some(self.kept.range(first..))
    }
}
