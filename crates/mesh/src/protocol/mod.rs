//! The requests and answers that nodes exchange outside core's gossip, and how messages are packed
//! for a link. The types are in a layer below the features, so that one enum can hold the requests
//! of all of them.
//!
//! Postcard encodes requests and answers without names, so the order of all fields and variants is
//! part of the protocol. `fuzzing/vectors.txt` pins their bytes.

mod agents;
mod claims;
pub(crate) mod copies;
mod groups;
mod inbox;
mod raft_runtime;
pub(crate) mod streams;
pub(crate) mod survey;
pub(crate) mod typed;

use std::net::SocketAddr;

pub use agents::{Agent, AgentState, Filter};
pub use claims::{ClaimError, ClaimInfo};
pub(crate) use claims::{Position, Query, SavedClaims};
pub use groups::Group;
pub(crate) use groups::{Announcement, GroupId, NodeKey, Rpc, Seat, SeatState, StopOutcome, Types};
pub use inbox::Unanswerable;
pub(crate) use inbox::{InboxRequest, Question, Standing};
pub(crate) use knhk_mesh_base::protocol::files;
use knhk_mesh_core::identity::Scope;
pub use knhk_mesh_table::protocol::{Action, ClaimState, NotATraceparent, TraceContext};
pub(crate) use knhk_mesh_table::protocol::{
    Batch, Command, Holder, Import, Lease, Name, Outcome, PAGE, Refusal, StoredName, VoterId,
    attempts, changes, encode, inspection, merge, quotas, signatures, tasks,
};
use openraft::error::InstallSnapshotError;
use openraft::raft::{AppendEntriesResponse, InstallSnapshotResponse, VoteResponse};
use openraft::{LogId, Vote};
use serde::{Deserialize, Serialize};
pub(crate) use typed::{RequestError, Typed};

use crate::dropped::Dropped;
use survey::Report;

/// The reserved agent name under which every node forwards the direct messages of a node that
/// leaves.
pub(crate) const TO_FORWARD: &str = knhk_mesh_core::mail::TO_FORWARD;

/// Per scope: the hash of one author's records, and the total number of entries.
pub(crate) type Holdings = [([u8; 32], u64); 2];

/// The name, the use and the limit of each quota, and the unread messages of each agent.
pub(crate) type Usage = (Vec<(String, u64, u64)>, Vec<(String, u64)>);

const _: () = assert!(StoredName::MAX_SIZE == files::MAX_FILE_SIZE);

/// The blob that `name` stands for in `scope`.
pub(crate) const fn content_of(name: &StoredName, scope: Scope) -> files::Content {
    files::Content { of_task: true, scope, hash: name.hash, size: name.size }
}

/// A request from one node to another. `typed.rs` builds it, and `dispatch.rs` answers it.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Request {
    /// From any member to the leader of the group of a region, or of the mesh if that is empty.
    Leader(String, Query),
    /// Asks a node to keep a log for this group.
    Join(GroupId),
    /// From a voter to another one of its group.
    Voter(VoterId, Box<Rpc>),
    /// From any member to any other: its agents that match and are sorted after this name.
    Agents(Filter, String),
    /// From any member to a coordinator.
    Totals,
    /// From any member to any other: its report, or that of the node at the end of this path.
    Survey(Vec<NodeKey>),
    /// From any member to a voter of the group of a region: its state. Since version 2, like all
    /// that follow.
    Seat(String, VoterId),
    /// From any member to any other: whether it reaches a working leader of this group.
    HasLeader(String),
    /// From a voter to its leader: it is about to stop.
    Stop { region: String, for_good: bool },
    /// From a member that leaves to any other: which of the sender's records the receiver holds.
    Holdings,
    /// From any member to any other, about the receiver's agents. The node task answers it.
    Inbox(InboxRequest),
    /// From any member to any other: the sender's address as the receiver sees it.
    SeenAt,
    /// From the node that may start the first Raft group to any other: whether the receiver knows
    /// of no group, past or present.
    KnowsNoGroup,
    /// From any member to the node of a worker: the output of the attempt with this fence in this
    /// queue, from these positions on. Since version 3.
    LiveLog(Name, u64, [u64; 2]),
    /// From a node that wants to recover the group of a region to any member that may lead.
    Recover(String),
    /// From the same node: the table of the copy that was offered, from this byte on.
    CopyPart(String, copies::LogPosition, u64),
    /// From any member to any other: its quotas, and the unread messages of its agents.
    Usage,
    /// From the only voter of a group to any member that may lead: how that member's log relates to
    /// one with this end. Since version 4, like all that follow.
    CompareLog(GroupId, copies::LogEnd),
    /// From the same voter: the log with this id has diverged, and has to be merged and replaced.
    DiscardLog(GroupId, VoterId),
    /// From a leader to a voter or learner: whether it has the long bodies and results of the
    /// entries up to this index.
    HasContents(VoterId, u64),
}

/// A request that has arrived, decoded as far as is needed to route it.
pub(crate) enum Inbound {
    /// A [`Request::Inbox`], which the node task serves itself; `None` if it is malformed or of a
    /// later version.
    Inbox(Option<InboxRequest>),
    /// Any other one. `dispatch.rs` decodes it, so that a long one does not hold up the node task.
    Other,
}

impl Inbound {
    /// The index of [`Request::Inbox`], with which postcard begins its bytes.
    const INBOX: u8 = 10;

    pub(crate) fn decode(request: &[u8]) -> Self {
        match request.split_first() {
            Some((&Self::INBOX, rest)) => Inbound::Inbox(
                postcard::from_bytes(rest).or_debug("the request of a peer is unknown"),
            ),
            _ => Inbound::Other,
        }
    }
}

/// The answer to a [`Request`].
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Answer {
    /// The request was refused, or its outcome is not known.
    No,
    Yes,
    Outcome(Outcome),
    Leases(Vec<Lease>),
    /// `None` if changes were missed.
    Changes(Option<Vec<Lease>>, Position),
    Silent(Vec<NodeKey>),
    Joined(VoterId),
    Heartbeat {
        vote: Vote<VoterId>,
        applied: Option<LogId<VoterId>>,
    },
    Vote(VoteResponse<VoterId>),
    Append(AppendEntriesResponse<VoterId>),
    Snapshot(Result<InstallSnapshotResponse<VoterId>, InstallSnapshotError>),
    Agents(Vec<Agent>),
    Totals(Vec<u8>),
    Survey(Report),
    /// The number of claims of a node, and its limit.
    Quota(u32, u32),
    Seat(Box<Seat>),
    StopOutcome(StopOutcome),
    Holdings(Holdings),
    /// What an agent has answered to a question, or why none will.
    Reply(Result<Vec<u8>, Unanswerable>),
    Standing(Option<Standing>),
    SeenAt(SocketAddr),
    /// One for each action of a [`Query::Claims`]; `None` stands for [`Answer::No`].
    Outcomes(Vec<Option<Outcome>>),
    TaskReply(tasks::TaskReply),
    LiveLog(Box<attempts::Logs>),
    Offer(Box<copies::Offer>),
    CopyPart(Vec<u8>),
    Usage(Usage),
    LogComparison(Box<copies::LogComparison>),
    GroupQuotas(Box<quotas::GroupQuotas>),
}
