//! Carries the requests of openraft to the other voters.

use std::time::Duration;

use openraft::error::{InstallSnapshotError, RPCError, RaftError, RemoteError, Unreachable};
use openraft::network::{Backoff, RPCOption};
use openraft::raft::{
    AppendEntriesRequest, AppendEntriesResponse, InstallSnapshotRequest, InstallSnapshotResponse,
    VoteRequest, VoteResponse,
};
use openraft::{AnyError, EntryPayload, RaftNetwork, RaftNetworkFactory};

use super::pace::Pace;
use crate::node_task::NodeHandle;
use crate::protocol::{Answer, Command, NodeKey, Request, Rpc, Types, VoterId};

/// The pause after a voter did not take entries.
const RETRY: Duration = Duration::from_millis(100);

/// A voter on another node.
pub(crate) struct Remote {
    handle: NodeHandle,
    pub(super) id: VoterId,
    node: NodeKey,
}

impl Remote {
    pub(super) fn new(handle: &NodeHandle, id: VoterId, node: NodeKey) -> Self {
        Remote { handle: handle.clone(), id, node }
    }

    pub(super) async fn ask(&self, rpc: Rpc, limit: Duration) -> Option<Answer> {
        self.handle.ask(self.node, &Request::Voter(self.id, Box::new(rpc)), limit).await
    }
}

/// The way to all other voters, which allow this node `rate` messages a second.
pub(super) struct Peers {
    pub(super) handle: NodeHandle,
    pub(super) rate: u32,
}

/// A voter that gets the log.
pub(super) struct Follower {
    remote: Remote,
    pace: Pace,
}

impl RaftNetworkFactory<Types> for Peers {
    type Network = Follower;

    async fn new_client(&mut self, id: VoterId, node: &NodeKey) -> Follower {
        Follower { remote: Remote::new(&self.handle, id, *node), pace: Pace::of_log(self.rate) }
    }
}

type Failed<E = openraft::error::Infallible> = RPCError<VoterId, NodeKey, RaftError<VoterId, E>>;

fn no_answer<E: std::error::Error>() -> Failed<E> {
    RPCError::Unreachable(Unreachable::new(&AnyError::error("the voter did not answer")))
}

impl RaftNetwork<Types> for Follower {
    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<Types>,
        option: RPCOption,
    ) -> Result<AppendEntriesResponse<VoterId>, Failed> {
        let commands = request.entries.iter().flat_map(|entry| match &entry.payload {
            EntryPayload::Normal(batch) => &batch.commands[..],
            _ => &[],
        });
        let bytes = commands.map(Command::weight).sum();
        self.pace.admit(bytes).await;
        match self.remote.ask(Rpc::Append(request), option.hard_ttl()).await {
            Some(Answer::Append(answer)) => Ok(answer),
            _ => Err(no_answer()),
        }
    }

    async fn install_snapshot(
        &mut self,
        request: InstallSnapshotRequest<Types>,
        option: RPCOption,
    ) -> Result<InstallSnapshotResponse<VoterId>, Failed<InstallSnapshotError>> {
        self.pace.admit(request.data.len()).await;
        match self.remote.ask(Rpc::Snapshot(request), option.hard_ttl()).await {
            Some(Answer::Snapshot(Ok(answer))) => Ok(answer),
            Some(Answer::Snapshot(Err(error))) => {
                Err(RemoteError::new(self.remote.id, RaftError::APIError(error)).into())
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
        match self.remote.ask(Rpc::Vote(request), option.hard_ttl()).await {
            Some(Answer::Vote(answer)) => Ok(answer),
            _ => Err(no_answer()),
        }
    }

    fn backoff(&self) -> Backoff {
        Backoff::new(std::iter::repeat(RETRY))
    }
}
