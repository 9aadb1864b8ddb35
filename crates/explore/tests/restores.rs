//! A restore loses no value, and undoes nothing that another backup or a log knows.

use std::time::Duration;

use knhk_mesh::storage::backup::{Trust, restore_with_keys};
use knhk_mesh::tasks::{NewTask, TaskAction, TaskState};
use knhk_mesh_explore::cluster::Cluster;
use knhk_mesh_explore::network::LineFault;
use knhk_mesh_explore::node::Node;
use knhk_mesh_explore::plan::Layout;
use tokio::time::sleep;

use crate::found::{back_up, has, set};

const SECOND: Duration = Duration::from_secs(1);

/// Erases the disks of `nodes`, and starts each from its backup.
async fn restore(nodes: &[&Node]) {
    let down = Vec::from_iter(nodes.iter().map(|node| node.keep_down()));
    for node in nodes {
        node.kill();
        node.machine.erase_disk().unwrap();
        let file = node.folder.with_extension("backup");
        restore_with_keys(&file, &node.folder, Trust::AskPeers).unwrap();
    }
    drop(down);
    for node in nodes {
        node.until_running().await;
    }
}

async fn recover(node: &Node) {
    node.call(|mesh| async move { mesh.recover_leaders(None).await }).await.unwrap();
}

async fn add(node: &Node, task: NewTask) {
    node.call(|mesh| async move { mesh.queue("q").add(task).await }).await.unwrap();
}

async fn act(node: &Node, action: TaskAction) {
    node.call(|mesh| async move { mesh.queue("q").act("task", action).await }).await.unwrap();
}

async fn tasks(node: &Node) -> Vec<(String, TaskState)> {
    let tasks = node.call(|mesh| async move { mesh.queue("q").list(None, 0, 100).await });
    tasks.await.unwrap().into_iter().map(|task| (task.id, task.state)).collect()
}

simulated!(a_restored_node_keeps_a_value_until_it_has_the_newer_one, 2, dropped_during_restore);
async fn dropped_during_restore() {
    let cluster = Cluster::start(Layout { retention: Some(4 * SECOND), ..Layout::of(3) }).await;
    let [newer, older, restored] = [0, 1, 2].map(|number| cluster.node(number));
    set(older, "key").await;
    cluster.until_converged().await;
    back_up(restored).await;
    sleep(SECOND).await;
    newer.call(|mesh| async move { mesh.set("key", "new").await }).await.unwrap();

    // For 5 s, a restored node gets only new frames. One of those drops the hidden value.
    for _ in 0..4 {
        restore(&[restored]).await;
        for _ in 0..45 {
            assert!(has(restored, "key").await);
            sleep(SECOND / 10).await;
        }
    }

    cluster.until_converged().await;
    let entry = restored.call(|mesh| async move { mesh.get("key").await }).await.unwrap();
    assert_eq!(entry.unwrap().value, "new");
}

simulated!(a_clear_stays_after_a_recovery_from_an_older_backup, 1, clear_after_backup);
async fn clear_after_backup() {
    let cluster = Cluster::start(Layout::of(3)).await;
    cluster.until_copied().await;
    let node = cluster.node(0);
    add(node, NewTask::new("").id("task")).await;
    back_up(node).await;
    act(node, TaskAction::Cancel).await;
    node.call(|mesh| async move { mesh.queue("q").clear().await }).await.unwrap();

    let cut = cluster.lines.impair(&[node.number], LineFault::Cut);
    restore(&[node]).await;
    recover(node).await;
    assert_eq!(tasks(node).await, [("task".into(), TaskState::Waiting)]);

    drop(cut);
    sleep(40 * SECOND).await;
    assert_eq!(tasks(node).await, []);
}

simulated!(a_retry_stays_that_only_a_later_backup_has, 1, retry_after_backup);
async fn retry_after_backup() {
    let cluster = Cluster::start(Layout::of(2)).await;
    cluster.until_copied().await;
    let [first, second] = [0, 1].map(|number| cluster.node(number));
    add(first, NewTask::new("").id("task")).await;
    act(first, TaskAction::Cancel).await;
    back_up(first).await;
    act(first, TaskAction::Retry).await;
    back_up(second).await;

    let cut = cluster.lines.impair(&[first.number], LineFault::Cut);
    restore(&[first, second]).await;
    recover(first).await;
    assert_eq!(tasks(first).await, [("task".into(), TaskState::Cancelled)]);

    drop(cut);
    sleep(40 * SECOND).await;
    assert_eq!(tasks(first).await, [("task".into(), TaskState::Waiting)]);
}

simulated!(a_list_that_is_merged_again_after_a_restore_repeats_no_task, 1, list_after_restore);
async fn list_after_restore() {
    let layout = Layout { has_one_voter: true, retention: Some(10 * SECOND), ..Layout::of(2) };
    let cluster = Cluster::start(layout).await;
    cluster.until_copied().await;
    let [old, new] = [0, 1].map(|number| cluster.node(number));

    // The second task is only listed, because the first one of its key is a conflict.
    let cut = cluster.lines.impair(&[new.number], LineFault::Cut);
    add(old, NewTask::new("").id("task").key("key")).await;
    add(old, NewTask::new("").id("listed").key("key")).await;
    recover(new).await;
    add(new, NewTask::new("other").id("task")).await;
    drop(cut);
    sleep(30 * SECOND).await;

    let list = std::fs::read_to_string(old.folder.join("unmerged.jsonl")).unwrap();
    let line = list.lines().find(|line| line.contains(r#""id":"listed""#)).unwrap();
    std::fs::write("list", format!("{line}\n")).unwrap();
    assert_eq!(merge_list(old).await, 1);
    for _ in 0..2 {
        let done = old.call(|mesh| async move { mesh.queue("q").take().await?.finish("").await });
        done.await.unwrap();
    }

    back_up(old).await;
    back_up(new).await;
    restore(&[old, new]).await;
    recover(old).await;
    sleep(30 * SECOND).await;
    assert_eq!(tasks(old).await, [], "the retention has not ended");

    assert_eq!(merge_list(old).await, 0);
    assert_eq!(tasks(old).await, []);
}

/// Returns how many lines of the file `list` it has merged.
async fn merge_list(node: &Node) -> u64 {
    let done = node.call(|mesh| async move { mesh.merge_unmerged("list".as_ref(), None).await });
    done.await.unwrap().merged
}
