//! When the statuses of tasks end by themselves. A queue keeps the timers of its tasks, and the
//! table only the first one of each such list.

use std::time::Duration;

use crate::protocol::Name;
use crate::sorted::SortedMap;

/// The first timer of a list.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) struct Timer {
    pub(super) due: Duration,
    pub(super) queue: Name,
    pub(super) number: u64,
}

/// The timer of a task within its queue.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
#[repr(C, packed(4))]
pub(super) struct Due {
    pub(super) nanos: u64,
    pub(super) number: u64,
}

impl Due {
    /// Sorts after the timers of all tasks that are due at `nanos`.
    pub(super) const fn after(nanos: u64) -> Self {
        Due { nanos, number: u64::MAX }
    }
}

pub(super) fn nanos(time: Duration) -> u64 {
    u64::try_from(time.as_nanos()).unwrap_or(u64::MAX)
}

/// Adds or removes a timer of the queue `name`. If that changes the first one, `first` is told to
/// remove the former and to add the new one.
pub(super) fn set_timer<V: Clone>(
    list: &mut SortedMap<Due, V>,
    (name, number, due): (&Name, u64, Duration),
    value: Option<V>,
    mut first: impl FnMut(Timer, bool),
) {
    let before = list.first_key().copied();
    let key = Due { nanos: nanos(due), number };
    match value {
        Some(value) => list.insert(key, value),
        None => drop(list.remove(&key)),
    }
    let after = list.first_key().copied();
    for (key, is_in) in [(before, false), (after, true)].into_iter().filter(|_| before != after) {
        if let Some(Due { nanos, number }) = key {
            first(Timer { due: Duration::from_nanos(nanos), queue: name.clone(), number }, is_in);
        }
    }
}
