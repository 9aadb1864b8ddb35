//! Space on disk comes back after values and tasks have gone.

use std::path::Path;
use std::time::Duration;

use knhk_mesh::tasks::{NewTask, TaskAction};
use knhk_mesh::transport::memory::MemoryHub;
use knhk_mesh_testkit::{InTime, agree, await_members, eventually, on, virtual_clock};
use tempfile::TempDir;
use tokio::time::sleep;

fn noise(len: usize, seed: usize) -> Vec<u8> {
    let mut bytes = vec![0; len];
    blake3::Hasher::new().update(&seed.to_le_bytes()).finalize_xof().fill(&mut bytes);
    bytes
}

/// Waits until the size of `file` is as wanted.
async fn until_size(file: &Path, is_wanted: impl Fn(u64) -> bool) {
    let reached = async {
        while !is_wanted(file.metadata().unwrap().len()) {
            sleep(Duration::from_millis(200)).await;
        }
    };
    reached.in_time().await;
}

#[tokio::test(start_paused = true)]
async fn expired_values_leave_the_disks_of_other_nodes_and_still_hide_older_ones() {
    let (hub, clock, folder) = (MemoryHub::new(), virtual_clock(), TempDir::new().unwrap());
    let ada = on(&hub, 1).clock(clock.clone()).join().await.unwrap();
    let bob = on(&hub, 2).clock(clock).data_dir(folder.path()).seed(ada.local_addr());
    let bob = bob.join().in_time().await.unwrap();
    bob.set("0", "older").in_time().await.unwrap();
    await_members(&ada, 2).await;
    agree(&[ada.clone(), bob.clone()]).await;
    ada.set_with_ttl("later", noise(1_000, 0), Duration::from_secs(1 << 24)).await.unwrap();
    for n in 0..100 {
        ada.set_with_ttl(n.to_string(), noise(30_000, n), Duration::from_secs(600)).await.unwrap();
    }
    let log = folder.path().join("others.log");
    agree(&[ada.clone(), bob.clone()]).await;
    until_size(&log, |size| size > 3_000_000).await;
    until_size(&log, |size| size < 200_000).await;
    assert!(bob.get("0").await.unwrap().is_none());
    assert_eq!(bob.get("later").await.unwrap().unwrap().value, noise(1_000, 0));
}

#[tokio::test(start_paused = true)]
async fn cleared_tasks_leave_the_disk_of_a_voter_and_the_others_survive_its_restart() {
    let (hub, clock, folder) = (MemoryHub::new(), virtual_clock(), TempDir::new().unwrap());
    let start = || on(&hub, 1).clock(clock.clone()).data_dir(folder.path()).join();
    let ada = start().in_time().await.unwrap();
    ada.init_leaders(None).await.unwrap();
    eventually(|| async { ada.queue("kept").add(NewTask::new("body").id("a")).await.is_ok() })
        .await;
    let tasks = (0..3_000).map(|n| NewTask::new(noise(2_000, n)).id(n.to_string()).after("first"));
    ada.queue("q").add(NewTask::new("").id("first")).await.unwrap();
    ada.queue("q").add_all(tasks.collect()).await.unwrap();
    let file = folder.path().join("leaders.redb");
    until_size(&file, |size| size > 6_000_000).await;
    ada.queue("q").act("first", TaskAction::Cancel).await.unwrap();
    assert_eq!(ada.queue("q").clear().await.unwrap(), 3_001);
    until_size(&file, |size| size < 1_500_000).await;
    ada.close().await;
    let ada = start().in_time().await.unwrap();
    eventually(|| async { ada.queue("kept").get("a").await.is_ok() }).await;
}
