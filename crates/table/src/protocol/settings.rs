//! What a table has beside its tasks and claims, in the form that backups, recoveries and merges
//! carry (ADR 0130). Since version 5.

use std::cmp::Ordering;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::Name;
use super::quotas::Size;
use super::throttle::{Hold, Rate, Throttle};

/// A limit, and when it was last set or removed.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Stamped<T> {
    /// `None` if there is no limit.
    pub value: Option<T>,
    /// In milliseconds since 1970; 0 if it has not changed since version 5.
    pub changed_ms: u64,
}

impl<T> Default for Stamped<T> {
    fn default() -> Self {
        Stamped { value: None, changed_ms: 0 }
    }
}

impl<T: PartialEq> Stamped<T> {
    /// The later of two; `None` if the times do not tell, and no person has chosen `theirs`.
    fn merged_with(self, theirs: Self, prefers_theirs: bool) -> Option<Self> {
        match theirs.changed_ms.cmp(&self.changed_ms) {
            Ordering::Greater => Some(theirs),
            Ordering::Less => Some(self),
            Ordering::Equal if theirs.value.is_none() || theirs.value == self.value => Some(self),
            Ordering::Equal if prefers_theirs => Some(theirs),
            Ordering::Equal => None,
        }
    }
}

/// The settings of one queue, or the budget of a group. Durations count from now.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Settings {
    /// The queue. With an empty text, it stands for the group that decides about the region.
    pub name: Name,
    /// Only a group has one.
    pub budget: Stamped<Size>,
    /// See [`Throttle::rate`].
    pub rate: Stamped<Rate>,
    /// See [`Throttle::concurrency`].
    pub concurrency: Stamped<u32>,
    /// The time until the token bucket is full.
    pub refill: Duration,
    /// Set while a worker holds the queue back.
    pub hold: Option<Hold>,
    /// How many finished tasks the queue has forgotten since it was last cleared.
    pub forgotten: u64,
    /// When that was, in milliseconds since 1970; 0 if it is not known.
    pub cleared_ms: u64,
}

impl Settings {
    /// Those of a queue that nobody has limited.
    pub fn new(name: Name) -> Self {
        Settings {
            name,
            budget: Stamped::default(),
            rate: Stamped::default(),
            concurrency: Stamped::default(),
            refill: Duration::ZERO,
            hold: None,
            forgotten: 0,
            cleared_ms: 0,
        }
    }

    /// Whether there is nothing to carry.
    pub fn is_default(&self) -> bool {
        *self == Settings { cleared_ms: self.cleared_ms, ..Settings::new(self.name.clone()) }
    }

    /// Its rate and its concurrency.
    pub const fn throttle(&self) -> Throttle {
        Throttle { rate: self.rate.value, concurrency: self.concurrency.value }
    }

    /// These settings after a merge with those of another copy; `None` if a person has to decide.
    pub(crate) fn merged_with(&self, theirs: &Settings, prefers_theirs: bool) -> Option<Settings> {
        // Spent tokens and a hold are about the workers of the other copy.
        let Settings {
            name: _,
            refill: _,
            hold: _,
            budget,
            rate,
            concurrency,
            forgotten,
            cleared_ms,
        } = *theirs;

        let mut merged = self.clone();
        merged.budget = self.budget.merged_with(budget, prefers_theirs)?;
        merged.rate = self.rate.merged_with(rate, prefers_theirs)?;
        merged.concurrency = self.concurrency.merged_with(concurrency, prefers_theirs)?;
        if self.cleared_ms <= cleared_ms {
            merged.forgotten = self.forgotten.max(forgotten);
        }
        Some(merged)
    }
}
