//! Damaged tasks, interrupted recoveries, and what a merge carries beside results.

use std::fs;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;

use knhk_mesh::Mesh;
use knhk_mesh::tasks::{NewTask, Rate, TaskAction, TaskError, TaskState, Throttle, ThrottleChange};
use knhk_mesh_testkit::{InTime, eventually, keep_alive, problem_names};
use tokio::time::sleep;

use super::cluster::{Cluster, address};
use super::copies::{until_copies, with_three_copies};
use super::seconds;

/// So many tasks make a snapshot that refers to blocks.
const TASKS: u64 = 4_400;

fn task(number: u64) -> NewTask {
    NewTask::new(format!("<{number}>{}", "x".repeat(4_000))).id(format!("t-{number}"))
}

async fn fill(node: &Mesh, count: u64) {
    for first in (1..=count).step_by(100) {
        keep_alive();
        let add = async || node.queue("q").add_all((first..first + 100).map(task).collect()).await;
        eventually(|| async { add().await.is_ok() }).await;
    }
    sleep(seconds(5)).await;
}

fn block_file(cluster: &Cluster, node: usize) -> PathBuf {
    cluster.folder.path().join(format!("{node}/leaders.tasks"))
}

fn damage_task_7(cluster: &Cluster, node: usize) {
    let path = block_file(cluster, node);
    let at = fs::read(&path).unwrap().windows(4).position(|it| it == b"<7>x").unwrap();
    fs::File::options().write(true).open(path).unwrap().write_all_at(b"=", at as u64).unwrap();
}

async fn await_task_7(node: &Mesh) {
    let waits =
        async || node.queue("q").get("t-7").await.is_ok_and(|it| it.state == TaskState::Waiting);
    eventually(waits).await;
}

async fn await_problem(node: &Mesh, name: &str) {
    eventually(|| async { problem_names(node).await.contains(&name) }).await;
}

