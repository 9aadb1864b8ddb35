//! openraft's network: sends its calls to the other voters over the mesh's links.
//!
//! After each commit, openraft sends an append without entries to tell it. That one is held back,
//! because the next entries usually follow soon and tell it too. A follower that the
//! majority does not need gets its entries in larger batches (ADR 0102).

use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use knhk_mesh_base::future::boxed;
use knhk_mesh_node::node_task::NodeHandle;
use knhk_mesh_node::node_task::budget::Class;
use openraft::error::{
    Fatal, InstallSnapshotError, RPCError, RaftError, ReplicationClosed, StreamingError,
    Unreachable,
};
use openraft::network::{Backoff, RPCOption};
use openraft::raft::{
    AppendEntriesRequest, AppendEntriesResponse, InstallSnapshotRequest, InstallSnapshotResponse,
    SnapshotResponse, VoteRequest, VoteResponse,
};
use openraft::{EntryPayload, LogId, RaftNetwork, RaftNetworkFactory, Snapshot, Vote};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until};

use super::comparison::Comparison;
use super::log::{BYTES_PER_REQUEST, Log, read_part};
use crate::dropped::Dropped;
use crate::protocol::{Command, NodeKey, RequestError, Rpc, Typed, Types, VoterId, typed};
use crate::settings::LeaderSettings;
use crate::timeouts::{Progress, until_new_link, until_overdue};

/// The pause after a voter did not take entries.
const RETRY: Duration = Duration::from_millis(100);
/// The shortest time between two appends to a follower that the majority does not need.
const BATCH_INTERVAL: Duration = Duration::from_millis(20);
/// The longest wait for a transfer on a link that works, in multiples of its first timeout.
const MAX_TIMEOUTS: u32 = 32;
/// The fewest short entries in an append that count as a backlog.
const MIN_BACKLOG: usize = 100;
/// After a refusal, an append of this size is preceded by an empty one.
const BYTES_PER_PROBE: usize = 1 << 10;
/// How often a chunk of a snapshot is sent before the snapshot begins again.
const CHUNK_TRIES: u32 = 5;
/// The most chunks in flight. They are more than the link's budget allows at a round trip of
/// 200 ms.
const MAX_WINDOW: usize = 8;
/// The window shrinks while chunks take this much more than twice as long as the fastest one.
/// Pacing alone spreads a window over one round trip.
const MAX_QUEUE_DELAY: Duration = Duration::from_millis(100);

/// A voter on another node.
#[derive(Clone)]
pub(crate) struct Remote {
    handle: NodeHandle,
    pub(crate) id: VoterId,
    pub(crate) node: NodeKey,
}

impl Remote {
    pub(crate) fn new(handle: &NodeHandle, id: VoterId, node: NodeKey) -> Self {
        Remote { handle: handle.clone(), id, node }
    }

    pub(crate) fn ask<R>(
        &self,
        rpc: Typed<R, Rpc>,
        limit: Duration,
    ) -> impl Future<Output = Result<R, RequestError>> {
        self.handle.ask(self.node, rpc.for_voter(self.id), limit)
    }
}

/// Gives openraft a [`Replica`] for each other member of the group.
#[derive(Clone)]
pub(crate) struct Peers {
    pub(crate) handle: NodeHandle,
    pub(crate) settings: LeaderSettings,
    pub(crate) log: Log,
    pub(crate) catch_up: Arc<Progress>,
    pub(crate) comparison: Arc<Comparison>,
}

impl RaftNetworkFactory<Types> for Peers {
    type Network = Replica;

    async fn new_client(&mut self, id: VoterId, node: &NodeKey) -> Replica {
        let remote = Remote::new(&self.handle, id, *node);
        let peers = self.clone();
        let commit_timer = JoinSet::new();
        Replica {
            remote,
            peers,
            timeouts: 1,
            was_refused: false,
            matched: None,
            taken: None,
            commit_timer,
        }
    }
}

