//! The TCP fallback: where UDP is blocked, the same QUIC packets are tunnelled through a WebSocket
//! over TLS.
//!
//! ```text
//!   dial ─► UDP ───────────────────────────────────────────────────────► link (direct)
//!            └─ silent for 1 s ─► TCP, or CONNECT at a proxy ─► TLS ─► WebSocket
//!                                                 QUIC handshake inside ─► link (TCP)
//! ```
//!
//! A WebSocket is only a carrier (`carrier.rs`). It admits nobody, and the QUIC inside is encrypted
//! end to end.

mod connect;
mod listen;
mod names;
pub mod proxy;
mod pump;
#[cfg(test)]
mod tests;
mod tls;
mod upgrade;

use std::io;
use std::net::SocketAddr;
use std::ops::ControlFlow::{self, Break, Continue};
use std::pin::pin;
use std::sync::{Arc, Weak};
use std::time::Duration;

use knhk_mesh_core::identity::NodeId;
use parking_lot::Mutex;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};

use super::carrier::Carriers;
use super::{Quic, Shared, handshake};
use crate::dropped::Dropped;
use crate::host::Host;
use crate::transport::limits::Handshakes;
use crate::transport::state::TransportState;
use crate::transport::{DialError, LinkId, Path, Profile, Settings, Target};
use listen::Acceptor;
use proxy::Proxy;

pub(super) use connect::{CONNECT_TIMEOUT, Connector};
pub use names::Names;

/// The path of the request that opens a WebSocket.
const PATH: &str = "/knhk-mesh/1";
/// The head start of UDP before TCP is tried.
pub(super) const HEAD_START: Duration = Duration::from_secs(1);

/// How a node uses TCP.
#[derive(Clone, Debug)]
pub struct TcpSettings {
    /// Whether it uses TCP at all.
    pub is_on: bool,
    /// Whether it listens on the same port number as for UDP.
    pub listens: bool,
    /// An additional port to listen on.
    pub port: Option<u16>,
    /// The HTTP proxy for outgoing connections.
    pub proxy: Option<Proxy>,
    /// The names of the addresses that it dials.
    pub names: Names,
}

/// What a node can do over TCP.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub struct TcpStatus {
    /// Whether it uses TCP at all.
    pub is_on: bool,
    /// The addresses on which it listens.
    pub listening: Vec<SocketAddr>,
    /// The addresses on which it failed to listen, with the errors.
    pub failures: Vec<(SocketAddr, String)>,
    /// The host and port of its proxy.
    pub proxy: Option<String>,
    /// Why the last attempt through the proxy has failed, unless it has worked.
    pub proxy_failure: Option<String>,
}

/// The TCP side of a transport.
pub(super) struct Tcp {
    pub(super) connector: Arc<Connector>,
    status: TcpStatus,
    listeners: Mutex<JoinSet<()>>,
}

impl TcpSettings {
    /// Creates the TCP dialler of an endpoint; `None` if TCP is off, with the lean profile, or on a
    /// simulated network.
    pub(super) fn connector(
        &self,
        settings: &Settings,
        carriers: &Arc<Carriers>,
        local: Option<&Arc<TransportState>>,
    ) -> Option<Arc<Connector>> {
        let is_on = self.is_on && settings.profile == Profile::Normal && settings.network.is_none();
        let tls = is_on.then(|| tls::connector(settings.aes_256_only))?;
        let tls = tls.or_warn("TCP cannot be used")?;
        Some(Arc::new(Connector::new(tls, self, settings.bind, carriers.clone(), local.cloned())))
    }
}

impl Tcp {
    /// Takes the listener tasks. Dropping them closes the ports; `shutdown` also waits for that.
    pub(super) fn stop(&self) -> JoinSet<()> {
        std::mem::take(&mut self.listeners.lock())
    }
}

impl Quic {
    /// Starts to accept and dial over TCP. A port that cannot be opened is only recorded in the
    /// status, because the node works without it.
    pub(in crate::transport) fn open_tcp(&self, wanted: &TcpSettings) {
        let Shared { local, carriers, .. } = &*self.shared;
        let Some(connector) = wanted.connector(&local.settings, carriers, Some(local)) else {
            return;
        };
        let handshakes = Handshakes::new(local.settings.handshakes);
        let acceptor = tls::acceptor(local.settings.aes_256_only).map(|tls| Acceptor {
            tls,
            handshakes,
            carriers: carriers.clone(),
            local: local.clone(),
        });
        let proxy = wanted.proxy.as_ref().map(ToString::to_string);
        let mut status = TcpStatus { is_on: true, proxy, ..TcpStatus::default() };
        let mut listeners = JoinSet::new();
        let own = wanted.listens.then_some(self.local_addr.port());
        for port in own.into_iter().chain(wanted.port.filter(|port| Some(*port) != own)) {
            let mut addr = self.local_addr;
            addr.set_port(port);
            let acceptor = acceptor.as_ref().map_err(|error| io::Error::other(error.to_string()));
            match acceptor.and_then(|acceptor| Ok(acceptor.clone().serve(listen::bind(addr)?))) {
                Ok(serving) => {
                    listeners.spawn(local.background.watch("TCP listener", serving));
                    status.listening.push(addr);
                }
                Err(error) => status.failures.push((addr, error.to_string())),
            }
        }
        self.shared.tcp.get_or_init(|| Tcp { connector, status, listeners: Mutex::new(listeners) });
    }

