//! The requests and answers about Raft groups, claims and tasks, and the table's types in them.
//! They share the links and the range of tags with those of [`knhk_mesh_node::protocol`].
//!
//! Postcard encodes requests and answers without names, so the tags of the variants and the order
//! of all fields are part of the protocol. `fuzzing/vectors.txt` pins their bytes.

mod claims;
pub mod copies;
pub mod delegation;
mod groups;
pub mod held;
pub(crate) mod raft_log_filter;
pub(crate) mod raft_runtime;
pub(crate) mod snapshot;
pub mod typed;
pub mod update_claims;

use knhk_mesh_node::protocol::MAX_OPEN_REQUESTS;
use knhk_mesh_node::tagged_enum;

pub use claims::{ClaimError, ClaimInfo};
pub use claims::{ClaimReport, ClaimRequest, Position, Query};
pub use groups::{Announcement, GroupId, Rpc, Seat, SeatState, StopOutcome, Term, Types};
use knhk_mesh_core::identity::Scope;
pub use knhk_mesh_table::protocol::{Action, ClaimState};
pub use knhk_mesh_table::protocol::{
    Batch, Command, DecodeError, Holder, Import, Lease, Name, Outcome, PAGE, Refusal, StoredName,
    VoterAddress, VoterId, attachments, attempts, changes, forgotten, inspection, kept, keys,
    lists, merge, options, output, positions, progress, quotas, renewals, results, signatures,
    steps, subtasks, tasks, throttle,
};
pub(crate) use knhk_mesh_table::protocol::{decode, encode, settings, transitions};
use openraft::error::InstallSnapshotError;
use openraft::raft::{AppendEntriesResponse, InstallSnapshotResponse, VoteResponse};
use openraft::{LogId, Vote};
pub use typed::Typed;

use crate::dropped::Dropped;
pub use knhk_mesh_node::protocol::NodeKey;
pub(crate) use knhk_mesh_node::protocol::{RequestError, files};

const _: () = assert!(StoredName::MAX_SIZE == files::MAX_FILE_SIZE);
const _: () = assert!(MAX_OPEN_REQUESTS == PAGE);

/// The blob that `name` stands for in `scope`.
pub const fn content_of(name: &StoredName, scope: Scope) -> files::Content {
    files::Content { of_task: true, scope, hash: name.hash, size: name.size }
}

tagged_enum! {
    /// A request about a Raft group or its tasks. `typed.rs` builds it.
    #[derive(Debug)]
    #[allow(missing_docs, reason = "each variant describes its fields")]
    pub enum Request {
        /// From any member to the leader of the group of a region, or of the mesh if that is empty.
        Leader { region: String, query: Query } = 0,
        /// Asks a node to keep a log for this group.
        Join(group: GroupId) = 1,
        /// From a voter to another one of its group.
        Voter { voter: VoterId, rpc: Box<Rpc> } = 2,
        /// From any member to a voter of the group of a region: its state.
        Seat { region: String, voter: VoterId } = 6,
        /// From any member to any other: whether it reaches a working leader of this group.
        HasLeader { region: String } = 7,
        /// From a voter to its leader: it is about to stop.
        Stop { region: String, for_good: bool } = 8,
        /// From the node that may start the first Raft group to any other: whether the receiver
        /// knows of no group, past or present.
        KnowsNoGroup = 12,
        /// From any member to the node of a worker: the output of the attempt with this fence in
        /// this queue, from these positions on.
        LiveLog { queue: Name, fence: u64, offsets: [u64; 2] } = 13,
        /// From a node that wants to recover the group of a region to any member that may lead.
        Recover { region: String } = 14,
        /// From the same node: the table of the copy that was offered, from this byte on.
        CopyPart { region: String, copy: copies::LogPosition, offset: u64 } = 15,
        /// From a voter of a group to any member that may lead: how that member's log relates to
        /// one with this end.
        CompareLog { group: GroupId, end: copies::LogEnd } = 17,
        /// From the only voter: the log with this id has diverged, and has to be merged and
        /// replaced.
        DiscardLog { group: GroupId, voter: VoterId } = 18,
        /// From a leader or a new member to a voter or learner: whether it has the long bodies and
        /// results of the entries that it has applied, and at least of those up to this index.
        HasContents { voter: VoterId, applied: u64 } = 19,
        /// From any member to the node of a worker: a long poll that returns when
        /// [`Request::LiveLog`] would have output, or after ten seconds.
        WaitForLog { queue: Name, fence: u64, offsets: [u64; 2] } = 20,
        /// From a member with all rights to one of another region: what that holds there of a node
        /// that is about to be denied.
        HeldInRegion(held: Box<held::HeldQuery>) = 28,
        /// From a member that may lead to the leader of the group of a region: the position and the
        /// table of its log, from this byte on. The table is that of the transfer's first request.
        TablePart { region: String, transfer: u64, offset: u64 } = 29,
    }
}

