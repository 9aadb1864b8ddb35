//! Answers the queries that scan a queue. They need no index, so a queue that nobody looks at costs
//! nothing. The log waits during a scan, so each one is bounded.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::ops::Bound;
use std::sync::Arc;
use std::time::Duration;

use super::queue::{Detail, Queue};
use crate::protocol::attempts::{AttemptEnd, AttemptRecord};
use crate::protocol::inspection::{
    FailureGroup, INTERVAL_MS, INTERVALS, LastHour, MAX_SPANS, Search, Span, group_failures,
    searched_texts,
};
use crate::protocol::tasks::TaskState::{Cancelled, Done, Failed, Held};
use crate::protocol::tasks::{PART_BYTES, Task};

/// One step of a search reads this many bytes, and counts each task as at least `TASK_BYTES`.
const SEARCHED_BYTES: usize = 4 << 20;
const TASK_BYTES: usize = 128;
/// The most failed tasks that are grouped: those that were added last.
const MAX_GROUPED: usize = 20_000;

impl Queue {
    fn numbered<'a>(
        &'a self,
        numbers: impl Iterator<Item = &'a u64>,
    ) -> impl Iterator<Item = &'a Task> {
        numbers.filter_map(|number| self.tasks.get(number).map(Arc::as_ref))
    }

    /// One step of a search. Unless it has reached the end, it also returns where to go on.
    pub(super) fn search(
        &self,
        search: &Search,
        limit: usize,
        clock: Duration,
    ) -> (Vec<Task>, Option<u64>) {
        let later = (Bound::Excluded(search.after), Bound::Unbounded);
        let tasks: Box<dyn Iterator<Item = &Task>> = match search.state {
            Some(state) => Box::new(self.numbered(self.by_state[state as usize].range(later))),
            None => Box::new(self.tasks.range(later).map(|(_, task)| &**task)),
        };
        let (mut found, mut matches) = (Vec::new(), search.matcher());
        let (mut last, mut searched, mut bytes) = (search.after, 0, 0);
        for task in tasks {
            if searched >= SEARCHED_BYTES {
                return (found, Some(last));
            }
            if !task.is_hidden() && matches(task) {
                if found.len() >= limit || bytes >= PART_BYTES {
                    return (found, Some(last));
                }
                let seen = Detail::NoHistory.of(task, clock);
                bytes += seen.weight();
                found.push(seen);
            }
            searched += searched_texts(task).map(<[u8]>::len).sum::<usize>().max(TASK_BYTES);
            last = task.number;
        }
        (found, None)
    }

    pub(super) fn failures(&self) -> Vec<FailureGroup> {
        group_failures(self.numbered(self.by_state[Failed as usize].iter().rev().take(MAX_GROUPED)))
    }

    /// The capacity for finished tasks bounds this scan.
    pub(super) fn last_hour(&self, now_ms: u64) -> LastHour {
        let begun = [Held, Failed, Cancelled, Done].map(|state| &self.by_state[state as usize]);
        let waiting = self.numbered(self.retried.iter()).filter(|task| task.state != Held);
        // The newest first, so that few of the later ones enter the heap.
        let tasks = self.numbered(begun.into_iter().flat_map(|all| all.iter().rev()));
        let (mut intervals, mut latest) = (vec![[0_u32; 2]; INTERVALS], BinaryHeap::new());
        for task in tasks.chain(waiting).filter(|task| !task.is_hidden()) {
            for (at, attempt) in task.details.history.iter().enumerate() {
                let ended_ms = match attempt.end {
                    Some(_) => attempt.started_ms.saturating_add(attempt.duration_ms),
                    None => u64::MAX,
                };
                let age = (now_ms / INTERVAL_MS).saturating_sub(ended_ms / INTERVAL_MS);
                let Some(interval) = (INTERVALS as u64 - 1).checked_sub(age) else { continue };
                let [done, failed] = &mut intervals[interval as usize];
                match end_of(task, attempt) {
                    Some(AttemptEnd::Done) => *done += 1,
                    Some(AttemptEnd::Released | AttemptEnd::Cancelled) | None => {}
                    Some(_) => *failed += 1,
                }
                let entry = Reverse((ended_ms, task.number, at));
                if latest.len() < MAX_SPANS {
                    latest.push(entry);
                } else if let Some(mut oldest) = latest.peek_mut().filter(|it| entry < **it) {
                    *oldest = entry;
                }
            }
        }
        let spans = latest.into_sorted_vec().into_iter().filter_map(|Reverse((_, number, at))| {
            let task = self.tasks.get(&number)?;
            Some(span(task, task.details.history.get(at)?, now_ms))
        });
        LastHour { now_ms, intervals, spans: spans.collect() }
    }
}

/// An attempt whose result is withheld, because its worker is excluded, counts as failed.
fn end_of(task: &Task, attempt: &AttemptRecord) -> Option<AttemptEnd> {
    match attempt.end? {
        AttemptEnd::Done if task.state != Done || task.fence != attempt.fence => {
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
        worker: (node, attempt.agent.clone()),
        started_ms,
        duration_ms: if end.is_some() { duration_ms } else { now_ms.saturating_sub(started_ms) },
        end,
    }
}
