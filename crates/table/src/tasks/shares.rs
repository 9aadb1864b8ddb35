//! The budget of a table, and each node's share of it and of the queues. A node gets at most half
//! of what the others leave, as with claims. Tasks of version 2 have no author, and count as one
//! node's.

use std::collections::BTreeSet;

use super::file_eviction::FileShare;
use super::ids::{NameHash, tag_of};
use super::queue_mut::{QueueMut, set, size_of_task};
use super::timers::{Due, Timer, set_timer};
use super::{MAX_QUEUES, Tasks, Totals, adjust};
use crate::protocol::quotas::{GroupQuotas, Size, Use};
use crate::protocol::steps::parent_queue;
use crate::protocol::tasks::{Task, TaskState};
use crate::protocol::{Name, NodeKey};
use crate::sorted::SortedMap;

/// The capacity for finished tasks in version 2, and in version 3, where they have a history.
pub(super) const FINISHED_BYTES: u64 = 64 << 20;
pub(super) const FINISHED_BYTES_3: u64 = 128 << 20;
/// The capacity for unfinished tasks: of the group in version 2, and of each node in version 3.
const OPEN_BYTES: u64 = 128 << 20;
/// These versions do not limit the number of tasks.
const UNLIMITED: u64 = u64::MAX / 4;

/// The index of the tasks that are done, in the arrays about finished tasks.
pub(super) const DONE: usize = 0;
/// The index of the tasks that failed or were cancelled, in the same arrays.
pub(super) const FAILED: usize = 1;

/// What a budget limits.
#[derive(Clone, Copy)]
pub(super) enum Unit {
    Bytes,
    Tasks,
}

impl Unit {
    pub(super) const ALL: [Unit; 2] = [Unit::Bytes, Unit::Tasks];

    pub(super) const fn of(self, size: Size) -> u64 {
        match self {
            Unit::Bytes => size.bytes,
            Unit::Tasks => size.tasks,
        }
    }
}

/// What the tasks of one author take in all queues. The arrays have those that are done, and those
/// that failed or were cancelled.
#[derive(Clone, Default, Debug)]
pub(super) struct Share {
    queues: usize,
    open: Size,
    /// See [`Totals::open_bodies`].
    open_bodies: u64,
    /// The oldest one of each queue.
    pub(super) finished: [BTreeSet<Timer>; 2],
    pub(super) finished_size: [Size; 2],
}

/// The same in one queue.
#[derive(Clone, Default, Debug)]
pub(super) struct QueueShare {
    tasks: usize,
    open: Size,
    open_bodies: u64,
    /// When the retention of the finished tasks ends. Each has the tag of its batch, or 0.
    pub(super) timers: [SortedMap<Due, u32>; 2],
    /// The same for those whose retention has ended, and that their job keeps.
    pub(super) overdue: [SortedMap<Due, u32>; 2],
    pub(super) files: FileShare,
    pub(super) finished_size: [Size; 2],
}

impl QueueShare {
    /// The timers of all finished tasks.
    pub(super) fn lists(&self) -> impl Iterator<Item = &SortedMap<Due, u32>> {
        self.overdue.iter().chain(&self.timers)
    }

    /// Those of one `kind` (`DONE` or `FAILED`).
    pub(super) fn oldest_first(&self, kind: usize) -> impl Iterator<Item = &(Due, u32)> {
        self.overdue[kind].iter().chain(self.timers[kind].iter())
    }
}

impl Totals {
    pub(super) fn budget(&self) -> Size {
        self.budget.unwrap_or(Size::DEFAULT_BUDGET)
    }

    /// What the unfinished tasks of all nodes may take, from version 3 on.
    pub(super) fn open_capacity(&self) -> Size {
        if self.has_version_4() {
            return self.budget().map(|budget| budget / 3 * 2);
        }
        Size { bytes: 2 * OPEN_BYTES, tasks: UNLIMITED }
    }

    /// In version 4, finished tasks get what the others leave of the budget, and at least a third.
    pub(super) fn finished_capacity(&self) -> Size {
        if self.has_version_4() {
            return self
                .budget()
                .zip(self.open, |budget, open| budget.saturating_sub(open).max(budget / 3));
        }

        let bytes = if self.has_version_3() { FINISHED_BYTES_3 } else { FINISHED_BYTES };
        Size { bytes, tasks: UNLIMITED }
    }

    pub(super) fn all_finished(&self) -> Size {
        self.finished_size[DONE] + self.finished_size[FAILED]
    }

    /// Whether the unfinished tasks of all nodes may grow by `size`.
    pub(super) fn has_room(&self, size: Size) -> bool {
        (self.open + size).fits(self.open_capacity())
    }
}

