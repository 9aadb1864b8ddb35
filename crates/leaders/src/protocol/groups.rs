//! Raft groups: their ids, their announcements to the mesh, and the calls between their voters.

use openraft::raft::{AppendEntriesRequest, InstallSnapshotRequest, VoteRequest};
use openraft::{LogId, Vote};
use serde::{Deserialize, Serialize};

use super::raft_runtime::RaftRuntime;
use super::snapshot::SnapshotData;
use super::{Batch, Import, NodeKey, Outcome, VoterAddress, VoterId};

pub use knhk_mesh_base::protocol::group_id::GroupId;

openraft::declare_raft_types!(
    /// The types with which openraft is used.
    pub Types: D = Batch, R = Vec<Outcome>, NodeId = VoterId, Node = NodeKey,
    SnapshotData = SnapshotData, AsyncRuntime = RaftRuntime
);

/// A Raft term, and the voter that won it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct Term {
    /// The number of the term.
    pub number: u64,
    /// Its leader.
    pub winner: VoterId,
}

/// What a leader tells the mesh about its group. A greater announcement is a newer one.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct Announcement {
    /// The group.
    pub group: GroupId,
    /// The term of its leader.
    pub term: Term,
    /// The index of the entry that names the voters.
    pub index: u64,
    /// The node of its leader.
    pub leader: NodeKey,
    /// Its voters.
    pub voters: Vec<VoterAddress>,
    /// Because of it, an announcement has to be the last field of its message.
    #[serde(with = "super::copies::trailer")]
    pub trailer: super::copies::Trailer,
}

impl Announcement {
    /// The nodes of the voters.
    pub fn voter_nodes(&self) -> impl Iterator<Item = NodeKey> {
        self.voters.iter().map(|voter| voter.node)
    }
}

/// A call from one voter to another of the same group.
#[derive(Debug, Serialize, Deserialize)]
pub enum Rpc {
    /// A leader shows that it is there.
    Heartbeat {
        /// Its vote.
        vote: Vote<VoterId>,
        /// Whether a majority answers it.
        has_quorum: bool,
    },
    /// Asks whether the receiver would vote for a log that ends here.
    PreVote {
        /// The last entry of the sender's log.
        last: Option<LogId<VoterId>>,
    },
    /// Raft's request for a vote.
    Vote(VoteRequest<VoterId>),
    /// Raft's request to append entries.
    Append(AppendEntriesRequest<Types>),
    /// A part of a snapshot.
    Snapshot(InstallSnapshotRequest<Types>),
    /// Initial claims for the receiver, whom the mesh's group has appointed to found a region's
    /// group.
    FoundGroup(Import),
    /// The leader with this vote has resigned.
    Campaign(Vote<VoterId>),
    /// The same as [`Rpc::FoundGroup`] for tasks, which come first.
    FoundWith(super::tasks::Part),
    /// The same for the commands that carry the settings of queues.
    FoundWithSettings(super::Command),
    /// Asks whether a majority answers the receiver in this time, and its disk has room for tasks.
    ReachesMajority {
        /// The time limit.
        within: std::time::Duration,
    },
    /// Asks a learner whether its node is behind with its inputs and timers.
    IsBehind,
    /// Like [`Rpc::Campaign`], but for the term after the next, so that the receiver wins whatever
    /// its id is.
    TakeOver(Vote<VoterId>),
}

impl Rpc {
    /// The time of [`Rpc::ReachesMajority`] if a slow successor will do. The leader then counts
    /// towards the majority.
    pub(crate) const AT_ANY_SPEED: std::time::Duration = std::time::Duration::MAX;
}

/// The status of a voter, as its own node reports it.
#[derive(Debug, Serialize, Deserialize)]
pub struct Seat {
    /// Whether it can vote.
    pub state: SeatState,
    /// Whether it takes part in a hand-over, so that there will be a leader in a moment.
    pub is_handing_over: bool,
    /// The newest announcement of the group that it knows.
    pub announced: Option<Announcement>,
}

/// Whether a voter can vote, or why not.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum SeatState {
    /// It can.
    Votes,
    /// Its disk has failed or stalled.
    Disk,
    /// Its log is a copy.
    Copy,
    /// Its log does not exist any more.
    Lost,
}

/// The leader's answer to a voter that is about to stop.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub enum StopOutcome {
    /// It has no seat any more.
    Released,
    /// It keeps the seat, and the others are a majority.
    NoSpare,
    /// It keeps the seat, and the others are no majority.
    NoSuccessor,
}
