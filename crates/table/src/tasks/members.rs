//! The members of each batch in the order of their numbers, so that a reader of one batch reads no
//! other task (ADR 0145).

use std::ops::Bound::{Excluded, Unbounded};
use std::time::Duration;

use super::ids::{NameHash, batch_name, hash_of};
use super::queue::{Detail, Queue};
use crate::protocol::inspection::{BatchQuery, SearchStep};
use crate::protocol::tasks::PART_BYTES;
use crate::sorted::SortedMap;

/// The most members that one reply looks at.
const MAX_PASSED: usize = 8_192;
const WORD_BITS: u64 = u64::BITS as u64;

/// A sparse bitmap of task numbers for each batch. The members of a list have adjacent numbers, so
/// each takes half a byte.
#[derive(Clone, Default, Debug)]
pub(super) struct Members {
    /// By the batch and the position of the word. None is zero.
    words: SortedMap<(NameHash, u64), u64>,
}

impl Members {
    pub(super) fn set(&mut self, batch: NameHash, number: u64, is_in: bool) {
        let key = (batch, number / WORD_BITS);
        let bit = 1_u64 << (number % WORD_BITS);
        let before = self.words.get(&key).copied().unwrap_or(0);

        let word = if is_in { before | bit } else { before & !bit };
        if word == 0 {
            self.words.remove(&key);
        } else {
            self.words.insert(key, word);
        }
    }

    pub(super) fn contains(&self, batch: NameHash, number: u64) -> bool {
        let word = self.words.get(&(batch, number / WORD_BITS));
        word.is_some_and(|word| (word >> (number % WORD_BITS)) & 1 == 1)
    }

    /// The numbers of the members that follow `after`, in ascending order.
    pub(super) fn after(&self, batch: NameHash, after: u64) -> impl Iterator<Item = u64> {
        let words = self.words.range((batch, after / WORD_BITS)..=(batch, u64::MAX));
        let numbers = words.flat_map(|&((_, position), word)| {
            let bits = (0..WORD_BITS).filter(move |bit| (word >> *bit) & 1 == 1);
            bits.map(move |bit| position * WORD_BITS + bit)
        });
        numbers.filter(move |number| *number > after)
    }

    /// The number of the last member below `before`.
    fn last_before(&self, batch: NameHash, before: u64) -> Option<u64> {
        for &((_, position), word) in
            self.words.range((batch, 0)..=(batch, before / WORD_BITS)).rev()
        {
            let bits = (0..WORD_BITS).rev().filter(|bit| (word >> *bit) & 1 == 1);
            let last = bits.map(|bit| position * WORD_BITS + bit).find(|number| *number < before);
            if last.is_some() {
                return last;
            }
        }
        None
    }
}

impl Queue {
    /// Whether the task `number` is a placeholder whose id is lost, and may have been in `batch`.
    /// A batch is added in the order of its ids. So it lacks nothing here if its next id after this
    /// place exists: because it was never lost, or because the list was added again.
    pub(super) fn may_stand_for_member(&self, batch: &str, number: u64) -> bool {
        let hash = hash_of(batch);
        if !self.without_id.contains(&number) || self.by_batch.after(hash, 0).next().is_none() {
            return false;
        }

        let mut index: u64 = 0;
        if let Some(previous) = self.by_batch.last_before(hash, number)
            && let Some(task) = self.tasks.get(previous)
            && batch_name(&task.spec.id) == Some(batch)
        {
            index = task.spec.id[batch.len() + 1..].parse().unwrap_or(u64::MAX);
        }
        self.find(&format!("{batch}-{}", index.saturating_add(1))).is_none()
    }

    /// The members of a batch and the placeholders without ids that follow `after`, in order.
    pub(super) fn batch_numbers(&self, batch: NameHash, after: u64) -> impl Iterator<Item = u64> {
        let mut members = self.by_batch.after(batch, after).peekable();
        let mut placeholders = self.without_id.keys_in((Excluded(after), Unbounded)).peekable();
        std::iter::from_fn(move || match (members.peek(), placeholders.peek()) {
            (Some(member), Some(placeholder)) if placeholder < member => placeholders.next(),
            (Some(_), _) => members.next(),
            (None, _) => placeholders.next(),
        })
    }

    /// A page of a batch, with the placeholders that may stand for its members.
    pub(super) fn batch_page(&self, query: &BatchQuery, clock: Duration) -> SearchStep {
        let batch = hash_of(&query.batch);
        let mut found = Vec::new();
        let mut last = query.after;
        let mut bytes = 0;

        let mut candidates = self.batch_numbers(batch, query.after);
        for _ in 0..MAX_PASSED {
            let Some(number) = candidates.next() else {
                return SearchStep { found, next: None };
            };
            if bytes >= PART_BYTES {
                break;
            }
            last = number;

            if query.state.is_none_or(|state| self.by_state[state as usize].contains(&number))
                && (!query.only_questions || self.asking.contains(&number))
                && (!self.without_id.contains(&number)
                    || self.may_stand_for_member(&query.batch, number))
                && let Some(task) = self.tasks.get(number)
                && !task.is_hidden()
            {
                let seen = Detail::NoHistory.of(&task, clock);
                bytes += seen.weight();
                found.push(seen);
            }
        }
        SearchStep { found, next: Some(last) }
    }
}
