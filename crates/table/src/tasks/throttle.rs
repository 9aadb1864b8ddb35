//! Decides whether a queue may hand out a task now (ADR 0124). The token bucket is kept as the time
//! at which it is full, as in the generic cell rate algorithm.

use std::collections::BTreeSet;
use std::ops::Bound::{Excluded, Unbounded};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::outages::{Origin, Origins};
use super::queue::{Queue, ready_key};
use super::queue_mut::QueueMut;
use super::{MAX_QUEUES, Tasks, Totals};
use crate::protocol::tasks::{Counts, Task};
use crate::protocol::throttle::{Hold, Obstacles, Throttle};
use crate::protocol::{Name, Outcome, PAGE};

/// An attempt that begins at most this late loses no tokens. Each needs a commit, so an even rate
/// could not be reached otherwise.
const JITTER: Duration = Duration::from_millis(25);

/// A throttle with its state.
#[derive(Clone, Copy, Default, Debug, Serialize, Deserialize)]
pub(super) struct Bucket {
    pub(super) throttle: Throttle,
    pub(super) full_at: Duration,
    /// A snapshot has this in its part for version 6.
    #[serde(skip)]
    pub(super) spending: Spending,
}

/// When the tokens of a bucket were spent. An outage refills only what was spent before it, and
/// may be verified after further attempts have begun.
#[derive(Clone, Copy, Default, Debug, Serialize, Deserialize)]
pub(super) struct Spending {
    /// The origin of the last attempt.
    recent: Origin,
    /// When the bucket would be full if there had been only the attempts with that origin.
    recent_full_at: Duration,
    /// The origin of the attempts before those.
    earlier: Origin,
}

impl Spending {
    fn add(&mut self, refill: Duration, origin: Origin, clock: Duration) {
        if origin != self.recent {
            let earlier = self.recent.min(origin);
            *self = Spending { recent: origin, recent_full_at: Duration::ZERO, earlier };
        }
        self.recent_full_at = self.recent_full_at.max(clock).saturating_add(refill);
    }
}

/// What a snapshot has of throttles and holds.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct SavedThrottles {
    buckets: Vec<(Name, Bucket)>,
    holds: Vec<(Name, Hold)>,
}

impl Bucket {
    pub(super) const fn new(throttle: Throttle, full_at: Duration, origin: Origin) -> Self {
        let spending = Spending { recent: origin, recent_full_at: Duration::ZERO, earlier: origin };
        Bucket { throttle, full_at, spending }
    }

    pub(super) fn refill_for_outage(&mut self, origins: &Origins) {
        let Spending { recent, recent_full_at, earlier } = &mut self.spending;
        *recent_full_at = recent_full_at.saturating_sub(origins.take_outage(recent));

        let refilled = self.full_at.saturating_sub(origins.take_outage(earlier));
        self.full_at = self.full_at.min(refilled.max(*recent_full_at));
    }

    /// When the bucket is full if `throttle` applies from `clock` on. The tokens that are missing
    /// stay missing, and come back at the new rate. `None` if either throttle has no rate, or the
    /// time is out of range.
    fn full_at_with(&self, throttle: Throttle, clock: Duration) -> Option<Duration> {
        let old_interval = self.throttle.rate?.time_for(1).as_nanos();
        let new_interval = throttle.rate?.time_for(1).as_nanos();

        let remaining = self.full_at.saturating_sub(clock).as_nanos();
        let rescaled = remaining.checked_mul(new_interval)?.checked_div(old_interval)?;
        let nanos = u64::try_from(rescaled).ok()?;
        Some(clock.saturating_add(Duration::from_nanos(nanos)))
    }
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
        let Some(Bucket { throttle, full_at, .. }) = self.buckets.get(name) else {
            return Some(held_until);
        };
        if throttle.concurrency.is_some_and(|limit| queue.holders.len() >= limit as usize) {
            return None;
        }
        let Some(rate) = throttle.rate else { return Some(held_until) };

        // A task that is heavier than the burst needs a full bucket.
        let tokens = queue.tasks.get(number)?.spec.tokens();
        let spare = rate.burst.saturating_sub(tokens);
        let has_tokens_at = full_at.saturating_sub(rate.time_for(spare));
        Some(held_until.max(has_tokens_at))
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
        if let Some(first) = queue.ready.first_key()
            && self.limits(name, queue, clock)
            && !self.may_begin(name, queue, first.number, clock)
        {
            return Counts { ready: 0, ..counts };
        }
        counts
    }
}

