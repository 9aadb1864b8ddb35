//! Nodes without a membership admit those of their own user, over QUIC and plain TCP.

use knhk_mesh_core::messages::Close;
use knhk_mesh_net::admission::{UserAdmission, UserKey, Users};
use knhk_mesh_net::transport::{DialError, Refusal, Settings, Target};
use tempfile::TempDir;
use tokio::net::{TcpListener, TcpStream};

use super::pair::{EVENT_TIMEOUT, Kind, Node, link, settings};

const KINDS: [Kind; 2] = [Kind::Quic, Kind::Tcp];

fn new_user() -> UserKey {
    UserKey::of_home(TempDir::new().unwrap().path()).unwrap()
}

fn node(kind: &Kind, number: u8, key: &UserKey, users: Users) -> Node {
    let user = Some(UserAdmission { key: key.clone(), users });
    Node::with(kind, Settings { user, ..settings(number) }, 64)
}

/// Waits until `node` has counted so many refusals. The acceptor does so a moment later.
async fn await_refusals(node: &Node, count: u64) {
    let counted = async {
        while node.transport.counters().refused(Refusal::NotAdmitted) < count {
            tokio::time::sleep(std::time::Duration::from_millis(1)).await;
        }
    };
    tokio::time::timeout(EVENT_TIMEOUT, counted).await.expect("a refusal");
}

#[tokio::test]
async fn nodes_of_one_user_link_and_link_again() {
    let ada = new_user();
    for kind in &KINDS {
        for users in [Users::Own, Users::All] {
            let (a, b) = (node(kind, 1, &ada, Users::Own), node(kind, 2, &ada, users));
            let [(mut a, at_a), (mut b, _)] = link(a, b).await;

            at_a.close(Close::Leaving);
            a.down().await;
            b.down().await;
            let [(_a, again), (b, _)] = link(a, b).await;
            assert_eq!(again.node(), b.id);
        }
    }
}

#[tokio::test]
async fn a_node_of_another_user_is_refused_each_time_that_it_dials() {
    for kind in &KINDS {
        for users in [Users::Own, Users::All] {
            let own = node(kind, 1, &new_user(), Users::Own);
            let mut other = node(kind, 2, &new_user(), users);

            for count in 1..=2 {
                other.transport.dial(own.target());
                assert_eq!(other.failed_dial().await, DialError::OtherUser);
                await_refusals(&own, count).await;
            }
            assert!(own.events.is_empty(), "no link came of it");
        }
    }
}

#[tokio::test]
async fn a_node_refuses_the_open_node_of_another_user_that_it_dials() {
    for kind in &KINDS {
        let mut own = node(kind, 1, &new_user(), Users::Own);
        let other = node(kind, 2, &new_user(), Users::All);

        own.transport.dial(other.target());
        assert_eq!(own.failed_dial().await, DialError::OtherUser);
    }
}

#[tokio::test]
async fn open_nodes_of_different_users_link() {
    for kind in &KINDS {
        let [a, b] = [1, 2].map(|number| node(kind, number, &new_user(), Users::All));
        let [(_a, at_a), (b, _)] = link(a, b).await;
        assert_eq!(at_a.node(), b.id);
    }
}

/// Plain TCP protects nothing after the handshake, so whoever forwards that could use the link.
#[tokio::test]
async fn a_handshake_over_plain_tcp_cannot_be_forwarded() {
    let ada = new_user();
    let [mut a, b] = [1, 2].map(|number| node(&Kind::Tcp, number, &ada, Users::Own));
    let forwarder = TcpListener::bind("127.0.0.1:0").await.unwrap();
    a.transport.dial(Target { node: None, addr: forwarder.local_addr().unwrap() });

    let (mut from_a, _) = forwarder.accept().await.unwrap();
    let mut to_b = TcpStream::connect(b.transport.local_addr()).await.unwrap();
    tokio::spawn(async move { tokio::io::copy_bidirectional(&mut from_a, &mut to_b).await });

    assert_eq!(a.failed_dial().await, DialError::OtherUser);
    assert!(b.events.is_empty());
}
