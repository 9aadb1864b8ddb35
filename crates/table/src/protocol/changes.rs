//! What a node did to claims and tasks, and what its freeze or denial undoes (ADR 0098).
//! Since version 3.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::NodeKey;
use super::tasks::TaskState;

/// The most changes in one answer.
pub const CHANGES_PER_PAGE: usize = 200;

/// How a node is excluded from the mesh.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub enum Exclusion {
    /// It is frozen, or denied in a way that the operator can revoke.
    Reversible,
    /// The operator has denied it.
    Final,
}

/// The nodes that are frozen or denied.
pub type Excluded = BTreeMap<NodeKey, Exclusion>;

/// What a task remembers so that an exclusion can change it, and change it back.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Marks {
    /// Its author is excluded. A hidden task is always in a finished state.
    pub is_hidden: bool,
    /// It was cancelled only to hide it, or had failed because of a dependency.
    pub was_open: bool,
    /// The last cancellation or retry.
    pub managed: Option<Managed>,
    /// Set while an exclusion has changed its state.
    pub undone: Option<Undone>,
}

/// That a node has cancelled or retried a task.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Managed {
    pub(crate) by: NodeKey,
    pub(crate) state_before: TaskState,
    /// The fence of the task at that time.
    pub(crate) fence: u64,
}

/// What a task gets back when the exclusion of the node `by` ends.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Undone {
    pub(crate) by: NodeKey,
    pub(crate) state: TaskState,
    pub(crate) attempts: u32,
}

/// The kind of a change to a task or a claim.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub enum WorkKind {
    /// A task was added.
    Added,
    /// An attempt that runs, or ended neither with a result nor with an error.
    Taken,
    /// An attempt ended with a result.
    Finished,
    /// An attempt ended with an error.
    Failed,
    /// A task was cancelled.
    Cancelled,
    /// A failed or cancelled task got its attempts again.
    Retried,
    /// The finished tasks of a queue were removed.
    Cleared,
    /// A claim is held.
    Held,
    /// A claim is done.
    Done,
    /// A claim was reopened or revoked.
    Reopened,
    /// Tasks or a claim of another copy were merged.
    Merged,
}

/// A change to a task or a claim. A greater one is newer.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
#[serde(from = "EncodedChange", into = "EncodedChange")]
pub struct WorkChange {
    /// In milliseconds since 1970; 0 for a claim that is held or done, which has no time.
    pub at_ms: u64,
    /// The queue or the claim.
    pub name: String,
    /// The id of the task, if it is about one.
    pub id: String,
    /// What was done.
    pub kind: WorkKind,
    /// The fence of the attempt or the claim; 0 for the other kinds.
    pub fence: u64,
    /// How many tasks were cleared or merged; 0 for the other kinds.
    pub count: u64,
    /// The agent that did it; empty for the node itself.
    pub agent: String,
}

/// A [`WorkChange`] in messages and snapshots, where its kind tells what the number is.
#[derive(Serialize, Deserialize)]
struct EncodedChange {
    at_ms: u64,
    name: String,
    id: String,
    kind: WorkKind,
    number: u64,
    agent: String,
}

impl WorkKind {
    const fn has_count(self) -> bool {
        matches!(self, WorkKind::Cleared | WorkKind::Merged)
    }
}

impl From<WorkChange> for EncodedChange {
    fn from(WorkChange { at_ms, name, id, kind, fence, count, agent }: WorkChange) -> Self {
        let number = if kind.has_count() { count } else { fence };
        EncodedChange { at_ms, name, id, kind, number, agent }
    }
}

impl From<EncodedChange> for WorkChange {
    fn from(EncodedChange { at_ms, name, id, kind, number, agent }: EncodedChange) -> Self {
        let fence = if kind.has_count() { 0 } else { number };
        let count = if kind.has_count() { number } else { 0 };
        WorkChange { at_ms, name, id, kind, fence, count, agent }
    }
}

/// The reply to a [`ChangesQuery`].
#[derive(Debug, Serialize, Deserialize)]
pub struct ChangePage {
    /// The newest first.
    pub changes: Vec<WorkChange>,
    /// Whether the leaders have dropped some of the changes that were asked for.
    pub has_gap: bool,
}

/// Asks for a page of the changes of a node, the newest first.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ChangesQuery {
    /// The node that made the changes.
    pub node: NodeKey,
    /// The time of the oldest change that is wanted, in milliseconds since 1970.
    pub since_ms: u64,
    /// The last change of the previous page.
    pub before: Option<WorkChange>,
}
