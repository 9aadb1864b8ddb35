//! The tasks of one queue with their indexes, and how they are read.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::Arc;
use std::time::Duration;

use super::authors::OpenTasks;
use super::batch::Batch;
use super::inspection::AttemptIndex;
use super::shares::QueueShare;
use crate::protocol::attempts::{AttemptEnd, Fingerprint, Novelty, WorkerKey};
use crate::protocol::merge::Events;
use crate::protocol::tasks::{Counts, PART_BYTES, Status, Task, TaskState};
use crate::protocol::{Holder, NodeKey};

/// The most retried tasks that are searched for an expired lease.
const MAX_SEARCHED: usize = 1_024;
/// How many tasks of each state a sample has.
const SAMPLED: [(TaskState, usize); 3] =
    [(TaskState::Held, 20), (TaskState::Failed, 5), (TaskState::Done, 5)];

/// The sort key of ready tasks: by priority, and then by number.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) struct ReadyKey {
    priority: Reverse<i32>,
    pub(super) number: u64,
}

pub(super) const fn ready_key(task: &Task) -> ReadyKey {
    ReadyKey { priority: Reverse(task.details.priority), number: task.number }
}

/// How much of a task a reader gets.
#[derive(Clone, Copy)]
pub(super) enum Detail {
    Version2,
    NoHistory,
    All,
}

impl Detail {
    pub(super) fn of(self, task: &Task, clock: Duration) -> Task {
        let mut seen = task.seen_at(clock);
        if seen.details.marks.take().is_some() && seen.state() != TaskState::Done {
            // Its worker is excluded.
            seen.result = None;
            seen.details.result_signature = None;
        }
        match self {
            Detail::Version2 => seen.details = task.details.for_version_2(),
            Detail::NoHistory => seen.details.history = Vec::new(),
            Detail::All => super::attempts::set_duration(&mut seen, Duration::ZERO),
        }
        seen
    }
}

/// The tasks of one queue, with their indexes.
#[derive(Clone, Default, Debug)]
pub struct Queue {
    pub(super) tasks: BTreeMap<u64, Arc<Task>>,
    pub(super) by_id: BTreeMap<String, u64>,
    /// The tasks that are not hidden.
    pub(super) by_state: [BTreeSet<u64>; TaskState::ALL.len()],
    /// The waiting tasks that have no pause, and no dependency that is not done.
    pub(super) ready: BTreeSet<ReadyKey>,
    pub(super) by_author: BTreeMap<NodeKey, OpenTasks>,
    /// The task that each holder has.
    pub(super) holders: BTreeMap<Holder, u64>,
    /// A task, and one that depends on it.
    pub(super) dependents: BTreeSet<(u64, u64)>,
    pub(super) open_bytes: usize,
    /// By author.
    pub(super) shares: BTreeMap<Option<NodeKey>, QueueShare>,
    /// The batches that tasks wait for, by their names.
    pub(super) batches: BTreeMap<String, Batch>,
    /// The held tasks of each worker.
    pub(super) by_worker: BTreeSet<(WorkerKey, u64)>,
    /// The fences and numbers of the tasks that are prefetched.
    pub(super) prefetched: BTreeSet<(u64, u64)>,
    /// The tasks that are not finished, and have had a failed attempt.
    pub(super) retried: BTreeSet<u64>,
    pub(super) attempts: AttemptIndex,
    /// How many tasks were dropped for their age or for room since it was last cleared.
    pub(super) forgotten: u64,
    /// By the numbers of the tasks. They are kept apart, so that a task has the bytes of version 3.
    pub(super) events: BTreeMap<u64, Events>,
}

impl Queue {
    /// The task with this id, also if it is hidden.
    pub fn find(&self, id: &str) -> Option<&Task> {
        self.tasks.get(self.by_id.get(id)?).map(Arc::as_ref)
    }

    /// The task with this id, unless its author is excluded.
    pub fn find_shown(&self, id: &str) -> Option<&Task> {
        self.find(id).filter(|task| !task.is_hidden())
    }

    /// The tasks that are done, failed or cancelled: all, or those of one author.
    pub fn finished(&self, of: Option<NodeKey>) -> impl Iterator<Item = u64> {
        let states = [TaskState::Done, TaskState::Failed, TaskState::Cancelled];
        let all = states.into_iter().flat_map(|state| &self.by_state[state as usize]).copied();
        all.filter(move |number| {
            of.is_none() || self.tasks.get(number).is_some_and(|task| task.author() == of)
        })
    }

    pub(super) fn novelty(&self, id: &str, body: impl FnOnce() -> Fingerprint) -> Novelty {
        match self.find_shown(id) {
            None => Novelty::New,
            Some(known) if known.spec.body.fingerprint() == body() => Novelty::SameBody,
            Some(_) => Novelty::OtherBody,
        }
    }

    /// The dependencies that `of` names by id, as far as they are still kept. A later task that
    /// reuses the id of a forgotten one is not a dependency.
    pub(super) fn named_dependencies<'a>(&'a self, of: &'a Task) -> impl Iterator<Item = &'a Task> {
        of.spec
            .after
            .iter()
            .filter_map(|id| self.find(id))
            .filter(|dependency| dependency.number < of.number)
    }

