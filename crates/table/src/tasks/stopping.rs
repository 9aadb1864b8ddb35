//! Holds a key while attempts of its earlier tasks may still run (ADR 0175). Since version 8.
//!
//! A task that is cancelled during its own attempt stays in the index of `keys.rs`. This covers
//! the attempts that have no place there: those of its descendants, and those of forgotten tasks.
//! A held key keeps a task from beginning, but one that has started goes on.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::Tasks;
use super::deletion::Deletion;
use super::families::FamilyKey;
use super::ids::{NameHash, hash_of};
use super::queue_mut::QueueMut;
use crate::protocol::attempts::{WorkerKey, worker_key};
use crate::protocol::subtasks::MAX_DEPTH;
use crate::protocol::tasks::TaskState::{Cancelled, Failed};
use crate::protocol::tasks::{AttemptChange, Status, Task, TaskOp};
use crate::protocol::{Holder, Name, NodeKey};

/// A key in its queue. It has only the hash, so nothing readable is left of a forgotten task.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub(super) struct QueueKey {
    hash: NameHash,
    queue: Name,
}

impl QueueKey {
    pub(super) fn of(queue: &Name, task: &Task) -> Option<Self> {
        let hash = hash_of(&task.spec.key()?);
        Some(QueueKey { hash, queue: queue.clone() })
    }
}

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
struct AttemptId {
    queue: Name,
    node: NodeKey,
    fence: u64,
}

/// A cancelled attempt that may still run.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct Attempt {
    holder: Holder,
    worker: WorkerKey,
    lease_ends: Duration,
}

/// The last attempt of a task of `queue`.
fn attempt_of(queue: &Name, task: &Task, lease_ends: Duration) -> Option<(AttemptId, Attempt)> {
    let holder = task.holder.clone()?;
    let worker = task.details.history.last()?.worker;
    let id = AttemptId { queue: queue.clone(), node: holder.node, fence: task.fence };
    Some((id, Attempt { holder, worker, lease_ends }))
}

#[derive(Clone, Default, Debug, Serialize, Deserialize)]
pub(super) struct Stopping {
    /// Each with the key that it holds.
    attempts: BTreeMap<AttemptId, (Attempt, QueueKey)>,
    by_end: BTreeSet<(Duration, AttemptId)>,
    by_key: BTreeMap<QueueKey, BTreeSet<AttemptId>>,
    /// The keys of the tasks whose end has yet to reach all descendants.
    cascading: BTreeSet<QueueKey>,
    /// The attempts of subtasks that the present edit has cancelled. Their keys are in other
    /// queues, which an edit cannot read.
    #[serde(skip)]
    unassigned: Vec<(FamilyKey, AttemptId, Attempt)>,
}

impl Stopping {
    /// When the next lease would have ended.
    pub(super) fn next_due(&self) -> Option<Duration> {
        self.by_end.first().map(|(end, _)| *end)
    }

    pub(super) fn held_keys(&self) -> impl Iterator<Item = &QueueKey> {
        self.by_key.keys().chain(&self.cascading)
    }

    fn insert(&mut self, id: AttemptId, attempt: Attempt, key: QueueKey) {
        if self.attempts.contains_key(&id) {
            return;
        }
        self.by_end.insert((attempt.lease_ends, id.clone()));
        self.by_key.entry(key.clone()).or_default().insert(id.clone());
        self.attempts.insert(id, (attempt, key));
    }

    /// Returns the key that the attempt has held.
    fn remove(&mut self, id: &AttemptId) -> Option<QueueKey> {
        let (attempt, key) = self.attempts.remove(id)?;
        self.by_end.remove(&(attempt.lease_ends, id.clone()));

        let of_key = self.by_key.get_mut(&key)?;
        of_key.remove(id);
        if of_key.is_empty() {
            self.by_key.remove(&key);
        }
        Some(key)
    }

    /// The attempts whose end `by` reports with `op`, which is a request about `queue`.
    fn ended_by(&self, queue: &Name, by: &Holder, op: &TaskOp) -> Vec<AttemptId> {
        let fences = match op {
            TaskOp::Act { action, .. } => match action.on_attempt() {
                None | Some((_, AttemptChange::Renewed(_))) => return Vec::new(),
                Some((fence, _)) => fence..=fence,
            },
            TaskOp::Finish { fence, .. } => *fence..=*fence,
            TaskOp::FinishAndTake(both) => both.fence..=both.fence,
            TaskOp::GiveBack | TaskOp::WorkerEnded { .. } | TaskOp::WorkerCrashed { .. } => {
                0..=u64::MAX
            }
            _ => return Vec::new(),
        };
        let is_meant = |attempt: &Attempt| match op {
            TaskOp::GiveBack => attempt.holder == *by,
            TaskOp::WorkerEnded { worker } | TaskOp::WorkerCrashed { worker, .. } => {
                attempt.worker == worker_key(by, *worker)
            }
            _ => by.agent.is_empty() || by.agent == attempt.holder.agent,
        };

        let id = |fence: u64| AttemptId { queue: queue.clone(), node: by.node, fence };
        let candidates = self.attempts.range(id(*fences.start())..=id(*fences.end()));
        let ended = candidates.filter(|(_, (attempt, _))| is_meant(attempt));
        ended.map(|(id, _)| id.clone()).collect()
    }
}

