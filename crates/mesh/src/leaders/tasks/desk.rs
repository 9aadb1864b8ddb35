//! The rules by which the tasks of one queue change.
//!
//! ```text
//!   add ─► waiting ──take──► held ──finish──► done
//!           ▲ ▲ └─ pause ◄────┴─ fail, expiry ─► failed ◄── a dependency fails or is cancelled
//!           │ └──────────── retry ◄──────────────┘
//!           └── retry ◄── cancelled ◄── cancel, while it waits or is held
//! ```

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use super::queue::Queue;
use super::{FORGOTTEN_AT_ONCE, Ledger, OPEN_BYTES, RETENTION};
use crate::protocol::tasks::TaskState::{Cancelled, Done, Failed, Held, Waiting};
use crate::protocol::tasks::{Draft, Task, TaskAction, TaskOutcome};
use crate::protocol::{Holder, Name, Outcome};

/// The pause after the first failed attempt. It doubles with each further one.
const FIRST_PAUSE: Duration = Duration::from_secs(1);
const LONGEST_PAUSE: Duration = Duration::from_secs(300);
/// What a task counts as besides its texts, because of its fields and indexes.
const BYTES_A_TASK: usize = 256;
/// The same for each of its dependencies.
const BYTES_A_DEPENDENCY: usize = 64;

/// A queue that is being changed.
pub(super) struct Desk<'a> {
    pub(super) name: &'a Name,
    pub(super) queue: &'a mut Queue,
    pub(super) ledger: &'a mut Ledger,
    pub(super) clock: Duration,
}

fn room_for(draft: &Draft) -> usize {
    BYTES_A_TASK + draft.weight() + BYTES_A_DEPENDENCY * draft.after.len()
}

fn room_of(task: &Task) -> usize {
    room_for(&task.draft) + task.error.len() + task.result.as_ref().map_or(0, |it| it.weight())
}

fn set<T: Ord>(all: &mut BTreeSet<T>, member: T, is_in: bool) {
    let _ = if is_in { all.insert(member) } else { all.remove(&member) };
}

