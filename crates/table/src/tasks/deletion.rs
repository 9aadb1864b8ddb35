//! Removes tasks together with their descendants (ADR 0175). Since version 8.
//!
//! A task goes at once, and leaves a note for its family. At the end of each batch, some thousand
//! subtasks of such families follow, and leave notes for theirs.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::families::{FamilyKey, Stage};
use super::journal::Note;
use super::queue_mut::QueueMut;
use super::stopping::QueueKey;
use super::{FORGOTTEN_AT_ONCE, Tasks};
use crate::protocol::keys::{Forgotten, SkipReason};
use crate::protocol::tasks::{Task, TaskOutcome};
use crate::protocol::{Holder, Name, Outcome};

/// The families whose parents are removed, and whose subtasks have yet to follow.
pub(super) type Deletions = BTreeMap<FamilyKey, Deletion>;

/// Which subtasks follow their parent.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) enum Deletion {
    /// The parent was cleared, or was forgotten for its age or for capacity.
    Finished,
    /// Somebody has asked to forget it. Unfinished subtasks are cancelled first.
    All {
        /// That of the root of the tree, which their attempts hold until they have stopped.
        key: Option<QueueKey>,
    },
}

impl QueueMut<'_> {
    /// Removes a finished task. Its finished subtasks follow, because nobody could find them
    /// through its key any more.
    pub(super) fn remove_with_subtasks(&mut self, number: u64) -> Option<Arc<Task>> {
        if let Some(version_8) = &mut self.totals.version_8
            && let Some(&family) = self.queue.relatives.family_of_parent.get(&number)
        {
            version_8.deletions.entry(family).or_insert(Deletion::Finished);
        }
        self.remove(number)
    }

    /// Removes a task in any state, and lets all its subtasks follow. `key_above` is that of the
    /// root of its tree, if it is a subtask.
    fn delete(&mut self, number: u64, key_above: Option<&QueueKey>) {
        if self.queue.is_unfinished(number) {
            self.cancel(number);
        }
        let Some(task) = self.queue.tasks.get(number) else { return };

        self.hold_key_after_removal(&task);
        if let Some(version_8) = &mut self.totals.version_8
            && let Some(&family) = self.queue.relatives.family_of_parent.get(&number)
        {
            let key = QueueKey::of(self.name, &task).or_else(|| key_above.cloned());
            version_8.deletions.insert(family, Deletion::All { key });
        }
        self.remove(number);
    }
}

impl Tasks {
    /// Forgets the tasks with these ids, or those of them that `by` has added.
    pub(super) fn forget_ids(
        &mut self,
        (name, by): (&Name, &Holder),
        ids: &[String],
        only_own: bool,
        clock: Duration,
    ) -> Outcome {
        if !self.has_version_8() {
            return Outcome::Outdated;
        }

        let mut numbers = Vec::new();
        let mut skipped = Vec::new();
        self.edit_queue(name, clock, |edit| {
            for id in ids {
                let Some(task) = edit.queue.find_shown(id) else {
                    skipped.push((id.clone(), SkipReason::Unknown));
                    continue;
                };

                let author = task.details.author.as_ref();
                if only_own && !author.is_some_and(|it| edit.acts_for(by, it.node, &it.agent)) {
                    skipped.push((id.clone(), SkipReason::NotOwn));
                } else {
                    numbers.push(task.number);
                }
            }
        });

        // The newest go first, so that no task fails because its dependency was cancelled.
        numbers.sort_unstable();
        numbers.dedup();
        let count = self.delete_all((name, by), numbers.into_iter().rev(), clock);
        Outcome::Task(TaskOutcome::Forgotten(Forgotten { count, skipped }))
    }

    /// Forgets these tasks with their descendants on the request of `by`, and counts them.
    pub(super) fn delete_all(
        &mut self,
        (name, by): (&Name, &Holder),
        numbers: impl Iterator<Item = u64>,
        clock: Duration,
    ) -> u64 {
        let mut count = 0;
        for number in numbers {
            let family = self.queues.get(name).and_then(|queue| queue.relatives.family_of(number));
            let key_above = family.and_then(|family| self.key_above(family));
            self.at(name, clock, |edit| edit.delete(number, key_above.as_ref()));
            count += 1;
        }

        if count > 0
            && let Some(at_ms) = self.unix_ms(clock)
        {
            self.journal.note(at_ms, name, by, Note::Cleared { count }, None);
        }
        count
    }

    /// Whether subtasks have yet to follow their removed parents, which takes further batches.
    pub(super) fn is_deleting(&self) -> bool {
        self.version_8().is_some_and(|version_8| !version_8.deletions.is_empty())
    }

    /// Removes some thousand of them, at the end of a batch.
    pub(crate) fn continue_deletions(&mut self, clock: Duration) {
        let mut left = FORGOTTEN_AT_ONCE;
        while left > 0
            && let Some(version_8) = self.version_8()
            && let Some((&family, deletion)) = version_8.deletions.first_key_value()
        {
            let deletion = deletion.clone();
            let Some((name, numbers)) = self.subtasks_to_delete(family, &deletion, left) else {
                if let Some(version_8) = &mut self.totals.version_8 {
                    version_8.deletions.remove(&family);
                }
                left -= 1;
                continue;
            };

            left -= numbers.len();
            self.at(&name, clock, |edit| {
                for number in numbers {
                    match &deletion {
                        Deletion::Finished => drop(edit.remove_with_subtasks(number)),
                        Deletion::All { key } => edit.delete(number, key.as_ref()),
                    }
                }
            });
        }
    }

    /// Up to `limit` subtasks of one queue that have to follow their parent; `None` at the end.
    fn subtasks_to_delete(
        &self,
        family: FamilyKey,
        deletion: &Deletion,
        limit: usize,
    ) -> Option<(Name, Vec<u64>)> {
        let takes_all = matches!(deletion, Deletion::All { .. });
        let stages: &[Stage] = if takes_all {
            &[Stage::Unfinished, Stage::Failed, Stage::Done]
        } else {
            &[Stage::Failed, Stage::Done]
        };

        for name in self.totals.families.all.get(&family)?.queues.keys() {
            let queue = self.queues.get(name)?;
            let all = stages.iter().flat_map(|stage| queue.relatives.subtasks(family, *stage, 0));
            let unwanted = all.filter(|number| takes_all || !queue.is_awaited(*number));
            let numbers = Vec::from_iter(unwanted.take(limit));
            if !numbers.is_empty() {
                return Some((name.clone(), numbers));
            }
        }
        None
    }
}
