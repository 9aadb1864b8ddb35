//! What a slow line, a stalled disk or a wrong clock delays is not taken for lost or wrong.

use std::hash::{BuildHasher, RandomState};
use std::time::Duration;

use knhk_mesh::tasks::NewTask;
use knhk_mesh::{Mesh, SubscribeError, WriteError};
use knhk_mesh_explore::cluster::Cluster;
use knhk_mesh_explore::disks::{has_synced_record, has_synced_removal};
use knhk_mesh_explore::network::LineFault;
use knhk_mesh_explore::plan::Layout;
use knhk_mesh_machine::now;
use tokio::time::sleep;

use crate::found::{has, power_cycle, set};

const SECOND: Duration = Duration::from_secs(1);

simulated!(a_task_names_an_earlier_worker_whose_writes_are_missing, 1, earlier_worker);
async fn earlier_worker() {
    let cluster = Cluster::start(Layout::of(2)).await;
    cluster.until_copied().await;
    let [author, worker] = [0, 1].map(|number| cluster.node(number));
    let task = NewTask::new("").attempts(2);
    author.call(|mesh| async move { mesh.queue("q").add(task).await }).await.unwrap();

    // The worker writes before it notices its clock, and the other node refuses that record.
    let failed = worker.call(|mesh| async move {
        let attempt = mesh.queue("q").take().await?;
        worker.machine.set_clock_offset(60_000);
        mesh.set("draft", "").await.unwrap();
        attempt.fail("try again").await
    });
    failed.await.unwrap();

    let taken = author.call(|mesh| async move {
        mesh.queue("q").take().await.map(|attempt| attempt.task().missing_writes)
    });
    assert_eq!(taken.await.unwrap().as_ref(), worker.id.get());
    assert!(!has(author, "draft").await);
}

simulated!(a_removal_whose_slot_is_reused_before_its_sync_stays, 1, removal_beside_stalled_sync);
async fn removal_beside_stalled_sync() {
    let cluster = Cluster::start(Layout { retention: Some(SECOND), ..Layout::of(1) }).await;
    let node = cluster.node(0);

    // The time of each sync is random, and has to be long.
    for round in 0..20 {
        set(node, "removed").await;
        sleep(2 * SECOND).await;
        let usual = node.machine.set_sync_time(8 * SECOND);
        let asked = now();
        let removed = node.call(|mesh| async move {
            write_in_background(&mesh, round);
            sleep(SECOND / 10).await;
            mesh.delete("removed").await
        });
        let time = removed.await.unwrap().hlc;
        node.machine.set_sync_time(usual);

        assert!(has_synced_removal(node, time, asked));
        if !has_synced_record(node, time, asked) {
            power_cycle(node).await;
            assert!(!has(node, "removed").await);
            return;
        }
    }
    panic!("no slot was reused before its sync");
}

/// Writes a new key at once, and another one in each of the next seconds.
fn write_in_background(mesh: &Mesh, round: u32) {
    for second in 0..8 {
        let mesh = mesh.clone();
        tokio::spawn(async move {
            sleep(second * SECOND).await;
            mesh.set(format!("{round}/{second}"), "removed".repeat(50)).await
        });
    }
}

simulated!(a_new_member_waits_for_the_messages_that_its_peer_has_asked_for, 8, join_after_burst);
async fn join_after_burst() {
    const BURST: usize = 60;
    let cluster = Cluster::start(Layout::of(3)).await;
    sleep(3 * SECOND).await;
    let narrow = cluster.lines.impair(&[1, 2], LineFault::BytesPerSecond(16_000));

    // The later messages overtake the burst, which shows a gap to the nodes behind the line.
    tokio::spawn(cluster.node(2).call(|mesh| async move {
        for _ in 0..BURST {
            mesh.publish("news", noise()).await?;
        }
        for _ in 0..8 {
            sleep(SECOND * 3 / 4).await;
            mesh.publish("news", "later").await?;
        }
        mesh.publish("news", "last").await?;
        Ok::<_, WriteError>(())
    }));
    sleep(SECOND * 9 / 10).await;

    let newcomer = cluster.add(false);
    newcomer.until_running().await;
    let received = newcomer.call(|mesh| async move {
        let mut news = mesh.subscribe("news").await.unwrap();
        while news.next().await.unwrap()?.payload != "last" {}
        Ok::<_, SubscribeError>(())
    });
    let widening = async {
        sleep(10 * SECOND).await;
        drop(narrow);
    };
    tokio::join!(received, widening).0.unwrap();
}

/// 4,000 bytes that cannot be compressed.
fn noise() -> Vec<u8> {
    let hasher = RandomState::new();
    (0..500).flat_map(|word| hasher.hash_one(word).to_le_bytes()).collect()
}
