//! Claims: the queries to a leader, the commands in its Raft log, and the types that callers see.

use std::cmp::Ordering;
use std::sync::Arc;
use std::time::Duration;

use knhk_mesh_core::config::is_name;
use knhk_mesh_core::error::{MissingRight, in_words};
use knhk_mesh_core::identity::NodeId;
use serde::{Deserialize, Serialize};

use super::changes::Excluded;
use super::merge::EventChunk;
use super::tasks::{PART_BYTES, Part, Task, TaskOutcome, TaskQuery, TaskRequest};
use super::{GroupId, NodeKey, VoterId};
#[cfg(doc)]
use crate::api::Mesh;
use crate::error::{Stopped, VersionError};

/// The most claims or changes in one answer.
pub(crate) const PAGE: usize = 128;

/// What any member may ask a leader.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum Query {
    /// Takes, renews or ends a claim.
    Claim(Name, Holder, Action),
    /// The claims under a prefix that follow a name.
    List(Name, Option<Name>),
    /// The changes under a prefix since a position. Without one, only the present position.
    Changes(Name, Option<Position>),
    /// The voters that do not answer.
    Silent,
    /// The claim quota of a node in the scope of a name. Since version 2.
    Quota(Name, NodeKey),
    /// Several of [`Query::Claim`], which are applied in order. Since version 2.
    Claims(Vec<(Name, Holder, Action)>),
    /// Task requests, which are applied in order. Since version 2.
    TaskRequests(Vec<TaskRequest>),
    /// Reads a queue. From version 2 on.
    ReadQueue(Name, TaskQuery),
    /// The quotas of a node for claims and tasks, in the scope of a name. Since version 4.
    GroupQuotas(Name, NodeKey),
    /// The worker with this id on a queue has lost its connection with its node. Since version 4.
    WorkerDisconnected(Name, Holder, u64),
}

/// A position in the stream of claim changes: the group, and the number of changes so far.
pub(crate) type Position = (GroupId, u64);

/// What to do with a claim.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Action {
    /// Gets the claim for this time, unless somebody else has it.
    Take(Duration),
    /// Keeps the claim for this time from now.
    Renew(Duration),
    /// Frees the claim.
    Release,
    /// Marks the claim as done, so that nobody gets it for 30 days.
    Done,
}

impl Action {
    /// The time to live of the claim after this action, if it is still held then.
    pub(crate) const fn ttl(self) -> Option<Duration> {
        match self {
            Action::Take(ttl) | Action::Renew(ttl) => Some(ttl),
            Action::Release | Action::Done => None,
        }
    }
}

/// The state of a claim.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum ClaimState {
    /// Somebody holds it.
    Held,
    /// Its holder finished the work.
    Done,
    /// Its holder freed it. Only a stream of changes shows this.
    Released,
    /// Its time ran out. Only a stream of changes shows this.
    Expired,
}

/// The name of a claim in its scope.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Name {
    /// Empty in the scope of the mesh.
    pub(crate) region: String,
    pub(crate) text: String,
}

impl Name {
    pub(crate) fn starts_with(&self, prefix: &Name) -> bool {
        self.region == prefix.region && self.text.starts_with(&prefix.text)
    }
}

impl Ord for Name {
    fn cmp(&self, other: &Self) -> Ordering {
        // An empty string has no valid address, at which glibc's `memcmp` is slow with AVX-512.
        let regions = self.region.bytes().cmp(other.region.bytes());
        regions.then_with(|| self.text.cmp(&other.text))
    }
}

impl PartialOrd for Name {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

/// Who has a claim. Two holders differ if any of the fields does.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub(crate) struct Holder {
    pub(crate) node: NodeKey,
    pub(crate) agent: String,
    /// A random number of the holder. A retry has the same one, which makes requests idempotent.
    pub(crate) nonce: u64,
}

/// A claim with its holder, as the table of a group keeps it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Lease {
    pub(crate) name: Name,
    pub(crate) holder: Holder,
    pub(crate) fence: u64,
    pub(crate) state: ClaimState,
    /// The remaining time. Inside the table, this is the expiry time on the table's clock instead.
    pub(crate) left: Duration,
}

impl Lease {
    pub(crate) fn seen_at(&self, clock: Duration) -> Lease {
        Lease { left: self.left.saturating_sub(clock), ..self.clone() }
    }
}

/// A chunk of the initial claims of a new group.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Import {
    pub(crate) leases: Vec<Lease>,
    pub(crate) last_fence: u64,
    pub(crate) is_last: bool,
}

