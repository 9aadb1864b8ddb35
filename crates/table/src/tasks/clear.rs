//! Forgets the finished tasks of a queue on request, some thousand in each step.
//!
//! A reader takes the remaining members of a batch for all of it, and a dependent reads the results
//! of its dependencies. So, as with the retention, a job goes only when it has ended (ADR 0154).

use std::collections::BTreeSet;

use super::FORGOTTEN_AT_ONCE;
use super::ids::tag_of;
use super::queue::Queue;
use super::queue_mut::QueueMut;
use super::shares::QueueShare;
use crate::protocol::tasks::TaskOutcome;
use crate::protocol::{NodeKey, Outcome};

impl Queue {
    /// The number of each finished task, with the tag of its batch or 0. No task is read for this.
    fn finished_with_tags(&self) -> impl Iterator<Item = (u64, u32)> {
        let timers = self.shares.values().flat_map(QueueShare::lists).flat_map(|list| list.iter());
        timers.map(|(due, tag)| (due.number, *tag))
    }

    /// The tags of the batches that have an unfinished member, or that are awaited as a whole or in
    /// one of their members.
    fn running_batches(&self) -> BTreeSet<u32> {
        let mut tags = BTreeSet::from_iter(self.awaited_batches());
        tags.extend(self.open_batches.iter().map(|(hash, _)| tag_of(*hash)));

        if !self.dependents.is_empty() {
            for (number, tag) in self.finished_with_tags() {
                if tag != 0 && !tags.contains(&tag) && self.is_awaited(number) {
                    tags.insert(tag);
                }
            }
        }
        tags
    }
}

impl QueueMut<'_> {
    /// Forgets the finished tasks of the jobs that have ended, of all authors or of one.
    pub(super) fn clear_ended(&mut self, author: Option<NodeKey>) -> Outcome {
        let queue = &*self.queue;
        let running = queue.running_batches();
        let mut kept = Vec::new();
        if !running.is_empty() {
            let members = queue.finished_with_tags().filter(|(_, tag)| running.contains(tag));
            kept.extend(members.map(|(number, _)| number));
            kept.sort_unstable();
        }

        let is_needed = |number| kept.binary_search(&number).is_ok() || queue.is_awaited(number);
        let unneeded = queue.finished(author).filter(|number| !is_needed(*number));
        let finished = Vec::from_iter(unneeded.take(FORGOTTEN_AT_ONCE));

        // The readers of a running batch learn only from these counts that it has lost members.
        self.remove_all(&finished, author.is_none() && running.is_empty())
    }

    /// The rule before version 8. It keeps only the tasks that a parent will read, and those that
    /// still have their keys.
    pub(super) fn clear(&mut self, author: Option<NodeKey>) -> Outcome {
        let Queue { relatives, keys, .. } = &*self.queue;
        let is_needed = |number: u64| relatives.is_kept(number) || keys.contains(number);
        let unneeded = self.queue.finished(author).filter(|number| !is_needed(*number));
        let finished = Vec::from_iter(unneeded.take(FORGOTTEN_AT_ONCE));

        self.remove_all(&finished, author.is_none())
    }

    fn remove_all(&mut self, numbers: &[u64], resets_forgotten: bool) -> Outcome {
        for &number in numbers {
            self.remove(number);
        }

        if resets_forgotten {
            self.queue.forgotten = 0;
            self.queue.forgotten_failures.clear();
        }
        Outcome::Task(TaskOutcome::Removed { count: numbers.len() as u64 })
    }
}
