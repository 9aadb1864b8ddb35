//! The state transitions of the tasks of one queue. Those of attempts are in `attempts.rs`.
//!
//! ```text
//!   add ─► waiting ──take──► held ──finish──► done
//!           ▲ ▲ └─ pause ◄────┴─ fail, expiry ─► failed ◄── a dependency fails or is cancelled
//!           │ └──────────── retry ◄──────────────┘
//!           └── retry ◄── cancelled ◄── cancel, while it waits or is held
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use super::ids::{IdKey, batch_name, hash_of};
use super::queue::{Queue, ready_key};
use super::task_map::Place;
use super::timers::set_timer;
use super::{FORGOTTEN_AT_ONCE, RETENTION, Totals};
use crate::protocol::attempts::{Author, Details, Novelty, Submission};
use crate::protocol::quotas::Size;
use crate::protocol::tasks::TaskState::{Failed, Held, Waiting};
use crate::protocol::tasks::{
    Payload, Status, Task, TaskOutcome, TaskSpec, TaskState, fingerprint,
};
use crate::protocol::{Holder, Name, NodeKey, Outcome};

/// The bytes that are charged for a task besides its strings.
const BYTES_PER_TASK: usize = 256;
/// The same for each of its dependencies.
const BYTES_PER_DEPENDENCY: usize = 64;
/// So many dependencies take as much memory as a task.
const DEPENDENCIES_PER_TASK: usize = 8;

/// Mutable access to a queue, which keeps its indexes and the totals of all queues up to date.
pub(super) struct QueueMut<'a> {
    pub(super) name: &'a Name,
    pub(super) queue: &'a mut Queue,
    pub(super) totals: &'a mut Totals,
    pub(super) clock: Duration,
}

fn size_of_spec(spec: &TaskSpec) -> Size {
    let bytes = BYTES_PER_TASK + spec.weight() + BYTES_PER_DEPENDENCY * spec.after.len();
    Size { bytes: bytes as u64, tasks: 1 + (spec.after.len() / DEPENDENCIES_PER_TASK) as u64 }
}

pub(super) fn size_of_task(task: &Task) -> Size {
    let result = task.result.as_ref().map_or(0, |result| result.weight());
    let bytes = (task.error.len() + result + task.details.weight()) as u64;
    size_of_spec(&task.spec) + Size { bytes, tasks: task.details.after_batches.len() as u64 }
}

pub(super) fn set<T: Ord>(all: &mut BTreeSet<T>, member: T, is_in: bool) {
    let _ = if is_in { all.insert(member) } else { all.remove(&member) };
}

