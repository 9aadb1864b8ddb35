//! Answers the queries about a whole queue. The log waits during a scan, so each one is bounded.

use std::collections::{BTreeMap, BTreeSet};

use std::time::Duration;

use super::queue::{Detail, Queue};
use super::queue_mut::set;
use crate::protocol::attempts::{AttemptEnd, AttemptRecord};
use crate::protocol::inspection::{
    FailureGroup, INTERVAL_MS, INTERVALS, Interval, LastHour, MAX_SPANS, Search, SearchStep, Span,
    group_failures, searched_texts,
};
use crate::protocol::tasks::TaskState::{Done, Failed};
use crate::protocol::tasks::{PART_BYTES, Task};

/// One step of a search reads this many bytes, and counts each task as at least `TASK_BYTES`.
const SEARCHED_BYTES: usize = 4 << 20;
const TASK_BYTES: usize = 512;
/// The most failed tasks that are grouped: those that were added last.
const MAX_GROUPED: usize = 20_000;
/// The most attempts in the index by their end. The oldest ones leave it.
const MAX_INDEXED: usize = 4_096;

/// The attempts of a queue by the time of their end. The first screen of the page needs them, so
/// they are not found by a scan.
#[derive(Clone, Default, Debug)]
pub(super) struct AttemptIndex {
    by_end: BTreeSet<AttemptKey>,
    /// How many succeeded and failed in each interval since 1970 that has any.
    intervals: BTreeMap<u64, Interval>,
}

#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Debug)]
struct AttemptKey {
    /// The greatest number while the attempt runs.
    ended_ms: u64,
    /// The number of its task.
    task: u64,
    /// Its position in the history.
    at: usize,
}

impl AttemptIndex {
    /// Enters the attempts of a task, or takes them out.
    pub(super) fn index(&mut self, task: &Task, is_in: bool) {
        if task.is_hidden() {
            return;
        }

        for (at, attempt) in task.details.history.iter().enumerate() {
            let ended_ms = match attempt.end {
                Some(_) => attempt.started_ms.saturating_add(attempt.duration_ms),
                None => u64::MAX,
            };
            set(&mut self.by_end, AttemptKey { ended_ms, task: task.number, at }, is_in);
            if self.by_end.len() > MAX_INDEXED {
                self.by_end.pop_first();
            }

            let is_done = match end_of(task, attempt) {
                Some(AttemptEnd::Released | AttemptEnd::Cancelled) | None => continue,
                Some(end) => end == AttemptEnd::Done,
            };
            let interval = self.intervals.entry(ended_ms / INTERVAL_MS).or_default();
            let count = if is_done { &mut interval.done } else { &mut interval.failed };
            *count = count.saturating_add_signed(if is_in { 1 } else { -1 });
            if *interval == Interval::default() {
                self.intervals.remove(&(ended_ms / INTERVAL_MS));
            }
        }
    }
}

impl Queue {
    /// One step of a search.
    pub(super) fn search(&self, search: &Search, limit: usize, clock: Duration) -> SearchStep {
        let mut matches = search.matcher();
        let mut found = Vec::new();
        let mut last = search.after;
        let mut searched = 0;
        let mut bytes = 0;

        for task in self.following(search.state, search.after) {
            let task = &*task;
            if searched >= SEARCHED_BYTES {
                return SearchStep { found, next: Some(last) };
            }

            if !task.is_hidden() && matches(task) {
                if found.len() >= limit || bytes >= PART_BYTES {
                    return SearchStep { found, next: Some(last) };
                }
                let seen = Detail::NoHistory.of(task, clock);
                bytes += seen.weight();
                found.push(seen);
            }

            searched += searched_texts(task).map(<[u8]>::len).sum::<usize>().max(TASK_BYTES);
            last = task.number;
        }
        SearchStep { found, next: None }
    }

    pub(super) fn failures(&self) -> Vec<FailureGroup> {
        let newest = self.by_state[Failed as usize].keys().rev().take(MAX_GROUPED);
        group_failures(self.numbered(newest))
    }

    pub(super) fn last_hour(&self, now_ms: u64) -> LastHour {
        let now = now_ms / INTERVAL_MS;
        let first = now.saturating_sub(INTERVALS as u64 - 1);

        let mut intervals = vec![Interval::default(); INTERVALS];
        for (at, interval) in self.attempts.intervals.range(first..) {
            // An interval that lies ahead of the wall clock counts as the current one.
            let age = now.saturating_sub(*at) as usize;
            let sum = &mut intervals[INTERVALS - 1 - age];
            sum.done += interval.done;
            sum.failed += interval.failed;
        }

        let oldest = AttemptKey { ended_ms: first * INTERVAL_MS, ..AttemptKey::default() };
        let mut spans = Vec::new();
        for key in self.attempts.by_end.range(oldest..).rev().take(MAX_SPANS) {
            if let Some(task) = self.tasks.get(key.task)
                && let Some(attempt) = task.details.history.get(key.at)
            {
                spans.push(span(&task, attempt, now_ms));
            }
        }

        LastHour { now_ms, intervals, spans }
    }
}

/// An attempt whose result is withheld, because its worker is excluded, counts as failed.
fn end_of(task: &Task, attempt: &AttemptRecord) -> Option<AttemptEnd> {
    match attempt.end? {
        AttemptEnd::Done if task.state() != Done || task.fence != attempt.fence => {
            Some(AttemptEnd::Failed)
        }
        end => Some(end),
    }
}

fn span(task: &Task, attempt: &AttemptRecord, now_ms: u64) -> Span {
    let AttemptRecord { number, fence, node, started_ms, duration_ms, .. } = *attempt;
    let end = end_of(task, attempt);
    Span {
        task: task.spec.id.clone(),
        number,
        fence,
        node,
        agent: attempt.agent.clone(),
        started_ms,
        duration_ms: if end.is_some() { duration_ms } else { now_ms.saturating_sub(started_ms) },
        end,
    }
}
