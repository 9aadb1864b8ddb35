//! QUIC: one UDP socket, one connection for each peer. The types of quinn stay inside this folder.
//!
//! ```text
//! accept loop ─┐                       ┌─ read streams and datagrams ─► events
//!              ├─► handshake ─► link ──┤
//! dial ────────┘   (a task for each)   └─ write batches from the outbox of the link
//! ```
//!
//! Below it is the system's socket, or a network with faults for tests and for `knhk-mesh dev`.

pub mod ask;
pub(crate) mod carrier;
mod closable;
mod close;
mod congestion;
mod endpoint;
#[doc(hidden)]
pub mod faults;
mod handshake;
mod hello;
mod paused_clock;
pub mod relay;
pub mod reverse;
mod streams;
#[cfg(test)]
mod tests;
mod user;
mod version;
pub mod websocket;
mod writer;

use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use knhk_mesh_base::future::BoxFuture;
use knhk_mesh_core::admission::NotAdmitted;
use knhk_mesh_core::identity::NodeId;
use knhk_mesh_core::messages::Close;
use knhk_mesh_core::time::WallMs;
use quinn::{Connection, Endpoint};
use rustls::pki_types::CertificateDer;
use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tokio::time::Instant;

use super::link::Connection as LinkConnection;
use super::state::TransportState;
use super::tls::Tls;
use super::{BindError, Datagrams, Event, Link, Path, Profile, Settings, Target};
use crate::admission::{Proven, Trust};
use crate::dropped::Dropped;
use carrier::{Carriers, MappedAddr, is_mapped};
use closable::ClosableSocket;
use close::code;
use endpoint::Opened;
use relay::Relays;
use relay::search::{self, Cause};

pub use hello::HelloDigest;

/// Size of the socket's buffers that a node asks the system for. The usual default of 208 KiB loses
/// datagrams in bursts.
pub const SOCKET_BUFFER_BYTES: usize = 2 << 20;

/// How often the age of the TLS key is checked.
const CHECK_AGE_EVERY: Duration = Duration::from_secs(10);
/// How long a shutdown waits for the last packets to leave the socket.
const LINGER: Duration = Duration::from_millis(200);
/// The head start of a direct dial before a relay is sought. On loopback, a late answer is usually
/// due to a lack of CPU, which further dials would make worse.
const HEAD_START: Duration = Duration::from_millis(250);
const HEAD_START_ON_LOOPBACK: Duration = Duration::from_secs(1);

/// The QUIC transport.
pub struct Quic {
    shared: Arc<Shared>,
    socket: Arc<ClosableSocket>,
    local_addr: SocketAddr,
    runtime: Handle,
    tasks: [JoinHandle<()>; 3],
}

/// What the tasks of one transport share.
struct Shared {
    local: Arc<TransportState>,
    endpoint: Endpoint,
    carriers: Arc<Carriers>,
    relays: Arc<Relays>,
    /// The transport settings of dials.
    transport: Arc<quinn::TransportConfig>,
    /// Always makes a full handshake.
    without_resumption: quinn::ClientConfig,
    tls: Tls,
    tcp: OnceLock<websocket::Tcp>,
    /// Set if the node has no pass yet, and this transport only waits for its inviter.
    joining: OnceLock<reverse::Joining>,
}

impl Quic {
    pub(super) fn bind(settings: Settings, events: mpsc::Sender<Event>) -> Result<Self, BindError> {
        Self::bind_with(settings.trust(Default::default())?, settings, events)
    }

