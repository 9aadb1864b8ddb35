//! Decides whether a queue may hand out a task now (ADR 0124). The token bucket is kept as the time
//! at which it is full, as in the generic cell rate algorithm.

use std::collections::BTreeSet;
use std::ops::Bound::{Excluded, Unbounded};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::queue::{Queue, ready_key};
use super::queue_mut::QueueMut;
use super::{MAX_QUEUES, Tasks, Totals};
use crate::protocol::tasks::{Counts, Task};
use crate::protocol::throttle::{Hold, Obstacles, Throttle};
use crate::protocol::{Command, Name, Outcome, PAGE};

/// An attempt that begins at most this late loses no tokens. Each needs a commit, so an even rate
/// could not be reached otherwise.
const JITTER: Duration = Duration::from_millis(25);

/// A throttle with its state.
#[derive(Clone, Copy, Default, Debug, Serialize, Deserialize)]
pub(super) struct Bucket {
    pub(super) throttle: Throttle,
    pub(super) full_at: Duration,
}

/// What a snapshot has of throttles and holds.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct SavedThrottles {
    buckets: Vec<(Name, Bucket)>,
    holds: Vec<(Name, Hold)>,
}

impl Queue {
    fn hold_at(&self, clock: Duration) -> Option<&Hold> {
        self.hold.as_ref().filter(|hold| clock < hold.until)
    }
}

impl Totals {
    /// Whether the queue has a throttle or a hold.
    pub(super) fn limits(&self, name: &Name, queue: &Queue, clock: Duration) -> bool {
        self.buckets.contains_key(name) || queue.hold_at(clock).is_some()
    }

    /// From when on the task `number` may begin, unless an attempt has to end first.
    fn start_of(&self, name: &Name, queue: &Queue, number: u64) -> Option<Duration> {
        let held_until = queue.hold.as_ref().map(|hold| hold.until).unwrap_or_default();
        let Some(Bucket { throttle, full_at }) = self.buckets.get(name) else {
            return Some(held_until);
        };
        if throttle.concurrency.is_some_and(|limit| queue.holders.len() >= limit as usize) {
            return None;
        }
        let Some(rate) = throttle.rate else { return Some(held_until) };
        // A task that is heavier than the burst needs a full bucket.
        let spare = rate.burst.saturating_sub(queue.tasks.get(number)?.spec.tokens());
        Some(held_until.max(full_at.saturating_sub(rate.time_for(spare))))
    }

    pub(super) fn may_begin(
        &self,
        name: &Name,
        queue: &Queue,
        number: u64,
        clock: Duration,
    ) -> bool {
        self.start_of(name, queue, number).is_some_and(|start| start <= clock)
    }

    /// The `counts` of a queue, in which no task is ready while the first one may not begin.
    pub(super) fn throttled(
        &self,
        name: &Name,
        queue: &Queue,
        counts: Counts,
        clock: Duration,
    ) -> Counts {
        let first = queue.ready.first_key().filter(|_| self.limits(name, queue, clock));
        match first.is_none_or(|key| self.may_begin(name, queue, key.number, clock)) {
            true => counts,
            false => Counts { ready: 0, ..counts },
        }
    }
}

impl QueueMut<'_> {
    /// Takes the tokens for an attempt, which may leave a debt.
    pub(super) fn take_tokens(&mut self, number: u64) {
        if let Some(Bucket { throttle: Throttle { rate: Some(rate), .. }, full_at }) =
            self.totals.buckets.get_mut(self.name)
            && let Some(task) = self.queue.tasks.get(number)
        {
            let is_on_time = self.clock <= full_at.saturating_add(JITTER);
            let from = if is_on_time { *full_at } else { self.clock };
            *full_at = from.saturating_add(rate.time_for(task.spec.tokens()));
        }
    }

    /// Also forgives a debt, which a mistaken weight can make days long. The bucket is empty then.
    pub(super) fn lift_hold(&mut self) -> Outcome {
        self.queue.hold = None;
        if let Some(Bucket { throttle: Throttle { rate: Some(rate), .. }, full_at }) =
            self.totals.buckets.get_mut(self.name)
        {
            *full_at = self.clock.saturating_add(rate.time_for(rate.burst)).min(*full_at);
        }
        Outcome::Applied
    }

    pub(super) fn set_throttle(&mut self, throttle: Throttle) -> Outcome {
        let buckets = &mut self.totals.buckets;
        let old = buckets.remove(self.name).unwrap_or_default();
        if buckets.len() >= MAX_QUEUES {
            return Outcome::Full;
        }
        // The tokens that are missing stay missing, and come back at the new rate.
        let left = old.full_at.saturating_sub(self.clock).as_nanos();
        let rescaled = old.throttle.rate.zip(throttle.rate).and_then(|(old, new)| {
            let [old, new] = [old, new].map(|rate| rate.time_for(1).as_nanos());
            u64::try_from(left.checked_mul(new)?.checked_div(old)?).ok()
        });
        let full_at = rescaled.map(|nanos| self.clock.saturating_add(Duration::from_nanos(nanos)));
        if throttle != Throttle::default() {
            buckets.insert(
                self.name.clone(),
                Bucket { throttle, full_at: full_at.unwrap_or_default() },
            );
        }
        Outcome::Applied
    }
}