impl Desk<'_> {
    /// Enters a task into the indexes that depend on its state, or takes it out.
    fn index(&mut self, task: &Task, is_in: bool) {
        let Desk { name, queue, ledger, .. } = self;
        let count = |bytes: &mut usize| {
            *bytes = if is_in { *bytes + room_of(task) } else { *bytes - room_of(task) };
        };
        let is_ready = is_in && queue.is_ready(task);
        set(&mut queue.ready, task.number, is_ready);
        set(&mut queue.by_state[task.state as usize], task.number, is_in);
        let timers = if task.state.is_finished() {
            let of = usize::from(task.state != Done);
            count(&mut ledger.finished_bytes[of]);
            &mut ledger.finished[of]
        } else {
            count(&mut ledger.open_bytes);
            count(&mut queue.open_bytes);
            &mut ledger.timers
        };
        if let Some(due) = task.due {
            set(timers, (due, Name::clone(name), task.number), is_in);
        }
        if let Some(holder) = task.holder.as_ref().filter(|_| task.state == Held) {
            let _ = match is_in {
                true => queue.holders.insert(holder.clone(), task.number),
                false => queue.holders.remove(holder),
            };
        }
    }

    fn change(&mut self, number: u64, change: impl FnOnce(&mut Task)) {
        let Some(mut task) = self.queue.tasks.remove(&number) else { return };
        self.index(&task, false);
        change(Arc::make_mut(&mut task));
        self.index(&task, true);
        self.queue.tasks.insert(number, task);
    }

    fn insert(&mut self, mut task: Task) {
        // The pages of a backup are read one after the other, so they may disagree.
        if let Some(obstacle) = self.queue.obstacle(&task).filter(|_| task.state == Waiting) {
            let obstacle = obstacle.draft.id.clone();
            block(&mut task, obstacle, self.clock);
        }
        let pairs = self.queue.dependencies(&task).map(|it| (it.number, task.number));
        let pairs = Vec::from_iter(pairs);
        self.queue.dependents.extend(pairs);
        self.index(&task, true);
        self.queue.by_id.insert(task.draft.id.clone(), task.number);
        self.queue.tasks.insert(task.number, Arc::new(task));
    }

    pub(super) fn import(&mut self, task: Task) {
        let is_last = self.queue.tasks.keys().next_back().is_none_or(|last| *last < task.number);
        if is_last && !self.queue.by_id.contains_key(&task.draft.id) {
            let due = task.due.map(|due| due.saturating_add(self.clock));
            self.insert(Task { due, ends: task.ends.saturating_add(self.clock), ..task });
        }
    }

    pub(super) fn remove(&mut self, number: u64) {
        let Some(task) = self.queue.tasks.remove(&number) else { return };
        self.index(&task, false);
        self.queue.by_id.remove(&task.draft.id);
        let earlier = self.queue.dependencies(&task).map(|it| (it.number, number));
        let later = self.queue.dependents_of(number).into_iter().map(|it| (number, it));
        for pair in Vec::from_iter(earlier.chain(later)) {
            self.queue.dependents.remove(&pair);
        }
    }

    pub(super) fn add(&mut self, drafts: Vec<Draft>) -> Outcome {
        let mut ids = BTreeSet::new();
        let (mut are_new, mut bytes) = (Vec::new(), 0);
        for draft in &drafts {
            let exists = |id: &String| ids.contains(id) || self.queue.by_id.contains_key(id);
            let is_new = !exists(&draft.id);
            if let Some(unknown) = draft.after.iter().find(|id| is_new && !exists(id)) {
                return Outcome::Task(TaskOutcome::Unknown(unknown.clone()));
            }
            bytes += if is_new { room_for(draft) } else { 0 };
            are_new.push(is_new);
            ids.insert(&draft.id);
        }
        if bytes > 0 && self.ledger.open_bytes + self.queue.open_bytes + 2 * bytes > OPEN_BYTES {
            return Outcome::Full;
        }
        for (draft, _) in drafts.into_iter().zip(&are_new).filter(|(_, is_new)| **is_new) {
            let last = self.queue.tasks.keys().next_back().copied().unwrap_or(0);
            let Some(number) = last.checked_add(1) else { return Outcome::Full };
            self.insert(Task {
                number,
                draft,
                state: Waiting,
                attempts: 0,
                holder: None,
                fence: 0,
                due: None,
                ends: Duration::ZERO,
                result: None,
                error: String::new(),
                blocked_by: None,
            });
        }
        Outcome::Task(TaskOutcome::Added(are_new))
    }

    pub(super) fn take(&mut self, holder: Holder, ttl: Duration, fence: &mut u64) -> Outcome {
        let own = self.queue.holders.get(&holder).copied();
        let Some(number) = own.or_else(|| self.queue.ready.first().copied()) else {
            return Outcome::Task(TaskOutcome::Empty(self.queue.counts()));
        };
        let clock = self.clock;
        let mut outcome = Outcome::Lost;
        self.change(number, |task| {
            if own.is_none() {
                *fence = fence.saturating_add(1);
                (task.state, task.holder, task.fence) = (Held, Some(holder), *fence);
                task.attempts = task.attempts.saturating_add(1);
                task.ends = clock.saturating_add(task.draft.limit);
            }
            extend(task, clock.saturating_add(ttl));
            let mut seen = task.seen_at(clock);
            seen.draft.after.clear();
            outcome = Outcome::Task(TaskOutcome::Taken(Box::new(seen)));
        });
        outcome
    }

    pub(super) fn give_back(&mut self, holder: &Holder) -> Outcome {
        let Some(number) = self.queue.holders.get(holder).copied() else { return Outcome::Applied };
        self.change(number, release);
        Outcome::Granted(self.queue.tasks.get(&number).map_or(0, |task| task.fence))
    }

    pub(super) fn act(&mut self, id: String, by: &Holder, action: TaskAction) -> Outcome {
        use TaskAction::{Cancel, Fail, Finish, Release, Renew, Retry};
        let Some(task) = self.queue.find(&id) else {
            return Outcome::Task(TaskOutcome::Unknown(id));
        };
        let (number, state, clock) = (task.number, task.state, self.clock);
        if let Renew(fence, _) | Finish(fence, _) | Fail(fence, _) | Release(fence) = &action
            && (*fence != task.fence || task.holder.as_ref().is_none_or(|it| it.node != by.node))
        {
            return Outcome::Lost;
        }
        match (action, state) {
            (Renew(_, ttl), Held) => {
                self.change(number, |it| extend(it, clock.saturating_add(ttl)));
            }
            (Finish(_, result), Held) => self.finish(number, |task| {
                (task.state, task.result) = (Done, Some(result));
            }),
            (Fail(_, error), Held) => self.fail(number, error),
            (Release(_), Held) => self.change(number, release),
            (Cancel, Waiting | Held) => self.finish(number, |task| task.state = Cancelled),
            (Retry, Failed | Cancelled) => return self.retry(number),
            // These repeat what has happened.
            (Finish(..), Done)
            | (Fail(..) | Release(_), Waiting | Failed)
            | (Cancel, Cancelled)
            | (Retry, Waiting | Held) => {}
            (Cancel | Retry, _) => return Outcome::Task(TaskOutcome::State(state)),
            _ => return Outcome::Lost,
        }
        Outcome::Applied
    }

    pub(super) fn clear(&mut self) -> Outcome {
        let finished = [Done, Failed, Cancelled].map(|state| &self.queue.by_state[state as usize]);
        let finished =
            Vec::from_iter(finished.into_iter().flatten().copied().take(FORGOTTEN_AT_ONCE));
        finished.iter().for_each(|number| self.remove(*number));
        Outcome::Task(TaskOutcome::Removed(finished.len() as u64))
    }

    /// The lease or the pause of a task is over.
    pub(super) fn ring(&mut self, number: u64) {
        match self.queue.tasks.get(&number).map(|it| (it.state, it.due == Some(it.ends))) {
            Some((Held, true)) => self.fail(number, "the attempt reached its time limit".into()),
            Some((Held, false)) => self.fail(number, "the worker stopped answering".into()),
            _ => self.change(number, |task| task.due = None),
        }
    }

    fn fail(&mut self, number: u64, error: String) {
        let Some(task) = self.queue.tasks.get(&number) else { return };
        if task.attempts >= task.draft.max_attempts {
            return self.finish(number, |task| (task.state, task.error) = (Failed, error));
        }
        let pause = FIRST_PAUSE * (1 << task.attempts.saturating_sub(1).min(16));
        let due = Some(self.clock.saturating_add(pause.min(LONGEST_PAUSE)));
        self.change(number, |task| (task.state, task.due, task.error) = (Waiting, due, error));
    }

    /// Gives a task its last state, and draws the consequences for those that wait for it.
    fn finish(&mut self, number: u64, change: impl FnOnce(&mut Task)) {
        let clock = self.clock;
        self.change(number, |task| {
            change(task);
            task.due = Some(clock.saturating_add(RETENTION));
        });
        let mut left = self.queue.dependents_of(number);
        while let Some(number) = left.pop() {
            let waiting = self.queue.tasks.get(&number).filter(|it| it.state == Waiting);
            let Some(task) = waiting else { continue };
            if let Some(obstacle) = self.queue.obstacle(task).map(|it| it.draft.id.clone()) {
                self.change(number, |task| block(task, obstacle, clock));
                left.extend(self.queue.dependents_of(number));
            } else if self.queue.is_ready(task) {
                self.queue.ready.insert(number);
            }
        }
    }

    /// What keeps a finished task from waiting again.
    fn blocker(&self, number: u64) -> Option<String> {
        let task = self.queue.tasks.get(&number)?;
        let obstacle = self.queue.obstacle(task).map(|it| it.draft.id.clone());
        let is_kept = |id: &String| self.queue.dependencies(task).any(|it| it.draft.id == *id);
        obstacle.or_else(|| task.blocked_by.clone().filter(|id| !is_kept(id)))
    }

    /// Lets a task wait again, and with it those that failed because of it.
    fn retry(&mut self, number: u64) -> Outcome {
        if let Some(blocker) = self.blocker(number) {
            return Outcome::Task(TaskOutcome::Blocked(blocker));
        }
        let mut left = BTreeSet::from([number]);
        while let Some(number) = left.pop_first() {
            if let Some(blocker) = self.blocker(number) {
                let clock = self.clock;
                self.change(number, |task| block(task, blocker, clock));
                continue;
            }
            self.change(number, |task| {
                (task.state, task.attempts, task.due) = (Waiting, 0, None);
                if task.blocked_by.take().is_some() {
                    task.error.clear();
                }
            });
            let is_blocked =
                |it: &u64| self.queue.tasks.get(it).is_some_and(|it| it.blocked_by.is_some());
            left.extend(self.queue.dependents_of(number).into_iter().filter(is_blocked));
        }
        Outcome::Applied
    }
}

fn extend(task: &mut Task, until: Duration) {
    task.due = Some(until.max(task.due.unwrap_or_default()).min(task.ends));
}

fn release(task: &mut Task) {
    (task.state, task.due) = (Waiting, None);
    task.attempts = task.attempts.saturating_sub(1);
}

fn block(task: &mut Task, obstacle: String, clock: Duration) {
    task.error = format!("its dependency {obstacle} failed or was cancelled");
    (task.state, task.blocked_by) = (Failed, Some(obstacle));
    task.due = Some(clock.saturating_add(RETENTION));
}
