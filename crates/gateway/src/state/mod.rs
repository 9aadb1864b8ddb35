//! The nodes that are served, and the state that the server keeps for their clients.

mod host;
pub(crate) mod kept;
mod nodes;
mod page_tokens;
mod processes;
pub(crate) mod replays;
mod seen;
mod token_rights;
mod tokens;
pub(crate) mod updates;
pub(crate) mod workers;

use std::path::Path;
use std::sync::Arc;

use knhk_mesh::Mesh;
use knhk_mesh::health::QuotaKind;
use knhk_mesh::refusals::RefusalLog;
use tokio::sync::{Mutex, OwnedSemaphorePermit, Semaphore, mpsc};
use tokio::time::Instant;

pub(crate) use host::Host;
pub use nodes::Nodes;
use page_tokens::LazySecret;
pub use token_rights::TokenRights;
pub use tokens::{AGENT_TOKEN_PREFIX, MAX_TOKENS};
pub(crate) use tokens::{AgentToken, Tokens};

use crate::error::{Code, Error};
use crate::types::Access;
use crate::types::faults::Asked;
use crate::types::picture::Picture;

/// The limit on persistent connections, which are long ones and those with a waiting request. It is
/// lower if the process may open fewer files.
pub const MAX_CONNECTIONS: usize = 16_384;
/// The limit on streams and waiting requests, as a multiple of the limit on connections.
const STREAMS_PER_CONNECTION: usize = 4;

/// What the server gives access to.
#[derive(Clone)]
pub struct Served {
    pub(crate) nodes: Nodes,
    /// The task that injects faults, in `knhk-mesh dev` only.
    pub(crate) faults: Option<mpsc::Sender<Asked>>,
    connections: PermitPool,
    streams: PermitPool,
    pub(crate) access: Option<Arc<Access>>,
    pub(crate) tokens: Arc<Tokens>,
    /// The secret that has the rights of the node's token, and may also freeze members.
    pub(crate) freeze_token: LazySecret,
    /// The cached picture, and when it expires.
    pub(crate) picture: Arc<Mutex<Option<(Picture, Instant)>>>,
    pub(crate) refusals: Arc<RefusalLog>,
    pub(crate) kept: Arc<kept::KeptAttempts>,
    pub(crate) replays: Arc<replays::Replays>,
}

/// A semaphore that fails with `busy` instead of waiting.
#[derive(Clone)]
struct PermitPool {
    free: Arc<Semaphore>,
    limit: usize,
}

impl PermitPool {
    fn new(limit: usize) -> Self {
        PermitPool { free: Arc::new(Semaphore::new(limit)), limit }
    }

    fn take(&self, what: &str, help: &str) -> Result<OwnedSemaphorePermit, Error> {
        Arc::clone(&self.free).try_acquire_owned().map_err(|_| {
            let message = format!("this node has reached its limit of {} {what}", self.limit);
            Error::with_code(Code::Busy, message, help)
        })
    }
}

impl Served {
    /// The nodes of a process, and the channel to the task that makes faults between them.
    #[must_use]
    pub fn new(nodes: Nodes, faults: Option<mpsc::Sender<Asked>>) -> Self {
        Served::with_limit(nodes, faults, MAX_CONNECTIONS)
    }

    /// Like [`Served::new`], with a lower limit on persistent `connections`. Each needs an open
    /// file, and each listener needs 256 more.
    #[must_use]
    pub fn with_limit(
        nodes: Nodes,
        faults: Option<mpsc::Sender<Asked>>,
        connections: usize,
    ) -> Self {
        let connections = PermitPool::new(connections.min(MAX_CONNECTIONS));
        let streams = PermitPool::new(connections.limit * STREAMS_PER_CONNECTION);
        for (_, node) in nodes.running() {
            node.count_places([
                (QuotaKind::Connections, Arc::clone(&connections.free), connections.limit),
                (QuotaKind::Streams, Arc::clone(&streams.free), streams.limit),
            ]);
        }
        let served = Served {
            nodes,
            faults,
            connections,
            streams,
            access: None,
            tokens: Arc::default(),
            freeze_token: LazySecret::default(),
            picture: Arc::default(),
            refusals: Arc::default(),
            kept: Arc::default(),
            replays: Arc::default(),
        };
        served.report_tokens();
        served
    }

    fn report_tokens(&self) {
        for (_, node) in self.nodes.running() {
            let tokens = Arc::clone(&self.tokens);
            let measure = move || (tokens.count(), tokens::MAX_TOKENS);
            node.report_quota(QuotaKind::Tokens, Box::new(measure));
        }
    }

    /// Reads the agent tokens in `file`, and keeps new ones there. Without this, they end with the
    /// process. Call it before this value is cloned.
    ///
    /// # Errors
    /// The file cannot be read. All else is served, but no agent token works or can be made.
    pub fn keep_tokens_in(&mut self, file: &Path) -> Result<(), Error> {
        self.tokens = Arc::new(Tokens::load(file));
        self.report_tokens();
        self.tokens.check_file()
    }

    /// Lets the clients of the socket ask for the address on loopback and its token.
    #[must_use]
    pub fn with_access(self, access: Access) -> Self {
        Served { access: Some(Arc::new(access)), ..self }
    }

    /// Returns a permit for a stream, or for a request that waits.
    pub(crate) fn stream_permit(&self) -> Result<OwnedSemaphorePermit, Error> {
        self.streams.take("streams and waiting requests", "end some of them, or try again later")
    }

    /// Returns a permit for a persistent connection.
    pub(crate) fn connection_permit(&self) -> Result<OwnedSemaphorePermit, Error> {
        let help = match self.connections.limit {
            MAX_CONNECTIONS => "end some agents, or connect further ones to another node",
            _ => "end some agents, or raise the hard limit of open files and restart the node",
        };
        self.connections.take("connections of agents", help)
    }

    /// Whether so few persistent connections are open that idle ones keep nobody out.
    pub(crate) fn has_spare_connections(&self) -> bool {
        self.connections.free.available_permits() > self.connections.limit / 2
    }

    /// Node `i`.
    pub(crate) fn node(&self, i: usize) -> Result<Mesh, Error> {
        let all = self.nodes.len();
        if i >= all {
            let help = match all {
                0 | 1 => "leave out the number: only `knhk-mesh dev` has several nodes".into(),
                _ => format!("choose a number from 0 to {}", all - 1),
            };
            return Err(Error::with_code(
                Code::NotFound,
                format!("this process has no node {i}"),
                &help,
            ));
        }
        self.nodes.get(i).ok_or_else(|| {
            let help = "restart it with `knhk-mesh chaos heal`";
            Error::with_code(Code::Unreachable, format!("node {i} was killed"), help)
        })
    }
}

impl From<Mesh> for Served {
    fn from(node: Mesh) -> Self {
        Served::new(Nodes::new(vec![node]), None)
    }
}