#[tokio::test(start_paused = true)]
async fn a_leader_that_reads_a_damaged_task_gets_a_sound_copy_from_voters_or_from_a_learner() {
    for (regions, voters) in [("aaa", 3), ("Aa", 1)] {
        let cluster = Cluster::new(regions, regions.len(), 1).await;
        cluster.complete(0, None, voters).await;
        fill(&cluster.nodes[0], TASKS).await;
        let leader = cluster.leader_of(&cluster.complete(0, None, voters).await);
        let node = &cluster.nodes[leader];

        damage_task_7(&cluster, leader);
        await_task_7(node).await;
        await_problem(node, "set_aside").await;
        assert_eq!(cluster.complete(leader, None, voters).await.epoch, 0);
        assert_eq!(node.queue("q").counts().await.unwrap().waiting, TASKS);

        fs::remove_dir_all(block_file(&cluster, leader).with_extension("aside-1")).unwrap();
        eventually(|| async { problem_names(node).await.is_empty() }).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_damaged_voter_waits_for_its_learner_and_keeps_what_only_its_own_log_has() {
    let mut cluster = Cluster::new("Aa", 2, 1).await;
    until_copies(&cluster.nodes[0], &["n0", "n1"]).await;
    fill(&cluster.nodes[0], TASKS).await;
    cluster.nodes[1].close().await;
    let node = cluster.nodes[0].clone();
    node.queue("late").add(task(1)).await.unwrap();

    damage_task_7(&cluster, 0);
    assert!(node.queue("q").get("t-7").await.is_err_and(|error| error.is_transient()));
    await_problem(&node, "set_aside").await;
    sleep(seconds(120)).await;

    cluster.restart(1, true).await;
    await_task_7(&node).await;
    assert_eq!(node.queue("late").counts().await.unwrap().waiting, 1);
    assert_eq!(node.leaders()[0].epoch, 0);
}

#[tokio::test(start_paused = true)]
async fn a_recovery_without_a_sound_copy_reports_the_lost_task_and_a_returning_copy_brings_it_back()
{
    let mut cluster = Cluster::new("Aa", 2, 1).await;
    until_copies(&cluster.nodes[0], &["n0", "n1"]).await;
    fill(&cluster.nodes[0], TASKS).await;
    cluster.kill(1).await;
    let node = cluster.nodes[0].clone();
    let queue = node.queue("q");

    damage_task_7(&cluster, 0);
    assert!(queue.get("t-7").await.is_err_and(|error| error.is_transient()));
    await_problem(&node, "set_aside").await;
    node.recover_leaders(None).await.unwrap();
    let counts = queue.counts().await.unwrap();
    assert_eq!((counts.waiting, counts.failed), (TASKS - 1, 1));
    assert!(queue.get("t-7").await.unwrap().error.unwrap().contains("lost with a damaged disk"));
    assert!(matches!(queue.act("t-7", TaskAction::Retry).await, Err(TaskError::Destroyed)));

    cluster.restart(1, true).await;
    await_task_7(&node).await;
    assert_eq!(queue.get("t-7").await.unwrap().number, 7);
}

#[tokio::test(start_paused = true)]
async fn what_only_a_damaged_log_has_is_merged_after_a_recovery_without_it() {
    let mut cluster = Cluster::new("Aa", 2, 1).await;
    until_copies(&cluster.nodes[0], &["n0", "n1"]).await;
    fill(&cluster.nodes[0], TASKS).await;
    cluster.kill(1).await;
    until_copies(&cluster.nodes[0], &["n0"]).await;
    cluster.nodes[0].queue("late").add(task(1)).await.unwrap();
    cluster.kill(0).await;
    damage_task_7(&cluster, 0);

    cluster.restart(1, true).await;
    sleep(seconds(10)).await;
    cluster.nodes[1].recover_leaders(None).await.unwrap();
    cluster.restart(0, true).await;
    eventually(|| async { cluster.nodes[1].queue("late").get("t-1").await.is_ok() }).await;
    let folder = cluster.folder.path().join("0");
    assert_eq!(cluster.nodes[1].queue("q").counts().await.unwrap().waiting, TASKS);
    eventually(|| async { folder.join("leaders.aside-1/replaced").exists() }).await;
    assert!(!folder.join("unmerged.jsonl").exists());
}

#[tokio::test(start_paused = true)]
async fn a_file_of_tasks_that_is_deleted_under_a_running_node_is_written_again() {
    let cluster = Cluster::new("a", 1, 1).await;
    fill(&cluster.nodes[0], TASKS).await;

    fs::remove_file(block_file(&cluster, 0)).unwrap();
    await_problem(&cluster.nodes[0], "damaged_file").await;
    await_task_7(&cluster.nodes[0]).await;
    assert!(block_file(&cluster, 0).exists());
}

#[tokio::test(start_paused = true)]
async fn a_damaged_superseded_copy_is_set_aside() {
    let mut cluster = Cluster::new("a", 1, 1).await;
    cluster.kill(0).await;
    fs::write(cluster.folder.path().join("0/leaders.superseded"), "damaged").unwrap();
    cluster.restart(0, true).await;

    await_problem(&cluster.nodes[0], "set_aside").await;
    assert!(cluster.folder.path().join("0/leaders.aside-1/leaders.superseded").exists());
}

/// Ends a recovery at node 1 while it imports its table.
async fn interrupt_recovery(cluster: &Cluster) {
    let folder = cluster.folder.path().join("1");
    let mut recovery = Box::pin(cluster.nodes[1].recover_leaders(None));
    std::future::poll_fn(|context| {
        assert!(recovery.as_mut().poll(context).is_pending(), "it was not interrupted");
        let wal = fs::read(folder.join("leaders.wal")).unwrap_or_default();
        if folder.join("leaders.superseded").exists() && wal.windows(4).any(|it| it == b"<7>x") {
            return std::task::Poll::Ready(());
        }
        std::task::Poll::Pending
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn the_group_of_an_interrupted_recovery_yields_and_its_copy_ranks_by_its_source() {
    for is_recovered_again in [false, true] {
        let mut cluster = with_three_copies(Cluster::new("Aaa", 3, 1).await).await;
        fill(&cluster.nodes[0], 100).await;
        cluster.kill(0).await;
        sleep(seconds(10)).await;
        interrupt_recovery(&cluster).await;
        cluster.kill(1).await;

        cluster.restart(0, true).await;
        fill(&cluster.nodes[0], 200).await;
        until_copies(&cluster.nodes[0], &["n0", "n2"]).await;
        if is_recovered_again {
            cluster.kill(0).await;
        }
        cluster.restart(1, true).await;
        if is_recovered_again {
            sleep(seconds(10)).await;
            cluster.nodes[1].recover_leaders(None).await.unwrap();
        } else {
            until_copies(&cluster.nodes[0], &["n0", "n1", "n2"]).await;
        }
        assert_eq!(cluster.nodes[1].queue("q").counts().await.unwrap().waiting, 200);
    }
}

#[tokio::test(start_paused = true)]
async fn a_merge_carries_limits_checkpoints_and_the_order_of_a_list() {
    let cluster = Cluster::new("Aa", 2, 1).await;
    let [cloud, ada] = &cluster.nodes[..] else { unreachable!() };
    until_copies(cloud, &["n0", "n1"]).await;
    sleep(seconds(10)).await;
    cloud.queue("shared").add(task(1)).await.unwrap();
    cluster.net.cut([address(0)], false);
    until_copies(cloud, &["n0"]).await;

    let attempt = cloud.queue("shared").take().in_time().await.unwrap();
    attempt.save_checkpoint("step 9").await.unwrap();
    attempt.fail("later").await.unwrap();
    cloud.queue("shared").set_throttle(Throttle::default().concurrency(0)).await.unwrap();
    cloud.change_task_budget(None, Some(9_000)).await.unwrap();
    cloud.queue("list").add_all((1..=4).map(task).collect()).await.unwrap();
    let _first = cloud.queue("list").take().in_time().await.unwrap();
    cloud.queue("list").take().in_time().await.unwrap().finish("").await.unwrap();

    sleep(seconds(5)).await;
    ada.recover_leaders(None).await.unwrap();
    ada.queue("list").add(NewTask::new("").id("other")).await.unwrap();
    cluster.net.heal();
    eventually(|| async { ada.queue("list").get("t-4").await.is_ok() }).await;
    eventually(|| async { !cloud.has_superseded_log() }).await;

    let list = ada.queue("list").list(None, 0, 9).await.unwrap();
    assert_eq!(Vec::from_iter(list.iter().map(|it| &it.id)), ["other", "t-1", "t-2", "t-3", "t-4"]);
    assert_eq!(ada.queue("shared").get("t-1").await.unwrap().checkpoint, Some("step 9".into()));
    assert_eq!(ada.queue("shared").obstacles().await.unwrap().throttle.concurrency, Some(0));
    assert_eq!(ada.task_budget().await.unwrap().tasks, 9_000);
}

#[tokio::test(start_paused = true)]
async fn two_nodes_that_change_different_limits_at_once_lose_neither() {
    let cluster = Cluster::without_disks("aaa").await;
    cluster.complete(0, None, 3).await;
    sleep(seconds(10)).await;
    let [_, ada, bob] = &cluster.nodes[..] else { unreachable!() };
    let rate = Rate::new(5, seconds(1));
    let [mut slow, mut pause] = [ThrottleChange::default(); 2];
    slow.rate = Some(Some(rate));
    pause.concurrency = Some(Some(0));

    let queues = [ada.queue("q"), bob.queue("q")];
    tokio::try_join!(
        queues[0].change_throttle(slow),
        queues[1].change_throttle(pause),
        ada.change_task_budget(Some(1 << 30), None),
        bob.change_task_budget(None, Some(9_000)),
    )
    .unwrap();

    let expected = Throttle::default().rate(rate).concurrency(0);
    assert_eq!(queues[0].obstacles().await.unwrap().throttle, expected);
    let budget = ada.task_budget().await.unwrap();
    assert_eq!((budget.bytes, budget.tasks), (1 << 30, 9_000));
}

#[tokio::test(start_paused = true)]
async fn a_paused_queue_moves_to_the_new_group_of_its_region() {
    let mut cluster = Cluster::new("ab", 1, 1).await;
    let queue = cluster.nodes[0].region().queue("q");
    queue.add(task(1)).await.unwrap();
    queue.set_throttle(Throttle::default().concurrency(0)).await.unwrap();

    cluster.add().await;
    cluster.complete(0, Some("a"), 1).await;
    let counts = queue.counts().await.unwrap();
    assert_eq!((counts.waiting, counts.ready), (1, 0));
}
