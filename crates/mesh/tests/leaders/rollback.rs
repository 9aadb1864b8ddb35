//! The disk of a voter or a learner goes back in time.

use std::fs;
use std::path::PathBuf;

use knhk_mesh::Mesh;
use knhk_mesh::tasks::{NewTask, TaskState};
use knhk_mesh_testkit::{InTime, eventually, problem_names};
use tokio::time::{Instant, sleep};

use super::cluster::Cluster;
use super::copies::{copies, until_copies, with_three_copies};
use super::{claim, is_taken, seconds};

type Snapshot = Vec<(PathBuf, Vec<u8>)>;

/// Restarts node `i`, and returns the files that it had in between.
async fn snapshot(cluster: &mut Cluster, i: usize) -> Snapshot {
    cluster.kill(i).await;
    let all = fs::read_dir(cluster.folder.path().join(i.to_string())).unwrap();
    let files = all.map(|file| file.unwrap().path()).filter(|path| path.is_file());
    let snapshot = files.map(|path| (path.clone(), fs::read(path).unwrap())).collect();
    cluster.restart(i, true).await;
    snapshot
}

/// The files stay the same ones, unless `as_copy` is set.
async fn roll_back(cluster: &mut Cluster, i: usize, snapshot: &Snapshot, as_copy: bool) {
    cluster.kill(i).await;
    for file in fs::read_dir(cluster.folder.path().join(i.to_string())).unwrap() {
        let path = file.unwrap().path();
        if path.is_file() && (as_copy || snapshot.iter().all(|(old, _)| *old != path)) {
            fs::remove_file(path).unwrap();
        }
    }
    for (path, bytes) in snapshot {
        fs::write(path, bytes).unwrap();
    }
    cluster.restart(i, true).await;
}

/// Finishes the task and the claim `name`, and adds a task that waits. Returns the last fence.
pub(super) async fn work(node: &Mesh, name: &str) -> u64 {
    let queue = node.queue(name);
    eventually(|| async { queue.add(NewTask::new("body").id("done")).await.is_ok() }).await;
    queue.take().in_time().await.unwrap().finish(name.repeat(5_000)).await.unwrap();
    queue.add(NewTask::new(name.repeat(6_000)).id("waits")).await.unwrap();
    let held = claim(node, name).await.unwrap();
    let fence = held.fence();
    held.done().await.unwrap();
    fence
}

/// Waits until `node` sees what [`work`] has finished, and returns whether its other task waits.
pub(super) async fn has_work(node: &Mesh, name: &str) -> bool {
    let queue = node.queue(name);
    eventually(|| async { queue.get("done").await.is_ok_and(|it| it.state == TaskState::Done) })
        .await;
    let result = queue.get("done").await.unwrap().result.unwrap();
    assert_eq!(queue.read(&result).await.unwrap(), name.repeat(5_000).as_bytes());
    assert!(is_taken(node, name).await);
    queue.get("waits").await.is_ok()
}

#[tokio::test(start_paused = true)]
async fn the_only_voter_continues_from_the_newest_learner() {
    for (restarts, as_copy) in [(0, false), (3, false), (1, true)] {
        let mut cluster = with_three_copies(Cluster::new("Aaa", 3, 1).await).await;
        work(&cluster.nodes[1], "old").await;
        let before = snapshot(&mut cluster, 0).await;
        // The lost part of the log has later terms.
        for _ in 0..restarts {
            claim(&cluster.nodes[0], "lock").await.unwrap().release().await.unwrap();
            snapshot(&mut cluster, 0).await;
        }
        until_copies(&cluster.nodes[0], &["n0", "n1", "n2"]).await;
        cluster.kill(2).await;
        let fence = work(&cluster.nodes[1], "lost").await;
        roll_back(&mut cluster, 0, &before, as_copy).await;
        cluster.restart(2, true).await;
        assert!(claim(&cluster.nodes[0], "first").await.unwrap().fence() > fence);
        assert!(
            has_work(&cluster.nodes[0], "old").await && has_work(&cluster.nodes[0], "lost").await
        );
        until_copies(&cluster.nodes[2], &["n0", "n1", "n2"]).await;
        work(&cluster.nodes[1], "later").await;
        assert_eq!(cluster.nodes[1].leaders()[0].epoch, 0);
        for i in [0, 1] {
            assert!(!problem_names(&cluster.nodes[i]).await.contains(&"unmerged"));
            cluster.kill(i).await;
        }
        cluster.nodes[2].recover_leaders(None).await.unwrap();
        assert!(
            has_work(&cluster.nodes[2], "lost").await && has_work(&cluster.nodes[2], "later").await
        );
    }
}

