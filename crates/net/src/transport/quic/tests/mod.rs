//! Tests that need the inside of the transport: they send raw QUIC with a valid certificate, or
//! look at certificates and sessions.

use std::time::Duration;

use knhk_mesh_core::identity::{Keypair, MeshId, NodeId, Signer};
use knhk_mesh_core::messages::Lane;
use quinn::SendStream;
use tokio::sync::mpsc::{Receiver, channel};
use tokio::time::timeout;

use super::*;
use crate::protocol::batch::{self, BatchError, MAX_BODY_BYTES};
use crate::transport::counters::Refusal;
use crate::transport::tls::server_name;
use crate::transport::{DialError, Down, HandshakeLimits, Link, Profile};

#[cfg(feature = "authority")]
mod admission;
mod carried;
mod close;
mod early;
mod moving;
mod relayed;
mod relays;
mod slow_lines;
mod users;

const MESH: MeshId = MeshId([5; 32]);

/// The secret of the operator's key.
const OPERATOR: u8 = 200;

type Node = (Quic, Receiver<Event>);

fn pair(secret: u8) -> Keypair {
    Keypair::from_secret(&[secret; 32])
}

fn node(secret: u8) -> NodeId {
    pair(secret).node_id()
}

fn settings(secret: u8) -> Settings {
    Settings::new(Arc::new(pair(secret)), MESH, Profile::Normal)
}

fn bound(secret: u8) -> (Quic, Receiver<Event>) {
    bound_with(settings(secret))
}

fn bound_with(settings: Settings) -> (Quic, Receiver<Event>) {
    let (events, received) = channel(64);
    (Quic::bind(settings, events).unwrap(), received)
}

fn target(quic: &Quic) -> Target {
    Target { node: Some(quic.shared.local.own), addr: quic.local_addr() }
}

async fn refused(events: &mut Receiver<Event>) -> DialError {
    match next(events).await {
        Event::DialFailed { why, .. } => why,
        other => panic!("expected a refusal, got {other:?}"),
    }
}

async fn down(events: &mut Receiver<Event>) -> Down {
    loop {
        match next(events).await {
            Event::Down { why, .. } => return why,
            Event::Batch { .. } => {}
            other => panic!("expected the end of a link, got {other:?}"),
        }
    }
}

/// Awaits `future`, and fails the test after 20 s.
async fn within<T>(future: impl Future<Output = T>) -> T {
    timeout(Duration::from_secs(20), future).await.expect("a result in time")
}

async fn next(events: &mut Receiver<Event>) -> Event {
    within(events.recv()).await.expect("an event")
}

async fn up(events: &mut Receiver<Event>) -> Link {
    match next(events).await {
        Event::Up(link) => link,
        other => panic!("expected a link, got {other:?}"),
    }
}

async fn linked(a: &mut Node, b: &mut Node) -> [Link; 2] {
    a.0.dial(target(&b.0));
    [up(&mut a.1).await, up(&mut b.1).await]
}

/// A connection with a valid certificate and without a hello.
async fn raw_client(server: &Quic) -> (Endpoint, Connection) {
    let settings = settings(66);
    let trust = settings.trust(Default::default()).unwrap();
    let tls = Tls::new(&settings, &trust).unwrap();
    let Opened { endpoint, client, .. } = endpoint::open(&settings, &tls).unwrap();
    let name = server_name(None);
    let connecting = endpoint.connect_with(client, server.local_addr(), &name).unwrap();
    (endpoint, within(connecting).await.unwrap())
}

async fn stream_of(connection: &Connection, bytes: &[u8]) -> SendStream {
    let mut stream = within(connection.open_uni()).await.unwrap();
    // The receiver may close the connection before everything is written.
    let _ = within(stream.write_all(bytes)).await;
    let _ = stream.finish();
    stream
}

/// Links a client with a server, and sends `bytes` on a stream. Returns how the server refuses
/// them.
async fn refusal_of_stream(bytes: Vec<u8>) -> (BatchError, Refusal) {
    let (server, mut events) = bound(1);
    let (_endpoint, connection) = raw_client(&server).await;
    stream_of(&connection, &hello::Hello::default().encode()).await;
    up(&mut events).await;
    let _stream = stream_of(&connection, &bytes).await;
    let Event::Down { why: Down::Protocol(error), .. } = next(&mut events).await else {
        panic!("the link is still up");
    };
    let closed = timeout(Duration::from_secs(20), connection.closed()).await.unwrap();
    let quinn::ConnectionError::ApplicationClosed(close) = closed else {
        panic!("{closed}");
    };
    assert_eq!(close.error_code, code(Close::Protocol));
    let counters = &server.shared.local.counters;
    let counted = Refusal::ALL.into_iter().filter(|reason| counters.refused(*reason) > 0);
    let [counted] = counted.collect::<Vec<_>>()[..] else { panic!("expected one reason") };
    (error, counted)
}

fn whole() -> Vec<u8> {
    batch::encode(Lane::Delta, &["a message".into()], false).to_vec()
}

#[tokio::test]
async fn a_truncated_stream_closes_the_link_and_is_counted() {
    let whole = whole();
    let cut = refusal_of_stream(whole[..whole.len() - 1].to_vec()).await;
    assert_eq!(cut, (BatchError::Truncated, Refusal::Truncated));
    let empty = refusal_of_stream(Vec::new()).await;
    assert_eq!(empty, (BatchError::Truncated, Refusal::Truncated));
}

