//! Wrong clocks and expired passes: which nodes report them, and that the advised remedy works.

use std::time::Duration;

use knhk_mesh::admission::{AdmissionError, Grant, InvitationRefused};
use knhk_mesh::clock::{WallClock, WallMs};
use knhk_mesh::identity::Keypair;
use knhk_mesh::transport::quic::faults::Network;
use knhk_mesh::{Identity, JoinError, MailState, Mesh, MeshBuilder};
use knhk_mesh_testkit::{START, agree, eventually, invited, over, started};
use tempfile::TempDir;
use tokio::time::{sleep, timeout};

const HOUR: i64 = 3_600_000;
const DAY: i64 = 24 * HOUR;
const CLOCK_ERRORS: [i64; 5] = [HOUR / 6, 2 * HOUR, -2 * HOUR, 800 * DAY, -800 * DAY];

fn off_by(error: i64) -> WallMs {
    WallMs(START.0.saturating_add_signed(error))
}

fn node(net: &Network, number: u8, clock: &WallClock) -> MeshBuilder {
    let node = over(net, number.into()).bind(([10, 0, 0, number], 9_000)).clock(clock.clone());
    node.name(["ada", "bob"][usize::from(number) - 1])
}

async fn joined(node: MeshBuilder, by: &Mesh) -> Mesh {
    let node = started(invited(node, by).await).await;
    agree(&[node.clone(), by.clone()]).await;
    node
}

async fn problems(node: &Mesh) -> Vec<(&'static str, String)> {
    let all = node.health().await.unwrap().problems;
    all.iter().map(|problem| (problem.name(), problem.to_string())).collect()
}

/// Waits until `node` has the problem `name` and no other one, and returns its text.
async fn only_problem(node: &Mesh, name: &str) -> String {
    for _ in 0..60 {
        if let [(found, text)] = &problems(node).await[..]
            && *found == name
        {
            return text.clone();
        }
        sleep(Duration::from_secs(1)).await;
    }
    panic!("expected {name}, found {:?}", problems(node).await);
}

