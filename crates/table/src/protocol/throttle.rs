//! The limits on how fast the tasks of a queue are handed out (ADR 0124). Since version 4.

use std::fmt;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::attempts::Author;

/// The limits of a queue, for all its workers together. The default has none.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Throttle {
    /// How fast attempts begin.
    pub rate: Option<Rate>,
    /// How many run at a time. 0 pauses the queue.
    pub concurrency: Option<u32>,
}

/// A token bucket. Each attempt takes as many tokens as its task weighs.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Rate {
    /// So many tokens are added in each period.
    pub tokens: u32,
    /// From a second to a day.
    pub period: Duration,
    /// The size of the bucket. With 1, attempts are spaced evenly.
    pub burst: u32,
}

/// A change of some limits of a queue, which leaves the others as they are. The default changes
/// nothing.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub struct ThrottleChange {
    /// The new rate with its burst; `Some(None)` removes it.
    pub rate: Option<Option<Rate>>,
    /// Another burst for the rate.
    pub burst: Option<u32>,
    /// The new concurrency; `Some(None)` removes it.
    pub concurrency: Option<Option<u32>>,
}

impl ThrottleChange {
    /// The limits after this change; `None` if it has a burst, and there is no rate.
    #[must_use]
    pub fn applied_to(self, old: Throttle) -> Option<Throttle> {
        let mut rate = self.rate.unwrap_or(old.rate);
        if let Some(burst) = self.burst {
            rate = Some(rate?.burst(burst));
        }
        Some(Throttle { rate, concurrency: self.concurrency.unwrap_or(old.concurrency) })
    }
}

/// The change that replaces all limits.
impl From<Throttle> for ThrottleChange {
    fn from(Throttle { rate, concurrency }: Throttle) -> Self {
        ThrottleChange { rate: Some(rate), burst: None, concurrency: Some(concurrency) }
    }
}

impl Throttle {
    /// Sets the rate.
    #[must_use]
    pub const fn rate(self, rate: Rate) -> Self {
        Throttle { rate: Some(rate), ..self }
    }

    /// Sets the concurrency.
    #[must_use]
    pub const fn concurrency(self, concurrency: u32) -> Self {
        Throttle { concurrency: Some(concurrency), ..self }
    }
}

impl Rate {
    /// An even rate.
    #[must_use]
    pub const fn new(tokens: u32, period: Duration) -> Self {
        Rate { tokens, period, burst: 1 }
    }

    /// Sets the burst.
    #[must_use]
    pub const fn burst(self, burst: u32) -> Self {
        Rate { burst, ..self }
    }

    /// The time in which so many tokens are added.
    pub(crate) fn time_for(self, tokens: u32) -> Duration {
        self.period.saturating_mul(tokens) / self.tokens.max(1)
    }
}

/// As in `60/m`, without the burst.
impl fmt::Display for Rate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let units = [(86_400_000, "d"), (3_600_000, "h"), (60_000, "m"), (1_000, "s")];
        let ms = self.period.as_millis();
        let (size, unit) =
            units.into_iter().find(|(size, _)| ms.is_multiple_of(*size)).unwrap_or((1, "ms"));

        match ms / size {
            1 => write!(f, "{}/{unit}", self.tokens),
            count => write!(f, "{}/{count}{unit}", self.tokens),
        }
    }
}

/// A worker has told the whole queue to wait.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Hold {
    /// The worker.
    pub by: Author,
    /// When it ends: in a table on its clock, and everywhere else from now.
    pub until: Duration,
}

/// Why the tasks of a queue may wait although workers are idle.
#[derive(Clone, Default, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Obstacles {
    /// The name of the queue.
    pub queue: String,
    /// Its limits.
    pub throttle: Throttle,
    /// Set until it ends.
    pub hold: Option<Hold>,
    /// How many tasks wait for a reply.
    pub questions: u64,
}