    pub(super) fn bind_with(
        trust: Arc<Trust>,
        settings: Settings,
        events: mpsc::Sender<Event>,
    ) -> Result<Self, BindError> {
        let tls = Tls::new(&settings, &trust)?;
        let failed = |source| BindError::Socket { addr: settings.bind, source };
        let Opened { endpoint, socket, carriers, client, transport } =
            endpoint::open(&settings, &tls)?;
        let local_addr = endpoint.local_addr().map_err(failed)?;
        let relays = Relays::new(Arc::clone(&carriers));
        let local = Arc::new(TransportState::new(settings, trust, events));
        let shared = Arc::new(Shared {
            local,
            endpoint,
            carriers,
            relays,
            transport,
            without_resumption: client,
            tls,
            tcp: OnceLock::new(),
            joining: OnceLock::new(),
        });
        let runtime = Handle::current();
        let background = &shared.local.background;
        let tasks = [
            runtime
                .spawn(background.watch("QUIC listener", handshake::accept_loop(shared.clone()))),
            runtime.spawn(background.watch("TLS key rotation", rotate_keys(shared.clone()))),
            runtime.spawn(background.watch("admission checks", watch_admission(shared.clone()))),
        ];
        Ok(Quic { shared, socket, local_addr, runtime, tasks })
    }

    pub(super) const fn local_addr(&self) -> SocketAddr {
        self.local_addr
    }

    pub(super) fn local(&self) -> &TransportState {
        &self.shared.local
    }

    /// The address of the socket, which can change in a network in memory.
    pub(super) fn current_addr(&self) -> SocketAddr {
        self.shared.endpoint.local_addr().unwrap_or_else(|_| self.local_addr())
    }

    pub(super) fn dial(&self, target: Target) {
        let dial = websocket::dial(self.shared.clone(), target, false);
        self.runtime.spawn(self.shared.watch_link(dial));
    }

    /// Dials all addresses of a node at once. It accepts early data from only one of these dials.
    pub(super) fn dial_all(&self, node: Option<NodeId>, addresses: &[SocketAddr], renews: bool) {
        for &addr in addresses {
            let target = Target { node, addr };
            let dial = websocket::dial(self.shared.clone(), target, renews);
            self.runtime.spawn(self.shared.watch_link(dial));
        }
    }

    pub(super) fn relays(&self) -> Option<&Arc<Relays>> {
        if self.local().settings.profile != Profile::Normal {
            return None;
        }
        Some(&self.shared.relays)
    }

    /// Dials `node` through a relay, unless it answers soon at one of `addresses`.
    pub(super) fn seek_relay(&self, node: NodeId, addresses: &[SocketAddr], renews: bool) {
        if self.relays().is_some() && (renews || self.local().links.get(&node).is_none()) {
            let is_here = addresses.iter().all(|addr| addr.ip().is_loopback());
            let head_start = if is_here { HEAD_START_ON_LOOPBACK } else { HEAD_START };
            let _runtime = self.runtime.enter();
            search::begin(&self.shared, node, Cause::Dial(head_start));
        }
    }

    pub(super) fn forget_sessions(&self) {
        self.shared.tls.forget_sessions();
    }

    pub(super) fn rotate(&self) -> Result<(), BindError> {
        Ok(self.shared.tls.rotate()?)
    }

    pub(super) fn reload(&self) -> Result<(), BindError> {
        // First the roots, because the node's own certificate is checked with them.
        self.shared.local.trust.reload_roots()?;
        Ok(self.shared.tls.reload()?)
    }

    pub(super) async fn shutdown(&self, grace: Duration) {
        if let Some(tcp) = self.shared.tcp.get() {
            tcp.stop().shutdown().await;
        }
        self.stop();
        self.shared.local.shutdown(grace).await;
        self.shared.endpoint.close(code(Close::Leaving), b"");
        // Connections that still drain after this need no port.
        let _ = tokio::time::timeout(LINGER, self.shared.endpoint.wait_idle()).await;
        self.socket.close();
    }

    fn stop(&self) {
        self.tasks.iter().for_each(JoinHandle::abort);
        drop(self.shared.tcp.get().map(websocket::Tcp::stop));
        self.shared.endpoint.set_server_config(None);
    }
}

impl Drop for Quic {
    fn drop(&mut self) {
        self.stop();
        self.shared.local.close_links();
        self.shared.endpoint.close(code(Close::Leaving), b"");
    }
}

