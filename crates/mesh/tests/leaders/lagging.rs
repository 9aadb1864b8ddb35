//! A voter that was offline while the others took a snapshot.

use knhk_mesh::tasks::{NewTask, Queue};
use knhk_mesh_core::rng::Rng;
use knhk_mesh_testkit::{eventually, keep_alive};
use tokio::time::sleep;

use super::cluster::Cluster;
use super::seconds;

/// With these, the table exceeds its cache.
const LARGE_TASKS: usize = 1_200;
const BODY_BYTES: usize = 4_000;
/// A snapshot is due after this many entries.
const MISSED_ENTRIES: usize = 2_000;

/// Adds tasks whose bodies cannot be compressed.
async fn add_large_tasks(queue: &Queue) {
    let mut rng = Rng::new(1);
    for _ in 0..LARGE_TASKS / 100 {
        keep_alive();
        let mut tasks = Vec::new();
        for _ in 0..100 {
            let body = (0..BODY_BYTES / 8).flat_map(|_| rng.next_u64().to_le_bytes());
            tasks.push(NewTask::new(Vec::from_iter(body)));
        }
        queue.add_all(tasks).await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn a_voter_that_has_missed_a_snapshot_of_a_large_table_gets_only_the_missed_entries() {
    let mut cluster = Cluster::new("aaa", 3, 1).await;
    cluster.complete(0, None, 3).await;
    add_large_tasks(&cluster.nodes[0].queue("large")).await;
    sleep(seconds(2)).await;

    let leader = cluster.leader_of(&cluster.complete(0, None, 3).await);
    let (lagging, current) = ((leader + 1) % 3, (leader + 2) % 3);
    cluster.kill(lagging).await;
    let missed = cluster.nodes[leader].queue("missed");
    for number in 0..MISSED_ENTRIES {
        keep_alive();
        missed.add(NewTask::new("x").id(number.to_string())).await.unwrap();
    }
    sleep(seconds(20)).await;

    // Without the other follower, a commit shows that the lagging one has caught up.
    cluster.kill(current).await;
    let before = cluster.net.trace();
    cluster.restart(lagging, true).await;
    eventually(|| async { missed.add(NewTask::new("x").id("last")).await.is_ok() }).await;
    let sent = cluster.net.trace().bytes - before.bytes;
    assert!(sent < (LARGE_TASKS * BODY_BYTES / 2) as u64, "{sent} bytes were sent");

    cluster.kill(leader).await;
    let node = &cluster.nodes[lagging];
    sleep(seconds(10)).await;
    node.recover_leaders(None).await.unwrap();
    eventually(|| async { node.queue("missed").counts().await.is_ok() }).await;
    let tasks = node.queue("missed").list(None, 0, MISSED_ENTRIES).await.unwrap();
    assert!(tasks.into_iter().map(|task| task.id).eq((0..MISSED_ENTRIES).map(|it| it.to_string())));
    assert_eq!(node.queue("large").counts().await.unwrap().waiting, LARGE_TASKS as u64);
}