#[tokio::test(start_paused = true)]
async fn a_voter_goes_on_without_its_learner_and_merges_that_copy_when_it_returns() {
    let mut cluster = Cluster::new("Aa", 2, 1).await;
    until_copies(&cluster.nodes[0], &["n0", "n1"]).await;
    work(&cluster.nodes[0], "old").await;
    let before = snapshot(&mut cluster, 0).await;
    until_copies(&cluster.nodes[0], &["n0", "n1"]).await;
    work(&cluster.nodes[1], "lost").await;
    let fence = work(&cluster.nodes[1], "too").await;
    cluster.kill(1).await;
    let began = Instant::now();
    roll_back(&mut cluster, 0, &before, false).await;
    let cloud = cluster.nodes[0].clone();
    assert!(work(&cloud, "meanwhile").await > fence && began.elapsed() >= seconds(5));
    let is_told = |it: String| it.contains("not compared with that of n1");
    eventually(|| async { copies(&cloud).await.unwrap().warning.is_some_and(is_told) }).await;

    cluster.restart(1, true).await;
    let ada = cluster.nodes[1].clone();
    assert!(has_work(&ada, "lost").await && has_work(&ada, "too").await);
    assert!(has_work(&ada, "old").await && has_work(&ada, "meanwhile").await);
    assert!(claim(&cloud, "new").await.unwrap().fence() > fence);
    eventually(async || !ada.has_superseded_log() && problem_names(&ada).await.is_empty()).await;
    until_copies(&cloud, &["n0", "n1"]).await;
    assert_eq!(copies(&cloud).await.unwrap().warning, None);
    cluster.kill(0).await;
    ada.recover_leaders(None).await.unwrap();
    assert!(has_work(&ada, "meanwhile").await, "the learner has the new log");
}

/// The voter goes back by so many `restarts`, and hands over before its learner returns.
async fn learner_returns_to_successor(restarts: usize) {
    let mut cluster = Cluster::new("AaA", 2, 1).await;
    until_copies(&cluster.nodes[0], &["n0", "n1"]).await;
    work(&cluster.nodes[0], "old").await;
    let before = snapshot(&mut cluster, 0).await;
    for _ in 0..restarts {
        claim(&cluster.nodes[0], "lock").await.unwrap().release().await.unwrap();
        snapshot(&mut cluster, 0).await;
    }
    until_copies(&cluster.nodes[0], &["n0", "n1"]).await;
    work(&cluster.nodes[0], "lost").await;
    cluster.kill(1).await;

    roll_back(&mut cluster, 0, &before, false).await;
    work(&cluster.nodes[0], "meanwhile").await;
    work(&cluster.nodes[0], "too").await;
    cluster.add().await;
    until_copies(&cluster.nodes[0], &["n0", "n2"]).await;
    cluster.nodes[0].close().await;
    let successor = cluster.nodes[2].clone();
    work(&successor, "later").await;

    cluster.restart(1, true).await;
    for name in ["lost", "old", "meanwhile", "later"] {
        assert!(has_work(&successor, name).await);
    }
}

#[tokio::test(start_paused = true)]
async fn a_successor_merges_the_learner_of_a_rolled_back_voter_that_has_reused_its_term() {
    learner_returns_to_successor(0).await;
}

#[tokio::test(start_paused = true)]
async fn a_successor_merges_the_learner_of_a_rolled_back_voter_that_has_lost_terms() {
    learner_returns_to_successor(3).await;
}

