//! Forgets the finished tasks of a queue on request, some thousand in each step.
//!
//! A reader takes the remaining members of a batch for all of it, and a dependent reads the results
//! of its dependencies. So, as with the retention, a job goes only when it has ended (ADR 0154).

use std::collections::BTreeSet;

use super::FORGOTTEN_AT_ONCE;
use super::ids::{batch_name, hash_of, tag_of};
use super::queue::Queue;
use super::queue_mut::QueueMut;
use crate::protocol::tasks::TaskOutcome;
use crate::protocol::tasks::TaskState::{Cancelled, Done, Failed, Held, Waiting};
use crate::protocol::{NodeKey, Outcome};

/// What the unfinished tasks of a queue need.
#[derive(Default)]
struct RunningJobs {
    /// The tags of the batches that have an unfinished member, or that are awaited as a whole or in
    /// one of their members.
    batches: BTreeSet<u32>,
    /// The finished tasks that an unfinished one names as a dependency.
    dependencies: BTreeSet<u64>,
}

impl RunningJobs {
    fn is_empty(&self) -> bool {
        self.batches.is_empty() && self.dependencies.is_empty()
    }

    fn contains(&self, number: u64, tag: u32) -> bool {
        self.batches.contains(&tag) || self.dependencies.contains(&number)
    }
}

impl Queue {
    /// The number of each finished task of all authors or of one, with the tag of its batch or 0.
    /// No task is read for this, and a step stops when it has found enough.
    fn finished_with_tags(&self, author: Option<NodeKey>) -> impl Iterator<Item = (u64, u32)> {
        let shares = self.shares.iter().filter(move |(key, _)| author.is_none() || **key == author);
        let timers = shares.flat_map(|(_, share)| share.lists()).flat_map(|list| list.iter());
        timers.map(|(due, tag)| (due.number, *tag))
    }

    fn running_jobs(&self) -> RunningJobs {
        let mut jobs = RunningJobs::default();
        let unfinished = [Waiting, Held].map(|state| &self.by_state[state as usize]);
        if unfinished.iter().all(|numbers| numbers.first_key().is_none()) {
            return jobs;
        }

        jobs.batches.extend(self.awaited_batches());
        jobs.batches.extend(self.open_batches.iter().map(|(hash, _)| tag_of(*hash)));
        for (number, dependent) in self.dependents.keys() {
            if self.is_unfinished(dependent) && !self.is_unfinished(number) {
                jobs.dependencies.insert(number);
            }
        }

        // The members of a batch are mostly neighbours, so few of them have to be read.
        let mut previous = None;
        for &number in &jobs.dependencies {
            if previous.is_some_and(|batch| self.by_batch.contains(batch, number)) {
                continue;
            }
            previous = self.tasks.get(number).and_then(|it| batch_name(&it.spec.id).map(hash_of));
            jobs.batches.extend(previous.map(tag_of));
        }
        jobs
    }

    /// Whether a finished task is shown, will not be read by a parent or by the next task of its
    /// conversation, and does not have its key.
    fn is_clearable(&self, number: u64) -> bool {
        let states = [Done, Failed, Cancelled];
        states.into_iter().any(|state| self.by_state[state as usize].contains(&number))
            && !self.relatives.is_kept(number)
            && !self.keys.contains(number)
            && !self.conversations.is_kept(number)
    }

    /// Whether the rule before version 8 would remove a part of a job that still runs, if it
    /// cleared the tasks of all authors or of one.
    pub fn would_clear_running_job(&self, author: Option<NodeKey>) -> bool {
        let running = self.running_jobs();
        !running.is_empty()
            && self
                .finished_with_tags(author)
                .any(|(number, tag)| running.contains(number, tag) && self.is_clearable(number))
    }
}

impl QueueMut<'_> {
    /// Forgets the finished tasks of the jobs that have ended, of all authors or of one.
    pub(super) fn clear_ended(&mut self, author: Option<NodeKey>) -> Outcome {
        let queue = &*self.queue;
        let running = queue.running_jobs();
        let ended = queue
            .finished_with_tags(author)
            .filter(|&(number, tag)| !running.contains(number, tag) && queue.is_clearable(number));
        let finished = Vec::from_iter(ended.map(|(number, _)| number).take(FORGOTTEN_AT_ONCE));

        // The readers of a running batch learn only from these counts that it has lost members.
        self.remove_all(&finished, author.is_none() && running.batches.is_empty())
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
            self.remove_with_subtasks(number);
        }

        if resets_forgotten {
            self.queue.forgotten = 0;
            self.queue.forgotten_failures.clear();
        }
        Outcome::Task(TaskOutcome::Removed { count: numbers.len() as u64 })
    }
}
