//! How the checkpoint, the question and the replies of a task in a diverged copy are merged. They
//! are adopted if this table has begun no attempt and taken no reply since the copies parted.
//! Otherwise a person decides. Since version 5.

use std::time::Duration;

use super::Tasks;
use super::merge::{derived_id, has_same_body};
use super::queue_mut::QueueMut;
use crate::protocol::Name;
use crate::protocol::merge::{EventId, MergeOutcome};
use crate::protocol::progress::Progress;
use crate::protocol::tasks::TaskState::{Cancelled, Done, Failed, Held};
use crate::protocol::tasks::{Status, Task};

fn progress_of(task: &Task) -> Progress {
    task.details.progress.as_deref().cloned().unwrap_or_default()
}

/// Whether `one` has a reply that `other` lacks, and has not dropped for its age.
fn has_further_reply(one: &Progress, other: &Progress) -> bool {
    let first_kept = other.replies.first().map_or(0, |reply| reply.number);
    one.replies.iter().any(|reply| reply.number >= first_kept && !other.replies.contains(reply))
}

/// Whether `task` has had the attempt that has this fence in `other`. A disk that goes back in time
/// can give one fence to two attempts, so their times count too.
fn shares_attempt(task: &Task, other: &Task, fence: u64) -> bool {
    let Some(attempt) = other.details.history.iter().find(|attempt| attempt.fence == fence) else {
        // Only the oldest attempts leave a history.
        return fence <= task.fence;
    };
    task.details
        .history
        .iter()
        .any(|own| own.fence == fence && own.started_ms == attempt.started_ms)
}

/// Makes sure that one state is adopted only once, however far the task has come since.
fn event_of(name: &Name, task: &Task) -> EventId {
    derived_id(&(name, &task.spec.id, task.details.added_ms, progress_of(task)))
}

impl Task {
    /// Whether it has a checkpoint, a question or a reply that a further attempt may need.
    pub fn has_progress(&self) -> bool {
        let Some(progress) = &self.details.progress else { return false };
        if matches!(self.state(), Done | Cancelled) {
            return false;
        }
        progress.checkpoint.is_some() || progress.question.is_some() || !progress.replies.is_empty()
    }

    /// Whether another copy of this task has such progress that this one has never had.
    fn lacks_progress_of(&self, other: &Task) -> bool {
        if matches!(self.state(), Done | Cancelled) {
            return false;
        }
        let own = progress_of(self);
        let theirs = progress_of(other);

        if let Some(checkpoint) = &theirs.checkpoint
            && own.checkpoint.as_ref() != Some(checkpoint)
        {
            let has_later = own.checkpoint.as_ref().is_some_and(|own| own.fence > checkpoint.fence);
            let is_replaced = has_later && shares_attempt(self, other, checkpoint.fence);
            if !is_replaced {
                return true;
            }
        }

        if let Some(question) = &theirs.question
            && own.question.as_ref() != Some(question)
            && own.replies.iter().all(|reply| reply.question != *question)
        {
            return true;
        }

        has_further_reply(&theirs, &own)
    }
}

impl Tasks {
    /// The number of the task that adopts the progress of `theirs`, or the outcome if none does.
    pub(crate) fn adopter_of(&self, name: &Name, theirs: &Task) -> Result<u64, MergeOutcome> {
        let own = self.queue(name).and_then(|queue| queue.find(&theirs.spec.id));
        let Some(own) = own else { return Err(MergeOutcome::Known) };
        if !own.lacks_progress_of(theirs) || self.events().contains(event_of(name, theirs)) {
            return Err(MergeOutcome::Known);
        }

        let is_same =
            own.details.added_ms == theirs.details.added_ms && has_same_body(&own, theirs);
        let has_gone_on = !shares_attempt(theirs, &own, own.fence)
            || has_further_reply(&progress_of(&own), &progress_of(theirs));
        let cannot_ask = own.state() == Failed && theirs.details.question().is_some();
        if !is_same || has_gone_on || cannot_ask || own.is_hidden() || theirs.is_hidden() {
            return Err(MergeOutcome::Unmerged);
        }
        Ok(own.number)
    }

    pub(crate) fn merge_progress(
        &mut self,
        name: &Name,
        theirs: Task,
        clock: Duration,
    ) -> MergeOutcome {
        let number = match self.adopter_of(name, &theirs) {
            Ok(number) => number,
            Err(outcome) => return outcome,
        };

        self.totals.events.insert(event_of(name, &theirs));
        self.at(name, clock, |edit| edit.adopt_progress(number, theirs));
        MergeOutcome::Merged
    }
}

impl QueueMut<'_> {
    fn adopt_progress(&mut self, number: u64, theirs: Task) {
        let Some(own) = self.queue.tasks.get(number) else { return };
        let is_held_there = theirs.state() == Held;
        let has_ended = own.state() == Failed || theirs.state() == Failed;
        if has_ended || (is_held_there && own.fence == theirs.fence) {
            // This table knows at least as much about the attempts.
            self.change(number, |task| task.details.progress = theirs.details.progress);
            return;
        }

        // A reply names the attempt that has asked, so the attempts come along.
        let clock = self.clock;
        self.change(number, |task| {
            task.attempts = theirs.attempts;
            task.holder = theirs.holder;
            task.fence = theirs.fence;
            task.deadline = clock.saturating_add(theirs.deadline);
            task.details.history = theirs.details.history;
            task.details.progress = theirs.details.progress;
            task.status = Status::Waiting { not_before: None };
        });
        if is_held_there {
            self.release(number);
        }
        self.queue_behind_holder(number);

        // Those who wait for the task look again, and find its question.
        self.queue.removals.note_time(clock);
    }
}
