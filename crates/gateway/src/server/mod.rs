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
mod refusals;
mod unix_socket;

use std::io;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use axum::Router;
use futures_util::TryFutureExt;
use futures_util::future::BoxFuture;
use futures_util::stream::{self, BoxStream, StreamExt};
use hyper::HeaderMap;
use hyper::body::Incoming;
use hyper::header::HeaderValue;
use hyper::server::conn::http1;
use hyper::service::{Service, service_fn};
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use knhk_mesh::refusals::RefusalLog;
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::UnixListener;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};
use tokio::task::JoinSet;

pub use loopback::{Loopback, Token};

use crate::error::Error;
use crate::operation::{Entry, Origin};
use crate::state::{AgentToken, Served};
use crate::{operations, wire};
use loopback::Gate;
use refusals::{Peer, Sender};
use unix_socket::UnixSocket;

/// Limit for each listener. Further connections wait in the listen backlog.
const MAX_SHORT_CONNECTIONS: usize = 256;
/// Limit on the request line and headers, which are read before the token is checked.
const MAX_HEAD_BYTES: usize = 64 << 10;
/// An HTTP connection is closed after this long without a request.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);
/// The delay after `accept` fails, mostly for lack of file descriptors.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// Each operation with its path up to the parameter, which is too slow to find for each request.
static OPERATIONS: LazyLock<Vec<(&str, Entry)>> =
    LazyLock::new(|| operations::all().into_iter().map(|it| (it.route.start(), it)).collect());

/// Answers the requests that arrive at `listener`. Dropping the future closes all connections.
pub async fn serve(listener: UnixListener, served: Served) {
    serve_socket(listener, served).await;
}

/// Boxed, so that the server is compiled in this crate and not in its caller.
fn serve_socket(listener: UnixListener, served: Served) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        let accept = || async {
            let (stream, _) = listener.accept().await?;
            let pid = stream.peer_cred().ok().and_then(|credentials| credentials.pid());
            Ok(Accepted { stream: Box::new(UnixSocket::new(stream)?), peer: Peer::Socket { pid } })
        };
        let router = http::router(page::files(), &served);
        serve_connections(sockets(accept), router, served, None).await;
    })
}

/// The state of a connection, which each of its requests has as an extension.
#[derive(Clone)]
struct Connection {
    peer: Peer,
    /// The checks of its port on loopback.
    gate: Option<Arc<Gate>>,
    /// The agent token of its latest request. The connection ends with that token.
    token: watch::Sender<Option<Arc<AgentToken>>>,
    state: Arc<Mutex<State>>,
}

struct State {
    _permit: OwnedSemaphorePermit,
    is_short: bool,
    /// Present after the handshake of a long connection.
    upgrade: Option<Upgrade>,
}

struct Upgrade {
    stream: OnUpgrade,
    origin: Origin,
    sender: Arc<Sender>,
}

impl Connection {
    /// Whether it arrived on the socket, which only the owner of the node can open.
    const fn is_from_owner(&self) -> bool {
        matches!(self.peer, Peer::Socket { .. })
    }

    /// Names the sender of a request by its token.
    fn sender(&self, served: &Served, headers: &HeaderMap) -> Arc<Sender> {
        let secret = http::bearer(headers);
        let token = match served.tokens.find(secret) {
            Ok(Some(token)) => &token.describe(),
            Ok(None) if secret.is_empty() && self.is_from_owner() => "the owner",
            Ok(None) if secret.is_empty() => "no token",
            Ok(None) if served.freeze_token.is(secret) => "the freeze token",
            Ok(None) => match &self.gate {
                Some(gate) if gate.accepts(secret) => "the node's token",
                Some(_) => "a wrong token",
                None => "no agent token",
            },
            Err(_) => "an invalid agent token",
        };
        Sender::new(served, token, self.peer)
    }

