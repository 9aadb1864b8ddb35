//! Tunnels QUIC packets through a relay or a WebSocket. Each such carrier gets a mapped address, a
//! synthetic one that quinn dials and accepts like any other:
//!
//! ```text
//!   quinn ─ try_send ─► is mapped?  ─ no ──► the socket ─────────────────┬─ poll_recv ─► quinn
//!                            └─────── yes ─► Carrier::send               │
//!                                            MappedAddr ─► queue ────────┘
//! ```
//!
//! Mapped addresses are IPv4 multicast addresses. An endpoint of either family can dial them, no
//! host has one, and member records cannot hold them. They are never sent to or accepted from the
//! network.

use std::collections::{HashMap, VecDeque};
use std::fmt;
use std::io::{self, IoSliceMut};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, Waker};

use bytes::Bytes;
use parking_lot::Mutex;
use quinn::udp::{RecvMeta, Transmit};
use quinn::{AsyncUdpSocket, UdpPoller};

use crate::transport::Path;
use crate::transport::limits::Relayed;

/// The first octet of every mapped address.
const PREFIX: u8 = 239;
/// The capacity of the receive queue. Further packets are dropped, as in a kernel's buffer.
const MAX_WAITING: usize = 1_024;
/// The largest packet that quinn accepts.
const MAX_PACKET: usize = 1_472;

/// A tunnel to one peer.
pub(crate) trait Carrier: Send + Sync {
    /// Sends one packet, or drops it. quinn holds the lock of a connection or of the endpoint
    /// during this call, so it must not block, or use a connection that a peer can migrate.
    fn send(&self, packet: &[u8]);

    /// The path of the links that it carries.
    fn path(&self) -> Path;

    /// The real source address of its packets, for the handshake rate limits.
    fn origin(&self) -> SocketAddr;

    /// The relay and the sender of its packets, for the same limits.
    fn relayed(&self) -> Option<Relayed> {
        None
    }
}

/// A carrier and its mapped address, which is valid until this value is dropped. A link keeps a
/// reference to the one that it uses.
pub(crate) struct MappedAddr {
    number: u64,
    carriers: Arc<Carriers>,
    carrier: Box<dyn Carrier>,
}

impl MappedAddr {
    /// The address to dial.
    pub(crate) fn addr(&self) -> SocketAddr {
        let [.., a, b, c] = self.number.to_be_bytes();
        // QUIC refuses port 0.
        SocketAddr::from(([PREFIX, a, b, c], (self.number >> 24) as u16 + 1))
    }

    pub(crate) fn carrier(&self) -> &dyn Carrier {
        &*self.carrier
    }

    /// Queues a received packet for quinn. It must not be a slice of a much larger buffer.
    pub(crate) fn receive(&self, packet: Bytes) {
        let mut inbox = self.carriers.inbox.lock();
        if packet.len() > MAX_PACKET || inbox.packets.len() >= MAX_WAITING {
            return;
        }
        inbox.packets.push_back((self.addr(), packet));
        let reader = inbox.reader.take();
        drop(inbox);
        reader.into_iter().for_each(Waker::wake);
    }
}

impl Drop for MappedAddr {
    fn drop(&mut self) {
        self.carriers.table.lock().mapped.remove(&self.number);
    }
}

/// Whether `addr` is in the range of mapped addresses.
pub(crate) fn is_mapped(addr: SocketAddr) -> bool {
    number_of(addr).is_some()
}

fn number_of(addr: SocketAddr) -> Option<u64> {
    let IpAddr::V4(ip) = addr.ip().to_canonical() else { return None };
    let low = u64::from(Ipv4Addr::to_bits(ip) & 0x00ff_ffff);
    (ip.octets()[0] == PREFIX).then(|| u64::from(addr.port().wrapping_sub(1)) << 24 | low)
}

/// The carriers of one endpoint.
#[derive(Default)]
pub(crate) struct Carriers {
    table: Mutex<Table>,
    inbox: Mutex<Inbox>,
}

#[derive(Default)]
struct Table {
    mapped: HashMap<u64, Weak<MappedAddr>>,
    last: u64,
}

#[derive(Default)]
struct Inbox {
    packets: VecDeque<(SocketAddr, Bytes)>,
    reader: Option<Waker>,
    /// The last read took tunnelled packets, so the next one polls the socket first.
    had_turn: bool,
}

impl Carriers {
    /// Assigns `carrier` a new mapped address. The caller limits their number.
    pub(crate) fn add(self: &Arc<Self>, carrier: impl Carrier + 'static) -> Arc<MappedAddr> {
        let mut table = self.table.lock();
        table.last = (table.last + 1) % (u64::from(u16::MAX) << 24);
        let number = table.last;
        let carriers = Arc::clone(self);
        let mapped = Arc::new(MappedAddr { number, carriers, carrier: Box::new(carrier) });
        table.mapped.insert(number, Arc::downgrade(&mapped));
        mapped
    }