impl QueueMut<'_> {
    /// Counts a task for the table and for its author, or takes it out.
    pub(super) fn index_share(&mut self, task: &Task, batch: Option<NameHash>, is_in: bool) {
        let size = size_of_task(task);
        let author = task.author();
        let is_last_result = self.keeps_as_last_result(task);
        let totals = &mut *self.totals;
        let share = totals.shares.entry(author).or_default();
        let queue_share = self.queue.shares.entry(author).or_default();

        queue_share.files.index(&mut totals.files, task, batch.map_or(0, tag_of), is_in);
        adjust(&mut queue_share.tasks, 1, is_in);
        if is_in && queue_share.tasks == 1 {
            share.queues += 1;
        } else if !is_in && queue_share.tasks == 0 {
            share.queues -= 1;
        }

        // A last result is never evicted, so it limits new tasks as unfinished ones do.
        let kind = if task.state() == TaskState::Done { DONE } else { FAILED };
        if task.counts_as_finished() && !is_last_result {
            adjust(&mut totals.finished_size[kind], size, is_in);
            adjust(&mut share.finished_size[kind], size, is_in);
            adjust(&mut queue_share.finished_size[kind], size, is_in);
        } else {
            adjust(&mut totals.open, size, is_in);
            adjust(&mut self.queue.open, size, is_in);
            adjust(&mut share.open, size, is_in);
            adjust(&mut queue_share.open, size, is_in);
        }

        if task.counts_as_finished() {
            if let Some(due) = task.status.timer() {
                let tag = if is_in { Some(batch.map_or(0, tag_of)) } else { None };
                if self.queue.expiry.is_overdue(task.number) {
                    let timers = &mut queue_share.overdue[kind];
                    set_timer(timers, self.name, task.number, due, tag, |_, _| ());
                } else {
                    let timers = &mut queue_share.timers[kind];
                    set_timer(timers, self.name, task.number, due, tag, |first, is_in| {
                        set(&mut share.finished[kind], first.clone(), is_in);
                        set(&mut totals.finished[kind], first, is_in);
                    });
                }
            }
        } else {
            let body = task.spec.body.attachable_size();
            adjust(&mut totals.open_bodies, body, is_in);
            adjust(&mut share.open_bodies, body, is_in);
            adjust(&mut queue_share.open_bodies, body, is_in);
        }

        if share.queues == 0 {
            totals.shares.remove(&author);
        }
        if queue_share.tasks == 0 {
            self.queue.shares.remove(&author);
        }
    }

    /// Whether `author` may have `size` more of unfinished tasks in this queue, which gets half of
    /// what its other queues leave.
    pub(super) fn has_room(&self, author: Option<NodeKey>, size: Size) -> bool {
        let total = self.totals.open;
        if !self.totals.has_version_3() {
            return total.bytes + self.queue.open.bytes + 2 * size.bytes <= OPEN_BYTES;
        }

        let own = self.totals.shares.get(&author).map(|share| share.open).unwrap_or_default();
        let in_queue = self.queue.shares.get(&author).map(|share| share.open).unwrap_or_default();
        let capacity = self.totals.open_capacity();
        let node_limit =
            capacity.zip(total - own, |limit, others| limit.saturating_sub(others) / 2);

        // Rearranged from `in_queue + size <= (node_limit - (own - in_queue)) / 2`.
        (own + in_queue + size + size).fits(node_limit)
    }

    /// Whether there is room to retry a task, and the dependents that failed because of it.
    pub(super) fn has_room_to_retry(&self, task: &Task) -> bool {
        if !self.totals.has_version_3() {
            return true;
        }

        let mut seen = BTreeSet::new();
        let mut pending = vec![task.number];
        let mut size = size_of_task(task);
        while let Some(next) = pending.pop() {
            for number in self.queue.dependents_of(next) {
                if !seen.insert(number) {
                    continue;
                }
                if let Some(dependent) = self.queue.tasks.get(number)
                    && dependent.details.blocked_by.is_some()
                {
                    size = size + size_of_task(&dependent);
                    pending.push(dependent.number);
                }
            }
        }

        self.has_room(task.author(), size)
    }
}

/// The unfinished tasks of one author in the queue that is closest to its limit.
struct Fullest<'a> {
    quota: Use,
    queue: &'a str,
    author: Option<NodeKey>,
}

impl Tasks {
    /// Whether `author` may have tasks in the queue `name`.
    pub(super) fn admits_to_queue(&self, name: &Name, author: NodeKey) -> bool {
        let queue = self.queues.get(name);
        if !self.has_version_3() {
            return queue.is_some() || self.queues.len() < MAX_QUEUES;
        }

        let own = self.totals.shares.get(&Some(author)).map_or(0, |share| share.queues);
        match queue {
            // A task keeps a queue that another node began.
            Some(queue) => own < MAX_QUEUES || queue.shares.contains_key(&Some(author)),
            None => self.queues.len() + own < 2 * MAX_QUEUES,
        }
    }

