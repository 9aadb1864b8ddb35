//! How the tasks of a diverged copy are merged into a queue (ADR 0114).
//!
//! ```text
//!   the copy      this queue                        afterwards
//!   finished      has never had it                  finished
//!   finished      has it unfinished                 finished, unless it was retried here since
//!   done          has another result                the result of this queue; the other is left
//!   unfinished    has never had it                  waiting, if the terms allow that
//!   any           has cleared it                    cleared
//!   retried it    has it as failed or cancelled     waiting, unless it has ended here since
//!   cleared it    has not finished it since         cleared
//! ```

use std::time::Duration;

use super::Tasks;
use super::queue::Queue;
use super::queue_mut::{QueueMut, size_of_task};
use super::retention::retention;
use crate::protocol::attempts::AttemptEnd;
use crate::protocol::merge::MergeOutcome::{Known, Merged, Unmerged};
use crate::protocol::merge::{EventId, Events, MergeOutcome, MergeTerms};
use crate::protocol::tasks::TaskState::{Cancelled, Done, Failed, Held, Waiting};
use crate::protocol::tasks::{Payload, Status, Task};
use crate::protocol::{Name, NodeKey, Outcome, encode, hash_prefix};

/// A merged task keeps no greater number, so that those of later tasks stay exact in JavaScript.
const MAX_KEPT_NUMBER: u64 = 1 << 48;
/// The most tasks that are read to put one into its place. With more, it goes to the end.
const MAX_LATER_DEPENDENTS: usize = 256;

/// What a merge does with a task of the other copy. A number is that of the task with its id.
#[derive(Clone, Copy)]
pub(crate) enum Step {
    Nothing(MergeOutcome),
    Append,
    /// Like `Append`, but it keeps its number if it can.
    Insert,
    ReplaceLost {
        number: u64,
    },
    Replace {
        number: u64,
    },
    TakeOver {
        number: u64,
    },
    Retry {
        number: u64,
    },
    /// The task waits again, with the attempts that it has had in a backup.
    AdoptAttempts {
        number: u64,
    },
}

/// Stands in for the id of an event before version 4, so that it too is merged only once.
pub(crate) fn derived_id(value: &impl serde::Serialize) -> EventId {
    let hash = blake3::hash(&encode(value));
    // The ids of real events have one of the two highest bits.
    hash_prefix(hash.as_bytes()) >> 2
}

fn creation_of(name: &Name, task: &Task, events: Events) -> EventId {
    match events.created {
        0 => derived_id(&(name, &task.spec.id, task.details.added_ms, &task.spec.body)),
        id => id,
    }
}

fn result_of(task: &Task) -> Option<[u8; 16]> {
    task.result.as_ref().map(Payload::fingerprint)
}

pub(super) fn has_same_body(a: &Task, b: &Task) -> bool {
    a.spec.body.fingerprint() == b.spec.body.fingerprint()
}

/// Whether the time at which `task` was added shows that both copies had it before they parted.
fn was_shared(task: &Task, terms: &MergeTerms) -> bool {
    (1..=terms.shared_until_ms).contains(&task.details.added_ms)
}

fn last_end(task: &Task) -> Option<AttemptEnd> {
    task.details.history.last()?.end
}

/// Whether `other` went on after the attempt with which `ended` has failed or was cancelled. A
/// backup has no events, so only this shows a retry in it.
fn history_shows_retry(ended: &Task, other: &Task) -> bool {
    // A retry sets the attempts to 0, so such a task has ended again without one.
    if ended.attempts == 0 || ended.details.blocked_by.is_some() {
        return false;
    }

    // After a restore, the lease of an attempt expires although its worker had reported an end.
    let has_same_end = match last_end(ended) {
        Some(AttemptEnd::Lost | AttemptEnd::Timeout) => {
            last_end(other).is_some_and(|end| end != AttemptEnd::Released)
        }
        end => end.is_some() && last_end(other) == end,
    };
    let is_later = other.fence > ended.fence
        || (other.fence == ended.fence && other.attempts == 0 && has_same_end);

    match ended.state() {
        Failed => is_later,
        Cancelled => is_later && knows_cancellation(ended, other),
        _ => false,
    }
}

/// Whether `other` has the cancellation that has ended the last attempt of `cancelled`. A user may
/// have cancelled the same attempt after the restore, which no backup can undo.
fn knows_cancellation(cancelled: &Task, other: &Task) -> bool {
    let Some(last) = cancelled.details.history.last() else { return false };
    let cancellation = (cancelled.fence, Some(AttemptEnd::Cancelled), last.duration_ms);
    other.details.history.iter().any(|it| (it.fence, it.end, it.duration_ms) == cancellation)
}

