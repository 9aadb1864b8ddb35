//! Accepts WebSockets. Until one carries a link, it counts against the handshake limits. TCP has
//! its own counters for them, so that a flood of connections does not block handshakes over UDP.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use socket2::{Domain, Protocol, Socket, Type};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::{Instant, sleep, timeout};
use tokio_rustls::TlsAcceptor;
use tokio_tungstenite::accept_hdr_async_with_config;
use tokio_tungstenite::tungstenite::handshake::server::{
    Callback, ErrorResponse, Request, Response,
};
use tokio_tungstenite::tungstenite::http::{StatusCode, header};

use super::super::carrier::Carriers;
use super::PATH;
use super::pump::{self, Pump};
use crate::dropped::Dropped;
use crate::host::canonical;
use crate::transport::Refusal;
use crate::transport::limits::{HalfOpen, Handshakes};
use crate::transport::state::TransportState;

const BACKLOG: i32 = 128;
/// The pause after a failure to accept, such as for lack of file descriptors.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

pub(super) fn bind(addr: SocketAddr) -> io::Result<TcpListener> {
    let socket = Socket::new(Domain::for_address(addr), Type::STREAM, Some(Protocol::TCP))?;
    if addr.is_ipv6() && addr.ip().is_unspecified() {
        socket.set_only_v6(false).or_debug("the TCP port has only IPv6");
    }
    // Connections of the previous process may still be in TIME_WAIT.
    socket.set_reuse_address(true)?;
    socket.set_nonblocking(true)?;
    socket.bind(&addr.into())?;
    socket.listen(BACKLOG)?;
    TcpListener::from_std(socket.into())
}

/// The state that all TCP listeners of a node share.
#[derive(Clone)]
pub(super) struct Acceptor {
    pub(super) tls: TlsAcceptor,
    pub(super) handshakes: Arc<Handshakes>,
    pub(super) carriers: Arc<Carriers>,
    pub(super) local: Arc<TransportState>,
}

impl Acceptor {
    /// Accepts connections. Never returns.
    pub(super) async fn serve(self, listener: TcpListener) {
        loop {
            let Some((stream, from)) = listener.accept().await.or_debug("TCP cannot accept") else {
                sleep(ACCEPT_RETRY_DELAY).await;
                continue;
            };
            match self.handshakes.begin(from.ip(), true, Instant::now()) {
                Ok(half_open) => {
                    drop(tokio::spawn(
                        self.local
                            .background
                            .watch("link over TCP", self.clone().accept(stream, from, half_open)),
                    ));
                }
                Err(_) => self.local.counters.count(Refusal::Busy),
            }
        }
    }

    async fn accept(self, stream: TcpStream, from: SocketAddr, half_open: HalfOpen) {
        stream.set_nodelay(true).or_debug("TCP delays packets");
        let opening = async {
            let stream = self.tls.accept(stream).await.ok()?;
            accept_hdr_async_with_config(stream, OnlyNodes, Some(pump::limits())).await.ok()
        };
        if let Ok(Some(socket)) = timeout(self.local.settings.handshake_timeout, opening).await {
            Pump::new(&self.carriers, canonical(from), Some(self.local))
                .run(socket, Some(half_open))
                .await;
        }
    }
}

/// Refuses other paths, and browsers: a web page must not reach an open mesh on loopback.
struct OnlyNodes;

impl Callback for OnlyNodes {
    fn on_request(self, request: &Request, response: Response) -> Result<Response, ErrorResponse> {
        if request.uri().path() == PATH && !request.headers().contains_key(header::ORIGIN) {
            return Ok(response);
        }
        let mut refusal = ErrorResponse::new(None);
        *refusal.status_mut() = StatusCode::NOT_FOUND;
        Err(refusal)
    }
}
