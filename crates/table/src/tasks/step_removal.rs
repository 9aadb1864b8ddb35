//! Removes the steps and the waits of a task that has left the table (ADR 0174). Nobody can name
//! their queue to clear it, and nobody can read them any more.

use std::time::Duration;

use super::families::{FamilyKey, Stage};
use super::queue_mut::QueueMut;
use super::{FORGOTTEN_AT_ONCE, Tasks};
use crate::protocol::Name;

impl QueueMut<'_> {
    /// Notes that the parent of a family is removed.
    pub(super) fn begin_step_removal(&mut self, key: FamilyKey) {
        let has_steps = self.totals.families.all.get(&key).is_some_and(|it| it.steps.all > 0);
        if has_steps && let Some(version_8) = &mut self.totals.version_8 {
            version_8.removed_parents.insert(key);
        }
    }
}

impl Tasks {
    pub(super) fn is_removing_steps(&self) -> bool {
        self.version_8().is_some_and(|version_8| !version_8.removed_parents.is_empty())
    }

    /// Removes some thousand such steps, at the end of a batch.
    pub(super) fn continue_step_removal(&mut self, clock: Duration) {
        let mut left = FORGOTTEN_AT_ONCE;
        while left > 0
            && let Some(&key) = self.version_8().and_then(|it| it.removed_parents.first())
        {
            if let Some((name, numbers)) = self.steps_to_remove(key, left) {
                left -= numbers.len();
                self.at(&name, clock, |edit| {
                    for number in numbers {
                        edit.remove(number);
                    }
                });
            } else if let Some(version_8) = &mut self.totals.version_8 {
                version_8.removed_parents.remove(&key);
                left -= 1;
            }
        }
    }

    /// Up to `limit` steps of a family, with their queue. `None` if none is left, or if a merge has
    /// brought the parent back.
    fn steps_to_remove(&self, key: FamilyKey, limit: usize) -> Option<(Name, Vec<u64>)> {
        let family = self.totals.families.all.get(&key)?;
        if self.parent_of(family).is_some() {
            return None;
        }

        let name = family.parent_queue.for_steps();
        let relatives = &self.queues.get(&name)?.relatives;
        let stages = [Stage::Failed, Stage::Unfinished, Stage::Done].into_iter();
        let all = stages.flat_map(|stage| relatives.subtasks(key, stage, 0));
        let numbers = Vec::from_iter(all.take(limit));
        if numbers.is_empty() { None } else { Some((name, numbers)) }
    }
}
