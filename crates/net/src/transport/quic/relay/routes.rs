//! The routes of a node: for each relay and each peer behind it, a stand-in address. A route
//! outlasts the link with its relay, so a relayed link goes on when that one is replaced.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::{Arc, Weak};

use bytes::Bytes;
use knhk_mesh_core::identity::NodeId;
use tokio::time::Instant;

use super::super::carrier::{Carrier, StandIn};
use super::Relays;
use super::hop::Hop;
use super::wire::MAX_PACKET;
use crate::transport::{Link, Path};

/// Most routes through one relay that no link uses. A relay can make up any number of senders, and
/// so displaces only its own routes.
const MAX_UNUSED: usize = 128;
/// The bounds of all ids.
const ALL: [NodeId; 2] = [NodeId([0; 32]), NodeId([255; 32])];
/// The handshakes of guests count against this reserved address. Against that of their relay, they
/// would let a stranger keep members out.
const OF_GUESTS: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::new(240, 0, 0, 1)), 0);

pub(super) struct Route {
    stand_in: Arc<StandIn>,
    used: Instant,
    /// Where the relay sees the peer.
    pub(super) seen: Option<SocketAddr>,
    /// The addresses in the peer's member record.
    pub(super) announced: Vec<SocketAddr>,
}

impl Route {
    /// Whether a link uses it.
    pub(super) fn is_held(&self) -> bool {
        Arc::strong_count(&self.stand_in) > 1
    }
}

struct Through {
    relays: Weak<Relays>,
    relay: NodeId,
    origin: SocketAddr,
    to: NodeId,
}

impl Carrier for Through {
    fn send(&self, packet: &[u8]) {
        let hop = self.relays.upgrade().and_then(|relays| relays.hop(&self.relay));
        if let Some(hop) = hop.filter(|_| packet.len() <= MAX_PACKET) {
            hop.queue_own(self.to, packet);
        }
    }

    fn path(&self) -> Path {
        Path::Relayed(self.relay)
    }

    fn origin(&self) -> SocketAddr {
        self.origin
    }
}

impl Relays {
    /// The stand-in for `to` behind `hop`; `None` if this node uses no relays.
    pub(super) fn route(
        self: &Arc<Self>,
        hop: &Hop,
        to: NodeId,
        is_guest: bool,
    ) -> Option<Arc<StandIn>> {
        let (relay, used) = (hop.node, Instant::now());
        let mut state = self.lock();
        if !state.settings.uses_relays {
            return None;
        }
        // A guest that has become a member gets a new route.
        let fits = |it: &&mut Route| {
            is_guest || it.is_held() || it.stand_in.carrier().origin() != OF_GUESTS
        };
        if let Some(route) = state.routes.get_mut(&(relay, to)).filter(fits) {
            route.used = used;
            return Some(Arc::clone(&route.stand_in));
        }
        let of_relay = state.routes.range((relay, ALL[0])..=(relay, ALL[1]));
        let unused = of_relay.filter(|(_, route)| !route.is_held());
        if unused.clone().count() >= MAX_UNUSED
            && let Some((&oldest, _)) = unused.min_by_key(|(_, route)| route.used)
        {
            state.routes.remove(&oldest);
        }
        let origin = if is_guest { OF_GUESTS } else { hop.origin };
        let carrier = Through { relays: Arc::downgrade(self), relay, origin, to };
        let stand_in = self.carriers.add(carrier);
        let route = Route { stand_in: stand_in.clone(), used, seen: None, announced: Vec::new() };
        state.routes.insert((relay, to), route);
        Some(stand_in)
    }

    /// Takes a packet that `from` has sent, as far as the relay can be believed. TLS finds out.
    pub(super) fn deliver(
        self: &Arc<Self>,
        hop: &Hop,
        from: NodeId,
        packet: &[u8],
        is_guest: bool,
    ) {
        if let Some(stand_in) = self.route(hop, from, is_guest) {
            stand_in.receive(Bytes::copy_from_slice(packet));
        }
    }

    /// Sets the addresses at which the peer of a relayed link is dialled for a direct path.
    pub fn set_announced(&self, link: &Link, addresses: Vec<SocketAddr>) {
        if let Some(relay) = link.path().relay()
            && let Some(route) = self.lock().routes.get_mut(&(relay, link.node()))
        {
            route.announced = addresses;
        }
    }
}