/// What a copy knows about the end of a task's last attempt, the least first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum KnownEnd {
    Running,
    /// A merge releases an attempt that still ran in the backup.
    Released,
    /// After a restore, a lease expires although its worker may have reported an end.
    Expired,
    Reported,
}

fn known_end(task: &Task) -> KnownEnd {
    match last_end(task) {
        _ if task.state() == Held => KnownEnd::Running,
        Some(AttemptEnd::Released) => KnownEnd::Released,
        Some(AttemptEnd::Lost | AttemptEnd::Timeout) => KnownEnd::Expired,
        _ => KnownEnd::Reported,
    }
}

/// Whether the unfinished `theirs` has a later attempt than `own`, or the end of its attempt.
fn has_later_history(own: &Task, theirs: &Task) -> bool {
    (theirs.fence, known_end(theirs)) > (own.fence, known_end(own))
}

impl Tasks {
    /// The event by which `task` of this table was added. Who knows it has had the task.
    pub fn creation_event(&self, name: &Name, task: &Task) -> EventId {
        let events = self.queue(name).map(|queue| queue.tasks.events(task.number));
        creation_of(name, task, events.unwrap_or_default())
    }

    /// Decides what to do with the task `theirs`, which has `events` in the other copy. `seen` is
    /// the latest event that the copy knows of this table's task with the same id, or 0.
    pub(crate) fn step_for(
        &self,
        name: &Name,
        theirs: &Task,
        events: Events,
        seen: EventId,
        terms: &MergeTerms,
    ) -> Step {
        let known = self.events();
        let mut own = None;
        let mut own_events = Events::default();
        if let Some(queue) = self.queue(name)
            && let Some(task) = queue.find(&theirs.spec.id)
        {
            own_events = queue.tasks.events(task.number);
            own = Some(task);
        }
        let own = own.as_deref();

        if self.has_version_5()
            && let Some(own) = own
            && own.is_lost()
        {
            // The salvage has forgotten the events of the lost task, but not those of an earlier
            // task with its id. Without events, the two cannot be told apart.
            return match events.created {
                0 => Step::Nothing(Unmerged),
                created if known.contains(created) => Step::Nothing(Known),
                _ => Step::ReplaceLost { number: own.number },
            };
        }

        if known.contains(events.last) {
            return Step::Nothing(Known);
        }

        // Both copies have the same task if time, body and creation agree. Backups and tasks from
        // before version 4 have no event for their creation.
        let lacks_creation = own_events.created == 0 || events.created == 0;
        if let Some(own) = own
            && own.details.added_ms == theirs.details.added_ms
            && has_same_body(own, theirs)
            && (own_events.created == events.created || lacks_creation)
        {
            let may_retry = terms.adds_unfinished || own_events.last == seen;
            return self.step_for_same(own, own_events, theirs, events, may_retry);
        }

        // What this table has seen, and no longer has, was cleared here.
        let lacks_ids = events.created == 0 || !known.cursor.is_inherited;
        if known.contains(creation_of(name, theirs, events))
            || (lacks_ids && was_shared(theirs, terms))
        {
            return Step::Nothing(Known);
        }

        // Only the sender knows whether the dependencies and the parent of a task get here.
        let is_finished = theirs.state().is_finished() && !self.is_step_without_task(name, theirs);
        let has_room = self.totals.has_room(size_of_task(theirs));
        let may_add = is_finished || (terms.adds_unfinished && has_room);
        let Some(own) = own else {
            return if may_add { Step::Append } else { Step::Nothing(Unmerged) };
        };

        // A backup or a file does not tell what was cleared, so only the times show it.
        if theirs.reuses_id_of(own) && was_shared(own, terms) && terms.adds_unfinished && may_add {
            return Step::Replace { number: own.number };
        }

        // Somebody has added the task again, and nothing of the other one is missing.
        let is_repeated = has_same_body(own, theirs)
            && match theirs.state() {
                Done => result_of(own) == result_of(theirs),
                _ => seen == 0 && !theirs.reuses_id_of(own),
            };
        Step::Nothing(if is_repeated { Known } else { Unmerged })
    }

    /// Whether `theirs` is a step or a signal of a task that this table lacks. It counts as
    /// unfinished, because without its task it would be forgotten at the end of its retention.
    fn is_step_without_task(&self, name: &Name, theirs: &Task) -> bool {
        if !name.is_for_steps() || !self.has_version_8() {
            return false;
        }
        let Some(parent) = theirs.spec.parent() else { return false };

        let queue = self.queue(&Name { region: name.region.clone(), text: parent.queue });
        let task = queue.and_then(|queue| queue.find(&parent.id));
        task.is_none_or(|task| task.details.added_ms != parent.added_ms)
    }

