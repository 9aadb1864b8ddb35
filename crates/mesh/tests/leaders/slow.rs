//! Leases, elections and snapshots on slow lines, and tasks while the voters are absent.

use std::time::Duration;

use knhk_mesh::Mesh;
use knhk_mesh::config::Config;
use knhk_mesh::tasks::{Attempt, NewTask, TaskError};
use knhk_mesh::transport::quic::faults::{Conditions, Network};
use knhk_mesh_testkit::{InTime, eventually, over, problem_names, sized};
use tokio::time::{Instant, sleep, timeout};

use super::cluster::{Cluster, address};
use super::{HOUR, claim, runs, seconds};

const TTL: Duration = seconds(30);

fn set_line(cluster: &Cluster, rtt_ms: u64, loss: f64) {
    let delay = Duration::from_millis(rtt_ms / 2);
    cluster.net.set_conditions(Conditions { delay, loss, ..Conditions::default() });
}

/// Adds a task with so many attempts, and takes it.
async fn begin_task(node: &Mesh, attempts: u32) -> Attempt {
    let queue = node.queue("q");
    eventually(|| async { queue.workers().await.is_ok() }).await;
    queue.add(NewTask::new("x").id("a").attempts(attempts)).await.unwrap();
    queue.take().in_time().await.unwrap()
}

#[tokio::test(start_paused = true)]
async fn leases_outlast_a_line_that_suddenly_becomes_slow() {
    for rtt_ms in [1_200, 4_000] {
        let cluster = Cluster::without_disks("Aa").await;
        let node = &cluster.nodes[1];
        let mut attempt = begin_task(node, 1).await;
        let mut held = node.claim("job", TTL).await.unwrap();
        set_line(&cluster, rtt_ms, 0.0);
        let lost = async {
            tokio::select! { () = held.keep() => {}, () = attempt.keep() => {} }
        };
        assert!(timeout(3 * TTL, lost).await.is_err(), "{rtt_ms}");
        node.claim("next", TTL).await.unwrap().done().await.unwrap();
        attempt.finish("ok").await.unwrap();
        assert_eq!(node.check_claims().await.unwrap().obstacle, None);

        // A learner catches up in a pause between commits, so leave it none.
        for n in 0..30 {
            cluster.nodes[0]
                .claim(&format!("steady-{n}"), TTL)
                .await
                .unwrap()
                .done()
                .await
                .unwrap();
            sleep(seconds(1)).await;
        }
        // The leader does not wait for a learner that is always four seconds behind.
        let expected: &[&str] = if rtt_ms < 2_000 { &[] } else { &["one_copy"] };
        assert_eq!(problem_names(node).await, expected);
    }
}

#[tokio::test(start_paused = true)]
async fn a_grant_that_comes_after_its_lease_has_ended_is_an_error() {
    let cluster = Cluster::without_disks("Aa").await;
    set_line(&cluster, 1_200, 0.0);
    sleep(TTL).await;
    let node = &cluster.nodes[1];
    assert!(!node.claim("long", TTL).await.unwrap().left().is_zero());
    assert!(node.claim("short", seconds(1)).await.unwrap_err().is_transient());
}

#[tokio::test(start_paused = true)]
async fn a_renewal_overtakes_writes_that_exceed_the_rate_limit_of_the_leader() {
    let (net, strict) =
        (Network::in_memory(1), Config { rate_limit_per_peer: 20, ..Config::default() });
    let leader =
        over(&net, 0).bind(address(0)).configure(|all| *all = strict).join().await.unwrap();
    // At the default interval, gossip alone would keep the leader's token bucket nearly empty.
    let quiet = Config { interval: seconds(1), ..Config::default() };
    let node = over(&net, 1).bind(address(1)).configure(|all| *all = quiet).seeds([address(0)]);
    let node = node.join().await.unwrap();
    leader.init_leaders(None).await.unwrap();
    sleep(seconds(10)).await;
    let mut held = node.claim("job", TTL).await.unwrap();
    // Three times the rate that the leader accepts.
    for n in 0..400 {
        sleep(Duration::from_millis(15)).await;
        node.set("key", n.to_string()).await.unwrap();
    }
    sleep(Duration::from_millis(1)).await;
    let began = Instant::now();
    held.renew().await.unwrap();
    let took = began.elapsed();
    assert!(took < seconds(1) / 2, "{took:?}");
    assert_eq!(leader.status().await.unwrap().counters.refused_total(), 0);
}

