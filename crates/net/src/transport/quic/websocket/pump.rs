//! Moves packets between quinn and one WebSocket, each as a binary message.
//!
//! A WebSocket stays open while a dial or a link holds its mapped address. An inbound one is a
//! "stranger" until it carries a link, and has a time limit and a message limit until then.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::{Sink, SinkExt, Stream, StreamExt};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::protocol::WebSocketConfig;
use tokio_tungstenite::tungstenite::{Error, Message};

use super::super::carrier::{Carrier, Carriers, MappedAddr};
use crate::transport::limits::HalfOpen;
use crate::transport::state::TransportState;
use crate::transport::{Down, Link, Path};

/// The size limit of a message; larger than any QUIC packet.
const MAX_MESSAGE: usize = 2_048;
/// The capacity of the send queue. Further packets are dropped, which QUIC treats as congestion.
const MAX_WAITING: usize = 256;
/// The time limit and the message limit of a stranger.
pub(super) const UNAUTHENTICATED_TIMEOUT: Duration = Duration::from_secs(10);
pub(super) const MAX_UNAUTHENTICATED_MESSAGES: usize = 256;
/// How often to check whether the WebSocket is still in use.
const IDLE_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The time to let quinn send its last packets, which carry the close reason.
const LINGER: Duration = Duration::from_millis(100);

pub(super) fn limits() -> WebSocketConfig {
    WebSocketConfig::default()
        .read_buffer_size(16 << 10)
        .write_buffer_size(16 << 10)
        .max_write_buffer_size(64 << 10)
        .max_message_size(Some(MAX_MESSAGE))
        .max_frame_size(Some(MAX_MESSAGE))
}

struct Queue {
    packets: mpsc::Sender<Bytes>,
    origin: SocketAddr,
}

impl Carrier for Queue {
    fn send(&self, packet: &[u8]) {
        if let Ok(permit) = self.packets.try_reserve() {
            permit.send(Bytes::copy_from_slice(packet));
        }
    }

    fn path(&self) -> Path {
        Path::Tcp
    }

    fn origin(&self) -> SocketAddr {
        self.origin
    }
}

/// One WebSocket as a carrier.
pub(super) struct Pump {
    pub(super) mapped: Arc<MappedAddr>,
    packets: mpsc::Receiver<Bytes>,
    /// `None` for a node that is not a member yet.
    local: Option<Arc<TransportState>>,
}

impl Pump {
    pub(super) fn new(
        carriers: &Arc<Carriers>,
        origin: SocketAddr,
        local: Option<Arc<TransportState>>,
    ) -> Self {
        let (sender, packets) = mpsc::channel(MAX_WAITING);
        Pump { mapped: carriers.add(Queue { packets: sender, origin }), packets, local }
    }

    /// Runs until the WebSocket breaks or is not used any more. `stranger` is the handshake permit
    /// that an inbound WebSocket holds until it carries a link.
    pub(super) async fn run<S: AsyncRead + AsyncWrite + Unpin>(
        self,
        socket: WebSocketStream<S>,
        stranger: Option<HalfOpen>,
    ) {
        let Pump { mapped, mut packets, local } = self;
        let link = || {
            let links = local.as_ref()?.links.all();
            links.into_iter().find(|link| link.addr_to_dial() == mapped.addr())
        };
        let (mut sink, stream) = socket.split();
        tokio::select! {
            () = read(stream, &mapped, stranger.is_some().then_some(&link)) => {}
            _ = write(&mut sink, &mut packets) => {}
            () = until_unused(&mapped, stranger.zip(local.as_deref()), &link) => {}
        }
        let _ = timeout(LINGER, sink.close()).await;
        sleep(LINGER).await;
        // QUIC would notice only after its idle timeout.
        link().inspect(|link| link.end(Down::Lost));
    }
}

/// Returns when the peer has closed the WebSocket, or has broken its rules.
async fn read(
    mut stream: impl Stream<Item = Result<Message, Error>> + Unpin,
    mapped: &MappedAddr,
    mut link_of_stranger: Option<&impl Fn() -> Option<Link>>,
) {
    let mut messages = 0;
    while let Some(Ok(message)) = stream.next().await {
        if let Some(link) = link_of_stranger {
            messages += 1;
            match messages > MAX_UNAUTHENTICATED_MESSAGES {
                true if link().is_none() => return,
                true => link_of_stranger = None,
                false => {}
            }
        }
        match message {
            // A slice would keep the whole read buffer.
            Message::Binary(packet) => mapped.receive(Bytes::copy_from_slice(&packet)),
            Message::Ping(_) | Message::Pong(_) => {}
            Message::Text(_) | Message::Close(_) | Message::Frame(_) => return,
        }
    }
}

async fn write(
    sink: &mut (impl Sink<Message, Error = Error> + Unpin),
    packets: &mut mpsc::Receiver<Bytes>,
) -> Result<(), Error> {
    let mut ready = Vec::new();
    while packets.recv_many(&mut ready, MAX_WAITING / 8).await > 0 {
        for packet in ready.drain(..) {
            sink.feed(Message::Binary(packet)).await?;
        }
        sink.flush().await?;
    }
    Ok(())
}

async fn until_unused(
    mapped: &Arc<MappedAddr>,
    stranger: Option<(HalfOpen, &TransportState)>,
    link: &impl Fn() -> Option<Link>,
) {
    if let Some((_half_open, local)) = stranger {
        let linked = local.links.wait_for(link);
        if timeout(UNAUTHENTICATED_TIMEOUT, linked).await.is_err() {
            return;
        }
    }
    // Links and dials hold the other references.
    while Arc::strong_count(mapped) > 1 {
        sleep(IDLE_CHECK_INTERVAL).await;
    }
    sleep(LINGER).await;
}
