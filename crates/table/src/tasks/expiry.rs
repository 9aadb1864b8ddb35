//! Which finished tasks are forgotten for their age (ADR 0154).
//!
//! From version 6 on, a task whose retention has ended only becomes *overdue*. It is forgotten once
//! all members of its batch, all dependents of that batch, and its own dependents are overdue or
//! gone, and a subtask once its parent has ended. Reference counts tell that, so a long job costs
//! no scan.

use std::collections::BTreeSet;
use std::time::Duration;

use super::ids::{NameHash, batch_name, hash_of};
use super::queue::Queue;
use super::queue_mut::{QueueMut, set};
use super::timers::pop_due;
use super::{FORGOTTEN_AT_ONCE, Tasks, adjust};
use crate::protocol::Name;
use crate::protocol::tasks::Task;
use crate::sorted::{SortedMap, SortedSet};

/// Stands for the batch of a task that has none. Nothing refers to it.
const NO_BATCH: NameHash = [0; 3];

/// The overdue tasks of a queue, and the references to them from tasks that are not overdue.
#[derive(Clone, Default, Debug)]
pub(super) struct Expiry {
    /// Each with its batch or its family. All other fields follow from this one and the tasks.
    pub(super) overdue: SortedMap<u64, NameHash>,
    /// From members, dependents and parents.
    batch_references: SortedMap<NameHash, u32>,
    /// From dependents by id.
    task_references: SortedMap<u64, u32>,
    /// The overdue tasks that only their batch can keep.
    unreferenced: SortedSet<(NameHash, u64)>,
    /// The batches that have such tasks, and no reference.
    ended: BTreeSet<NameHash>,
}

fn count<K: Copy + Ord>(references: &mut SortedMap<K, u32>, key: K, is_in: bool) {
    let mut count = references.remove(&key).unwrap_or(0);
    // An unreadable task hides its references, until its voter has stopped.
    if is_in || count > 0 {
        adjust(&mut count, 1, is_in);
    }
    if count > 0 {
        references.insert(key, count);
    }
}

impl Expiry {
    pub(super) fn is_overdue(&self, number: u64) -> bool {
        self.overdue.get(&number).is_some()
    }

    /// An overdue task that nothing keeps.
    pub(super) fn first_expired(&self) -> Option<u64> {
        self.first_unreferenced(*self.ended.first()?)
    }

    fn first_unreferenced(&self, batch: NameHash) -> Option<u64> {
        let (_, number) = self.unreferenced.keys_in((batch, 0)..=(batch, u64::MAX)).next()?;
        Some(number)
    }

    /// Counts the references of `task` to its own batch and to those that it waits for.
    pub(super) fn refer_to_batches(&mut self, task: &Task, is_in: bool) {
        let awaited = task.details.after_batches.iter().map(String::as_str);
        for batch in awaited.chain(batch_name(&task.spec.id)).map(hash_of) {
            self.refer_to_group(batch, is_in);
        }
    }

    /// Counts a reference to a batch or a family.
    pub(super) fn refer_to_group(&mut self, group: NameHash, is_in: bool) {
        count(&mut self.batch_references, group, is_in);
        self.index_batch(group);
    }

    pub(super) fn refer_to_task(&mut self, number: u64, is_in: bool) {
        count(&mut self.task_references, number, is_in);
        self.index_task(number);
    }

    /// Takes out a task that has left its queue, and whose dependencies are unlinked.
    pub(super) fn remove(&mut self, task: &Task) {
        if self.is_overdue(task.number) {
            self.unmark(task.number);
        } else {
            self.refer_to_batches(task, false);
        }
    }

    fn unmark(&mut self, number: u64) {
        let Some(batch) = self.overdue.remove(&number) else { return };
        self.unreferenced.set((batch, number), false);
        self.index_batch(batch);
    }

    fn index_task(&mut self, number: u64) {
        let Some(&batch) = self.overdue.get(&number) else { return };
        self.unreferenced.set((batch, number), self.task_references.get(&number).is_none());
        self.index_batch(batch);
    }

    fn index_batch(&mut self, batch: NameHash) {
        let has_ended =
            self.batch_references.get(&batch).is_none() && self.first_unreferenced(batch).is_some();
        set(&mut self.ended, batch, has_ended);
    }
}

impl Queue {
    /// The task has to be out of its share meanwhile, because its timer moves to another list.
    pub(super) fn set_overdue(&mut self, task: &Task, is_overdue: bool) {
        if self.expiry.is_overdue(task.number) == is_overdue {
            return;
        }

        let named = task.spec.after.iter().flat_map(|id| self.possible_numbers(id));
        let linked = named.filter(|number| self.dependents.contains(&(*number, task.number)));
        for dependency in linked.collect::<BTreeSet<u64>>() {
            self.expiry.refer_to_task(dependency, !is_overdue);
        }
        self.expiry.refer_to_batches(task, !is_overdue);

        if is_overdue {
            let batch = batch_name(&task.spec.id).map_or(NO_BATCH, hash_of);
            let group = self.relatives.family_of(task.number).unwrap_or(batch);
            self.expiry.overdue.insert(task.number, group);
            self.expiry.index_task(task.number);
        } else {
            self.expiry.unmark(task.number);
        }
    }
}

impl QueueMut<'_> {
    pub(super) fn mark_overdue(&mut self, number: u64) {
        let Some(task) = self.queue.tasks.get(number) else { return };
        if !task.counts_as_finished() {
            return;
        }

        let batch = batch_name(&task.spec.id).map(hash_of);
        self.index_share(&task, batch, false);
        self.queue.set_overdue(&task, true);
        self.index_share(&task, batch, true);
    }
}

impl Tasks {
    /// Takes one step through the tasks whose retention has ended.
    pub(super) fn expire(&mut self, clock: Duration) {
        for _ in 0..FORGOTTEN_AT_ONCE {
            if let Some((queue, number)) = self.first_expired() {
                self.forget(&queue, number, clock);
                continue;
            }

            let expired = self.totals.finished.iter_mut().find_map(|timers| pop_due(timers, clock));
            let Some(oldest) = expired else { break };
            if self.has_version_6() {
                self.at(&oldest.queue, clock, |edit| edit.mark_overdue(oldest.number));
            } else {
                self.forget(&oldest.queue, oldest.number, clock);
            }
        }
    }

    fn first_expired(&self) -> Option<(Name, u64)> {
        let name = self.totals.with_expired.first()?;
        Some((name.clone(), self.queues.get(name)?.expiry.first_expired()?))
    }
}
