//! What nodes ask leaders, what leaders ask each other, and what they announce to the mesh.

use std::io::Cursor;
use std::time::Duration;

use bytes::Bytes;
use knhk_mesh_core::identity::{Keypair, MeshId, NodeId, Scope, Signer};
use knhk_mesh_core::messages::Call;
use openraft::error::{InstallSnapshotError, RPCError, RaftError, RemoteError, Unreachable};
use openraft::network::{Backoff, RPCOption};
use openraft::raft::{
    AppendEntriesRequest, AppendEntriesResponse, InstallSnapshotRequest, InstallSnapshotResponse,
    VoteRequest, VoteResponse,
};
use openraft::{AnyError, LogId, RaftNetwork, RaftNetworkFactory, Vote};
use serde::{Deserialize, Serialize};
use tokio::sync::{mpsc, oneshot};
use tokio::time::timeout;

use super::table::{Action, Batch, Holder, Import, Key, Lease, Name, Outcome, VoterId};
use crate::agents::{Agent, Filter};
use crate::mesh::with_node;
use crate::node_task::{Command, TaskContext};
use crate::survey::Report;

const DOMAIN: &[u8] = b"knhk-mesh group v1\0";
/// The pause after a voter did not take entries.
const RETRY: Duration = Duration::from_millis(100);

openraft::declare_raft_types!(
    pub(super) Types: D = Batch, R = Vec<Outcome>, NodeId = VoterId, Node = Key
);

pub(super) fn encode(value: &impl Serialize) -> Vec<u8> {
    // Encoding fails only for sequences of unknown length, and these types have none.
    postcard::to_allocvec(value).unwrap_or_default()
}

/// Identifies a group. Of two groups of one scope, the greater one replaces the other.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub(super) struct GroupId {
    pub(super) epoch: u16,
    /// Its upper half is the start of the founder's key, except in groups of release 0.1.0.
    pub(super) random: u64,
    /// Empty for the group of the mesh.
    pub(super) region: String,
    /// By the operator's key, if the mesh has one. The group of the mesh passes its own on to the
    /// groups that it founds.
    pub(super) signature: Vec<u8>,
}

impl GroupId {
    /// The id of a new group, which is not signed yet.
    pub(super) fn new(epoch: u16, region: String, founder: Key, random: u64) -> Self {
        let random = Self::mark_of(founder) << 32 | random >> 32;
        GroupId { epoch, random, region, signature: Vec::new() }
    }

    fn mark_of([a, b, c, d, ..]: Key) -> u64 {
        u32::from_be_bytes([a, b, c, d]).into()
    }

    /// Whether `node` began this group, or the group of the mesh that founded it.
    pub(super) fn was_founded_by(&self, node: Key) -> bool {
        self.random >> 32 == Self::mark_of(node)
    }

    pub(super) const fn scope(&self) -> Scope {
        if self.region.is_empty() { Scope::Mesh } else { Scope::Region }
    }

    fn statement(&self, mesh: &MeshId, region: &str) -> Vec<u8> {
        [DOMAIN, &encode(&(mesh.0, self.epoch, self.random, region))].concat()
    }

    pub(super) fn sign(&mut self, mesh: &MeshId, operator: &Keypair) {
        self.signature = operator.sign(&self.statement(mesh, &self.region)).to_vec();
    }

    pub(super) fn is_signed(&self, mesh: &MeshId, operator: &NodeId) -> bool {
        let Ok(signature) = self.signature[..].try_into() else { return false };
        let covers = |region| operator.has_signed(&self.statement(mesh, region), signature);
        covers("") || covers(&self.region)
    }
}

/// What a leader tells the mesh about its group. A greater announcement is a newer one.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub(super) struct Announcement {
    pub(super) group: GroupId,
    /// The term and the voter that won it.
    pub(super) term: (u64, VoterId),
    /// The index of the entry that names the voters.
    pub(super) index: u64,
    pub(super) leader: Key,
    pub(super) voters: Vec<(VoterId, Key)>,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Request {
    /// From any member to the leader of the group of a region, or of the mesh if that is empty.
    Leader(String, Query),
    /// Asks a node to keep a log for this group.
    Join(GroupId),
    Voter(VoterId, Box<Rpc>),
    /// From any member to any other: its agents that match, behind a name.
    Agents(Filter, String),
    /// From any member to a coordinator.
    Totals,
    /// From any member to any other: its report, or that of the node at the end of this path.
    Survey(Vec<Key>),
    /// From any member to a voter of the group of a region: how it is. Since version 2, like all
    /// that follow.
    Seat(String, VoterId),
    /// From any member to any other: whether it reaches a working leader of this group.
    HasLeader(String),
    /// From a voter to its leader: it is about to stop.
    Stop {
        region: String,
        for_good: bool,
    },
    /// From a member that leaves to any other: what that one holds of its records.
    Holdings,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) enum Query {
    Claim(Name, Holder, Action),
    /// The claims under a prefix that follow a name.
    List(Name, Option<Name>),
    /// The changes under a prefix since a position. Without one, only the present position.
    Changes(Name, Option<Position>),
    /// The voters that do not answer.
    Silent,
    /// How much of its room for claims a node uses in the scope of a name. From version 2 on.
    Room(Name, Key),
}

/// A group, and the number of its changes.
pub(super) type Position = (GroupId, u64);

