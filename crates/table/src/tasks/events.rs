//! The events that a table has seen (ADR 0114). Each leader begins with a random id and counts up
//! from there, so copies that diverge use different ids, and a few ranges hold all of them.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use serde::{Deserialize, Serialize};

use super::Tasks;
use super::queue_mut::QueueMut;
use super::task_map::TaskMap;
use crate::protocol::Name;
use crate::protocol::merge::{EventChunk, EventId, EventRange, EventRow, Events};
use crate::protocol::quotas::Size;

/// The most ranges: two for each start of a leader, and one for each run of merged tasks. Beyond
/// it, the shortest are forgotten. A later merge may then bring back their tasks, if they were
/// cleared, and loses nothing.
const MAX_RANGES: usize = 1 << 16;
/// The most ranges or tasks in one [`EventChunk`].
const CHUNK: usize = 1_024;
/// The most tasks in one answer with their events.
const ROWS: usize = 256;
/// The ids of the changes of tasks and claims. Derived ids are lower, and those of batches higher.
const CHANGES: RangeInclusive<EventId> = 1 << 62..=(1 << 63) - 1;

/// The state of the ids, besides the known ranges.
#[derive(Clone, Copy, Default, Debug, Serialize, Deserialize)]
pub(crate) struct Cursor {
    /// The last id of a change of a task or a claim; 0 before version 4.
    last: EventId,
    /// The id of the last batch.
    pub(crate) head: EventId,
    /// Whether the group began with the events of a former one.
    pub(crate) is_inherited: bool,
}

#[derive(Clone, Default, Debug)]
pub(crate) struct EventSet {
    pub(crate) cursor: Cursor,
    /// The last id of each range, by its first.
    ranges: BTreeMap<EventId, EventId>,
}

impl Cursor {
    /// Batches and other events get sequences of their own, so that merged tasks form ranges.
    pub(crate) const fn begin(&mut self, random: u64) {
        self.last = 1 << 62 | random >> 3;
        self.head = 1 << 63 | random >> 3;
    }

    /// The id of a batch that ends now; 0 before version 4.
    pub(crate) const fn end_batch(&mut self) -> EventId {
        if self.last != 0 {
            self.head = self.head.wrapping_add(1);
        }
        self.head
    }
}

impl EventSet {
    /// Whether events get ids, which is the mark of protocol version 4.
    pub(crate) const fn is_on(&self) -> bool {
        self.cursor.last != 0
    }

    /// The id of a new event; 0 before version 4.
    pub(crate) fn next(&mut self) -> EventId {
        if self.is_on() {
            self.cursor.last = self.cursor.last.wrapping_add(1);
            self.insert(self.cursor.last);
        }
        self.cursor.last
    }

    pub(crate) fn end_batch(&mut self) {
        let id = self.cursor.end_batch();
        self.insert(id);
    }

    pub(crate) fn contains(&self, id: EventId) -> bool {
        self.ranges.range(..=id).next_back().is_some_and(|(_, last)| id <= *last)
    }

    pub(crate) fn covers(&self, EventRange { first, last }: EventRange) -> bool {
        self.ranges.range(..=first).next_back().is_some_and(|(_, end)| last <= *end)
    }

    pub(crate) fn insert(&mut self, id: EventId) {
        if id != 0 {
            self.insert_range(EventRange { first: id, last: id });
        }
    }

    /// Adds those of `ranges` that are changes of tasks or claims. The ids of batches tell whether
    /// one log contains another, so no merge may add them.
    pub(crate) fn insert_changes(&mut self, ranges: Vec<EventRange>) {
        for range @ EventRange { first, last } in ranges {
            if first <= last && CHANGES.contains(&first) && CHANGES.contains(&last) {
                self.insert_range(range);
            }
        }
    }

    /// The known changes of tasks and claims, except for `excluded`.
    pub(crate) fn changes_without(&self, mut excluded: Vec<EventId>) -> Vec<EventRange> {
        excluded.sort_unstable();
        let mut excluded = excluded.into_iter().peekable();

        let mut ranges = Vec::new();
        for (&start, &last) in self.ranges.range(CHANGES) {
            let mut first = start;
            while let Some(id) = excluded.next_if(|id| *id <= last) {
                if first < id {
                    ranges.push(EventRange { first, last: id - 1 });
                }
                first = first.max(id.saturating_add(1));
            }
            if first <= last {
                ranges.push(EventRange { first, last });
            }
        }
        ranges
    }

    fn insert_range(&mut self, range: EventRange) {
        if self.covers(range) {
            return;
        }

        // It joins the ranges that begin in it or right after it, and one that reaches its start.
        let EventRange { first, mut last } = range;
        while let Some((&start, &end)) = self.ranges.range(first..=last.saturating_add(1)).next() {
            self.ranges.remove(&start);
            last = last.max(end);
        }
        if let Some((_, end)) = self.ranges.range_mut(..first).next_back()
            && *end >= first - 1
        {
            *end = last;
        } else {
            self.ranges.insert(first, last);
        }

        if self.ranges.len() > MAX_RANGES {
            self.forget_shortest_ranges();
        }
    }

    fn forget_shortest_ranges(&mut self) {
        let mut by_length: Vec<_> =
            self.ranges.iter().map(|(first, last)| (last - first, *first)).collect();
        by_length.sort_unstable();

        for (_, first) in &by_length[..MAX_RANGES / 4] {
            self.ranges.remove(first);
        }
    }

    pub(crate) fn remove(&mut self, id: EventId) {
        let Some((&first, &last)) = self.ranges.range(..=id).next_back() else { return };
        if id > last {
            return;
        }

        self.ranges.remove(&first);
        if first < id {
            self.ranges.insert(first, id - 1);
        }
        if id < last {
            self.ranges.insert(id + 1, last);
        }
    }

