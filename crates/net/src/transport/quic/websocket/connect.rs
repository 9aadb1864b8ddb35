//! Dials WebSockets to members, racing a direct connection against the HTTP proxy.

use std::collections::HashSet;
use std::net::{IpAddr, SocketAddr};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::net::TcpStream;
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::{Instant, timeout, timeout_at};
use tokio_rustls::TlsConnector;

use super::super::carrier::{Carriers, MappedAddr};
use super::proxy::{Proxy, Refusal};
use super::pump::Pump;
use super::upgrade::{Socket, upgrade};
use super::{Names, TcpSettings};
use crate::dropped::Dropped;
use crate::host::{Host, canonical, is_one_host};
use crate::transport::dial_causes::{TCP_CONNECTS, THE_PROXY};
use crate::transport::state::TransportState;
use crate::transport::{DialError, Target};

/// The head start of the direct connection before the proxy is tried.
const PROXY_DELAY: Duration = Duration::from_millis(250);
/// The timeout for TCP, TLS and the WebSocket upgrade together.
pub(crate) const CONNECT_TIMEOUT: Duration = Duration::from_secs(4);
/// The maximum number of concurrent dials, so that members' addresses cannot exhaust the file
/// descriptors.
const MAX_DIALS: usize = 32;
/// The maximum number of dials that are running or queued.
pub(super) const MAX_PENDING_DIALS: usize = 512;
/// How long a password that the proxy refused is not sent again, since retries could lock the
/// account.
const PASSWORD_BACKOFF: Duration = Duration::from_secs(600);

/// Dials over TCP for one endpoint.
pub(crate) struct Connector {
    tls: TlsConnector,
    proxy: Option<Proxy>,
    names: Names,
    /// A node that is bound to loopback dials only loopback.
    only_loopback: bool,
    carriers: Arc<Carriers>,
    local: Option<Arc<TransportState>>,
    dialling: Mutex<HashSet<Target>>,
    permits: Semaphore,
    /// The proxy's last error, unless it has worked since.
    refusal: Mutex<Option<Refusal>>,
    password_refused: Mutex<Option<Instant>>,
}

/// A dial that is running or queued.
pub(super) struct PendingDial<'a>(&'a Connector, Target);

impl Connector {
    pub(super) fn new(
        tls: TlsConnector,
        settings: &TcpSettings,
        bound: SocketAddr,
        carriers: Arc<Carriers>,
        local: Option<Arc<TransportState>>,
    ) -> Self {
        Connector {
            tls,
            proxy: settings.proxy.clone(),
            names: settings.names.clone(),
            only_loopback: bound.ip().is_loopback(),
            carriers,
            local,
            dialling: Mutex::default(),
            permits: Semaphore::new(MAX_DIALS),
            refusal: Mutex::default(),
            password_refused: Mutex::default(),
        }
    }

    /// Whether `addr` may be dialled. Link-local addresses are refused, because clouds serve
    /// instance metadata there.
    pub(crate) fn may_dial(&self, addr: SocketAddr) -> bool {
        let addr = canonical(addr);
        let is_link_local = match addr.ip() {
            IpAddr::V4(ip) => ip.is_link_local(),
            IpAddr::V6(ip) => ip.is_unicast_link_local(),
        };
        is_one_host(addr) && !is_link_local && (addr.ip().is_loopback() || !self.only_loopback)
    }

