//! The requests and answers that nodes exchange outside core's gossip, and how messages are packed
//! for a link. The types are in a layer below the features, so that one enum can hold the requests
//! of all of them.
//!
//! Postcard encodes requests and answers without names, so the order of all fields and variants is
//! part of the protocol. `fuzzing/vectors.txt` pins their bytes.

mod agents;
mod claims;
mod comparison;
pub(crate) mod copies;
mod groups;
pub(crate) mod held;
mod inbox;
pub(crate) mod raft_log_filter;
pub(crate) mod raft_runtime;
pub(crate) mod snapshot;
pub(crate) mod streams;
pub(crate) mod survey;
pub(crate) mod typed;
pub(crate) mod update_claims;

use std::net::SocketAddr;

pub use agents::{Agent, AgentState, Filter};
pub use claims::{ClaimError, ClaimInfo};
pub(crate) use claims::{ClaimRequest, Position, Query};
pub use groups::Group;
pub(crate) use groups::{
    Announcement, GroupId, NodeKey, Rpc, Seat, SeatState, StopOutcome, Term, Types,
};
pub use inbox::Unanswerable;
pub(crate) use inbox::{InboxRequest, MailTrace, Question, Standing};
pub(crate) use knhk_mesh_base::protocol::files;
use knhk_mesh_core::identity::Scope;
pub use knhk_mesh_table::protocol::{Action, ClaimState, NotATraceparent, TraceContext};
pub(crate) use knhk_mesh_table::protocol::{
    Batch, Command, DecodeError, Holder, Import, Lease, Name, Outcome, PAGE, Refusal, StoredName,
    VoterAddress, VoterId, attachments, attempts, changes, decode, encode, forgotten, inspection,
    kept, keys, lists, merge, options, output, positions, progress, quotas, renewals, results,
    settings, signatures, steps, subtasks, tasks, throttle, transitions,
};
use openraft::error::InstallSnapshotError;
use openraft::raft::{AppendEntriesResponse, InstallSnapshotResponse, VoteResponse};
use openraft::{LogId, Vote};
use serde::{Deserialize, Serialize};
pub(crate) use typed::{RequestError, Typed};

use crate::dropped::Dropped;
use knhk_mesh_net::admission::OpenInvitation;
use survey::Report;

/// The reserved agent name under which every node forwards the direct messages of a node that
/// leaves.
pub(crate) const TO_FORWARD: &str = knhk_mesh_core::mail::TO_FORWARD;

/// What a node holds of the records of one scope.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct Holding {
    /// The hash of the records of the node that asks.
    pub(crate) hash: [u8; 32],
    /// The number of entries by all authors.
    pub(crate) entries: u64,
}

/// One for each scope.
pub(crate) type Holdings = [Holding; 2];

