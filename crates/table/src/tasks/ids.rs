//! Finds a task by its id, and the members of a batch by its name. The index has only hashes, so
//! its size does not depend on the length of the ids.

use std::sync::Arc;

use super::queue::Queue;
use crate::protocol::tasks::Task;

/// 96 bits of the hash of a name. Nobody can find two names with the same.
pub(super) type NameHash = [u32; 3];

/// The members of a batch are neighbours in this order.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) struct IdKey {
    /// That of the batch, or of the id if the task belongs to none.
    name: NameHash,
    /// For a member, the tag of its id. For other tasks, 0.
    member: u32,
    number: u64,
}

/// The name of the batch to which the task with this id belongs.
pub(super) fn batch_name(id: &str) -> Option<&str> {
    let (name, number) = id.rsplit_once('-')?;
    if number.is_empty() || !number.bytes().all(|byte| byte.is_ascii_digit()) {
        return None;
    }
    Some(name)
}

impl Task {
    /// The name of the batch to which it belongs.
    pub fn batch(&self) -> Option<&str> {
        batch_name(&self.spec.id)
    }
}

pub(super) fn hash_of(name: &str) -> NameHash {
    let hash = blake3::hash(name.as_bytes());
    std::array::from_fn(|word| {
        u32::from_le_bytes(std::array::from_fn(|at| hash.as_bytes()[4 * word + at]))
    })
}

/// A short form of a hash. It is never 0, which stands for none.
pub(super) fn tag_of(hash: NameHash) -> u32 {
    hash[0].max(1)
}

impl IdKey {
    pub(super) fn new(id: &str, number: u64) -> Self {
        match batch_name(id) {
            Some(batch) => IdKey { name: hash_of(batch), member: tag_of(hash_of(id)), number },
            None => IdKey { name: hash_of(id), member: 0, number },
        }
    }
}

impl Queue {
    /// Enters a task into the indexes of ids and of batches, or takes it out.
    pub(super) fn index_id(&mut self, id: &str, number: u64, is_in: bool) {
        let key = IdKey::new(id, number);
        self.by_id.set(key, is_in);
        if key.member != 0 {
            self.by_batch.set(key.name, number, is_in);
        }
    }

    /// The task with this id, also if it is hidden.
    pub fn find(&self, id: &str) -> Option<Arc<Task>> {
        self.numbered(self.possible_numbers(id)).find(|task| task.spec.id == id)
    }

    /// The numbers of the tasks that may have this id. A tag has only 32 bits, so several members
    /// of a batch can have the same.
    pub(super) fn possible_numbers(&self, id: &str) -> impl Iterator<Item = u64> + use<'_> {
        let first = IdKey::new(id, 0);
        let last = IdKey { number: u64::MAX, ..first };
        self.by_id.keys_in(first..=last).map(|key| key.number)
    }

    /// The task with this id, unless its author is excluded.
    pub fn find_shown(&self, id: &str) -> Option<Arc<Task>> {
        self.find(id).filter(|task| !task.is_hidden())
    }

    /// The numbers of the members of a batch, in no order.
    pub(super) fn members(&self, batch: &str) -> impl Iterator<Item = u64> + use<'_> {
        let name = hash_of(batch);
        let first = IdKey { name, member: 1, number: 0 };
        let last = IdKey { name, member: u32::MAX, number: u64::MAX };
        self.by_id.keys_in(first..=last).map(|key| key.number)
    }
}
