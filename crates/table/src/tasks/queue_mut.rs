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

use super::ids::{NameHash, batch_name, hash_of};
use super::lost::UNKNOWN_ID_PREFIX;
use super::queue::{Queue, ready_key};
use super::retention::retention;
use super::task_map::Place;
use super::timers::set_timer;
use super::{Totals, adjust};
use crate::protocol::attempts::{Author, Details, Novelty, Submission};
use crate::protocol::quotas::Size;
use crate::protocol::tasks::TaskState::{Failed, Held, Waiting};
use crate::protocol::tasks::{
    Payload, Status, Task, TaskOutcome, TaskSpec, TaskState, fingerprint,
};
use crate::protocol::{Holder, Name, Outcome};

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

pub(super) fn set<T: Ord>(members: &mut BTreeSet<T>, member: T, is_in: bool) {
    if is_in {
        members.insert(member);
    } else {
        members.remove(&member);
    }
}

impl Queue {
    /// Adds a task to the counters that apply to it, or takes it out.
    fn update_counters(&mut self, task: &Task, is_in: bool) {
        if matches!(task.status, Status::Waiting { not_before: Some(_) }) {
            adjust(&mut self.delayed, 1, is_in);
        }
        if task.is_lost() {
            adjust(&mut self.lost, 1, is_in);
            self.without_id.set(task.number, is_in && task.spec.id.starts_with(UNKNOWN_ID_PREFIX));
        }
    }

    /// Counts an unfinished member of a batch, or takes it out.
    fn count_open_member(&mut self, batch: NameHash, is_in: bool) {
        let mut open = self.open_batches.remove(&batch).unwrap_or(0);
        adjust(&mut open, 1, is_in);
        if open > 0 {
            self.open_batches.insert(batch, open);
        }
    }

    /// Enters a held task into the indexes of holders, workers and prefetches, or takes it out.
    fn index_held(&mut self, task: &Task, is_in: bool) {
        let Some(holder) = &task.holder else { return };

        // A merged task is held until it is released, and its holder may have another task here.
        if is_in {
            self.holders.entry(holder.clone()).or_insert(task.number);
        } else if self.holders.get(holder) == Some(&task.number) {
            self.holders.remove(holder);
        }

        if let Some(attempt) = task.details.history.last() {
            set(&mut self.by_worker, (attempt.worker, task.number), is_in);
            set(&mut self.prefetched, (task.fence, task.number), is_in && attempt.is_prefetched);
        }
    }
}

