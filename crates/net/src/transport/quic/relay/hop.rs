//! A hop: a direct connection that carries the packets of relayed links in its datagrams.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use knhk_mesh_core::identity::NodeId;
use parking_lot::Mutex;
use quinn::Connection;
use tokio::sync::mpsc;
use tokio::time::Instant;

use super::wire::{self, Datagram};
use crate::transport::Link;

/// The part of the datagram send buffer that is reserved for digests and heartbeats.
const RESERVE: usize = 8 << 10;
/// quinn sends datagrams before streams. If the datagram queue has not been empty for this long (a
/// standing queue), further ones are dropped until the streams have had their turn.
const STANDING: Duration = Duration::from_millis(200);
/// Sparse flows are exempt, as in FQ-CoDel: this many members may each send this many bytes in that
/// time, which is enough for heartbeats, claims and short messages.
const MAX_SPARSE: usize = 8;
const SPARSE_BYTES: usize = 4 << 10;

pub(super) struct Hop {
    pub(super) node: NodeId,
    /// `None` between a member and a joining node.
    pub(super) link: Option<Link>,
    /// The real address of the other end when the hop began.
    pub(super) origin: SocketAddr,
    /// Whether the other end has said that it relays.
    pub(super) serves: AtomicBool,
    /// Whether its link replaced a relayed one by hole punching, so that others may not reach the
    /// peer.
    pub(super) is_punched: bool,
    /// The packets of this node's own relayed links, each with its receiver.
    pub(super) outgoing: Option<mpsc::Sender<(NodeId, Bytes)>>,
    has_carried: AtomicBool,
    connection: Connection,
    queue: Mutex<Queue>,
}

impl Hop {
    pub(super) fn new(node: NodeId, origin: SocketAddr, connection: &Connection) -> Self {
        Hop {
            node,
            link: None,
            origin,
            serves: AtomicBool::new(false),
            is_punched: false,
            outgoing: None,
            has_carried: AtomicBool::new(false),
            connection: connection.clone(),
            queue: Mutex::default(),
        }
    }

    /// Whether it has sent a packet since the last call.
    pub(super) fn take_carried(&self) -> bool {
        self.has_carried.swap(false, Ordering::Relaxed)
    }

    pub(super) fn rtt(&self) -> Duration {
        self.connection.rtt()
    }

    /// Queues a packet for `to`, which the link's task sends. It is dropped if the queue is full.
    pub(super) fn queue_own(&self, to: NodeId, packet: &[u8]) {
        if let Some(permit) = self.outgoing.as_ref().and_then(|queue| queue.try_reserve().ok()) {
            permit.send((to, Bytes::copy_from_slice(packet)));
        }
    }

    /// Sends a datagram, in two fragments if it exceeds the path MTU. Returns false if it was
    /// dropped.
    pub(super) fn send(&self, datagram: Datagram<'_>) -> bool {
        let bytes = datagram.encode();
        let member = match datagram {
            Datagram::Forward(member, _) | Datagram::Deliver(member, _) => Some(member),
            // Anybody can make up any number of guests, so all count as one.
            Datagram::OfGuest(..) => Some(self.node),
            Datagram::Seek(_) | Datagram::Found(..) => None,
        };
        let space = self.connection.datagram_send_buffer_space();
        let admits = |member| self.queue.lock().admits(member, bytes.len(), space, Instant::now());
        if space < RESERVE || !member.is_none_or(admits) {
            return false;
        }
        self.has_carried.fetch_or(member.is_some(), Ordering::Relaxed);
        match self.connection.send_datagram(bytes.clone()) {
            Err(quinn::SendDatagramError::TooLarge) => {
                let halves = wire::split(&bytes, self.queue.lock().next_number());
                halves.into_iter().all(|half| self.connection.send_datagram(half).is_ok())
            }
            sent => sent.is_ok(),
        }
    }
}

