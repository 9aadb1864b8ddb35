//! The budget of a table, and each node's share of it and of the queues. A node gets at most half
//! of what the others leave, as with claims. Tasks of version 2 have no author, and count as one
//! node's.

use std::collections::BTreeSet;

use super::ids::{NameHash, tag_of};
use super::queue_mut::{QueueMut, set, size_of_task};
use super::timers::{Due, Timer, set_timer};
use super::{MAX_QUEUES, Tasks, Totals};
use crate::protocol::quotas::{GroupQuotas, Size, Use};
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
    /// The oldest one of each queue.
    pub(super) finished: [BTreeSet<Timer>; 2],
    pub(super) finished_size: [Size; 2],
}

/// The same in one queue.
#[derive(Clone, Default, Debug)]
pub(super) struct QueueShare {
    tasks: usize,
    open: Size,
    /// When the finished tasks are forgotten. Each has the tag of its batch, or 0.
    pub(super) timers: [SortedMap<Due, u32>; 2],
    pub(super) finished_size: [Size; 2],
}

impl Totals {
    pub(super) fn budget(&self) -> Size {
        self.budget.unwrap_or(Size::DEFAULT_BUDGET)
    }

    /// What the unfinished tasks of all nodes may take, from version 3 on.
    pub(super) fn open_capacity(&self) -> Size {
        match self.events.is_on() {
            true => self.budget().map(|all| all / 3 * 2),
            false => Size { bytes: 2 * OPEN_BYTES, tasks: UNLIMITED },
        }
    }

    /// In version 4, finished tasks get what the others leave of the budget, and at least a third.
    pub(super) fn finished_capacity(&self) -> Size {
        if self.events.is_on() {
            return self.budget().zip(self.open, |all, open| all.saturating_sub(open).max(all / 3));
        }
        let bytes = if self.origin_ms.is_some() { FINISHED_BYTES_3 } else { FINISHED_BYTES };
        Size { bytes, tasks: UNLIMITED }
    }

    pub(super) fn all_finished(&self) -> Size {
        self.finished_size[0] + self.finished_size[1]
    }

    /// Whether the unfinished tasks of all nodes may grow by `size`.
    pub(super) fn has_room(&self, size: Size) -> bool {
        (self.open + size).fits(self.open_capacity())
    }
}

