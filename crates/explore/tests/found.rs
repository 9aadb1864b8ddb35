//! The faults that the search has found, each in its fewest steps.

use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use knhk_mesh::WriteError;
use knhk_mesh::storage::backup::{Keys, Trust, restore_with_keys};
use knhk_mesh::tasks::{NewTask, Throttle};
use knhk_mesh_explore::cluster::Cluster;
use knhk_mesh_explore::network::LineFault;
use knhk_mesh_explore::node::Node;
use knhk_mesh_explore::plan::Layout;
use knhk_mesh_machine::DiskFault;
use tokio::time::{sleep, timeout};

const SECOND: Duration = Duration::from_secs(1);

pub(crate) async fn set(node: &Node, key: &'static str) {
    node.call(|mesh| async move { mesh.set(key, key.repeat(50)).await }).await.unwrap();
}

pub(crate) async fn has(node: &Node, key: &'static str) -> bool {
    node.call(|mesh| async move { mesh.get(key).await }).await.unwrap().is_some()
}

pub(crate) async fn power_cycle(node: &Node) {
    node.cut_power();
    node.until_running().await;
}

pub(crate) async fn back_up(node: &Node) {
    let file = node.folder.with_extension("backup");
    node.call(|mesh| async move { mesh.back_up_with(file, Keys::Included).await }).await.unwrap();
}

/// Erases all disks, and restores each from its backup.
async fn restore_all(cluster: &Cluster) {
    let down = Vec::from_iter(cluster.members().into_iter().map(Node::keep_down));
    for node in cluster.members() {
        node.kill();
        node.machine.erase_disk().unwrap();
        let file = node.folder.with_extension("backup");
        restore_with_keys(&file, &node.folder, Trust::AskPeers).unwrap();
    }
    drop(down);
    sleep(10 * SECOND).await;
}

simulated!(what_a_member_has_handed_over_survives_a_power_cut, 4, power_cut_after_leave);
async fn power_cut_after_leave() {
    let cluster = Cluster::start(Layout::of(1)).await;
    let job = cluster.add(true);
    job.until_running().await;
    set(job, "result").await;
    // The sync for its goodbye has not ended when the power goes.
    cluster.node(0).machine.set_sync_time(SECOND / 2);
    job.stop().await;
    assert_eq!(cluster.members().len(), 1, "it has not left");

    power_cycle(cluster.node(0)).await;
    assert!(has(cluster.node(0), "result").await);
}

simulated!(a_torn_write_takes_no_old_record_of_another_node, 4, torn_write);
async fn torn_write() {
    let cluster = Cluster::start(Layout::of(2)).await;
    let [reader, author] = [0, 1].map(|number| cluster.node(number));
    set(author, "old").await;
    sleep(40 * SECOND).await;
    set(author, "new").await;
    cluster.until_converged().await;

    let _down = author.keep_down();
    author.kill();
    power_cycle(reader).await;
    assert!(has(reader, "old").await);
}

simulated!(a_power_cut_revives_no_deleted_value, 4, power_cut_after_deletion);
async fn power_cut_after_deletion() {
    let cluster = Cluster::start(Layout::of(2)).await;
    let [deleter, author] = [0, 1].map(|number| cluster.node(number));
    set(author, "deleted").await;
    cluster.until_converged().await;
    deleter.call(|mesh| async move { mesh.delete("deleted").await }).await.unwrap();

    // A node that has forgotten the author gives the slot of its deletion to a new key.
    let down = author.keep_down();
    author.kill();
    power_cycle(deleter).await;
    sleep(15 * SECOND).await;
    set(deleter, "other").await;

    drop(down);
    cluster.until_converged().await;
    assert!(!has(deleter, "deleted").await);
}

