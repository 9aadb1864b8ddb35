//! More claims than a leader commits: the rest wait or fail as busy, and make no further work.

use std::collections::BTreeSet;

use tokio::task::JoinSet;

use super::*;

/// Three voters with a round trip of 400 ms, and the numbers of the leader and the others.
async fn far_apart(regions: &'static str) -> (Cluster, usize, Vec<usize>) {
    far_apart_with_seed(regions, 1).await
}

async fn far_apart_with_seed(regions: &'static str, seed: u64) -> (Cluster, usize, Vec<usize>) {
    let cluster = Cluster::begin(regions, regions.len(), seed, false).await;
    let leader = cluster.leader_of(&cluster.complete(0, None, 3).await);
    // Timeouts follow the round-trip time, so it grows in steps.
    for one_way in [50, 100, 200] {
        cluster.net.set_one_way(move |_, _, _| Duration::from_millis(one_way));
        sleep(seconds(3)).await;
    }

    let others = (0..regions.len()).filter(|&node| node != leader).collect();
    (cluster, leader, others)
}

type Takes = JoinSet<(String, Result<(), ClaimError>)>;

/// Asks for a claim, and holds it for good.
fn start_take(takes: &mut Takes, node: &Mesh, name: String, ttl: Duration) {
    let node = node.clone();
    takes.spawn(async move {
        let result = node.claim(&name, ttl).await.map(std::mem::forget);
        (name, result)
    });
}

/// Checks that each take was granted or refused as busy, and that only the granted ones are held.
/// Returns their number.
async fn count_granted(takes: Takes, node: &Mesh) -> usize {
    let mut granted = BTreeSet::new();
    for (name, result) in takes.join_all().await {
        match result {
            Ok(()) => drop(granted.insert(name)),
            Err(error) => assert_eq!(error, ClaimError::Busy),
        }
    }

    let held = node.claims("take").await.unwrap();
    assert_eq!(BTreeSet::from_iter(held.into_iter().map(|claim| claim.name)), granted);
    granted.len()
}

#[tokio::test(start_paused = true)]
async fn a_burst_is_granted_or_busy_and_a_short_lease_is_renewed_beside_it() {
    let (cluster, leader, others) = far_apart("aaa").await;
    let node = &cluster.nodes[others[0]];
    let mut lease = node.claim("lease", seconds(5)).await.unwrap();

    let mut takes = Takes::new();
    for number in 0..6_000 {
        start_take(&mut takes, node, format!("take-{number}"), HOUR);
    }
    tokio::select! {
        () = lease.keep() => panic!("the lease is lost"),
        granted = count_granted(takes, &cluster.nodes[leader]) => {
            assert!((3_000..6_000).contains(&granted), "{granted}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_take_that_is_cancelled_while_it_waits_sends_no_release() {
    let (cluster, leader, others) = far_apart("aaa").await;
    let node = &cluster.nodes[others[0]];
    let mut takes = Takes::new();
    for number in 0..1_000 {
        start_take(&mut takes, node, format!("take-{number}"), HOUR);
    }
    sleep(Duration::from_millis(10)).await;

    let tasks = || tokio::runtime::Handle::current().metrics().num_alive_tasks();
    let before = tasks();
    for number in 0..100 {
        let name = format!("take-cancelled-{number}");
        assert!(timeout(Duration::from_millis(1), node.claim(&name, HOUR)).await.is_err());
    }
    assert!(tasks() < before + 50, "each release would have a task");
    assert_eq!(count_granted(takes, &cluster.nodes[leader]).await, 1_000);
}

#[tokio::test(start_paused = true)]
async fn a_leader_with_a_backlog_from_many_nodes_refuses_takes_as_busy() {
    // The backlog is so short that, with the jitter of some seeds, all retries are in time.
    let (cluster, leader, others) = far_apart_with_seed("aaaaaaaa", 2).await;

    // With such names, these are nearly seven full commits. The short time allows for few retries.
    let mut takes = Takes::new();
    for number in 0..800 * others.len() {
        let node = &cluster.nodes[others[number % others.len()]];
        start_take(&mut takes, node, format!("take-{number:0250}"), seconds(8));
    }

    let errors = takes.join_all().await.into_iter().filter_map(|(_, result)| result.err());
    let errors = Vec::from_iter(errors);
    assert!(errors.iter().all(|error| *error == ClaimError::Busy), "{:?}", errors.first());
    assert!((1..2_800).contains(&errors.len()), "{}", errors.len());
    cluster.nodes[leader].claim("after", HOUR).await.unwrap().release().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_take_that_is_cancelled_on_its_way_is_freed_even_in_the_same_commit() {
    let (cluster, leader, others) = far_apart("aaa").await;
    let node = &cluster.nodes[others[0]];

    // While the leader commits this claim, each take and its release wait for the next commit.
    let mut takes = Takes::new();
    start_take(&mut takes, node, "take-first".into(), HOUR);
    for number in 0..20 {
        let name = format!("take-cancelled-{number}");
        assert!(timeout(Duration::from_millis(10), node.claim(&name, HOUR)).await.is_err());
    }

    sleep(seconds(5)).await;
    assert_eq!(count_granted(takes, &cluster.nodes[leader]).await, 1);
}

#[tokio::test(start_paused = true)]
async fn claims_go_on_at_their_rate_soon_after_the_leader_is_lost_under_load() {
    const PER_SECOND: u32 = 500;
    let (cluster, leader, others) = far_apart("aaa").await;
    let node = &cluster.nodes[others[0]];

    let mut takes = [Takes::new(), Takes::new()];
    for number in 0..14 * PER_SECOND {
        if number == PER_SECOND {
            cluster.kill(leader).await;
        }
        let is_late = number >= 11 * PER_SECOND;
        start_take(&mut takes[usize::from(is_late)], node, format!("take-{number}"), HOUR);
        if number.is_multiple_of(PER_SECOND / 10) {
            keep_alive();
            sleep(Duration::from_millis(100)).await;
        }
    }

    let [early, late] = takes;
    assert!(early.join_all().await.iter().any(|(_, result)| result.is_err()));
    let failed = late.join_all().await.into_iter().filter(|(_, result)| result.is_err());
    assert_eq!(failed.count(), 0);
}