#[tokio::test]
async fn an_oversize_batch_or_bytes_after_a_batch_close_the_link_and_are_counted() {
    let mut oversize = whole();
    oversize[2..6].copy_from_slice(&(MAX_BODY_BYTES as u32 + 1).to_le_bytes());
    assert_eq!(refusal_of_stream(oversize).await, (BatchError::Oversize, Refusal::Oversize));
    let trailing = [whole(), vec![0; 100_000]].concat();
    assert_eq!(refusal_of_stream(trailing).await, (BatchError::Trailing, Refusal::Malformed));
}

#[tokio::test]
async fn garbage_closes_the_link_and_is_counted() {
    let garbage = refusal_of_stream(vec![0xa5; 3_000]).await;
    assert_eq!(garbage, (BatchError::Unknown, Refusal::Malformed));
    let mut inside = whole();
    inside[6..10].fill(0xff);
    assert_eq!(refusal_of_stream(inside).await, (BatchError::Oversize, Refusal::Oversize));
}

#[tokio::test]
async fn a_garbage_datagram_closes_the_link_and_is_counted() {
    let (server, mut events) = bound(1);
    let (_endpoint, connection) = raw_client(&server).await;
    stream_of(&connection, &hello::Hello::default().encode()).await;
    up(&mut events).await;
    connection.send_datagram(vec![9; 50].into()).unwrap();
    let Event::Down { why, .. } = next(&mut events).await else { panic!("the link is still up") };
    assert_eq!(why, Down::Protocol(BatchError::Unknown));
    assert_eq!(server.shared.local.counters.refused(Refusal::Malformed), 1);
}

#[tokio::test]
async fn a_datagram_that_is_not_of_the_digest_lane_closes_the_link() {
    // A datagram may be early data, which an attacker can replay.
    let (server, mut events) = bound(1);
    let (_endpoint, connection) = raw_client(&server).await;
    stream_of(&connection, &hello::Hello::default().encode()).await;
    up(&mut events).await;
    connection.send_datagram(whole().into()).unwrap();
    let Event::Down { why, .. } = next(&mut events).await else { panic!("the link is still up") };
    assert_eq!(why, Down::Protocol(BatchError::Unknown));
}

#[tokio::test]
async fn a_reset_stream_is_forgotten_and_an_open_one_delays_no_other() {
    let (server, mut events) = bound(1);
    let (_endpoint, connection) = raw_client(&server).await;
    stream_of(&connection, &hello::Hello::default().encode()).await;
    let link = up(&mut events).await;
    let mut open = connection.open_uni().await.unwrap();
    open.write_all(&whole()[..8]).await.unwrap();
    stream_of(&connection, &whole()).await;
    assert!(matches!(next(&mut events).await, Event::Batch { .. }));
    open.reset(quinn::VarInt::from_u32(1)).unwrap();
    stream_of(&connection, &whole()).await;
    assert!(matches!(next(&mut events).await, Event::Batch { .. }));
    assert_eq!(link.ended(), None);
    assert_eq!(link.traffic().messages_in, 2);
}

#[tokio::test]
async fn a_handshake_without_a_hello_times_out_and_makes_room_for_another() {
    let (events, mut received) = channel(64);
    let handshakes = HandshakeLimits { under_way: 1, ..HandshakeLimits::default() };
    let handshake_timeout = Duration::from_millis(300);
    let settings = Settings { handshakes, handshake_timeout, ..settings(1) };
    let server = Quic::bind(settings, events).unwrap();
    let (_endpoint, silent) = raw_client(&server).await;
    let (other, mut others) = bound(2);
    let target = Target { node: None, addr: server.local_addr() };
    other.dial(target);
    let Event::DialFailed { why: DialError::Busy, .. } = next(&mut others).await else {
        panic!("there was room for a second handshake");
    };
    assert_eq!(server.shared.local.counters.refused(Refusal::Busy), 1);
    timeout(Duration::from_secs(20), silent.closed()).await.unwrap();
    assert_eq!(server.shared.local.counters.refused(Refusal::TimedOut), 1);
    other.dial(target);
    up(&mut others).await;
    up(&mut received).await;
}

/// The TLS certificate that `server` uses for new connections.
async fn tls_certificate(server: &Quic) -> Vec<u8> {
    let (_endpoint, connection) = raw_client(server).await;
    certificates_of(&connection).unwrap()[0].to_vec()
}

#[tokio::test]
async fn rotation_keeps_live_links_and_gives_new_connections_the_new_key() {
    let mut server = bound(1);
    let mut client = bound(2);
    let [to_server, to_client] = linked(&mut client, &mut server).await;
    let old = tls_certificate(&server.0).await;
    assert_eq!(tls_certificate(&server.0).await, old);
    server.0.rotate().unwrap();
    assert_ne!(tls_certificate(&server.0).await, old);
    to_server.send(Lane::Delta, "a message".into()).unwrap();
    let Event::Batch { link, .. } = next(&mut server.1).await else { panic!("no batch") };
    assert_eq!((link, to_server.ended()), (to_client.id(), None));
}
