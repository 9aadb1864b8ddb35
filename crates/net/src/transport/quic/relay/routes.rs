//! The routes of a node: a mapped address for each pair of relay and peer. A route outlives the
//! link with its relay, so a relayed link survives when that link is replaced.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::{Arc, Weak};

use bytes::Bytes;
use knhk_mesh_core::identity::NodeId;
use tokio::time::Instant;

use super::super::carrier::{Carrier, MappedAddr};
use super::Relays;
use super::hop::Hop;
use super::wire::MAX_PACKET;
use crate::transport::limits::Relayed;
use crate::transport::{Link, Path};

/// The maximum number of unused routes per relay. A relay can invent any number of senders, but
/// evicts only its own routes.
const MAX_UNUSED: usize = 128;
/// The smallest and the largest id, for range queries.
const ID_BOUNDS: [NodeId; 2] = [NodeId([0; 32]), NodeId([255; 32])];
/// The origin of all guests, whose addresses only their relay knows. It is a reserved address.
const GUEST_ORIGIN: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::new(240, 0, 0, 1)), 0);

pub(super) struct Route {
    mapped: Arc<MappedAddr>,
    used: Instant,
    /// The peer's address as the relay sees it.
    pub(super) seen: Option<SocketAddr>,
    /// The addresses in the peer's member record.
    pub(super) announced: Vec<SocketAddr>,
}

impl Route {
    /// Whether a link uses it.
    pub(super) fn is_held(&self) -> bool {
        Arc::strong_count(&self.mapped) > 1
    }
}

struct RelayCarrier {
    relays: Weak<Relays>,
    relay: NodeId,
    origin: SocketAddr,
    to: NodeId,
}

impl Carrier for RelayCarrier {
    fn send(&self, packet: &[u8]) {
        let hop = self.relays.upgrade().and_then(|relays| relays.hop(&self.relay));
        if let Some(hop) = hop
            && packet.len() <= MAX_PACKET
        {
            hop.queue_own(self.to, packet);
        }
    }

    fn path(&self) -> Path {
        Path::Relayed(self.relay)
    }

    fn origin(&self) -> SocketAddr {
        self.origin
    }

    fn relayed(&self) -> Option<Relayed> {
        Some(Relayed { relay: self.relay, sender: self.to, is_guest: self.origin == GUEST_ORIGIN })
    }
}

impl Relays {
    /// Finds or creates the mapped address of `to` behind `hop`; `None` if this node uses no
    /// relays.
    pub(super) fn route(
        self: &Arc<Self>,
        hop: &Hop,
        to: NodeId,
        is_guest: bool,
    ) -> Option<Arc<MappedAddr>> {
        let relay = hop.node;
        let used = Instant::now();
        let mut state = self.state.lock();
        if !state.settings.uses_relays {
            return None;
        }
        // A guest that has become a member gets a new route.
        let fits = |route: &&mut Route| {
            is_guest || route.is_held() || route.mapped.carrier().origin() != GUEST_ORIGIN
        };
        if let Some(route) = state.routes.get_mut(&(relay, to)).filter(fits) {
            route.used = used;
            return Some(Arc::clone(&route.mapped));
        }
        let of_relay = state.routes.range((relay, ID_BOUNDS[0])..=(relay, ID_BOUNDS[1]));
        let unused = of_relay.filter(|(_, route)| !route.is_held());
        if unused.clone().count() >= MAX_UNUSED
            && let Some((&oldest, _)) = unused.min_by_key(|(_, route)| route.used)
        {
            state.routes.remove(&oldest);
        }
        let origin = if is_guest { GUEST_ORIGIN } else { hop.origin };
        let carrier = RelayCarrier { relays: Arc::downgrade(self), relay, origin, to };
        let mapped = self.carriers.add(carrier);
        let route = Route { mapped: mapped.clone(), used, seen: None, announced: Vec::new() };
        state.routes.insert((relay, to), route);
        Some(mapped)
    }

    /// Accepts a packet that the relay says is from `from`. TLS verifies that claim.
    pub(super) fn deliver(
        self: &Arc<Self>,
        hop: &Hop,
        from: NodeId,
        packet: &[u8],
        is_guest: bool,
    ) {
        if let Some(mapped) = self.route(hop, from, is_guest) {
            mapped.receive(Bytes::copy_from_slice(packet));
        }
    }

    /// Sets the addresses at which the peer of a relayed link is dialled for a direct path.
    pub fn set_announced(&self, link: &Link, addresses: Vec<SocketAddr>) {
        if let Some(relay) = link.path().relay()
            && let Some(route) = self.state.lock().routes.get_mut(&(relay, link.node()))
        {
            route.announced = addresses;
        }
    }
}
