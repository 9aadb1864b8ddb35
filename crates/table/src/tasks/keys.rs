//! The order of the tasks that share a key (ADR 0164). Of each key, only the first task in the
//! index can be ready. Like all indexes, it follows from the tasks.
//!
//! ```text
//!   queued ──take──► running ──done, failed──► out of the index
//!     ▲               ▲  │  └─ cancel ─► running until its worker or its lease ends
//!     │               │  ▼
//!     └─ retry       started: it waits for subtasks, a reply or its next attempt
//! ```

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use super::Tasks;
use super::ids::{NameHash, hash_of};
use super::queue::{Queue, ready_key};
use super::queue_mut::{QueueMut, set};
use super::timers::set_timer;
use crate::protocol::attempts::{AttemptEnd, WorkerKey};
use crate::protocol::tasks::TaskState::{Cancelled, Held, Waiting};
use crate::protocol::tasks::{Status, Task};
use crate::protocol::{Holder, Name, NodeKey};
use crate::sorted::{SortedMap, SortedSet};

/// Stands for the first task of a key that `stopping.rs` holds. No task has this number.
const STOPPING_ATTEMPT: u64 = 0;
/// The most tasks of such a key that are searched for the one whose attempts are stopping.
const MAX_SEARCHED: usize = 64;

/// Within a key, the tasks are sorted by this, and then by their numbers.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Stage {
    Running,
    Started,
    Queued,
}

/// The index of one queue.
#[derive(Clone, Default, Debug)]
pub(super) struct KeyOrder {
    /// The tasks that need their keys. Before version 7, the other fields stay empty.
    members: SortedSet<u64>,
    order: SortedSet<(NameHash, Stage, u64)>,
    key_of: SortedMap<u64, NameHash>,
    /// The first task of each key, as of the last [`QueueMut::pass_key`].
    first: SortedMap<NameHash, u64>,
    /// The cancelled tasks whose attempts may still run, by their holders.
    stopping: BTreeSet<(Holder, u64)>,
}

impl KeyOrder {
    /// The number of the task for which this one has to wait.
    pub(super) fn holder_for(&self, number: u64) -> Option<u64> {
        let first = self.first.get(self.key_of.get(&number)?)?;
        Some(*first).filter(|first| *first != number)
    }

    /// Whether a task has its key, or waits for it.
    pub(super) fn contains(&self, number: u64) -> bool {
        self.key_of.get(&number).is_some()
    }

    /// Whether `node` has an attempt of a cancelled task that still has its key.
    pub(super) fn is_stopping_at(&self, node: NodeKey) -> bool {
        let first = Holder { node, agent: String::new(), nonce: 0 };
        self.stopping.range((first, 0)..).next().is_some_and(|(holder, _)| holder.node == node)
    }
}

impl Task {
    /// Whether it has a key and was cancelled during an attempt that may still run. Its deadline is
    /// the end of that attempt's lease.
    pub(super) fn is_stopping(&self) -> bool {
        self.state() == Cancelled
            && !self.deadline.is_zero()
            && self.details.history.last().is_some_and(|it| it.end == Some(AttemptEnd::Cancelled))
            && !self.is_hidden()
            && self.spec.key().is_some()
    }

    /// A waiting task without a holder has not started since it was added or retried.
    fn stage(&self) -> Option<Stage> {
        match self.state() {
            Held => Some(Stage::Running),
            Waiting if self.holder.is_some() && self.result.is_none() => Some(Stage::Started),
            Waiting => Some(Stage::Queued),
            _ => self.is_stopping().then_some(Stage::Running),
        }
    }

    /// Records in a task with a key what its change from `before` means for that key.
    pub(super) fn note_key_change(&mut self, before: Status, was_stopping: bool, clock: Duration) {
        let was_finished = !matches!(before, Status::Waiting { .. } | Status::Held { .. });
        match (before, self.state()) {
            (Status::Held { lease_ends }, Cancelled) => {
                self.deadline = lease_ends.unwrap_or_default();
            }
            (Status::Waiting { .. }, Cancelled) if self.fence > 0 => {
                // It may have been retried while an attempt was stopping, and be cancelled again.
                let is_early = self.holder.is_some() && before.timer() == Some(self.deadline);
                if !is_early {
                    self.deadline = Duration::ZERO;
                }
            }
            // It keeps the key, and does not run beside its own last attempt.
            (_, Waiting) if was_stopping => {
                let not_before = Some(self.deadline).filter(|end| *end > clock);
                self.status = Status::Waiting { not_before };
            }
            // A result that an exclusion withholds needs its holder.
            (_, Waiting) if was_finished && self.result.is_none() => self.holder = None,
            _ => {}
        }
    }
}

impl Queue {
    /// The task with the number `holder`. For an attempt that is stopping, it is the last finished
    /// task with the key of `waiting`, unless that is forgotten.
    fn task_to_name_as_holder(&self, waiting: &Task, holder: u64) -> Option<Arc<Task>> {
        if holder != STOPPING_ATTEMPT {
            return self.tasks.get(holder);
        }

        let mut newest = self.by_key.numbers(&waiting.spec.key()?).rev().take(MAX_SEARCHED);
        self.tasks.get(newest.find(|number| !self.is_unfinished(*number))?)
    }

    fn update_readiness(&mut self, number: u64) {
        let Some(task) = self.tasks.get(number) else { return };
        let is_ready = self.is_ready(&task);
        self.ready.set(ready_key(&task), is_ready);
        self.index_ready_by_author(&task, is_ready);
    }
}

