//! Claims: the queries to a leader, and the types that callers see.

use std::time::Duration;

use knhk_mesh_core::config::is_name;
use knhk_mesh_core::error::{MissingRight, in_words};
use knhk_mesh_core::identity::NodeId;
use serde::{Deserialize, Serialize};

use super::quotas::{BudgetChange, Size};
use super::renewals::Renewals;
use super::tasks::{TaskQuery, TaskRequest};
use super::{Action, ClaimState, GroupId, Holder, Lease, Name, NodeKey};
use crate::error::{Stopped, VersionError};

/// What any member may ask a leader.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[allow(missing_docs, reason = "each variant describes its fields")]
pub enum Query {
    /// Takes, renews or ends a claim.
    Claim { name: Name, holder: Holder, action: Action },
    /// The claims under a prefix that follow a name.
    List { prefix: Name, after: Option<Name> },
    /// The changes under a prefix since a position. Without one, only the present position.
    Changes { prefix: Name, since: Option<Position> },
    /// The voters that do not answer.
    Silent,
    /// The claim quota of a node in the scope of a name.
    Quota { name: Name, node: NodeKey },
    /// Several of [`Query::Claim`], which are applied in order.
    Claims(Vec<ClaimRequest>),
    /// Task requests, which are applied in order.
    TaskRequests(Vec<TaskRequest>),
    /// Reads a queue.
    ReadQueue { name: Name, query: TaskQuery },
    /// The quotas of a node for claims and tasks, in the scope of a name.
    GroupQuotas { name: Name, node: NodeKey },
    /// The worker with this id on a queue has lost its connection with its node.
    WorkerDisconnected { name: Name, holder: Holder, worker: u64 },
    /// Renews many leases of the sender.
    Renew(Renewals),
    /// Sets the budget of the table in the scope of a name.
    SetBudget { name: Name, budget: Size },
    /// Changes some limits of that budget.
    ChangeBudget { name: Name, change: BudgetChange },
}

impl Query {
    /// Whether it hands something on to others, who have to find what its node has written.
    pub(crate) fn hands_on(&self) -> bool {
        match self {
            Query::Claim { action, .. } => action.ttl().is_none(),
            Query::Claims(all) => all.iter().any(|claim| claim.action.ttl().is_none()),
            Query::TaskRequests(all) => all.iter().any(|request| request.op.hands_on()),
            _ => false,
        }
    }
}

/// One of the actions of a [`Query::Claims`].
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ClaimRequest {
    /// The claim.
    pub name: Name,
    /// Who acts on it.
    pub holder: Holder,
    /// What is done with it.
    pub action: Action,
}

/// A position in the stream of the claim changes of a group.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Position {
    /// The group whose changes it counts.
    pub group: GroupId,
    /// The number of changes so far.
    pub changed: u64,
}

/// A claim as the voters know it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ClaimInfo {
    /// Its name.
    pub name: String,
    /// Its state.
    pub state: ClaimState,
    /// The node of its holder.
    pub node: NodeId,
    /// The agent that holds it; empty for the node itself.
    pub agent: String,
    /// The fence of its holder.
    pub fence: u64,
    /// The time until it is free, unless it is renewed.
    pub left: Duration,
}

#[doc(hidden)]
impl From<Lease> for ClaimInfo {
    fn from(Lease { name, holder, fence, state, left }: Lease) -> Self {
        let Holder { node, agent, .. } = holder;
        // Language models read this field, so a leader must not be able to inject free text.
        let agent = if is_name(&agent) { agent } else { String::new() };
        ClaimInfo { name: name.text, state, node: NodeId(node), agent, fence, left }
    }
}

/// How a request about a claim has ended, for the observer of the node.
pub struct ClaimReport {
    /// The result of the request.
    pub result: Result<Option<u64>, ClaimError>,
    /// How long it took.
    pub took: Duration,
}

/// Why a request about claims failed.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ClaimError {
    /// Somebody else holds the claim, or it is done.
    #[error("{} is taken by {} for {}", .0.name, .0.node.short(), in_words(.0.left))]
    Taken(Box<ClaimInfo>),
    /// The claim has expired.
    #[error("the claim has expired, and somebody else may have it now")]
    Lost,
    /// No leader answered in time: it lacks a majority, is out of reach, or a node is overloaded.
    /// `Mesh::claims_obstacle` names the cause. The request may still take effect.
    #[error("no leader has answered in time; the request may still take effect")]
    Unavailable,
    /// This node knows no voters: see `Mesh::init_leaders`.
    #[error("this node knows no voters; in a mesh that has none, one node has to start them")]
    NoLeaders,
    /// This node holds too many claims, or too many of them are done.
    #[error("the voters have no capacity for more claims of this node")]
    Full,
    /// A name or the time is out of range.
    #[error("{0}")]
    Invalid(&'static str),
    /// A stream has missed changes. It continues, and `Mesh::claims` has the present state.
    #[error("changes of claims were missed")]
    Missed,
    /// The node stopped.
    #[error(transparent)]
    Stopped(#[from] Stopped),
    /// The request needs a later protocol version. Nothing has changed.
    #[error(transparent)]
    Version(#[from] VersionError),
    /// The pass of this node does not allow the request. Nothing has changed.
    #[error(transparent)]
    MissingRight(#[from] MissingRight),
    /// See `Mesh::revoke_claim`.
    #[error(
        "only an admin or the operator's key can revoke a claim, and only that of an excluded node"
    )]
    NotRevocable,
    /// A task of a region was not added, because the voters would store it in another one.
    #[error("no member of this region that may lead is online, and its tasks may not leave it")]
    NoRegionLeaders,
    /// More requests arrive than the leader can commit. Nothing has changed.
    #[error("more requests arrive than the leader can commit; this one had no effect")]
    Busy,
    /// An earlier holder has made writes that no running member has, so the claim was freed again.
    /// Start the node `author`, or give those writes up with `Mesh::reopen_claim`.
    #[error("an earlier holder has made writes at {}, which have not arrived", .author.short())]
    #[non_exhaustive]
    MissingWrites {
        /// The node that made them.
        author: NodeId,
    },
    /// The writes before a claim, a task or a result are still arriving, and the caller has asked
    /// not to wait longer. It holds nothing, and may repeat its request.
    #[doc(hidden)]
    #[error("this node is still fetching what was written before the claim, task or result")]
    FetchingWrites,
}

impl ClaimError {
    /// The rules for a reserved path. [`ClaimError::Invalid`] has no other field than its rule, so
    /// these constants are the codes of such errors.
    #[doc(hidden)]
    pub const PATH_IS_INSIDE: &str = "a path must be relative to its project, and stay inside it";
    pub(crate) const PATH_IS_SHORT: &str = "a path can have at most 440 bytes";

    /// Whether a path cannot be reserved, because it is outside its project or too long.
    #[must_use]
    pub fn is_invalid_path(&self) -> bool {
        matches!(self, ClaimError::Invalid(Self::PATH_IS_INSIDE | Self::PATH_IS_SHORT))
    }

    /// Whether no leader has decided, so that the same request may succeed after an election, under
    /// less load, or once this node has heard of the voters.
    #[must_use]
    pub const fn is_transient(&self) -> bool {
        use ClaimError::{Busy, FetchingWrites, NoLeaders, Unavailable};
        matches!(self, Unavailable | NoLeaders | Busy | FetchingWrites)
    }
}