simulated!(a_failing_disk_revives_no_deleted_value, 2, retention_ends_beside_failing_disk);
async fn retention_ends_beside_failing_disk() {
    let cluster = Cluster::start(Layout { retention: Some(4 * SECOND), ..Layout::of(2) }).await;
    let [deleter, author] = [0, 1].map(|number| cluster.node(number));
    set(author, "deleted").await;
    cluster.until_converged().await;
    author.machine.set_disk_fault(Some(DiskFault::Failing));
    author.call(|mesh| async move { mesh.set("refused", "").await }).await.unwrap_err();
    deleter.call(|mesh| async move { mesh.delete("deleted").await }).await.unwrap();

    // After this, the deleter stores no records of others for 30 s.
    deleter.machine.set_disk_fault(Some(DiskFault::Full));
    author.call(|mesh| async move { mesh.set("refused", "again").await }).await.unwrap_err();
    sleep(SECOND).await;
    deleter.machine.set_disk_fault(None);
    sleep(25 * SECOND).await;
    set(deleter, "other").await;

    author.cut_power();
    deleter.cut_power();
    author.machine.set_disk_fault(None);
    cluster.until_converged().await;
    assert!(!has(deleter, "deleted").await);
}

simulated!(a_node_that_has_just_joined_knows_the_voters_after_a_power_cut, 4, power_cut_after_join);
async fn power_cut_after_join() {
    let cluster = Cluster::start(Layout::of(2)).await;
    let _down = cluster.node(0).keep_down();
    cluster.node(0).kill();
    power_cycle(cluster.node(1)).await;
    assert_eq!(cluster.leader().await.map(|leader| leader.number), Some(0));
}

simulated!(a_node_that_knows_only_the_voters_of_its_region_reports_that, 1, only_regional_voters);
async fn only_regional_voters() {
    let cluster = Cluster::start(Layout { regions: 2, ..Layout::of(2) }).await;
    sleep(5 * SECOND).await;
    let [founder, node] = [0, 1].map(|number| cluster.node(number));
    let _down = founder.keep_down();
    founder.kill();
    node.kill();
    std::fs::remove_file(node.folder.join("others.log")).unwrap();
    sleep(10 * SECOND).await;

    node.call(|mesh| async move { mesh.region().claims("").await }).await.unwrap();
    let health = node.call(|mesh| async move { mesh.health().await }).await.unwrap();
    assert!(health.problems.contains(&knhk_mesh::Problem::NoMajority), "{health:?}");
}

simulated!(a_member_leaves_beside_a_slow_disk, 1, leave_beside_slow_disk);
async fn leave_beside_slow_disk() {
    let cluster = Cluster::start(Layout::of(1)).await;
    let job = cluster.add(true);
    job.until_running().await;
    cluster.node(0).machine.set_sync_time(2 * SECOND);
    set(job, "result").await;
    job.call(|mesh| async move { mesh.depart(false).await }).await.unwrap();
    assert!(has(cluster.node(0), "result").await);
}

simulated!(a_person_can_merge_a_throttle_that_a_wrong_clock_has_dated, 1, throttle_of_the_future);
async fn throttle_of_the_future() {
    let (cluster, paused) = start_with_unmerged_pause().await;
    let [voter, learner] = [0, 1].map(|number| cluster.node(number));

    for expected in [1, 0] {
        let list = voter.folder.join("unmerged.jsonl");
        let done = voter.call(|mesh| async move { mesh.merge_unmerged(&list, None).await });
        let done = done.await.unwrap();
        assert_eq!((done.merged, done.left), (expected, 0));
    }
    let obstacles = learner.call(|mesh| async move { mesh.queue("q").obstacles().await });
    assert_eq!(obstacles.await.unwrap().throttle, paused);
}

/// Node 0 pauses a queue with a clock that is ahead, while node 1 has recovered the voters. The
/// merge only lists that pause.
async fn start_with_unmerged_pause() -> (&'static Cluster, Throttle) {
    let cluster = Cluster::start(Layout::of(2)).await;
    cluster.until_copied().await;
    let [voter, learner] = [0, 1].map(|number| cluster.node(number));
    let cut = cluster.lines.impair(&[0], LineFault::Cut);
    learner.call(|mesh| async move { mesh.recover_leaders(None).await }).await.unwrap();

    let paused = Throttle::default().concurrency(0);
    voter.machine.set_clock_offset(7_200_000);
    voter.call(|mesh| async move { mesh.queue("q").set_throttle(paused).await }).await.unwrap();
    voter.machine.set_clock_offset(0);
    drop(cut);
    sleep(30 * SECOND).await;
    (cluster, paused)
}

