//! The last result of a key (ADR 0175). A key becomes a *conversation* when one of its tasks reads
//! that result. From version 8 on, the task that has it is then *kept*: neither its age nor the
//! budget nor clearing removes it, and it takes its room among the unfinished tasks.
//!
//! Of the results of a key, the last has the greatest fence. Numbers do not tell, because a retried
//! task may finish after later ones.

use super::ids::{NameHash, hash_of};
use super::queue_mut::QueueMut;
use super::retention::retention;
use super::{Tasks, Totals};
use crate::protocol::keys::LastResult;
use crate::protocol::tasks::TaskState::Done;
use crate::protocol::tasks::{Status, Task, TaskOutcome};
use crate::protocol::{Holder, Name, Outcome};
use crate::sorted::SortedSet;

/// The index of one queue.
#[derive(Clone, Default, Debug)]
pub(super) struct Conversations {
    /// The key, the fence and the number of each task that has a key and a result.
    results: SortedSet<(NameHash, u64, u64)>,
    /// The keys and numbers of those that are marked as the last result of a conversation.
    marked: SortedSet<(NameHash, u64)>,
    /// Their numbers, while the table has version 8.
    kept: SortedSet<u64>,
}

impl Conversations {
    /// Whether a task is kept as the last result of a conversation.
    pub(super) fn is_kept(&self, number: u64) -> bool {
        self.kept.contains(&number)
    }

    /// The fence and the number of the task that has the newest result of `key`.
    fn newest(&self, key: NameHash) -> Option<(u64, u64)> {
        let mut results = self.results.keys_in((key, 0, 0)..=(key, u64::MAX, u64::MAX));
        results.next_back().map(|(_, fence, number)| (fence, number))
    }
}

/// The hash of the key of a task that has a result.
fn key_of_result(task: &Task) -> Option<NameHash> {
    task.result.as_ref()?;
    Some(hash_of(&task.spec.key()?))
}

impl QueueMut<'_> {
    /// Whether the table keeps `task` as the last result of a conversation.
    pub(super) fn keeps_as_last_result(&self, task: &Task) -> bool {
        self.totals.version_8.is_some() && task.has_last_result()
    }

    /// Enters a task into the index, or takes it out.
    pub(super) fn index_result_of_key(&mut self, task: &Task, is_in: bool) {
        let Some(key) = key_of_result(task) else { return };
        let number = task.number;

        self.queue.conversations.results.set((key, task.fence, number), is_in);
        if task.has_last_result() {
            self.queue.conversations.marked.set((key, number), is_in);
        }
        if self.keeps_as_last_result(task) {
            self.queue.conversations.kept.set(number, is_in);
            self.queue.expiry.refer_to_task(number, is_in);
        }
    }

    /// Answers the attempt with this `fence`, and marks the key of its task as a conversation.
    pub(super) fn read_last_result(&mut self, id: &str, by: &Holder, fence: u64) -> Outcome {
        if self.totals.version_8.is_none() {
            return Outcome::Outdated;
        }
        let Some(reader) = self.queue.find_shown(id) else { return Outcome::Lost };
        if !self.owns_last_attempt(by, &reader, fence) || reader.state().is_finished() {
            return Outcome::Lost;
        }
        let answer = |last| Outcome::Task(TaskOutcome::Previous(last));
        let Some(key) = reader.spec.key() else { return answer(LastResult::NoKey) };

        // Its own result has to be kept also if there is no earlier one.
        self.mark_as_in_conversation(&reader);
        let newest = self.queue.conversations.newest(hash_of(&key));
        let Some(last) = newest.and_then(|(_, number)| self.queue.tasks.get(number)) else {
            return answer(LastResult::None);
        };

        self.mark_as_in_conversation(&last);
        if last.state() != Done || last.is_hidden() || last.is_outdated_for(&reader) {
            return answer(LastResult::Gone);
        }
        answer(LastResult::Of { id: last.spec.id.clone(), fence: last.fence })
    }

    fn mark_as_in_conversation(&mut self, task: &Task) {
        if !task.is_in_conversation() {
            self.change(task.number, Task::mark_as_in_conversation);
        }
    }

    /// Lets the newest result of a conversation replace the others, after the task `number` has
    /// finished or was merged.
    pub(super) fn replace_last_result(&mut self, number: u64) {
        if self.queue.conversations.kept.is_empty() {
            return;
        }
        let Some(key) = self.queue.tasks.get(number).and_then(|task| key_of_result(&task)) else {
            return;
        };
        let conversations = &self.queue.conversations;
        let newest = conversations.newest(key);
        let Some(newest) = newest.and_then(|(_, number)| self.queue.tasks.get(number)) else {
            return;
        };

        let marked = conversations.marked.keys_in((key, 0)..=(key, u64::MAX));
        let mut replaced = Vec::from_iter(marked.map(|(_, number)| number));
        replaced.retain(|number| *number != newest.number);
        if !replaced.is_empty() {
            self.mark_as_in_conversation(&newest);
        }
        for number in replaced {
            self.change(number, |task| task.mark_as_replaced_by(&newest));
        }
    }

    /// Keeps an older result from passing for the last one, after `removed` has left the queue.
    pub(super) fn note_removed_result(&mut self, removed: &Task) {
        if self.totals.version_8.is_some()
            && let Some(key) = key_of_result(removed)
            && let Some((fence, number)) = self.queue.conversations.newest(key)
            && (fence, number) < (removed.fence, removed.number)
        {
            self.change(number, |task| task.mark_as_replaced_by(removed));
        }
    }
}

impl Tasks {
    /// Runs `change`, which gives the table version 8 or takes that away, while the last results
    /// are out of all indexes.
    pub(super) fn reindex_last_results(&mut self, change: impl FnOnce(&mut Totals)) {
        let all = self.last_results();
        self.for_each_task(&all, |edit, task| edit.index(task, false));
        change(&mut self.totals);
        self.for_each_task(&all, |edit, task| edit.index(task, true));
    }

    /// Gives each last result at least half a retention. A table of version 7 does not keep them,
    /// and would forget the overdue ones at once.
    pub(super) fn prolong_last_results(&mut self) {
        let kept_until = Some(self.totals.clock.saturating_add(retention() / 2));
        self.for_each_task(&self.last_results(), |edit, task| {
            if task.counts_as_finished() && task.status.timer() < kept_until {
                let status = Status::new(task.state(), kept_until);
                edit.change(task.number, |task| task.status = status);
            }
        });
    }

    /// The numbers of the tasks that have the last result of a conversation, by queue.
    fn last_results(&self) -> Vec<(Name, Vec<u64>)> {
        let mut all = Vec::new();
        for (name, queue) in &self.queues {
            let marked = &queue.conversations.marked;
            if !marked.is_empty() {
                all.push((name.clone(), marked.keys().map(|(_, number)| number).collect()));
            }
        }
        all
    }

    fn for_each_task(&mut self, all: &[(Name, Vec<u64>)], work: impl Fn(&mut QueueMut<'_>, &Task)) {
        for (name, numbers) in all {
            self.edit_queue(name, self.totals.clock, |edit| {
                for &number in numbers {
                    if let Some(task) = edit.queue.tasks.get(number) {
                        work(edit, &task);
                    }
                }
            });
        }
    }
}