impl Shared {
    /// Names a task that makes a handshake, and then serves its link.
    fn watch_link(&self, task: impl Future + Send + 'static) -> BoxFuture<'static, ()> {
        self.local.background.watch("link", task)
    }

    /// Checks whether the peer is admitted now, however old its session is.
    fn admitted(&self, connection: &Connection) -> Result<Proven, NotAdmitted> {
        let chain = certificates_of(connection).ok_or(NotAdmitted::Signature)?;
        self.local.trust.admits_chain(&chain)
    }

    /// Finds out which node the peer is. It may still have to show a pass.
    fn identify(&self, connection: &Connection) -> Result<Proven, NotAdmitted> {
        let chain = certificates_of(connection).ok_or(NotAdmitted::Signature)?;
        self.local.trust.identify(&chain)
    }
}

/// The peer's certificates, from the handshake or from the resumed session.
fn certificates_of(connection: &Connection) -> Option<Vec<CertificateDer<'static>>> {
    connection.peer_identity()?.downcast().ok().map(|chain| *chain)
}

struct QuicConnection {
    connection: Connection,
    trust: Arc<Trust>,
    /// `None` over UDP.
    mapped: Option<Arc<MappedAddr>>,
}

impl LinkConnection for QuicConnection {
    fn close(&self, why: Close) {
        close::close(&self.connection, why, &self.trust);
    }

    fn is_unversioned(&self) -> bool {
        version::is_unversioned(&self.connection)
    }

    fn check_admission(&self, _node: &NodeId, trust: &Trust) -> Result<WallMs, NotAdmitted> {
        let chain = certificates_of(&self.connection).ok_or(NotAdmitted::Signature)?;
        trust.admits_chain(&chain).map(|proven| proven.until)
    }

    fn addr(&self) -> Option<SocketAddr> {
        let addr = self.connection.remote_address();
        if self.mapped.is_some() || is_mapped(addr) {
            return None;
        }
        // A dual-stack socket reports IPv4 peers as IPv4-mapped addresses.
        Some(crate::host::canonical(addr))
    }

    fn path(&self) -> Path {
        self.mapped.as_ref().map_or(Path::Direct, |mapped| mapped.carrier().path())
    }

    fn mapped_addr(&self) -> Option<SocketAddr> {
        self.mapped.as_ref().map(|mapped| mapped.addr())
    }

    fn acknowledged(&self) -> u64 {
        congestion::acknowledged_packets(&self.connection)
    }

    fn rtt(&self) -> Option<Duration> {
        Some(self.connection.rtt())
    }

    fn recent_min_rtt(&self) -> Option<Duration> {
        congestion::recent_min_rtt(&self.connection)
    }

    fn congestion_window(&self) -> Option<u64> {
        Some(self.connection.stats().path.cwnd)
    }

    fn datagrams(&self) -> Option<Datagrams> {
        let sent = self.connection.stats().udp_tx;
        Some(Datagrams { count: sent.datagrams, bytes: sent.bytes })
    }
}

async fn watch_admission(shared: Arc<Shared>) {
    // A new link replaces the old one.
    let on_renewal = |link: &Link| {
        let target = Target { node: Some(link.node()), addr: link.addr_to_dial() };
        tokio::spawn(shared.watch_link(handshake::dial(shared.clone(), target, true, false)));
    };
    shared.local.clone().watch_admission(|| shared.tls.forget_sessions(), on_renewal).await;
}

/// Rotates the TLS key for new connections.
async fn rotate_keys(shared: Arc<Shared>) {
    // The first byte of the node id spreads the nodes of a mesh over +-10 % of the interval.
    let [first, ..] = shared.local.own.0;
    let every = shared.local.settings.rotate_every;
    let pause = every.mul_f64(0.9 + 0.2 * f64::from(first) / 255.0);
    let trust = &shared.local.trust;
    let mut rotated = (Instant::now(), trust.now());
    loop {
        tokio::time::sleep(pause.min(CHECK_AGE_EVERY)).await;
        // Also check the wall clock, which keeps running while the machine is suspended.
        let (at, wall) = rotated;
        let age = at.elapsed().max(Duration::from_millis(trust.now().0.saturating_sub(wall.0)));
        if age >= pause {
            // After a failure the old certificate stays in use. It is valid for one more interval.
            shared.tls.rotate().or_warn("the TLS key cannot be renewed");
            rotated = (Instant::now(), trust.now());
        }
    }
}