/// Active queue management for the datagram send buffer, so that relayed packets cannot take a
/// whole link, and one member's flood cannot crowd out the few packets of others.
#[derive(Default)]
struct Queue {
    /// The free space of the empty buffer.
    capacity: usize,
    /// Since when the buffer has not been seen empty, and when it was last checked.
    filled: Option<(Instant, Instant)>,
    is_draining: bool,
    paused_until: Option<Instant>,
    /// The bytes of each sparse flow in the current period.
    sent: Vec<(NodeId, usize)>,
    period_ends: Option<Instant>,
    number: u16,
}

impl Queue {
    /// Whether a packet of or for `member` may be added to a buffer with `space` free bytes.
    fn admits(&mut self, member: NodeId, bytes: usize, space: usize, now: Instant) -> bool {
        let is_open = self.is_open(space, now) && space >= 2 * RESERVE;
        self.is_sparse(member, bytes, now) || is_open
    }

    fn is_open(&mut self, space: usize, now: Instant) -> bool {
        self.capacity = self.capacity.max(space);
        // Without packets, the buffer may have been empty in between.
        let watched = self.filled.filter(|(_, seen)| now - *seen < STANDING / 2);
        let since = watched.map_or(now, |(since, _)| since);
        let is_empty = space == self.capacity;
        self.filled = (!is_empty).then_some((since, now));
        let is_standing = !is_empty && now - since >= STANDING;
        if std::mem::replace(&mut self.is_draining, is_standing) && !is_standing {
            self.paused_until = Some(now + ((now - since) / 4).min(STANDING));
        }
        !is_standing && self.paused_until.is_none_or(|until| now >= until)
    }

    /// Counts a packet, and returns whether its member is a sparse flow.
    fn is_sparse(&mut self, member: NodeId, bytes: usize, now: Instant) -> bool {
        if self.period_ends.is_none_or(|end| now >= end) {
            self.period_ends = Some(now + STANDING);
            self.sent.clear();
        }
        if self.sent.len() < MAX_SPARSE && self.sent.iter().all(|(known, _)| *known != member) {
            self.sent.push((member, 0));
        }
        self.sent.iter_mut().find(|(known, _)| *known == member).is_some_and(|(_, sent)| {
            *sent += bytes;
            *sent <= SPARSE_BYTES
        })
    }

    const fn next_number(&mut self) -> u16 {
        self.number = self.number.wrapping_add(1);
        self.number
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const EMPTY: usize = 64 << 10;
    const FILLED: usize = EMPTY / 2;
    const FLOODER: NodeId = NodeId([1; 32]);
    const LARGE: usize = SPARSE_BYTES + 1;

    #[test]
    fn a_standing_queue_drains_and_then_leaves_the_link_to_its_streams() {
        let mut queue = Queue::default();
        let start = Instant::now();
        let mut admits =
            |space, ms| queue.admits(FLOODER, LARGE, space, start + Duration::from_millis(ms));
        assert!(admits(EMPTY, 0) && [10, 100, 190].iter().all(|ms| admits(FILLED, *ms)));
        assert!([210, 300, 390].iter().all(|ms| !admits(FILLED, *ms)));
        assert!(!admits(EMPTY, 410) && !admits(EMPTY, 509), "for a quarter of the time it stood");
        assert!(admits(EMPTY, 510) && admits(FILLED, 520));
        assert!(admits(FILLED, 2_000) && admits(FILLED, 2_001), "an idle time is no queue");
    }

    #[test]
    fn a_member_that_sends_little_gets_through_beside_a_flood() {
        let mut queue = Queue::default();
        let start = Instant::now();
        assert!(queue.admits(FLOODER, LARGE, EMPTY, start));
        for ms in (10..2_000).step_by(50) {
            let now = start + Duration::from_millis(ms);
            assert!(!queue.admits(FLOODER, LARGE, RESERVE, now));
            assert!(queue.admits(NodeId([2; 32]), 1_000, RESERVE, now), "{ms}");
        }
    }
}