    /// The same, and of each batch the tasks that decide whether `of` waits or fails.
    pub(super) fn dependencies<'a>(&'a self, of: &'a Task) -> impl Iterator<Item = &'a Task> {
        let batches = of.details.after_batches.iter().filter_map(|name| self.batches.get(name));
        let numbers = batches.flat_map(|batch| batch.blockers_of(of.number));
        let tasks = numbers.filter_map(|number| self.tasks.get(&number).map(Arc::as_ref));
        self.named_dependencies(of).chain(tasks)
    }

    /// A dependency that failed or was cancelled.
    pub(super) fn obstacle<'a>(&'a self, of: &'a Task) -> Option<&'a Task> {
        self.dependencies(of).find(|dependency| {
            matches!(dependency.state(), TaskState::Failed | TaskState::Cancelled)
        })
    }

    pub(super) fn named_dependents_of(&self, number: u64) -> Vec<u64> {
        self.dependents
            .range((number, 0)..=(number, u64::MAX))
            .map(|(_, dependent)| *dependent)
            .collect()
    }

    /// The tasks that the present state of this one may affect.
    pub(super) fn dependents_of(&self, number: u64) -> Vec<u64> {
        let mut all = self.named_dependents_of(number);
        if let Some(task) = self.tasks.get(&number)
            && let Some(batch) = self.batch_of(task)
        {
            all.extend(batch.affected_by(task));
        }
        all
    }

    /// The tasks that a worker holds.
    pub fn held_by(&self, worker: WorkerKey) -> impl Iterator<Item = &Task> {
        let held = self.by_worker.range((worker, 0)..=(worker, u64::MAX));
        held.filter_map(|(_, number)| self.tasks.get(number).map(Arc::as_ref))
    }

    /// The tasks that any worker holds.
    pub fn held(&self) -> impl Iterator<Item = &Task> {
        self.holders.values().filter_map(|number| self.tasks.get(number).map(Arc::as_ref))
    }

    /// The tasks that the workers of `node` hold.
    pub(crate) fn held_at(&self, node: NodeKey) -> impl Iterator<Item = &Task> {
        let holders = self.holders.range(Holder { node, agent: String::new(), nonce: 0 }..);
        let own = holders.take_while(move |(holder, _)| holder.node == node);
        own.filter_map(|(_, number)| self.tasks.get(number).map(Arc::as_ref))
    }

    /// Whether `holder` has a task of this queue.
    pub fn is_holder(&self, holder: &Holder) -> bool {
        self.holders.contains_key(holder)
    }

    /// Whether an unfinished task has failed before. Only then does it matter which worker asks.
    pub fn has_retries(&self) -> bool {
        !self.retried.is_empty()
    }

    /// Whether a task waits because the lease of its last attempt has expired.
    pub fn has_expired_lease(&self) -> bool {
        let retried = self.retried.iter().take(MAX_SEARCHED);
        let mut last = retried.filter_map(|number| self.tasks.get(number)?.details.history.last());
        last.any(|attempt| attempt.end == Some(AttemptEnd::Lost))
    }

    pub(super) fn is_ready(&self, task: &Task) -> bool {
        matches!(task.status, Status::Waiting { not_before: None })
            && self.dependencies(task).all(|dependency| dependency.state() == TaskState::Done)
    }

    pub(super) fn counts(&self) -> Counts {
        let [waiting, held, done, failed, cancelled] =
            self.by_state.each_ref().map(|numbers| numbers.len() as u64);
        let ready = self.ready.len() as u64;
        Counts { waiting, ready, held, done, failed, cancelled, ..Counts::default() }
    }

    pub(super) fn page(
        &self,
        state: Option<TaskState>,
        after: u64,
        detail: Detail,
        clock: Duration,
    ) -> Vec<Task> {
        let later = (Bound::Excluded(after), Bound::Unbounded);
        let numbers: Box<dyn Iterator<Item = &u64>> = match state {
            Some(state) => Box::new(self.by_state[state as usize].range(later)),
            None => Box::new(self.tasks.range(later).map(|(number, _)| number)),
        };
        let mut page = Vec::new();
        let mut bytes = 0;
        let tasks = numbers.filter_map(|number| self.tasks.get(number));
        for task in tasks.filter(|task| !task.is_hidden()) {
            let seen = detail.of(task, clock);
            bytes += seen.weight();
            page.push(seen);
            if bytes >= PART_BYTES {
                break;
            }
        }
        page
    }

    pub(super) fn sample(&self, detail: Detail, clock: Duration) -> Vec<Task> {
        let last =
            |(state, max): (TaskState, usize)| self.by_state[state as usize].iter().rev().take(max);
        let tasks = SAMPLED.into_iter().flat_map(last).filter_map(|number| self.tasks.get(number));
        let sampled = |task: &Arc<Task>| {
            let mut seen = detail.of(task, clock);
            seen.spec.after.clear();
            seen.details.after_batches.clear();
            // A signature can be verified only with the whole texts.
            if matches!(detail, Detail::Version2) {
                seen.shorten();
            }
            seen
        };
        tasks.map(sampled).collect()
    }
}
