//! Dependencies on a batch. The batch `X` consists of the tasks `X-1`, `X-2` and so on, and a task
//! waits for those that were added before it. Only batches with dependents have an index.

use std::ops::Bound::{Excluded, Unbounded};

use super::ids::batch_name;
use super::queue::Queue;
use crate::protocol::tasks::{Task, TaskState};
use crate::sorted::SortedSet;

/// The index of a batch, by task number.
#[derive(Clone, Default, Debug)]
pub(super) struct Batch {
    not_done: SortedSet<u64>,
    /// The members that failed or were cancelled.
    failed: SortedSet<u64>,
    pub(super) dependents: SortedSet<u64>,
}

impl Batch {
    fn index(&mut self, member: u64, state: TaskState, is_in: bool) {
        let has_failed = matches!(state, TaskState::Failed | TaskState::Cancelled);
        self.not_done.set(member, is_in && state != TaskState::Done);
        self.failed.set(member, is_in && has_failed);
    }

    /// The first member that failed and the first that is not done, if they precede `dependent`.
    pub(super) fn blockers_of(&self, dependent: u64) -> impl Iterator<Item = u64> {
        let firsts = self.failed.first_key().into_iter().chain(self.not_done.first_key());
        firsts.copied().filter(move |member| *member < dependent)
    }

    /// The dependents that the new state of `member` may affect. Skipping the others avoids
    /// quadratic time when one batch waits for another.
    pub(super) fn affected_by(&self, member: &Task) -> impl Iterator<Item = u64> {
        let others = if member.state() == TaskState::Done { &self.not_done } else { &self.failed };
        let next = others.keys().find(|other| *other != member.number);

        // Dependents after `next` wait for it, or have failed because of it, in any case.
        let later = self.dependents.keys_in((Excluded(member.number), Unbounded));
        later.take_while(move |dependent| next.is_none_or(|next| *dependent <= next))
    }
}

impl Queue {
    pub(super) fn batch_of(&self, member: &Task) -> Option<&Batch> {
        self.batches.get(batch_name(&member.spec.id)?)
    }

    /// Enters the state of a member into the index of its batch, or takes it out.
    pub(super) fn index_in_batch(&mut self, member: &Task, is_in: bool) {
        if let Some(name) = batch_name(&member.spec.id)
            && let Some(batch) = self.batches.get_mut(name)
        {
            batch.index(member.number, member.state(), is_in);
        }
    }

    /// Reads only the members that are hidden, because a batch can have a million.
    fn index_of_batch(&self, name: &str) -> Batch {
        let mut members: Vec<u64> = self.members(name).collect();
        members.sort_unstable();

        let mut batch = Batch::default();
        for number in members {
            if let Some(state) = self.state_of(number) {
                batch.index(number, state, true);
            }
        }
        batch
    }

    /// Reads the task only if it is hidden.
    pub(super) fn state_of(&self, number: u64) -> Option<TaskState> {
        for &state in TaskState::ALL.iter() {
            if self.by_state[state as usize].contains(&number) {
                return Some(state);
            }
        }

        // `by_state` lacks the hidden tasks.
        self.tasks.get(number).map(|task| task.state())
    }

    /// Registers a new task at the batches that it waits for.
    pub(super) fn add_to_batches(&mut self, dependent: &Task) {
        for name in &dependent.details.after_batches {
            let mut batch = self.batches.remove(name).unwrap_or_else(|| self.index_of_batch(name));
            batch.dependents.set(dependent.number, true);
            self.with_batch_dependencies.set(dependent.number, true);
            self.batches.insert(name.clone(), batch);
        }
    }

    pub(super) fn remove_from_batches(&mut self, dependent: &Task) {
        self.with_batch_dependencies.set(dependent.number, false);
        for name in &dependent.details.after_batches {
            let Some(batch) = self.batches.get_mut(name) else { continue };
            batch.dependents.remove(&dependent.number);
            if batch.dependents.is_empty() {
                self.batches.remove(name);
            }
        }
    }
}