#[tokio::test(start_paused = true)]
async fn a_dead_leader_is_reported_within_a_second_on_a_fast_line() {
    let cluster = Cluster::without_disks("Aa").await;
    let _held = claim(&cluster.nodes[1], "before").await.unwrap();
    cluster.kill(0).await;
    for _ in 0..3 {
        assert!(timeout(seconds(1), cluster.nodes[1].claim("job", TTL)).await.unwrap().is_err());
    }
}

#[tokio::test(start_paused = true)]
async fn voters_on_slow_lines_elect_a_leader_and_commit() {
    let cluster = Cluster::without_disks("aaa").await;
    cluster.complete(0, None, 3).await;
    set_line(&cluster, 1_200, 0.0);
    sleep(TTL).await;
    let leader = cluster.leader_of(&cluster.complete(0, None, 3).await);
    let other = &cluster.nodes[(leader + 1) % 3];
    let _before = other.claim("before", HOUR).await.unwrap();
    cluster.kill(leader).await;
    let _after = timeout(TTL, claim(other, "after")).await.unwrap().unwrap();
}

/// At some of these delays, a late append makes one follower refuse its vote to the other.
#[tokio::test(start_paused = true)]
async fn a_failed_election_does_not_wait_for_a_leader_that_has_become_slow() {
    for delay_ms in (440..=580).step_by(sized(60, 20)) {
        let cluster = Cluster::without_disks("aaa").await;
        cluster.net.set_one_way(|_, _, _| Duration::from_millis(20));
        let leader = cluster.leader_of(&cluster.complete(0, None, 3).await);
        let _held = claim(&cluster.nodes[leader], "before").await.unwrap();
        sleep(seconds(5)).await;
        let busy = async {
            for n in 0..u32::MAX {
                let (node, name) = (&cluster.nodes[leader], format!("load-{n}"));
                let _ = timeout(Duration::from_millis(10), node.claim(&name, TTL)).await;
                sleep(Duration::from_millis(10)).await;
            }
        };
        let outage = async {
            sleep(seconds(1)).await;
            cluster.net.set_one_way(move |from, to, _| {
                Duration::from_millis(if [from, to].contains(&leader) { delay_ms } else { 20 })
            });
            let (began, other) = (Instant::now(), &cluster.nodes[(leader + 1) % 3]);
            while other.claim("after", TTL).await.is_err() {
                sleep(Duration::from_millis(100)).await;
            }
            began.elapsed()
        };
        let outage = tokio::select! { () = busy => unreachable!(), outage = outage => outage };
        assert!(outage < seconds(6), "{delay_ms} ms each way: {outage:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn delay_and_loss_cause_no_election() {
    let cluster = Cluster::without_disks("aaa").await;
    cluster.complete(0, None, 3).await;
    set_line(&cluster, 300, 0.04);
    sleep(seconds(10)).await;
    let group = cluster.complete(0, None, 3).await;
    let node = &cluster.nodes[(cluster.leader_of(&group) + 1) % 3];
    let mut held = claim(node, "job").await.unwrap();
    for _ in 0..runs("SLOW_MINUTES", sized(1, 5)) * 12 {
        sleep(seconds(5)).await;
        held.renew().await.unwrap();
    }
    assert_eq!(node.leaders(), [group]);
}

#[tokio::test(start_paused = true)]
async fn distant_members_get_a_snapshot_in_fewer_round_trips_than_it_has_chunks() {
    let mut cluster = Cluster::begin("aaa", 1, 1, false).await;
    let queue = cluster.nodes[0].queue("q");
    eventually(|| async { queue.workers().await.is_ok() }).await;
    // So many entries are replaced by a snapshot, which has about 64 chunks.
    let body = |n: usize| vec![n as u8; 2_000];
    for n in 0..2_050 {
        queue.add(NewTask::new(body(n)).id(n.to_string())).await.unwrap();
    }
    cluster.net.set_one_way(|_, _, _| Duration::from_millis(500));
    cluster.add().await;
    cluster.add().await;
    let began = Instant::now();
    cluster.complete(1, None, 3).await;
    assert!(began.elapsed() < seconds(50), "{:?}", began.elapsed());
    cluster.kill(0).await;
    cluster.net.set_one_way(|_, _, _| Duration::from_millis(1));
    let queue = cluster.nodes[1].queue("q");
    eventually(|| async { queue.counts().await.is_ok() }).await;
    let tasks = queue.list(None, 0, usize::MAX).await.unwrap();
    assert!(tasks.into_iter().map(|task| task.body).eq((0..2_050).map(|n| body(n).into())));
}

/// On a slow line, the change from one voter to three takes seconds, and needs the old voter.
#[tokio::test(start_paused = true)]
async fn three_voters_that_have_been_announced_outlive_the_first() {
    let mut cluster = Cluster::begin("aaa", 1, 1, false).await;
    let _held = claim(&cluster.nodes[0], "before").await.unwrap();
    cluster.net.set_one_way(|_, _, _| Duration::from_millis(500));
    cluster.add().await;
    cluster.add().await;
    eventually(|| async { cluster.nodes[0].leaders()[0].voters.len() == 3 }).await;

    cluster.kill(0).await;
    cluster.net.set_one_way(|_, _, _| Duration::from_millis(1));
    eventually(|| async { cluster.nodes[1].claim("after", TTL).await.is_ok() }).await;
}

#[tokio::test(start_paused = true)]
async fn a_time_without_a_majority_costs_no_attempt() {
    let cluster = Cluster::without_disks("aaa").await;
    let leader = cluster.leader_of(&cluster.complete(0, None, 3).await);
    let node = &cluster.nodes[(leader + 1) % 3];
    let mut attempt = begin_task(node, 1).await;
    cluster.net.set_filter(|_, _| false);
    assert!(timeout(2 * TTL, attempt.keep()).await.is_err());
    cluster.net.set_filter(|_, _| true);
    assert!(timeout(TTL, attempt.keep()).await.is_err());
    attempt.finish("ok").await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn after_a_cut_an_idle_worker_does_not_take_a_task_that_still_runs() {
    let cluster = Cluster::without_disks("Aaa").await;
    let mut attempt = begin_task(&cluster.nodes[1], 3).await;
    let idle = cluster.nodes[2].queue("q");
    cluster.net.cut([address(0)], false);
    let idle = tokio::spawn(async move { idle.take().await });
    assert!(timeout(2 * TTL, attempt.keep()).await.is_err());
    cluster.net.heal();
    // The idle worker comes first.
    eventually(|| async { cluster.nodes[1].workers().await.is_ok_and(|all| !all.is_empty()) })
        .await;
    sleep(seconds(1)).await;
    assert!(timeout(TTL, attempt.keep()).await.is_err());
    attempt.finish("ok").await.unwrap();
    assert!(!idle.is_finished());
}

#[tokio::test(start_paused = true)]
async fn a_queue_whose_tasks_were_lost_does_not_count_as_finished() {
    let cluster = Cluster::without_disks("Aaa").await;
    let queue = cluster.nodes[1].queue("q");
    eventually(|| async { queue.workers().await.is_ok() }).await;
    let _known = claim(&cluster.nodes[2], "known").await.unwrap();
    cluster.net.cut([address(2)], false);
    sleep(seconds(5)).await;
    queue.add(NewTask::new("x").id("a").delay(HOUR)).await.unwrap();
    let before = queue.counts().await.unwrap();
    let lose = async {
        sleep(seconds(1)).await;
        cluster.kill(0).await;
        cluster.nodes[2].recover_leaders(None).await.unwrap();
        cluster.net.heal();
    };
    let all = async { tokio::join!(queue.take_until_empty(), queue.wait("a"), lose) };
    let (taken, waited, ()) = timeout(seconds(120), all).await.unwrap();
    assert!(matches!(taken, Err(TaskError::Vanished(1))), "{taken:?}");
    assert!(matches!(waited, Err(TaskError::Unknown(_))), "{waited:?}");
    assert_eq!(queue.counts().await.unwrap().lost_since(&before), 1);
    assert!(queue.take_until_empty().await.unwrap().is_none(), "a later worker has lost nothing");
}

#[tokio::test(start_paused = true)]
async fn a_follower_that_no_commit_needs_gets_batches_until_the_other_one_fails() {
    let cluster = Cluster::without_disks("aaa").await;
    let at = cluster.leader_of(&cluster.complete(0, None, 3).await);
    let (leader, near, far) = (&cluster.nodes[at], (at + 1) % 3, (at + 2) % 3);
    cluster.net.set_one_way(move |_, to, _| Duration::from_millis(1 + u64::from(to == far)));
    sleep(seconds(5)).await;
    let received = async || cluster.nodes[far].network().await.unwrap().traffic.messages_in;
    let hundred_commits = async |prefix: &str| {
        let (began, before) = (Instant::now(), received().await);
        for n in 0..50 {
            leader.claim(&format!("{prefix}{n}"), TTL).await.unwrap().done().await.unwrap();
        }
        (began.elapsed(), received().await - before)
    };
    let (with_both, messages) = hundred_commits("a").await;
    assert!(messages < 35, "{messages}");
    cluster.kill(near).await;
    let (with_far, messages) = hundred_commits("b").await;
    assert!(messages >= 100 && with_far < 2 * with_both, "{messages} {with_far:?} {with_both:?}");
}
