//! Tests of close reasons: the denial of a peer, and the protocol version.

use bytes::Bytes;
use knhk_mesh_core::admission::Denial;
use knhk_mesh_core::messages::Message;
use knhk_mesh_core::time::WallMs;
use quinn::VarInt;

use super::*;

fn denial(of: u8) -> Denial {
    Denial::sign(&pair(OPERATOR), &MESH, node(of), WallMs(1))
}

/// A node of a mesh with an operator.
fn member(secret: u8) -> Node {
    bound_with(Settings { admission_key: Some(node(OPERATOR)), ..settings(secret) })
}

async fn not_admitted(a: &mut Node, b: &Node) {
    a.0.dial(target(&b.0));
    assert_eq!(refused(&mut a.1).await, DialError::NotAdmitted);
}

/// The denial that a node received, if any.
fn received(of: &Node) -> Vec<NodeId> {
    of.0.shared.local.trust.take_own_denial().map(|denial| denial.node).into_iter().collect()
}

fn message(denial: &Denial) -> Vec<u8> {
    Message::Denial(denial.clone()).encode().to_vec()
}

#[tokio::test]
async fn a_denied_node_gets_the_proof_when_its_link_ends_and_when_it_dials() {
    let mut a = member(1);
    let mut b = member(2);
    linked(&mut b, &mut a).await;
    a.0.shared.local.trust.deny(denial(2));
    assert_eq!(down(&mut b.1).await, Down::ClosedByPeer(Some(Close::Denied)));
    assert_eq!(received(&b), [node(2)], "its link ended");
    // A new process with the same key dials.
    let mut b = member(2);
    not_admitted(&mut b, &a).await;
    assert_eq!(received(&b), [node(2)], "it dialled");
    // Not every time, because a full handshake is expensive for the acceptor.
    let mut b = member(2);
    not_admitted(&mut b, &a).await;
    assert_eq!(received(&b), []);
}

#[tokio::test]
async fn a_reason_that_proves_nothing_denies_nobody() {
    let mut a = member(1);
    let forged = Denial::sign(&pair(66), &MESH, node(1), WallMs(1));
    let elsewhere = Denial::sign(&pair(OPERATOR), &MeshId([6; 32]), node(1), WallMs(1));
    let good = message(&denial(1));
    let cut = good[..good.len() - 1].to_vec();
    let of_another = message(&denial(9));
    let several = [of_another.as_slice(), &good].concat();
    let wrong = [message(&forged), message(&elsewhere), of_another, several];
    let reasons = wrong.into_iter().chain([cut, vec![0xff; 900], vec![32, 0], Vec::new()]);
    let reasons = reasons.map(|reason| (Close::Denied, reason));
    for (why, reason) in reasons.chain([(Close::Leaving, good.clone())]) {
        let (_endpoint, connection) = raw_client(&a.0).await;
        stream_of(&connection, &hello::Hello::default().encode()).await;
        up(&mut a.1).await;
        connection.close(code(why), &reason);
        assert_eq!(down(&mut a.1).await, Down::ClosedByPeer(Some(why)));
        assert!(received(&a).is_empty(), "{reason:?}");
    }
    let (_endpoint, connection) = raw_client(&a.0).await;
    stream_of(&connection, &hello::Hello::default().encode()).await;
    up(&mut a.1).await;
    connection.close(code(Close::Denied), &good);
    down(&mut a.1).await;
    assert_eq!(received(&a), [node(1)], "a denial is valid whichever peer sends it");
}

#[test]
fn text_that_a_peer_sends_is_not_part_of_the_error_of_a_dial() {
    let reason = Bytes::from_static(b"\x1b[31mlies\x07\n");
    let code = VarInt::from_u32(99);
    let by_application = quinn::ApplicationClose { error_code: code, reason: reason.clone() };
    let error_code = quinn::TransportErrorCode::INTERNAL_ERROR;
    let by_transport = quinn::ConnectionClose { error_code, frame_type: None, reason };
    for error in [
        quinn::ConnectionError::ApplicationClosed(by_application),
        quinn::ConnectionError::ConnectionClosed(by_transport),
    ] {
        let error = super::super::close::dial_error(&error).to_string();
        assert!(!error.contains("lies") && !error.contains(char::is_control), "{error:?}");
    }
}

/// Dials `server` with the ALPN names of the releases up to protocol version 7.
pub(super) async fn unversioned_client(server: &Quic) -> (Endpoint, Connection) {
    let settings = settings(66);
    let mut tls = Tls::new(&settings, &settings.trust(Default::default()).unwrap()).unwrap();
    let names = &mut Arc::make_mut(&mut tls.client).alpn_protocols;
    names.retain(|name| name.starts_with(b"knhk-mesh/1/"));

    let Opened { endpoint, client, .. } = endpoint::open(&settings, &tls).unwrap();
    let connecting = endpoint.connect_with(client, server.local_addr(), &server_name(None));
    let connection = within(connecting.unwrap()).await.unwrap();
    stream_of(&connection, &hello::Hello::default().encode()).await;
    (endpoint, connection)
}

async fn answer_version(events: &mut Receiver<Event>, outdated: Option<u8>) {
    let event = next(events).await;
    let Event::Unversioned { node: peer, reply } = event else { panic!("{event:?}") };
    assert_eq!(peer, node(66));
    reply.send(outdated).unwrap();
}

#[tokio::test]
async fn a_peer_with_the_old_alpn_name_is_refused_if_its_member_record_is_too_old() {
    let mut b = bound(2);
    let (_endpoint, connection) = unversioned_client(&b.0).await;
    answer_version(&mut b.1, Some(6)).await;

    let told = super::super::close::dial_error(&within(connection.closed()).await);
    assert_eq!(told, DialError::OtherVersion(7));
    let event = next(&mut b.1).await;
    assert!(matches!(event, Event::OtherVersion { version: 6, .. }), "{event:?}");
}

#[tokio::test]
async fn the_last_release_links_and_a_current_peer_needs_no_member_record() {
    let mut b = bound(2);
    let _client = unversioned_client(&b.0).await;
    answer_version(&mut b.1, None).await;
    assert!(up(&mut b.1).await.is_unversioned());

    let links = linked(&mut bound(1), &mut bound(3)).await;
    assert!(links.iter().all(|link| !link.is_unversioned()));
}

#[tokio::test]
async fn two_nodes_of_different_versions_tell_each_other_theirs() {
    let mut b = bound(2);
    let (_endpoint, connection) = raw_client(&b.0).await;
    let theirs = knhk_mesh_core::WIRE_VERSION + 1;
    stream_of(&connection, &[theirs, 99, 99]).await;
    let told = super::super::close::dial_error(&within(connection.closed()).await);
    assert_eq!(told, DialError::OtherVersion(knhk_mesh_core::OLDEST_PROTOCOL_VERSION));
    let event = next(&mut b.1).await;
    let Event::OtherVersion { node: from, version, .. } = event else { panic!("{event:?}") };
    assert_eq!((from, version), (node(66), theirs));
}
