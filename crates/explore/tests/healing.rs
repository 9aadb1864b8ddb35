//! What works again after a fault has ended, and how soon.

use std::time::Duration;

use knhk_mesh::storage::RESTORING;
use knhk_mesh::storage::backup::{Keys, Trust, restore_with_keys};
use knhk_mesh::tasks::NewTask;
use knhk_mesh_explore::cluster::Cluster;
use knhk_mesh_explore::network::LineFault;
use knhk_mesh_explore::node::Node;
use knhk_mesh_explore::plan::Layout;
use knhk_mesh_explore::rules::COMMITS_RESUME;
use knhk_mesh_machine::DiskFault;
use tokio::time::{sleep, timeout};

use crate::found::{back_up, has, power_cycle, set};

const SECOND: Duration = Duration::from_secs(1);

async fn claim(node: &Node) -> Result<(), String> {
    let name = format!("at-{}", knhk_mesh_machine::now().as_millis());
    node.call(|mesh| async move { mesh.claim(&name, 10 * SECOND).await.map(drop) }).await
}

simulated!(a_node_reaches_the_leader_in_another_region_soon_after_a_cut, 1, cut_between_regions);
async fn cut_between_regions() {
    let cluster = Cluster::start(Layout { regions: 2, has_one_voter: true, ..Layout::of(4) }).await;
    let node = cluster.node(1);

    // One of these ends early in a long pause between two of QUIC's retransmissions.
    for seconds in [12, 16, 20, 24] {
        cluster.until_copied().await;
        let cut = cluster.lines.impair(&[1, 3], LineFault::Cut);
        // These fill the congestion window, so that no new packet leaves.
        for sender in cluster.members() {
            sender
                .call(|mesh| async move {
                    for _ in 0..500 {
                        let mesh = mesh.clone();
                        tokio::spawn(async move { mesh.claims(&"x".repeat(200)).await });
                    }
                    Ok::<_, String>(())
                })
                .await
                .unwrap();
        }
        let failing = async {
            while claim(node).await.is_err() {
                sleep(SECOND / 10).await;
            }
        };
        timeout(seconds * SECOND, failing).await.unwrap_err();

        drop(cut);
        COMMITS_RESUME.within(3 * SECOND, || claim(node)).await;
    }
}

simulated!(a_voter_whose_disk_went_back_outranks_the_terms_that_it_has_lost, 2, lost_terms);
async fn lost_terms() {
    let cluster = Cluster::start(Layout::of(2)).await;
    cluster.until_copied().await;
    let [founder, other] = [0, 1].map(|number| cluster.node(number));
    let snapshot = founder.machine.snapshot().unwrap();

    // Each restart hands the vote to the other node and back, which raises the term.
    for _ in 0..3 {
        founder.stop().await;
        sleep(15 * SECOND).await;
    }

    // The last announcement is the one with which the other node gives the vote back.
    founder.stop().await;
    founder.machine.set_sync_time(SECOND / 10);
    let voters =
        || other.call(|mesh| async move { mesh.leaders().pop().map(|it| it.voters).ok_or("") });
    while voters().await.unwrap() != [*founder.id.get().unwrap()] {
        sleep(SECOND / 1_000).await;
    }

    let cut = cluster.lines.impair(&[0], LineFault::Cut);
    founder.kill();
    founder.machine.roll_back(&snapshot).unwrap();
    sleep(10 * SECOND).await;
    drop(cut);

    sleep(10 * SECOND).await;
    claim(other).await.unwrap();
}

simulated!(a_region_gets_its_group_although_the_leader_forgot_its_founder, 1, lost_founder);
async fn lost_founder() {
    let cluster = Cluster::start(Layout { regions: 2, has_one_voter: true, ..Layout::of(1) }).await;
    let leader = cluster.node(0);
    sleep(10 * SECOND).await;

    // With a key in the mesh, even the empty table of a region is sent in three parts.
    let task = NewTask::new("").key("key");
    leader.call(|mesh| async move { mesh.queue("q").add(task).await }).await.unwrap();

    // The leader appoints the founder when it hears that this file exists.
    let founder = cluster.add(false);
    while !founder.folder.join("leaders-region.redb").exists() {
        sleep(SECOND / 200).await;
    }
    let snapshot = leader.machine.snapshot().unwrap();

    // The parts leave after about 40, 120 and 200 ms.
    sleep(SECOND / 8).await;
    let cut = cluster.lines.impair(&[0], LineFault::Cut);
    leader.kill();
    leader.machine.roll_back(&snapshot).unwrap();
    sleep(10 * SECOND).await;
    let groups = founder.call(|mesh| async move { Ok::<_, String>(mesh.leaders()) }).await.unwrap();
    assert!(groups.iter().all(|group| group.region.as_deref() != Some("r1")), "{groups:?}");

    drop(cut);
    sleep(30 * SECOND).await;
    let claimed = founder.call(|mesh| async move {
        let region = mesh.region();
        region.claim("lock", 10 * SECOND).await.map(drop)
    });
    claimed.await.unwrap();
}