/// A change of the table, which all voters make in the order of the log.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) enum Command {
    Claim(Name, Holder, Action),
    /// Names the founder of a region's group, unless there is one. From then on, the claims of the
    /// region do not change here.
    Appoint(String, VoterId, NodeKey),
    Import(Import),
    /// Only advances the clock.
    Tick,
    /// Only marks the table as one of version 2. Voters of version 1 cannot read this command and
    /// those that follow.
    Upgrade,
    TaskRequest(TaskRequest),
    /// A chunk of the initial tasks of a new group.
    Tasks(Part),
    /// Forgets the tasks of a region, whose own group has them now.
    Moved(String),
    /// The leader's time in milliseconds since 1970, for the history of tasks. It also marks the
    /// table as one of version 3. Voters of version 2 cannot read it.
    WallClock(u64),
    /// Replaces the list of the nodes that are frozen or denied. Since version 3.
    Exclude(Excluded),
    /// The random number from which this leader counts the ids of events. It also marks the table
    /// as one of version 4. Older voters cannot read it, or the next command.
    Begin(u64),
    /// A chunk of the events of the group that a new one continues.
    Events(EventChunk),
}

impl Command {
    /// An estimate of its encoded length in bytes.
    pub(crate) fn weight(&self) -> usize {
        match self {
            Command::Claim(name, holder, _) => 64 + name.text.len() + holder.agent.len(),
            Command::TaskRequest(request) => request.weight(),
            Command::Tasks((_, tasks)) => tasks.iter().map(Task::weight).sum(),
            Command::Exclude(nodes) => 64 + 33 * nodes.len(),
            Command::Events(_) => PART_BYTES,
            _ => 64,
        }
    }
}

/// The result of applying a [`Command`] to the table.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) enum Outcome {
    /// The caller holds the claim with this fence.
    Granted(u64),
    /// Any other command was carried out.
    Applied,
    Taken(Box<Lease>),
    /// The caller does not hold the claim.
    Lost,
    Full,
    /// This group does not decide about the claim, or not yet.
    Elsewhere,
    /// The mesh or a voter lacks the protocol version of the request.
    Outdated,
    Task(TaskOutcome),
    /// The leader did not put the request into its log. Since version 3.
    Refused(Refusal),
}

/// Why a leader refuses a request for good.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) enum Refusal {
    /// The sender lacks the right that the request needs. For paths, this has the index of the
    /// first one that it may not claim.
    MissingRight(u8),
    /// The sender is no admin, or the holder is neither frozen nor denied.
    NotRevocable,
    /// The region has no group, and no member that could start one.
    NoRegionLeaders,
    /// The sender may not merge a backup into this group.
    NotMergeable,
}

/// An entry of the log.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Batch {
    /// The number of batches that the leader had applied when it proposed this one.
    pub(crate) after: u64,
    /// The time since the last of them.
    pub(crate) elapsed: Duration,
    /// Shared, because openraft clones an entry for each follower and each read of the log.
    pub(crate) commands: Arc<[Command]>,
}

/// The claims in a backup.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct SavedClaims {
    /// When they were last known to be current, in milliseconds since 1970.
    pub(crate) taken: u64,
    pub(crate) leases: Vec<Lease>,
    /// These are appended to the file separately, so that a backup without tasks keeps its format.
    #[serde(skip)]
    pub(crate) tasks: Vec<Part>,
}

impl SavedClaims {
    pub(crate) fn count(&self) -> u64 {
        self.leases.len() as u64
    }
}

/// A claim as the leaders know it.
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

impl From<Lease> for ClaimInfo {
    fn from(Lease { name, holder, fence, state, left }: Lease) -> Self {
        let Holder { node, agent, .. } = holder;
        // Language models read this field, so a leader must not be able to inject free text.
        let agent = if is_name(&agent) { agent } else { String::new() };
        ClaimInfo { name: name.text, state, node: NodeId(node), agent, fence, left }
    }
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
    /// No leader with a majority answered in time. The request may still take effect.
    #[error("this node does not reach a majority of the leaders")]
    Unavailable,
    /// This node knows no leaders: see [`Mesh::init_leaders`].
    #[error("this node knows no leaders; in a mesh without a founder, one node has to start them")]
    NoLeaders,
    /// This node holds too many claims, or too many of them are done.
    #[error("the leaders have no room for more claims of this node")]
    Full,
    /// A name or the time is out of range.
    #[error("{0}")]
    Invalid(&'static str),
    /// A stream has missed changes. It continues, and [`Mesh::claims`] has the present state.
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
    /// See [`Mesh::revoke_claim`].
    #[error("only an admin or the operator's key revokes a claim, and only of an excluded node")]
    NotRevocable,
    /// A task of a region was not added, because the leaders would store it in another one.
    #[error("no member of this region that may lead is here, and its tasks may not leave it")]
    NoRegionLeaders,
}

impl ClaimError {
    /// Whether no leader has decided, so that the same request may succeed after an election or
    /// once this node has heard of the leaders.
    #[must_use]
    pub const fn is_transient(&self) -> bool {
        matches!(self, ClaimError::Unavailable | ClaimError::NoLeaders)
    }
}
