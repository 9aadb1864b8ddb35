//! Judges an exposed server by its answers (ADR 0141). One that fails at once is always the least
//! busy, so a pool would otherwise give it most calls.

use std::fmt;
use std::time::Duration;

use hyper::{Method, StatusCode};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

/// So many failed calls in a row make a server suspect.
const MAX_FAILURES: u32 = 3;
/// The pause before a trial call. It doubles with each one that fails.
const FIRST_PAUSE: Duration = Duration::from_secs(2);
const MAX_PAUSE: Duration = Duration::from_secs(30);
/// Model servers answer these at once, also while they generate.
const METADATA_PATHS: [&str; 6] =
    ["/v1/models", "/models", "/api/tags", "/api/ps", "/api/version", "/health"];

/// The kinds of call, in the order of what their success proves.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum Kind {
    /// A list of models, or a health check. It needs no slot.
    Metadata,
    Read,
    Write,
}

impl Kind {
    /// `path` is relative to the exposed URL.
    pub(super) fn of(method: &Method, path: &str) -> Self {
        if !method.is_safe() {
            return Kind::Write;
        }

        let path = path.trim_end_matches('/');
        // Each command of `ollama` begins with this request.
        let is_heartbeat = method == Method::HEAD && path.is_empty();
        if is_heartbeat || METADATA_PATHS.contains(&path) || path.starts_with("/v1/models/") {
            Kind::Metadata
        } else {
            Kind::Read
        }
    }

    /// Whether another server might have served the call that got this status.
    pub(super) fn has_failed(self, status: StatusCode) -> bool {
        match status.as_u16() {
            429 | 500..=599 => true,
            // The server has another API key, or lacks the model.
            401 | 403 | 404 => self == Kind::Write,
            _ => false,
        }
    }
}

/// Why pools avoid a server that is not down.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct Suspicion {
    /// Whether it accepts connections and answers nothing. Otherwise its last calls have failed.
    pub frozen: bool,
    /// The status of the last failed call; null if there was no whole answer.
    pub status: Option<u16>,
    /// Whether a pool may send it one call, to see whether it has recovered.
    pub trial_due: bool,
}

impl fmt::Display for Suspicion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (self.frozen, self.status) {
            (true, _) => f.write_str("it answers nothing, not even for its card"),
            (false, Some(status)) => write!(f, "its calls fail with the status {status}"),
            (false, None) => {
                f.write_str("its calls get an incomplete answer, or a stream with an error")
            }
        }
    }
}

/// A pool uses the servers of the first tier that has any.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum Tier {
    Healthy,
    Failing,
    Frozen,
}

impl Tier {
    pub(super) fn of(suspicion: Option<Suspicion>) -> Self {
        match suspicion {
            None => Tier::Healthy,
            Some(Suspicion { frozen: false, .. }) => Tier::Failing,
            Some(_) => Tier::Frozen,
        }
    }

    /// The value of the header that grants a slot.
    pub(super) fn header(self) -> &'static str {
        match self {
            Tier::Healthy => "1",
            Tier::Failing => "failing",
            Tier::Frozen => "frozen",
        }
    }

    pub(super) fn from_header(value: &str) -> Self {
        match value {
            "failing" => Tier::Failing,
            "frozen" => Tier::Frozen,
            _ => Tier::Healthy,
        }
    }
}

/// How a call has failed.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Fault {
    Status(StatusCode),
    NoAnswer,
    BrokenOff,
    /// A stream had no content, or began with an error.
    BadStart,
}

/// The failed calls since the last success.
struct Streak {
    count: u32,
    last: Fault,
    /// The highest kind among them. A server that lacks a model still lists its others.
    kind: Kind,
    pause: Duration,
    trial_at: Instant,
}

#[derive(Default)]
pub(super) struct Health {
    streak: Option<Streak>,
    pub(super) is_frozen: bool,
}

impl Health {
    pub(super) fn suspicion(&self, now: Instant) -> Option<Suspicion> {
        // A trial call would hang, so only its card is tried.
        if self.is_frozen {
            return Some(Suspicion { frozen: true, status: None, trial_due: false });
        }

        let trial_due = self.trial_at()? <= now;
        let status = match self.streak.as_ref()?.last {
            Fault::Status(status) => Some(status.as_u16()),
            Fault::NoAnswer | Fault::BrokenOff | Fault::BadStart => None,
        };
        Some(Suspicion { frozen: false, status, trial_due })
    }

    pub(super) fn trial_at(&self) -> Option<Instant> {
        let streak = self.streak.as_ref()?;
        (streak.count >= MAX_FAILURES).then_some(streak.trial_at)
    }

    /// Returns true once after each pause.
    pub(super) fn take_trial(&mut self, now: Instant) -> bool {
        let is_due = self.suspicion(now).is_some_and(|it| it.trial_due);
        if is_due && let Some(streak) = &mut self.streak {
            streak.trial_at = now + streak.pause;
        }
        is_due
    }

    /// Notes that no call was sent for the trial.
    pub(super) fn return_trial(&mut self, now: Instant) {
        if let Some(streak) = &mut self.streak {
            streak.trial_at = now;
        }
    }

    pub(super) fn note_failure(&mut self, kind: Kind, fault: Fault, is_trial: bool, now: Instant) {
        let first = Streak { count: 0, last: fault, kind, pause: FIRST_PAUSE, trial_at: now };
        let streak = self.streak.get_or_insert(first);
        streak.count = streak.count.saturating_add(1);
        streak.last = fault;
        streak.kind = streak.kind.max(kind);

        if is_trial {
            streak.pause = MAX_PAUSE.min(streak.pause * 2);
        }
        // Other failures do not postpone the trial, or one caller could prevent it for ever.
        if is_trial || streak.count == MAX_FAILURES {
            streak.trial_at = now + streak.pause;
        }
    }

    /// Notes the start of a good response, or its end. The end counts if responses have broken off.
    /// Otherwise the start does, since a long response may have begun before the failures.
    pub(super) fn note_success(&mut self, kind: Kind, is_end: bool) {
        if let Some(streak) = &self.streak
            && kind >= streak.kind
            && is_end == (streak.last == Fault::BrokenOff)
        {
            self.streak = None;
        }
    }
}