    /// Whether the table has room for `bytes` more of attached contents. These get half as much as
    /// the budget, beside it, so that they never cause a refusal or an eviction.
    pub fn has_room_for_contents(&self, bytes: u64) -> bool {
        self.content_bytes() + bytes <= self.totals.budget().content_bytes()
    }

    /// Whether `author` may attach `bytes` more of bodies in the queue `name`: up to half of its
    /// share for unfinished tasks. One backlog would otherwise leave the others only files.
    pub fn has_room_for_bodies(&self, name: &Name, author: NodeKey, bytes: u64) -> bool {
        let author = Some(author);
        let own = self.totals.shares.get(&author).map_or(0, |share| share.open_bodies);
        let queue_share = self.queues.get(name).and_then(|queue| queue.shares.get(&author));
        let in_queue = queue_share.map_or(0, |share| share.open_bodies);

        let capacity = self.totals.open_capacity().bytes / 2;
        let node_limit = capacity.saturating_sub(self.totals.open_bodies - own) / 2;
        own + in_queue + 2 * bytes <= node_limit
    }

    /// The size of all tasks, as it counts against the budget.
    pub fn size(&self) -> Size {
        self.totals.open + self.totals.all_finished()
    }

    /// The budget that the operator has set.
    pub(crate) const fn chosen_budget(&self) -> Option<Size> {
        self.totals.budget
    }

    pub(crate) fn set_budget(&mut self, budget: Option<Size>) {
        self.totals.budget = budget.map(|budget| budget.zip(Size::MAX_BUDGET, u64::min));
    }

    /// The limit on an author's unfinished tasks in one queue, if they take `in_queue` there and
    /// `own` in all queues together.
    fn queue_limit(&self, unit: Unit, own: u64, in_queue: u64) -> u64 {
        let capacity = unit.of(self.totals.open_capacity());
        let others = unit.of(self.totals.open) - own;
        let node_limit = if self.has_version_3() {
            capacity.saturating_sub(others) / 2
        } else {
            (capacity / 2).saturating_sub(others)
        };

        node_limit.saturating_sub(own - in_queue) / 2
    }

    fn fullest(&self, node: Option<NodeKey>, unit: Unit) -> Fullest<'_> {
        let unused = Use { used: 0, limit: self.queue_limit(unit, 0, 0) };
        let mut fullest = Fullest { quota: unused, queue: "", author: None };

        for (name, queue) in &self.queues {
            for (author, queue_share) in &queue.shares {
                if node.is_some() && *author != node {
                    continue;
                }

                let used = unit.of(queue_share.open);
                let own = self.totals.shares.get(author).map_or(used, |share| unit.of(share.open));
                let quota = Use { used, limit: self.queue_limit(unit, own, used) };
                if quota.is_fuller_than(fullest.quota) || (fullest.quota.used == 0 && used > 0) {
                    fullest = Fullest { quota, queue: &name.text, author: *author };
                }
            }
        }
        fullest
    }

    /// How full the shares of `node` are, by the rules above. For `None`, the fullest of all nodes.
    pub fn quotas(&self, node: Option<NodeKey>) -> GroupQuotas {
        let totals = &self.totals;
        let mut queues: usize = 0;
        let mut has_finished = false;
        for (author, share) in &totals.shares {
            if node.is_none() || *author == node {
                queues = queues.max(share.queues);
                has_finished |= share.finished_size != [Size::default(); 2];
            }
        }

        let max_queues = if self.has_version_3() {
            (2 * MAX_QUEUES).saturating_sub(self.queues.len() - queues).div_ceil(2)
        } else {
            MAX_QUEUES
        };
        let finished = if has_finished { totals.all_finished() } else { Size::default() };
        let finished_capacity = totals.finished_capacity();

        let by_bytes = self.fullest(node, Unit::Bytes);
        let by_count = self.fullest(node, Unit::Tasks);
        let fullest =
            if by_count.quota.is_fuller_than(by_bytes.quota) { &by_count } else { &by_bytes };

        GroupQuotas {
            tasks: by_bytes.quota,
            task_count: by_count.quota,
            fullest_queue: parent_queue(fullest.queue).into(),
            fullest_author: fullest.author,
            queues: Use { used: queues as u64, limit: max_queues as u64 },
            finished: Use { used: finished.bytes, limit: finished_capacity.bytes },
            finished_count: Use { used: finished.tasks, limit: finished_capacity.tasks },
            used: self.size(),
            budget: if self.has_version_4() { Some(totals.budget()) } else { None },
            ..GroupQuotas::default()
        }
    }
}
