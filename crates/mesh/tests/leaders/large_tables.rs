//! Tables that exceed their cache, and the budget.

use knhk_mesh::Mesh;
use knhk_mesh::tasks::{NewTask, Payload, TaskError};
use knhk_mesh_testkit::{InTime, eventually, keep_alive};
use tokio::time::sleep;

use super::cluster::Cluster;
use super::seconds;

/// Their bodies take 6 MB.
const TASKS: usize = 1_500;

fn body(number: usize) -> Payload {
    format!("{number:04}").repeat(1_000).into_bytes().into()
}

async fn fill(node: &Mesh) {
    let queue = node.queue("q");
    eventually(|| async { queue.counts().await.is_ok() }).await;
    for first in (0..TASKS).step_by(100) {
        keep_alive();
        let task = |number| NewTask::new(body(number)).id(format!("t{number}"));
        queue.add_all((first..first + 100).map(task).collect()).await.unwrap();
    }
}

async fn assert_has_all(node: &Mesh) {
    let queue = node.queue("q");
    eventually(|| async { queue.counts().await.is_ok() }).await;
    let tasks = queue.list(None, 0, usize::MAX).await.unwrap();
    assert!(tasks.into_iter().map(|task| task.body).eq((0..TASKS).map(body)));
}

#[tokio::test(start_paused = true)]
async fn tasks_on_disk_reach_new_voters_and_outlast_restarts_and_a_recovery() {
    let mut cluster = Cluster::new("aaa", 1, 1).await;
    fill(&cluster.nodes[0]).await;
    assert!(cluster.folder.path().join("0/leaders.tasks").exists());
    // The others need a snapshot after this many entries.
    for number in 0..1_200 {
        keep_alive();
        cluster.nodes[0]
            .queue("other")
            .add(NewTask::new(number.to_string().as_str()))
            .await
            .unwrap();
    }
    cluster.add().await;
    cluster.add().await;
    cluster.complete(0, None, 3).await;
    for node in 0..3 {
        cluster.kill(node).await;
    }
    for node in 1..3 {
        cluster.restart(node, true).await;
    }
    assert_has_all(&cluster.nodes[1]).await;
    cluster.kill(1).await;
    cluster.kill(2).await;
    cluster.restart(0, true).await;
    sleep(seconds(10)).await;
    cluster.nodes[0].recover_leaders(None).await.unwrap();
    cluster.kill(0).await;
    cluster.restart(0, true).await;
    assert_has_all(&cluster.nodes[0]).await;
    assert_eq!(cluster.nodes[0].queue("q").take().in_time().await.unwrap().task().body, body(0));
}

#[tokio::test(start_paused = true)]
async fn a_budget_refuses_tasks_until_it_is_raised_and_outlasts_its_leader() {
    let cluster = Cluster::new("aaa", 3, 1).await;
    let leader = cluster.leader_of(&cluster.complete(0, None, 3).await);
    let node = &cluster.nodes[(leader + 1) % 3];
    let queue = node.queue("q");
    assert!(node.set_task_budget(0, 0).await.is_err());
    eventually(|| async { node.set_task_budget(1 << 30, 600).await.is_ok() }).await;
    queue.add_all(vec![NewTask::new("x"); 100]).await.unwrap();
    assert!(matches!(queue.add(NewTask::new("x")).await, Err(TaskError::Full)));
    cluster.kill(leader).await;
    eventually(|| async { node.task_budget().await.is_ok() }).await;
    let budget = node.task_budget().await.unwrap();
    assert_eq!((budget.bytes, budget.tasks, budget.used_tasks), (1 << 30, 600, 100));
    node.set_task_budget(1 << 30, 1_200).await.unwrap();
    queue.add(NewTask::new("x")).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_worker_ignores_an_unknown_option_unless_it_is_critical() {
    let cluster = Cluster::without_disks("a").await;
    let queue = cluster.nodes[0].queue("q");
    eventually(|| async { queue.counts().await.is_ok() }).await;
    queue.add(NewTask::new("x").id("even").option(1_000, &7_u8)).await.unwrap();
    queue.add(NewTask::new("x").id("odd").attempts(1).option(1_001, &7_u8)).await.unwrap();
    let attempt = queue.take().in_time().await.unwrap();
    assert!(attempt.task().id == "even" && attempt.task().is_signed);
    attempt.finish("r").await.unwrap();
    assert!(tokio::time::timeout(seconds(5), queue.take()).await.is_err());
}