simulated!(each_message_to_a_member_that_is_leaving_returns, 2, messages_during_leave);
async fn messages_during_leave() {
    let cluster = Cluster::start(Layout::of(2)).await;
    let [sender, leaver] = [0, 1].map(|number| cluster.node(number));
    leaver.machine.set_sync_time(SECOND / 10);
    let sending = sender.call(|mesh| async move {
        let mut sent = 0;
        while mesh.send("n1", "hello").await.is_ok() {
            sent += 1;
            sleep(SECOND / 100).await;
        }
        sleep(30 * SECOND).await;
        mesh.unread_by_agent().await.map(|unread| (sent, unread.values().sum::<usize>()))
    });
    let leaving = async {
        sleep(SECOND / 5).await;
        leaver.call(|mesh| async move { mesh.depart(true).await }).await.unwrap();
    };

    let (sent, returned) = tokio::join!(sending, leaving).0.unwrap();
    assert!(sent > 10);
    assert_eq!(returned, sent);
}

simulated!(a_file_keeps_its_bytes_until_its_deletion_is_on_disk, 1, deletion_not_stored);
async fn deletion_not_stored() {
    let node = Cluster::start(Layout::of(1)).await.node(0);
    node.call(|mesh| async move { mesh.put_file("file", &b"bytes"[..], None).await })
        .await
        .unwrap();
    sleep(SECOND).await;
    node.machine.set_disk_fault(Some(DiskFault::Failing));
    node.call(|mesh| async move { mesh.delete_file("file").await }).await.unwrap_err();
    sleep(10 * SECOND).await;

    node.kill();
    node.machine.set_disk_fault(None);
    node.until_running().await;
    let read = node.call(|mesh| async move { mesh.get_file("file", Vec::new()).await });
    assert_eq!(read.await.unwrap().size, 5);
}

simulated!(a_task_that_a_fast_clock_has_dated_hides_none_of_a_newer_backup, 1, task_of_the_future);
async fn task_of_the_future() {
    let cluster = Cluster::start(Layout::of(2)).await;
    let voter = cluster.node(0);
    for (node, offset) in cluster.members().into_iter().zip([7_200_000, 0]) {
        voter.machine.set_clock_offset(offset);
        voter
            .call(|mesh| async move { mesh.queue("q").add(NewTask::new("")).await })
            .await
            .unwrap();
        voter.machine.set_clock_offset(0);
        sleep(10 * SECOND).await;
        back_up(node).await;
    }

    restore_all(cluster).await;
    voter.call(|mesh| async move { mesh.recover_leaders(None).await }).await.unwrap();
    sleep(10 * SECOND).await;

    let counts = voter.call(|mesh| async move { mesh.queue("q").counts().await }).await.unwrap();
    assert_eq!(counts.waiting, 2);
}

simulated!(a_newer_backup_is_merged_despite_a_power_cut_after_the_recovery, 2, cut_after_recovery);
async fn cut_after_recovery() {
    let cluster = Cluster::start(Layout::of(2)).await;
    let voter = cluster.node(0);
    for node in cluster.members() {
        node.call(|mesh| async move { mesh.queue("q").add(NewTask::new("")).await }).await.unwrap();
        sleep(10 * SECOND).await;
        back_up(node).await;
    }

    restore_all(cluster).await;
    voter.machine.set_sync_time(SECOND / 20);
    voter.call(|mesh| async move { mesh.recover_leaders(None).await }).await.unwrap();
    power_cycle(voter).await;
    sleep(20 * SECOND).await;

    let counts = voter.call(|mesh| async move { mesh.queue("q").counts().await }).await.unwrap();
    assert_eq!(counts.waiting, 2);
}