impl QueueMut<'_> {
    /// Whether other attempts fill the concurrency limit, so that an expired one may not go on.
    /// A table before version 5 does not check that, and its log has to replay alike.
    pub(super) fn lacks_slot_to_resume(&self) -> bool {
        let Some(bucket) = self.totals.buckets.get(self.name) else { return false };

        match bucket.throttle.concurrency {
            // A pause lets the attempts that have begun finish.
            None | Some(0) => false,
            Some(limit) => {
                self.totals.has_version_5() && self.queue.holders.len() >= limit as usize
            }
        }
    }

    /// Takes the tokens for an attempt, which may leave a debt.
    pub(super) fn take_tokens(&mut self, number: u64) {
        let Some(bucket) = self.totals.buckets.get_mut(self.name) else { return };
        let Some(rate) = bucket.throttle.rate else { return };
        let Some(task) = self.queue.tasks.get(number) else { return };

        let is_on_time = self.clock <= bucket.full_at.saturating_add(JITTER);
        let from = if is_on_time { bucket.full_at } else { self.clock };
        let refill = rate.time_for(task.spec.tokens());
        bucket.full_at = from.saturating_add(refill);
        if let Some(origins) = self.totals.origins {
            bucket.spending.add(refill, origins.current(), self.clock);
        }
    }

    /// Also forgives a debt, which a mistaken weight can make days long. The bucket is empty then.
    pub(super) fn lift_hold(&mut self) -> Outcome {
        self.queue.hold = None;

        if let Some(bucket) = self.totals.buckets.get_mut(self.name)
            && let Some(rate) = bucket.throttle.rate
        {
            let refilled_at = self.clock.saturating_add(rate.time_for(rate.burst));
            bucket.full_at = bucket.full_at.min(refilled_at);
            bucket.spending.recent_full_at = bucket.spending.recent_full_at.min(refilled_at);
        }
        Outcome::Applied
    }

    pub(super) fn set_throttle(&mut self, throttle: Throttle) -> Outcome {
        let origin = self.totals.origin();
        let buckets = &mut self.totals.buckets;
        let old = buckets.remove(self.name).unwrap_or_default();
        if buckets.len() >= MAX_QUEUES {
            return Outcome::Full;
        }

        if throttle != Throttle::default() {
            let full_at = old.full_at_with(throttle, self.clock).unwrap_or_default();
            let mut bucket = Bucket::new(throttle, full_at, origin);
            // A program that sets its throttle at each start must not lose the outage before it.
            if throttle.rate == old.throttle.rate {
                bucket.spending = old.spending;
            }
            buckets.insert(self.name.clone(), bucket);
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

    /// Marks a reader's copies of the tasks that wait for subtasks or a key, or only for a throttle
    /// or hold.
    pub(super) fn mark_waits(&self, name: &Name, tasks: &mut [Task], clock: Duration) {
        self.mark_waiting_parents(name, tasks);
        self.mark_waits_for_keys(name, tasks);

        let Some(queue) = self.queues.get(name) else { return };
        let counts = queue.counts();
        let is_throttled = self.totals.throttled(name, queue, counts, clock).ready < counts.ready;
        if !is_throttled {
            return;
        }

        for task in tasks {
            if queue.ready.contains(&ready_key(task)) {
                task.details.change_progress(|progress| progress.is_throttled = true);
            }
        }
    }

    fn obstacles_of(&self, name: &Name, clock: Duration) -> Obstacles {
        let queue = self.queues.get(name);
        let hold = queue.and_then(|queue| queue.hold_at(clock));
        let bucket = self.totals.buckets.get(name);
        let asking = queue.into_iter().chain(self.queues.get(&name.for_steps()));

        Obstacles {
            queue: name.text.clone(),
            throttle: bucket.map(|bucket| bucket.throttle).unwrap_or_default(),
            hold: hold.map(|hold| Hold { until: hold.until - clock, ..hold.clone() }),
            questions: asking.map(|queue| queue.asking.len() as u64).sum(),
        }
    }

    /// Those of the queue `name`, or a page of those of its region if its text is empty.
    pub(super) fn obstacles(&self, name: &Name, after: &str, clock: Duration) -> Vec<Obstacles> {
        if !name.text.is_empty() {
            return vec![self.obstacles_of(name, clock)];
        }

        let first = Name { region: name.region.clone(), text: after.into() };
        let later = (Excluded(&first), Unbounded);
        let mut names: BTreeSet<&Name> = BTreeSet::new();
        for (other, queue) in self.queues.range(later) {
            if names.len() == PAGE {
                break;
            }
            if other.is_for_steps() {
                continue;
            }
            let waits = self.queues.get(&other.for_steps());
            let asks = !queue.asking.is_empty() || waits.is_some_and(|it| !it.asking.is_empty());
            if asks || queue.hold_at(clock).is_some() {
                names.insert(other);
            }
        }

        // A queue without tasks can have a throttle too.
        for (other, _) in self.totals.buckets.range(later).take(PAGE) {
            names.insert(other);
        }

        names.retain(|other| other.region == name.region);
        names.into_iter().take(PAGE).map(|name| self.obstacles_of(name, clock)).collect()
    }

    pub(crate) fn saved_throttles(&self) -> SavedThrottles {
        let mut holds = Vec::new();
        for (name, queue) in &self.queues {
            if let Some(hold) = &queue.hold {
                holds.push((name.clone(), hold.clone()));
            }
        }

        SavedThrottles { buckets: self.totals.buckets.clone().into_iter().collect(), holds }
    }

    pub(crate) fn restore_throttles(&mut self, SavedThrottles { buckets, holds }: SavedThrottles) {
        self.totals.buckets = buckets.into_iter().collect();
        for (name, hold) in holds {
            if let Some(queue) = self.queues.get_mut(&name) {
                queue.hold = Some(hold);
            }
        }
    }

    pub(crate) fn import_throttles(&mut self, throttles: Vec<(Name, Throttle)>) {
        for (name, throttle) in throttles {
            self.totals.buckets.insert(name, Bucket::new(throttle, Duration::ZERO, Origin::UNSET));
        }
    }
}