    /// The step if both copies have the same adding of a task.
    fn step_for_same(
        &self,
        own: &Task,
        own_events: Events,
        theirs: &Task,
        events: Events,
        may_retry: bool,
    ) -> Step {
        let uses_history = events.last == 0 && self.has_version_7();
        let is_retried_there = (events.reset != 0 && !self.events().contains(events.reset))
            || (uses_history && history_shows_retry(own, theirs));
        let is_retried_here = if events.last == 0 {
            // Their task has no events, so the fences tell the order. A retry follows the end of an
            // attempt, so one that has not ended here began after the retry.
            let began_after_retry =
                uses_history && own.fence == theirs.fence && known_end(own) <= KnownEnd::Released;
            (own_events.reset != 0 && own.fence >= theirs.fence && !began_after_retry)
                || (uses_history && history_shows_retry(theirs, own))
        } else {
            own_events.reset != events.reset && !is_retried_there
        };
        let has_later_attempt = own.fence > theirs.fence;

        if own.is_hidden() || theirs.is_hidden() {
            return Step::Nothing(Unmerged);
        }

        match (theirs.state(), own.state()) {
            (Done, Done) if result_of(own) == result_of(theirs) => Step::Nothing(Known),
            (Done, Done) => Step::Nothing(Unmerged),
            (Done, Cancelled) if !is_retried_there => Step::Nothing(Unmerged),
            (Done, _) if is_retried_here => Step::Nothing(Unmerged),
            (Done, _) => Step::TakeOver { number: own.number },
            // The state of its dependency decides.
            _ if theirs.details.blocked_by.is_some() => Step::Nothing(Known),
            (Cancelled, Waiting | Held) if !is_retried_here => {
                Step::TakeOver { number: own.number }
            }
            (Failed, Waiting | Held) if !is_retried_here && !has_later_attempt => {
                Step::TakeOver { number: own.number }
            }
            (Waiting | Held, Failed | Cancelled) if is_retried_there => {
                if !may_retry {
                    Step::Nothing(Unmerged)
                } else if uses_history {
                    Step::AdoptAttempts { number: own.number }
                } else {
                    Step::Retry { number: own.number }
                }
            }
            // Without these two, a backup from between the copies could end or retry the task.
            (Failed | Cancelled, Failed | Cancelled) if uses_history && is_retried_there => {
                Step::TakeOver { number: own.number }
            }
            (Waiting | Held, Waiting | Held) if uses_history && has_later_history(own, theirs) => {
                Step::AdoptAttempts { number: own.number }
            }
            _ => Step::Nothing(Known),
        }
    }

    /// Takes the step that [`Tasks::step_for`] has chosen for a task, for the node `by`.
    pub(crate) fn merge_task(
        &mut self,
        name: &Name,
        by: NodeKey,
        task: Task,
        events: Events,
        step: Step,
        clock: Duration,
    ) -> MergeOutcome {
        if matches!(step, Step::Append | Step::Insert) && !self.admits_to_queue(name, by) {
            return Unmerged;
        }

        let creation = creation_of(name, &task, events);
        if task.details.marks.is_some() {
            // The marks stem from the exclusions of the other copy, which may differ.
            self.exclusions.is_stale = true;
        }

        self.at(name, clock, |edit| {
            let number = match step {
                Step::Nothing(outcome) => return outcome,
                Step::Retry { number } => {
                    if edit.retry(number) != Outcome::Applied {
                        return Unmerged;
                    }
                    number
                }
                Step::AdoptAttempts { number } => {
                    if edit.adopt_attempts(number, task) != Outcome::Applied {
                        return Unmerged;
                    }
                    number
                }
                Step::TakeOver { number } => {
                    edit.take_over(number, task);
                    number
                }
                Step::Append => edit.append_released(task),
                Step::Insert if !edit.is_free(&task) => edit.append_released(task),
                Step::Insert => edit.put_released(task),
                Step::ReplaceLost { number } => edit.put_released(Task { number, ..task }),
                Step::Replace { number } => {
                    edit.remove(number);
                    edit.append_released(task)
                }
            };

            edit.queue_behind_holder(number);
            edit.adopt_events(number, events, creation);
            Merged
        })
    }

    /// The number of the task `id`, if its last event is still `last`.
    pub(crate) fn number_if_unchanged(&self, name: &Name, id: &str, last: EventId) -> Option<u64> {
        let queue = self.queue(name)?;
        let task = queue.find(id)?;
        if last == 0 || queue.tasks.events(task.number).last != last {
            return None;
        }
        Some(task.number)
    }