impl QueueMut<'_> {
    /// Counts a task for the table and for its author, or takes it out.
    pub(super) fn index_share(&mut self, task: &Task, batch: Option<NameHash>, is_in: bool) {
        let count = |sum: &mut usize, part| *sum = if is_in { *sum + part } else { *sum - part };
        let size = size_of_task(task);
        let add = |sum: &mut Size| *sum = if is_in { *sum + size } else { *sum - size };
        let author = task.author();
        let totals = &mut *self.totals;
        let share = totals.shares.entry(author).or_default();
        let here = self.queue.shares.entry(author).or_default();
        count(&mut here.tasks, 1);
        count(&mut share.queues, usize::from(here.tasks == usize::from(is_in)));
        if task.counts_as_finished() {
            let kind = usize::from(task.state() != TaskState::Done);
            for sums in
                [&mut totals.finished_size, &mut share.finished_size, &mut here.finished_size]
            {
                add(&mut sums[kind]);
            }
            if let Some(due) = task.status.timer() {
                let tag = is_in.then(|| batch.map_or(0, tag_of));
                set_timer(
                    &mut here.timers[kind],
                    (self.name, task.number, due),
                    tag,
                    |first, is_in| {
                        set(&mut share.finished[kind], first.clone(), is_in);
                        set(&mut totals.finished[kind], first, is_in);
                    },
                );
            }
        } else {
            for sum in [&mut totals.open, &mut self.queue.open, &mut share.open, &mut here.open] {
                add(sum);
            }
        }
        if share.queues == 0 {
            totals.shares.remove(&author);
        }
        if here.tasks == 0 {
            self.queue.shares.remove(&author);
        }
    }

    /// Whether `author` may have `size` more of unfinished tasks in this queue, which gets half of
    /// what its other queues leave.
    pub(super) fn has_room(&self, author: Option<NodeKey>, size: Size) -> bool {
        let all = self.totals.open;
        if self.totals.origin_ms.is_none() {
            return all.bytes + self.queue.open.bytes + 2 * size.bytes <= OPEN_BYTES;
        }
        let own = self.totals.shares.get(&author).map(|share| share.open).unwrap_or_default();
        let here = self.queue.shares.get(&author).map(|share| share.open).unwrap_or_default();
        let limit =
            self.totals.open_capacity().zip(all - own, |all, it| all.saturating_sub(it) / 2);
        (own + here + size + size).fits(limit)
    }

    /// Whether there is room to retry a task, and the dependents that failed because of it.
    pub(super) fn has_room_to_retry(&self, task: &Task) -> bool {
        if self.totals.origin_ms.is_none() {
            return true;
        }
        let mut seen = BTreeSet::new();
        let mut left = vec![task.number];
        let mut size = size_of_task(task);
        while let Some(next) = left.pop() {
            let later = self.queue.dependents_of(next).into_iter();
            let later = self.queue.numbered(later.filter(|number| seen.insert(*number)));
            for dependent in later.filter(|it| it.details.blocked_by.is_some()) {
                size = size + size_of_task(&dependent);
                left.push(dependent.number);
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
        if !self.is_version_3() {
            return queue.is_some() || self.queues.len() < MAX_QUEUES;
        }
        let own = self.totals.shares.get(&Some(author)).map_or(0, |share| share.queues);
        match queue {
            // A task keeps a queue that another node began.
            Some(queue) => own < MAX_QUEUES || queue.shares.contains_key(&Some(author)),
            None => self.queues.len() + own < 2 * MAX_QUEUES,
        }
    }

    /// The size of all tasks, as it counts against the budget.
    pub fn size(&self) -> Size {
        self.totals.open + self.totals.all_finished()
    }

    /// The budget that the operator has set.
    pub const fn chosen_budget(&self) -> Option<Size> {
        self.totals.budget
    }

    pub(crate) fn set_budget(&mut self, budget: Option<Size>) {
        self.totals.budget = budget.map(|budget| budget.zip(Size::MAX_BUDGET, u64::min));
    }

    fn fullest(&self, node: Option<NodeKey>, unit: Unit) -> Fullest<'_> {
        let totals = &self.totals;
        let all = unit.of(totals.open);
        let limit = |own: u64, here: u64| {
            let of_group = unit.of(totals.open_capacity());
            let of_node = match self.is_version_3() {
                true => of_group.saturating_sub(all - own) / 2,
                false => (of_group / 2).saturating_sub(all - own),
            };
            of_node.saturating_sub(own - here) / 2
        };
        let mut fullest =
            Fullest { quota: Use { used: 0, limit: limit(0, 0) }, queue: "", author: None };
        for (name, queue) in &self.queues {
            for (author, here) in
                queue.shares.iter().filter(|(by, _)| node.is_none() || **by == node)
            {
                let used = unit.of(here.open);
                let own = totals.shares.get(author).map_or(used, |it| unit.of(it.open));
                let quota = Use { used, limit: limit(own, used) };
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
        let wanted = || totals.shares.iter().filter(|(by, _)| node.is_none() || **by == node);
        let queues = wanted().map(|(_, share)| share.queues).max().unwrap_or(0);
        let most_queues = match self.is_version_3() {
            true => (2 * MAX_QUEUES).saturating_sub(self.queues.len() - queues).div_ceil(2),
            false => MAX_QUEUES,
        };
        let has_finished = wanted().any(|(_, share)| share.finished_size != [Size::default(); 2]);
        let [finished, finished_count] = Unit::ALL.map(|unit| Use {
            used: if has_finished { unit.of(totals.all_finished()) } else { 0 },
            limit: unit.of(totals.finished_capacity()),
        });
        let [by_bytes, by_count] = Unit::ALL.map(|unit| self.fullest(node, unit));
        let named =
            if by_count.quota.is_fuller_than(by_bytes.quota) { &by_count } else { &by_bytes };
        GroupQuotas {
            tasks: by_bytes.quota,
            task_count: by_count.quota,
            fullest_queue: named.queue.into(),
            fullest_author: named.author,
            queues: Use { used: queues as u64, limit: most_queues as u64 },
            finished,
            finished_count,
            used: self.size(),
            budget: self.events().is_on().then(|| totals.budget()),
            ..GroupQuotas::default()
        }
    }
}