    pub(in crate::transport) fn tcp_status(&self) -> TcpStatus {
        self.shared.tcp.get().map_or_else(TcpStatus::default, |tcp| TcpStatus {
            proxy_failure: tcp.connector.proxy_failure(),
            ..tcp.status.clone()
        })
    }

    /// Dials over UDP alone. An answer replaces the link with `node`; a failure is not reported.
    pub(in crate::transport) fn try_udp(&self, node: NodeId, addresses: &[SocketAddr]) {
        for &addr in addresses {
            let target = Target { node: Some(node), addr };
            self.runtime.spawn(self.shared.watch_link(handshake::dial(
                self.shared.clone(),
                target,
                true,
                false,
            )));
        }
    }
}

/// Dials like [`handshake::dial`], and also over TCP if UDP stays silent.
pub(super) async fn dial(shared: Arc<Shared>, target: Target, renews: bool) {
    let tcp = shared.tcp.get().filter(|tcp| tcp.connector.may_dial(target.addr));
    let old = match target.node {
        Some(node) if renews => shared.local.links.get(&node),
        _ => None,
    };
    let silent = old.map(|link| (link.id(), link.acknowledged()));
    let fallback = tcp.map(|tcp| {
        (
            tcp.connector.clone(),
            Fallback { shared: Arc::downgrade(&shared), target, renews, silent },
        )
    });
    let background = shared.local.background.clone();
    // After a successful handshake, this future runs for as long as the link.
    let mut over_udp = pin!(async {
        match silent {
            Some(_) => handshake::dial_unless_heard(shared, target, silent).await,
            None => handshake::dial(shared, target, renews, true).await,
        }
    });
    if let Some((connector, fallback)) = fallback {
        if timeout(HEAD_START, &mut over_udp).await.is_ok() {
            return;
        }
        if fallback.is_needed() {
            tokio::spawn(background.watch("link over TCP", fallback.run(connector)));
        }
    }
    over_udp.await;
}

/// The dial over TCP that follows one over UDP.
struct Fallback {
    /// Weak, so that a pending TCP dial does not keep the socket of a stopped transport open.
    shared: Weak<Shared>,
    target: Target,
    renews: bool,
    /// The link that is to be replaced, and how often its peer had acknowledged packets.
    silent: Option<(LinkId, u64)>,
}

impl Fallback {
    /// Whether there is no link, only a relayed one, or the old one, which is still silent.
    fn is_needed(&self) -> bool {
        let Some(shared) = self.shared.upgrade() else { return false };
        let links = &shared.local.links;
        let Some(node) = self.target.node else {
            return links.all().iter().all(|link| link.addr() != self.target.addr);
        };
        links.get(&node).is_none_or(|link| {
            link.path().cost() > Path::Tcp.cost()
                || self.silent == Some((link.id(), link.acknowledged()))
        })
    }

    /// Dials over TCP, under one host of the address after the other: several nodes may be behind
    /// it. Failures are not reported, because that of the dial over UDP is.
    async fn run(self, connector: Arc<Connector>) {
        for host in connector.hosts_of(self.target.addr) {
            if self.dial(&connector, &host).await.is_break() {
                return;
            }
        }
    }

    /// Runs as long as the link, if it opens one. Continues only if another host may help.
    async fn dial(&self, connector: &Connector, host: &Host) -> ControlFlow<()> {
        let Some(pending) = connector.begin(self.target) else { return Break(()) };
        let Some(permit) = pending.permit().await else { return Break(()) };
        if !self.is_needed() {
            return Break(());
        }

        let opened = connector.open(self.target.addr, host).await;
        let is_silent = matches!(opened, Err(DialError::TimedOut));
        let opened = opened.map_err(|error| format!("{}: {error}", self.target.addr));
        let Some(mapped) = opened.or_debug("TCP does not get through") else {
            return if is_silent { Break(()) } else { Continue(()) };
        };
        drop(permit);
        drop(pending);

        let Some(shared) = self.shared.upgrade() else { return Break(()) };
        if !self.is_needed() {
            return Break(());
        }

        let fails_by = Instant::now() + shared.local.settings.handshake_timeout;
        let target = Target { addr: mapped.addr(), ..self.target };
        match target.node.and_then(|node| shared.local.links.get(&node)) {
            Some(link) => {
                let silent = if link.path().relay().is_none() { self.silent } else { None };
                handshake::dial_unless_heard(shared, target, silent).await;
            }
            None => handshake::dial(shared, target, self.renews, false).await,
        }
        if Instant::now() < fails_by { Continue(()) } else { Break(()) }
    }
}