#[tokio::test(start_paused = true)]
async fn a_lone_voter_issues_no_fence_twice_however_often_its_disk_goes_back() {
    let mut cluster = Cluster::new("A", 1, 1).await;
    work(&cluster.nodes[0], "old").await;
    let before = snapshot(&mut cluster, 0).await;

    let mut last = work(&cluster.nodes[0], "lost").await;
    for _ in 0..2 {
        sleep(seconds(1)).await;
        roll_back(&mut cluster, 0, &before, false).await;
        let fence = work(&cluster.nodes[0], "lost").await;
        assert!(fence > last, "{fence} follows {last}");
        last = fence;
    }
}

#[tokio::test(start_paused = true)]
async fn a_voter_that_goes_back_to_when_it_was_alone_yields_to_the_later_voters() {
    for are_awake in [true, false] {
        let mut cluster = Cluster::new("aaa", 2, 1).await;
        until_copies(&cluster.nodes[0], &["n0", "n1"]).await;
        work(&cluster.nodes[0], "old").await;
        let before = snapshot(&mut cluster, 0).await;
        cluster.add().await;
        cluster.complete(0, None, 3).await;
        work(&cluster.nodes[1], "lost").await;
        if !are_awake {
            cluster.kill(1).await;
            cluster.kill(2).await;
        }
        roll_back(&mut cluster, 0, &before, false).await;
        work(&cluster.nodes[0], "meanwhile").await;
        if !are_awake {
            cluster.restart(1, true).await;
            cluster.restart(2, true).await;
        }
        for i in 0..3 {
            for name in ["old", "lost", "meanwhile"] {
                has_work(&cluster.nodes[i], name).await;
            }
            cluster.complete(i, None, 3).await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_learner_whose_disk_went_back_catches_up() {
    let mut cluster = Cluster::new("Aa", 2, 1).await;
    until_copies(&cluster.nodes[0], &["n0", "n1"]).await;
    let before = snapshot(&mut cluster, 1).await;
    until_copies(&cluster.nodes[0], &["n0", "n1"]).await;
    work(&cluster.nodes[0], "lost").await;
    roll_back(&mut cluster, 1, &before, false).await;
    sleep(seconds(30)).await;
    until_copies(&cluster.nodes[0], &["n0", "n1"]).await;
    cluster.kill(0).await;
    cluster.nodes[1].recover_leaders(None).await.unwrap();
    assert!(has_work(&cluster.nodes[1], "lost").await);
}

#[tokio::test(start_paused = true)]
async fn former_learners_are_merged_although_others_have_taken_their_places() {
    let mut cluster = with_three_copies(Cluster::new("Aaaaa", 3, 1).await).await;
    let before = snapshot(&mut cluster, 0).await;
    for _ in 0..2 {
        cluster.add().await;
    }
    until_copies(&cluster.nodes[0], &["n0", "n1", "n2"]).await;
    work(&cluster.nodes[0], "lost").await;
    for i in [1, 2] {
        cluster.kill(i).await;
    }
    roll_back(&mut cluster, 0, &before, false).await;
    let cloud = cluster.nodes[0].clone();
    until_copies(&cloud, &["n0", "n3", "n4"]).await;
    assert!(copies(&cloud).await.unwrap().warning.unwrap().contains("not compared"));
    for i in [1, 2] {
        cluster.restart(i, true).await;
    }
    assert!(has_work(&cloud, "lost").await);
    eventually(|| async { copies(&cloud).await.unwrap().warning.is_none() }).await;
}

#[tokio::test(start_paused = true)]
async fn of_two_voters_that_both_start_alone_one_stays() {
    let mut cluster = Cluster::new("aaA", 2, 1).await;
    until_copies(&cluster.nodes[0], &["n0", "n1"]).await;
    work(&cluster.nodes[0], "old").await;
    let before = snapshot(&mut cluster, 0).await;
    // The always-on node takes the vote over.
    cluster.add().await;
    until_copies(&cluster.nodes[2], &["n2", "n0", "n1"]).await;
    work(&cluster.nodes[1], "lost").await;
    for i in [1, 2] {
        cluster.kill(i).await;
    }
    roll_back(&mut cluster, 0, &before, false).await;
    work(&cluster.nodes[0], "meanwhile").await;
    sleep(seconds(40)).await;
    for i in [2, 1] {
        cluster.restart(i, true).await;
    }
    for node in &cluster.nodes {
        has_work(node, "lost").await;
        has_work(node, "meanwhile").await;
    }
}

#[tokio::test(start_paused = true)]
async fn offline_writes_of_a_folder_that_went_back_displace_no_value_and_no_count() {
    for offline_restarts in [0, 2] {
        let mut cluster = Cluster::new("Aa", 2, 1).await;
        cluster.nodes[1].incr("count", 1).await.unwrap();
        sleep(seconds(10)).await;
        let before = snapshot(&mut cluster, 1).await;
        for key in ["later/1", "later/2", "both"] {
            cluster.nodes[1].set(key, "later").await.unwrap();
        }
        cluster.nodes[1].incr("count", 5).await.unwrap();
        sleep(seconds(10)).await;

        cluster.kill(0).await;
        roll_back(&mut cluster, 1, &before, false).await;
        for key in ["both", "offline/1", "offline/2"] {
            cluster.nodes[1].set(key, "offline").await.unwrap();
        }
        cluster.nodes[1].incr("count", 1).await.unwrap();
        for _ in 0..offline_restarts {
            snapshot(&mut cluster, 1).await;
        }
        cluster.restart(0, true).await;

        for node in &cluster.nodes {
            eventually(|| async { node.list("").await.unwrap().len() == 6 }).await;
            assert_eq!(node.get("later/1").await.unwrap().unwrap().value, "later");
            assert_eq!(node.get("both").await.unwrap().unwrap().value, "offline");
            eventually(|| async { node.counter("count").await.unwrap() == Some(7) }).await;
            assert!(!problem_names(node).await.contains(&"writes_displaced"));
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_value_that_was_deleted_offline_after_an_ordinary_restart_stays_deleted() {
    let mut cluster = Cluster::new("Aa", 2, 1).await;
    cluster.nodes[1].set("old", "value").await.unwrap();
    cluster.nodes[1].incr("count", 1).await.unwrap();
    sleep(seconds(10)).await;
    cluster.kill(0).await;
    snapshot(&mut cluster, 1).await;
    cluster.nodes[1].delete("old").await.unwrap();
    cluster.nodes[1].incr("count", 1).await.unwrap();

    cluster.restart(0, true).await;
    sleep(seconds(60)).await;
    assert!(cluster.nodes[0].get("old").await.unwrap().is_none());
    assert_eq!(cluster.nodes[0].counter("count").await.unwrap(), Some(2));
    assert!(problem_names(&cluster.nodes[1]).await.is_empty());
}

#[tokio::test(start_paused = true)]
async fn a_forgotten_value_stays_although_its_holder_first_gets_the_new_one_from_another_member() {
    let mut cluster = Cluster::new("Aaa", 3, 1).await;
    sleep(seconds(10)).await;
    let before = snapshot(&mut cluster, 1).await;
    cluster.kill(0).await;
    cluster.nodes[1].set("later", "value").await.unwrap();
    sleep(seconds(10)).await;

    cluster.kill(2).await;
    roll_back(&mut cluster, 1, &before, false).await;
    cluster.nodes[1].set("offline", "value").await.unwrap();
    cluster.restart(0, true).await;
    eventually(|| async { cluster.nodes[0].get("offline").await.unwrap().is_some() }).await;
    cluster.net.cut([super::cluster::address(1)], false);
    cluster.restart(2, true).await;
    eventually(|| async { cluster.nodes[2].get("offline").await.unwrap().is_some() }).await;

    cluster.net.heal();
    eventually(|| async { cluster.nodes[1].get("later").await.unwrap().is_some() }).await;
}

#[tokio::test(start_paused = true)]
async fn a_copied_voter_continues_from_a_learner_that_starts_a_minute_later() {
    let mut cluster = Cluster::new("Aa", 2, 1).await;
    until_copies(&cluster.nodes[0], &["n0", "n1"]).await;
    let before = snapshot(&mut cluster, 0).await;
    until_copies(&cluster.nodes[0], &["n0", "n1"]).await;
    work(&cluster.nodes[1], "later").await;
    cluster.kill(1).await;
    roll_back(&mut cluster, 0, &before, true).await;

    sleep(seconds(60)).await;
    cluster.restart(1, true).await;
    assert!(has_work(&cluster.nodes[0], "later").await);
    assert_eq!(cluster.nodes[0].leaders()[0].epoch, 0);
}
