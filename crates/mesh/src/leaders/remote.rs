//! openraft's network: sends its calls to the other voters over the mesh's links.

use std::time::Duration;

use openraft::error::{InstallSnapshotError, RPCError, RaftError, RemoteError, Unreachable};
use openraft::network::{Backoff, RPCOption};
use openraft::raft::{
    AppendEntriesRequest, AppendEntriesResponse, InstallSnapshotRequest, InstallSnapshotResponse,
    VoteRequest, VoteResponse,
};
use openraft::{EntryPayload, RaftNetwork, RaftNetworkFactory};

use crate::node_task::NodeHandle;
use crate::node_task::budget::Class;
use crate::protocol::{Command, NodeKey, RequestError, Rpc, Typed, Types, VoterId, typed};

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

    pub(super) fn ask<R>(
        &self,
        rpc: Typed<R, Rpc>,
        limit: Duration,
    ) -> impl Future<Output = Result<R, RequestError>> {
        self.handle.ask(self.node, rpc.for_voter(self.id), limit)
    }
}

/// Gives openraft a [`Remote`] for each other voter.
pub(super) struct Peers(pub(super) NodeHandle);

impl RaftNetworkFactory<Types> for Peers {
    type Network = Remote;

    async fn new_client(&mut self, id: VoterId, node: &NodeKey) -> Remote {
        Remote::new(&self.0, id, *node)
    }
}

type Failed<E = openraft::error::Infallible> = RPCError<VoterId, NodeKey, RaftError<VoterId, E>>;

fn unreachable<E: std::error::Error>(error: RequestError) -> Failed<E> {
    RPCError::Unreachable(Unreachable::new(&error))
}

impl RaftNetwork<Types> for Remote {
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
        self.handle.admit(self.node, Class::Log, bytes).await;
        self.ask(typed::append(request), option.hard_ttl()).await.map_err(unreachable)
    }

    async fn install_snapshot(
        &mut self,
        request: InstallSnapshotRequest<Types>,
        option: RPCOption,
    ) -> Result<InstallSnapshotResponse<VoterId>, Failed<InstallSnapshotError>> {
        self.handle.admit(self.node, Class::Log, request.data.len()).await;
        match self.ask(typed::snapshot(request), option.hard_ttl()).await {
            Ok(Ok(answer)) => Ok(answer),
            Ok(Err(error)) => Err(RemoteError::new(self.id, RaftError::APIError(error)).into()),
            Err(error) => {
                // openraft repeats a part of a snapshot without a pause.
                tokio::time::sleep(RETRY).await;
                Err(unreachable(error))
            }
        }
    }

    async fn vote(
        &mut self,
        request: VoteRequest<VoterId>,
        option: RPCOption,
    ) -> Result<VoteResponse<VoterId>, Failed> {
        self.ask(typed::vote(request), option.hard_ttl()).await.map_err(unreachable)
    }

    fn backoff(&self) -> Backoff {
        Backoff::new(std::iter::repeat(RETRY))
    }
}
