//! The server: its listeners, and the limits of their connections.
//!
//! There are two pools of connection permits. A new connection is *short*: each listener serves 256
//! of these at a time, and closes them after 30 s without a request. When a connection is upgraded
//! to a long one, or makes a request that waits, it becomes *persistent* and moves to the much
//! larger pool of [`Served`]. So a node that is full of waiting agents still answers `status`, and
//! a client without the token can only use short permits.

mod http;
mod long;
mod loopback;
mod page;
mod unix_socket;

use std::io;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use futures_util::future::BoxFuture;
use futures_util::stream::{self, BoxStream, StreamExt};
use hyper::HeaderMap;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::{Service, service_fn};
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::UnixListener;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};
use tokio::task::JoinSet;

pub use loopback::{Loopback, Token};

use crate::error::Error;
use crate::operation::Origin;
use crate::state::{AgentToken, Served};
use unix_socket::UnixSocket;

/// Limit for each listener. Further connections wait in the listen backlog.
const MAX_SHORT_CONNECTIONS: usize = 256;
/// Limit on the request line and headers, which are read before the token is checked.
const MAX_HEAD_BYTES: usize = 64 << 10;
/// An HTTP connection is closed after this long without a request.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);
/// The delay after `accept` fails, mostly for lack of file descriptors.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// Answers the requests that arrive at `listener`. Dropping the future closes all connections.
pub async fn serve(listener: UnixListener, served: Served) {
    serve_socket(listener, served).await;
}

/// Boxed, so that the server is compiled in this crate and not in its caller.
fn serve_socket(listener: UnixListener, served: Served) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        let accept = || async { UnixSocket::new(listener.accept().await?.0) };
        serve_connections(sockets(accept), http::router(page::files(), &served), served, true)
            .await;
    })
}

/// The state of a connection, which each of its requests has as an extension.
#[derive(Clone)]
struct Connection {
    /// Whether it arrived on the socket, which only the owner of the node can open.
    is_from_owner: bool,
    /// The agent token of its latest request. The connection ends with that token.
    token: watch::Sender<Option<Arc<AgentToken>>>,
    state: Arc<Mutex<State>>,
}

struct State {
    _permit: OwnedSemaphorePermit,
    is_short: bool,
    /// Present after the handshake of a long connection.
    upgrade: Option<(OnUpgrade, Origin)>,
}

impl Connection {
    /// Looks up the agent token of a request. Any other token is for the loopback port to check.
    fn authenticate(&self, served: &Served, headers: &HeaderMap) -> Result<Origin, Error> {
        let token = served.tokens.find(http::bearer(headers))?;
        if token.is_some() || self.token.borrow().is_some() {
            self.token.send_replace(token.clone());
        }
        let has_freeze_token = served.freeze_token.is(http::bearer(headers));
        Ok(Origin { is_socket: self.is_from_owner, has_freeze_token, token, workers: None })
    }

    /// Exchanges the short permit for a persistent one.
    fn make_persistent(&self, served: &Served) -> Result<(), Error> {
        let mut state = self.state.lock();
        if state.is_short {
            *state = State { _permit: served.connection_permit()?, is_short: false, upgrade: None };
        }
        Ok(())
    }
}

/// A connection of either listener. With its type erased, the HTTP server is compiled once.
trait Socket: AsyncRead + AsyncWrite + Unpin + Send {}

impl<S: AsyncRead + AsyncWrite + Unpin + Send> Socket for S {}

fn sockets<'a, S: Socket + 'static, F: Future<Output = io::Result<S>> + Send + 'a>(
    accept: impl Fn() -> F + Send + 'a,
) -> BoxStream<'a, io::Result<Box<dyn Socket>>> {
    let erased = |accepted: F| async { Ok(Box::new(accepted.await?) as Box<dyn Socket>) };
    stream::repeat_with(accept).then(erased).boxed()
}

async fn serve_connections(
    mut accepted: BoxStream<'_, io::Result<Box<dyn Socket>>>,
    router: Router,
    served: Served,
    is_from_owner: bool,
) {
    let short_permits = Arc::new(Semaphore::new(MAX_SHORT_CONNECTIONS));
    let mut connections = JoinSet::new();
    loop {
        while connections.try_join_next().is_some() {}
        // The semaphore is never closed.
        let Ok(permit) = Arc::clone(&short_permits).acquire_owned().await else { return };
        let Some(Ok(stream)) = accepted.next().await else {
            tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
            continue;
        };
        let state = Arc::new(Mutex::new(State { _permit: permit, is_short: true, upgrade: None }));
        let (token, latest) = watch::channel(None);
        let connection = Connection { is_from_owner, token, state };
        let router = router.clone();
        let served = served.clone();
        connections.spawn(async move {
            tokio::select! {
                // Nothing is sent after a revocation, not even to a client that reads slowly.
                biased;
                () = token_ended(latest) => {}
                () = serve_one(stream, connection, router, served) => {}
            }
        });
    }
}

/// Waits until the token that a connection uses is revoked or has expired.
async fn token_ended(mut latest: watch::Receiver<Option<Arc<AgentToken>>>) {
    loop {
        let token = latest.borrow_and_update().clone();
        let ended = async {
            match token {
                Some(token) => token.ended().await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            biased;
            Ok(()) = latest.changed() => {}
            () = ended => return,
        }
    }
}

async fn serve_one(
    stream: Box<dyn Socket>,
    connection: Connection,
    router: Router,
    served: Served,
) {
    let router = TowerToHyperService::new(router);
    let service = service_fn(|mut request: hyper::Request<Incoming>| {
        request.extensions_mut().insert(connection.clone());
        router.call(request)
    });
    let requests = http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(IDLE_TIMEOUT)
        .max_buf_size(MAX_HEAD_BYTES)
        .serve_connection(TokioIo::new(stream), service)
        .with_upgrades();
    // An error means that the client closed the connection, or did not speak HTTP.
    if Box::pin(requests).await.is_err() {
        return;
    }
    let Some((upgrade, origin)) = connection.state.lock().upgrade.take() else { return };
    if let Ok(stream) = upgrade.await {
        long::serve(TokioIo::new(stream), served, origin).await;
    }
}
