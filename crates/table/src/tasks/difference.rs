//! How a queue of a diverged copy differs from the group's, as the items of a merge (ADR 0114). The
//! group lists its tasks page by page, and neither side is held whole.

use std::collections::BTreeSet;
use std::time::Duration;

use super::Tasks;
use super::ids::{NameHash, batch_name, hash_of};
use super::queue::Queue;
use crate::protocol::Name;
use crate::protocol::merge::{EventId, EventRow, Events, MergeItem};
use crate::sorted::SortedMap;

impl Queue {
    /// Each number of ancestors that one of its tasks has. It reads only the subtasks.
    pub fn depths(&self) -> BTreeSet<u8> {
        let mut depths = BTreeSet::new();
        for (number, _) in self.tasks.slots.iter() {
            if self.relatives.family_of(*number).is_none() {
                depths.insert(0);
            } else if let Some(task) = self.tasks.get(*number) {
                depths.insert(task.spec.depth());
            }
        }
        depths
    }
}

/// Compares one queue of a copy with the tasks that the group lists.
pub struct Difference<'a> {
    copy: &'a Tasks,
    queue: Option<&'a Queue>,
    clock: Duration,
    /// By the numbers in the copy: the latest event that it knows of the group's task with the same
    /// id, or `None` if both have the same events, and the copy has no progress.
    seen: SortedMap<u64, Option<EventId>>,
    /// The ids and last events of the group's tasks that the copy has cleared.
    cleared: Vec<(Box<str>, EventId)>,
    /// The number of the group's last task.
    last_in_group: u64,
    /// The number that this task has in the copy, or 0.
    last_in_copy: u64,
}

impl<'a> Difference<'a> {
    pub(crate) fn new(copy: &'a Tasks, name: &Name, clock: Duration) -> Self {
        let queue = copy.queue(name);
        Difference {
            copy,
            queue,
            clock,
            seen: SortedMap::default(),
            cleared: Vec::new(),
            last_in_group: 0,
            last_in_copy: 0,
        }
    }

    /// Compares the next page of the group's tasks.
    pub fn compare(&mut self, theirs: &[EventRow]) {
        let known = self.copy.events();
        for EventRow { number, id, events } in theirs {
            self.last_in_group = *number;
            self.last_in_copy = 0;

            let mut has_same_task = false;
            if let Some(queue) = self.queue
                && let Some(task) = queue.find(id)
            {
                let own_events = queue.tasks.events(task.number);
                has_same_task = own_events.created == 0 || own_events.created == events.created;
                self.last_in_copy = task.number;

                // A checkpoint or a reply is no event.
                if own_events != *events || task.has_progress() {
                    let newest_first = [events.last, events.created];
                    let seen = newest_first.into_iter().find(|event| known.contains(*event));
                    self.seen.insert(task.number, Some(seen.unwrap_or(0)));
                } else {
                    self.seen.insert(task.number, None);
                }
            }

            // What the copy has seen, and no longer has, was cleared there.
            if !has_same_task && known.contains(events.last) {
                self.cleared.push((id[..].into(), events.last));
            }
        }
    }

    /// What the copy has cleared, the last first so that no dependent becomes ready in between.
    pub fn cleared_items(&self) -> impl Iterator<Item = MergeItem> {
        // A task that is not blocked shows that its dependencies have not failed.
        let mut done: BTreeSet<NameHash> = BTreeSet::new();
        if !self.cleared.is_empty()
            && let Some(queue) = self.queue
        {
            for task in queue.tasks.values() {
                if task.details.blocked_by.is_some() {
                    continue;
                }
                for name in task.spec.after.iter().chain(&task.details.after_batches) {
                    done.insert(hash_of(name));
                }
            }
        }

        self.cleared.iter().rev().map(move |(id, last)| {
            let is_batch_done = batch_name(id).is_some_and(|batch| done.contains(&hash_of(batch)));
            let was_done = is_batch_done || done.contains(&hash_of(id));
            MergeItem::Cleared { id: id.to_string(), last: *last, was_done }
        })
    }

    /// The tasks of the copy, except those that the group has with the same events.
    pub fn task_items(&self) -> impl Iterator<Item = MergeItem> {
        let slots = self.queue.into_iter().flat_map(|queue| queue.tasks.slots.iter());
        slots.filter_map(move |(number, slot)| self.task_item(*number, slot.events))
    }

    fn task_item(&self, number: u64, events: Events) -> Option<MergeItem> {
        let seen = match self.seen.get(&number) {
            Some(Some(event)) => *event,
            // The group has it with the same events.
            Some(None) => return None,
            // The group has not listed it.
            None => 0,
        };

        let task = self.queue?.tasks.get(number)?;
        if task.is_lost() {
            return None;
        }
        Some(MergeItem::Task { task: task.seen_at(self.clock).into(), events, seen })
    }

    /// The same items with numbers. Those that the group lacks follow its last task, and keep
    /// their distances. So one that is merged later finds its place free.
    pub fn numbered_task_items(&self) -> impl Iterator<Item = MergeItem> {
        self.task_items().map(move |item| match item {
            MergeItem::Task { mut task, events, seen } if self.seen.get(&task.number).is_none() => {
                task.number = task
                    .number
                    .saturating_add(self.last_in_group)
                    .saturating_sub(self.last_in_copy);
                MergeItem::NumberedTask { task, events, seen }
            }
            item => item,
        })
    }
}
