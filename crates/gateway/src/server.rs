//! The server. Each listener serves at most 256 connections at a time, and closes those without a
//! request after 30 s, so that others get their turn. A request ends when its client goes away.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use hyper::server::conn::http1;
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use knhk_mesh::Mesh;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::UnixListener;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio::task::JoinSet;

use crate::error::Error;
use crate::faults::Asked;
use crate::loopback::Access;
use crate::nodes::Nodes;
use crate::routes;

/// The most connections. Further ones wait until one of them ends.
const MAX_CONNECTIONS: usize = 256;
/// The most connections that watch keys or topics. The others are left for short requests.
const MAX_WATCHES: usize = 128;
/// The most bytes in the head of a request, which is read before its token is checked.
const MAX_HEAD: usize = 64 << 10;
/// The time without a request after which a connection is closed.
const IDLE: Duration = Duration::from_secs(30);
/// The pause after the system refused a connection, mostly because too many files are open.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// What the server gives access to.
#[derive(Clone)]
pub struct Served {
    pub(crate) nodes: Nodes,
    /// The task that makes faults, in `knhk-mesh dev` only.
    pub(crate) faults: Option<mpsc::Sender<Asked>>,
    watches: Arc<Semaphore>,
    pub(crate) access: Option<Arc<Access>>,
    pub(crate) picture: crate::picture::Cache,
}

impl Served {
    /// The nodes of a process, and the channel to the task that makes faults between them.
    #[must_use]
    pub fn new(nodes: Nodes, faults: Option<mpsc::Sender<Asked>>) -> Self {
        let watches = Arc::new(Semaphore::new(MAX_WATCHES));
        for (_, node) in nodes.running() {
            node.count_streams(Arc::clone(&watches), MAX_WATCHES);
        }
        Served { nodes, faults, watches, access: None, picture: Arc::default() }
    }

    /// Lets the clients of the socket ask for the address on loopback and its token.
    #[must_use]
    pub fn with_access(self, access: Access) -> Self {
        Served { access: Some(Arc::new(access)), ..self }
    }

    /// A place among the connections that get events.
    pub(crate) fn place_for_events(&self) -> Result<OwnedSemaphorePermit, Error> {
        Arc::clone(&self.watches).try_acquire_owned().map_err(|_| {
            let help = "end a `knhk-mesh watch` or `knhk-mesh sub`, or try again later";
            Error::new("busy", "too many programs watch this node", help)
        })
    }

    /// Node `i`.
    pub(crate) fn node(&self, i: usize) -> Result<Mesh, Error> {
        let all = self.nodes.len();
        if i >= all {
            let help = format!("choose a number from 0 to {}", all.saturating_sub(1));
            return Err(Error::new("not_found", format!("this process has no node {i}"), &help));
        }
        self.nodes.get(i).ok_or_else(|| {
            let help = "restart it with `knhk-mesh chaos heal`";
            Error::new("unreachable", format!("node {i} was killed"), help)
        })
    }
}

impl From<Mesh> for Served {
    fn from(node: Mesh) -> Self {
        Served::new(Nodes::new(vec![node]), None)
    }
}

/// Answers the requests that arrive at `listener`. Dropping the future closes all connections.
pub async fn serve(listener: UnixListener, served: Served) {
    let accept = || async { Ok(listener.accept().await?.0) };
    serve_connections(accept, routes::router(served)).await;
}

pub(crate) async fn serve_connections<S, F>(accept: impl Fn() -> F, router: Router)
where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    F: Future<Output = io::Result<S>>,
{
    let room = Arc::new(Semaphore::new(MAX_CONNECTIONS));
    let service = TowerToHyperService::new(router);
    let mut connections = JoinSet::new();
    loop {
        while connections.try_join_next().is_some() {}
        // The semaphore is never closed.
        let Ok(place) = Arc::clone(&room).acquire_owned().await else { return };
        let Ok(stream) = accept().await else {
            tokio::time::sleep(ACCEPT_PAUSE).await;
            continue;
        };
        let connection = http1::Builder::new()
            .timer(TokioTimer::new())
            .header_read_timeout(IDLE)
            .max_buf_size(MAX_HEAD)
            .serve_connection(TokioIo::new(stream), service.clone());
        connections.spawn(async move {
            // An error means that the client closed the connection, or sent something else.
            let _ = connection.await;
            drop(place);
        });
    }
}
