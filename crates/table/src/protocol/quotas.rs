//! The budget of a table, and what a leader tells a member about its shares. Since version 4.

use std::ops::{Add, Sub};

use serde::{Deserialize, Serialize};

use super::NodeKey;

/// How much of a quota is in use.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Use<T = u64> {
    /// It can exceed a limit that has fallen.
    pub used: T,
    /// Requests beyond it are refused.
    pub limit: T,
}

impl Use {
    /// Whether a greater part of its limit is in use.
    pub(crate) fn is_fuller_than(self, other: Use) -> bool {
        u128::from(self.used) * u128::from(other.limit)
            > u128::from(other.used) * u128::from(self.limit)
    }
}

/// What tasks take, or may take.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Size {
    /// Their bytes, without long bodies, results and logs.
    pub bytes: u64,
    /// Their number. Eight dependencies, or one on a batch, count as a further task.
    pub tasks: u64,
}

impl Size {
    /// One queue of one node can take a sixth of a budget for its unfinished tasks.
    pub const DEFAULT_BUDGET: Size = Size { bytes: 15 << 30, tasks: 6 << 20 };

    /// The bytes that attached contents may take beside this budget.
    #[doc(hidden)]
    #[must_use]
    pub const fn content_bytes(self) -> u64 {
        self.bytes / 2
    }
    /// The smallest budget. A queue still takes the longest task.
    pub const MIN_BUDGET: Size = Size { bytes: 1 << 20, tasks: 600 };
    /// The largest budget.
    pub const MAX_BUDGET: Size = Size { bytes: 1 << 42, tasks: 1 << 30 };

    /// Whether both numbers are within `limit`.
    pub const fn fits(self, limit: Size) -> bool {
        self.bytes <= limit.bytes && self.tasks <= limit.tasks
    }

    pub(crate) fn map(self, of: impl Fn(u64) -> u64) -> Size {
        Size { bytes: of(self.bytes), tasks: of(self.tasks) }
    }

    pub(crate) fn zip(self, other: Size, of: impl Fn(u64, u64) -> u64) -> Size {
        Size { bytes: of(self.bytes, other.bytes), tasks: of(self.tasks, other.tasks) }
    }
}

/// New limits of a budget. One that is left out stays as it is. Since version 5.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct BudgetChange {
    /// See [`Size::bytes`].
    pub bytes: Option<u64>,
    /// See [`Size::tasks`].
    pub tasks: Option<u64>,
}

impl BudgetChange {
    /// The budget after this change.
    pub fn applied_to(self, old: Size) -> Size {
        Size { bytes: self.bytes.unwrap_or(old.bytes), tasks: self.tasks.unwrap_or(old.tasks) }
    }
}

impl Add for Size {
    type Output = Size;

    fn add(self, other: Size) -> Size {
        self.zip(other, u64::saturating_add)
    }
}

impl Sub for Size {
    type Output = Size;

    fn sub(self, other: Size) -> Size {
        self.zip(other, u64::saturating_sub)
    }
}

/// The quotas of one node in a group. The leader's own report has the fullest shares of all nodes.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct GroupQuotas {
    /// The held or the done claims, whichever are closer to their limit.
    pub claims: Use<u32>,
    /// The bytes of unfinished tasks in the queue that is closest to its limit.
    pub tasks: Use,
    /// Their number in the queue that is closest to that limit.
    pub task_count: Use,
    /// The name of the fuller of these queues.
    pub fullest_queue: String,
    /// The node that added these tasks, if it is known.
    pub fullest_author: Option<NodeKey>,
    /// The queues in which the node has tasks.
    pub queues: Use,
    /// The bytes of all finished tasks; 0 for a node that has none.
    pub finished: Use,
    /// Their number.
    pub finished_count: Use,
    /// What all tasks of the table take.
    pub used: Size,
    /// What they may take; `None` while the table has the fixed capacities of version 3.
    pub budget: Option<Size>,
}