impl QueueMut<'_> {
    /// Enters a task into the indexes that depend on its state, or takes it out.
    pub(super) fn index(&mut self, task: &Task, is_in: bool) {
        let batch = batch_name(&task.spec.id).map(hash_of);
        self.index_share(task, batch, is_in);
        self.index_in_family(task, is_in);
        self.index_key(task, is_in);
        self.index_result_of_key(task, is_in);
        let QueueMut { name, queue, totals, .. } = self;

        let is_ready = is_in && queue.is_ready(task);
        queue.ready.set(ready_key(task), is_ready);
        queue.index_by_author(task, is_in, is_ready);
        queue.index_in_batch(task, is_in);
        queue.attempts.index(task, is_in);
        if task.details.question().is_some() {
            queue.asking.set(task.number, is_in);
            if queue.relatives.family_of(task.number).is_some() {
                // A wait has had no attempt.
                let term = if task.fence == 0 { task.details.added_ms } else { task.fence };
                let term = if is_in { term } else { term.wrapping_neg() };
                totals.question_digest = totals.question_digest.wrapping_add(term);
            }
        }
        queue.update_counters(task, is_in);
        queue.by_state[task.state() as usize].set(task.number, is_in && !task.is_hidden());

        // The timer of a finished task is in its author's share instead.
        if !task.counts_as_finished()
            && let Some(due) = task.status.timer()
        {
            let value = if is_in { Some(()) } else { None };
            set_timer(&mut queue.timers, name, task.number, due, value, |first, is_in| {
                set(&mut totals.timers, first, is_in);
            });
        }

        if !task.state().is_finished() {
            if let Some(batch) = batch {
                queue.count_open_member(batch, is_in);
            }
            if task.state() == Held {
                queue.index_held(task, is_in);
            }
            if task.details.failed_at().next().is_some() {
                queue.retried.set(task.number, is_in);
            }
        }

        for stored in task.stored() {
            queue.with_contents.set(task.number, is_in);
            totals.count_reference(&name.region, fingerprint(&stored.hash), is_in);
        }
    }

    /// Changes a task, and keeps the indexes up to date.
    pub(super) fn change(&mut self, number: u64, change: impl FnOnce(&mut Task)) {
        let Some(mut task) = self.queue.tasks.get(number) else { return };
        self.index(&task, false);

        let before = task.state();
        let status_before = task.status;
        let was_stopping = task.is_stopping();
        let changed = Arc::make_mut(&mut task);
        change(changed);
        if self.totals.is_version_7 && changed.spec.key().is_some() {
            changed.note_key_change(status_before, was_stopping, self.clock);
        }
        self.prepare_wait(changed);
        // Only a waiting task can get a reply.
        if changed.state() != Waiting && changed.details.question().is_some() {
            changed.details.change_progress(|progress| progress.question = None);
        }

        if task.status != status_before {
            self.queue.set_overdue(&task, false);
            self.note_delay(&task);
        }
        self.index(&task, true);
        self.queue.update_unmet(&task, before);
        self.note_change_of_parent(&task, before);
        self.note_end_for_parent(&task, before);
        // A cancelled task and its steps are spared until its attempt has stopped.
        if !before.is_finished() || was_stopping {
            self.shorten_scan_pause(&task);
        }
        self.hold_key_after_change(&task, status_before);
        self.record_state(&task, Some(before));
        self.queue.tasks.put(number, Place::Memory(Arc::clone(&task)), &mut self.totals.paging);
        self.pass_key(&task);
    }

    pub(super) fn insert(&mut self, mut task: Task) {
        // A merged task may be the copy from an answer.
        task.details.positions = Box::default();
        self.prepare_wait(&mut task);

        // `obstacle` needs the indexes of the batches that the task waits for.
        self.queue.add_to_batches(&task);

        // The pages of a backup are read one after the other, so they may disagree.
        if let Some(obstacle) = self.queue.obstacle(&task)
            && task.state() == Waiting
        {
            block(&mut task, obstacle, self.clock);
        }

        let task = Arc::new(task);
        self.insert_at(&task, Place::Memory(Arc::clone(&task)));
        self.replace_last_result(task.number);
        self.shorten_scan_pause(&task);
    }

    pub(super) fn insert_at(&mut self, task: &Task, place: Place) {
        self.queue.add_to_batches(task);
        let dependencies: Vec<u64> =
            self.queue.named_dependencies(task).map(|dependency| dependency.number).collect();
        for dependency in dependencies {
            self.queue.link(dependency, task.number);
        }
        if task.has_dependencies() {
            self.queue.with_dependencies.set(task.number, true);
        }

        self.queue.expiry.refer_to_batches(task, true);
        self.note_delay(task);
        self.queue.replace_forgotten_failure(&task.spec.id);
        self.add_relative(task);
        self.index(task, true);
        self.queue.index_id(&task.spec.id, task.number, true);
        self.queue.by_key.set(task, true);
        self.queue.tasks.put(task.number, place, &mut self.totals.paging);
        self.pass_key(task);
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
        self.queue.index_id(&task.spec.id, number, false);
        self.queue.by_key.set(&task, false);
        self.queue.with_dependencies.set(number, false);
        self.queue.remove_from_batches(&task);

        let dependencies: Vec<u64> =
            self.queue.named_dependencies(&task).map(|dependency| dependency.number).collect();
        for dependency in dependencies {
            self.queue.unlink(dependency, number);
        }
        for dependent in self.queue.named_dependents_of(number) {
            self.queue.unlink(number, dependent);
        }

        self.queue.expiry.remove(&task);
        self.note_removed_output(&task);
        self.remove_relative(number);
        self.queue.delay_origins.remove(&number);
        self.queue.prune_forgotten_failures(&task.spec.id);
        self.pass_key(&task);
        self.note_removed_result(&task);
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

        // `retain` visits the tasks in order, so each meets its own novelty.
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
                // A task takes the number of its placeholder, unless that would put it before one
                // of its dependencies.
                let mut dependencies =
                    submission.spec.after.iter().filter_map(|id| self.queue.find(id));
                if old.is_lost() && dependencies.all(|dependency| dependency.number < old.number) {
                    self.replace_lost(self.new_task(old.number, submission, by));
                    self.note_event(old.number, |events, id| events.created = id);
                    continue;
                }

                // Neither an excluded node nor a placeholder keeps an id from the others.
                self.remove(old.number);
            }

            let last = self.queue.tasks.last_number().unwrap_or(0);
            let Some(number) = last.checked_add(1) else { return Outcome::Full };
            let mut task = self.new_task(number, submission, by);
            if let Some(batch) = self.queue.forgotten_obstacle(&task) {
                block(&mut task, batch, self.clock);
            }
            self.record_state(&task, None);
            self.insert(task);
            self.note_event(number, |events, id| events.created = id);
        }
        outcome
    }

    /// Compares each task with the queue and with those before it. Version 2 ignores the bodies.
    fn compare(&self, tasks: &[Submission], version: u8) -> Vec<Novelty> {
        let mut earlier: BTreeMap<&String, &Payload> = BTreeMap::new();
        let mut novelties = Vec::with_capacity(tasks.len());

        for Submission { spec, .. } in tasks {
            let known = match self.queue.find_shown(&spec.id) {
                // A lost task may be added again, which replaces its placeholder.
                Some(task) if self.totals.has_version_5() && task.is_lost() => None,
                known => known,
            };
            let known_body = match &known {
                Some(task) => Some(&task.spec.body),
                None => earlier.get(&spec.id).copied(),
            };

            let novelty = match known_body {
                None => {
                    earlier.insert(&spec.id, &spec.body);
                    Novelty::New
                }
                Some(body) if version < 3 || is_same_body(body, &spec.body) => Novelty::SameBody,
                Some(_) => Novelty::OtherBody,
            };
            novelties.push(novelty);
        }
        novelties
    }

    /// The first dependency that names no task or batch, in the queue or earlier in `tasks`.
    fn unknown_dependency(&self, tasks: &[Submission], version: u8) -> Option<String> {
        let mut ids = BTreeSet::new();
        let mut batches = BTreeSet::new();

        for Submission { spec, .. } in tasks {
            for id in &spec.after {
                if ids.contains(id) || self.queue.find(id).is_some() {
                    continue;
                }

                // A request of version 2 cannot depend on a batch.
                let is_batch = version >= 3
                    && (batches.contains(&id[..]) || self.queue.members(id).next().is_some());
                if !is_batch {
                    return Some(id.clone());
                }
                batches.insert(&id[..]);
            }

            ids.insert(&spec.id);
            if let Some(batch) = batch_name(&spec.id) {
                batches.insert(batch);
            }
        }
        None
    }

    pub(super) fn new_task(&self, number: u64, submission: Submission, by: &Holder) -> Task {
        let Submission { mut spec, schedule, signature } = submission;
        let start = if schedule.delay.is_zero() {
            None
        } else {
            Some(self.clock.saturating_add(schedule.delay))
        };

        // The wall clock and these details exist from protocol version 3 on.
        let mut details = Details::default();
        if let Some(added_ms) = self.totals.unix_ms(self.clock) {
            // `add` has refused unknown dependencies, so one that names no task names a batch.
            details.after_batches =
                spec.after.extract_if(.., |id| self.queue.find(id).is_none()).collect();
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

    /// Moves a task to a finished `state`, and then makes its dependents ready or fails them.
    pub(super) fn finish(&mut self, number: u64, state: TaskState, change: impl FnOnce(&mut Task)) {
        let clock = self.clock;
        self.change(number, |task| {
            change(task);
            task.status = Status::new(state, Some(clock.saturating_add(retention())));
        });
        self.note_event(number, |_, _| ());
        self.replace_last_result(number);

        let mut pending = self.queue.dependents_of(number);
        while let Some(number) = pending.pop() {
            if self.queue.keeps_waiting(number) {
                continue;
            }
            let Some(task) = self.queue.tasks.get(number) else { continue };
            if task.state() != Waiting {
                continue;
            }

            if self.queue.is_ready(&task) {
                self.queue.mark_ready(&task);
            } else if let Some(obstacle) = self.queue.obstacle(&task) {
                self.change(number, |task| block(task, obstacle, clock));
                pending.extend(self.queue.dependents_of(number));
            }
        }
    }

    /// The id of the dependency that prevents a retry of this task.
    pub(super) fn blocker(&self, number: u64) -> Option<String> {
        let task = self.queue.tasks.get(number)?;
        if let Some(obstacle) = self.queue.obstacle(&task) {
            return Some(obstacle);
        }
        if let Some(batch) = self.queue.forgotten_obstacle(&task) {
            return Some(batch);
        }

        // A failed dependency that has been forgotten can never be done, so it still blocks.
        let id = task.details.blocked_by.as_ref()?;
        let is_kept = self.queue.find(id).is_some_and(|dependency| dependency.number < number);
        if is_kept { None } else { Some(id.clone()) }
    }

    /// Fails a task whose dependency has failed or was cancelled. One that was held can have such
    /// a dependency only in version 3, after an exclusion.
    pub(super) fn fail_if_blocked(&mut self, number: u64) {
        let Some(task) = self.queue.tasks.get(number) else { return };
        let blocker = match task.state() {
            Waiting => self.queue.obstacle(&task),
            _ => self.blocker(number),
        };

        if self.totals.has_version_3()
            && let Some(blocker) = blocker
        {
            let clock = self.clock;
            self.finish(number, Failed, |task| block(task, blocker, clock));
        }
    }

    /// Makes a task wait again, and also the dependents that failed because of it.
    pub(super) fn retry(&mut self, number: u64) -> Outcome {
        if let Some(blocker) = self.blocker(number) {
            return Outcome::Task(TaskOutcome::Blocked { dependency: blocker });
        }

        // Dependencies have lower numbers, so this order retries them before their dependents.
        let clock = self.clock;
        let mut pending = BTreeSet::from([number]);
        while let Some(number) = pending.pop_first() {
            if let Some(blocker) = self.blocker(number) {
                self.change(number, |task| block(task, blocker, clock));
                continue;
            }

            self.change(number, |task| {
                let not_before = task.delay_end().filter(|end| *end > clock);
                task.status = Status::Waiting { not_before };
                task.attempts = 0;
                task.details.change_progress(|progress| progress.postponements = 0);
                if task.details.blocked_by.take().is_some() {
                    task.error.clear();
                }
            });

            for dependent in self.queue.dependents_of(number) {
                if let Some(task) = self.queue.tasks.get(dependent)
                    && task.details.blocked_by.is_some()
                    && !task.is_hidden()
                {
                    pending.insert(dependent);
                }
            }
        }
        Outcome::Applied
    }
}

fn block(task: &mut Task, obstacle: String, clock: Duration) {
    // The table stores these words, and the web page finds the dependency in them.
    task.error = format!("its dependency {obstacle} failed or was cancelled");
    task.details.blocked_by = Some(obstacle);
    task.details.change_progress(|progress| progress.question = None);
    task.status = Status::Failed { kept_until: Some(clock.saturating_add(retention())) };
}

/// The text `7` and the number 7 have the same bytes. A body without a media type fits both.
fn is_same_body(known: &Payload, new: &Payload) -> bool {
    let types = known.media_type().zip(new.media_type());
    known.fingerprint() == new.fingerprint() && types.is_none_or(|(known, new)| known == new)
}