/// The receiver of openraft's calls.
pub(crate) struct Replica {
    remote: Remote,
    peers: Peers,
    /// For how many timeouts an append is awaited. It doubles while that is not enough.
    timeouts: u32,
    /// Whether the receiver has refused the last append, as a node does that has lost this log.
    was_refused: bool,
    /// The last entry of the last append that the receiver has taken. An append that begins
    /// elsewhere is part of openraft's search for the end of the receiver's log.
    matched: Option<LogId<VoterId>>,
    /// Set if the last append that was sent had only batches, and was taken.
    taken: Option<Taken>,
    /// Sends the append that was held back, unless another one comes first.
    commit_timer: JoinSet<()>,
}

/// The last entry that a receiver has taken, and the last commit that openraft has told it.
#[derive(Clone, Copy)]
struct Taken {
    last: LogId<VoterId>,
    committed: Option<LogId<VoterId>>,
}

impl Replica {
    /// Whether `request` only tells that batches are committed which the receiver has. A replica
    /// serves one term of its leader.
    fn only_tells_commit(&self, request: &AppendEntriesRequest<Types>) -> bool {
        self.taken.is_some_and(|Taken { last, committed }| {
            request.entries.is_empty()
                && request.prev_log_id == Some(last)
                && request.leader_commit > committed
        })
    }

    /// Sends `request` after a delay. If it is lost, the answer to a heartbeat shows that.
    fn hold_back(&mut self, request: AppendEntriesRequest<Types>) {
        let remote = self.remote.clone();
        let settings = self.peers.settings;
        self.commit_timer.spawn(boxed(async move {
            sleep(settings.heartbeat / 4).await;
            let sent = remote.ask(typed::append(request), settings.failover).await;
            sent.or_debug("a follower was not told of a commit");
        }));
    }

    /// Delays the next append if the last one was committed without this follower. When another
    /// follower fails, a commit waits for one such pause.
    async fn pause_unless_needed(&self, sent: Instant) {
        let applied = self.peers.log.state().last_applied();
        if self.taken.is_some_and(|taken| applied >= Some(taken.last)) {
            sleep_until(sent + BATCH_INTERVAL.min(self.peers.settings.heartbeat / 4)).await;
        }
    }

    fn timeout(&self) -> Duration {
        5 * self.peers.settings.silence()
    }

    /// Sends entries or a chunk. While the link works, this waits for up to so many `timeouts`.
    async fn transfer<R>(&self, rpc: Typed<R, Rpc>, timeouts: u32) -> Result<R, RequestError> {
        let Remote { handle, node, .. } = &self.remote;
        let timeout = self.timeout();
        if !self.peers.comparison.allows(*node) {
            return Err(RequestError::Refused);
        }
        tokio::select! {
            biased;
            answer = self.remote.ask(rpc, MAX_TIMEOUTS * timeout) => answer,
            () = until_overdue(handle, *node, timeout, timeouts * timeout) => {
                Err(RequestError::Timeout)
            }
            () = until_new_link(handle, *node) => Err(RequestError::Timeout),
        }
    }

    /// Sends `request` without its entries. Appends for a log that was lost, or that ends before
    /// them, would otherwise fill the line over which the node's new log has to catch up.
    async fn probe(
        &mut self,
        request: &AppendEntriesRequest<Types>,
    ) -> Result<AppendEntriesResponse<VoterId>, RequestError> {
        let empty = AppendEntriesRequest {
            vote: request.vote,
            prev_log_id: request.prev_log_id,
            entries: Vec::new(),
            leader_commit: None,
        };

        let answer = self.transfer(typed::append(empty), self.timeouts).await;
        if matches!(answer, Err(RequestError::Timeout)) {
            self.timeouts = MAX_TIMEOUTS.min(2 * self.timeouts);
        }
        answer
    }

