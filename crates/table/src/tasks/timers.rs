//! When the statuses of tasks end by themselves. A queue keeps the timers of its tasks, and the
//! table only the first one of each such list.

use std::collections::BTreeSet;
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

    fn in_queue(self, name: &Name) -> Timer {
        Timer { due: Duration::from_nanos(self.nanos), queue: name.clone(), number: self.number }
    }
}

pub(super) fn nanos(time: Duration) -> u64 {
    u64::try_from(time.as_nanos()).unwrap_or(u64::MAX)
}

/// Removes the first of `timers`, if it is due at `clock`.
pub(super) fn pop_due(timers: &mut BTreeSet<Timer>, clock: Duration) -> Option<Timer> {
    if timers.first()?.due > clock {
        return None;
    }
    timers.pop_first()
}

/// Adds a timer of the queue `name`, or removes it if `value` is `None`. If that changes the first
/// one, `set_first` is told to remove the former and to add the new one.
pub(super) fn set_timer<V: Clone>(
    list: &mut SortedMap<Due, V>,
    name: &Name,
    number: u64,
    due: Duration,
    value: Option<V>,
    mut set_first: impl FnMut(Timer, bool),
) {
    let old_first = list.first_key().copied();
    let key = Due { nanos: nanos(due), number };
    if let Some(value) = value {
        list.insert(key, value);
    } else {
        list.remove(&key);
    }

    let new_first = list.first_key().copied();
    if new_first == old_first {
        return;
    }

    if let Some(old) = old_first {
        set_first(old.in_queue(name), false);
    }
    if let Some(new) = new_first {
        set_first(new.in_queue(name), true);
    }
}