/// The answer to [`Request::Usage`].
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Usage {
    pub(crate) quotas: Vec<NamedQuota>,
    /// The number of unread messages of each agent.
    pub(crate) unread: Vec<(String, u64)>,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct NamedQuota {
    pub(crate) name: String,
    pub(crate) used: u64,
    pub(crate) limit: u64,
}

const _: () = assert!(StoredName::MAX_SIZE == files::MAX_FILE_SIZE);

/// The scope of a name or group with this region, which is empty for the mesh.
pub(crate) const fn scope_of_region(region: &str) -> Scope {
    if region.is_empty() { Scope::Mesh } else { Scope::Region }
}

/// The blob that `name` stands for in `scope`.
pub(crate) const fn content_of(name: &StoredName, scope: Scope) -> files::Content {
    files::Content { of_task: true, scope, hash: name.hash, size: name.size }
}

/// A request from one node to another. `typed.rs` builds it, and `dispatch.rs` answers it.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Request {
    /// From any member to the leader of the group of a region, or of the mesh if that is empty.
    Leader { region: String, query: Query },
    /// Asks a node to keep a log for this group.
    Join(GroupId),
    /// From a voter to another one of its group.
    Voter { voter: VoterId, rpc: Box<Rpc> },
    /// From any member to any other: its agents that match and are sorted after this name.
    Agents { filter: Filter, after: String },
    /// From any member to a coordinator.
    Totals,
    /// From any member to any other: its report, or that of the node at the end of this path.
    Survey { path: Vec<NodeKey> },
    /// From any member to a voter of the group of a region: its state.
    Seat { region: String, voter: VoterId },
    /// From any member to any other: whether it reaches a working leader of this group.
    HasLeader { region: String },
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
    /// queue, from these positions on.
    LiveLog { queue: Name, fence: u64, offsets: [u64; 2] },
    /// From a node that wants to recover the group of a region to any member that may lead.
    Recover { region: String },
    /// From the same node: the table of the copy that was offered, from this byte on.
    CopyPart { region: String, copy: copies::LogPosition, offset: u64 },
    /// From any member to any other: its quotas, and the unread messages of its agents.
    Usage,
    /// From a voter of a group to any member that may lead: how that member's log relates to
    /// one with this end.
    CompareLog { group: GroupId, end: copies::LogEnd },
    /// From the only voter: the log with this id has diverged, and has to be merged and replaced.
    DiscardLog { group: GroupId, voter: VoterId },
    /// From a leader or a new member to a voter or learner: whether it has the long bodies and
    /// results of the entries that it has applied, and at least of those up to this index.
    HasContents { voter: VoterId, applied: u64 },
    /// From any member to the node of a worker: a long poll that returns when [`Request::LiveLog`]
    /// would have output, or after ten seconds.
    WaitForLog { queue: Name, fence: u64, offsets: [u64; 2] },
    /// From any member to any other: which of these blobs of tasks it has, by hash and size.
    HoldsBlobs { region: String, blobs: Vec<([u8; 32], u64)> },
    /// From a member with all rights to an inviter: its open invitations, or those that this node
    /// may have used.
    Invitations { used_by: Option<NodeKey> },
    /// From an admin to an inviter: it ends this invitation, or all. A node that is no admin adds a
    /// signature of the operator's key.
    EndInvitations { id: Option<[u8; 32]>, operator: Vec<u8> },
    /// From any member to any other: the members that do not answer its probes, and those of the
    /// receiver's last report that it hears.
    Reachability { unanswered: Vec<NodeKey>, heard: Vec<NodeKey> },
    /// From any member to an aggregator: a page of what the nodes after this one report under a
    /// key.
    TotalsByNode { key: String, after: Option<NodeKey> },
    /// From any member to any other: the records of one author that the sender lacks.
    CompareRecords(Box<comparison::RecordQuery>),
    /// From a leader to any member: which of these positions it has reached.
    HasReached(Vec<(NodeKey, [u64; 5])>),
    /// From a member with all rights to one of another region: what that holds there of a node
    /// that is about to be denied.
    HeldInRegion(Box<held::HeldQuery>),
}

impl Request {
    /// Whether it is sent again if its link ends before the answer.
    pub(crate) fn may_resend(&self) -> bool {
        match self {
            // A second copy would report that nothing was ended.
            Request::EndInvitations { .. } => false,
            // Raft retries these itself, within the budget of the link.
            Request::Voter { rpc, .. } => !matches!(**rpc, Rpc::Append(_) | Rpc::Snapshot(_)),
            // A batch may hold a take whose caller has left, and would cost its task an attempt.
            Request::Leader { query: Query::TaskRequests(all), .. } => {
                matches!(&all[..], [request] if is_idempotent(&request.op))
            }
            _ => true,
        }
    }
}

/// The actions on claims and tasks that one peer may have open. Over a round trip of 500 ms, that
/// is 2,000 a second.
pub(crate) const MAX_ACTIONS: usize = 8 * PAGE;
/// So many tasks of a list count as one action.
const LISTED_PER_ACTION: usize = 8;
/// So many leases of a request to renew count as one action.
const RENEWALS_PER_ACTION: usize = 16;
/// What it takes besides for each queue, in which all attempts of the node are scanned.
const ACTIONS_PER_QUEUE: usize = 32;

