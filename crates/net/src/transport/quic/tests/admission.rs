//! Admission by authority, pass and denial, on new, resumed and live connections.

use std::path::PathBuf;

use knhk_mesh_core::admission::{Denial, Pass, Terms};
use knhk_mesh_core::identity::Genesis;
use knhk_mesh_core::time::WallMs;

use super::super::ask::{Answer, Question};
use super::*;
use crate::admission::authority::Authority;
use crate::admission::{Credentials, InvitationRefused, Membership};
use crate::clock::WallClock;
use crate::transport::quic::faults::Network;
use tempfile::TempDir;

const NOW: WallMs = WallMs(1_800_000_000_000);
const HOUR: Duration = Duration::from_secs(3_600);

fn after(time: Duration) -> WallMs {
    WallMs(NOW.0 + time.as_millis() as u64)
}

fn settings_at(secret: u8, clock: &WallClock) -> Settings {
    let admission_key = Some(node(OPERATOR));
    let clock = clock.clone();
    Settings { admission_key, clock, ..settings(secret) }
}

/// A folder with an authority's root and certificates for an hour.
struct Operator {
    folder: TempDir,
    authority: Authority,
}

impl Operator {
    fn new() -> Self {
        Self::with_key(OPERATOR)
    }

    fn with_key(secret: u8) -> Self {
        let folder = TempDir::new().unwrap();
        let authority = Authority::create(pair(secret), "test", NOW, 1_000 * HOUR).unwrap();
        std::fs::write(folder.path().join("ca.crt"), authority.pem()).unwrap();
        Operator { folder, authority }
    }

    fn issue(&self, mesh: MeshId, secret: u8, from: WallMs) -> PathBuf {
        let path = self.folder.path().join(format!("{secret}.crt"));
        let pem = self.authority.issue(&mesh, &node(secret), from, HOUR).unwrap();
        std::fs::write(&path, pem).unwrap();
        path
    }

    fn settings(&self, secret: u8, clock: &WallClock) -> Settings {
        let certificate = self.issue(MESH, secret, NOW);
        let credentials =
            Credentials::Certificate { roots: self.folder.path().join("ca.crt"), certificate };
        Settings { credentials, ..settings_at(secret, clock) }
    }
}

/// Links two nodes and ends the link, so that they can resume the session.
async fn get_session(a: &mut Node, b: &mut Node) {
    let [at_a, at_b] = linked(a, b).await;
    at_b.send(Lane::Delta, "after the ticket".into()).unwrap();
    assert!(matches!(next(&mut a.1).await, Event::Batch { .. }));
    at_a.close(Close::Leaving);
    down(&mut a.1).await;
    down(&mut b.1).await;
}

async fn not_admitted(a: &mut Node, b: &Node) {
    a.0.dial(target(&b.0));
    let why = refused(&mut a.1).await;
    let is_refusal =
        matches!(why, DialError::NotAdmitted | DialError::Handshake(_) | DialError::Dates);
    assert!(is_refusal, "{why}");
    assert!(b.1.is_empty() && a.1.is_empty());
}

#[tokio::test]
async fn an_authority_admits_its_members_and_nobody_else() {
    let clock = WallClock::manual(NOW);
    let ours = Operator::new();
    let theirs = Operator::with_key(201);
    let mut members = [1, 2].map(|secret| bound_with(ours.settings(secret, &clock)));
    let [a, b] = &mut members;
    linked(a, b).await;
    let mut of_others = bound_with(theirs.settings(3, &clock));
    let mut by_itself = bound_with(settings_at(4, &clock));
    for stranger in [&mut of_others, &mut by_itself] {
        not_admitted(stranger, a).await;
        not_admitted(a, stranger).await;
    }
}

#[tokio::test]
async fn a_certificate_for_another_mesh_or_another_node_admits_nobody_here() {
    let clock = WallClock::manual(NOW);
    let operator = Operator::new();
    let bind = |settings| Quic::bind(settings, channel(1).0).err();
    let settings = operator.settings(1, &clock);
    operator.issue(MeshId([6; 32]), 1, NOW);
    let refused = bind(settings.clone()).unwrap();
    assert!(refused.to_string().contains("for this mesh"), "{refused}");
    std::fs::copy(operator.issue(MESH, 2, NOW), operator.folder.path().join("1.crt")).unwrap();
    assert!(bind(settings.clone()).is_some());
    operator.issue(MESH, 1, NOW);
    assert!(bind(settings).is_none());
}

