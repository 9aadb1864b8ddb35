//! Links inside one process, without delay, loss or encryption, for tests. A [`MemoryHub`] is the
//! network between the nodes. For a network with faults, use [`faults`](super::quic::faults).

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use knhk_mesh_base::future::boxed;
use knhk_mesh_core::identity::NodeId;
use knhk_mesh_core::messages::Close;
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep};

use super::link::outbox::Batch;
use super::link::{Connection, Link};
use super::state::TransportState;
use super::{BindError, DialError, Down, Event, Settings, Target};
use crate::admission::Trust;
use crate::protocol::batch::body_bytes;

/// The maximum number of batches in flight in one direction. Then the writer waits, as under QUIC's
/// flow control.
const MAX_IN_FLIGHT: usize = 32;
/// The first port that is assigned for port 0.
const FIRST_PORT: u16 = 1_024;

/// A network inside this process. Clones are the same network.
#[derive(Clone)]
pub struct MemoryHub(Arc<Mutex<Net>>);

struct Net {
    next_port: u16,
    nodes: HashMap<SocketAddr, Arc<TransportState>>,
}

impl MemoryHub {
    /// A network without nodes.
    #[must_use]
    pub fn new() -> Self {
        let net = Net { next_port: FIRST_PORT, nodes: HashMap::new() };
        MemoryHub(Arc::new(Mutex::new(net)))
    }

    /// What its clones share, and no other network has while it exists.
    pub(super) fn id(&self) -> usize {
        Arc::as_ptr(&self.0).addr()
    }

    fn node_at(&self, addr: &SocketAddr) -> Option<Arc<TransportState>> {
        self.0.lock().nodes.get(addr).cloned()
    }

    /// Binds a node to its address. Port 0 takes the next free one.
    fn bind(&self, local: &Arc<TransportState>) -> Result<SocketAddr, BindError> {
        let net = &mut *self.0.lock();
        let mut addr = local.settings.bind;
        if addr.port() == 0 {
            let free = (0..=u16::MAX).find_map(|_| {
                addr.set_port(net.next_port);
                net.next_port = net.next_port.checked_add(1).unwrap_or(FIRST_PORT);
                (!net.nodes.contains_key(&addr)).then_some(addr)
            });
            addr = free.unwrap_or(addr);
        }
        if net.nodes.contains_key(&addr) {
            let source = std::io::ErrorKind::AddrInUse.into();
            return Err(BindError::Socket { addr, source });
        }
        net.nodes.insert(addr, local.clone());
        Ok(addr)
    }
}

impl Default for MemoryHub {
    fn default() -> Self {
        Self::new()
    }
}

/// The transport inside one process.
pub struct Memory {
    local: Arc<TransportState>,
    hub: MemoryHub,
    addr: SocketAddr,
    runtime: Handle,
    admission_task: JoinHandle<()>,
}

impl Memory {
    pub(super) fn bind(
        settings: Settings,
        events: mpsc::Sender<Event>,
        hub: MemoryHub,
    ) -> Result<Self, BindError> {
        Self::bind_with(settings.trust(Default::default())?, settings, events, hub)
    }

    pub(super) fn bind_with(
        trust: Arc<Trust>,
        settings: Settings,
        events: mpsc::Sender<Event>,
        hub: MemoryHub,
    ) -> Result<Self, BindError> {
        let local = Arc::new(TransportState::new(settings, trust, events));
        let addr = hub.bind(&local)?;
        let runtime = Handle::current();
        let admission_task = runtime.spawn(
            local
                .background
                .watch("admission checks", local.clone().watch_admission(|| {}, |_| {})),
        );
        Ok(Memory { local, hub, addr, runtime, admission_task })
    }

    pub(super) fn local_addr(&self) -> SocketAddr {
        self.addr
    }

    pub(super) fn local(&self) -> &TransportState {
        &self.local
    }

    pub(super) fn dial(&self, target: Target) {
        let local = self.local.clone();
        let hub = self.hub.clone();
        let addr = self.addr;
        self.runtime.spawn(boxed(async move {
            if let Err(why) = dial(&local, &hub, addr, target).await {
                local.dial_failed(target, why).await;
            }
        }));
    }

    pub(super) async fn shutdown(&self, grace: Duration) {
        self.unbind();
        self.local.shutdown(grace).await;
    }

    fn unbind(&self) {
        self.admission_task.abort();
        self.hub.0.lock().nodes.remove(&self.addr);
    }
}

impl Drop for Memory {
    fn drop(&mut self) {
        // After a shutdown, the address may belong to another node.
        let is_this = |local: Arc<TransportState>| Arc::ptr_eq(&local, &self.local);
        if self.hub.node_at(&self.addr).is_some_and(is_this) {
            self.unbind();
        }
        self.admission_task.abort();
        self.local.close_links();
    }
}

