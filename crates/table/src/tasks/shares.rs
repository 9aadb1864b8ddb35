//! Each node's share of the queues and of the capacity for tasks. A node gets at most half of what
//! the others leave, as with claims. Tasks of version 2 have no author, and count as one node's.

use std::collections::BTreeSet;

use super::queue_mut::{QueueMut, set, size_of_task};
use super::{FINISHED_BYTES, FINISHED_BYTES_3, MAX_QUEUES, OPEN_BYTES, Tasks, Timer};
use crate::protocol::quotas::{GroupQuotas, Use};
use crate::protocol::tasks::{Task, TaskState};
use crate::protocol::{Name, NodeKey};

/// What the tasks of one author take in all queues.
#[derive(Clone, Default, Debug)]
pub(super) struct Share {
    queues: usize,
    open_bytes: usize,
    /// Those that are done, and those that failed or were cancelled.
    finished: [BTreeSet<Timer>; 2],
    finished_bytes: [usize; 2],
}

/// The same in one queue.
#[derive(Clone, Copy, Default, Debug)]
pub(super) struct QueueShare {
    tasks: usize,
    open_bytes: usize,
}

impl QueueMut<'_> {
    /// Counts a task for its author, or takes it out.
    pub(super) fn index_share(&mut self, task: &Task, is_in: bool) {
        let count = |sum: &mut usize, part| *sum = if is_in { *sum + part } else { *sum - part };
        let author = task.author();
        let size = size_of_task(task);
        let share = self.totals.shares.entry(author).or_default();
        let here = self.queue.shares.entry(author).or_default();
        count(&mut here.tasks, 1);
        count(&mut share.queues, usize::from(here.tasks == usize::from(is_in)));
        if task.counts_as_finished() {
            let of = usize::from(task.state() != TaskState::Done);
            count(&mut share.finished_bytes[of], size);
            if let Some(due) = task.status.timer() {
                let timer = Timer { due, queue: self.name.clone(), number: task.number };
                set(&mut share.finished[of], timer, is_in);
            }
        } else {
            count(&mut share.open_bytes, size);
            count(&mut here.open_bytes, size);
        }
        if share.queues == 0 {
            self.totals.shares.remove(&author);
        }
        if here.tasks == 0 {
            self.queue.shares.remove(&author);
        }
    }

    /// Whether `author` may have `bytes` more of unfinished tasks in this queue. Version 3 doubles
    /// the capacity of the group, so that a node alone has as much as in version 2.
    pub(super) fn has_room(&self, author: Option<NodeKey>, bytes: usize) -> bool {
        let all = self.totals.open_bytes;
        if self.totals.origin_ms.is_none() {
            return all + self.queue.open_bytes + 2 * bytes <= OPEN_BYTES;
        }
        let own = self.totals.shares.get(&author).map_or(0, |share| share.open_bytes);
        let here = self.queue.shares.get(&author).map_or(0, |share| share.open_bytes);
        let limit = (2 * OPEN_BYTES).saturating_sub(all - own) / 2;
        own + here + 2 * bytes <= limit
    }

    /// Whether there is room to retry a task, and the dependents that failed because of it.
    pub(super) fn has_room_to_retry(&self, task: &Task) -> bool {
        if self.totals.origin_ms.is_none() {
            return true;
        }
        let mut seen = BTreeSet::new();
        let mut left = vec![task];
        let mut bytes = 0;
        while let Some(next) = left.pop() {
            bytes += size_of_task(next);
            let later = self.queue.dependents_of(next.number).into_iter();
            let later = later.filter(|number| seen.insert(*number));
            let later = later.filter_map(|number| self.queue.tasks.get(&number));
            left.extend(later.filter(|it| it.details.blocked_by.is_some()).map(AsRef::as_ref));
        }
        self.has_room(task.author(), bytes)
    }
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

    /// How full the shares of `node` are, by the rules above. For `None`, the fullest of all nodes.
    pub fn quotas(&self, node: Option<NodeKey>) -> GroupQuotas {
        let totals = &self.totals;
        let is_version_3 = self.is_version_3();
        let is_wanted = |author: &Option<NodeKey>| node.is_none() || *author == node;
        let open_limit = |own: usize, here: usize| {
            let of_node = match is_version_3 {
                true => (2 * OPEN_BYTES).saturating_sub(totals.open_bytes - own) / 2,
                false => OPEN_BYTES.saturating_sub(totals.open_bytes - own),
            };
            of_node.saturating_sub(own - here) as u64 / 2
        };
        let mut tasks = Use { used: 0, limit: open_limit(0, 0) };
        let mut fullest_queue = "";
        let mut fullest_author = None;
        for (name, queue) in &self.queues {
            for (author, here) in queue.shares.iter().filter(|(author, _)| is_wanted(author)) {
                let own = totals.shares.get(author).map_or(here.open_bytes, |it| it.open_bytes);
                let used = here.open_bytes as u64;
                let limit = open_limit(own, here.open_bytes);
                if used * tasks.limit > tasks.used * limit || (tasks.used == 0 && used > 0) {
                    tasks = Use { used, limit };
                    fullest_queue = &name.text;
                    fullest_author = *author;
                }
            }
        }
        let shares = || totals.shares.iter().filter(|(it, _)| is_wanted(it)).map(|(_, it)| it);
        let queues = shares().map(|share| share.queues).max().unwrap_or(0);
        let most_queues = match is_version_3 {
            true => (2 * MAX_QUEUES).saturating_sub(self.queues.len() - queues).div_ceil(2),
            false => MAX_QUEUES,
        };
        let has_finished = shares().any(|share| share.finished_bytes != [0; 2]);
        let finished = if has_finished { totals.finished_bytes.iter().sum() } else { 0 };
        let capacity = if is_version_3 { FINISHED_BYTES_3 } else { FINISHED_BYTES };
        GroupQuotas {
            tasks,
            fullest_queue: fullest_queue.into(),
            fullest_author,
            queues: Use { used: queues as u64, limit: most_queues as u64 },
            finished: Use { used: finished as u64, limit: capacity as u64 },
            ..GroupQuotas::default()
        }
    }

    /// The oldest task of the kind `of`: of the author that has more than half, or else of all.
    pub(super) fn next_to_evict(&self, of: usize) -> Option<Timer> {
        let half = self.totals.finished_bytes[of] / 2;
        let largest = self.totals.shares.values().find(|share| share.finished_bytes[of] > half);
        let own = largest.and_then(|share| share.finished[of].first());
        own.or(self.totals.finished[of].first()).cloned()
    }
}