#[tokio::test]
async fn two_meshes_under_one_authority_never_mix() {
    let clock = WallClock::manual(NOW);
    let operator = Operator::new();
    let mut here = bound_with(operator.settings(1, &clock));
    let mesh = MeshId([6; 32]);
    let certificate = operator.issue(mesh, 2, NOW);
    let roots = operator.folder.path().join("ca.crt");
    let credentials = Credentials::Certificate { roots, certificate };
    let settings = operator.settings(3, &clock);
    let settings = Settings { keypair: Arc::new(pair(2)), mesh, credentials, ..settings };
    let mut there = bound_with(settings);
    here.0.dial(target(&there.0));
    assert_eq!(refused(&mut here.1).await, DialError::OtherMesh);
    there.0.dial(target(&here.0));
    assert_eq!(refused(&mut there.1).await, DialError::OtherMesh);
    assert!(here.1.is_empty() && there.1.is_empty());
}

#[tokio::test]
async fn an_expired_certificate_ends_live_links_and_opens_no_new_or_resumed_ones() {
    let clock = WallClock::manual(NOW);
    let operator = Operator::new();
    let mut a = bound_with(operator.settings(1, &clock));
    let mut b = bound_with(operator.settings(2, &clock));
    get_session(&mut a, &mut b).await;
    // The certificate of a is renewed, and that of b expires.
    operator.issue(MESH, 1, after(HOUR / 2));
    a.0.reload().unwrap();
    get_session(&mut b, &mut a).await;
    get_session(&mut a, &mut b).await;
    linked(&mut a, &mut b).await;
    clock.set(after(HOUR + Duration::from_secs(2)));
    assert_eq!(down(&mut a.1).await, Down::ClosedHere(Close::Expired));
    assert!(matches!(
        down(&mut b.1).await,
        Down::ClosedByPeer(Some(Close::Expired)) | Down::ClosedHere(_)
    ));
    not_admitted(&mut b, &a).await;
    not_admitted(&mut b, &a).await;
    not_admitted(&mut a, &b).await;
    // With a new certificate, links are possible again without a restart.
    operator.issue(MESH, 2, clock.now());
    b.0.reload().unwrap();
    linked(&mut b, &mut a).await;
}

#[tokio::test]
async fn the_peer_of_a_resumed_session_is_checked_again() {
    // TLS does not verify the certificate again. Only the check after the handshake finds that it
    // has expired.
    let clock = WallClock::manual(NOW);
    let operator = Operator::new();
    let mut a = bound_with(operator.settings(1, &clock));
    let mut b = bound_with(operator.settings(2, &clock));
    get_session(&mut a, &mut b).await;
    clock.set(after(HOUR + Duration::from_secs(2)));
    let (config, _) = handshake::dial_config(&a.0.shared, Some(node(2)));
    let name = server_name(Some(node(2)));
    let connecting = a.0.shared.endpoint.connect_with(config, b.0.local_addr(), &name).unwrap();
    let (connection, accepted) = connecting.into_0rtt().expect("a session to resume");
    let hello = super::super::hello::Hello::default().encode();
    stream_of(&connection, &hello).await;
    within(accepted).await;
    let closed = timeout(Duration::from_secs(20), connection.closed()).await.unwrap();
    let quinn::ConnectionError::ApplicationClosed(close) = closed else { panic!("{closed}") };
    assert_eq!(close.error_code, code(Close::Denied));
    assert!(b.1.is_empty());
    assert_eq!(b.0.shared.local.counters.refused(Refusal::NotAdmitted), 1);
}

#[tokio::test]
async fn a_renewed_certificate_and_changed_roots_reach_live_links() {
    let clock = WallClock::manual(NOW);
    let old = Operator::new();
    let new = Operator::with_key(201);
    let mut a = bound_with(old.settings(1, &clock));
    let mut b = bound_with(old.settings(2, &clock));
    let [at_a, at_b] = linked(&mut a, &mut b).await;
    // Another certificate of the same root does not affect the link.
    old.issue(MESH, 1, after(HOUR / 4));
    a.0.reload().unwrap();
    a.0.rotate().unwrap();
    tokio::time::sleep(Duration::from_millis(200)).await;
    assert_eq!((at_a.ended(), at_b.ended()), (None, None));
    // The operator replaces the root. Nodes under the old one are not admitted any more.
    std::fs::write(old.folder.path().join("ca.crt"), new.authority.pem()).unwrap();
    let refused = b.0.reload();
    assert!(refused.is_err(), "its own certificate is not under the new root");
    assert_eq!(down(&mut b.1).await, Down::ClosedHere(Close::Denied));
    assert_eq!(down(&mut a.1).await, Down::ClosedByPeer(Some(Close::Denied)));
}