    /// Removes a task that the other copy has finished and cleared. It stays if a dependent waits
    /// for it here, and nothing shows that it has succeeded there.
    pub(crate) fn merge_clear(
        &mut self,
        name: &Name,
        number: u64,
        was_done: bool,
        clock: Duration,
    ) -> MergeOutcome {
        self.at(name, clock, |edit| {
            let queue = &*edit.queue;
            let Some(task) = queue.tasks.get(number) else { return Known };

            if !task.state().is_finished() {
                let is_awaited = queue.batch_of(&task).is_some()
                    || !queue.named_dependents_of(number).is_empty();
                if is_awaited && !was_done {
                    return Known;
                }
                edit.finish(number, Done, |_| ());
            }

            edit.remove(number);
            Merged
        })
    }
}

impl QueueMut<'_> {
    /// Adds a task whose times count from now, and returns its number.
    pub(super) fn append(&mut self, mut task: Task) -> u64 {
        if task.state().is_finished() {
            task.status = Status::new(task.state(), Some(retention()));
        }

        let number = self.queue.tasks.last_number().unwrap_or(0).saturating_add(1);
        self.import(Task { number, ..task });
        number
    }

    /// The same, but a running attempt ends without counting: its fence is of the other copy.
    fn append_released(&mut self, task: Task) -> u64 {
        let is_held = task.state() == Held;
        let number = self.append(task);
        if is_held {
            self.release(number);
        }
        number
    }

    /// Whether `task` can keep its number. Dependencies are looked up among earlier tasks, so its
    /// own must precede it, and no later task may wait for it.
    fn is_free(&self, task: &Task) -> bool {
        let Queue { tasks, with_dependencies, .. } = &*self.queue;
        let last = tasks.last_number().unwrap_or(0);
        if task.number > last {
            return task.number <= MAX_KEPT_NUMBER;
        }
        if task.number == 0 || tasks.slots.get(&task.number).is_some() {
            return false;
        }

        for id in &task.spec.after {
            if self.queue.find(id).is_some_and(|dependency| dependency.number > task.number) {
                return false;
            }
        }
        if !task.details.after_batches.is_empty() {
            return false;
        }

        if with_dependencies.keys_in(task.number..).nth(MAX_LATER_DEPENDENTS).is_some() {
            return false;
        }
        for later in self.queue.numbered(with_dependencies.keys_in(task.number..)) {
            if !later.details.after_batches.is_empty() || later.spec.after.contains(&task.spec.id) {
                return false;
            }
        }
        true
    }

    /// Like `append_released`, at the task's own number, which is free or has a placeholder.
    fn put_released(&mut self, mut task: Task) -> u64 {
        let number = task.number;
        let state = task.state();
        if state.is_finished() {
            task.status = Status::new(state, Some(retention()));
        }
        task.shift_times(|time| time.saturating_add(self.clock));

        self.replace_lost(task);
        if state == Held {
            self.release(number);
        }
        number
    }

    /// Ends the task `number` as it has ended in the other copy.
    pub(super) fn take_over(&mut self, number: u64, other: Task) {
        let state = self.queue.tasks.get(number).map(|own| own.state());
        if matches!(state, Some(Failed | Cancelled)) && other.state() == Done {
            // Its dependents have failed with it.
            self.retry(number);
        }

        self.finish(number, other.state(), |task| {
            task.change_marks(|marks| marks.undone = None);
            task.result = other.result;
            task.error = other.error;
            task.attempts = other.attempts;
            task.holder = other.holder;
            task.fence = other.fence;
            task.details.blocked_by = other.details.blocked_by;
            task.details.history = other.details.history;
            task.details.progress = other.details.progress;
            task.details.result_signature = other.details.result_signature;
        });
    }

    /// Lets the task `number` wait, with the attempts of the unfinished `other`. Fails if it would
    /// need a retry that a dependency prevents.
    fn adopt_attempts(&mut self, number: u64, other: Task) -> Outcome {
        match self.queue.tasks.get(number).map(|own| own.state()) {
            Some(Held) => self.release(number),
            Some(Failed | Cancelled) => match self.retry(number) {
                Outcome::Applied => {}
                blocked => return blocked,
            },
            _ => {}
        }

        let is_held = other.state() == Held;
        self.change(number, |task| {
            task.attempts = other.attempts;
            task.fence = other.fence;
            task.details.history = other.details.history;
        });
        if is_held {
            self.release(number);
        }
        Outcome::Applied
    }

    /// From now on, this table knows the events of a merged task, also after it is cleared.
    fn adopt_events(&mut self, number: u64, theirs: Events, creation: EventId) {
        for id in [creation, theirs.reset, theirs.last] {
            self.totals.events.insert(id);
        }

        if theirs.last != 0
            && let Some(own) = self.queue.tasks.events_mut(number)
        {
            *own = Events { created: own.created.max(theirs.created), ..theirs };
        }
    }
}
