//! Relays: a member forwards the QUIC packets of two others that cannot reach each other. TLS is
//! end to end between those two, and nothing above the link knows the difference (ADR 0068).
//!
//! ```text
//!   A ══════════════ relayed link: a connection of its own ══════════════ B
//!   A ── hop: forward(B, packet) ──► relay ── hop: deliver(A, packet) ──► B
//! ```
//!
//! A hop is a link that is not relayed itself, and whose ends have both announced relay support by
//! ALPN. Other links never get a datagram of this module.
//!
//! Lock order: quinn calls a carrier while it holds the lock of a connection, and the carrier locks
//! [`Relays`]. So no connection is used while that is locked. Nor does a carrier use its hop's
//! connection, because a peer can migrate any connection onto a relay, even that of the hop itself.

pub(super) mod guest;
mod hop;
mod routes;
pub(super) mod search;
mod service;
mod watch;
pub mod wire;

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use knhk_mesh_core::identity::NodeId;
use parking_lot::Mutex;
use quinn::Connection;
use tokio::sync::{Semaphore, mpsc};

use super::Shared;
use super::carrier::Carriers;
use super::version::alpn_name;
use crate::host::is_private;
use crate::transport::limits::Handshakes;
use crate::transport::tls::WITH_RELAYS;
use crate::transport::{Down, Link, Path, RelaySettings, Relaying};
use guest::Guest;
use hop::Hop;
use routes::Route;
use search::Sought;
use service::{Account, Budget};
use wire::{Datagram, Reassembler};

/// The maximum number of concurrent hole punches, which leaves capacity for other dials. First
/// attempts have their own permits, so that hopeless retries do not delay them.
const MAX_PUNCHES: usize = 8;
/// The capacity of a hop's queue for this node's own packets.
const MAX_OUTGOING: usize = 512;

/// Lets a test replace each packet that the relay forwards.
#[cfg(test)]
type Tamper = Box<dyn FnMut(&[u8]) -> Vec<Vec<u8>> + Send>;

/// The relay state of a node, both as a user of relays and as a relay for others.
pub struct Relays {
    carriers: Arc<Carriers>,
    state: Mutex<State>,
    counters: Counters,
    visits: Arc<Handshakes>,
    punches: Semaphore,
    first_punches: Semaphore,
    #[cfg(test)]
    pub(super) tamper: Mutex<Option<Tamper>>,
}

/// The maps are ordered, so that runs with the same seed are deterministic.
struct State {
    settings: RelaySettings,
    hops: BTreeMap<NodeId, Arc<Hop>>,
    /// Bounded by the limit on handshakes.
    guests: BTreeMap<NodeId, Guest>,
    guest_budget: Budget,
    /// The rate limit for all members together.
    total: Budget,
    /// By relay and peer.
    routes: BTreeMap<(NodeId, NodeId), Route>,
    sought: BTreeMap<NodeId, Sought>,
    searches: u64,
}

#[derive(Default)]
struct Counters {
    packets: AtomicU64,
    bytes: AtomicU64,
    over_budget: AtomicU64,
    undelivered: AtomicU64,
}

/// A link that can carry relayed ones, as the owner of the transport sees it.
pub struct HopInfo {
    /// The link.
    pub link: Link,
    /// Whether it came from an ordinary dial, without hole punching.
    pub is_plain: bool,
    /// Whether the peer has said that it relays.
    pub serves: bool,
    /// Whether it has carried a packet since the last call.
    pub has_carried: bool,
}

impl Relays {
    pub(super) fn new(carriers: Arc<Carriers>) -> Arc<Self> {
        let state = State {
            settings: RelaySettings::default(),
            hops: BTreeMap::new(),
            guests: BTreeMap::new(),
            guest_budget: Budget::new(u64::MAX),
            total: Budget::new(u64::MAX),
            routes: BTreeMap::new(),
            sought: BTreeMap::new(),
            searches: 0,
        };
        Arc::new(Relays {
            carriers,
            state: Mutex::new(state),
            counters: Counters::default(),
            visits: Handshakes::new(guest::limits()),
            punches: Semaphore::new(MAX_PUNCHES),
            first_punches: Semaphore::new(MAX_PUNCHES),
            #[cfg(test)]
            tamper: Mutex::default(),
        })
    }