simulated!(a_file_keeps_its_bytes_while_a_rollback_displaces_its_name, 1, displaced_file_name);
async fn displaced_file_name() {
    let cluster = Cluster::start(Layout::of(3)).await;
    let [holder, author, other] = [0, 1, 2].map(|number| cluster.node(number));
    let cut_off = |node: &Node| cluster.lines.impair(&[node.number], LineFault::Cut);

    let cut = cut_off(other);
    sleep(5 * SECOND).await;
    let snapshot = author.machine.snapshot().unwrap();
    author
        .call(|mesh| async move { mesh.put_file("first", &b"first"[..], None).await })
        .await
        .unwrap();
    sleep(5 * SECOND).await;

    drop(cut);
    let cut = cut_off(holder);
    author.kill();
    author.machine.roll_back(&snapshot).unwrap();
    author.until_running().await;
    set(author, "a").await;
    set(author, "b").await;
    sleep(10 * SECOND).await;

    // The holder loses the name, and returns it over a link that is dead.
    drop(cut);
    let cut = cut_off(author);
    sleep(20 * SECOND).await;
    assert!(has(holder, "b").await);
    drop(cut);
    sleep(20 * SECOND).await;

    let read = author.call(|mesh| async move {
        let mut bytes = Vec::new();
        mesh.get_file("first", &mut bytes).await.map(|_| bytes)
    });
    assert_eq!(read.await, Ok(b"first".to_vec()));
}

simulated!(the_crash_of_a_drill_leaves_the_write_ahead_logs, 1, crash_of_drill);
async fn crash_of_drill() {
    let node = Cluster::start(Layout::of(1)).await.node(0);
    set(node, "kept").await;
    let crashed = node.call(|mesh| async move {
        let done = mesh.claim("job", SECOND).await?.done().await;
        mesh.crash().await;
        done
    });
    crashed.await.unwrap();
    assert!(node.folder.join("state.wal").exists() && node.folder.join("leaders.wal").exists());

    power_cycle(node).await;
    assert!(has(node, "kept").await);
    assert_eq!(node.call(|mesh| async move { mesh.claims("job").await }).await.unwrap().len(), 1);
}

simulated!(the_goodbye_of_a_node_that_reaches_only_other_regions_arrives, 2, goodbye_from_afar);
async fn goodbye_from_afar() {
    let cluster = Cluster::start(Layout { regions: 3, ..Layout::of(6) }).await;
    let guest = cluster.add(true);
    guest.until_running().await;
    sleep(10 * SECOND).await;

    // The guest's only links in the broadcast tree are with these two nodes of its region.
    let cut = cluster.lines.impair(&[0, 3], LineFault::Cut);
    guest.stop().await;
    drop(cut);

    sleep(5 * SECOND).await;
    let members = cluster.node(0).call(|mesh| async move { mesh.member_states().await }).await;
    assert_eq!(members.unwrap().len(), 6);
}

simulated!(a_clock_step_repeats_no_message_of_a_member_that_left, 1, clock_step_after_leave);
async fn clock_step_after_leave() {
    let cluster = Cluster::start(Layout::of(2)).await;
    let reader = cluster.node(0);
    let mut news = reader.call(|mesh| async move { mesh.subscribe("news").await }).await.unwrap();
    let job = cluster.add(true);
    job.until_running().await;
    job.call(|mesh| async move { mesh.publish("news", "once").await }).await.unwrap();
    job.stop().await;
    news.next().await.unwrap().unwrap();

    reader.machine.set_clock_offset(7_200_000);
    sleep(40 * SECOND).await;
    reader.machine.set_clock_offset(0);
    assert!(timeout(40 * SECOND, news.next()).await.is_err());
}

simulated!(a_node_that_has_never_met_its_mesh_says_so_after_a_restart, 1, inviter_lost_at_once);
async fn inviter_lost_at_once() {
    let cluster = Cluster::start(Layout { regions: 2, ..Layout::of(1) }).await;
    let new = cluster.add(false);
    while !new.folder.join("membership").exists() {
        sleep(SECOND / 1000).await;
    }
    let _cut = cluster.lines.impair(&[0], LineFault::Cut);
    new.until_running().await;

    power_cycle(new).await;
    sleep(30 * SECOND).await;
    let health = new.call(|mesh| async move { mesh.health().await }).await.unwrap();
    assert!(health.problems.iter().any(|problem| problem.name() == "unreached"), "{health:?}");
}

