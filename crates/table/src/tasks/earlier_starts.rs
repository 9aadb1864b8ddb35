//! Tells a start of a function what its earlier starts have added, so that it notices if it skips
//! some of that (ADR 0176).

use super::Tasks;
use super::families::{FamilyKey, Stage};
use super::queue::Queue;
use super::subtasks::last_wait;
use crate::protocol::subtasks::EarlierStarts;
use crate::protocol::{Name, PAGE};

impl Queue {
    /// How many subtasks of `family` the attempts with these fences have added.
    fn count_added(&self, family: FamilyKey, fences: std::ops::Range<u64>) -> u64 {
        let fence_of = |number: u64| {
            let parent = self.tasks.get(number).and_then(|task| task.spec.parent());
            parent.map_or(0, |parent| parent.fence)
        };

        // Later attempts add later numbers, so a binary search reads only a few tasks.
        let mut count = 0;
        for stage in [Stage::Failed, Stage::Unfinished, Stage::Done] {
            let numbers = Vec::from_iter(self.relatives.subtasks(family, stage, 0));
            let start = numbers.partition_point(|number| fence_of(*number) < fences.start);
            count += numbers[start..].partition_point(|number| fence_of(*number) < fences.end);
        }
        count as u64
    }
}

impl Tasks {
    /// `since` is the fence of the checkpoint with which the last attempt of the task has begun.
    pub(super) fn earlier_starts(&self, name: &Name, id: &str, since: u64) -> EarlierStarts {
        let mut starts = EarlierStarts::default();
        let Some(queue) = self.queues.get(name) else { return starts };
        let Some(task) = queue.find_shown(id) else { return starts };
        let [earlier @ .., _running] = &task.details.history[..] else { return starts };

        starts.last_call = last_wait(&task.details.history).map(|(call, _)| call);
        for attempt in earlier {
            if let Some(wait) = attempt.subtask_wait() {
                starts.longest_ms = starts.longest_ms.max(attempt.duration_ms);
                starts.may_replace = false;
                if attempt.fence > since {
                    starts.skipped = wait.skipped.map_or(0, |skipped| skipped.total);
                }
            } else if attempt.has_paused() {
                starts.paused_fence = attempt.fence;
            } else if attempt.has_stopped_before_replacing() {
                starts.may_replace = true;
            }
        }

        if let Some(&key) = queue.relatives.family_of_parent.get(&task.number)
            && let Some(family) = self.totals.families.all.get(&key)
        {
            // The subtasks in further queues count as read.
            for name in family.queues.keys().filter(|name| !name.is_for_steps()).take(PAGE) {
                let Some(queue) = self.queues.get(name) else { continue };
                starts
                    .subtasks
                    .push((name.text.clone(), queue.count_added(key, since..task.fence)));
            }
        }
        starts
    }
}
