//! Tests of 0-RTT: known peers need one round trip, and a replay has no effect.

use std::net::SocketAddr;

use knhk_mesh_core::digest::Root;
use knhk_mesh_core::identity::ScopeId;
use knhk_mesh_core::messages::{Digest, Message};
use knhk_mesh_core::time::WallMs;

use super::relays::{Flights, Relay};
use super::*;
use crate::clock::WallClock;

/// A digest that a node sent long ago.
fn old_digest(root: u8) -> Message {
    let root = Root([root; 32]);
    let wall = WallMs(1);
    Message::Digest(Digest { scope: ScopeId::MESH, reply: false, root, count: 1, wall })
}

/// Two nodes with different digests.
fn pair() -> [(Quic, Receiver<Event>); 2] {
    [1, 2].map(|secret| {
        let node = bound(secret);
        node.0.shared.local.hello_digest.update(&old_digest(secret));
        node
    })
}

/// Returns the first byte of the root that the peer's hello had, and whether it was a reply.
async fn received_digest(events: &mut Receiver<Event>) -> (u8, bool) {
    let Event::Batch { lane: Lane::Digest, messages, .. } = next(events).await else {
        panic!("expected a digest");
    };
    let Ok(Message::Digest(digest)) = Message::decode(&messages[0]) else {
        panic!("expected a digest");
    };
    let age = WallClock::system().now().0.abs_diff(digest.wall.0);
    assert!(age < 60_000, "the peer's clock seems to be wrong by {age} ms");
    (digest.root.0[0], digest.reply)
}

/// Links two nodes and ends the link, so that they can resume the session.
async fn get_session(a: &mut (Quic, Receiver<Event>), b: &mut (Quic, Receiver<Event>)) {
    a.0.dial(target(&b.0));
    let link = up(&mut a.1).await;
    up(&mut b.1).await;
    // The ticket follows the hello of b, and a message that b sends now follows the ticket.
    let _ = received_digest(&mut a.1).await;
    let _ = received_digest(&mut b.1).await;
    let at_b = b.0.shared.local.links.all().remove(0);
    at_b.send(Lane::Delta, "after the ticket".into()).unwrap();
    assert!(matches!(next(&mut a.1).await, Event::Batch { .. }));
    link.close(Close::Leaving);
    down(&mut a.1).await;
    down(&mut b.1).await;
}

fn through(proxy: SocketAddr, to: &Quic) -> Target {
    Target { node: Some(to.shared.local.own), addr: proxy }
}

#[tokio::test]
async fn a_new_peer_answers_after_two_round_trips_and_a_known_one_after_one() {
    let [mut a, mut b] = pair();
    let mut flights = Flights::to(b.0.local_addr()).await;
    a.0.dial(through(flights.addr, &b.0));
    flights.waits(1).await;
    flights.permit(1);
    flights.waits(2).await;
    assert!(a.1.is_empty() && b.1.is_empty(), "a new peer needs two round trips");
    flights.permit(1);
    let link = up(&mut a.1).await;
    assert_eq!(received_digest(&mut a.1).await, (2, true));
    up(&mut b.1).await;
    assert_eq!(received_digest(&mut b.1).await, (1, false));
    flights.permit(100);
    link.close(Close::Leaving);
    down(&mut a.1).await;
    down(&mut b.1).await;
    drop(flights);
    get_session(&mut a, &mut b).await;

    let mut flights = Flights::to(b.0.local_addr()).await;
    a.0.dial(through(flights.addr, &b.0));
    flights.waits(1).await;
    flights.permit(1);
    up(&mut a.1).await;
    assert_eq!(received_digest(&mut a.1).await, (2, true));
    assert!(b.1.is_empty(), "early data alone makes no link");
    flights.waits(2).await;
    flights.permit(100);
    up(&mut b.1).await;
    assert_eq!(received_digest(&mut b.1).await, (1, false));
}

#[tokio::test]
async fn without_early_data_a_known_peer_needs_two_round_trips() {
    let off = |secret| bound_with(Settings { zero_rtt: false, ..settings(secret) });
    let [mut a, mut b] = [off(1), off(2)];
    for (node, root) in [(&a, 1), (&b, 2)] {
        node.0.shared.local.hello_digest.update(&old_digest(root));
    }
    get_session(&mut a, &mut b).await;
    let mut flights = Flights::to(b.0.local_addr()).await;
    a.0.dial(through(flights.addr, &b.0));
    flights.waits(1).await;
    flights.permit(1);
    flights.waits(2).await;
    assert!(a.1.is_empty(), "one round trip is not enough");
    flights.permit(100);
    up(&mut a.1).await;
}

#[tokio::test]
async fn a_replayed_first_flight_has_no_effect() {
    let [mut a, mut b] = pair();
    get_session(&mut a, &mut b).await;
    let relay = Relay::to(b.0.local_addr()).await;
    a.0.dial(through(relay.addr, &b.0));
    let link = up(&mut a.1).await;
    let _ = received_digest(&mut a.1).await;
    up(&mut b.1).await;
    let _ = received_digest(&mut b.1).await;
    let flight = relay.tape.lock().unwrap().clone();
    let thief = tokio::net::UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let mut others = Vec::new();
    for is_up in [true, false] {
        if !is_up {
            link.close(Close::Leaving);
            assert!(matches!(down(&mut b.1).await, Down::ClosedByPeer(_)));
        }
        for packet in &flight {
            thief.send_to(packet, b.0.local_addr()).await.unwrap();
        }
        // The event of a node that dials after the replay comes after those of the replay.
        let (other, mut events) = bound(3 + u8::from(is_up));
        other.dial(target(&b.0));
        up(&mut events).await;
        let came = up(&mut b.1).await;
        assert_eq!(came.node(), other.shared.local.own);
        assert!(b.1.is_empty(), "the replay caused an event");
        others.push(other);
    }
    let of_b: Vec<_> = b.0.shared.local.links.all().iter().map(Link::node).collect();
    assert!(!of_b.contains(&a.0.shared.local.own));
}

#[tokio::test]
async fn early_data_with_anything_but_a_digest_closes_the_connection() {
    let [mut a, mut b] = pair();
    get_session(&mut a, &mut b).await;
    let (config, _) = handshake::dial_config(&a.0.shared, Some(node(2)));
    let name = server_name(Some(b.0.shared.local.own));
    let connecting = a.0.shared.endpoint.connect_with(config, b.0.local_addr(), &name).unwrap();
    let (connection, accepted) = connecting.into_0rtt().expect("a session to resume");
    stream_of(&connection, &whole()).await;
    let more = timeout(Duration::from_millis(300), connection.open_uni()).await;
    assert!(!matches!(more, Ok(Ok(_))), "early data has one stream");
    let _ = within(accepted).await;
    timeout(Duration::from_secs(20), connection.closed()).await.unwrap();
    assert!(b.1.is_empty(), "no link, no message");
    assert_eq!(b.0.shared.local.counters.refused(Refusal::BadProof), 1);
}

#[tokio::test]
async fn a_session_that_the_peer_lost_costs_one_more_round_trip() {
    let [mut a, mut b] = pair();
    get_session(&mut a, &mut b).await;
    b.0.shared.tls.forget_sessions();
    a.0.dial(target(&b.0));
    up(&mut a.1).await;
    assert_eq!(received_digest(&mut a.1).await, (2, true));
    up(&mut b.1).await;
    assert_eq!(received_digest(&mut b.1).await, (1, false));
    assert!(b.1.is_empty(), "the digest arrived twice");
}
