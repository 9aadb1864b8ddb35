//! A backup is one more copy of the log, with its events and payloads.

use knhk_mesh::Mesh;
use knhk_mesh::admission::Grant;
use knhk_mesh::clock::WallClock;
use knhk_mesh::leaders::RecoverySource;
use knhk_mesh::storage::backup::{self, Keys, RestoreError, Trust};
use knhk_mesh::tasks::{NewTask, TaskState};
use knhk_mesh_testkit::{agree, eventually, invited, problem_names, started};
use tokio::time::sleep;

use super::restores::{Site, done_claims};
use super::{HOUR, claim, seconds};

/// The backup `waiting` of the founder has a task and a done claim. In the backup `cleared` of the
/// member, that task is done and cleared, and the claim is reopened.
async fn back_up_before_and_after_a_clear(site: &Site) -> [Mesh; 2] {
    let [ada, bob] = site.two(Grant::default()).await;
    ada.queue("q").add(NewTask::new("pay")).await.unwrap();
    ada.back_up_with(site.path("waiting"), Keys::Included).await.unwrap();

    bob.queue("q").take().await.unwrap().finish("paid").await.unwrap();
    bob.queue("q").clear().await.unwrap();
    assert!(bob.reopen_claim("early").await.unwrap());
    bob.back_up_with(site.path("cleared"), Keys::Included).await.unwrap();
    [ada, bob]
}

async fn assert_is_cleared(node: &Mesh) {
    assert_eq!(node.queue("q").counts().await.unwrap().total(), 0);
    assert!(done_claims(node).await.is_empty());
}

async fn source_of_recovery(node: &Mesh) -> RecoverySource {
    node.copies().await.unwrap().remove(0).recovery.unwrap().source
}

#[tokio::test(start_paused = true)]
async fn a_recovery_begins_with_the_newest_backup_of_any_member() {
    let site = Site::new();
    let [ada, bob] = back_up_before_and_after_a_clear(&site).await;
    bob.close().await;
    ada.close().await;

    let nodes = [site.restored(1, "waiting").await, site.restored(2, "cleared").await];
    for node in &nodes {
        node.set("ready", "yes").await.unwrap();
    }
    nodes[0].recover_leaders(None).await.unwrap();
    assert!(matches!(source_of_recovery(&nodes[0]).await, RecoverySource::Copy(_)));
    assert_is_cleared(&nodes[0]).await;

    site.until_restore_ends("waiting").await;
    site.until_restore_ends("cleared").await;
    assert_is_cleared(&nodes[0]).await;
    for node in &nodes {
        assert!(!problem_names(node).await.contains(&"unmerged"));
    }
}

#[tokio::test(start_paused = true)]
async fn a_backup_that_is_restored_after_the_recovery_clears_and_reopens() {
    let site = Site::new();
    let [ada, bob] = back_up_before_and_after_a_clear(&site).await;
    bob.close().await;
    ada.close().await;

    let ada = site.recovered("waiting").await;
    assert_eq!(source_of_recovery(&ada).await, RecoverySource::Backup);
    assert_eq!(ada.queue("q").counts().await.unwrap().waiting, 1);

    let _bob = site.restored(2, "cleared").await;
    site.until_restore_ends("cleared").await;
    assert_is_cleared(&ada).await;
}

#[tokio::test(start_paused = true)]
async fn beside_a_working_group_a_backup_revives_nothing_and_begins_no_epoch() {
    let site = Site::new();
    let [ada, bob] = site.two(Grant::default()).await;
    ada.queue("q").add(NewTask::new("pay")).await.unwrap();
    bob.back_up_with(site.path("waiting"), Keys::Included).await.unwrap();
    bob.close().await;
    ada.queue("q").take().await.unwrap().finish("paid").await.unwrap();
    ada.queue("q").clear().await.unwrap();
    ada.reopen_claim("early").await.unwrap();

    let bob = site.restored(2, "waiting").await;
    site.until_restore_ends("waiting").await;
    assert_is_cleared(&bob).await;
    assert_eq!(claim(&bob, "next").await.unwrap().fence() >> 48, 0);
    assert!(!problem_names(&bob).await.contains(&"unmerged"));
}