impl QueueMut<'_> {
    /// Enters a task into the indexes that depend on its state, or takes it out.
    fn index(&mut self, task: &Task, is_in: bool) {
        let batch = batch_name(&task.spec.id).map(hash_of);
        self.index_share(task, batch, is_in);
        let QueueMut { name, queue, totals, .. } = self;

        let is_ready = is_in && queue.is_ready(task);
        queue.ready.set(ready_key(task), is_ready);
        queue.index_by_author(task, is_in, is_ready);
        queue.index_in_batch(task, is_in);
        queue.attempts.index(task, is_in);
        if task.details.question().is_some() {
            queue.asking.set(task.number, is_in);
        }
        let count = |sum: &mut u64, counts: bool| {
            *sum = if is_in { *sum + u64::from(counts) } else { *sum - u64::from(counts) };
        };
        count(&mut queue.delayed, matches!(task.status, Status::Waiting { not_before: Some(_) }));
        count(&mut queue.lost, task.is_lost());
        // An older worker can do without a checkpoint, but not without a reply.
        let has_replies = task.details.progress.as_ref().is_some_and(|it| !it.replies.is_empty());
        let needs_version_4 = task.spec.needs_version_4() || has_replies;
        count(&mut queue.of_version_4, !task.state().is_finished() && needs_version_4);
        queue.by_state[task.state() as usize].set(task.number, is_in && !task.is_hidden());
        if let Some(due) = task.status.timer().filter(|_| !task.counts_as_finished()) {
            let timer = (*name, task.number, due);
            set_timer(&mut queue.timers, timer, is_in.then_some(()), |first, is_in| {
                set(&mut totals.timers, first, is_in);
            });
        }
        if let Some(batch) = batch.filter(|_| !task.state().is_finished()) {
            let before = queue.open_batches.remove(&batch).unwrap_or(0);
            if let open @ 1.. = if is_in { before + 1 } else { before - 1 } {
                queue.open_batches.insert(batch, open);
            }
        }
        if let Some(holder) = task.holder.as_ref().filter(|_| task.state() == Held) {
            let _ = match is_in {
                true => queue.holders.insert(holder.clone(), task.number),
                false => queue.holders.remove(holder),
            };
            if let Some(attempt) = task.details.history.last() {
                set(&mut queue.by_worker, (attempt.worker, task.number), is_in);
                let is_prefetched = is_in && attempt.is_prefetched;
                set(&mut queue.prefetched, (task.fence, task.number), is_prefetched);
            }
        }
        if !task.state().is_finished() && task.details.failed_at().next().is_some() {
            queue.retried.set(task.number, is_in);
        }
        for stored in task.stored() {
            queue.with_contents.set(task.number, is_in);
            totals.count_reference(&name.region, fingerprint(&stored.hash), is_in);
        }
    }

    pub(super) fn change(&mut self, number: u64, change: impl FnOnce(&mut Task)) {
        let Some(mut task) = self.queue.tasks.get(number) else { return };
        self.index(&task, false);
        let changed = Arc::make_mut(&mut task);
        change(changed);
        if changed.state() != Waiting && changed.details.question().is_some() {
            changed.details.change_progress(|progress| progress.question = None);
        }
        self.index(&task, true);
        self.queue.tasks.put(number, Place::Memory(task), &mut self.totals.paging);
    }

    pub(super) fn insert(&mut self, mut task: Task) {
        self.queue.add_to_batches(&task);
        // The pages of a backup are read one after the other, so they may disagree.
        if let Some(obstacle) = self.queue.obstacle(&task).filter(|_| task.state() == Waiting) {
            block(&mut task, obstacle, self.clock);
        }
        let task = Arc::new(task);
        self.insert_at(&task, Place::Memory(Arc::clone(&task)));
    }

    pub(super) fn insert_at(&mut self, task: &Task, place: Place) {
        self.queue.add_to_batches(task);
        for dependency in Vec::from_iter(self.queue.named_dependencies(task).map(|it| it.number)) {
            self.queue.dependents.set((dependency, task.number), true);
        }
        if task.has_dependencies() {
            self.queue.with_dependencies.set(task.number, true);
        }
        self.index(task, true);
        self.queue.by_id.set(IdKey::new(&task.spec.id, task.number), true);
        self.queue.tasks.put(task.number, place, &mut self.totals.paging);
    }

    pub(super) fn import(&mut self, mut task: Task) {
        let is_last = self.queue.tasks.last_number().is_none_or(|last| last < task.number);
        if is_last && self.queue.find(&task.spec.id).is_none() {
            task.shift_times(|time| time.saturating_add(self.clock));
            self.insert(task);
        }
    }

    pub(super) fn remove(&mut self, number: u64) -> Option<Arc<Task>> {
        let task = self.queue.tasks.remove(number, &mut self.totals.paging)?;
        self.index(&task, false);
        self.queue.removals.note(&task, self.clock);
        self.queue.by_id.set(IdKey::new(&task.spec.id, number), false);
        self.queue.with_dependencies.set(number, false);
        self.queue.remove_from_batches(&task);
        let earlier = self.queue.named_dependencies(&task).map(|it| (it.number, number));
        let later = self.queue.named_dependents_of(number).into_iter().map(|it| (number, it));
        for pair in earlier.chain(later).collect::<Vec<_>>() {
            self.queue.dependents.set(pair, false);
        }
        Some(task)
    }

    /// Adds the tasks whose ids are new, all or none. `version` is that of the request.
    pub(super) fn add(&mut self, by: &Holder, mut tasks: Vec<Submission>, version: u8) -> Outcome {
        let novelties = self.compare(&tasks, version);
        let outcome = Outcome::Task(match version {
            2 => TaskOutcome::Added {
                are_new: novelties.iter().map(|novelty| *novelty == Novelty::New).collect(),
            },
            _ => TaskOutcome::Submitted(novelties.clone()),
        });
        if novelties.contains(&Novelty::OtherBody) {
            return outcome;
        }
        let mut novelties = novelties.into_iter();
        tasks.retain(|_| novelties.next() == Some(Novelty::New));
        if let Some(unknown) = self.unknown_dependency(&tasks, version) {
            return Outcome::Task(TaskOutcome::Unknown { id: unknown });
        }
        let size = tasks.iter().fold(Size::default(), |sum, task| sum + size_of_spec(&task.spec));
        if !tasks.is_empty() && !self.has_room(Some(by.node), size) {
            return Outcome::Full;
        }
        for submission in tasks {
            if let Some(old) = self.queue.find(&submission.spec.id) {
                let mut dependencies =
                    submission.spec.after.iter().filter_map(|id| self.queue.find(id));
                if old.is_lost() && dependencies.all(|it| it.number < old.number) {
                    self.replace_lost(self.new_task(old.number, submission, by));
                    self.note_event(old.number, |events, id| events.created = id);
                    continue;
                }
                // Neither an excluded node nor a placeholder keeps an id from the others.
                self.remove(old.number);
            }
            let last = self.queue.tasks.last_number().unwrap_or(0);
            let Some(number) = last.checked_add(1) else { return Outcome::Full };
            let task = self.new_task(number, submission, by);
            self.insert(task);
            self.note_event(number, |events, id| events.created = id);
        }
        outcome
    }

    /// Compares each task with the queue and with those before it. Version 2 ignores the bodies.
    fn compare(&self, tasks: &[Submission], version: u8) -> Vec<Novelty> {
        let mut earlier = BTreeMap::new();
        let novelties =
            tasks.iter().map(|Submission { spec: TaskSpec { id, body, .. }, .. }| {
                let mut known = self.queue.find_shown(id);
                known.take_if(|task| self.totals.is_version_5 && task.is_lost());
                match known
                    .as_ref()
                    .map(|task| &task.spec.body)
                    .or_else(|| earlier.get(id).copied())
                {
                    None => earlier.insert(id, body).map_or(Novelty::New, |_| Novelty::SameBody),
                    Some(known) if version < 3 || is_same_body(known, body) => Novelty::SameBody,
                    Some(_) => Novelty::OtherBody,
                }
            });
        novelties.collect()
    }

    fn unknown_dependency(&self, tasks: &[Submission], version: u8) -> Option<String> {
        let mut ids = BTreeSet::new();
        let mut batches = BTreeSet::new();
        for Submission { spec, .. } in tasks {
            for id in &spec.after {
                if ids.contains(id) || self.queue.find(id).is_some() {
                    continue;
                }
                let is_batch =
                    || batches.contains(&id[..]) || self.queue.members(id).next().is_some();
                if version < 3 || !is_batch() {
                    return Some(id.clone());
                }
                batches.insert(&id[..]);
            }
            ids.insert(&spec.id);
            batches.extend(batch_name(&spec.id));
        }
        None
    }

    fn new_task(&self, number: u64, submission: Submission, by: &Holder) -> Task {
        let Submission { mut spec, schedule, signature } = submission;
        let start = (!schedule.delay.is_zero()).then(|| self.clock.saturating_add(schedule.delay));
        let mut details = Details::default();
        if let Some(added_ms) = self.totals.unix_ms(self.clock) {
            let is_batch = |id: &mut String| self.queue.find(id).is_none();
            details.after_batches = spec.after.extract_if(.., is_batch).collect();
            details.author = Some(Author::of(by));
            details.added_ms = added_ms;
            details.priority = schedule.priority;
            details.signature = signature;
        }
        Task {
            number,
            spec,
            status: Status::Waiting { not_before: start },
            attempts: 0,
            holder: None,
            fence: 0,
            deadline: start.unwrap_or_default(),
            result: None,
            error: String::new(),
            details,
        }
    }

    /// Forgets the finished tasks: all, or those of one author.
    pub(super) fn clear(&mut self, of: Option<NodeKey>) -> Outcome {
        let finished: Vec<_> = self.queue.finished(of).take(FORGOTTEN_AT_ONCE).collect();
        finished.iter().for_each(|number| drop(self.remove(*number)));
        if of.is_none() {
            self.queue.forgotten = 0;
        }
        Outcome::Task(TaskOutcome::Removed { count: finished.len() as u64 })
    }

    /// Moves a task to a finished `state`, and then makes its dependents ready or fails them.
    pub(super) fn finish(&mut self, number: u64, state: TaskState, change: impl FnOnce(&mut Task)) {
        let clock = self.clock;
        self.change(number, |task| {
            change(task);
            task.status = Status::new(state, Some(clock.saturating_add(RETENTION)));
        });
        self.note_event(number, |_, _| ());
        let mut left = self.queue.dependents_of(number);
        while let Some(number) = left.pop() {
            let waiting = self.queue.tasks.get(number).filter(|task| task.state() == Waiting);
            let Some(task) = waiting else { continue };
            if let Some(obstacle) = self.queue.obstacle(&task) {
                self.change(number, |task| block(task, obstacle, clock));
                left.extend(self.queue.dependents_of(number));
            } else if self.queue.is_ready(&task) {
                self.queue.mark_ready(&task);
            }
        }
    }

    /// The id of the dependency that prevents a retry of this task.
    pub(super) fn blocker(&self, number: u64) -> Option<String> {
        let task = self.queue.tasks.get(number)?;
        let obstacle = self.queue.obstacle(&task);
        let is_kept =
            |id: &String| self.queue.find(id).is_some_and(|dependency| dependency.number < number);
        obstacle.or_else(|| task.details.blocked_by.clone().filter(|id| !is_kept(id)))
    }

    /// Fails a task whose dependency has failed or was cancelled. One that was held can have such
    /// a dependency only in version 3, after an exclusion.
    pub(super) fn fail_if_blocked(&mut self, number: u64) {
        let Some(task) = self.queue.tasks.get(number) else { return };
        let blocker = match task.state() {
            Waiting => self.queue.obstacle(&task),
            _ => self.blocker(number),
        };
        if let Some(blocker) = blocker.filter(|_| self.totals.origin_ms.is_some()) {
            let clock = self.clock;
            self.finish(number, Failed, |task| block(task, blocker, clock));
        }
    }

    /// Makes a task wait again, and also the dependents that failed because of it.
    pub(super) fn retry(&mut self, number: u64) -> Outcome {
        if let Some(blocker) = self.blocker(number) {
            return Outcome::Task(TaskOutcome::Blocked { dependency: blocker });
        }
        let mut left = BTreeSet::from([number]);
        while let Some(number) = left.pop_first() {
            if let Some(blocker) = self.blocker(number) {
                let clock = self.clock;
                self.change(number, |task| block(task, blocker, clock));
                continue;
            }
            let clock = self.clock;
            self.change(number, |task| {
                let not_before = task.delay_end().filter(|end| *end > clock);
                task.status = Status::Waiting { not_before };
                task.attempts = 0;
                task.details.change_progress(|progress| progress.postponements = 0);
                if task.details.blocked_by.take().is_some() {
                    task.error.clear();
                }
            });
            let is_blocked = |number: &u64| {
                let task = self.queue.tasks.get(*number);
                task.is_some_and(|task| task.details.blocked_by.is_some() && !task.is_hidden())
            };
            left.extend(self.queue.dependents_of(number).into_iter().filter(is_blocked));
        }
        Outcome::Applied
    }
}

fn block(task: &mut Task, obstacle: String, clock: Duration) {
    task.error = format!("its dependency {obstacle} failed or was cancelled");
    task.details.blocked_by = Some(obstacle);
    task.details.change_progress(|progress| progress.question = None);
    task.status = Status::Failed { kept_until: Some(clock.saturating_add(RETENTION)) };
}

/// The text `7` and the number 7 have the same bytes. A body without a media type fits both.
fn is_same_body(known: &Payload, new: &Payload) -> bool {
    let types = known.media_type().zip(new.media_type());
    known.fingerprint() == new.fingerprint() && types.is_none_or(|(known, new)| known == new)
}