    /// Forgets the ids of all batches, and keeps those of the changes of tasks and claims.
    pub(crate) fn forget_batches(&mut self) {
        self.ranges.retain(|first, _| *first < 1 << 63);
    }

    pub(crate) fn import(&mut self, ranges: Vec<EventRange>) {
        for EventRange { first, last } in ranges {
            if first != 0 && first <= last {
                self.ranges.insert(first, last);
            }
        }
    }
}

impl QueueMut<'_> {
    /// Gives a new event to a task. `note` stores its id, if it is more than the last one.
    pub(super) fn note_event(&mut self, number: u64, note: fn(&mut Events, EventId)) {
        let id = self.totals.events.next();
        if id != 0
            && let Some(events) = self.queue.tasks.events_mut(number)
        {
            events.last = id;
            note(events, id);
        }
    }
}

impl Tasks {
    pub(crate) const fn events(&self) -> &EventSet {
        &self.totals.events
    }

    pub(crate) const fn events_mut(&mut self) -> &mut EventSet {
        &mut self.totals.events
    }

    /// Marks the table as one of version 4, and starts new sequences of ids.
    pub fn begin_events(&mut self, random: u64) {
        self.totals.enable_version_3();

        // A backup and the move of a region bring their tasks without the budget.
        if !self.has_version_4() && !self.size().fits(Size::DEFAULT_BUDGET) {
            let with_headroom = self.size().map(|used| used / 2 * 3);
            self.set_budget(Some(with_headroom.zip(Size::DEFAULT_BUDGET, u64::max)));
        }

        self.totals.events.cursor.begin(random);
    }

    /// The events that the tasks of all queues have now.
    pub(crate) fn events_of_tasks(&self) -> Vec<EventId> {
        let mut events = Vec::new();
        for queue in self.queues.values() {
            for (_, slot) in queue.tasks.slots.iter() {
                let Events { created, reset, last } = slot.events;
                events.extend([created, reset, last]);
            }
        }
        events
    }

    /// The known ranges.
    pub(crate) fn range_chunks(&self) -> Vec<EventChunk> {
        let ranges = self.events().ranges.iter();
        let ranges: Vec<_> = ranges.map(|(&first, &last)| EventRange { first, last }).collect();
        ranges.chunks(CHUNK).map(|chunk| EventChunk::Known(chunk.into())).collect()
    }

    pub(crate) fn import_events(&mut self, name: &Name, by_number: Vec<(u64, Events)>) {
        let Some(queue) = self.queues.get_mut(name) else { return };
        for (number, events) in by_number {
            if let Some(own) = queue.tasks.events_mut(number) {
                *own = events;
            }
        }
    }

    /// A page of the events of the tasks whose numbers follow `after`.
    pub(super) fn event_rows(&self, name: &Name, after: u64) -> Vec<EventRow> {
        let Some(queue) = self.queues.get(name) else { return Vec::new() };

        let mut rows = Vec::new();
        for (number, slot) in queue.tasks.slots.range(after.saturating_add(1)..) {
            if slot.events == Events::default() {
                continue;
            }
            let Some(task) = queue.tasks.get(*number) else { continue };

            rows.push(EventRow { number: *number, id: task.spec.id.clone(), events: slot.events });
            if rows.len() == ROWS {
                break;
            }
        }
        rows
    }
}

/// The events of the tasks of these queues.
pub(crate) fn task_chunks(queues: Vec<(Name, TaskMap)>) -> impl Iterator<Item = EventChunk> {
    queues.into_iter().flat_map(|(queue, tasks)| {
        let by_number = tasks.slots.into_entries().map(|(number, slot)| (number, slot.events));
        let mut remaining = by_number.filter(|(_, events)| *events != Events::default());

        std::iter::from_fn(move || {
            let events: Vec<_> = remaining.by_ref().take(CHUNK).collect();
            if events.is_empty() {
                return None;
            }
            Some(EventChunk::Tasks { queue: queue.clone(), events })
        })
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn neighbouring_ids_form_one_range_and_the_longest_ranges_outlast_scattered_ids() {
        let mut set = EventSet::default();
        [5, 7, 6, 4, 6].into_iter().for_each(|id| set.insert(id));
        assert_eq!(set.ranges, BTreeMap::from([(4, 7)]));
        (0..2 * MAX_RANGES as u64).for_each(|n| set.insert(100 + 2 * n));
        assert!(set.ranges.len() <= MAX_RANGES);
        assert!(set.contains(4) && set.contains(7) && !set.contains(8) && !set.contains(0));
    }

    #[test]
    fn a_set_passes_on_its_changes_without_some_and_another_one_joins_them_with_its_own() {
        let id = |number: u64| CHANGES.start() + number;
        let range = |first, last| EventRange { first: id(first), last: id(last) };
        let mut set = EventSet::default();
        set.insert_changes(vec![range(1, 9), range(20, 21)]);
        set.insert(7);
        set.insert(1 << 63);

        let passed = set.changes_without(vec![id(9), 0, id(4), id(4), id(1), id(15)]);
        assert_eq!(passed, [range(2, 3), range(5, 8), range(20, 21)]);

        let mut other = EventSet::default();
        other.insert_changes(vec![range(0, 2), range(4, 4), range(6, 6), range(8, 12)]);
        other.insert_changes(passed);
        other.insert_changes(vec![range(31, 30), range(30, 1 << 62), range(20, 20)]);
        assert_eq!(other.ranges, BTreeMap::from([(id(0), id(12)), (id(20), id(21))]));
    }
}
