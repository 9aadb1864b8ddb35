//! The members of each batch in the order of their numbers, so that a reader of one batch reads no
//! other task (ADR 0145).

use std::time::Duration;

use super::ids::{NameHash, hash_of};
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

    /// The numbers of the members that follow `after`, in ascending order.
    pub(super) fn after(&self, batch: NameHash, after: u64) -> impl Iterator<Item = u64> {
        let words = self.words.range((batch, after / WORD_BITS)..=(batch, u64::MAX));
        let numbers = words.flat_map(|&((_, position), word)| {
            let bits = (0..WORD_BITS).filter(move |bit| (word >> *bit) & 1 == 1);
            bits.map(move |bit| position * WORD_BITS + bit)
        });
        numbers.filter(move |number| *number > after)
    }
}

impl Queue {
    /// A page of a batch, with the placeholders that may stand for its members.
    pub(super) fn batch_page(&self, query: &BatchQuery, clock: Duration) -> SearchStep {
        let batch = hash_of(&query.batch);
        let mut found = Vec::new();
        let mut last = query.after;
        let mut bytes = 0;

        for _ in 0..MAX_PASSED {
            let member = self.by_batch.after(batch, last).next();
            let placeholder = self.without_id.keys_in(last..).find(|number| *number > last);
            let Some(number) = member.into_iter().chain(placeholder).min() else {
                return SearchStep { found, next: None };
            };
            if bytes >= PART_BYTES {
                break;
            }
            last = number;

            if query.state.is_none_or(|state| self.by_state[state as usize].contains(&number))
                && (!query.only_questions || self.asking.contains(&number))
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
