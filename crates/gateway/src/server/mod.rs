//! The server. Each listener serves at most 256 connections at a time, and closes those without a
//! request after 30 s, so that others get their turn. A request ends when its client goes away.

mod http;
mod loopback;
mod page;

use std::io;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use hyper::server::conn::http1;
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::UnixListener;
use tokio::sync::Semaphore;
use tokio::task::JoinSet;

pub use loopback::Loopback;

use crate::state::Served;

/// The most connections. Further ones wait until one of them ends.
const MAX_CONNECTIONS: usize = 256;
/// The most bytes in the head of a request, which is read before its token is checked.
const MAX_HEAD: usize = 64 << 10;
/// The time without a request after which a connection is closed.
const IDLE: Duration = Duration::from_secs(30);
/// The pause after the system refused a connection, mostly because too many files are open.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// Answers the requests that arrive at `listener`. Dropping the future closes all connections.
pub async fn serve(listener: UnixListener, served: Served) {
    let accept = || async { Ok(listener.accept().await?.0) };
    serve_connections(accept, http::router(&served)).await;
}

async fn serve_connections<S, F>(accept: impl Fn() -> F, router: Router)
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
