//! Takes outages off delays, holds and rates (ADR 0154). Since version 6.
//!
//! The table's clock stands still in an outage, so its *origin*, the wall time at which it would
//! have shown zero, moves forward. Each wait remembers the origin at which it began. When a later
//! origin is verified, the wait is shortened by the difference. So it does not lose an outage that
//! was before it, however late that one is verified.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::queue_mut::QueueMut;
use super::{FORGOTTEN_AT_ONCE, Tasks, Totals, millis};
use crate::protocol::Name;
use crate::protocol::tasks::{Status, Task};

/// The wall time at which the table's clock showed zero, in milliseconds since 1970.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub(crate) struct Origin(pub(crate) u64);

impl Origin {
    /// That of a wait from before version 6.
    pub(crate) const UNSET: Origin = Origin(0);
    /// That of a wait which began under a slow clock. No outage shortens it, because the
    /// correction of that clock would look like one.
    const UNKNOWN: Origin = Origin(u64::MAX);

    pub(crate) fn at(unix_ms: u64, clock: Duration) -> Self {
        Origin(unix_ms.saturating_sub(millis(clock)).max(1))
    }

    /// The wall time at which the table's clock shows `clock`.
    pub(crate) fn unix_ms(self, clock: Duration) -> Option<u64> {
        (self != Origin::UNSET).then(|| self.0.saturating_add(millis(clock)))
    }
}

/// What the leaders have told a table about the wall time.
#[derive(Clone, Copy, Default, Debug, Serialize, Deserialize)]
pub(crate) struct Origins {
    /// When the table rose to version 6.
    pub(crate) first: Origin,
    /// By the leader's clock, which may be wrong.
    pub(crate) leader: Origin,
    /// By verified time. It never falls, and is unset until a clock can be trusted.
    pub(crate) verified: Origin,
}

impl Origins {
    /// The origin of a wait that begins now.
    pub(crate) fn current(&self) -> Origin {
        let floor = if self.verified == Origin::UNSET { self.first } else { self.verified };
        if self.leader < floor { Origin::UNKNOWN } else { self.leader }
    }

    /// The verified outages since `origin`, which moves past them.
    pub(crate) fn take_outage(&self, origin: &mut Origin) -> Duration {
        let began = if *origin == Origin::UNSET { self.first } else { *origin };
        *origin = began.max(self.verified);
        Duration::from_millis(origin.0 - began.0)
    }
}

impl Totals {
    pub(super) fn origin(&self) -> Origin {
        self.origins.unwrap_or_default().current()
    }
}

impl QueueMut<'_> {
    /// Notes whether the new status of `task` begins a delay or a backoff.
    pub(super) fn note_delay(&mut self, task: &Task) {
        if matches!(task.status, Status::Waiting { not_before: Some(_) }) {
            self.queue.delay_origins.insert(task.number, self.totals.origin());
        } else {
            self.queue.delay_origins.remove(&task.number);
        }
    }

    fn shorten_delay(&mut self, number: u64, mut origin: Origin) {
        let outage = self.totals.origins.unwrap_or_default().take_outage(&mut origin);
        if outage.is_zero() {
            return;
        }

        let clock = self.clock;
        self.change(number, |task| {
            let end = task.status.timer().map(|end| end.saturating_sub(outage));
            task.status = Status::Waiting { not_before: end.filter(|end| *end > clock) };
            if let Some(end) = task.delay_end() {
                task.deadline = end.saturating_sub(outage);
            }
        });
        if let Some(noted) = self.queue.delay_origins.get_mut(&number) {
            *noted = origin;
        }
    }
}

impl Tasks {
    /// Shortens all holds, and refills all token buckets. The limit of queues bounds this.
    pub(crate) fn shorten_throttles(&mut self) {
        let origins = self.origins();
        for bucket in self.totals.buckets.values_mut() {
            bucket.refill_for_outage(&origins);
        }

        for queue in self.queues.values_mut() {
            if let Some(hold) = &mut queue.hold {
                hold.until = hold.until.saturating_sub(origins.take_outage(&mut queue.hold_origin));
            }
        }
    }

    /// Shortens some delays, from the task `from` of the queue `first` on. Returns the next task.
    pub(crate) fn shorten_delays(&mut self, first: &Name, from: u64) -> Option<(Name, u64)> {
        let remaining = self.queues.range(first..).flat_map(|(name, queue)| {
            let from = if name == first { from } else { 0 };
            queue.delay_origins.range(from..).map(move |delay| (name.clone(), *delay))
        });
        let mut step: Vec<_> = remaining.take(FORGOTTEN_AT_ONCE + 1).collect();
        let next = if step.len() > FORGOTTEN_AT_ONCE { step.pop() } else { None };

        for (name, (number, origin)) in step {
            self.at(&name, self.totals.clock, |edit| edit.shorten_delay(number, origin));
        }
        next.map(|(name, (number, _))| (name, number))
    }
}
