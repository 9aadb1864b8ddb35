//! What a node did to claims and tasks, and what its freeze or denial undoes (ADR 0098). All of
//! this needs protocol version 3.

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
    /// The last node that cancelled or retried it, the state before that node did so, and the fence
    /// at that time.
    pub managed: Option<(NodeKey, TaskState, u64)>,
    /// The node whose exclusion changed its state, and the state and the attempts before that.
    pub undone: Option<(NodeKey, TaskState, u32)>,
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
pub struct WorkChange {
    /// In milliseconds since 1970; 0 for a claim that is held or done, which has no time.
    pub at_ms: u64,
    /// The queue or the claim.
    pub name: String,
    /// The id of the task, if it is about one.
    pub id: String,
    /// What was done.
    pub kind: WorkKind,
    /// The number of tasks that were cleared or merged, or the fence of the attempt or the claim.
    pub number: u64,
    /// The agent that did it; empty for the node itself.
    pub agent: String,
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