    /// Returns the receiver's vote, and the time that the chunk took.
    async fn send_chunk(
        &self,
        chunk: InstallSnapshotRequest<Types>,
    ) -> Result<(Vote<VoterId>, Duration), RequestError> {
        for tries in 0..CHUNK_TRIES {
            self.peers.handle.admit(self.remote.node, Class::Log, chunk.data.len()).await;
            // The answer to the last chunk comes when the whole snapshot is on disk.
            let timeouts = if chunk.done { MAX_TIMEOUTS } else { 2 << tries };
            let sent = Instant::now();
            match self.transfer(typed::snapshot(chunk.clone()), timeouts).await {
                Ok(Ok(answer)) => {
                    self.peers.catch_up.advance();
                    return Ok((answer.vote, sent.elapsed()));
                }
                // The receiver has restarted, and lacks the earlier chunks.
                Ok(Err(_)) => return Err(RequestError::Refused),
                Err(error) if error.is_transient() => sleep(RETRY).await,
                Err(error) => return Err(error),
            }
        }
        Err(RequestError::Timeout)
    }

    /// Sends a snapshot with a sliding window, and returns the greater vote of the two voters.
    ///
    /// openraft writes each chunk at its offset, so their order does not matter. But the first one
    /// opens the snapshot and the last one installs it, so these two are sent alone.
    async fn send_snapshot(
        &self,
        vote: Vote<VoterId>,
        Snapshot { meta, snapshot }: Snapshot<Types>,
    ) -> Result<Vote<VoterId>, RequestError> {
        let unreadable = |error: io::Error| {
            tracing::warn!(target: "knhk_mesh", %error, "a snapshot cannot be read");
            RequestError::Unreadable
        };
        let bytes = snapshot.into_reader().map_err(unreadable)?;
        let (mut rest, mut data) = read_part(bytes, BYTES_PER_REQUEST).await.map_err(unreadable)?;
        let mut next_offset = Some(0);
        let mut window = 1;
        let mut fastest = Duration::MAX;
        let mut in_flight = FuturesUnordered::new();
        loop {
            while let Some(offset) = next_offset
                && in_flight.len() < window
                && (data.len() == BYTES_PER_REQUEST || in_flight.is_empty())
            {
                // A short chunk is the last, also if it is empty.
                let done = data.len() < BYTES_PER_REQUEST;
                let chunk = InstallSnapshotRequest { vote, meta: meta.clone(), offset, data, done };
                in_flight.push(self.send_chunk(chunk));
                (rest, data) = read_part(rest, BYTES_PER_REQUEST).await.map_err(unreadable)?;
                next_offset = (!done).then_some(offset + BYTES_PER_REQUEST as u64);
            }
            let Some(answer) = in_flight.next().await else { return Ok(vote) };
            let (theirs, took) = answer?;
            if theirs > vote {
                return Ok(theirs);
            }
            fastest = fastest.min(took);
            window = if took <= 2 * fastest + MAX_QUEUE_DELAY { window + 1 } else { window - 1 };
            window = window.clamp(1, MAX_WINDOW);
        }
    }
}

type Failed<E = openraft::error::Infallible> = RPCError<VoterId, NodeKey, RaftError<VoterId, E>>;

fn unreachable<E: std::error::Error>(error: RequestError) -> Failed<E> {
    RPCError::Unreachable(Unreachable::new(&error))
}

