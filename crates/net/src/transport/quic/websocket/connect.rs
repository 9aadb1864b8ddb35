//! Opens WebSockets to members: directly, or through the proxy if that is faster.

use std::collections::HashSet;
use std::net::{IpAddr, SocketAddr};
use std::pin::pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::net::TcpStream;
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::{Instant, timeout, timeout_at};
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tokio_tungstenite::{WebSocketStream, client_async_with_config};

use super::super::carrier::{Carriers, StandIn};
use super::PATH;
use super::proxy::{Proxy, Refusal};
use super::pump::{self, Pump};
use crate::dropped::Dropped;
use crate::host::{canonical, is_one_host};
use crate::transport::DialError;
use crate::transport::state::TransportState;

/// How long the direct way is tried alone.
const BEFORE_THE_PROXY: Duration = Duration::from_millis(250);
/// How long TCP, TLS and the upgrade may take together.
pub(crate) const PATIENCE: Duration = Duration::from_secs(4);
/// Most dials at a time, so that the addresses of members cannot use up the file descriptors.
const MAX_DIALS: usize = 32;
/// Most dials that are under way or wait for their turn.
pub(super) const MAX_PLACES: usize = 512;
/// How long a password that the proxy has refused is not sent again. It could lock an account.
const AFTER_A_WRONG_PASSWORD: Duration = Duration::from_secs(600);

type Socket = WebSocketStream<TlsStream<TcpStream>>;

/// Dials over TCP for one endpoint.
pub(crate) struct Connector {
    tls: TlsConnector,
    proxy: Option<Proxy>,
    /// A node on loopback stays there.
    only_loopback: bool,
    carriers: Arc<Carriers>,
    local: Option<Arc<TransportState>>,
    dialling: Mutex<HashSet<SocketAddr>>,
    turns: Semaphore,
    /// Why the proxy has failed since it last worked.
    refusal: Mutex<Option<Refusal>>,
    password_refused: Mutex<Option<Instant>>,
}

/// A dial that is under way or waits.
pub(super) struct Place<'a>(&'a Connector, SocketAddr);

impl Connector {
    pub(super) fn new(
        tls: TlsConnector,
        proxy: Option<Proxy>,
        bound: SocketAddr,
        carriers: Arc<Carriers>,
        local: Option<Arc<TransportState>>,
    ) -> Self {
        Connector {
            tls,
            proxy,
            only_loopback: bound.ip().is_loopback(),
            carriers,
            local,
            dialling: Mutex::default(),
            turns: Semaphore::new(MAX_DIALS),
            refusal: Mutex::default(),
            password_refused: Mutex::default(),
        }
    }

    /// Whether a member can be at `addr`. Clouds have their metadata at link-local addresses.
    pub(crate) fn may_dial(&self, addr: SocketAddr) -> bool {
        let addr = canonical(addr);
        let is_link_local = match addr.ip() {
            IpAddr::V4(ip) => ip.is_link_local(),
            IpAddr::V6(ip) => ip.is_unicast_link_local(),
        };
        is_one_host(addr) && !is_link_local && (addr.ip().is_loopback() || !self.only_loopback)
    }

    /// Takes a place for a dial of `addr`, unless one is under way or there are too many.
    pub(super) fn begin(&self, addr: SocketAddr) -> Option<Place<'_>> {
        let mut dialling = lock(&self.dialling);
        (dialling.len() < MAX_PLACES && dialling.insert(addr)).then(|| Place(self, addr))
    }

    /// Opens a WebSocket, which lasts while somebody holds the result. Only a failure of the proxy
    /// says more than that nobody has answered.
    pub(crate) async fn open(&self, addr: SocketAddr) -> Result<Arc<StandIn>, DialError> {
        let addr = canonical(addr);
        let socket = self.either_way(addr).await?;
        let pump = Pump::new(&self.carriers, addr, self.local.clone());
        let stand_in = Arc::clone(&pump.stand_in);
        tokio::spawn(pump.run(socket, None));
        Ok(stand_in)
    }

    /// The proxy, and why it has failed if it has not worked since.
    pub(super) fn proxy_failure(&self) -> Option<String> {
        Some(format!("the proxy {} {}", self.proxy.as_ref()?, lock(&self.refusal).as_ref()?))
    }

    async fn either_way(&self, addr: SocketAddr) -> Result<Socket, DialError> {
        let deadline = Instant::now() + PATIENCE;
        let mut direct = pin!(async {
            let stream = timeout_at(deadline, TcpStream::connect(addr)).await.ok();
            let stream = stream.and_then(|stream| stream.or_debug("TCP cannot connect"));
            self.upgrade(stream.ok_or(DialError::TimedOut)?, addr, deadline).await
        });
        let Some(proxy) = self.proxy.as_ref().filter(|proxy| proxy.serves(addr.ip())) else {
            return direct.await;
        };
        let mut proxied = pin!(async {
            self.upgrade(self.through(proxy, addr, deadline).await?, addr, deadline).await
        });
        match timeout(BEFORE_THE_PROXY, &mut direct).await {
            Ok(Ok(socket)) => Ok(socket),
            Ok(Err(_)) => proxied.await,
            Err(_) => tokio::select! {
                ended = &mut direct => if ended.is_ok() { ended } else { proxied.await },
                ended = &mut proxied => if ended.is_ok() { ended } else { direct.await.or(ended) },
            },
        }
    }

    async fn through(
        &self,
        proxy: &Proxy,
        addr: SocketAddr,
        deadline: Instant,
    ) -> Result<TcpStream, DialError> {
        let refused_at = *lock(&self.password_refused);
        let is_paused = refused_at.is_some_and(|at| at.elapsed() < AFTER_A_WRONG_PASSWORD);
        let connected = match is_paused {
            true => Err(Refusal::Password),
            false => proxy.connect(addr, deadline).await,
        };
        if !is_paused && matches!(connected, Err(Refusal::Password)) {
            *lock(&self.password_refused) = Some(Instant::now());
        }
        let refusal = connected.as_ref().err().cloned();
        let before = std::mem::replace(&mut *lock(&self.refusal), refusal.clone());
        let said = |why: &Refusal| format!("the proxy {proxy} {why}");
        if let Some(why) = refusal.filter(|why| why.is_for_all() && Some(why) != before.as_ref()) {
            tracing::warn!(target: "knhk_mesh", "{}", said(&why));
        }
        connected.map_err(|why| DialError::Unreachable(said(&why)))
    }

    async fn upgrade(
        &self,
        stream: TcpStream,
        addr: SocketAddr,
        deadline: Instant,
    ) -> Result<Socket, DialError> {
        stream.set_nodelay(true).or_debug("TCP delays packets");
        let upgrading = async {
            let stream = self.tls.connect(addr.ip().into(), stream).await.or_debug("TLS failed")?;
            let url = format!("wss://{}{PATH}", SocketAddr::new(addr.ip(), addr.port()));
            let upgraded = client_async_with_config(url, stream, Some(pump::limits())).await;
            Some(upgraded.or_debug("a WebSocket was refused")?.0)
        };
        timeout_at(deadline, upgrading).await.ok().flatten().ok_or(DialError::TimedOut)
    }
}

impl<'a> Place<'a> {
    /// Waits until this dial may begin.
    pub(super) async fn turn(&self) -> Option<SemaphorePermit<'a>> {
        self.0.turns.acquire().await.ok()
    }
}

impl Drop for Place<'_> {
    fn drop(&mut self) {
        lock(&self.0.dialling).remove(&self.1);
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
