//! The tasks of a queue by their numbers. Each is in memory or in a block (ADR 0119).

use std::fmt;
use std::ops::RangeBounds;
use std::sync::Arc;

use super::paging::Paging;
use crate::blocks::{Fault, Location};
use crate::protocol::merge::Events;
use crate::protocol::tasks::Task;
use crate::sorted::{SortedMap, SortedSet};

#[derive(Clone)]
pub(crate) enum Place {
    Memory(Arc<Task>),
    Block(Location),
}

#[derive(Clone)]
pub(crate) struct Slot {
    pub(crate) place: Place,
    /// They are kept apart, so that a task has the bytes of version 3.
    pub(crate) events: Events,
}

#[derive(Clone, Default)]
pub(crate) struct TaskMap {
    pub(crate) slots: SortedMap<u64, Slot>,
    /// The tasks that are in memory.
    pub(super) cached: SortedSet<u64>,
    fault: Fault,
}

impl Place {
    fn load(&self, fault: &Fault) -> Option<Arc<Task>> {
        match self {
            Place::Memory(task) => Some(Arc::clone(task)),
            Place::Block(location) => {
                let task = fault.note(location.read());
                if task.is_none() {
                    location.report_fault();
                }
                task.map(Arc::new)
            }
        }
    }
}

impl TaskMap {
    pub(super) fn new(fault: Fault) -> Self {
        TaskMap { fault, ..TaskMap::default() }
    }

    /// A task that cannot be read is missing, and the table has a fault from then on.
    pub(super) fn get(&self, number: u64) -> Option<Arc<Task>> {
        self.slots.get(&number)?.place.load(&self.fault)
    }

    pub(super) fn last_number(&self) -> Option<u64> {
        self.slots.last_key().copied()
    }

    pub(super) fn numbers<R: RangeBounds<u64>>(
        &self,
        range: R,
    ) -> impl DoubleEndedIterator<Item = u64> + use<'_, R> {
        self.slots.range(range).map(|(number, _)| *number)
    }

    pub(super) fn values(&self) -> impl Iterator<Item = Arc<Task>> {
        self.slots.iter().filter_map(|(_, slot)| slot.place.load(&self.fault))
    }

    pub(crate) fn into_values(self) -> impl Iterator<Item = Arc<Task>> {
        self.slots.into_entries().filter_map(move |(_, slot)| slot.place.load(&self.fault))
    }

    pub(super) fn events(&self, number: u64) -> Events {
        self.slots.get(&number).map(|slot| slot.events).unwrap_or_default()
    }

    pub(super) fn events_mut(&mut self, number: u64) -> Option<&mut Events> {
        self.slots.get_mut(&number).map(|slot| &mut slot.events)
    }

    /// Adds a task, or replaces it and keeps its events.
    pub(super) fn put(&mut self, number: u64, place: Place, paging: &mut Paging) {
        paging.count(&place, true);
        self.cached.set(number, matches!(place, Place::Memory(_)));

        match self.slots.get_mut(&number) {
            Some(slot) => {
                let old_place = std::mem::replace(&mut slot.place, place);
                paging.count(&old_place, false);
            }
            None => self.slots.insert(number, Slot { place, events: Events::default() }),
        }
    }

    pub(super) fn remove(&mut self, number: u64, paging: &mut Paging) -> Option<Arc<Task>> {
        let Slot { place, .. } = self.slots.remove(&number)?;
        self.cached.set(number, false);
        paging.count(&place, false);
        place.load(&self.fault)
    }
}

/// Shows the tasks and their events, wherever they are.
impl fmt::Debug for TaskMap {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.values().map(|task| (self.events(task.number), task))).finish()
    }
}
