//! What a batch has changed, for the log of a node. It is neither stored nor sent, and has no body,
//! result or error text.

use super::attempts::AttemptEnd;
use super::tasks::TaskState;
use super::{Holder, Name};

/// The most transitions of one batch. One failure can end a million dependent tasks.
const MAX_TRANSITIONS: usize = 1_024;

/// A change of a task or a claim.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Transition {
    /// The queue or the claim.
    pub name: Name,
    /// The id of the task; empty for a claim.
    pub id: String,
    /// The holder of the claim, or the worker of the last attempt.
    pub holder: Option<Holder>,
    /// How many attempts of the task count.
    pub attempts: u32,
    /// What has happened.
    pub kind: TransitionKind,
}

/// What has happened to a task or a claim.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum TransitionKind {
    /// The holder of a claim has not renewed it.
    ClaimExpired,
    /// The worker of a task has not renewed its lease.
    LeaseExpired,
    /// The node of a worker has reported the end of its process.
    WorkerEnded,
    /// A task has failed for good.
    Failed {
        /// How its last attempt has ended; `None` if a dependency is the cause.
        last_attempt: Option<AttemptEnd>,
    },
    /// A task has another state. This is recorded only on request.
    Changed {
        /// The state before; `None` for a new task.
        from: Option<TaskState>,
        /// The state now.
        to: TaskState,
    },
}

/// The transitions of one batch.
#[derive(Clone, Default, Debug)]
pub struct Transitions {
    /// In their order.
    pub all: Vec<Transition>,
    /// How many further ones there were.
    pub omitted: u64,
    /// Whether [`TransitionKind::Changed`] is recorded.
    pub(crate) is_verbose: bool,
    /// How many of `all` are of that kind. They have a limit of their own, and displace no other.
    pub(crate) changes: usize,
}

impl Transitions {
    pub(crate) fn record(&mut self, transition: impl FnOnce() -> Transition) {
        if self.all.len() - self.changes < MAX_TRANSITIONS {
            self.all.push(transition());
        } else {
            self.omitted += 1;
        }
    }

    pub(crate) fn record_change(&mut self, transition: impl FnOnce() -> Transition) {
        if self.changes < MAX_TRANSITIONS {
            self.changes += 1;
            self.all.push(transition());
        } else {
            self.omitted += 1;
        }
    }
}
