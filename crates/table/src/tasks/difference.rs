//! How a queue of a diverged copy differs from the group's, as the items of a merge (ADR 0114). The
//! group lists its tasks page by page, and neither side is held whole.

use std::collections::BTreeSet;
use std::time::Duration;

use super::Tasks;
use super::ids::{NameHash, batch_name, hash_of};
use super::queue::Queue;
use crate::protocol::Name;
use crate::protocol::merge::{EventId, EventRow, MergeItem};
use crate::sorted::SortedMap;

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
    /// The number of the group's last task, and the number that this task has in the copy, or 0.
    last: (u64, u64),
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
            last: (0, 0),
        }
    }

    /// Compares the next page of the group's tasks.
    pub fn compare(&mut self, theirs: &[EventRow]) {
        let known = self.copy.events();
        for EventRow { number, id, events } in theirs {
            self.last = (*number, 0);
            let mut own = None;
            if let Some(queue) = self.queue
                && let Some(task) = queue.find(id)
            {
                let own_events = queue.tasks.events(task.number);
                let seen = [events.last, events.created].into_iter().find(|it| known.contains(*it));
                // A checkpoint or a reply is no event.
                let may_differ = own_events != *events || task.has_progress();
                self.seen.insert(task.number, may_differ.then(|| seen.unwrap_or(0)));
                self.last.1 = task.number;
                own = Some(own_events);
            }
            let is_other = own.is_none_or(|own| own.created != 0 && own.created != events.created);
            if is_other && known.contains(events.last) {
                self.cleared.push((id[..].into(), events.last));
            }
        }
    }

    /// What the copy has cleared, the last first so that no dependent becomes ready in between.
    pub fn cleared_items(&self) -> impl Iterator<Item = MergeItem> {
        let mut done: BTreeSet<NameHash> = BTreeSet::new();
        let queue = self.queue.filter(|_| !self.cleared.is_empty());
        for task in queue.into_iter().flat_map(|queue| queue.tasks.values()) {
            let names = task.spec.after.iter().chain(&task.details.after_batches);
            done.extend(names.filter(|_| task.details.blocked_by.is_none()).map(|it| hash_of(it)));
        }
        self.cleared.iter().rev().map(move |(id, last)| {
            let mut names = batch_name(id).into_iter().chain([&id[..]]);
            let was_done = names.any(|name| done.contains(&hash_of(name)));
            MergeItem::Cleared { id: id.to_string(), last: *last, was_done }
        })
    }

    /// The tasks of the copy, except those that the group has with the same events.
    pub fn task_items(&self) -> impl Iterator<Item = MergeItem> {
        self.queue.into_iter().flat_map(move |queue| {
            queue.tasks.slots.iter().filter_map(move |(number, slot)| {
                let seen = self.seen.get(number).copied().unwrap_or(Some(0))?;
                let task = queue.tasks.get(*number).filter(|task| !task.is_lost())?;
                Some(MergeItem::Task {
                    task: task.seen_at(self.clock).into(),
                    events: slot.events,
                    seen,
                })
            })
        })
    }

    /// The same for a group of version 5. The tasks that it lacks follow its last one, and keep
    /// their distances. So one that is merged later finds its place free.
    pub fn numbered_task_items(&self) -> impl Iterator<Item = MergeItem> {
        let (in_group, in_copy) = self.last;
        self.task_items().map(move |item| match item {
            MergeItem::Task { mut task, events, seen } if self.seen.get(&task.number).is_none() => {
                task.number = task.number.saturating_add(in_group).saturating_sub(in_copy);
                MergeItem::NumberedTask { task, events, seen }
            }
            item => item,
        })
    }
}