async fn work_again(ada: &Mesh, bob: &Mesh) {
    for (writer, reader) in [(bob, ada), (ada, bob)] {
        eventually(|| async { writer.set(writer.name(), "back").await.is_ok() }).await;
        eventually(|| async { reader.get(writer.name()).await.unwrap().is_some() }).await;
    }
    for node in [ada, bob] {
        eventually(|| async { problems(node).await.is_empty() }).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_node_that_starts_with_a_wrong_clock_is_told_and_works_when_it_is_set() {
    for error in CLOCK_ERRORS {
        let (net, folder) = (Network::in_memory(1), TempDir::new().unwrap());
        let clock = WallClock::manual(START);
        // Without a disk, ada may give its vote to bob, and then lack a majority as well.
        let adas_folder = TempDir::new().unwrap();
        let ada = node(&net, 1, &WallClock::manual(START)).data_dir(adas_folder.path());
        let ada = started(ada.found().join().await.unwrap()).await;
        joined(node(&net, 2, &clock).data_dir(folder.path()), &ada).await.close().await;
        clock.set(off_by(error));
        let bob =
            started(node(&net, 2, &clock).data_dir(folder.path()).join().await.unwrap()).await;
        let side = if error > 0 { "ahead of" } else { "behind" };
        assert!(only_problem(&bob, "wrong_clock").await.contains(side), "{error}");
        let named = only_problem(&ada, "peer_clock").await;
        assert!(named.contains("bob") && named.contains(side), "{named}");
        clock.set(START);
        work_again(&ada, &bob).await;
        bob.close().await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_clock_that_jumps_while_the_node_runs_is_told_and_needs_no_restart() {
    for error in CLOCK_ERRORS {
        let net = Network::in_memory(1);
        let clock = WallClock::manual(START);
        let ada = node(&net, 1, &WallClock::manual(START)).found().join().await.unwrap();
        let bob = joined(node(&net, 2, &clock), &ada).await;
        clock.set(off_by(error));
        only_problem(&bob, "wrong_clock").await;
        only_problem(&ada, "peer_clock").await;
        clock.set(START);
        work_again(&ada, &bob).await;
    }
}

#[tokio::test(start_paused = true)]
async fn joining_with_a_wrong_clock_says_so_and_does_not_use_the_invitation_up() {
    let net = Network::in_memory(1);
    let ada = node(&net, 1, &WallClock::manual(START)).found().join().await.unwrap();
    let invitation = ada.invite(Grant { uses: Some(1), ..Grant::default() }).await.unwrap();
    let join = |error| {
        node(&net, 2, &WallClock::manual(off_by(error))).invitation(invitation.clone()).join()
    };
    for error in [2 * HOUR, -2 * HOUR, 30 * HOUR, 800 * DAY, -(START.0 as i64)] {
        let Err(JoinError::Admission(AdmissionError::Invitation(why))) = join(error).await else {
            panic!("{error}: it is not the invitation that fails");
        };
        let InvitationRefused::Clock { ahead_ms, shows } = why else { panic!("{error}: {why}") };
        assert!(ahead_ms.signum() == error.signum() && ahead_ms.abs() <= error.abs(), "{why}");
        assert_eq!(shows, off_by(error));
    }
    join(0).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn an_invitation_from_a_clock_that_was_ahead_lasts_no_longer_than_it_should() {
    let net = Network::in_memory(1);
    let clock = WallClock::manual(off_by(800 * DAY));
    let ada = node(&net, 1, &clock).found().join().await.unwrap();
    let invitation = ada.invite(Grant::default()).await.unwrap();
    for (time, works) in [(0, true), (2 * DAY, false)] {
        clock.set(off_by(time));
        sleep(Duration::from_secs(2)).await;
        let joined = over(&net, 7).clock(clock.clone()).invitation(invitation.clone()).join();
        assert_eq!(joined.await.is_ok(), works);
    }
}

#[tokio::test(start_paused = true)]
async fn mail_outlasts_a_clock_that_is_years_ahead() {
    let (net, folder) = (Network::in_memory(1), TempDir::new().unwrap());
    let clock = WallClock::manual(START);
    let ada = node(&net, 1, &clock).found().join().await.unwrap();
    let bob = joined(node(&net, 2, &clock).data_dir(folder.path()), &ada).await;
    bob.close().await;
    ada.send("reader@bob", "hello").await.unwrap();
    clock.set(off_by(800 * DAY));
    sleep(Duration::from_secs(120)).await;
    assert_eq!(ada.sent().await.unwrap()[0].state, MailState::Queued);
}

#[tokio::test(start_paused = true)]
async fn a_node_whose_pass_has_ended_is_told_and_joins_again_with_its_data() {
    let (net, folder) = (Network::in_memory(1), TempDir::new().unwrap());
    let clock = WallClock::manual(START);
    let adas_folder = TempDir::new().unwrap();
    let ada = node(&net, 1, &clock).data_dir(adas_folder.path()).found().join().await.unwrap();
    let ada = started(ada).await;
    let again = || node(&net, 2, &clock).data_dir(folder.path());
    let bob = joined(again(), &ada).await;
    clock.set(off_by(100 * DAY));
    bob.set("written meanwhile", "kept").await.unwrap();
    assert!(only_problem(&bob, "pass_ended").await.contains("knhk-mesh join"));
    assert!(only_problem(&ada, "peer_not_admitted").await.contains("bob"));
    let id = bob.node_id();
    bob.close().await;
    assert!(again().join().await.unwrap_err().to_string().contains("keeps all data"));
    let bob = joined(again(), &ada).await;
    assert_eq!(bob.node_id(), id);
    assert_eq!(ada.get("written meanwhile").await.unwrap().unwrap().value, "kept");
    work_again(&ada, &bob).await;
}

#[tokio::test(start_paused = true)]
async fn a_node_without_links_that_starts_with_a_slow_clock_names_it() {
    for has_peer in [false, true] {
        let (net, folder) = (Network::in_memory(1), TempDir::new().unwrap());
        let clock = WallClock::manual(START);
        let again = || node(&net, 1, &clock).data_dir(folder.path());
        let ada = again().found().join().await.unwrap();
        if has_peer {
            // With a key of its own, it remains a member.
            let identity = Identity::New(Keypair::from_secret(&[2; 32]));
            let peer = node(&net, 2, &WallClock::manual(START)).identity(identity);
            joined(peer, &ada).await.close().await;
        }
        let written = ada.set("plan", "new").await.unwrap();
        ada.close().await;
        clock.set(off_by(-3 * DAY));
        let ada = started(again().join().await.unwrap()).await;
        assert!(only_problem(&ada, "wrong_clock").await.contains("3 days behind"), "{has_peer}");
        assert_eq!(ada.set("other", "value").await.is_err(), has_peer);
        clock.set(START);
        eventually(|| async { problems(&ada).await.iter().all(|it| it.0 != "wrong_clock") }).await;
        assert_eq!(ada.get("plan").await.unwrap().unwrap().clock, written.hlc);
        ada.set("other", "value").await.unwrap();
        ada.close().await;
    }
}

#[tokio::test(start_paused = true)]
async fn the_only_copy_of_a_file_outlasts_a_clock_that_is_years_ahead() {
    let (net, folder) = (Network::in_memory(1), TempDir::new().unwrap());
    let clock = WallClock::manual(START);
    let ada = node(&net, 1, &clock).data_dir(folder.path()).found().join().await.unwrap();
    ada.put_file("report", &b"text"[..], Some(Duration::from_secs(86_400))).await.unwrap();
    sleep(Duration::from_secs(30)).await;
    clock.set(off_by(800 * DAY));
    sleep(Duration::from_secs(900)).await;
    clock.set(START);
    let mut read = Vec::new();
    ada.get_file("report", &mut read).await.unwrap();
    assert_eq!(read, b"text");
}

#[tokio::test(start_paused = true)]
async fn a_subscription_from_a_time_when_the_clock_was_ahead_gets_messages() {
    let net = Network::in_memory(1);
    let clock = WallClock::manual(START);
    let ada = node(&net, 1, &WallClock::manual(START)).found().join().await.unwrap();
    let bob = joined(node(&net, 2, &clock), &ada).await;
    clock.set(off_by(HOUR / 6));
    only_problem(&bob, "wrong_clock").await;
    let mut news = bob.subscribe("news").await.unwrap();
    clock.set(START);
    work_again(&ada, &bob).await;
    ada.publish("news", "hello").await.unwrap();
    assert_eq!(
        timeout(Duration::from_secs(30), news.next()).await.unwrap().unwrap().unwrap().payload,
        "hello"
    );
}

#[tokio::test(start_paused = true)]
async fn forgetting_covers_a_start_with_a_clock_that_was_ahead_and_no_start_to_come() {
    let (net, folder) = (Network::in_memory(1), TempDir::new().unwrap());
    let [own, theirs] = [START; 2].map(WallClock::manual);
    let ada = node(&net, 1, &own).found().join().await.unwrap();
    let again = || node(&net, 2, &theirs).data_dir(folder.path());
    joined(again(), &ada).await.close().await;
    theirs.set(off_by(HOUR / 6));
    let bob = started(again().join().await.unwrap()).await;
    theirs.set(START);
    work_again(&ada, &bob).await;
    let incarnation = bob.set("plan", "new").await.unwrap().incarnation;
    agree(&[ada.clone(), bob.clone()]).await;
    own.set(off_by(800 * DAY));
    assert_eq!(ada.incarnation_so_far(bob.node_id()).await.unwrap(), incarnation);
}
