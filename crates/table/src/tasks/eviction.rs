//! Which finished tasks are forgotten before their time, because they exceed their capacity.
//!
//! Done tasks go before failed ones, unless these take more than half: a queue would otherwise seem
//! to have succeeded. If a node has more than half of them, only its tasks go. Up to version 3, the
//! oldest goes first. From version 4 on, the oldest of the largest queue does, and last come the
//! batches that are unfinished or have ended within a day (ADR 0120).

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::time::Duration;

use super::ids::tag_of;
use super::queue::Queue;
use super::shares::{FINISHED_BYTES_3, Unit};
use super::timers::{Due, Timer, nanos};
use super::{FORGOTTEN_AT_ONCE, RETENTION, Tasks};
use crate::protocol::Name;

/// For this long after its end, a batch counts as unread.
const UNREAD_FOR: Duration = Duration::from_secs(24 * 3_600);
/// One step frees this fraction of the capacity beyond the excess, because it scans all timers.
const HEADROOM_DIVISOR: u64 = 2_048;

impl Queue {
    /// The tags of the batches whose results may be unread.
    fn unread_batches(&self, clock: Duration) -> BTreeSet<u32> {
        let since = Due::after(nanos(clock.saturating_add(RETENTION - UNREAD_FOR)));
        let lists = self.shares.values().flat_map(|share| &share.timers);
        let recent = lists.flat_map(|list| list.range(since..)).map(|(_, tag)| *tag);
        let mut previous = 0;
        let tags = recent.filter(|tag| std::mem::replace(&mut previous, *tag) != *tag);
        tags.chain(self.open_batches.iter().map(|(hash, _)| tag_of(*hash))).collect()
    }
}

impl Tasks {
    /// Forgets finished tasks while they exceed the capacity of version 2 or 3.
    pub(crate) fn evict(&mut self, clock: Duration) {
        let capacity = self.totals.finished_capacity().bytes;
        while !self.events().is_on()
            && self.check_store().is_ok()
            && let [done, failed] = self.totals.finished_size.map(|size| size.bytes)
            && done + failed > capacity
            && let Some(oldest) = self.next_to_evict(usize::from(failed > capacity / 2))
        {
            self.forget(&oldest.queue, oldest.number, clock);
        }
    }

    /// The oldest task of a `kind` (0 for done, 1 for failed or cancelled): of the author that has
    /// more than half, or else of all.
    fn next_to_evict(&self, kind: usize) -> Option<Timer> {
        let half = self.totals.finished_size[kind].bytes / 2;
        let largest = self.totals.shares.values().find(|it| it.finished_size[kind].bytes > half);
        let own = largest.and_then(|share| share.finished[kind].first());
        own.or(self.totals.finished[kind].first()).cloned()
    }

    /// The unit in which the finished tasks exceed what the budget leaves them.
    fn exceeded_unit(&self) -> Option<Unit> {
        let (used, capacity) = (self.totals.all_finished(), self.totals.finished_capacity());
        let exceeded = Unit::ALL.into_iter().find(|unit| unit.of(used) > unit.of(capacity));
        exceeded.filter(|_| self.events().is_on())
    }

    /// Whether it has more finished tasks than a table before version 4 can have.
    pub(crate) fn needs_budget(&self) -> bool {
        self.totals.all_finished().bytes > FINISHED_BYTES_3
    }

    /// Whether further batches have to forget finished tasks, as after a cut of the budget.
    pub fn exceeds_budget(&self) -> bool {
        self.exceeded_unit().is_some()
    }

    /// Takes one step towards the budget, at the end of a batch.
    pub(crate) fn evict_for_budget(&mut self, clock: Duration) {
        let Some(unit) = self.exceeded_unit() else { return };
        let capacity = unit.of(self.totals.finished_capacity());
        let kind = usize::from(unit.of(self.totals.finished_size[1]) > capacity / 2);
        for (queue, number) in self.eviction_order(unit, kind, clock) {
            if unit.of(self.totals.all_finished()) <= capacity - capacity / HEADROOM_DIVISOR {
                break;
            }
            self.forget(&queue, number, clock);
        }
    }

    /// The first tasks of a `kind` that would be forgotten.
    fn eviction_order(&self, unit: Unit, kind: usize, clock: Duration) -> Vec<(Name, u64)> {
        let half = unit.of(self.totals.finished_size[kind]) / 2;
        let mut authors = self.totals.shares.iter();
        let largest = authors.find(|(_, share)| unit.of(share.finished_size[kind]) > half);
        let mut lists = Vec::new();
        for (name, queue) in &self.queues {
            let wanted = queue.shares.iter().filter(|(by, _)| largest.is_none_or(|it| it.0 == *by));
            lists.extend(wanted.map(|(_, share)| (name, queue, share)));
        }
        lists.retain(|(.., share)| !share.timers[kind].is_empty());
        lists.sort_by_key(|(.., share)| Reverse(unit.of(share.finished_size[kind])));
        // The tag 0 stands for no batch.
        let read = lists.iter().flat_map(|(name, queue, share)| {
            let unread = queue.unread_batches(clock);
            let all = share.timers[kind].iter();
            all.filter(move |(_, tag)| *tag == 0 || !unread.contains(tag)).map(move |it| (name, it))
        });
        let key = |(name, (due, _)): (&&Name, &(Due, u32))| (Name::clone(name), due.number);
        let read = Vec::from_iter(read.take(FORGOTTEN_AT_ONCE).map(key));
        if !read.is_empty() {
            return read;
        }
        let all =
            lists.iter().flat_map(|(name, _, it)| it.timers[kind].iter().map(move |it| (name, it)));
        all.take(FORGOTTEN_AT_ONCE).map(key).collect()
    }

    pub(super) fn forget(&mut self, queue: &Name, number: u64, clock: Duration) {
        self.at(queue, clock, |edit| {
            let is_shown = edit.remove(number).is_some_and(|task| !task.is_hidden());
            let counts = u64::from(is_shown && edit.totals.origin_ms.is_some());
            edit.queue.forgotten = edit.queue.forgotten.saturating_add(counts);
        });
    }
}