/// [`MAX_ACTIONS`], or fewer in a simulation. A full batch always fits.
pub(crate) fn max_actions() -> usize {
    knhk_mesh_base::simulation::scaled(MAX_ACTIONS).max(PAGE)
}

/// How many of [`MAX_ACTIONS`] these requests take.
pub(crate) fn count_actions(requests: &[tasks::TaskRequest]) -> usize {
    requests.iter().map(|request| 1 + request.op.listed_nonces().len() / LISTED_PER_ACTION).sum()
}

/// How many of [`MAX_ACTIONS`] a request to renew takes.
pub(crate) fn count_renewals(all: &renewals::Renewals) -> usize {
    let queues = all.groups.iter().filter(|group| group.queue.is_some()).count();
    (all.count() / RENEWALS_PER_ACTION + queues * ACTIONS_PER_QUEUE).max(1)
}

/// Whether `op` names its task, attempt or holder, so that a second copy changes nothing.
const fn is_idempotent(op: &tasks::TaskOp) -> bool {
    use tasks::TaskOp as Op;
    match op {
        Op::Act { action, .. } => action.on_attempt().is_some(),
        Op::Add(_) | Op::Submit(_) | Op::Paths { .. } | Op::DoneFor(_) => true,
        Op::Take { .. } | Op::TakeAs(_) | Op::Prefetch(_) | Op::Confirm { .. } => true,
        Op::Finish { .. } | Op::FinishAndTake(_) | Op::GiveBack => true,
        Op::TakeList(_) | Op::RenewList { .. } => true,
        Op::Log { .. } | Op::Checkpoint { .. } => true,
        Op::WorkerEnded { .. } | Op::WorkerCrashed { .. } => true,
        _ => false,
    }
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
            Some((&Self::INBOX, rest)) => {
                Inbound::Inbox(decode(rest).or_debug("the request of a peer is unknown"))
            }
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
    Changes {
        /// `None` if changes were missed.
        page: Option<Vec<Lease>>,
        next: Position,
    },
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
    Quota(quotas::Use<u32>),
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
    /// One for each blob of a [`Request::HoldsBlobs`], or position of a [`Request::HasReached`].
    Held(Vec<bool>),
    /// Those that are open, or those that were ended.
    Invitations(Vec<OpenInvitation>),
    RecordPage(Box<comparison::RecordPage>),
    /// What an agent has answered to a question, with the position of its node.
    ReplyAfter(Vec<u8>, [u64; 5]),
    HeldInRegion(Box<held::HeldPage>),
}

#[cfg(test)]
mod tests {
    use super::tasks::{TaskAction, TaskOp, TaskRequest};
    use super::*;

    #[test]
    fn only_a_single_idempotent_task_request_is_sent_again() {
        let may_resend = |ops: &[TaskOp]| {
            let name = Name { region: String::new(), text: "q".into() };
            let holder = Holder { node: [1; 32], agent: String::new(), nonce: 0 };
            let request = |op| TaskRequest { name: name.clone(), holder: holder.clone(), op };
            let query = Query::TaskRequests(ops.iter().cloned().map(request).collect());
            Request::Leader { region: String::new(), query }.may_resend()
        };
        let act = |action| TaskOp::Act { id: "a".into(), action };
        assert!(may_resend(&[act(TaskAction::Release(1))]));
        assert!(!may_resend(&[TaskOp::GiveBack, TaskOp::GiveBack]));
        for op in [TaskOp::Clear, TaskOp::ClearOwn, TaskOp::Reopen, act(TaskAction::Retry)] {
            assert!(!may_resend(std::slice::from_ref(&op)), "{op:?}");
        }
    }
}