    /// Replaces the settings.
    pub fn configure(&self, settings: RelaySettings) {
        self.state.lock().settings = settings;
    }

    /// The current settings.
    pub fn settings(&self) -> RelaySettings {
        self.state.lock().settings
    }

    /// The counters of what this node relayed for others.
    pub fn relaying(&self) -> Relaying {
        let Counters { packets, bytes, over_budget, undelivered } = &self.counters;
        let [packets, bytes, over_budget, undelivered] =
            [packets, bytes, over_budget, undelivered].map(|count| count.load(Ordering::Relaxed));
        Relaying { budget: self.settings().budget(), packets, bytes, over_budget, undelivered }
    }

    /// Lists the hops. `takes_carried` reads and resets their `has_carried` flags.
    pub fn hops(&self, takes_carried: bool) -> Vec<HopInfo> {
        let describe = |hop: &Arc<Hop>| {
            Some(HopInfo {
                link: hop.link.clone()?,
                is_plain: !hop.is_punched,
                serves: hop.serves.load(Ordering::Relaxed),
                has_carried: takes_carried && hop.take_carried(),
            })
        };
        self.state.lock().hops.values().filter_map(describe).collect()
    }

    /// Asks `relay` whether it relays for `own`, which is this node.
    pub fn ask_for_service(&self, relay: &NodeId, own: NodeId) {
        self.hop(relay).inspect(|hop| _ = hop.send(Datagram::Seek(own)));
    }

    /// Whether the link with `node`, or a predecessor of it, came from hole punching.
    pub(super) fn is_punched(&self, node: &NodeId) -> bool {
        self.hop(node).is_some_and(|hop| hop.is_punched)
    }

    fn hop(&self, node: &NodeId) -> Option<Arc<Hop>> {
        self.state.lock().hops.get(node).cloned()
    }

    fn receive(self: &Arc<Self>, hop: &Hop, account: &mut Account, datagram: Datagram<'_>) {
        if !hop.may_relay() {
            return;
        }
        match datagram {
            Datagram::Forward(to, packet) => self.forward(hop, account, to, packet),
            Datagram::Deliver(from, packet) => self.deliver(hop, from, packet, false),
            Datagram::OfGuest(from, packet) => self.deliver(hop, from, packet, true),
            Datagram::Seek(node) => self.answer_seek(hop, account, node),
            Datagram::Found(node, seen) => {
                hop.serves.store(true, Ordering::Relaxed);
                self.found(hop.node, &node);
                if let Some(route) = self.state.lock().routes.get_mut(&(hop.node, node)) {
                    route.seen = seen.filter(|seen| can_see(hop.origin, *seen));
                }
            }
        }
    }
}

impl Hop {
    fn may_relay(&self) -> bool {
        !self.link.as_ref().is_some_and(Link::refuses_relaying)
    }

    fn is_dialled(&self) -> bool {
        self.link.as_ref().is_some_and(Link::dialled)
    }
}

/// Keeps a hop registered in [`Relays`] until it is dropped.
struct Registration<'a>(&'a Relays, Arc<Hop>);

impl<'a> Registration<'a> {
    fn new(relays: &'a Relays, hop: Arc<Hop>) -> Self {
        let mut state = relays.state.lock();
        state.end_pauses();
        // The task of a link may start after that of the link which has replaced it.
        let id = |hop: &Hop| hop.link.as_ref().map(Link::id);
        if state.hops.get(&hop.node).is_none_or(|other| id(other) < id(&hop)) {
            let replaced = state.hops.insert(hop.node, Arc::clone(&hop));
            drop((state, replaced));
        }
        Registration(relays, hop)
    }
}

