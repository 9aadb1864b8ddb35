//! The server: its listeners, and the limits of their connections.
//!
//! A new connection is a short one. Each listener serves 256 of these at a time and closes them
//! after 30 s without a request, so that others get their turn. With its first request that waits,
//! or as a long connection, it moves to one of the many places for waiting agents. So a full node
//! still answers `status`, and a client without the token can only take short places.

mod http;
mod long;
mod loopback;
mod page;

use std::io;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use axum::Router;
use futures_util::future::BoxFuture;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::{Service, service_fn};
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::UnixListener;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::task::JoinSet;

pub use loopback::{Loopback, Token};

use crate::error::Error;
use crate::state::Served;

/// The most short connections. Further ones wait until one of them ends.
const MAX_SHORT: usize = 256;
/// The most bytes in the head of a request, which is read before its token is checked.
const MAX_HEAD: usize = 64 << 10;
/// The time without a request after which a connection of HTTP is closed.
const IDLE: Duration = Duration::from_secs(30);
/// The pause after the system refused a connection, mostly because too many files are open.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// Answers the requests that arrive at `listener`. Dropping the future closes all connections.
pub async fn serve(listener: UnixListener, served: Served) {
    serve_socket(listener, served).await;
}

/// Boxed, so that the server is compiled in this crate and not in its caller.
fn serve_socket(listener: UnixListener, served: Served) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        let accept = || async { Ok(listener.accept().await?.0) };
        serve_connections(accept, http::router(page::files(), &served), served, true).await;
    })
}

/// What the requests of a connection know about it. Each has it as an extension.
#[derive(Clone)]
struct Connection {
    /// Whether it arrived on the socket, which only the owner of the node can open.
    is_from_owner: bool,
    state: Arc<Mutex<State>>,
}

struct State {
    _place: OwnedSemaphorePermit,
    is_short: bool,
    /// Present after the handshake of a long connection.
    upgrade: Option<OnUpgrade>,
}

impl Connection {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Gives up the short place for one of a waiting agent.
    fn stay(&self, served: &Served) -> Result<(), Error> {
        let mut state = self.state();
        if state.is_short {
            *state = State { _place: served.place_to_stay()?, is_short: false, upgrade: None };
        }
        Ok(())
    }
}

async fn serve_connections<S, F>(
    accept: impl Fn() -> F,
    router: Router,
    served: Served,
    is_from_owner: bool,
) where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    F: Future<Output = io::Result<S>>,
{
    let room = Arc::new(Semaphore::new(MAX_SHORT));
    let mut connections = JoinSet::new();
    loop {
        while connections.try_join_next().is_some() {}
        // The semaphore is never closed.
        let Ok(place) = Arc::clone(&room).acquire_owned().await else { return };
        let Ok(stream) = accept().await else {
            tokio::time::sleep(ACCEPT_PAUSE).await;
            continue;
        };
        let state = Arc::new(Mutex::new(State { _place: place, is_short: true, upgrade: None }));
        let connection = Connection { is_from_owner, state };
        connections.spawn(serve_one(stream, connection, router.clone(), served.clone()));
    }
}

async fn serve_one<S>(stream: S, connection: Connection, router: Router, served: Served)
where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    let router = TowerToHyperService::new(router);
    let service = service_fn(|mut request: hyper::Request<Incoming>| {
        request.extensions_mut().insert(connection.clone());
        router.call(request)
    });
    let requests = http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(IDLE)
        .max_buf_size(MAX_HEAD)
        .serve_connection(TokioIo::new(stream), service)
        .with_upgrades();
    // An error means that the client closed the connection, or sent something else.
    if Box::pin(requests).await.is_err() {
        return;
    }
    let Some(upgrade) = connection.state().upgrade.take() else { return };
    if let Ok(stream) = upgrade.await {
        long::serve(TokioIo::new(stream), served, connection.is_from_owner).await;
    }
}
