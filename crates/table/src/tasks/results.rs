//! Answers the queries about finished tasks (ADR 0121). The timer of a task ends a fixed time after
//! it has finished, so it also tells when that was, and no further index is needed.

use std::collections::BTreeMap;
use std::fmt;
use std::ops::Bound::{Excluded, Unbounded};
use std::time::Duration;

use super::Tasks;
use super::ids::{NameHash, batch_name, hash_of, tag_of};
use super::queue::{Detail, Queue};
use super::retention::retention;
use super::shares::QueueShare;
use super::timers::{Due, nanos};
use crate::protocol::Name;
use crate::protocol::results::{FinishedIds, LogTime, ResultCursor, ResultPage, ResultQuery};
use crate::protocol::tasks::{PART_BYTES, Task};

/// The most tasks that one reply names or passes.
const MAX_READ: usize = 1_024;
/// The most members of a batch that are read to find its next results among those of others.
const MAX_SORTED: usize = 256;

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
        let finished_at = match task.status.timer() {
            Some(due) if task.state().is_finished() => due.saturating_sub(retention()),
            _ => clock,
        };
        self.note_time(finished_at);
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
        if self.was_added_by(number, added_ms) {
            return number;
        }

        // A binary search for the last task that is not newer than the reader's.
        let mut read: u64 = 0;
        let mut unread = number;
        while unread - read > 1 {
            let middle = read.midpoint(unread);
            if self.was_added_by(middle, added_ms) {
                read = middle;
            } else {
                unread = middle;
            }
        }
        read
    }

    /// Whether the last task up to `number`, if there is one, was added at `added_ms` or before.
    fn was_added_by(&self, number: u64, added_ms: u64) -> bool {
        let last = self.tasks.numbers(..=number).next_back();
        last.is_none_or(|last| self.added_ms(last) <= added_ms)
    }

    /// The timers of the finished tasks that follow `after`, in their order, each with the tag of
    /// its batch.
    fn finished_after(&self, after: Due) -> impl Iterator<Item = (Due, u32)> {
        let mut lists = Vec::new();
        for list in self.shares.values().flat_map(QueueShare::lists) {
            if list.last_key() > Some(&after) {
                lists.push(list.range((Excluded(after), Unbounded)).peekable());
            }
        }

        // A k-way merge of the sorted lists.
        std::iter::from_fn(move || {
            let heads = lists.iter_mut().filter_map(|list| Some((list.peek()?.0, list)));
            let (_, first) = heads.min_by_key(|(head, _)| *head)?;
            first.next().copied()
        })
    }

    /// Whether `batch` has few members, and a whole reply would pass only the results of others.
    fn is_small_and_distant(&self, batch: NameHash, after: Due) -> bool {
        let mut others = self.finished_after(after).take_while(|(_, tag)| *tag != tag_of(batch));
        others.nth(MAX_READ - 1).is_some() && self.batch_numbers(batch, 0).nth(MAX_SORTED).is_none()
    }

    /// Like `finished_after`, but of other batches it has only the queue's last timer, so that the
    /// cursor passes them all.
    fn members_finished_after(&self, batch: NameHash, after: Due) -> Vec<(Due, u32)> {
        let mut timers = BTreeMap::new();
        let lists = self.shares.values().flat_map(QueueShare::lists);
        if let Some(last) = lists.filter_map(|list| list.last_key()).max() {
            timers.insert(*last, 0);
        }

        for task in self.numbered(self.batch_numbers(batch, 0)) {
            if task.counts_as_finished()
                && let Some(due) = task.status.timer()
            {
                timers.insert(Due { nanos: nanos(due), number: task.number }, tag_of(batch));
            }
        }
        timers.into_iter().filter(|(due, _)| *due > after).collect()
    }

    /// The cursors that follow `after`. Each has the number of its task, unless its tag shows that
    /// the task is not in `batch`.
    fn cursors_after(
        &self,
        after: ResultCursor,
        batch: Option<NameHash>,
    ) -> Box<dyn Iterator<Item = (ResultCursor, Option<u64>)> + '_> {
        match after {
            ResultCursor::Added { number, added_ms } => {
                let last_read = self.last_number_read(number, added_ms);
                let numbers: Box<dyn Iterator<Item = u64>> = match batch {
                    Some(batch) => Box::new(self.batch_numbers(batch, last_read)),
                    None => Box::new(self.tasks.numbers((Excluded(last_read), Unbounded))),
                };
                Box::new(numbers.map(move |number| {
                    let cursor = ResultCursor::Added { number, added_ms: self.added_ms(number) };
                    (cursor, Some(number))
                }))
            }
            ResultCursor::Finished { time, number } => {
                let after = Due { nanos: time.nanos, number };
                let timers: Box<dyn Iterator<Item = (Due, u32)>> = match batch {
                    Some(batch) if self.is_small_and_distant(batch, after) => {
                        Box::new(self.members_finished_after(batch, after).into_iter())
                    }
                    _ => Box::new(self.finished_after(after)),
                };
                Box::new(timers.map(move |(Due { nanos, number }, tag)| {
                    let cursor = ResultCursor::Finished { time: LogTime { nanos, ..time }, number };
                    let may_be_wanted = batch.is_none_or(|hash| tag_of(hash) == tag)
                        || self.without_id.contains(&number);
                    if may_be_wanted { (cursor, Some(number)) } else { (cursor, None) }
                }))
            }
        }
    }

    pub(super) fn results(&self, query: &ResultQuery, clock: Duration) -> ResultPage {
        let batch = query.batch.as_deref();
        let hash = batch.map(hash_of);
        let counts = self.counts();
        let unfinished = match hash {
            Some(hash) => self.open_batches.get(&hash).map_or(0, |count| u64::from(*count)),
            None => counts.waiting + counts.held,
        };
        let mut page = ResultPage {
            tasks: Vec::new(),
            next: query.after,
            has_more: false,
            unfinished,
            counts,
            forgotten: self.forgotten,
        };

        let mut bytes = 0;
        for (read, (cursor, number)) in self.cursors_after(query.after, hash).enumerate() {
            if read == MAX_READ || bytes >= PART_BYTES {
                page.has_more = true;
                break;
            }

            if let Some(number) = number
                && let Some(task) = self.tasks.get(number)
                && !task.is_hidden()
                && batch.is_none_or(|batch| {
                    batch_name(&task.spec.id) == Some(batch)
                        || self.may_stand_for_member(batch, number)
                })
            {
                // The cursor must not pass a task whose result is still to come.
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
        let counts = self.counts(name);
        FinishedIds {
            ids: after.and_then(|after| self.ids_finished_after(name, after, clock)),
            next: LogTime { group: 0, nanos: nanos(clock) },
            unfinished: counts.waiting + counts.held,
        }
    }

    /// The ids of the tasks that have finished or asked a question since `after`. `None` if the
    /// list could be incomplete, which makes all waiters look again.
    fn ids_finished_after(
        &self,
        name: &Name,
        after: LogTime,
        clock: Duration,
    ) -> Option<Vec<String>> {
        let after = Duration::from_nanos(after.nanos);
        let queue = self.queues.get(name);
        let Removals(removed) = queue.map_or(self.totals.removals, |queue| queue.removals);
        if !(removed..=clock).contains(&after) {
            return None;
        }
        let Some(queue) = queue else { return Some(Vec::new()) };

        let timers = queue.finished_after(Due::after(nanos(after + retention())));
        let finished = timers.map(|(due, _)| due.number);
        let numbers: Vec<u64> = finished.chain(queue.asked_after(after)).take(MAX_READ).collect();
        if numbers.len() == MAX_READ {
            return None;
        }

        let tasks = queue.numbered(numbers.into_iter());
        Some(tasks.map(|task| task.spec.id.clone()).collect())
    }
}