impl Drop for Registration<'_> {
    fn drop(&mut self) {
        let State { hops, routes, .. } = &mut *self.0.state.lock();
        hops.retain(|_, hop| !Arc::ptr_eq(hop, &self.1));
        routes.retain(|(relay, _), route| route.is_held() || hops.contains_key(relay));
    }
}

/// Whether both ends of `connection` support relays.
pub(super) fn is_offered(connection: &Connection) -> bool {
    alpn_name(connection).is_some_and(|name| name.ends_with(WITH_RELAYS.as_bytes()))
}

/// Whether `addr` is outside of loopback and of the ranges for private networks.
pub fn is_public(addr: SocketAddr) -> bool {
    !is_private(addr.ip())
}

/// Whether a relay at `relay` can plausibly see a member at `seen`. A remote relay must not make
/// this node dial a loopback or link-local address.
fn can_see(relay: SocketAddr, seen: SocketAddr) -> bool {
    let is_local = |addr: SocketAddr| match addr.ip().to_canonical() {
        IpAddr::V4(ip) => ip.is_loopback() || ip.is_link_local(),
        IpAddr::V6(ip) => ip.is_loopback() || ip.is_unicast_link_local(),
    };
    !is_local(seen) || is_local(relay)
}

/// Sends the packets of this node's relayed links through a hop.
async fn send_own(
    shared: &Shared,
    hop: &Hop,
    connection: &Connection,
    mut queue: mpsc::Receiver<(NodeId, Bytes)>,
) {
    let mut packets = Vec::new();
    while queue.recv_many(&mut packets, 32).await > 0 {
        // If the peer has migrated this hop onto a relay, its packets could loop.
        if shared.carriers.path(connection.remote_address()).relay().is_some() {
            hop.link.iter().for_each(|link| link.end(Down::Lost));
            return;
        }
        for (to, packet) in packets.drain(..) {
            hop.send(Datagram::Forward(to, &packet));
        }
    }
}

/// Runs the relay tasks of a link; `is_punched` if it replaced a relayed one. Datagrams are read
/// here, because relayed packets must not wait for the owner of the transport; those with batches
/// go to `batches`. Never returns.
pub(super) async fn serve(
    shared: &Arc<Shared>,
    link: &Link,
    connection: &Connection,
    is_punched: bool,
    batches: mpsc::Sender<Bytes>,
) {
    let relay = link.path().relay();
    let (outgoing, queue) = mpsc::channel(MAX_OUTGOING);
    let mut hop = Hop::new(link.node(), link.addr(), connection);
    hop.link = Some(link.clone());
    hop.is_punched = is_punched;
    hop.outgoing = Some(outgoing);
    let hop = Arc::new(hop);
    let sends = send_own(shared, &hop, connection, queue);
    let hop = Arc::clone(&hop);
    let reads = async move {
        let registration = relay.is_none().then(|| Registration::new(&shared.relays, hop));
        let mut halves = Reassembler::default();
        let mut account = Account::new();
        while let Ok(bytes) = connection.read_datagram().await {
            if !wire::is_for_relays(&bytes) {
                // If the owner is behind, the digest is lost, and the next one replaces it. Without
                // a copy, the much larger buffer of the packet would be kept.
                let _ = batches.try_send(Bytes::copy_from_slice(&bytes));
            } else if let Some(Registration(_, hop)) = &registration
                && let Some(datagram) = halves.join(bytes).as_deref().and_then(Datagram::decode)
            {
                shared.relays.receive(hop, &mut account, datagram);
            }
            if shared.carriers.is_congested() {
                // Yield, so that a flooding hop loses its own packets and not those of the others.
                tokio::task::yield_now().await;
            }
            tokio::task::coop::consume_budget().await;
        }
    };
    let watches = async {
        // Links inside a private network rarely break alone, so their heartbeats are enough.
        if is_punched || link.path() != Path::Direct || is_public(link.addr()) {
            watch::keep_working(shared, link, connection).await;
        }
    };
    let improves = async {
        if let Some(relay) = relay {
            watch::find_direct_path(shared, link, relay).await;
        }
    };
    tokio::join!(biased; reads, sends, watches, improves);
    std::future::pending::<()>().await;
}
