//! Delays count the time that the voters were off or suspended, and leases do not.

use knhk_mesh::tasks::NewTask;
use knhk_mesh_testkit::{invited, started};

use super::*;

async fn ready(node: &Mesh) -> Option<u64> {
    Some(node.queue("q").counts().await.ok()?.ready)
}

/// Runs each clock through these seconds after its minute. Nodes compare only running clocks.
async fn run_clocks(clocks: &[(&WallClock, u64)], range: std::ops::Range<u64>) {
    for tenth in range.start * 10..range.end * 10 {
        for (clock, minute) in clocks {
            clock.set(WallMs(START.0 + minute * 60_000 + tenth * 100));
        }
        sleep(seconds(1) / 10).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_delay_ends_while_three_voters_are_off_and_a_lease_does_not() {
    let mut cluster = Cluster::new("aaa", 3, 1).await;
    cluster.complete(0, None, 3).await;
    for delay in [8 * HOUR, 80 * HOUR] {
        cluster.nodes[0].queue("q").add(NewTask::new("").delay(delay)).await.unwrap();
    }
    let _lock = claim(&cluster.nodes[0], "lock").await.unwrap();

    for node in 0..3 {
        cluster.kill(node).await;
    }
    tokio::time::advance(72 * HOUR).await;
    for node in 0..3 {
        cluster.restart(node, true).await;
    }

    eventually(|| async { ready(&cluster.nodes[1]).await == Some(1) }).await;
    assert!(is_taken(&cluster.nodes[1], "lock").await);
}

#[tokio::test(start_paused = true)]
async fn a_jump_of_the_leaders_clock_counts_only_when_a_peer_confirms_it() {
    let net = Network::in_memory(1);
    let [own, theirs] = [START; 2].map(WallClock::manual);
    let ada = over(&net, 0).clock(own.clone()).found().join().await.unwrap();
    let _bob = started(invited(over(&net, 1).clock(theirs.clone()), &ada).await).await;
    ada.queue("q").add(NewTask::new("before").delay(8 * HOUR)).await.unwrap();

    let later = WallMs(START.0 + 72 * 3_600_000);
    own.set(later);
    sleep(seconds(30)).await;
    assert_eq!(ready(&ada).await, Some(0));
    ada.queue("q").add(NewTask::new("after").delay(8 * HOUR)).await.unwrap();

    theirs.set(later);
    eventually(|| async { ready(&ada).await == Some(1) }).await;
}

#[tokio::test(start_paused = true)]
async fn the_only_member_counts_an_outage_an_hour_after_its_start() {
    let mut cluster = Cluster::new("a", 1, 1).await;
    cluster.nodes[0].queue("q").add(NewTask::new("").delay(8 * HOUR)).await.unwrap();
    cluster.kill(0).await;
    tokio::time::advance(72 * HOUR).await;
    cluster.restart(0, true).await;

    sleep(seconds(60)).await;
    assert_eq!(ready(&cluster.nodes[0]).await, Some(0));
    tokio::time::advance(HOUR).await;
    eventually(|| async { ready(&cluster.nodes[0]).await == Some(1) }).await;
}

#[tokio::test(start_paused = true)]
async fn the_correction_of_a_slow_leader_ends_no_wait_if_a_peer_had_the_right_time() {
    let net = Network::in_memory(1);
    let [own, theirs] = [START; 2].map(WallClock::manual);
    let ada = over(&net, 0).clock(own.clone()).found().join().await.unwrap();
    let _bob = started(invited(over(&net, 1).clock(theirs.clone()), &ada).await).await;
    ada.queue("q").add(NewTask::new("before").delay(HOUR / 2)).await.unwrap();
    run_clocks(&[(&own, 0), (&theirs, 0)], 0..30).await;

    // The leader's clock has missed most of the outage. Beyond an hour, it would get no link.
    run_clocks(&[(&own, 5), (&theirs, 50)], 0..60).await;
    ada.queue("q").add(NewTask::new("after").delay(HOUR / 2)).await.unwrap();

    run_clocks(&[(&own, 50), (&theirs, 50)], 60..120).await;
    assert_eq!(ready(&ada).await, Some(1));
}

#[tokio::test(start_paused = true)]
async fn outages_count_although_the_founders_clock_was_a_year_ahead() {
    let clock = WallClock::manual(WallMs(START.0 + 365 * 24 * 3_600_000));
    let net = Network::in_memory(1);
    let ada = over(&net, 0).clock(clock.clone()).found().join().await.unwrap();
    ada.queue("other").add(NewTask::new("")).await.unwrap();

    // The corrected clock has to run for an hour, once before the outage and once after it.
    for (start_hour, expected) in [(0, 0), (72, 1)] {
        run_clocks(&[(&clock, start_hour * 60)], 0..3_700).await;
        let task = NewTask::new(start_hour.to_string()).delay(8 * HOUR);
        ada.queue("q").add(task).await.unwrap();
        assert_eq!(ready(&ada).await, Some(expected));
    }
}