simulated!(a_slow_leader_in_another_region_keeps_its_link, 2, slow_leader);
async fn slow_leader() {
    let cluster = Cluster::start(Layout { regions: 2, has_one_voter: true, ..Layout::of(4) }).await;
    let node = cluster.node(1);
    sleep(10 * SECOND).await;

    cluster.node(0).machine.set_sync_time(3 * SECOND);
    let mut received = 0;
    for _ in 0..10 {
        // It may fail, because the disk stalls.
        let _ = claim(node).await;
        let links = node.call(|mesh| async move { mesh.links().await }).await.unwrap();
        let link = links.iter().find(|it| Some(&it.node) == cluster.node(0).id.get()).unwrap();
        assert!(link.traffic.bytes_in >= received, "the link is new");
        received = link.traffic.bytes_in;
    }
}

simulated!(what_former_voters_commit_after_a_rollback_is_merged, 2, former_voters);
async fn former_voters() {
    let cluster = Cluster::start(Layout::of(3)).await;
    sleep(10 * SECOND).await;
    let [founder, forgetful, stale] = [0, 1, 2].map(|number| cluster.node(number));
    let snapshot = forgetful.machine.snapshot().unwrap();

    // The term rises, and three new members become the voters.
    let down = [forgetful.keep_down(), stale.keep_down()];
    stale.stop().await;
    forgetful.stop().await;
    for _ in 0..4 {
        founder.kill();
        sleep(8 * SECOND).await;
    }
    for _ in 0..3 {
        cluster.add(false).until_running().await;
    }
    sleep(10 * SECOND).await;
    let _gone = founder.keep_down();
    founder.stop().await;

    let cut = cluster.lines.impair(&[1, 2], LineFault::Cut);
    forgetful.machine.roll_back(&snapshot).unwrap();
    drop(down);
    sleep(10 * SECOND).await;
    let done = stale.call(|mesh| async move { mesh.claim("job", 9 * SECOND).await?.done().await });
    done.await.unwrap();
    drop(cut);

    sleep(150 * SECOND).await;
    let claims = cluster.node(3).call(|mesh| async move { mesh.claims("job").await });
    assert_eq!(claims.await.unwrap().len(), 1);
}

simulated!(the_backup_of_a_node_that_recovers_its_records_can_be_restored, 1, early_backup);
async fn early_backup() {
    let cluster = Cluster::start(Layout::of(2)).await;
    let node = cluster.node(1);
    node.call(|mesh| async move { mesh.set("key", "value").await }).await.unwrap();
    cluster.until_converged().await;

    let cut = cluster.lines.impair(&[1], LineFault::Cut);
    node.stop().await;
    std::fs::remove_file(node.folder.join("state.redb")).unwrap();
    node.until_running().await;
    let backup = node.call(|mesh| async move { mesh.back_up_with("backup", Keys::Included).await });
    assert_eq!(backup.await.unwrap().own.records, 0);

    node.kill();
    node.machine.erase_disk().unwrap();
    // It is the newest backup, and the peers have records that it lacks nevertheless.
    restore_with_keys("backup".as_ref(), &node.folder, Trust::Newest).unwrap();
    node.until_running().await;
    let write = node.call(|mesh| async move { mesh.set("other", "value").await });
    assert!(!matches!(timeout(2 * SECOND, write).await, Ok(Ok(_))), "it waits for its peers");
    drop(cut);
    cluster.until_converged().await;
    assert!(node.call(|mesh| async move { mesh.get("key").await }).await.unwrap().is_some());
}

simulated!(a_restore_that_is_killed_at_any_step_loses_no_later_write, 1, killed_restore);
async fn killed_restore() {
    let cluster = Cluster::start(Layout::of(2)).await;
    let node = cluster.node(1);
    back_up(node).await;
    let backup = node.folder.with_extension("backup");
    let marker = node.folder.join(RESTORING);
    let mut unsynced_ends = 0;

    for steps in 0.. {
        let down = node.keep_down();
        node.kill();
        node.machine.erase_disk().unwrap();
        let backup = backup.clone();
        let restore = move || {
            restore_with_keys(&backup, &node.folder, Trust::AskPeers).unwrap();
        };
        node.machine.halt_after(steps);
        node.machine.spawn(restore).unwrap();
        sleep(SECOND).await;
        if !node.machine.is_halted() {
            break;
        }
        node.kill();
        if marker.exists() || !node.folder.join("state.redb").exists() {
            continue;
        }

        // Only the sync of the marker's deletion is missing. If the marker came back after a start,
        // the repeated restore would replace the writes of that start.
        unsynced_ends += 1;
        drop(down);
        node.until_running().await;
        set(node, "later").await;
        power_cycle(node).await;
        assert!(has(node, "later").await);
    }
    assert!(unsynced_ends > 0);
}

simulated!(a_message_that_outlasts_the_writes_before_it_says_so, 2, message_after_full_disk);
async fn message_after_full_disk() {
    let cluster = Cluster::start(Layout::of(2)).await;
    cluster.until_copied().await;
    let [reader, sender] = [0, 1].map(|number| cluster.node(number));

    // After this, the reader stores messages, but no records of others for 30 s.
    reader.machine.set_disk_fault(Some(DiskFault::Full));
    set(sender, "first").await;
    sleep(SECOND).await;
    reader.machine.set_disk_fault(None);
    sleep(5 * SECOND).await;

    set(sender, "plan").await;
    sender.call(|mesh| async move { mesh.send("n0", "read the plan").await }).await.unwrap();
    sleep(5 * SECOND).await;
    sender.kill_for_good();
    reader.kill();
    reader.until_running().await;

    let message = reader.call(|mesh| async move { mesh.inbox().next().await }).await.unwrap();
    assert!(!has(reader, "plan").await, "the scenario has not lost the write");
    assert!(message.missing_writes.is_some());
}