impl Tasks {
    /// Whether the queue has a throttle or a hold, so that nothing is prefetched from it.
    pub fn is_limited(&self, name: &Name) -> bool {
        self.queues
            .get(name)
            .is_some_and(|queue| self.totals.limits(name, queue, self.totals.clock))
    }

    /// The time from the last batch until the first ready task may begin, if only time is lacking.
    pub fn next_start(&self, name: &Name) -> Option<Duration> {
        let queue = self.queues.get(name)?;
        let start = self.totals.start_of(name, queue, queue.ready.first_key()?.number)?;
        Some(start.saturating_sub(self.totals.clock))
    }

    /// Marks a reader's copies of the tasks that wait only for a throttle or a hold.
    pub(super) fn mark_throttled(&self, name: &Name, tasks: &mut [Task], clock: Duration) {
        let Some(queue) = self.queues.get(name) else { return };
        let counts = queue.counts();
        if self.totals.throttled(name, queue, counts, clock).ready < counts.ready {
            for task in tasks.iter_mut().filter(|task| queue.ready.contains(&ready_key(task))) {
                task.details.change_progress(|progress| progress.is_throttled = true);
            }
        }
    }

    fn obstacles_of(&self, name: &Name, clock: Duration) -> Obstacles {
        let queue = self.queues.get(name);
        let hold = queue.and_then(|queue| queue.hold_at(clock));
        Obstacles {
            queue: name.text.clone(),
            throttle: self.totals.buckets.get(name).map(|it| it.throttle).unwrap_or_default(),
            hold: hold.map(|hold| Hold { until: hold.until - clock, ..hold.clone() }),
            questions: queue.map_or(0, |queue| queue.asking.len() as u64),
        }
    }

    /// Those of the queue `name`, or a page of those of its region if its text is empty.
    pub(super) fn obstacles(&self, name: &Name, after: &str, clock: Duration) -> Vec<Obstacles> {
        if !name.text.is_empty() {
            return vec![self.obstacles_of(name, clock)];
        }
        let first = Name { region: name.region.clone(), text: after.into() };
        let later = (Excluded(&first), Unbounded);
        let has_any = |queue: &Queue| !queue.asking.is_empty() || queue.hold_at(clock).is_some();
        let queues = self.queues.range(later).filter(|(_, queue)| has_any(queue));
        let names = queues.map(|(name, _)| name).take(PAGE);
        let names = names.chain(self.totals.buckets.range(later).map(|(name, _)| name).take(PAGE));
        let names = BTreeSet::from_iter(names.filter(|other| other.region == name.region));
        names.into_iter().take(PAGE).map(|name| self.obstacles_of(name, clock)).collect()
    }

    pub(crate) fn saved_throttles(&self) -> SavedThrottles {
        let holds =
            self.queues.iter().filter_map(|(name, it)| Some((name.clone(), it.hold.clone()?)));
        SavedThrottles {
            buckets: self.totals.buckets.clone().into_iter().collect(),
            holds: holds.collect(),
        }
    }

    pub(crate) fn restore_throttles(&mut self, SavedThrottles { buckets, holds }: SavedThrottles) {
        self.totals.buckets = buckets.into_iter().collect();
        for (name, hold) in holds {
            self.queues.entry(name).and_modify(|queue| queue.hold = Some(hold));
        }
    }

    /// The commands that give a new group the throttles of the regions that are wanted.
    pub(crate) fn throttle_commands(&self, is_wanted: impl Fn(&str) -> bool) -> Vec<Command> {
        let wanted = self.totals.buckets.iter().filter(|(name, _)| is_wanted(&name.region));
        let all = Vec::from_iter(wanted.map(|(name, bucket)| (name.clone(), bucket.throttle)));
        all.chunks(PAGE).map(|some| Command::Throttles(some.into())).collect()
    }

    pub(crate) fn import_throttles(&mut self, all: Vec<(Name, Throttle)>) {
        let bucket = |(name, throttle)| (name, Bucket { throttle, full_at: Duration::ZERO });
        self.totals.buckets.extend(all.into_iter().map(bucket));
    }
}