impl QueueMut<'_> {
    /// Whether a key of this queue is held for attempts that may still run.
    pub(super) fn is_key_held(&self, hash: NameHash) -> bool {
        let Some(version_8) = &self.totals.version_8 else { return false };
        let Stopping { by_key, cascading, .. } = &version_8.stopping;
        if by_key.is_empty() && cascading.is_empty() {
            return false;
        }

        let key = QueueKey { hash, queue: self.name.clone() };
        by_key.contains_key(&key) || cascading.contains(&key)
    }

    /// Notes what still runs after `task` has changed from `before`. [`QueueMut::pass_key`] has to
    /// follow.
    pub(super) fn hold_key_after_change(&mut self, task: &Task, before: Status) {
        let Some(version_8) = &mut self.totals.version_8 else { return };
        let was_unfinished = matches!(before, Status::Waiting { .. } | Status::Held { .. });
        if !was_unfinished || !matches!(task.state(), Failed | Cancelled) {
            return;
        }

        let relatives = &self.queue.relatives;
        if relatives.family_of_parent.get(&task.number).is_some() {
            version_8.stopping.cascading.extend(QueueKey::of(self.name, task));
        }
        if let (Status::Held { lease_ends: Some(end) }, Cancelled) = (before, task.state())
            && let Some(family) = relatives.family_of(task.number)
            && let Some((id, attempt)) = attempt_of(self.name, task, end)
        {
            version_8.stopping.unassigned.push((family, id, attempt));
        }
    }

    /// The same for a finished task that is about to be removed with its descendants.
    pub(super) fn hold_key_after_removal(&mut self, task: &Task) {
        let Some(version_8) = &mut self.totals.version_8 else { return };
        let Some(key) = QueueKey::of(self.name, task) else { return };

        if self.queue.relatives.family_of_parent.get(&task.number).is_some() {
            version_8.stopping.cascading.insert(key.clone());
        }
        if task.is_stopping()
            && let Some((id, attempt)) = attempt_of(self.name, task, task.deadline)
        {
            version_8.stopping.insert(id, attempt, key);
        }
    }
}

impl Tasks {
    fn stopping(&self) -> Option<&Stopping> {
        Some(&self.version_8()?.stopping)
    }

    fn stopping_mut(&mut self) -> Option<&mut Stopping> {
        Some(&mut self.totals.version_8.as_mut()?.stopping)
    }

    /// The key of the root of the tree to which a family belongs.
    pub(super) fn key_above(&self, mut family: FamilyKey) -> Option<QueueKey> {
        for _ in 0..MAX_DEPTH {
            if let Some(Deletion::All { key }) = self.version_8()?.deletions.get(&family) {
                return key.clone();
            }

            let known = self.totals.families.all.get(&family)?;
            let parent = self.parent_of(known)?;
            match parent.spec.parent() {
                Some(above) => family = above.family(&known.parent_queue.region),
                None => return QueueKey::of(&known.parent_queue, &parent),
            }
        }
        None
    }

    /// Lets the attempts that an edit has cancelled hold their keys.
    pub(super) fn assign_stopping_attempts(&mut self) {
        let Some(stopping) = self.stopping_mut() else { return };
        for (family, id, attempt) in std::mem::take(&mut stopping.unassigned) {
            if let Some(key) = self.key_above(family)
                && let Some(stopping) = self.stopping_mut()
            {
                stopping.insert(id, attempt, key.clone());
                self.pass_held_key(&key);
            }
        }
    }

    /// Whether a worker has an attempt in the queue `name` that holds a key until it has stopped.
    pub fn has_stopping_attempt(&self, name: &Name, by: &Holder, worker: u64) -> bool {
        let ended = TaskOp::WorkerEnded { worker };
        self.stopping().is_some_and(|stopping| !stopping.ended_by(name, by, &ended).is_empty())
            || self.queues.get(name).is_some_and(|queue| queue.keys.is_stopping_at(by.node))
    }

    /// Frees the keys of the attempts whose end `by` reports with `op`.
    pub(super) fn note_reported_ends(&mut self, name: &Name, by: &Holder, op: &TaskOp) {
        let Some(stopping) = self.stopping().filter(|it| !it.attempts.is_empty()) else { return };
        for id in stopping.ended_by(name, by, op) {
            self.end_stopping_attempt(&id);
        }
    }

    /// Frees the keys of the attempts whose leases would have ended at `clock`.
    pub(super) fn expire_stopping_attempts(&mut self, clock: Duration) {
        while let Some(stopping) = self.stopping_mut()
            && stopping.next_due().is_some_and(|end| end <= clock)
            && let Some((_, id)) = stopping.by_end.pop_first()
        {
            self.end_stopping_attempt(&id);
        }
    }

    fn end_stopping_attempt(&mut self, id: &AttemptId) {
        if let Some(key) = self.stopping_mut().and_then(|stopping| stopping.remove(id)) {
            self.pass_held_key(&key);
        }
    }

    /// Frees the keys that only a cascade has held, at the end of a batch that has finished them.
    pub(crate) fn free_keys_after_cascades(&mut self) {
        if self.is_cascading() {
            return;
        }
        let Some(stopping) = self.stopping_mut() else { return };
        for key in std::mem::take(&mut stopping.cascading) {
            self.pass_held_key(&key);
        }
    }

    /// Brings the queue of a key up to date, after the key was held or freed.
    pub(super) fn pass_held_key(&mut self, key: &QueueKey) {
        if self.queues.contains_key(&key.queue) {
            self.edit_queue(&key.queue, self.totals.clock, |edit| edit.pass_key_with(key.hash));
        }
    }
}