#[tokio::test(start_paused = true)]
async fn a_merged_backup_brings_no_done_claim_whose_time_has_passed() {
    let mut site = Site::new();
    let [ada, bob] = site.two(Grant::default()).await;
    claim(&bob, "short").await.unwrap().done_for(HOUR).await.unwrap();
    claim(&bob, "long").await.unwrap().done_for(240 * HOUR).await.unwrap();
    bob.back_up_with(site.path("newer"), Keys::Included).await.unwrap();
    bob.close().await;
    ada.close().await;
    let mut later = site.clock.now();
    later.0 += 2 * HOUR.as_millis() as u64;
    site.clock = WallClock::virtual_from(later);

    let ada = site.recovered("older").await;
    let _bob = site.restored(2, "newer").await;
    site.until_restore_ends("newer").await;
    assert_eq!(done_claims(&ada).await, ["early", "long"]);
    assert!(ada.claims("long").await.unwrap()[0].left <= 239 * HOUR);
}

#[tokio::test(start_paused = true)]
async fn a_member_without_a_log_backs_up_the_table_of_the_leader_with_its_payloads() {
    let site = Site::new();
    let mut nodes = Vec::from(site.two(Grant::default()).await);
    nodes.push(started(invited(site.node(3, "cy"), &nodes[0]).await).await);
    eventually(|| async { nodes[0].copies().await.unwrap()[0].current.len() == 3 }).await;
    nodes.push(started(invited(site.node(4, "dee"), &nodes[0]).await).await);
    agree(&nodes).await;

    // The table takes several parts.
    let body = |number: u8| vec![number; 6_000];
    for number in 0..50 {
        let task = NewTask::new(body(number)).id(format!("t{number}"));
        nodes[0].queue("q").add(task).await.unwrap();
    }
    let contents = nodes[3].back_up_with(site.path("far"), Keys::Included).await.unwrap();
    assert!(!site.path("dee/leaders.redb").exists());
    assert!(contents.gaps().is_empty());
    assert_eq!((contents.claims, contents.files), (Some(1), 0));
    drop(nodes);
    sleep(seconds(5)).await;

    let key = knhk_mesh::key_file::load(&site.path("ada/operator.key")).unwrap();
    let dee = site.restored(4, "far").await;
    dee.recover_leaders(Some(&key)).await.unwrap();
    let dee = started(dee).await;
    for number in 0..50 {
        let task = dee.queue("q").get(&format!("t{number}")).await.unwrap();
        assert_eq!(task.state, TaskState::Waiting);
        assert_eq!(dee.queue("q").read(&task.body).await.unwrap(), body(number));
    }
    assert!(!site.path("from-far/files/mesh-tasks").exists());
}

#[tokio::test(start_paused = true)]
async fn a_damaged_table_is_refused_in_the_backup_and_in_the_restored_folder() {
    const MARK: &[u8] = b"only in the table";
    let site = Site::new();
    let ada = started(site.node(1, "ada").found().join().await.unwrap()).await;
    eventually(|| async { ada.queue("q").add(NewTask::new(MARK).id("a")).await.is_ok() }).await;
    ada.back_up_with(site.path("intact"), Keys::Included).await.unwrap();
    ada.close().await;
    let damage = |from: &str, to: &str| {
        let mut bytes = std::fs::read(site.path(from)).unwrap();
        let at = bytes.windows(MARK.len()).position(|window| window == MARK).unwrap();
        bytes[at] ^= 1;
        std::fs::write(site.path(to), bytes).unwrap();
    };
    let restore =
        |file| backup::restore_with_keys(&site.path(file), &site.path("new"), Trust::Newest);

    damage("intact", "damaged");
    assert!(matches!(restore("damaged"), Err(RestoreError::Copy(_))));

    restore("intact").unwrap();
    damage("new/leaders-backup.superseded", "new/leaders-backup.superseded");
    let error = site.node(1, "new").join().await.err().unwrap();
    assert!(format!("{error:?}").contains("leaders-backup.superseded"), "{error:?}");

    backup::restore_queues(&site.path("intact"), &site.path("new")).unwrap();
    let ada = site.node(1, "new").join().await.unwrap();
    ada.recover_leaders(None).await.unwrap();
    assert_eq!(started(ada).await.queue("q").counts().await.unwrap().waiting, 1);
}