impl RaftNetwork<Types> for Replica {
    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<Types>,
        _: RPCOption,
    ) -> Result<AppendEntriesResponse<VoterId>, Failed> {
        self.commit_timer.abort_all();
        while self.commit_timer.try_join_next().is_some() {}
        let committed = request.leader_commit;
        if self.only_tells_commit(&request) {
            self.taken = self.taken.map(|it| Taken { committed, ..it });
            self.hold_back(request);
            return Ok(AppendEntriesResponse::Success);
        }
        self.taken = None;
        // A new leader, a hand-over or a change of the voters is told at once.
        let are_batches = request.entries.iter().all(|entry| match &entry.payload {
            EntryPayload::Normal(batch) => !matches!(
                batch.commands[..],
                [Command::Tick]
                    | [Command::LeaderTime { .. }, Command::Tick]
                    | [Command::Begin { .. }, ..]
            ),
            _ => false,
        });
        let last_batch = match request.entries.last() {
            Some(entry) if are_batches => Some(entry.log_id),
            _ => None,
        };
        let commands = request.entries.iter().flat_map(|entry| match &entry.payload {
            EntryPayload::Normal(batch) => &batch.commands[..],
            _ => &[],
        });
        let bytes: usize = commands.map(Command::weight).sum();
        // A learner is always a few entries behind a busy leader, which is no backlog.
        let is_backlog = (bytes >= BYTES_PER_REQUEST || request.entries.len() >= MIN_BACKLOG)
            && request.entries.last().is_some_and(|last| Some(last.log_id) < request.leader_commit);
        let is_search = is_backlog && request.prev_log_id != self.matched;
        if is_search || (self.was_refused && bytes >= BYTES_PER_PROBE) {
            let answer = Box::pin(self.probe(&request)).await.map_err(unreachable)?;
            // A conflict depends only on the entry before the append.
            if matches!(answer, AppendEntriesResponse::Conflict) {
                return Ok(answer);
            }
        }

        self.peers.handle.admit(self.remote.node, Class::Log, bytes).await;
        let end = request.entries.last().map(|last| last.log_id).or(request.prev_log_id);
        let sent = Instant::now();
        // Boxed, because openraft moves the future of each call several times.
        let answer = Box::pin(self.transfer(typed::append(request), self.timeouts)).await;
        self.was_refused = matches!(answer, Err(RequestError::Refused));
        match answer {
            Err(RequestError::Timeout) => self.timeouts = MAX_TIMEOUTS.min(2 * self.timeouts),
            Ok(_) if sent.elapsed() < self.timeout() => self.timeouts = 1,
            _ => {}
        }
        if matches!(answer, Ok(AppendEntriesResponse::Success)) {
            self.matched = end;
            if is_backlog {
                self.peers.catch_up.advance();
            }
            // openraft counts the leader's own copy already.
            self.peers.log.until_synced().await.map_err(|why| Unreachable::new(&why))?;
            // A learner gets no heartbeats, which would show that a late commit was lost.
            let is_voter = self.peers.log.is_voter(self.remote.id);
            self.taken = match last_batch {
                Some(last) if is_voter => Some(Taken { last, committed }),
                _ => None,
            };
            if !is_backlog {
                self.pause_unless_needed(sent).await;
            }
        }
        answer.map_err(unreachable)
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote<VoterId>,
        snapshot: Snapshot<Types>,
        cancel: impl Future<Output = ReplicationClosed> + Send + 'static,
        _: RPCOption,
    ) -> Result<SnapshotResponse<VoterId>, StreamingError<Types, Fatal<VoterId>>> {
        tokio::select! {
            biased;
            closed = cancel => Err(closed.into()),
            sent = self.send_snapshot(vote, snapshot) => match sent {
                Ok(vote) => Ok(SnapshotResponse::new(vote)),
                Err(error) => Err(Unreachable::new(&error).into()),
            },
        }
    }

    async fn install_snapshot(
        &mut self,
        chunk: InstallSnapshotRequest<Types>,
        _: RPCOption,
    ) -> Result<InstallSnapshotResponse<VoterId>, Failed<InstallSnapshotError>> {
        let sent = self.send_chunk(chunk).await;
        sent.map(|(vote, _)| InstallSnapshotResponse { vote }).map_err(unreachable)
    }

    /// A late vote counts as long as its election lasts, which openraft checks.
    async fn vote(
        &mut self,
        request: VoteRequest<VoterId>,
        _: RPCOption,
    ) -> Result<VoteResponse<VoterId>, Failed> {
        let limit = self.peers.settings.longest_wait();
        self.peers.log.observe_vote(request.vote);
        self.remote.ask(typed::vote(request), limit).await.map_err(unreachable)
    }

    fn backoff(&self) -> Backoff {
        Backoff::new(std::iter::repeat(RETRY))
    }
}