#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Rpc {
    Heartbeat {
        vote: Vote<VoterId>,
        has_quorum: bool,
    },
    /// Asks whether the receiver would vote for a log that ends here.
    PreVote(Option<LogId<VoterId>>),
    Vote(VoteRequest<VoterId>),
    Append(AppendEntriesRequest<Types>),
    Snapshot(InstallSnapshotRequest<Types>),
    /// The log of the mesh names the receiver as the founder of its group.
    Found(Import),
    /// The leader with this vote has resigned. Since version 2.
    Campaign(Vote<VoterId>),
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Answer {
    /// The request was refused, or its outcome is not known.
    No,
    Yes,
    Outcome(Outcome),
    Leases(Vec<Lease>),
    /// `None` if changes were missed.
    Changes(Option<Vec<Lease>>, Position),
    Silent(Vec<Key>),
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
    /// The claims of a node, and the number from which it gets no more.
    Room(u32, u32),
    Seat(Seat),
    Parting(Parting),
    Holdings(crate::life::Holdings),
}

/// What a node says about one of its voters.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Seat {
    pub(super) state: SeatState,
    /// Whether it takes part in a hand-over, so that there will be a leader in a moment.
    pub(super) is_handing_over: bool,
    /// The newest announcement of the group that it knows.
    pub(super) announced: Option<Announcement>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(super) enum SeatState {
    Votes,
    /// Its disk has failed.
    Disk,
    /// Its log is a copy.
    Copy,
    /// Its log does not exist any more.
    Lost,
}

/// What became of the seat of a voter that stops.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) enum Parting {
    Released,
    /// It keeps the seat, and the others are a majority.
    NoSpare,
    /// It keeps the seat, and the others are no majority.
    NoSuccessor,
}

/// The way to the own node and its links. It does not keep the node running.
#[derive(Clone)]
pub(super) struct Peers(pub(super) mpsc::WeakSender<Command>);

impl Peers {
    async fn send(&self, command: Command) -> Option<()> {
        self.0.upgrade()?.send(command).await.ok()
    }

    pub(super) async fn answer(&self, to: NodeId, id: u64, answer: &Answer) {
        let call = Call { id, is_answer: true, body: encode(answer).into() };
        self.send(Command::Answer { to, call }).await;
    }

    /// Sends a request, also to the own node. Returns `None` if no answer came in time.
    pub(super) async fn ask(&self, to: Key, request: &Request, limit: Duration) -> Option<Answer> {
        let body = Bytes::from(encode(request));
        let (reply, answer) = oneshot::channel();
        let asked = async {
            self.send(Command::Request { to: NodeId(to), body, reply }).await?;
            postcard::from_bytes(&answer.await.ok()?).ok()
        };
        timeout(limit, asked).await.ok()?
    }

    pub(super) async fn with_node<R: Send + 'static>(
        &self,
        function: impl FnOnce(&mut TaskContext<'_>) -> R + Send + 'static,
    ) -> Option<R> {
        with_node(&self.0.upgrade()?, function).await.ok()
    }

    pub(super) fn voter(&self, id: VoterId, node: Key) -> Remote {
        Remote { peers: self.clone(), id, node }
    }
}

/// A voter on another node.
pub(super) struct Remote {
    peers: Peers,
    pub(super) id: VoterId,
    node: Key,
}

impl Remote {
    pub(super) async fn ask(&self, rpc: Rpc, limit: Duration) -> Option<Answer> {
        self.peers.ask(self.node, &Request::Voter(self.id, Box::new(rpc)), limit).await
    }
}

impl RaftNetworkFactory<Types> for Peers {
    type Network = Remote;

    async fn new_client(&mut self, id: VoterId, node: &Key) -> Remote {
        self.voter(id, *node)
    }
}

type Failed<E = openraft::error::Infallible> = RPCError<VoterId, Key, RaftError<VoterId, E>>;

fn no_answer<E: std::error::Error>() -> Failed<E> {
    RPCError::Unreachable(Unreachable::new(&AnyError::error("the voter did not answer")))
}

impl RaftNetwork<Types> for Remote {
    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<Types>,
        option: RPCOption,
    ) -> Result<AppendEntriesResponse<VoterId>, Failed> {
        match self.ask(Rpc::Append(request), option.hard_ttl()).await {
            Some(Answer::Append(answer)) => Ok(answer),
            _ => Err(no_answer()),
        }
    }

    async fn install_snapshot(
        &mut self,
        request: InstallSnapshotRequest<Types>,
        option: RPCOption,
    ) -> Result<InstallSnapshotResponse<VoterId>, Failed<InstallSnapshotError>> {
        match self.ask(Rpc::Snapshot(request), option.hard_ttl()).await {
            Some(Answer::Snapshot(Ok(answer))) => Ok(answer),
            Some(Answer::Snapshot(Err(error))) => {
                Err(RemoteError::new(self.id, RaftError::APIError(error)).into())
            }
            _ => {
                // openraft repeats a part of a snapshot without a pause.
                tokio::time::sleep(RETRY).await;
                Err(no_answer())
            }
        }
    }

    async fn vote(
        &mut self,
        request: VoteRequest<VoterId>,
        option: RPCOption,
    ) -> Result<VoteResponse<VoterId>, Failed> {
        match self.ask(Rpc::Vote(request), option.hard_ttl()).await {
            Some(Answer::Vote(answer)) => Ok(answer),
            _ => Err(no_answer()),
        }
    }

    fn backoff(&self) -> Backoff {
        Backoff::new(std::iter::repeat(RETRY))
    }
}
