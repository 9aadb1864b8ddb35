//! Finds the tasks of a key or of a prefix, and lists, cancels or forgets them (ADR 0175). A step
//! passes a bounded number of them, and no task of another key.

use std::ops::Bound::{Excluded, Included};
use std::sync::Arc;
use std::time::Duration;

use super::queue::{Detail, Queue};
use super::{FORGOTTEN_AT_ONCE, Tasks};
use crate::protocol::keys::{EndKeys, KeyCursor, KeyPage, KeyQuery, Keys};
use crate::protocol::tasks::{PART_BYTES, Task, TaskOutcome, TaskReply};
use crate::protocol::{Holder, Name, Outcome};
use crate::sorted::SortedSet;

/// The most characters of a key.
const MAX_KEY: usize = 256;

/// The key of a task, and its number.
type Entry = (Arc<str>, u64);

/// All tasks of a queue that have a key. Those of one key share its text.
#[derive(Clone, Default, Debug)]
pub(super) struct ByKey(SortedSet<Entry>);

/// The first and the last entry that `keys` can select.
fn limits_of(keys: &Keys) -> (Entry, Entry) {
    let last = match keys {
        Keys::Exact(key) => key.clone(),
        Keys::Prefix(prefix) => prefix.chars().chain([char::MAX; MAX_KEY]).collect(),
    };
    ((keys.text().into(), 0), (last.into(), u64::MAX))
}

fn entry_of(cursor: &KeyCursor) -> Entry {
    (cursor.key.as_str().into(), cursor.number)
}

fn cursor_of((key, number): &Entry) -> KeyCursor {
    KeyCursor { key: key.to_string(), number: *number }
}

impl ByKey {
    /// Enters a task into the index, or takes it out.
    pub(super) fn set(&mut self, task: &Task, is_in: bool) {
        let Some(key) = task.spec.key() else { return };
        let key: Arc<str> = key.into();

        let known = self.0.keys_in((Arc::clone(&key), 0)..=(Arc::clone(&key), u64::MAX)).next();
        let shared = known.map_or(key, |(text, _)| text);
        self.0.set((shared, task.number), is_in);
    }

    /// The numbers of the tasks of `key`, in their order.
    pub(super) fn numbers(&self, key: &str) -> impl DoubleEndedIterator<Item = u64> + use<'_> {
        let key: Arc<str> = key.into();
        self.0.keys_in((Arc::clone(&key), 0)..=(key, u64::MAX)).map(|(_, number)| number)
    }

    /// The entries of one step that follow `after`, in their order.
    fn step_after(&self, keys: &Keys, after: Option<&KeyCursor>) -> Vec<Entry> {
        let (first, last) = limits_of(keys);
        let start = match after.map(entry_of) {
            Some(after) if after >= first => Excluded(after),
            _ => Included(first),
        };
        self.0.keys_in((start, Included(last))).take(FORGOTTEN_AT_ONCE).collect()
    }

    /// The entries of one step that precede `before`, the last first.
    fn step_before(&self, keys: &Keys, before: Option<&KeyCursor>) -> Vec<Entry> {
        let (first, last) = limits_of(keys);
        let end = match before.map(entry_of) {
            Some(before) if before <= last => Excluded(before),
            _ => Included(last),
        };
        self.0.keys_in((Included(first), end)).rev().take(FORGOTTEN_AT_ONCE).collect()
    }
}

/// Where the step after the one with these entries begins, unless that was the last.
fn next_step(entries: &[Entry]) -> Option<KeyCursor> {
    entries.get(FORGOTTEN_AT_ONCE - 1).map(cursor_of)
}

impl Queue {
    fn page_of_keys(&self, query: &KeyQuery, clock: Duration) -> KeyPage {
        let KeyQuery { keys, state, only_questions, after } = query;
        let entries = self.by_key.step_after(keys, after.as_ref());

        let mut found = Vec::new();
        let mut bytes = 0;
        for entry @ (_, number) in &entries {
            let is_wanted = state.is_none_or(|it| self.by_state[it as usize].contains(number))
                && (!only_questions || self.asking.contains(number));
            if is_wanted
                && let Some(task) = self.tasks.get(*number)
                && !task.is_hidden()
            {
                let seen = Detail::NoHistory.of(&task, clock);
                bytes += seen.weight();
                found.push(seen);
            }

            if bytes >= PART_BYTES {
                return KeyPage { found, next: Some(cursor_of(entry)) };
            }
        }
        KeyPage { found, next: next_step(&entries) }
    }
}

impl Tasks {
    pub(super) fn keys_reply(&self, name: &Name, query: &KeyQuery, clock: Duration) -> TaskReply {
        let page = self.queues.get(name).map(|queue| queue.page_of_keys(query, clock));
        let mut page = page.unwrap_or_default();
        self.mark_waits(name, &mut page.found, clock);
        TaskReply::OfKeys(Box::new(page))
    }

    /// Takes one step of cancelling or forgetting the tasks of some keys.
    pub(super) fn end_keys(
        &mut self,
        (name, by): (&Name, &Holder),
        request: &EndKeys,
        clock: Duration,
    ) -> Outcome {
        if !self.has_version_8() {
            return Outcome::Outdated;
        }
        let Some(queue) = self.queues.get(name) else {
            return Outcome::Task(TaskOutcome::KeysEnded { count: 0, next: None });
        };

        let entries = queue.by_key.step_before(&request.keys, request.before.as_ref());
        let numbers = entries.iter().map(|(_, number)| *number);
        let count = if request.forgets {
            self.delete_all((name, by), numbers, clock)
        } else {
            let unfinished = queue.numbered(numbers.filter(|number| queue.is_unfinished(*number)));
            let ids = Vec::from_iter(unfinished.map(|task| task.spec.id.clone()));
            self.cancel_each((name, by), ids, clock)
        };
        Outcome::Task(TaskOutcome::KeysEnded { count, next: next_step(&entries) })
    }
}