impl QueueMut<'_> {
    /// Enters a task into the index, or takes it out. [`QueueMut::pass_key`] has to follow.
    pub(super) fn index_key(&mut self, task: &Task, is_in: bool) {
        let Some(key) = task.spec.key() else { return };
        let Some(stage) = task.stage() else { return };
        let QueueMut { name, queue, totals, .. } = self;
        let number = task.number;
        queue.keys.members.set(number, is_in);

        // An older table knows no keys, and its log has to replay alike.
        if !totals.is_version_7 {
            return;
        }
        let key = hash_of(&key);
        queue.keys.order.set((key, stage, number), is_in);
        if is_in {
            queue.keys.key_of.insert(number, key);
        } else {
            queue.keys.key_of.remove(&number);
        }

        if task.is_stopping() {
            if let Some(holder) = &task.holder {
                set(&mut queue.keys.stopping, (holder.clone(), number), is_in);
            }
            let value = is_in.then_some(());
            set_timer(&mut queue.timers, name, number, task.deadline, value, |first, is_in| {
                set(&mut totals.timers, first, is_in);
            });
        }
    }

    /// Gives the key of `task` to the task that is first now. All tasks have to be stored.
    pub(super) fn pass_key(&mut self, task: &Task) {
        if let Some(key) = task.spec.key() {
            self.pass_key_with(hash_of(&key));
        }
    }

    /// The same for the key with this hash.
    pub(super) fn pass_key_with(&mut self, key: NameHash) {
        let is_held = self.is_key_held(key);
        let keys = &mut self.queue.keys;
        let range = (key, Stage::Running, 0)..=(key, Stage::Queued, u64::MAX);
        let new = keys.order.keys_in(range).next().map(|(_, _, number)| number);
        let old = keys.first.get(&key).copied();

        let must_wait = |first: u64| is_held && keys.order.contains(&(key, Stage::Queued, first));
        let holder = if new.is_some_and(must_wait) { Some(STOPPING_ATTEMPT) } else { new };
        if holder == old {
            return;
        }

        if let Some(number) = holder {
            keys.first.insert(key, number);
        } else {
            keys.first.remove(&key);
        }
        for number in old.into_iter().chain(new) {
            self.queue.update_readiness(number);
        }
    }

    /// Lets a task that a merge has brought wait behind one that has started here.
    pub(super) fn queue_behind_holder(&mut self, number: u64) {
        let keys = &self.queue.keys;
        let Some(&key) = keys.key_of.get(&number) else { return };
        let mut started = keys.order.keys_in((key, Stage::Running, 0)..(key, Stage::Queued, 0));
        if started.any(|(_, _, other)| other != number) {
            drop(started);
            self.change(number, |task| {
                if task.state() == Waiting && task.result.is_none() {
                    task.holder = None;
                }
            });
        }
    }

    /// The attempt of a cancelled task has ended, which frees its key.
    pub(super) fn note_stopped(&mut self, number: u64) {
        self.change(number, |task| task.deadline = Duration::ZERO);
    }

    /// The same for the task of a holder that gives it back.
    pub(super) fn note_stopped_holder(&mut self, holder: &Holder) {
        let range = (holder.clone(), 0)..=(holder.clone(), u64::MAX);
        let own = self.queue.keys.stopping.range(range).map(|(_, number)| *number);
        for number in Vec::from_iter(own) {
            self.note_stopped(number);
        }
    }

    /// The same for the tasks of a worker of the node of `by` that is dead.
    pub(super) fn note_stopped_worker(&mut self, by: &Holder, worker: WorkerKey) {
        let first = Holder { node: by.node, agent: String::new(), nonce: 0 };
        let later = self.queue.keys.stopping.range((first, 0)..);
        let at_node = later.take_while(|(holder, _)| holder.node == by.node);

        for task in Vec::from_iter(self.queue.numbered(at_node.map(|(_, number)| *number))) {
            if task.details.history.last().is_some_and(|attempt| attempt.worker == worker) {
                self.note_stopped(task.number);
            }
        }
    }
}

impl Tasks {
    /// Whether an unfinished task has a key.
    pub(crate) fn has_keys(&self) -> bool {
        self.queues.values().any(|queue| !queue.keys.members.is_empty())
    }

    /// Indexes the tasks with keys, because the table has risen to version 7 or was restored.
    pub(super) fn index_all_keys(&mut self) {
        let names = Vec::from_iter(self.queues.keys().cloned());
        for name in names {
            self.edit_queue(&name, self.totals.clock, |edit| {
                for number in Vec::from_iter(edit.queue.keys.members.keys()) {
                    let Some(task) = edit.queue.tasks.get(number) else { continue };
                    edit.index_key(&task, true);
                    edit.pass_key(&task);
                    edit.queue.update_readiness(number);
                }
            });
        }
    }

    /// Marks a reader's copies of the tasks that wait for their keys.
    pub(super) fn mark_waits_for_keys(&self, name: &Name, tasks: &mut [Task]) {
        let Some(queue) = self.queues.get(name) else { return };
        for task in tasks {
            if task.state() == Waiting
                && let Some(holder) = queue.keys.holder_for(task.number)
                && let Some(holder) = queue.task_to_name_as_holder(task, holder)
            {
                task.mark_as_waiting_for_key(&holder.spec.id);
            }
        }
    }
}