simulated!(a_voter_merges_the_applied_entries_that_a_new_leader_lacks, 2, leader_behind);
async fn leader_behind() {
    elect_leader_without_entries(false, 0).await;
}

simulated!(a_restarted_voter_merges_the_entries_that_a_new_leader_lacks, 2, behind_after_restart);
async fn behind_after_restart() {
    elect_leader_without_entries(true, 0).await;
}

simulated!(a_voter_merges_the_entries_that_the_snapshot_of_a_leader_lacks, 2, behind_snapshot);
async fn behind_snapshot() {
    elect_leader_without_entries(false, 300).await;
}

async fn elect_leader_without_entries(restarts: bool, later_claims: usize) {
    let size_divisor = if later_claims > 0 { 64 } else { 1 };
    let cluster = Cluster::start(Layout { size_divisor, ..Layout::of(3) }).await;
    sleep(10 * SECOND).await;
    let first = cluster.leader().await.unwrap();
    let [forgetful, absent] = [1, 2].map(|next| cluster.node((first.number + next) % 3));
    let snapshot = forgetful.machine.snapshot().unwrap();
    let down = absent.keep_down();
    absent.kill();
    let finished = first
        .call(|mesh| async move { mesh.claim("job", 30 * SECOND).await.unwrap().done().await });
    finished.await.unwrap();

    let cut = cluster.lines.impair(&[first.number], LineFault::Cut);
    if restarts {
        first.kill();
    }
    forgetful.kill();
    forgetful.machine.roll_back(&snapshot).unwrap();
    drop(down);
    sleep(15 * SECOND).await;
    let claims = || absent.call(|mesh| async move { mesh.claims("job").await });
    assert!(claims().await.unwrap().is_empty());
    for _ in 0..later_claims {
        absent
            .call(|mesh| async move { mesh.claim("lock", SECOND).await?.release().await })
            .await
            .unwrap();
    }

    drop(cut);
    sleep(30 * SECOND).await;
    assert_eq!(claims().await.unwrap().len(), 1);
}

simulated!(a_leader_whose_disk_went_back_does_not_resume_its_term, 3, leader_rolled_back);
async fn leader_rolled_back() {
    let cluster = Cluster::start(Layout::of(3)).await;
    cluster.until_copied().await;
    let leader = cluster.leader().await.unwrap();
    let follower = cluster.node((leader.number + 1) % 3);
    let fence_of = |name: &'static str| {
        follower.call(move |mesh| async move {
            mesh.claim(name, 60 * SECOND).await.map(|claim| claim.fence())
        })
    };

    let snapshot = leader.machine.snapshot().unwrap();
    let first = fence_of("first").await.unwrap();
    sleep(SECOND).await;

    // The followers cannot elect a successor before the leader is back.
    let cut = cluster.lines.impair(&[follower.number], LineFault::Cut);
    leader.kill();
    leader.machine.roll_back(&snapshot).unwrap();
    leader.until_running().await;
    sleep(SECOND).await;
    drop(cut);

    sleep(10 * SECOND).await;
    assert!(fence_of("second").await.unwrap() > first);
}

simulated!(a_group_survives_a_crash_at_any_moment_of_a_handover, 1, crash_during_handover);
async fn crash_during_handover() {
    let cluster = Cluster::start(Layout::of(2)).await;
    for tenths in 1..10 {
        cluster.until_copied().await;
        let leader = cluster.leader().await.unwrap();

        // During each of its syncs, it has an entry that its successor lacks.
        leader.machine.set_sync_time(SECOND / 5);
        let closing = leader.call(|mesh| async move {
            mesh.close().await;
            Ok::<_, String>(())
        });
        let _ = timeout(tenths * SECOND / 10, closing).await;
        leader.kill();
        leader.machine.set_sync_time(Duration::ZERO);
        leader.until_running().await;

        sleep(20 * SECOND).await;
        let claimed = leader.call(move |mesh| async move {
            mesh.claim(&format!("after-{tenths}"), SECOND).await.map(drop)
        });
        assert_eq!(claimed.await, Ok(()), "after a crash at {tenths}00 ms");
    }
}