    /// Registers a dial of `target`, unless one exists already or the queue is full.
    pub(super) fn begin(&self, target: Target) -> Option<PendingDial<'_>> {
        let mut dialling = self.dialling.lock();
        (dialling.len() < MAX_PENDING_DIALS && dialling.insert(target))
            .then(|| PendingDial(self, target))
    }

    /// The hosts to try for `addr`, in order. There is at least one.
    pub(crate) fn hosts_of(&self, addr: SocketAddr) -> Vec<Host> {
        self.names.hosts_of(addr)
    }

    /// Opens a WebSocket to `addr` under the name `host`, which stays open while the result is
    /// held. The error is a timeout if neither a server nor the proxy has answered.
    pub(crate) async fn open(
        &self,
        addr: SocketAddr,
        host: &Host,
    ) -> Result<Arc<MappedAddr>, DialError> {
        let addr = canonical(addr);
        let socket = self.race(addr, host).await.inspect_err(|why| self.warn_once(host, why))?;
        self.names.set_refusal(host, None);
        let pump = Pump::new(&self.carriers, addr, self.local.clone());
        let mapped = Arc::clone(&pump.mapped);
        // A node that only asks for admission has no transport yet, so its panic is only logged.
        let background = self.local.as_ref().map(|it| it.background.clone()).unwrap_or_default();
        tokio::spawn(background.watch("link over TCP", pump.run(socket, None)));
        Ok(mapped)
    }

    /// A member reports only the result of its dial over UDP, which would hide this cause.
    fn warn_once(&self, host: &Host, why: &DialError) {
        if let (DialError::Handshake(cause), Some(_)) = (why, &self.local)
            && self.names.set_refusal(host, Some(cause))
        {
            tracing::warn!(target: "knhk_mesh", "{cause}");
        }
    }

    /// Describes the proxy's last error, unless it has worked since.
    pub(super) fn proxy_failure(&self) -> Option<String> {
        Some(format!("{THE_PROXY}{} {}", self.proxy.as_ref()?, self.refusal.lock().as_ref()?))
    }

    async fn race(&self, addr: SocketAddr, host: &Host) -> Result<Socket, DialError> {
        let deadline = Instant::now() + CONNECT_TIMEOUT;
        let mut direct = pin!(async {
            let stream = timeout_at(deadline, TcpStream::connect(addr)).await.ok();
            let stream = stream.and_then(|stream| {
                stream.map_err(|error| format!("{addr}: {error}")).or_debug("TCP cannot connect")
            });
            self.upgrade(stream.ok_or(DialError::TimedOut)?, host, deadline).await
        });
        let Some(proxy) = self.proxy.as_ref().filter(|proxy| proxy.serves(addr.ip())) else {
            return direct.await;
        };
        let mut proxied = pin!(async {
            self.upgrade(self.connect_via_proxy(proxy, host, deadline).await?, host, deadline).await
        });
        match timeout(PROXY_DELAY, &mut direct).await {
            Ok(Ok(socket)) => Ok(socket),
            Ok(Err(_)) => proxied.await,
            Err(_) => tokio::select! {
                ended = &mut direct => if ended.is_ok() { ended } else { proxied.await },
                ended = &mut proxied => if ended.is_ok() { ended } else { direct.await.or(ended) },
            },
        }
    }

    async fn connect_via_proxy(
        &self,
        proxy: &Proxy,
        host: &Host,
        deadline: Instant,
    ) -> Result<TcpStream, DialError> {
        let refused_at = *self.password_refused.lock();
        let is_paused = refused_at.is_some_and(|at| at.elapsed() < PASSWORD_BACKOFF);
        let connected = match is_paused {
            true => Err(Refusal::Password),
            false => proxy.connect(host, deadline).await,
        };
        if !is_paused && matches!(connected, Err(Refusal::Password)) {
            *self.password_refused.lock() = Some(Instant::now());
        }
        let refusal = connected.as_ref().err().cloned();
        let before = std::mem::replace(&mut *self.refusal.lock(), refusal.clone());
        let describe = |why: &Refusal| format!("{THE_PROXY}{proxy} {why}");
        if let Some(why) =
            refusal.filter(|why| why.affects_all_members() && Some(why) != before.as_ref())
        {
            tracing::warn!(target: "knhk_mesh", "{}", describe(&why));
        }
        connected.map_err(|why| DialError::Unreachable(describe(&why) + &why.advice(host)))
    }

    async fn upgrade(
        &self,
        stream: TcpStream,
        host: &Host,
        deadline: Instant,
    ) -> Result<Socket, DialError> {
        stream.set_nodelay(true).or_debug("TCP delays packets");
        let upgraded = timeout_at(deadline, upgrade(&self.tls, stream, host)).await;
        let upgraded = upgraded.map_err(|_| DialError::TimedOut)?;
        upgraded.map_err(|why| DialError::Handshake(format!("{TCP_CONNECTS}{host} {why}")))
    }
}

impl<'a> PendingDial<'a> {
    /// Waits for a permit to begin this dial.
    pub(super) async fn permit(&self) -> Option<SemaphorePermit<'a>> {
        self.0.permits.acquire().await.ok()
    }
}

impl Drop for PendingDial<'_> {
    fn drop(&mut self) {
        self.0.dialling.lock().remove(&self.1);
    }
}