impl Request {
    /// Whether it is sent again if its link ends before the answer.
    pub(crate) fn may_resend(&self) -> bool {
        match self {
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
pub const MAX_ACTIONS: usize = 8 * PAGE;
/// So many tasks of a list count as one action.
const LISTED_PER_ACTION: usize = 8;
/// So many leases of a request to renew count as one action.
const RENEWALS_PER_ACTION: usize = 16;
/// What it takes besides for each queue, in which all attempts of the node are scanned.
const ACTIONS_PER_QUEUE: usize = 32;

/// [`MAX_ACTIONS`], or fewer in a simulation. A full batch always fits.
pub fn max_actions() -> usize {
    knhk_mesh_base::simulation::scaled(MAX_ACTIONS).max(PAGE)
}

/// How many of [`MAX_ACTIONS`] these requests take.
pub fn count_actions(requests: &[tasks::TaskRequest]) -> usize {
    requests.iter().map(|request| 1 + request.op.listed_nonces().len() / LISTED_PER_ACTION).sum()
}

/// How many of [`MAX_ACTIONS`] a request to renew takes.
pub fn count_renewals(all: &renewals::Renewals) -> usize {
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

tagged_enum! {
    /// The answer to a [`Request`]. `No` and `Yes` have the bytes of the node's answers.
    #[derive(Debug)]
    pub enum Answer {
        /// The request was refused, or its outcome is not known.
        No = 0,
        /// The request is granted, or its question is affirmed.
        Yes = 1,
        /// The outcome of a command.
        Outcome(outcome: Outcome) = 2,
        /// A page of claims.
        Leases(page: Vec<Lease>) = 3,
        /// The claims that have changed.
        Changes {
            /// `None` if changes were missed.
            page: Option<Vec<Lease>>,
            /// Where the next request goes on.
            next: Position,
        } = 4,
        /// The voters that do not answer the leader.
        Silent(voters: Vec<NodeKey>) = 5,
        /// The id of the log that the node keeps for the group.
        Joined(voter: VoterId) = 6,
        /// The answer to a heartbeat.
        Heartbeat {
            /// The vote of the receiver.
            vote: Vote<VoterId>,
            /// The last entry that it has applied.
            applied: Option<LogId<VoterId>>,
        } = 7,
        /// Raft's answer to a request for a vote.
        Vote(response: VoteResponse<VoterId>) = 8,
        /// Raft's answer to appended entries.
        Append(response: AppendEntriesResponse<VoterId>) = 9,
        /// Raft's answer to a part of a snapshot.
        Snapshot(result: Result<InstallSnapshotResponse<VoterId>, InstallSnapshotError>) = 10,
        /// The number of claims of a node, and its limit.
        Quota(quota: quotas::Use<u32>) = 14,
        /// The state of a voter.
        Seat(seat: Box<Seat>) = 15,
        /// What becomes of the seat of a voter that stops.
        StopOutcome(outcome: StopOutcome) = 16,
        /// One for each action of a [`Query::Claims`]; `None` stands for [`Answer::No`].
        Outcomes(outcomes: Vec<Option<Outcome>>) = 21,
        /// The reply to a query about tasks.
        TaskReply(reply: tasks::TaskReply) = 22,
        /// The output of a running attempt.
        LiveLog(logs: Box<attempts::Logs>) = 23,
        /// The copy that a member offers for a recovery.
        Offer(offer: Box<copies::Offer>) = 24,
        /// A part of that copy.
        CopyPart(bytes: Vec<u8>) = 25,
        /// How the member's copy compares with the log of the sender.
        LogComparison(comparison: Box<copies::LogComparison>) = 27,
        /// The use of the quotas of a group.
        GroupQuotas(quotas: Box<quotas::GroupQuotas>) = 28,
        /// A page of what a region holds of a node.
        HeldInRegion(held: Box<held::HeldPage>) = 33,
    }
}

impl Answer {
    /// Decodes the answer of a peer. It never returns [`Answer::No`].
    pub(crate) fn read(bytes: &[u8]) -> Result<Answer, RequestError> {
        match decode(bytes).or_debug("the answer of a peer cannot be read") {
            Some(Answer::No) => Err(RequestError::Refused),
            Some(answer) => Ok(answer),
            None => Err(RequestError::Unreadable),
        }
    }
}

#[cfg(test)]
mod tests {
    use knhk_mesh_node::protocol::{Answer as NodeAnswer, Request as NodeRequest};

    use super::tasks::{TaskAction, TaskOp, TaskRequest};
    use super::*;

    /// The tags of both enums in ascending order.
    fn sorted(node: &[u8], leaders: &[u8]) -> Vec<u8> {
        let mut tags = [node, leaders].concat();
        tags.sort_unstable();
        tags
    }

    #[test]
    fn each_tag_of_a_request_is_in_exactly_one_enum() {
        let tags = sorted(NodeRequest::TAGS, Request::TAGS);
        assert_eq!(tags, Vec::from_iter(0..tags.len() as u8));
        // A greater tag would take two bytes, and only the first one routes a request.
        assert!(tags.len() <= 128);
    }

    #[test]
    fn only_no_and_yes_are_in_both_enums_of_answers() {
        assert_eq!(encode(&Answer::No), encode(&NodeAnswer::No));
        assert_eq!(encode(&Answer::Yes), encode(&NodeAnswer::Yes));

        let tags = sorted(NodeAnswer::TAGS, Answer::TAGS);
        assert_eq!(tags[..4], [0, 0, 1, 1]);
        assert_eq!(tags[4..], Vec::from_iter(2..tags.len() as u8 - 2));
    }

    #[test]
    fn a_request_is_routed_by_its_first_byte() {
        let (of_node, of_leaders) = (encode(&NodeRequest::Usage), encode(&Request::KnowsNoGroup));
        assert!(NodeRequest::owns(&of_node));
        assert!(!NodeRequest::owns(&of_leaders));
        assert!(!NodeRequest::owns(&[]));
        assert_eq!(decode::<Request>(&of_node).unwrap_err(), DecodeError::Unknown);
    }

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
