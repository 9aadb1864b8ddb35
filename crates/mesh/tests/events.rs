//! What a program that embeds the library learns from `Mesh::events` and from its log, in virtual
//! time.

use std::time::Duration;

use knhk_mesh::Mesh;
use knhk_mesh::admission::Grant;
use knhk_mesh::events::{Event, Events, OfflineCause};
use knhk_mesh::tasks::NewTask;
use knhk_mesh::transport::quic::faults::Network;
use knhk_mesh_testkit::refusals::{SECRET, capture_default_log, take_lines};
use knhk_mesh_testkit::{InTime, MINUTE, eventually, invited, over, virtual_clock};
use tokio::time::sleep;

const SECOND: Duration = Duration::from_secs(1);

/// Three voters, of which ada leads.
async fn start(net: &Network) -> [Mesh; 3] {
    let clock = virtual_clock();
    let node = |number, name| over(net, number).clock(clock.clone()).name(name);
    let ada = node(1, "ada").found().join().await.unwrap();
    let bob = invited(node(2, "bob"), &ada).await;
    let cat = invited(node(3, "cat"), &ada).await;

    eventually(|| async { cat.leaders().iter().any(|group| group.voters.len() == 3) }).await;
    sleep(MINUTE).await;
    assert_eq!(cat.leaders()[0].leader, ada.node_id());
    [ada, bob, cat]
}

/// Skips events until `select` returns something.
async fn next<T>(events: &mut Events, select: impl Fn(Event) -> Option<T>) -> T {
    loop {
        if let Some(selected) = select(events.next().in_time().await.unwrap().unwrap()) {
            return selected;
        }
    }
}

#[track_caller]
fn assert_has_line(lines: &[String], parts: &[&str]) {
    let has_all = |line: &String| parts.iter().all(|part| line.contains(part));
    assert!(lines.iter().any(has_all), "{parts:?} is not in {lines:#?}");
}

#[tokio::test(start_paused = true)]
async fn a_cut_off_leader_is_reported_on_both_sides() {
    let net = Network::in_memory(1);
    let [ada, bob, _cat] = start(&net).await;
    let (mut at_ada, mut at_bob, mut again_at_bob) = (ada.events(), bob.events(), bob.events());

    net.cut([ada.local_addr()], false);
    let unreached = next(&mut at_ada, |event| match event {
        Event::Partitioned { reachable: 1, required: 2, unreached, .. } => Some(unreached),
        _ => None,
    });
    let mut unreached = Vec::from_iter(unreached.await.into_iter().map(|member| member.name));
    unreached.sort();
    assert_eq!(unreached, ["bob", "cat"]);

    let offline = next(&mut at_bob, |event| match event {
        Event::MemberOffline { member, cause, .. } => Some((member.name, cause)),
        _ => None,
    });
    assert_eq!(offline.await, ("ada".into(), OfflineCause::NoAnswer));
    let change = next(&mut again_at_bob, |event| match event {
        Event::LeaderChanged { previous, leader, .. } => Some((previous?.name, leader.id)),
        _ => None,
    });
    assert_eq!(change.await, ("ada".into(), bob.leaders()[0].leader));

    net.heal();
    next(&mut at_ada, |event| matches!(event, Event::Healed { .. }).then_some(())).await;
    let back = next(&mut at_bob, |event| match event {
        Event::MemberOnline { member, .. } => Some(member.id),
        _ => None,
    });
    assert_eq!(back.await, ada.node_id());

    bob.close().await;
    while at_bob.next().in_time().await.is_some() {}
}

#[tokio::test(start_paused = true)]
async fn the_log_names_an_absent_member_its_lost_task_and_its_return() {
    capture_default_log();
    let net = Network::in_memory(2);
    let [ada, _bob, cat] = start(&net).await;
    ada.queue("review").add(NewTask::new(SECRET).id("pr-7")).await.unwrap();
    let _attempt = cat.queue("review").take().await.unwrap();
    take_lines();

    net.cut([cat.local_addr()], false);
    sleep(25 * SECOND).await;
    net.heal();
    sleep(25 * SECOND).await;

    let lines = take_lines();
    assert_has_line(&lines, &["INFO | member offline | cat | "]);
    assert_has_line(&lines, &["INFO | task lost | review | pr-7 | cat", "lease has expired"]);
    assert_has_line(&lines, &["INFO | member online | cat | "]);
    assert!(!lines.concat().contains(SECRET), "{lines:#?}");
}

#[tokio::test(start_paused = true)]
async fn an_ephemeral_member_that_is_away_for_25_s_is_reported_once_with_that_time() {
    let net = Network::in_memory(5);
    let clock = virtual_clock();
    let [ada, _bob, _cat] = start(&net).await;
    let invitation = ada.invite_ephemeral(Grant::default()).await.unwrap();
    let spot = over(&net, 4).clock(clock).name("spot").invitation(invitation);
    let spot = spot.join().await.unwrap();
    sleep(MINUTE).await;
    let mut events = ada.events();

    net.cut([spot.local_addr()], false);
    sleep(25 * SECOND).await;
    net.heal();

    let offline = events.next().in_time().await.unwrap().unwrap();
    assert!(matches!(&offline, Event::MemberOffline { member, .. } if member.name == "spot"));
    let back = events.next().in_time().await.unwrap().unwrap();
    let Event::MemberOnline { offline_for: Some(away), .. } = back else { panic!("{back:?}") };
    assert!((23..=40).contains(&away.as_secs()), "{away:?}");
}

#[tokio::test(start_paused = true)]
async fn a_task_that_fails_for_good_and_an_expired_claim_are_logged_without_their_texts() {
    capture_default_log();
    let net = Network::in_memory(3);
    let [ada, bob, _cat] = start(&net).await;
    let queue = bob.queue("review");
    queue.add(NewTask::new(SECRET).id("first").attempts(2)).await.unwrap();
    queue.add(NewTask::new(SECRET).id("second").after("first")).await.unwrap();
    take_lines();

    queue.take().await.unwrap().fail(SECRET).await.unwrap();
    assert_eq!(take_lines(), [""; 0], "it has another attempt");
    queue.take().await.unwrap().fail(SECRET).await.unwrap();
    let _claim = ada.claim("deploy", 5 * SECOND).await.unwrap();
    net.cut([ada.local_addr()], false);
    sleep(MINUTE).await;

    let lines = take_lines();
    assert_has_line(&lines, &["task failed | review | first | bob | 2 | its worker has reported"]);
    assert_has_line(&lines, &["task failed | review | second", "a dependency"]);
    assert_has_line(&lines, &["claim expired | deploy | ada"]);
    assert!(!lines.concat().contains(SECRET), "{lines:#?}");
}

#[tokio::test(start_paused = true)]
async fn an_idle_mesh_logs_nothing_and_an_orderly_stop_no_warning() {
    capture_default_log();
    let net = Network::in_memory(4);
    let [ada, bob, cat] = start(&net).await;
    ada.queue("review").add(NewTask::new("x")).await.unwrap();
    let mut lines = take_lines();

    sleep(10 * MINUTE).await;
    assert_eq!(take_lines(), [""; 0]);

    for node in [ada, bob, cat] {
        node.close().await;
        sleep(MINUTE).await;
    }
    lines.extend(take_lines());
    assert_has_line(
        &lines,
        &["INFO | this node is shutting down with the last copy | 1 | 0 | 0 | 0"],
    );
    assert!(lines.iter().all(|line| line.starts_with("INFO")), "{lines:#?}");
    assert!(lines.len() < 60, "the events of openraft are left out: {lines:#?}");
}