simulated!(a_subscriber_gets_a_message_from_a_time_when_all_clocks_were_behind, 1, clocks_behind);
async fn clocks_behind() {
    let cluster = Cluster::start(Layout::of(2)).await;
    let [author, reader] = [0, 1].map(|number| cluster.node(number));
    let mut news = reader.call(|mesh| async move { mesh.subscribe("news").await }).await.unwrap();
    author.call(|mesh| async move { mesh.publish("news", "first").await }).await.unwrap();
    let first = news.next().await.unwrap().unwrap();

    author.machine.set_clock_offset(-7_200_000);
    reader.machine.set_clock_offset(-7_200_000);
    sleep(10 * SECOND).await;
    let cut = cluster.lines.impair(&[0], LineFault::Cut);
    author.call(|mesh| async move { mesh.publish("news", "second").await }).await.unwrap();
    author.machine.set_clock_offset(0);
    reader.machine.set_clock_offset(0);
    sleep(3 * SECOND).await;
    drop(cut);

    let second = timeout(40 * SECOND, news.next()).await.unwrap().unwrap().unwrap();
    assert_eq!(second.payload, "second");
    assert!(second.time < first.time);
}

simulated!(a_leaving_node_refuses_the_messages_that_it_would_not_hand_over, 1, publish_and_leave);
async fn publish_and_leave() {
    let cluster = Cluster::start(Layout::of(2)).await;
    cluster.until_copied().await;
    let _slow = cluster.lines.impair(&[1], LineFault::DelayMs(400));

    let outcome = cluster.node(1).call(|mesh| async move {
        mesh.publish("news", "early").await.unwrap();
        let late = async {
            sleep(SECOND / 10).await;
            mesh.publish("news", "late").await
        };
        let (left, late) = tokio::join!(mesh.depart(false), late);
        left.map(|_| late)
    });
    assert_eq!(outcome.await.unwrap().err(), Some(WriteError::Left));
}

simulated!(a_node_that_recovers_from_a_new_member_keeps_its_later_writes, 1, recover_from_newcomer);
async fn recover_from_newcomer() {
    let cluster = Cluster::start(Layout::of(2)).await;
    let [author, holder] = [0, 1].map(|number| cluster.node(number));
    set(author, "in-backup").await;
    set(author, "deleted").await;
    back_up(author).await;
    set(author, "after-backup").await;
    author.call(|mesh| async move { mesh.delete("deleted").await }).await.unwrap();
    cluster.until_copied().await;

    let holder_down = holder.keep_down();
    holder.stop().await;
    author.kill();
    author.machine.erase_disk().unwrap();
    let backup = author.folder.with_extension("backup");
    restore_with_keys(&backup, &author.folder, Trust::AskPeers).unwrap();
    author.until_running().await;

    // The new member has no record to return, and its answer ends the recovery.
    cluster.add(false).until_running().await;
    set(author, "after-restore").await;
    drop(holder_down);
    sleep(20 * SECOND).await;

    for node in cluster.members() {
        for key in ["in-backup", "after-backup", "after-restore"] {
            assert!(has(node, key).await, "{node} lacks {key}");
        }
        assert!(!has(node, "deleted").await, "{node}");
    }
}

