//! Lets a node that has no pass yet reach its inviter through a member:
//!
//! ```text
//!   guest ── hello: relay to the inviter ──► member      only if it has a link with that one
//!   guest ◄══ TLS, the secret, the pass ═══► inviter     in datagrams, which the member passes on
//! ```
//!
//! Anybody who knows the mesh id can ask for this. So the visit counts as a handshake, with the
//! same limits and timeout, and both each guest and all guests together have a small budget.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use knhk_mesh_core::identity::NodeId;
use quinn::Connection;
use tokio::time::Instant;

use super::super::carrier::{Carrier, Carriers, MappedAddr};
use super::Relays;
use super::hop::Hop;
use super::wire::{Datagram, MAX_PACKET, Reassembler};
use crate::transport::limits::HalfOpen;
use crate::transport::{HandshakeLimits, Path};

/// The packet limit of one guest. A handshake and a request take about ten.
const MAX_PACKETS: usize = 32;
/// Bytes a second for all guests together. Each packet counts as a full one.
const BUDGET: u64 = 1 << 20;

/// The limits of visits. The inviter sees no addresses, and gives all guests of this relay the
/// limit of one address. So one address may have only a few guests here.
pub(in super::super) fn limits() -> HandshakeLimits {
    HandshakeLimits { per_address: 4, per_second: 2, ..HandshakeLimits::default() }
}

/// A node that joins through this one.
pub(super) struct Guest {
    pub(super) hop: Arc<Hop>,
    pub(super) inviter: NodeId,
}

/// The registration of a guest, which ends when this value is dropped.
pub(in super::super) struct Visit<'a> {
    relays: &'a Relays,
    connection: &'a Connection,
    hop: Arc<Hop>,
    inviter: NodeId,
    _permit: HalfOpen,
}

impl Relays {
    /// Lets `node` send to `inviter`, if this node relays and has a link with that one.
    pub(in super::super) fn receive_guest<'a>(
        &'a self,
        connection: &'a Connection,
        node: NodeId,
        inviter: NodeId,
    ) -> Option<Visit<'a>> {
        let origin = self.carriers.origin(connection.remote_address());
        let hop = Arc::new(Hop::new(node, origin, connection));
        let is_relayed = self.carriers.path(connection.remote_address()).relay().is_some();
        let mut state = self.state.lock();
        if is_relayed || state.settings.budget().is_none() || !state.hops.contains_key(&inviter) {
            return None;
        }
        let _permit = self.visits.begin(origin.ip(), true, Instant::now()).ok()?;
        let earlier = state.guests.insert(node, Guest { hop: Arc::clone(&hop), inviter });
        drop((state, earlier));
        Some(Visit { relays: self, connection, hop, inviter, _permit })
    }
}

impl Visit<'_> {
    /// Passes the guest's packets on until it closes the connection or has sent too many.
    pub(in super::super) async fn serve(&self) {
        let mut halves = Reassembler::default();
        let mut packets = 0;
        while packets < MAX_PACKETS
            && let Ok(bytes) = self.connection.read_datagram().await
        {
            let Some(whole) = halves.join(bytes) else { continue };
            packets += 1;
            let Some(Datagram::Forward(to, packet)) = Datagram::decode(&whole) else { continue };
            let mut state = self.relays.state.lock();
            let next = if to == self.inviter { state.hops.get(&to).cloned() } else { None };
            let is_paid = state.guest_budget.try_charge(MAX_PACKET, BUDGET, Instant::now());
            drop(state);
            if is_paid {
                self.relays.pass_on(&self.hop, next, packet);
            } else {
                self.relays.counters.over_budget.fetch_add(1, Ordering::Relaxed);
            }
        }
    }
}

impl Drop for Visit<'_> {
    fn drop(&mut self) {
        let is_other = |guest: &Guest| !Arc::ptr_eq(&guest.hop, &self.hop);
        self.relays.state.lock().guests.retain(|_, guest| is_other(guest));
    }
}

/// The carrier from a guest to its inviter.
struct ToInviter {
    hop: Hop,
    inviter: NodeId,
}

impl Carrier for ToInviter {
    fn send(&self, packet: &[u8]) {
        if packet.len() <= MAX_PACKET {
            self.hop.send(Datagram::Forward(self.inviter, packet));
        }
    }

    fn path(&self) -> Path {
        Path::Relayed(self.hop.node)
    }

    fn origin(&self) -> std::net::SocketAddr {
        self.hop.origin
    }
}

/// Returns the mapped address of `inviter` behind `member`, which has agreed to relay on
/// `connection`.
pub(in super::super) fn to_inviter(
    carriers: &Arc<Carriers>,
    connection: &Connection,
    member: NodeId,
    inviter: NodeId,
) -> Arc<MappedAddr> {
    let hop = Hop::new(member, carriers.origin(connection.remote_address()), connection);
    carriers.add(ToInviter { hop, inviter })
}

/// Feeds the packets that the member delivers to quinn, until the connection ends.
pub(in super::super) async fn from_inviter(connection: &Connection, mapped: &MappedAddr) {
    let mut halves = Reassembler::default();
    while let Ok(bytes) = connection.read_datagram().await {
        if let Some(Datagram::Deliver(_, packet)) =
            halves.join(bytes).as_deref().and_then(Datagram::decode)
        {
            mapped.receive(Bytes::copy_from_slice(packet));
        }
    }
}
