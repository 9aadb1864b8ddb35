//! Answers the queries about finished tasks (ADR 0121). A task is kept for a fixed time after it
//! has finished, so its timer also tells when that was, and no further index is needed.

use std::fmt;
use std::ops::Bound::{Excluded, Unbounded};
use std::time::Duration;

use super::ids::{batch_name, hash_of, tag_of};
use super::queue::{Detail, Queue};
use super::timers::{Due, nanos};
use super::{RETENTION, Tasks};
use crate::protocol::Name;
use crate::protocol::results::{FinishedIds, LogTime, ResultCursor, ResultPage, ResultQuery};
use crate::protocol::tasks::{PART_BYTES, Task};

/// The most tasks that one reply names or passes.
const MAX_READ: usize = 1_024;

/// The latest time of the table at which a task had finished that is gone now. Voters may differ in
/// it, because it only makes waiters look again.
#[derive(Clone, Copy, Default)]
pub(super) struct Removals(Duration);

impl fmt::Debug for Removals {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Removals")
    }
}

impl Removals {
    pub(super) fn note(&mut self, task: &Task, clock: Duration) {
        let due = task.status.timer().filter(|_| task.state().is_finished());
        self.add(Removals(due.map_or(clock, |due| due.saturating_sub(RETENTION))));
    }

    pub(super) fn note_time(&mut self, time: Duration) {
        self.add(Removals(time));
    }

    pub(super) fn add(&mut self, other: Removals) {
        self.0 = self.0.max(other.0);
    }
}

impl Queue {
    fn added_ms(&self, number: u64) -> u64 {
        self.tasks.get(number).map_or(0, |task| task.details.added_ms)
    }

    /// Up to which number a reader has all tasks, if its last one had `number` and `added_ms`.
    /// Tasks that were added later may have got the numbers of cleared ones.
    fn last_number_read(&self, number: u64, added_ms: u64) -> u64 {
        let is_read = |number| {
            let last = self.tasks.numbers(..=number).next_back();
            last.is_none_or(|last| self.added_ms(last) <= added_ms)
        };
        if is_read(number) {
            return number;
        }
        let (mut read, mut unread) = (0, number);
        while unread - read > 1 {
            let middle = read.midpoint(unread);
            if is_read(middle) { read = middle } else { unread = middle }
        }
        read
    }

    /// The timers of the finished tasks that follow `after`, in their order, each with the tag of
    /// its batch.
    fn finished_after(&self, after: Due) -> impl Iterator<Item = (Due, u32)> {
        let lists = self.shares.values().flat_map(|share| &share.timers);
        let lists = lists.filter(|list| list.last_key() > Some(&after));
        let mut lists =
            Vec::from_iter(lists.map(|it| it.range((Excluded(after), Unbounded)).peekable()));
        std::iter::from_fn(move || {
            let heads = lists.iter_mut().filter_map(|list| Some((list.peek()?.0, list)));
            heads.min_by_key(|(head, _)| *head)?.1.next().copied()
        })
    }

    pub(super) fn results(&self, query: &ResultQuery, clock: Duration) -> ResultPage {
        let batch = query.batch.as_deref();
        let hash = batch.map(hash_of);
        let counts = self.counts();
        let of_batch = |hash| self.open_batches.get(&hash).map_or(0, |count| u64::from(*count));
        let mut page = ResultPage {
            tasks: Vec::new(),
            next: query.after,
            has_more: false,
            unfinished: hash.map_or(counts.waiting + counts.held, of_batch),
            counts,
            forgotten: self.forgotten,
        };
        // Each cursor with the number of its task, if that may be wanted.
        let steps: Box<dyn Iterator<Item = (ResultCursor, Option<u64>)>> = match query.after {
            ResultCursor::Added { number, added_ms } => {
                let after = self.last_number_read(number, added_ms);
                Box::new(self.tasks.numbers((Excluded(after), Unbounded)).map(move |number| {
                    (ResultCursor::Added { number, added_ms: self.added_ms(number) }, Some(number))
                }))
            }
            ResultCursor::Finished { time, number } => {
                let timers = self.finished_after(Due { nanos: time.nanos, number });
                Box::new(timers.map(move |(Due { nanos, number }, tag)| {
                    let cursor = ResultCursor::Finished { time: LogTime { nanos, ..time }, number };
                    (cursor, hash.is_none_or(|hash| tag_of(hash) == tag).then_some(number))
                }))
            }
        };
        let mut bytes = 0;
        for (read, (cursor, number)) in steps.enumerate() {
            if read == MAX_READ || bytes >= PART_BYTES {
                page.has_more = true;
                break;
            }
            let task =
                number.and_then(|number| self.tasks.get(number)).filter(|it| !it.is_hidden());
            if let Some(task) =
                task.filter(|it| batch.is_none() || batch_name(&it.spec.id) == batch)
            {
                if !task.state().is_finished() {
                    break;
                }
                let seen = Detail::NoHistory.of(&task, clock);
                bytes += seen.weight();
                page.tasks.push((cursor, seen));
            }
            page.next = cursor;
        }
        page
    }
}

impl Tasks {
    /// A table from a snapshot does not know what was removed before `clock`.
    pub(crate) const fn forget_removals(&mut self, clock: Duration) {
        self.totals.removals = Removals(clock);
        self.totals.clock = clock;
    }

    /// The tasks of the queue `name` that have finished between `after` and the last batch, which
    /// was at `clock`.
    pub(crate) fn finished_ids(
        &self,
        name: &Name,
        after: Option<LogTime>,
        clock: Duration,
    ) -> FinishedIds {
        let queue = self.queues.get(name);
        let Removals(removed) = queue.map_or(self.totals.removals, |queue| queue.removals);
        let ids = || {
            let after = Duration::from_nanos(after?.nanos);
            (removed..=clock).contains(&after).then_some(())?;
            let Some(queue) = queue else { return Some(Vec::new()) };
            let timers = queue.finished_after(Due::after(nanos(after + RETENTION)));
            let numbers = timers.map(|(due, _)| due.number).chain(queue.asked_after(after));
            let numbers = Vec::from_iter(numbers.take(MAX_READ));
            let tasks = (numbers.len() < MAX_READ).then(|| queue.numbered(numbers.into_iter()))?;
            Some(tasks.map(|task| task.spec.id.clone()).collect())
        };
        let counts = self.counts(name);
        let next = LogTime { group: 0, nanos: nanos(clock) };
        FinishedIds { ids: ids(), next, unfinished: counts.waiting + counts.held }
    }
}