    /// Looks up the agent token of a request. Any other token is for the loopback port to check.
    fn authenticate(&self, served: &Served, headers: &HeaderMap) -> Result<Origin, Error> {
        let token = served.tokens.find(http::bearer(headers))?;
        if token.is_some() || self.token.borrow().is_some() {
            self.token.send_replace(token.clone());
        }
        let has_freeze_token = served.freeze_token.is(http::bearer(headers));
        Ok(Origin { is_socket: self.is_from_owner(), has_freeze_token, token, workers: None })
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

struct Accepted {
    stream: Box<dyn Socket>,
    peer: Peer,
}

fn sockets<'a, F: Future<Output = io::Result<Accepted>> + Send + 'a>(
    accept: impl Fn() -> F + Send + 'a,
) -> BoxStream<'a, io::Result<Accepted>> {
    stream::repeat_with(accept).then(std::convert::identity).boxed()
}

async fn serve_connections(
    mut accepted: BoxStream<'_, io::Result<Accepted>>,
    router: Router,
    served: Served,
    gate: Option<Arc<Gate>>,
) {
    let short_permits = Arc::new(Semaphore::new(MAX_SHORT_CONNECTIONS));
    let mut connections = JoinSet::new();
    loop {
        while connections.try_join_next().is_some() {}
        // The semaphore is never closed.
        let Ok(permit) = Arc::clone(&short_permits).acquire_owned().await else { return };
        let Some(Ok(Accepted { stream, peer })) = accepted.next().await else {
            tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
            continue;
        };
        let state = Arc::new(Mutex::new(State { _permit: permit, is_short: true, upgrade: None }));
        let (token, latest) = watch::channel(None);
        let connection = Connection { peer, gate: gate.clone(), token, state };
        let router = router.clone();
        let served = served.clone();
        connections.spawn(async move {
            tokio::select! {
                // Nothing is sent after a revocation, not even to a client that reads slowly.
                biased;
                token = token_ended(latest) => {
                    let sender = Sender::new(&served, &token.describe(), peer);
                    sender.disconnected("its token is revoked or has expired");
                }
                () = serve_one(stream, connection, router, &served) => {}
            }
        });
    }
}

/// Waits until the token that a connection uses is revoked or has expired, and returns it.
async fn token_ended(mut latest: watch::Receiver<Option<Arc<AgentToken>>>) -> Arc<AgentToken> {
    loop {
        let token = latest.borrow_and_update().clone();
        let ended = async {
            let Some(token) = token else { return std::future::pending().await };
            token.ended().await;
            token
        };
        tokio::select! {
            biased;
            Ok(()) = latest.changed() => {}
            token = ended => return token,
        }
    }
}

async fn serve_one(
    stream: Box<dyn Socket>,
    connection: Connection,
    router: Router,
    served: &Served,
) {
    let router = TowerToHyperService::new(router);
    let service = service_fn(|mut request: hyper::Request<Incoming>| {
        request.extensions_mut().insert(connection.clone());
        let target = request.uri().path_and_query().map_or("", |target| target.as_str());
        let sender = RefusalLog::is_enabled().then(|| connection.sender(served, request.headers()));
        let logged = sender.and_then(|sender| sender.request(request.method().as_str(), target));
        router.call(request).map_ok(|mut response| {
            if let Some((logged, error)) = logged.zip(response.extensions().get()) {
                logged.refused(error);
            }

            let release = HeaderValue::from_static(knhk_mesh::RELEASE);
            response.headers_mut().insert(wire::RELEASE_HEADER, release);
            response
        })
    });
    let requests = http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(IDLE_TIMEOUT)
        .max_buf_size(MAX_HEAD_BYTES)
        .serve_connection(TokioIo::new(stream), service)
        .with_upgrades();
    // An error means that the client closed the connection, or did not speak HTTP.
    if let Err(error) = Box::pin(requests).await {
        if error.is_parse() {
            Sender::new(served, "an unknown client", connection.peer).disconnected(error);
        }
        return;
    }
    let Some(Upgrade { stream, origin, sender }) = connection.state.lock().upgrade.take() else {
        return;
    };
    if let Ok(stream) = stream.await {
        long::serve(TokioIo::new(stream), served.clone(), origin, sender).await;
    }
}
