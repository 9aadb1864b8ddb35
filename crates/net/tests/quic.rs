//! Tests of QUIC only: encryption and timeouts.

use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use knhk_mesh_core::messages::Lane;
use knhk_mesh_net::transport::{Down, Event, Profile, Settings, Target};
use tokio::net::UdpSocket;

use super::pair::{Kind, Node, settings};

/// Relays datagrams between a client and `server`, and records them.
async fn proxy(
    server: SocketAddr,
) -> (SocketAddr, Arc<Mutex<Vec<Vec<u8>>>>, tokio::task::AbortHandle) {
    let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let addr = socket.local_addr().unwrap();
    let packets = Arc::new(Mutex::new(Vec::new()));
    let record = packets.clone();
    let relay = tokio::spawn(async move {
        let mut client = None;
        let mut buffer = vec![0; 65_536];
        while let Ok((bytes, from)) = socket.recv_from(&mut buffer).await {
            record.lock().unwrap().push(buffer[..bytes].to_vec());
            let to = if from == server {
                client
            } else {
                client = Some(from);
                Some(server)
            };
            if let Some(to) = to {
                let _ = socket.send_to(&buffer[..bytes], to).await;
            }
        }
    });
    (addr, packets, relay.abort_handle())
}

fn holds(packets: &[Vec<u8>], text: &[u8]) -> bool {
    packets.iter().any(|packet| packet.windows(text.len()).any(|window| window == text))
}

#[tokio::test]
async fn nothing_on_the_wire_is_in_clear() {
    let plain = |number| Settings { compression: false, ..settings(number) };
    let mut a = Node::with(&Kind::Quic, plain(1), 64);
    let mut b = Node::with(&Kind::Quic, plain(2), 64);
    let (addr, packets, _relay) = proxy(b.transport.local_addr()).await;
    a.transport.dial(Target { node: Some(b.id), addr });
    let link = a.up().await;
    let _ = b.up().await;
    let secret = b"nobody on the way may read this sentence";
    for lane in Lane::ALL {
        link.send(lane, Bytes::from_static(secret)).unwrap();
        assert!(matches!(b.event().await, Event::Batch { .. }));
    }
    let packets = packets.lock().unwrap();
    assert!(packets.len() >= 8, "the exchange went through the proxy");
    assert!(!holds(&packets, &secret[..8]));
    assert!(!holds(&packets, &a.id.0) && !holds(&packets, &b.id.0), "identities are hidden, too");
}

#[tokio::test]
async fn a_connection_dies_when_its_peer_falls_silent() {
    // It also limits the handshake, which a busy machine delays.
    let idle_timeout = Duration::from_secs(2);
    let short = |number| Settings { idle_timeout, keep_alive: None, ..settings(number) };
    let mut a = Node::with(&Kind::Quic, short(1), 64);
    let mut b = Node::with(&Kind::Quic, short(2), 64);
    let (addr, _, relay) = proxy(b.transport.local_addr()).await;
    a.transport.dial(Target { node: Some(b.id), addr });
    a.up().await;
    b.up().await;
    relay.abort();
    assert_eq!((a.down().await, b.down().await), (Down::Silent, Down::Silent));
}

#[tokio::test]
async fn many_lean_nodes_link_to_one() {
    let lean = |number: u8| Settings { profile: Profile::Lean, ..settings(number) };
    let mut hub = Node::with(&Kind::Quic, lean(1), 64);
    let mut others = Vec::new();
    for number in 2..12 {
        let node = Node::with(&Kind::Quic, lean(number), 64);
        node.transport.dial(hub.target());
        others.push(node);
    }
    for node in &mut others {
        let link = node.up().await;
        hub.up().await;
        assert!(link.rtt().is_some());
    }
}
