//! Moves packets between quinn and one WebSocket, each as a binary message.
//!
//! A WebSocket lives while a dial or a link holds its stand-in. One that a peer has opened gets a
//! little time and a few packets to become a link, or to ask its question.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::{Sink, SinkExt, Stream, StreamExt};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, timeout};
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::protocol::WebSocketConfig;
use tokio_tungstenite::tungstenite::{Error, Message};

use super::super::carrier::{Carrier, Carriers, StandIn};
use crate::transport::limits::HalfOpen;
use crate::transport::state::TransportState;
use crate::transport::{Down, Link, Path};

/// More than any packet has.
const MAX_MESSAGE: usize = 2_048;
/// Most packets that wait for the connection. Further ones are lost, which slows QUIC down.
const MAX_WAITING: usize = 256;
/// The time and the messages of a peer that has no link yet.
pub(super) const STRANGER_TIME: Duration = Duration::from_secs(10);
pub(super) const STRANGER_MESSAGES: usize = 256;
/// How often it is checked whether somebody uses the WebSocket, for a stranger and later.
const LOOK_SOON: Duration = Duration::from_millis(100);
const LOOK_EVERY: Duration = Duration::from_secs(1);
/// How long quinn may take for the last packets, which say why a link ends.
const LAST_PACKETS: Duration = Duration::from_millis(100);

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
        if let Ok(place) = self.packets.try_reserve() {
            place.send(Bytes::copy_from_slice(packet));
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
    pub(super) stand_in: Arc<StandIn>,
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
        Pump { stand_in: carriers.add(Queue { packets: sender, origin }), packets, local }
    }

    /// Runs until the WebSocket breaks or is not used any more. `stranger` is the place that one
    /// which a peer has opened takes until it carries a link.
    pub(super) async fn run<S: AsyncRead + AsyncWrite + Unpin>(
        self,
        socket: WebSocketStream<S>,
        stranger: Option<HalfOpen>,
    ) {
        let Pump { stand_in, mut packets, local } = self;
        let link = || {
            let links = local.as_ref()?.links.all();
            links.into_iter().find(|link| link.addr_to_dial() == stand_in.addr())
        };
        let (mut sink, stream) = socket.split();
        tokio::select! {
            () = read(stream, &stand_in, stranger.is_some().then_some(&link)) => {}
            _ = write(&mut sink, &mut packets) => {}
            () = until_unused(&stand_in, stranger, &link) => {}
        }
        let _ = timeout(LAST_PACKETS, sink.close()).await;
        sleep(LAST_PACKETS).await;
        // QUIC would notice only after its idle timeout.
        link().inspect(|link| link.end(Down::Lost));
    }
}

/// Returns when the peer has closed the WebSocket, or has broken its rules.
async fn read(
    mut stream: impl Stream<Item = Result<Message, Error>> + Unpin,
    stand_in: &StandIn,
    mut link_of_stranger: Option<&impl Fn() -> Option<Link>>,
) {
    let mut messages = 0;
    while let Some(Ok(message)) = stream.next().await {
        if let Some(link) = link_of_stranger {
            messages += 1;
            match messages > STRANGER_MESSAGES {
                true if link().is_none() => return,
                true => link_of_stranger = None,
                false => {}
            }
        }
        match message {
            // A slice would keep the whole read buffer.
            Message::Binary(packet) => stand_in.receive(Bytes::copy_from_slice(&packet)),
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
    stand_in: &Arc<StandIn>,
    stranger: Option<HalfOpen>,
    link: &impl Fn() -> Option<Link>,
) {
    if let Some(_place) = stranger {
        let deadline = Instant::now() + STRANGER_TIME;
        while link().is_none() {
            if Instant::now() >= deadline {
                return;
            }
            sleep(LOOK_SOON).await;
        }
    }
    // Links and dials hold the other references.
    while Arc::strong_count(stand_in) > 1 {
        sleep(LOOK_EVERY).await;
    }
    sleep(LAST_PACKETS).await;
}