#[tokio::test]
async fn a_link_is_dialled_anew_before_its_peer_expires() {
    let clock = WallClock::manual(NOW);
    let operator = Operator::new();
    let mut a = bound_with(operator.settings(1, &clock));
    let mut b = bound_with(operator.settings(2, &clock));
    let [first, _] = linked(&mut a, &mut b).await;
    for (node, secret) in [(&a, 1), (&b, 2)] {
        operator.issue(MESH, secret, after(HOUR / 2));
        node.0.reload().unwrap();
    }
    tokio::time::sleep(Duration::from_millis(3_100)).await;
    clock.set(after(HOUR * 4 / 5));
    let second = up(&mut a.1).await;
    assert!(second.admitted_until() > first.admitted_until());
    assert_eq!(down(&mut a.1).await, Down::ClosedHere(Close::Duplicate));
    clock.set(after(HOUR * 11 / 10));
    tokio::time::sleep(Duration::from_millis(300)).await;
    assert_eq!(second.ended(), None);
}

/// A node whose pass, signed by `signer`, ends after `time`.
fn with_pass(secret: u8, signer: u8, time: Duration, clock: &WallClock) -> Settings {
    let genesis = Genesis { admission_key: Some(node(OPERATOR)), ..Genesis::default() };
    let mesh = genesis.mesh_id();
    let terms = Terms {
        node: node(secret),
        region: None,
        inviter: false,
        may_lead: true,
        until: after(time),
    };
    let pass = Pass::by_operator(&pair(signer), &mesh, terms);
    let credentials = Credentials::Membership(Membership { genesis, pass });
    Settings { mesh, credentials, ..settings_at(secret, clock) }
}

#[tokio::test]
async fn a_pass_admits_on_new_and_resumed_connections_until_it_ends() {
    let clock = WallClock::manual(NOW);
    let mut a = bound_with(with_pass(1, OPERATOR, 3 * HOUR, &clock));
    let mut b = bound_with(with_pass(2, OPERATOR, HOUR, &clock));
    get_session(&mut a, &mut b).await;
    get_session(&mut b, &mut a).await;
    linked(&mut b, &mut a).await;
    clock.set(after(HOUR));
    assert_eq!(down(&mut a.1).await, Down::ClosedHere(Close::Expired));
    down(&mut b.1).await;
    not_admitted(&mut b, &a).await;
    // The dialler refuses the pass that it gets, and reports no link.
    a.0.dial(target(&b.0));
    assert_eq!(refused(&mut a.1).await, DialError::PassEnded);
}

#[tokio::test]
async fn nobody_gets_a_pass_before_the_denials_were_read() {
    let clock = WallClock::manual(NOW);
    let a = bound_with(with_pass(1, OPERATOR, HOUR, &clock));
    let b = bound_with(with_pass(2, OPERATOR, HOUR, &clock));
    let asker = b.0.asker();
    let ask = || asker.ask(target(&a.0), |_| Question::Renew);
    assert_eq!(ask().await.unwrap(), Answer::Refused(InvitationRefused::Busy));
    a.0.shared.local.trust.begin_to_admit();
    assert_eq!(ask().await.unwrap(), Answer::Refused(InvitationRefused::Ended), "no inviter");
}

#[tokio::test]
async fn a_node_without_a_pass_gets_no_link() {
    let clock = WallClock::manual(NOW);
    let mut a = bound_with(with_pass(1, OPERATOR, HOUR, &clock));
    let forged = Quic::bind(with_pass(2, 7, HOUR, &clock), channel(1).0).err().unwrap();
    assert!(matches!(forged, BindError::Admission(_)), "{forged}");
    let mesh = a.0.shared.local.settings.mesh;
    let mut open = bound_with(Settings { mesh, ..settings_at(4, &clock) });
    not_admitted(&mut open, &a).await;
    a.0.dial(target(&open.0));
    assert_eq!(refused(&mut a.1).await, DialError::NotAdmitted);
}

#[tokio::test]
async fn a_denied_node_is_refused_on_live_resumed_and_new_connections() {
    let clock = WallClock::manual(NOW);
    let mut a = bound_with(settings_at(1, &clock));
    let mut b = bound_with(settings_at(2, &clock));
    get_session(&mut b, &mut a).await;
    get_session(&mut a, &mut b).await;
    linked(&mut b, &mut a).await;
    let denial = Denial::sign(&pair(OPERATOR), &MESH, node(2), NOW);
    a.0.shared.local.trust.deny(denial);
    assert_eq!(down(&mut a.1).await, Down::ClosedHere(Close::Denied));
    assert_eq!(down(&mut b.1).await, Down::ClosedByPeer(Some(Close::Denied)));
    not_admitted(&mut b, &a).await;
    not_admitted(&mut b, &a).await;
    not_admitted(&mut a, &b).await;
    let mut c = bound_with(settings_at(3, &clock));
    linked(&mut c, &mut a).await;
}

