//! A socket that can be closed while quinn still uses it.
//!
//! quinn keeps its socket until all connections have drained. That takes three probe timeouts,
//! which is half a minute after a slow handshake, and would keep the node from starting again.
//! `Endpoint::rebind` is no remedy: if a connection drains at that moment, quinn panics while it
//! holds a lock, and a second panic in a destructor aborts the process.

use std::io::{self, ErrorKind, IoSliceMut};
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll};

use parking_lot::{Mutex, RwLock};
use quinn::udp::{RecvMeta, Transmit};
use quinn::{AsyncUdpSocket, UdpPoller};

/// The poller of one connection; `None` once the socket is closed.
type PollerSlot = Mutex<Option<Pin<Box<dyn UdpPoller>>>>;

/// Once it is closed, it drops what is sent and receives nothing, like a cut line.
#[derive(Debug)]
pub(super) struct ClosableSocket {
    socket: RwLock<Option<Arc<dyn AsyncUdpSocket>>>,
    /// Each poller holds a reference to the socket, so these have to be dropped with it.
    pollers: Mutex<Vec<Weak<PollerSlot>>>,
}

impl ClosableSocket {
    pub(super) fn new(socket: Arc<dyn AsyncUdpSocket>) -> Arc<Self> {
        Arc::new(ClosableSocket { socket: RwLock::new(Some(socket)), pollers: Mutex::default() })
    }

    /// Frees the port. A connection that waits to send is woken by its drain timer.
    pub(super) fn close(&self) {
        let socket = self.socket.write().take();
        let pollers = std::mem::take(&mut *self.pollers.lock());
        for slot in pollers.iter().filter_map(Weak::upgrade) {
            *slot.lock() = None;
        }
        drop(socket);
    }
}

impl AsyncUdpSocket for ClosableSocket {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        // The lock is held until the poller is listed, so that `close` cannot miss it.
        let socket = self.socket.read();
        let slot = Arc::new(Mutex::new(socket.clone().map(AsyncUdpSocket::create_io_poller)));

        let mut pollers = self.pollers.lock();
        pollers.retain(|poller| poller.strong_count() > 0);
        pollers.push(Arc::downgrade(&slot));
        Box::pin(Poller(slot))
    }

    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        match &*self.socket.read() {
            Some(socket) => socket.try_send(transmit),
            None => Ok(()),
        }
    }

    fn poll_recv(
        &self,
        cx: &mut Context<'_>,
        bufs: &mut [IoSliceMut<'_>],
        meta: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        match &*self.socket.read() {
            Some(socket) => socket.poll_recv(cx, bufs, meta),
            None => Poll::Pending,
        }
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.socket.read().as_ref().ok_or(ErrorKind::NotConnected)?.local_addr()
    }

    fn max_transmit_segments(&self) -> usize {
        self.socket.read().as_ref().map_or(1, |socket| socket.max_transmit_segments())
    }

    fn max_receive_segments(&self) -> usize {
        self.socket.read().as_ref().map_or(1, |socket| socket.max_receive_segments())
    }

    fn may_fragment(&self) -> bool {
        self.socket.read().as_ref().is_none_or(|socket| socket.may_fragment())
    }
}

#[derive(Debug)]
struct Poller(Arc<PollerSlot>);

impl UdpPoller for Poller {
    fn poll_writable(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match &mut *self.0.lock() {
            Some(poller) => poller.as_mut().poll_writable(cx),
            None => Poll::Ready(Ok(())),
        }
    }
}
