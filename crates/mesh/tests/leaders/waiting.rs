//! Waiters, streams of results, and followers of output.

use std::time::Duration;

use knhk_mesh::tasks::{Cursor, NewTask, Queue, Stream};
use knhk_mesh_testkit::{InTime, eventually};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use super::cluster::Cluster;
use super::{HOUR, seconds};

/// A few round trips of the cluster, and less than any interval of polling.
const AT_ONCE: Duration = Duration::from_millis(20);

pub(super) fn batch(count: usize) -> Vec<NewTask> {
    (1..=count).map(|number| NewTask::new("x").id(format!("b-{number}"))).collect()
}

/// The queue at the two followers, and the leader.
pub(super) async fn at_followers(cluster: &Cluster) -> ([Queue; 2], usize) {
    let leader = cluster.leader_of(&cluster.complete(0, None, 3).await);
    let queues = [1, 2].map(|i| cluster.nodes[(leader + i) % 3].queue("q"));
    eventually(|| async { queues[0].counts().await.is_ok() }).await;
    (queues, leader)
}

#[tokio::test(start_paused = true)]
async fn waiters_cost_nothing_and_hear_of_a_result_at_once_also_from_the_next_leader() {
    let cluster = Cluster::without_disks("aaa").await;
    let ([author, worker], leader) = at_followers(&cluster).await;
    let ids = author.add_all(batch(1_000)).await.unwrap();
    let datagrams_in_a_minute = async || {
        sleep(seconds(10)).await;
        let before = cluster.net.trace().datagrams;
        sleep(seconds(60)).await;
        cluster.net.trace().datagrams - before
    };
    let idle = datagrams_in_a_minute().await;
    let mut waiters = JoinSet::new();
    for added in ids {
        let author = author.clone();
        waiters.spawn(async move { author.wait(&added.id).await.unwrap().id });
    }
    let waiting = datagrams_in_a_minute().await;
    assert!(waiting < idle + 200, "{waiting} datagrams, and {idle} without waiters");
    for id in ["b-1", "b-2"] {
        worker.take().in_time().await.unwrap().finish("r").await.unwrap();
        let finished = Instant::now();
        assert_eq!(waiters.join_next().in_time().await.unwrap().unwrap(), id);
        assert!(finished.elapsed() < AT_ONCE, "{:?}", finished.elapsed());
        if id == "b-1" {
            cluster.kill(leader).await;
            sleep(seconds(20)).await;
        }
    }
    assert!(waiters.try_join_next().is_none());
}

#[tokio::test(start_paused = true)]
async fn a_stream_of_results_goes_on_after_an_election_in_either_order() {
    let cluster = Cluster::without_disks("aaa").await;
    let ([reader, worker], leader) = at_followers(&cluster).await;
    reader.add_all(batch(3)).await.unwrap();
    reader.add(NewTask::new("x").id("other")).await.unwrap();
    let mut held = Vec::new();
    for _ in 0..3 {
        held.push(worker.take().in_time().await.unwrap());
    }
    let next = async |after: &mut Cursor, wait| {
        let page = reader.results(Some("b"), *after, wait).await.unwrap();
        *after = page.next.to_string().parse().unwrap();
        let ids = Vec::from_iter(page.tasks.into_iter().map(|(_, task)| task.id));
        (ids.join(" "), page.is_last)
    };
    let (mut in_order, mut as_finished) = (Cursor::IN_ORDER, Cursor::AS_FINISHED);
    let (page, _) = tokio::join!(next(&mut as_finished, HOUR), held.pop().unwrap().finish("r"));
    assert_eq!(page, ("b-3".into(), false));
    assert_eq!(next(&mut in_order, seconds(1)).await, (String::new(), false));
    cluster.kill(leader).await;
    while let Some(attempt) = held.pop() {
        attempt.finish("r").await.unwrap();
    }
    assert_eq!(next(&mut as_finished, HOUR).await, ("b-2 b-1".into(), true));
    assert_eq!(next(&mut in_order, HOUR).await, ("b-1 b-2 b-3".into(), true));
}

#[tokio::test(start_paused = true)]
async fn a_follower_hears_of_the_output_and_the_end_of_an_attempt_at_once() {
    let cluster = Cluster::without_disks("aaa").await;
    let ([reader, worker], _) = at_followers(&cluster).await;
    reader.add_all(batch(1)).await.unwrap();
    let write = async {
        sleep(Duration::from_millis(12_345)).await;
        let mut attempt = worker.take().await.unwrap();
        sleep(Duration::from_millis(1_111)).await;
        attempt.write_log(Stream::Stderr, b"half").unwrap();
        (attempt, Instant::now())
    };
    let (log, (attempt, written)) = tokio::join!(reader.wait_for_log("b-1", 0, [0, 0]), write);
    let log = log.unwrap();
    assert!(log.stderr.bytes == b"half" && written.elapsed() < AT_ONCE);
    let finish = async {
        sleep(Duration::from_millis(1_111)).await;
        attempt.finish("r").await.unwrap();
        Instant::now()
    };
    let (log, finished) = tokio::join!(reader.wait_for_log("b-1", log.fence, [0, 4]), finish);
    assert!(log.unwrap().has_ended && finished.elapsed() < AT_ONCE);
}
