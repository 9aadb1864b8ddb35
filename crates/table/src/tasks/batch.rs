//! Dependencies on a batch. The batch `X` consists of the tasks `X-1`, `X-2` and so on, and a task
//! waits for those that were added before it. Only batches with dependents have an index.

use std::collections::BTreeSet;
use std::ops::Bound::{Excluded, Unbounded};

use super::queue::Queue;
use super::queue_mut::set;
use crate::protocol::tasks::{Task, TaskState};

/// The name of the batch to which the task with this id belongs.
pub(super) fn batch_name(id: &str) -> Option<&str> {
    let (name, number) = id.rsplit_once('-')?;
    (!number.is_empty() && number.bytes().all(|byte| byte.is_ascii_digit())).then_some(name)
}

/// The index of a batch, by task number.
#[derive(Clone, Default, Debug)]
pub(super) struct Batch {
    not_done: BTreeSet<u64>,
    /// The members that failed or were cancelled.
    failed: BTreeSet<u64>,
    dependents: BTreeSet<u64>,
}

impl Batch {
    fn index(&mut self, member: &Task, is_in: bool) {
        let has_failed = matches!(member.state(), TaskState::Failed | TaskState::Cancelled);
        set(&mut self.not_done, member.number, is_in && member.state() != TaskState::Done);
        set(&mut self.failed, member.number, is_in && has_failed);
    }

    /// The first member that failed and the first that is not done, if they precede `dependent`.
    pub(super) fn blockers_of(&self, dependent: u64) -> impl Iterator<Item = u64> {
        let firsts = self.failed.first().into_iter().chain(self.not_done.first());
        firsts.copied().filter(move |member| *member < dependent)
    }

    /// The dependents that the new state of `member` may affect. Skipping the others avoids
    /// quadratic time when one batch waits for another.
    pub(super) fn affected_by(&self, member: &Task) -> impl Iterator<Item = u64> {
        let others = if member.state() == TaskState::Done { &self.not_done } else { &self.failed };
        let next = others.iter().copied().find(|other| *other != member.number);
        let later = self.dependents.range((Excluded(member.number), Unbounded)).copied();
        later.take_while(move |dependent| next.is_none_or(|next| *dependent <= next))
    }
}

impl Queue {
    pub(super) fn members<'a>(&'a self, batch: &'a str) -> impl Iterator<Item = &'a Task> {
        // `:` follows the digits.
        let ids = self.by_id.range(format!("{batch}-0")..format!("{batch}-:"));
        let members = ids.filter(move |(id, _)| batch_name(id) == Some(batch));
        members.filter_map(|(_, number)| self.tasks.get(number).map(AsRef::as_ref))
    }

    pub(super) fn batch_of(&self, member: &Task) -> Option<&Batch> {
        self.batches.get(batch_name(&member.spec.id)?)
    }

    /// Enters the state of a member into the index of its batch, or takes it out.
    pub(super) fn index_in_batch(&mut self, member: &Task, is_in: bool) {
        if let Some(batch) = batch_name(&member.spec.id).and_then(|name| self.batches.get_mut(name))
        {
            batch.index(member, is_in);
        }
    }

    /// Registers a new task at the batches that it waits for.
    pub(super) fn add_to_batches(&mut self, dependent: &Task) {
        for name in &dependent.details.after_batches {
            let mut batch = self.batches.remove(name).unwrap_or_else(|| {
                let mut batch = Batch::default();
                self.members(name).for_each(|member| batch.index(member, true));
                batch
            });
            batch.dependents.insert(dependent.number);
            self.batches.insert(name.clone(), batch);
        }
    }

    pub(super) fn remove_from_batches(&mut self, dependent: &Task) {
        for name in &dependent.details.after_batches {
            let Some(batch) = self.batches.get_mut(name) else { continue };
            batch.dependents.remove(&dependent.number);
            if batch.dependents.is_empty() {
                self.batches.remove(name);
            }
        }
    }
}
