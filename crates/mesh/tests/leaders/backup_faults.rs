//! Backups and restores that meet an interruption, an older log, a merge or a new leader.

use std::fs;
use std::path::Path;

use knhk_mesh::Mesh;
use knhk_mesh::admission::Grant;
use knhk_mesh::leaders::RecoverySource;
use knhk_mesh::storage::RESTORING;
use knhk_mesh::storage::backup::{self, Keys};
use knhk_mesh::tasks::NewTask;
use knhk_mesh_testkit::refusals::{capture_warnings, take_lines};
use knhk_mesh_testkit::{eventually, started};
use tokio::time::Instant;

use super::cluster::{Cluster, address};
use super::copies::until_copies;
use super::restores::Site;
use super::{claim, seconds};

/// A log in the new folder `to` is a copy, which does not vote.
fn copy_files(from: &Path, to: &Path) {
    fs::create_dir_all(to).unwrap();
    for entry in fs::read_dir(from).unwrap().map(Result::unwrap) {
        if entry.path().is_file() {
            fs::copy(entry.path(), to.join(entry.file_name())).unwrap();
        }
    }
}

/// Backs up `node` into the new `folder`, and says whether the backup has the table of the mesh.
async fn backs_up_table(node: &Mesh, folder: &Path) -> bool {
    fs::create_dir(folder).unwrap();
    let contents = node.back_up_with(folder.join("backup"), Keys::Included).await.unwrap();
    assert!(!contents.gaps().queues);
    backup::restore_queues(&folder.join("backup"), folder).unwrap();
    folder.join("leaders-backup.superseded").exists()
}

#[tokio::test(start_paused = true)]
async fn a_recovery_from_the_backup_of_another_member_repeats_no_fence() {
    let site = Site::new();
    let [ada, bob] = site.two(Grant::default()).await;
    let key = knhk_mesh::key_file::load(&site.path("ada/operator.key")).unwrap();
    eventually(|| async { ada.copies().await.unwrap()[0].current.len() == 2 }).await;
    ada.back_up_with(site.path("first"), Keys::Included).await.unwrap();
    bob.close().await;
    ada.close().await;

    // The lost mesh was recovered from the same backup, so it had the same epoch.
    let lost = site.recovered("older").await;
    let fence = claim(&lost, "lost").await.unwrap().fence();
    lost.close().await;

    let _ada = site.restored(1, "first").await;
    for name in ["leaders.redb", "leaders.wal", "leaders.tasks"] {
        let path = site.path("bob").join(name);
        if path.exists() {
            fs::remove_file(path).unwrap();
        }
    }
    let bob = site.node(2, "bob").join().await.unwrap();
    eventually(|| async { bob.status().await.unwrap().links > 0 }).await;
    bob.recover_leaders(Some(&key)).await.unwrap();
    let next = claim(&bob, "next").await.unwrap().fence();
    assert_eq!(next >> 48, 4);
    assert!(next > fence);
}

#[tokio::test(start_paused = true)]
async fn no_node_starts_after_an_interrupted_restore_of_the_queues() {
    let site = Site::new();
    let [ada, bob] = site.two(Grant::default()).await;
    bob.close().await;
    ada.close().await;
    let restore = || backup::restore_queues(&site.path("older"), &site.path("ada"));
    restore().unwrap();

    // The files of the first restore cannot be set aside.
    fs::write(site.path("ada/restored.aside-1"), "").unwrap();
    restore().unwrap_err();
    let error = site.node(1, "ada").join().await.err().unwrap();
    assert!(format!("{error:?}").contains("a restore has not finished"), "{error:?}");
    assert!(!backup::is_restoring_all(&site.path("ada")), "the store would be replaced");

    fs::remove_file(site.path("ada/restored.aside-1")).unwrap();
    restore().unwrap();
    site.node(1, "ada").join().await.unwrap().close().await;

    // It does not end the restore of a whole node.
    fs::write(site.path("ada").join(RESTORING), "").unwrap();
    assert!(restore().unwrap_err().to_string().contains("without --queues"));
    assert!(backup::is_restoring_all(&site.path("ada")));
}

