//! A hop: a connection that carries the packets of relayed links in its datagrams.

use std::net::SocketAddr;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use knhk_mesh_core::identity::NodeId;
use quinn::Connection;
use tokio::time::Instant;

use super::lock;
use super::wire::{self, Datagram};
use crate::transport::Link;

/// The part of the buffer for datagrams that is left to digests and heartbeats.
const RESERVE: usize = 8 << 10;
/// Datagrams are sent before streams. If they have been queueing for this long, further ones are
/// dropped until the streams have had their turn.
const STANDING: Duration = Duration::from_millis(200);

pub(super) struct Hop {
    pub(super) node: NodeId,
    /// `None` between a member and a node that joins.
    pub(super) link: Option<Link>,
    /// The real address of the other end when the hop began.
    pub(super) origin: SocketAddr,
    /// Whether the other end has said that it relays.
    pub(super) serves: AtomicBool,
    /// Whether its link has replaced a relayed one, so that others may not reach the other end.
    pub(super) is_punched: bool,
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

    /// Sends a datagram, in halves if the path is too narrow. Returns false if it was dropped.
    pub(super) fn send(&self, datagram: Datagram<'_>) -> bool {
        let bytes = datagram.encode();
        let is_packet = matches!(datagram, Datagram::Forward(..) | Datagram::Deliver(..));
        let space = self.connection.datagram_send_buffer_space();
        if space < RESERVE || (is_packet && !lock(&self.queue).admits(space, Instant::now())) {
            return false;
        }
        self.has_carried.fetch_or(is_packet, Ordering::Relaxed);
        match self.connection.send_datagram(bytes.clone()) {
            Err(quinn::SendDatagramError::TooLarge) => {
                let halves = wire::split(&bytes, lock(&self.queue).next_number());
                halves.into_iter().all(|half| self.connection.send_datagram(half).is_ok())
            }
            sent => sent.is_ok(),
        }
    }
}

/// Watches the buffer for datagrams, so that relayed packets cannot take a whole link.
#[derive(Default)]
struct Queue {
    /// The space of the empty buffer.
    most_space: usize,
    /// When the buffer was last seen empty.
    empty_at: Option<Instant>,
    is_draining: bool,
    paused_until: Option<Instant>,
    number: u16,
}

impl Queue {
    /// Whether a packet may be added to a buffer with `space` free bytes.
    fn admits(&mut self, space: usize, now: Instant) -> bool {
        self.most_space = self.most_space.max(space);
        let stood = self.empty_at.map_or(Duration::ZERO, |at| now - at);
        if space < self.most_space {
            self.is_draining |= stood >= STANDING;
            return !self.is_draining && self.paused_until.is_none_or(|until| now >= until);
        }
        if std::mem::take(&mut self.is_draining) {
            self.paused_until = Some(now + (stood / 4).min(STANDING));
        }
        self.empty_at = Some(now);
        self.paused_until.is_none_or(|until| now >= until)
    }

    const fn next_number(&mut self) -> u16 {
        self.number = self.number.wrapping_add(1);
        self.number
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_standing_queue_drains_and_then_leaves_the_link_to_its_streams() {
        let (mut queue, start) = (Queue::default(), Instant::now());
        let mut admits = |space, ms| queue.admits(space, start + Duration::from_millis(ms));
        assert!(admits(100, 0) && admits(50, 150) && admits(100, 190) && admits(50, 380));
        assert!(!admits(50, 390) && !admits(99, 500));
        assert!(!admits(100, 590) && !admits(100, 689), "for a quarter of the time that it stood");
        assert!(admits(100, 690) && admits(50, 700));
    }
}