#[tokio::test]
async fn a_peer_whose_address_has_to_be_proved_still_gets_its_link() {
    let handshakes = HandshakeLimits { retry_above: 0, ..HandshakeLimits::default() };
    let mut a = bound_with(Settings { handshakes, ..settings(1) });
    let mut b = bound(2);
    linked(&mut b, &mut a).await;
    get_session(&mut bound(3), &mut a).await;
}

const ROUND_TRIP: Duration = Duration::from_millis(100);

#[tokio::test(start_paused = true)]
async fn a_retry_token_expires_by_the_clock_of_the_node() {
    let net = Network::in_memory(1);
    net.set_one_way(|_, _, _| ROUND_TRIP / 2);
    let clock = WallClock::manual(NOW);
    let handshakes = HandshakeLimits { retry_above: 0, ..HandshakeLimits::default() };
    let [mut a, mut b] = [1_u8, 2].map(|secret| {
        let network = Some(net.of_node(secret.into()));
        bound_with(Settings { network, handshakes, ..settings_at(secret, &clock) })
    });

    // After one round trip, the token is on its way back.
    b.0.dial(target(&a.0));
    tokio::time::sleep(ROUND_TRIP).await;
    clock.set(WallMs(NOW.0 + 20_000));
    let refusal = refused(&mut b.1).await.to_string();
    assert!(refusal.contains("invalid Retry Token"), "{refusal}");

    linked(&mut b, &mut a).await;
}

/// Two members that a cut separates. The first one has dialled the second as a seed before.
async fn members_across_a_cut() -> (Network, Node, Node) {
    let net = Network::in_memory(1);
    net.set_one_way(|_, _, _| ROUND_TRIP / 2);
    let clock = WallClock::virtual_from(NOW);
    let [mut a, mut b] = [1_u8, 2].map(|secret| {
        let network = Some(net.of_node(secret.into()));
        bound_with(Settings { network, ..with_pass(secret, OPERATOR, HOUR, &clock) })
    });

    a.0.dial(Target { node: None, addr: b.0.local_addr() });
    let link = up(&mut a.1).await;
    up(&mut b.1).await;
    tokio::time::sleep(5 * ROUND_TRIP).await;
    link.close(Close::Leaving);
    down(&mut a.1).await;
    down(&mut b.1).await;

    net.cut([b.0.local_addr()], false);
    (net, a, b)
}

#[tokio::test(start_paused = true)]
async fn after_a_long_cut_a_link_returns_in_one_round_trip() {
    for (addresses, renews) in [(1, false), (2, false), (1, true)] {
        let (net, mut a, mut b) = members_across_a_cut().await;
        // Two minutes, which is more than the error that TLS allows in the age of a ticket.
        for _ in 0..40 {
            a.0.dial(target(&b.0));
            assert_eq!(refused(&mut a.1).await, DialError::TimedOut);
        }

        net.heal();
        let healed = tokio::time::Instant::now();
        a.0.dial_all(Some(node(2)), &vec![b.0.local_addr(); addresses], renews);
        let at_a = loop {
            if let Event::Up(link) = next(&mut a.1).await {
                break link;
            }
        };
        assert!(healed.elapsed() < ROUND_TRIP * 3 / 2, "{:?}", healed.elapsed());

        let at_b = up(&mut b.1).await;
        tokio::time::sleep(Duration::from_secs(5)).await;
        assert_eq!((at_a.ended(), at_b.ended()), (None, None));
    }
}

#[tokio::test(start_paused = true)]
async fn a_member_whose_early_hello_was_lost_in_a_cut_is_not_refused() {
    let (net, mut a, mut b) = members_across_a_cut().await;
    a.0.dial(target(&b.0));
    tokio::time::sleep(ROUND_TRIP).await;
    net.heal();

    up(&mut a.1).await;
    up(&mut b.1).await;
    assert_eq!(b.0.shared.local.counters.refused(Refusal::NotAdmitted), 0);
}

#[tokio::test(start_paused = true)]
async fn an_early_hello_from_a_cut_does_not_end_the_link_that_the_peer_dials() {
    let (net, mut a, mut b) = members_across_a_cut().await;
    a.0.dial(target(&b.0));
    tokio::time::sleep(ROUND_TRIP / 10).await;
    net.heal();

    let links = linked(&mut b, &mut a).await;
    tokio::time::sleep(Duration::from_secs(5)).await;
    assert!(links.iter().all(|link| link.ended().is_none()));
}