#[tokio::test(start_paused = true)]
async fn an_older_log_does_not_hide_a_newer_backup() {
    let site = Site::new();
    let [ada, bob] = site.two(Grant::default()).await;
    let key = knhk_mesh::key_file::load(&site.path("ada/operator.key")).unwrap();
    eventually(|| async { ada.copies().await.unwrap()[0].current.len() == 2 }).await;
    bob.close().await;
    copy_files(&site.path("bob"), &site.path("earlier"));
    let bob = started(site.node(2, "bob").join().await.unwrap()).await;
    ada.queue("q").add(NewTask::new("pay")).await.unwrap();
    bob.back_up_with(site.path("newer"), Keys::Included).await.unwrap();
    bob.close().await;
    ada.close().await;

    backup::restore_queues(&site.path("newer"), &site.path("earlier")).unwrap();
    let bob = site.node(2, "earlier").join().await.unwrap();
    bob.recover_leaders(Some(&key)).await.unwrap();
    let recovery = bob.copies().await.unwrap().remove(0).recovery.unwrap();
    assert_eq!(recovery.source, RecoverySource::Backup);
    assert_eq!(bob.queue("q").counts().await.unwrap().waiting, 1);
}

#[tokio::test(start_paused = true)]
async fn a_backup_is_incomplete_only_while_it_leaves_out_a_copy_that_has_more() {
    let site = Site::new();
    let [ada, bob] = site.two(Grant::default()).await;
    ada.queue("q").add(NewTask::new("pay")).await.unwrap();
    ada.back_up_with(site.path("newer"), Keys::Included).await.unwrap();
    bob.close().await;
    ada.close().await;
    let left_out = async |node: &Mesh, file: &str| {
        let gaps = node.back_up_with(site.path(file), Keys::Included).await.unwrap().gaps();
        assert_eq!(backup::inspect(&site.path(file)).unwrap().unwrap().gaps(), gaps);
        gaps.copies
    };

    let ada = site.restored(1, "older").await;
    assert_eq!(left_out(&ada, "restored").await, 0);
    ada.recover_leaders(None).await.unwrap();
    assert_eq!(left_out(&ada, "recovered").await, 0);
    site.until_restore_ends("older").await;
    ada.close().await;

    // The log of a copied folder does not vote, so nothing is merged.
    copy_files(&site.path("from-older"), &site.path("copied"));
    backup::restore_queues(&site.path("newer"), &site.path("copied")).unwrap();
    let ada = site.node(1, "copied").join().await.unwrap();
    assert_eq!(left_out(&ada, "unmerged").await, 1);

    ada.recover_leaders(None).await.unwrap();
    assert_eq!(left_out(&ada, "merged").await, 0);
}

#[tokio::test(start_paused = true)]
async fn a_backup_right_after_a_change_of_the_leader_has_the_table() {
    let mut cluster = Cluster::new("aaa", 3, 1).await;
    for round in 0..3 {
        let leader = cluster.leader_of(&cluster.complete(0, None, 3).await);
        cluster.kill(leader).await;
        let [one, other] = [1, 2].map(|step| {
            let folder = cluster.folder.path().join(format!("backup-{round}-{step}"));
            let node = &cluster.nodes[(leader + step) % 3];
            async move { backs_up_table(node, &folder).await }
        });
        assert_eq!(tokio::join!(one, other), (true, true));
        cluster.restart(leader, true).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_table_with_tasks_of_another_region_is_not_asked_for_again() {
    let mut cluster = Cluster::new("Aab", 2, 1).await;
    until_copies(&cluster.nodes[0], &["n0", "n1"]).await;
    cluster.nodes[0].region().queue("q").add(NewTask::new("only-for-a")).await.unwrap();

    // The tasks stay in the table of the mesh while their region's group has no second copy.
    cluster.net.cut([address(1)], false);
    cluster.add().await;
    capture_warnings();
    let began = Instant::now();
    assert!(!backs_up_table(&cluster.nodes[2], &cluster.folder.path().join("far")).await);
    assert!(began.elapsed() < seconds(6), "it has paused between three attempts");

    let mut lines = take_lines();
    lines.retain(|line| line.contains("has tasks or claims of another region"));
    assert_eq!(lines.len(), 1, "{lines:?}");
}