simulated!(a_write_that_a_damaged_log_and_the_recovery_lack_comes_back, 1, recover_with_hole);
async fn recover_with_hole() {
    let cluster = Cluster::start(Layout::of(2)).await;
    let [author, holder] = [0, 1].map(|number| cluster.node(number));
    for key in ["deleted", "damaged", "intact"] {
        set(author, key).await;
    }
    cluster.until_copied().await;

    let holder_down = holder.keep_down();
    holder.stop().await;
    author.kill();
    let log = author.folder.join("state.wal");
    let mut bytes = std::fs::read(&log).unwrap();
    let offset = bytes.windows(7).position(|it| it == b"damaged").unwrap();
    bytes[offset] ^= 1;
    std::fs::write(log, bytes).unwrap();
    author.is_damaged.store(true, Relaxed);
    author.until_running().await;

    cluster.add(false).until_running().await;
    set(author, "after-restore").await;
    assert!(has(author, "intact").await && !has(author, "damaged").await);
    author.call(|mesh| async move { mesh.delete("deleted").await }).await.unwrap();
    drop(holder_down);
    sleep(20 * SECOND).await;

    for node in cluster.members() {
        for key in ["damaged", "intact", "after-restore"] {
            assert!(has(node, key).await, "{node} lacks {key}");
        }
        assert!(!has(node, "deleted").await, "{node}");
    }
}

simulated!(a_backup_reports_the_list_that_it_lacks, 1, list_beside_backup);
async fn list_beside_backup() {
    let (cluster, paused) = start_with_unmerged_pause().await;
    let [voter, learner] = [0, 1].map(|number| cluster.node(number));

    for (node, lines) in [(voter, 1), (learner, 0)] {
        let file = node.folder.with_extension("backup");
        let written =
            node.call(|mesh| async move { mesh.back_up_with(file, Keys::Included).await });
        assert_eq!(written.await.unwrap().unmerged, lines);
    }
    let kept = voter.folder.with_extension("list");
    std::fs::copy(voter.folder.join("unmerged.jsonl"), &kept).unwrap();

    restore_all(cluster).await;
    voter.call(|mesh| async move { mesh.recover_leaders(None).await }).await.unwrap();
    let throttle = || voter.call(|mesh| async move { mesh.queue("q").obstacles().await });
    assert_eq!(throttle().await.unwrap().throttle, Throttle::default());

    voter.call(|mesh| async move { mesh.merge_unmerged(&kept, None).await }).await.unwrap();
    assert_eq!(throttle().await.unwrap().throttle, paused);
}

simulated!(other_traffic_does_not_delay_a_recovery_from_a_new_process, 2, recovery_beside_traffic);
async fn recovery_beside_traffic() {
    let cluster = Cluster::start(Layout::of(2)).await;
    let [peer, damaged] = [0, 1].map(|number| cluster.node(number));
    set(damaged, "old").await;
    sleep(10 * SECOND).await;

    // The peer is too young to answer the first request.
    peer.kill();
    peer.until_running().await;
    damaged.kill();
    damaged.machine.sync();
    std::fs::remove_file(damaged.folder.join("state.redb")).unwrap();
    damaged.until_running().await;

    for number in 0..8 {
        let value = crate::voters::noise(number, 20_000);
        peer.call(|mesh| async move { mesh.set("large", value).await }).await.unwrap();
        sleep(SECOND).await;
    }
    timeout(SECOND, set(damaged, "new")).await.unwrap();
    assert!(has(damaged, "old").await);
}

simulated!(the_file_of_a_log_whose_creation_was_interrupted_is_deleted, 1, empty_log_file);
async fn empty_log_file() {
    let cluster = Cluster::start(Layout { has_one_voter: true, ..Layout::of(2) }).await;
    let learner = cluster.add(false);
    learner.machine.set_sync_time(SECOND / 10);
    while !learner.folder.join("leaders.redb").exists() {
        sleep(SECOND / 1_000).await;
    }
    learner.kill();
    let empty = std::fs::read(learner.folder.join("leaders.redb")).unwrap();
    sleep(30 * SECOND).await;

    // The voter has its two learners already, so it asks for no log that would replace the file.
    let spare = cluster.add(false);
    spare.until_running().await;
    let file = spare.folder.join("leaders.redb");
    spare.kill();
    spare.machine.sync();
    std::fs::write(&file, empty).unwrap();
    spare.until_running().await;
    sleep(SECOND).await;
    assert!(!file.exists());
}