async fn dial(
    local: &Arc<TransportState>,
    hub: &MemoryHub,
    from: SocketAddr,
    target: Target,
) -> Result<(), DialError> {
    let mut dial = local.links.begin_dial(target, false)?;
    let Some(peer) = hub.node_at(&target.addr) else {
        sleep(local.settings.handshake_timeout).await;
        return Err(DialError::TimedOut);
    };
    let half_open = peer.begin_handshake((from.ip(), None), true, Instant::now());
    let half_open = half_open.map_err(|_| DialError::Busy)?;
    check(local, &peer, target).inspect_err(|why| peer.count_failure(why))?;
    dial.set_node(peer.own)?;
    peer.admits(local.own)?;
    let (near, far) = connect(local, &peer, from, target.addr);
    let added = peer.add_link(&far.link);
    let replaced = added.inspect_err(|why| peer.count_failure(&(*why).into()))?;
    drop(half_open);
    tokio::spawn(boxed(run(peer, far, replaced)));
    match local.add_link(&near.link) {
        Ok(replaced) => {
            drop(dial);
            tokio::spawn(boxed(run(local.clone(), near, replaced)));
            Ok(())
        }
        Err(why) => {
            near.link.close(why);
            Err(why.into())
        }
    }
}

/// Checks what TLS and the hellos check in the other transports.
fn check(local: &TransportState, peer: &TransportState, target: Target) -> Result<(), DialError> {
    if local.settings.mesh != peer.settings.mesh {
        return Err(DialError::OtherMesh);
    }
    if target.node.is_some_and(|node| node != peer.own) {
        return Err(DialError::WrongKey);
    }
    let admitted = local.trust.admits(&peer.own).is_ok() && peer.trust.admits(&local.own).is_ok();
    if admitted { Ok(()) } else { Err(DialError::NotAdmitted) }
}

/// The end that closed a link, and why.
type Closed = Option<(NodeId, Close)>;

/// One end of a link.
struct End {
    link: Link,
    to_peer: mpsc::Sender<Batch>,
    from_peer: mpsc::Receiver<Batch>,
    closed: watch::Receiver<Closed>,
}

struct MemoryConnection {
    own: NodeId,
    closed: Arc<watch::Sender<Closed>>,
}

impl Connection for MemoryConnection {
    fn close(&self, why: Close) {
        self.closed.send_if_modified(|closed| {
            let is_first = closed.is_none();
            closed.get_or_insert((self.own, why));
            is_first
        });
    }
}

fn connect(
    local: &Arc<TransportState>,
    peer: &Arc<TransportState>,
    from: SocketAddr,
    to: SocketAddr,
) -> (End, End) {
    let closed = Arc::new(watch::Sender::new(None));
    let (to_far, at_far) = mpsc::channel(MAX_IN_FLIGHT);
    let (to_near, at_near) = mpsc::channel(MAX_IN_FLIGHT);
    let end = |own: &Arc<TransportState>, other: NodeId, addr, dialled, to_peer, from_peer| {
        let connection = MemoryConnection { own: own.own, closed: closed.clone() };
        let link = Link::new(other, addr, dialled, connection);
        End { link, to_peer, from_peer, closed: closed.subscribe() }
    };
    let near = end(local, peer.own, to, true, to_far, at_near);
    let far = end(peer, local.own, from, false, to_near, at_far);
    (near, far)
}

async fn run(local: Arc<TransportState>, end: End, replaced: Option<Link>) {
    let End { link, to_peer, from_peer, closed } = end;
    let mut why = Down::Lost;
    if local.up(&link, replaced).await {
        tokio::spawn(boxed(write(link.clone(), to_peer)));
        why = read(&local, &link, from_peer, closed).await;
    }
    local.down(&link, why).await;
}

async fn write(link: Link, to_peer: mpsc::Sender<Batch>) {
    while let Some(batch) = link.outbox().next().await {
        link.traffic_counters().sent(body_bytes(&batch.messages), batch.messages.len());
        if to_peer.send(batch).await.is_err() {
            break;
        }
    }
    // The peer reads what is in the channel before it sees the end.
    link.end(Down::ClosedHere(Close::Leaving));
    link.outbox().set_flushed();
}

async fn read(
    local: &TransportState,
    link: &Link,
    mut from_peer: mpsc::Receiver<Batch>,
    mut closed: watch::Receiver<Closed>,
) -> Down {
    loop {
        tokio::select! {
            biased;
            // An error means that both ends are gone.
            () = async { let _ = closed.wait_for(Option::is_some).await; } => break,
            received = from_peer.recv() => match received {
                Some(batch) => if !deliver(local, link, batch).await { break },
                None => break,
            },
        }
    }
    let closed = *closed.borrow();
    match closed {
        Some((node, why)) if node == local.own => Down::ClosedHere(why),
        Some((_, why)) => {
            while let Ok(batch) = from_peer.try_recv() {
                if !deliver(local, link, batch).await {
                    break;
                }
            }
            Down::ClosedByPeer(Some(why))
        }
        None => Down::Lost,
    }
}

async fn deliver(local: &TransportState, link: &Link, batch: Batch) -> bool {
    let bytes = body_bytes(&batch.messages);
    local.deliver(link, bytes, batch.lane, batch.messages).await
}
