//! Where UDP does not get through, the same packets travel over a WebSocket with TLS:
//!
//! ```text
//!   dial ─► UDP ───────────────────────────────────────────────────────► link (direct)
//!            └─ silent for 1 s ─► TCP, or CONNECT at a proxy ─► TLS ─► WebSocket
//!                                                 QUIC handshake inside ─► link (TCP)
//! ```
//!
//! A WebSocket is only a [carrier](super::carrier). It admits nobody, and what it carries is
//! encrypted from end to end.

mod connect;
mod listen;
pub mod proxy;
mod pump;
#[cfg(test)]
mod tests;
mod tls;

use std::io;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::Duration;

use knhk_mesh_core::identity::NodeId;
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::carrier::Carriers;
use super::{Quic, Shared, handshake};
use crate::dropped::Dropped;
use crate::transport::limits::Handshakes;
use crate::transport::state::TransportState;
use crate::transport::{LinkId, Path, Profile, Settings, Target};
use listen::Door;
use proxy::Proxy;

pub(super) use connect::{Connector, PATIENCE};

/// The path of the request that opens a WebSocket.
const PATH: &str = "/knhk-mesh/1";
/// How long UDP is tried alone.
pub(super) const HEAD_START: Duration = Duration::from_secs(1);

/// How a node uses TCP.
#[derive(Clone, Debug)]
pub struct TcpSettings {
    pub is_on: bool,
    /// Whether it listens on the port with the number of its UDP port.
    pub listens: bool,
    /// A further port on which it listens.
    pub port: Option<u16>,
    pub proxy: Option<Proxy>,
}

/// What a node can do over TCP.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub struct TcpStatus {
    /// Whether it uses TCP at all.
    pub is_on: bool,
    /// The addresses on which it listens.
    pub listening: Vec<SocketAddr>,
    /// The addresses on which it was to listen and cannot, and why.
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
    /// What dials for an endpoint. Many nodes in one process, and those of a network in memory,
    /// have no TCP.
    pub(super) fn connector(
        &self,
        settings: &Settings,
        carriers: &Arc<Carriers>,
        local: Option<&Arc<TransportState>>,
    ) -> Option<Arc<Connector>> {
        let is_on = self.is_on && settings.profile == Profile::Normal && settings.network.is_none();
        let tls = is_on.then(|| tls::connector(settings.aes_256_only))?;
        let (tls, proxy) = (tls.or_warn("TCP cannot be used")?, self.proxy.clone());
        Some(Arc::new(Connector::new(tls, proxy, settings.bind, carriers.clone(), local.cloned())))
    }
}

impl Tcp {
    /// Closes the ports. Returns what can be awaited until they are free.
    pub(super) fn stop(&self) -> JoinSet<()> {
        std::mem::take(&mut self.listeners.lock().unwrap_or_else(PoisonError::into_inner))
    }
}

impl Quic {
    /// Begins to accept and dial over TCP. A port that cannot be opened is only noted, because the
    /// node works without it.
    pub(in crate::transport) fn open_tcp(&self, wanted: &TcpSettings) {
        let Shared { local, carriers, .. } = &*self.shared;
        let Some(connector) = wanted.connector(&local.settings, carriers, Some(local)) else {
            return;
        };
        let strangers = Handshakes::new(local.settings.handshakes);
        let door = tls::acceptor(local.settings.aes_256_only).map(|tls| Door {
            tls,
            strangers,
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
            let door = door.as_ref().map_err(|error| io::Error::other(error.to_string()));
            match door.and_then(|door| Ok(door.clone().serve(listen::bind(addr)?))) {
                Ok(serving) => {
                    listeners.spawn(serving);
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
            self.runtime.spawn(handshake::dial(self.shared.clone(), target, true, false));
        }
    }
}

/// Dials like [`handshake::dial`], and also over TCP if UDP stays silent.
pub(super) async fn dial(shared: Arc<Shared>, target: Target, renews: bool, resumes: bool) {
    let tcp = shared.tcp.get().filter(|tcp| tcp.connector.may_dial(target.addr));
    let fallback = tcp.map(|tcp| {
        let old = target.node.and_then(|node| shared.local.links.get(&node)).filter(|_| renews);
        let silent = old.map(|link| (link.id(), link.acknowledged()));
        (
            tcp.connector.clone(),
            Fallback { shared: Arc::downgrade(&shared), target, renews, silent },
        )
    });
    // After a handshake, this goes on for as long as the link.
    let mut over_udp = pin!(handshake::dial(shared, target, renews, resumes));
    if let Some((connector, fallback)) = fallback {
        if timeout(HEAD_START, &mut over_udp).await.is_ok() {
            return;
        }
        if fallback.is_needed() {
            tokio::spawn(fallback.run(connector));
        }
    }
    over_udp.await;
}

/// The dial over TCP that follows one over UDP.
struct Fallback {
    /// The socket of a transport that stops must not wait for TCP.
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

    /// The failure of the dial over UDP is reported in any case, so one of TCP is not.
    async fn run(self, connector: Arc<Connector>) -> Option<()> {
        let place = connector.begin(self.target.addr)?;
        let turn = place.turn().await.filter(|_| self.is_needed())?;
        let stand_in =
            connector.open(self.target.addr).await.or_debug("TCP does not get through")?;
        drop(turn);
        drop(place);
        let shared = self.shared.upgrade().filter(|_| self.is_needed())?;
        let target = Target { addr: stand_in.addr(), ..self.target };
        match target.node.and_then(|node| shared.local.links.get(&node)) {
            Some(link) => {
                let silent = self.silent.filter(|_| link.path().relay().is_none());
                handshake::dial_unless_heard(shared, target, silent).await;
            }
            None => handshake::dial(shared, target, self.renews, false).await,
        }
        None
    }
}
