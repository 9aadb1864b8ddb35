//! What protocol version 4 adds to the table: the ids of events, and the request that merges a
//! diverged copy into it (ADR 0114).

use serde::{Deserialize, Serialize};

use super::forgotten::ForgottenFailures;
use super::settings::Settings;
use super::tasks::Task;
use super::{Lease, Name};

/// Identifies one change of a table, also among copies that have diverged; 0 stands for none.
pub type EventId = u64;

/// The events that led to the state of a task or a claim. Those before version 4 have no id.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Events {
    /// The task was added, or the claim was marked as done.
    pub created: EventId,
    /// The task was last retried, or the claim was last reopened.
    pub reset: EventId,
    /// The latest of these and of the ends of the task.
    pub last: EventId,
}

/// The events of a task or a done claim, as a leader lists them.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct EventRow {
    /// The number of the task; 0 for a claim.
    pub number: u64,
    /// The id of the task, or the name of the claim.
    pub id: String,
    /// What led to its present state.
    pub(crate) events: Events,
}

/// The last time that a claim was reopened.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Reopening {
    /// The id of the reopening.
    pub(crate) event: EventId,
    /// The fence of the claim that it ended.
    pub(crate) fence: u64,
    /// Rises with each reopening, so that the oldest one is forgotten first.
    pub(crate) order: u64,
}

/// The ids from `first` to `last`, with both.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct EventRange {
    pub(crate) first: EventId,
    pub(crate) last: EventId,
}

/// A chunk of the events of a table, for its snapshot or for the group that continues it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum EventChunk {
    /// The events that the table knows.
    Known(Vec<EventRange>),
    /// The events of the tasks with these numbers.
    Tasks {
        /// The queue of the tasks.
        queue: Name,
        /// By the number of the task.
        events: Vec<(u64, Events)>,
    },
    /// The events by which claims were marked as done.
    Done(Vec<(Name, EventId)>),
    /// The last reopening of each claim.
    Reopened(Vec<(Name, Reopening)>),
}

/// A part of another copy of the table. Its tasks belong to the queue of the request.
#[derive(Clone, Default, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Merge {
    /// What the copy has. They are merged in this order.
    pub items: Vec<MergeItem>,
    /// What holds for all of them.
    pub terms: MergeTerms,
}

/// What holds for all items of a [`Merge`].
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct MergeTerms {
    /// The last fence that the copy has issued.
    pub last_fence: u64,
    /// Whether unfinished tasks are added too, and the copy wins where the order of two changes is
    /// unknown. So a merge that nobody has asked for sets it only for tasks that the group lacks.
    pub adds_unfinished: bool,
    /// When the newest task was added that the group began with, if the copy had it too; else 0.
    /// It stands in for events that have no id.
    pub shared_until_ms: u64,
}

/// One thing that the other copy has. Its times count from now.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum MergeItem {
    /// Its last batch. The outcome is [`MergeOutcome::Known`] if the copy has not diverged.
    Head(EventId),
    /// A task that it has.
    Task {
        /// The task as the copy has it.
        task: Box<Task>,
        /// Its events in the copy.
        events: Events,
        /// The latest event that the copy knows of the leader's task with this id, or 0.
        seen: EventId,
    },
    /// A task that it had, and has cleared.
    Cleared {
        /// The id of the task.
        id: String,
        /// Its last event.
        last: EventId,
        /// Whether a dependent shows that it had not failed.
        was_done: bool,
    },
    /// A claim that is done there.
    Done {
        /// The claim as the copy has it.
        lease: Box<Lease>,
        /// Its events in the copy.
        events: Events,
    },
    /// A claim that it had as done, and has reopened.
    Reopened {
        /// The name of the claim.
        name: String,
        /// The event that had marked it as done.
        done: EventId,
        /// The event that reopened it.
        reopened: EventId,
    },
    /// The leader puts this in place of an item that changes nothing, to keep the log short.
    Decided(MergeOutcome),
    /// Like [`MergeItem::Task`], but the task keeps its number if that is free. A list then stays
    /// in order although its unfinished tasks are merged later. Since version 5, like all that
    /// follow.
    NumberedTask {
        /// The task, with the number that it is to have in the group.
        task: Box<Task>,
        /// Its events in the copy.
        events: Events,
        /// See [`MergeItem::Task`].
        seen: EventId,
    },
    /// The checkpoint, the question and the replies of a task that the group has too.
    Progress(Box<Task>),
    /// The settings of a queue, or the budget.
    Settings(Box<Settings>),
    /// The forgotten failures of a queue or a batch. Since version 6.
    ForgottenFailures(Box<ForgottenFailures>),
    /// The events of the tasks and claims that it no longer has. The group remembers them, so that
    /// an older copy does not bring those back. Since version 8.
    Removed(Vec<EventRange>),
}

impl MergeItem {
    /// The task that it carries.
    pub fn task(&self) -> Option<&Task> {
        match self {
            MergeItem::Task { task, .. }
            | MergeItem::NumberedTask { task, .. }
            | MergeItem::Progress(task) => Some(task),
            _ => None,
        }
    }

    /// The same, to change it.
    pub fn task_mut(&mut self) -> Option<&mut Task> {
        match self {
            MergeItem::Task { task, .. }
            | MergeItem::NumberedTask { task, .. }
            | MergeItem::Progress(task) => Some(task),
            _ => None,
        }
    }

    /// Whether it exists only from version 5 on.
    pub(crate) const fn needs_version_5(&self) -> bool {
        matches!(self, Self::NumberedTask { .. } | Self::Progress(_) | Self::Settings(_))
    }

    /// Whether it exists only from version 6 on.
    pub(crate) const fn needs_version_6(&self) -> bool {
        matches!(self, Self::ForgottenFailures(_))
    }

    /// Whether it exists only from version 8 on.
    pub(crate) const fn needs_version_8(&self) -> bool {
        matches!(self, Self::Removed(_))
    }

    /// An upper bound of its encoded length in bytes.
    pub fn weight(&self) -> usize {
        32 + match self {
            MergeItem::Task { task, .. }
            | MergeItem::NumberedTask { task, .. }
            | MergeItem::Progress(task) => task.weight(),
            MergeItem::Settings(_) => 384,
            MergeItem::ForgottenFailures(_) => 1_280,
            MergeItem::Removed(ranges) => 20 * ranges.len(),
            MergeItem::Done { lease, .. } => {
                80 + lease.name.region.len() + lease.name.text.len() + lease.holder.agent.len()
            }
            MergeItem::Cleared { id: text, .. } | MergeItem::Reopened { name: text, .. } => {
                text.len()
            }
            MergeItem::Head(_) | MergeItem::Decided(_) => 0,
        }
    }
}

/// What became of a [`MergeItem`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum MergeOutcome {
    /// The table has it, or has cleared, retried or reopened it since.
    Known,
    /// The table has taken it over.
    Merged,
    /// The table has something else in its place, or may not add it. A person decides.
    Unmerged,
    /// It is forged, or comes from a node that is excluded or lacks the right.
    Rejected,
}

impl MergeOutcome {
    /// Whether only the other copy has the item now.
    pub const fn is_left(self) -> bool {
        matches!(self, MergeOutcome::Unmerged | MergeOutcome::Rejected)
    }
}
