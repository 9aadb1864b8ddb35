//! The check of a peer's user: with a proof of another connection, through a relay, and with the
//! nodes of protocol version 7.

use tempfile::TempDir;
use tokio::time::sleep;

use super::super::close::dial_error;
use super::super::faults::Network;
use super::super::hello::Hello;
use super::close::unversioned_client;
use super::*;
use crate::admission::{Role, UserAdmission, UserKey, Users};

const ADA: u8 = 101;
const EVE: u8 = 102;

fn of_user(secret: u8, user: u8, users: Users) -> Settings {
    let user = Some(UserAdmission { key: UserKey::new(&pair(user)), users });
    Settings { user, ..settings(secret) }
}

async fn assert_refused(connection: &Connection) {
    assert_eq!(dial_error(&within(connection.closed()).await), DialError::OtherUser);
}

#[tokio::test]
async fn a_proof_counts_only_on_its_own_connection_and_for_its_own_end() {
    let (server, mut events) = bound_with(of_user(1, ADA, Users::Own));
    let send = async |to: &Connection, role: Role, made_for: &Connection| {
        let user_proof = user::proof(&server.shared.local, made_for, role);
        stream_of(to, &Hello { user_proof, ..Hello::default() }.encode()).await;
    };

    let (_endpoint, first) = raw_client(&server).await;
    send(&first, Role::Acceptor, &first).await;
    assert_refused(&first).await;

    let (_endpoint, second) = raw_client(&server).await;
    send(&second, Role::Dialler, &first).await;
    assert_refused(&second).await;

    let (_endpoint, third) = raw_client(&server).await;
    stream_of(&third, &Hello::default().encode()).await;
    assert_refused(&third).await;

    let (_endpoint, fourth) = raw_client(&server).await;
    send(&fourth, Role::Dialler, &fourth).await;
    assert_eq!(up(&mut events).await.node(), node(66));
}

#[tokio::test(start_paused = true)]
async fn an_open_relay_carries_links_only_between_nodes_of_one_user() {
    let net = Network::in_memory(1);
    net.set_filter(|from, to| from == 3 || to == 3);
    net.set_one_way(|_, _, _| Duration::from_millis(2));
    let all =
        [(1, ADA, Users::Own), (2, ADA, Users::Own), (3, ADA, Users::All), (4, EVE, Users::All)];
    let [own, same, relay, other] = all.map(|(secret, user, users)| {
        let network = Some(net.of_node(secret.into()));
        let (quic, mut events) = bound_with(Settings { network, ..of_user(secret, user, users) });
        tokio::spawn(async move { while events.recv().await.is_some() {} });
        quic
    });

    for end in [&own, &same, &other] {
        end.dial(target(&relay));
    }
    sleep(Duration::from_secs(3)).await;
    for end in [&same, &other] {
        end.seek_relay(node(1), &[own.local_addr()], false);
        end.dial(target(&own));
    }
    sleep(Duration::from_secs(10)).await;

    let local = &own.shared.local;
    assert!(local.links.get(&node(2)).is_some_and(|link| link.path().relay().is_some()));
    assert!(local.links.get(&node(4)).is_none());
    assert!(local.counters.refused(Refusal::NotAdmitted) > 0);
}

/// Lets the peer of version 7 pass the check of its version.
async fn accept_version(events: &mut Receiver<Event>) {
    let event = next(events).await;
    let Event::Unversioned { reply, .. } = event else { panic!("{event:?}") };
    reply.send(None).unwrap();
}

#[tokio::test]
async fn a_peer_that_claims_version_7_links_only_during_an_upgrade() {
    let folder = TempDir::new().unwrap();
    let folder = Some(folder.path().to_owned());
    let (server, mut events) =
        bound_with(Settings { folder, ..of_user(1, ADA, Users::OwnAfterUpgrade) });
    let trust = &server.shared.local.trust;

    for is_upgrading in [false, true, false] {
        let (_endpoint, connection) = unversioned_client(&server).await;
        accept_version(&mut events).await;
        let event = next(&mut events).await;
        let Event::OtherUser { node, is_expected, reply } = event else { panic!("{event:?}") };
        assert_eq!(is_expected, cfg!(target_os = "linux"), "this user has the socket");
        if !is_upgrading {
            reply.send(false).unwrap();
            assert_refused(&connection).await;
            continue;
        }

        trust.admit_during_upgrade(node);
        reply.send(true).unwrap();
        up(&mut events).await;
        assert!(within(Hello::receive(&connection)).await.unwrap().user_proof.is_none());

        trust.end_upgrade();
        assert_eq!(down(&mut events).await, Down::ClosedHere(Close::Denied));
    }
}

#[cfg(target_os = "linux")]
#[tokio::test]
async fn a_node_without_a_folder_admits_version_7_on_a_socket_of_its_own_user() {
    let (server, mut events) = bound_with(of_user(1, ADA, Users::OwnAfterUpgrade));

    let _client = unversioned_client(&server).await;
    accept_version(&mut events).await;
    assert!(up(&mut events).await.is_unversioned());
}