    /// Whether the receive queue is half full, so that packets will soon be dropped.
    pub(crate) fn is_congested(&self) -> bool {
        self.inbox.lock().packets.len() >= MAX_WAITING / 2
    }

    /// Looks up a mapped address; `None` for a real address, or if its carrier is gone.
    pub(crate) fn find(&self, addr: SocketAddr) -> Option<Arc<MappedAddr>> {
        let number = number_of(addr)?;
        self.table.lock().mapped.get(&number)?.upgrade()
    }

    /// The path on which packets to `addr` travel.
    pub(crate) fn path(&self, addr: SocketAddr) -> Path {
        self.find(addr).map_or(Path::Direct, |mapped| mapped.carrier.path())
    }

    /// The real address behind `addr`.
    pub(crate) fn origin(&self, addr: SocketAddr) -> SocketAddr {
        self.find(addr).map_or(addr, |mapped| mapped.carrier.origin())
    }

    /// Wraps `socket`, so that packets for mapped addresses go through their carriers.
    pub(super) fn wrap(
        self: &Arc<Self>,
        socket: Arc<dyn AsyncUdpSocket>,
        uses_gro: bool,
    ) -> io::Result<Arc<dyn AsyncUdpSocket>> {
        let is_ipv6 = socket.local_addr()?.is_ipv6();
        Ok(Arc::new(Socket { carriers: Arc::clone(self), socket, is_ipv6, uses_gro }))
    }
}

struct Socket {
    carriers: Arc<Carriers>,
    socket: Arc<dyn AsyncUdpSocket>,
    is_ipv6: bool,
    uses_gro: bool,
}

impl Socket {
    /// Reads tunnelled packets, and returns their number. If there are none, `cx` is woken by the
    /// next.
    fn take_carried(
        &self,
        cx: &Context<'_>,
        bufs: &mut [IoSliceMut<'_>],
        meta: &mut [RecvMeta],
    ) -> usize {
        let mut inbox = self.carriers.inbox.lock();
        let mut count = 0;
        for (buf, meta) in bufs.iter_mut().zip(meta) {
            let Some((mut addr, packet)) = inbox.packets.pop_front() else { break };
            if let (true, IpAddr::V4(ip)) = (self.is_ipv6, addr.ip()) {
                // quinn has dialled it in this form.
                addr.set_ip(ip.to_ipv6_mapped().into());
            }
            let len = packet.len().min(buf.len());
            buf[..len].copy_from_slice(&packet[..len]);
            *meta = RecvMeta { addr, len, stride: len, ecn: None, dst_ip: None };
            count += 1;
        }
        inbox.had_turn = count > 0;
        if count == 0 && inbox.reader.as_ref().is_none_or(|known| !known.will_wake(cx.waker())) {
            inbox.reader = Some(cx.waker().clone());
        }
        count
    }
}

impl AsyncUdpSocket for Socket {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        Arc::clone(&self.socket).create_io_poller()
    }

    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        if !is_mapped(transmit.destination) {
            return self.socket.try_send(transmit);
        }
        if let Some(mapped) = self.carriers.find(transmit.destination) {
            let size = transmit.segment_size.unwrap_or(transmit.contents.len()).max(1);
            transmit.contents.chunks(size).for_each(|packet| mapped.carrier.send(packet));
        }
        Ok(())
    }

    fn poll_recv(
        &self,
        cx: &mut Context<'_>,
        bufs: &mut [IoSliceMut<'_>],
        meta: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        // The two take turns, so that neither starves the other.
        let is_turn_of_socket = self.carriers.inbox.lock().had_turn;
        if !is_turn_of_socket && let count @ 1.. = self.take_carried(cx, bufs, meta) {
            return Poll::Ready(Ok(count));
        }
        match self.socket.poll_recv(cx, bufs, meta) {
            Poll::Ready(Ok(count)) => {
                let forged = meta.iter_mut().take(count).filter(|meta| is_mapped(meta.addr));
                forged.for_each(|meta| meta.len = 0);
                if is_turn_of_socket {
                    self.carriers.inbox.lock().had_turn = false;
                }
                Poll::Ready(Ok(count))
            }
            Poll::Pending if is_turn_of_socket => match self.take_carried(cx, bufs, meta) {
                0 => Poll::Pending,
                count => Poll::Ready(Ok(count)),
            },
            other => other,
        }
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.socket.local_addr()
    }

    fn max_transmit_segments(&self) -> usize {
        self.socket.max_transmit_segments()
    }

    fn max_receive_segments(&self) -> usize {
        if self.uses_gro { self.socket.max_receive_segments() } else { 1 }
    }

    fn may_fragment(&self) -> bool {
        self.socket.may_fragment()
    }
}

impl fmt::Debug for Socket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.socket.fmt(f)
    }
}
