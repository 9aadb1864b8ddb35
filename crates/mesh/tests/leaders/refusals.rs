//! A leader logs each request that it refuses, with the caller and the cause.

use knhk_mesh::Rights;
use knhk_mesh::tasks::NewTask;
use knhk_mesh_testkit::refusals::{SECRET, capture, logged_once, take_lines};
use knhk_mesh_testkit::{agree, started};

use super::*;

/// The leader, and a member that may only claim `ci/*`, but does not check that itself.
pub(super) async fn leader_and_member(net: &Network) -> (Mesh, Mesh) {
    let leader = over(net, 1).found().join().await.unwrap();
    let rights = Rights::only(["claim:ci/*".parse().unwrap()]).unwrap();
    let invitation = leader.invite_limited(Grant::default(), rights).await.unwrap();
    let member = started(over(net, 2).invitation(invitation).join().await.unwrap()).await;
    agree(&[leader.clone(), member.clone()]).await;
    eventually(|| async { leader.queue("jobs").add(NewTask::new("first")).await.is_ok() }).await;
    eventually(|| async { member.claims("").await.is_ok() }).await;
    member.ignore_own_rights().await.unwrap();
    (leader, member)
}

#[tokio::test(start_paused = true)]
async fn a_refusal_names_its_caller_and_its_cause_and_no_body() {
    let (leader, member) = leader_and_member(&Network::in_memory(1)).await;
    let caller = member.node_id().to_string();
    capture();
    let _held = leader.claim("ci/lock", HOUR).await.unwrap();
    assert_eq!(take_lines(), [""; 0]);

    assert!(member.claim("ci/lock", HOUR).await.is_err());
    logged_once(&[&caller, "take claim ci/lock", "another holder has the claim"]);
    assert!(member.claim("deploy", HOUR).await.is_err());
    logged_once(&[&caller, "take claim deploy", "lacks the right `claim`"]);
    assert!(member.queue("jobs").add(NewTask::new(SECRET)).await.is_err());
    logged_once(&[&caller, "add tasks to jobs", "lacks the right `add`"]);
}

#[tokio::test(start_paused = true)]
async fn a_leader_without_its_majority_says_so() {
    let cluster = Cluster::new("aaa", 3, 1).await;
    let leader = cluster.leader_of(&cluster.complete(0, None, 3).await);
    for other in (0..3).filter(|other| *other != leader) {
        cluster.kill(other).await;
    }
    sleep(seconds(2)).await;
    capture();
    assert!(cluster.nodes[leader].claim("lock", HOUR).await.is_err());
    let lines = take_lines();
    let is_refusal = |line: &String| line.contains("take claim lock") && line.contains("majority");
    assert!(lines.iter().any(is_refusal), "{lines:?}");
}

#[tokio::test(start_paused = true)]
async fn a_flood_of_refusals_is_counted_and_not_logged() {
    let (_leader, member) = leader_and_member(&Network::in_memory(1)).await;
    capture();
    let began = Instant::now();
    for _ in 0..500 {
        assert!(member.claim("deploy", HOUR).await.is_err());
    }
    let logged = take_lines().len();
    let allowed = 51 + began.elapsed().as_millis() as usize / 100;
    assert!((50..=allowed.min(499)).contains(&logged), "{logged} lines, {allowed} allowed");
    sleep(seconds(1)).await;
    assert!(member.claim("deploy", HOUR).await.is_err());
    let omitted: usize = logged_once(&["deploy"]).rsplit(" | ").next().unwrap().parse().unwrap();
    assert!(omitted > 0);
}
