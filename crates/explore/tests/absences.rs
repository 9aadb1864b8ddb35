//! What was deleted stays deleted, and nothing else is lost, while members are away for long.

use std::time::Duration;

use knhk_mesh::status::Phase;
use knhk_mesh::storage::backup::{Keys, Trust, restore_with_keys};
use knhk_mesh::{Condition, Update, Value, ValueKind};
use knhk_mesh_explore::cluster::Cluster;
use knhk_mesh_explore::network::LineFault;
use knhk_mesh_explore::node::Node;
use knhk_mesh_explore::plan::Layout;
use knhk_mesh_machine::{DiskFault, skip};
use tokio::time::sleep;

use crate::found::power_cycle;

const SECOND: Duration = Duration::from_secs(1);
const MINUTE: Duration = Duration::from_secs(60);
/// Garbage collection has a pass within this time.
pub(crate) const PASS: Duration = Duration::from_secs(2 * 3_600);
const DAY: Duration = Duration::from_secs(24 * 3_600);

pub(crate) async fn set(node: &Node, key: &str, value: &str) {
    let (key, value) = (key.to_owned(), value.to_owned());
    node.call(|mesh| async move { mesh.set(key, value).await }).await.unwrap();
}

pub(crate) async fn clear(node: &Node, key: &'static str) {
    node.call(|mesh| async move { mesh.delete(key).await }).await.unwrap();
}

pub(crate) async fn get(node: &Node, key: &'static str) -> Option<String> {
    let entry = node.call(|mesh| async move { mesh.get(key).await }).await.unwrap()?;
    Some(String::from_utf8_lossy(&entry.value).into())
}

async fn incr(node: &Node, by: i64) {
    node.call(|mesh| async move { mesh.incr("counter", by).await }).await.unwrap();
}

async fn add(node: &Node) {
    node.call(|mesh| async move { mesh.add("set", "member").await }).await.unwrap();
}

async fn read(node: &Node, kind: ValueKind, key: &'static str) -> Option<Value> {
    node.call(|mesh| async move { mesh.read(key, &[kind]).await }).await.unwrap()?.value
}

/// The number of entries that `node` holds.
pub(crate) async fn records(node: &Node) -> usize {
    node.call(|mesh| async move { mesh.status().await }).await.unwrap().records[0]
}

/// Skips each span, and lets the links come back.
pub(crate) async fn let_pass(spans: &[Duration]) {
    for span in spans {
        skip(*span);
        sleep(2 * SECOND).await;
    }
}

async fn let_a_week_pass() {
    let_pass(&[PASS, 4 * DAY, 4 * DAY, PASS, PASS, PASS, PASS]).await;
}

/// New keys take whatever slots `node` regards as free.
async fn reuse_slots(node: &Node) {
    for number in 0..4 {
        sleep(SECOND).await;
        set(node, &format!("other/{node}/{number}/{:?}", knhk_mesh_machine::now()), "").await;
    }
}

pub(crate) async fn runner(cluster: &'static Cluster, former: Option<&Node>) -> &'static Node {
    let runner = cluster.add_runner(cluster.node(0), former);
    runner.until_running().await;
    runner
}

simulated!(a_laptop_that_sleeps_keeps_its_deletion_for_an_offline_member, 2, sleeping_laptop);
async fn sleeping_laptop() {
    let cluster = Cluster::start(Layout::of(3)).await;
    let [cloud, ada, bob] = [0, 1, 2].map(|number| cluster.node(number));
    set(ada, "key", "first").await;
    let expiring = ada.call(|mesh| async move { mesh.set_with_ttl("status", "", 30 * DAY).await });
    expiring.await.unwrap();
    sleep(20 * SECOND).await;

    let train = cluster.lines.impair(&[bob.number], LineFault::Cut);
    set(bob, "key", "offline").await;
    let_pass(&[5 * MINUTE]).await;
    clear(ada, "key").await;
    sleep(SECOND).await;

    ada.machine.sleep();
    let_pass(&[7 * PASS]).await;
    ada.machine.wake();
    sleep(20 * SECOND).await;
    reuse_slots(ada).await;

    drop(train);
    cluster.until_converged().await;
    assert_eq!(get(cloud, "key").await, None);
}

simulated!(a_result_stays_while_the_only_region_that_has_it_is_off, 2, region_is_off);
async fn region_is_off() {
    let cluster = Cluster::start(Layout { regions: 2, ..Layout::of(3) }).await;
    let office = cluster.node(1);
    runner(cluster, None).await.stop().await;
    let job = runner(cluster, None).await;
    cluster.until_converged().await;

    let cut = cluster.lines.impair(&[office.number, job.number], LineFault::Cut);
    set(job, "result", "passed").await;
    let_pass(&[MINUTE, MINUTE]).await;
    job.stop().await;
    assert_eq!(get(office, "result").await.as_deref(), Some("passed"));

    let down = office.keep_down();
    office.kill();
    drop(cut);
    let_a_week_pass().await;
    drop(down);
    cluster.until_converged().await;
    let_pass(&[PASS, PASS]).await;
    assert_eq!(get(cluster.node(0), "result").await.as_deref(), Some("passed"));
}

simulated!(a_key_that_joins_again_does_not_vouch_for_its_former_writes, 2, relayed_before_rejoin);
async fn relayed_before_rejoin() {
    let cluster = Cluster::start(Layout::of(3)).await;
    let [cloud, ada, bob] = [0, 1, 2].map(|number| cluster.node(number));
    let first = runner(cluster, None).await;
    cluster.until_converged().await;

    let alone = cluster.lines.impair(&[first.number], LineFault::Cut);
    set(first, "key", "offline").await;
    sleep(SECOND).await;
    set(ada, "key", "online").await;
    clear(ada, "key").await;
    let_pass(&[MINUTE, MINUTE]).await;

    // Bob has agreed since the deletion, and only then gets the runner's write.
    let together = cluster.lines.impair(&[bob.number, first.number], LineFault::Cut);
    drop(alone);
    sleep(20 * SECOND).await;
    first.kill_for_good();
    let_a_week_pass().await;
    runner(cluster, Some(first)).await;
    let_pass(&[PASS, PASS]).await;
    reuse_slots(ada).await;

    drop(together);
    cluster.until_converged().await;
    assert_eq!(get(cloud, "key").await, None);
}

simulated!(a_runner_that_returns_within_its_pass_undoes_no_deletion, 2, cut_off_runner);
async fn cut_off_runner() {
    let cluster = Cluster::start(Layout::of(1)).await;
    let (cloud, job) = (cluster.node(0), runner(cluster, None).await);
    incr(job, 1_000).await;
    set(job, "key", "started").await;
    cluster.until_converged().await;

    let cut = cluster.lines.impair(&[job.number], LineFault::Cut);
    set(job, "key", "running").await;
    let_pass(&[6 * MINUTE, 6 * MINUTE]).await;
    clear(cloud, "key").await;
    clear(cloud, "counter").await;
    for span in [MINUTE, PASS, 6 * DAY, PASS] {
        let_pass(&[span]).await;
        reuse_slots(cloud).await;
    }
    incr(job, 1).await;

    drop(cut);
    cluster.until_converged().await;
    assert_eq!(get(cloud, "key").await, None);
    assert_eq!(read(cloud, ValueKind::Counter, "counter").await, Some(Value::Counter(1)));
}

simulated!(a_deletion_waits_for_the_member_that_has_a_runners_last_write, 2, handed_over_write);
async fn handed_over_write() {
    let cluster = Cluster::start(Layout::of(2)).await;
    let [cloud, laptop] = [0, 1].map(|number| cluster.node(number));
    let job = runner(cluster, None).await;
    set(cloud, "key", "first").await;
    cluster.until_converged().await;

    // The laptop agrees with the cloud after the deletion, and only then gets the older write.
    let alone = cluster.lines.impair(&[job.number], LineFault::Cut);
    set(job, "key", "offline").await;
    sleep(SECOND).await;
    clear(cloud, "key").await;
    sleep(20 * SECOND).await;
    let both = cluster.lines.impair(&[job.number, laptop.number], LineFault::Cut);
    drop(alone);
    let_pass(&[MINUTE, MINUTE, MINUTE]).await;
    job.kill_for_good();

    let_a_week_pass().await;
    reuse_slots(cloud).await;
    drop(both);
    cluster.until_converged().await;
    assert_eq!(get(cloud, "key").await, None);
}

simulated!(a_removal_and_a_reset_hold_for_more_authors_than_a_record_lists, 2, many_authors);
async fn many_authors() {
    let cluster = Cluster::start(Layout { listed_authors: 1, ..Layout::of(2) }).await;
    let [cloud, ada] = [0, 1].map(|number| cluster.node(number));
    add(ada).await;
    incr(ada, 1_000).await;
    cluster.until_converged().await;

    let cut = cluster.lines.impair(&[ada.number], LineFault::Cut);
    for _ in 0..4 {
        let job = runner(cluster, None).await;
        add(job).await;
        incr(job, 1).await;
        job.stop().await;
    }
    cloud.call(|mesh| async move { mesh.remove("set", "member").await }).await.unwrap();
    clear(cloud, "counter").await;
    sleep(SECOND).await;
    incr(ada, 1).await;

    drop(cut);
    for _ in 0..3 {
        sleep(15 * SECOND).await;
        cluster.until_converged().await;
        assert_eq!(read(ada, ValueKind::Set, "set").await, None);
        assert_eq!(read(ada, ValueKind::Counter, "counter").await, Some(Value::Counter(1)));

        let_a_week_pass().await;
        reuse_slots(cloud).await;
    }
}

simulated!(a_key_that_joins_again_brings_nothing_back_and_loses_nothing, 2, forgotten_key);
async fn forgotten_key() {
    let cluster = Cluster::start(Layout::of(2)).await;
    let [cloud, ada] = [0, 1].map(|number| cluster.node(number));
    let first = runner(cluster, None).await;
    set(first, "old", "deleted").await;
    cluster.until_converged().await;
    first.kill_for_good();
    let_a_week_pass().await;
    clear(cloud, "old").await;
    let_pass(&[MINUTE, PASS, PASS, PASS, PASS]).await;
    reuse_slots(cloud).await;

    let second = runner(cluster, Some(first)).await;
    set(second, "new", "stays").await;
    cluster.until_converged().await;
    ada.stop().await;
    cluster.until_converged().await;
    assert_eq!(get(cloud, "old").await, None);

    // Forgetting another runner must not extend the list that names this key.
    second.kill_for_good();
    runner(cluster, None).await.stop().await;
    let_a_week_pass().await;
    let_a_week_pass().await;
    assert_eq!(get(cloud, "new").await.as_deref(), Some("stays"));

    // Once it has left nothing again, it is forgotten again.
    let before = records(cloud).await;
    clear(cloud, "new").await;
    let_pass(&[MINUTE, PASS, PASS, PASS]).await;
    cluster.until_converged().await;
    assert!(records(ada).await < before, "{} and {before}", records(ada).await);
}

simulated!(an_old_disk_brings_nothing_back_of_a_key_that_has_joined_again, 2, old_disk);
async fn old_disk() {
    let cluster = Cluster::start(Layout::of(2)).await;
    let [cloud, ada] = [0, 1].map(|number| cluster.node(number));
    let first = runner(cluster, None).await;
    set(first, "old", "deleted").await;
    cluster.until_converged().await;
    first.kill_for_good();
    sleep(10 * SECOND).await;
    let file = ada.folder.with_extension("backup");
    let to = file.clone();
    ada.call(|mesh| async move { mesh.back_up_with(to, Keys::Included).await }).await.unwrap();

    clear(cloud, "old").await;
    let_a_week_pass().await;
    let_pass(&[PASS, PASS]).await;
    reuse_slots(cloud).await;
    runner(cluster, Some(first)).await;
    sleep(5 * SECOND).await;

    let down = ada.keep_down();
    ada.kill();
    ada.machine.erase_disk().unwrap();
    restore_with_keys(&file, &ada.folder, Trust::AskPeers).unwrap();
    drop(down);
    sleep(20 * SECOND).await;
    cluster.until_converged().await;
    assert_eq!(get(cloud, "old").await, None);
}

simulated!(a_deletion_waits_for_a_member_whose_inviter_is_denied, 1, denied_inviter);
async fn denied_inviter() {
    let cluster = Cluster::start(Layout::of(3)).await;
    let [cloud, thief] = [1, 2].map(|number| cluster.node(number));
    let invited = cluster.add_runner(thief, None);
    invited.until_running().await;
    cluster.until_converged().await;

    let _cut = cluster.lines.impair(&[invited.number], LineFault::Cut);
    set(cloud, "key", "value").await;
    clear(cloud, "key").await;
    let id = *thief.id.get().unwrap();
    thief.kill_for_good();
    let denial = cloud.call(|mesh| async move { mesh.sign_denial(id, true).await }).await.unwrap();
    cloud.call(|mesh| async move { mesh.deny(denial).await }).await.unwrap();
    sleep(20 * SECOND).await;

    let before = records(cloud).await;
    reuse_slots(cloud).await;
    assert_eq!(records(cloud).await, before + 4);
}

simulated!(an_older_version_of_an_erased_record_keeps_no_roots_apart, 2, older_version);
async fn older_version() {
    let cluster = Cluster::start(Layout::of(2)).await;
    let [cloud, laptop] = [0, 1].map(|number| cluster.node(number));
    let first = runner(cluster, None).await;
    set(first, "key", "older").await;
    cluster.until_converged().await;

    let cut = cluster.lines.impair(&[laptop.number], LineFault::Cut);
    set(first, "key", "newer").await;
    sleep(SECOND).await;
    first.kill_for_good();
    clear(cloud, "key").await;
    let_a_week_pass().await;

    // Replicas keep the erased records of a key that runs, so each has to accept this one again.
    runner(cluster, Some(first)).await;
    drop(cut);
    cluster.until_converged().await;
    assert_eq!(get(laptop, "key").await, None);
}

simulated!(a_clock_that_is_ahead_makes_no_share_expire_elsewhere, 1, fast_clock);
async fn fast_clock() {
    let cluster = Cluster::start(Layout::of(2)).await;
    let [cloud, laptop] = [0, 1].map(|number| cluster.node(number));
    let count = async |by| {
        let write = laptop.call(|mesh| async move {
            mesh.update_for("counter", Update::Increment(by), PASS, Condition::default()).await
        });
        write.await.unwrap();
    };
    count(100).await;
    cluster.until_converged().await;

    let cut = cluster.lines.impair(&[laptop.number], LineFault::Cut);
    sleep(60 * SECOND).await;
    laptop.machine.set_clock_offset(3 * 3_600_000);
    count(1).await;
    laptop.machine.set_clock_offset(0);

    drop(cut);
    cluster.until_converged().await;
    assert_eq!(read(cloud, ValueKind::Counter, "counter").await, Some(Value::Counter(101)));
}

simulated!(a_value_that_only_a_fast_clock_has_expired_is_shown_again, 1, clock_set_back);
async fn clock_set_back() {
    let cluster = Cluster::start(Layout::of(2)).await;
    let [cloud, laptop] = [0, 1].map(|number| cluster.node(number));
    cloud.call(|mesh| async move { mesh.set_with_ttl("key", "valid", PASS).await }).await.unwrap();
    cluster.until_converged().await;

    // Keeping the value expired would set this node apart from all others.
    let _cut = cluster.lines.impair(&[laptop.number], LineFault::Cut);
    sleep(60 * SECOND).await;
    laptop.machine.set_clock_offset(3 * 3_600_000);
    assert_eq!(get(laptop, "key").await, None);
    laptop.machine.set_clock_offset(0);
    assert_eq!(get(laptop, "key").await.as_deref(), Some("valid"));
}

simulated!(a_power_cut_revives_no_value_whose_deletion_has_lost_its_slot, 8, reused_deletion);
async fn reused_deletion() {
    let cluster = Cluster::start(Layout::of(2)).await;
    let [author, node] = [0, 1].map(|number| cluster.node(number));
    set(author, "key", "old").await;
    cluster.until_converged().await;
    node.call(|mesh| async move { mesh.delete("key").await }).await.unwrap();

    // The new value replaces the old one, so that the deletion hides nothing. It arrives when the
    // node has caught up, but has not looked at its slots yet. Syncs take a random time.
    node.machine.set_sync_time(2 * SECOND);
    while !restarts_slowly(node, author).await {}
    set(author, "key", "new").await;
    node.machine.set_sync_time(SECOND / 1_000);

    // The regular sync of the records of others comes after 5 s.
    sleep(4 * SECOND).await;
    let before = records(node).await;
    set(node, "other", "value").await;
    assert_eq!(records(node).await, before, "the slot of the deletion is reused");

    let _cut = cluster.lines.impair(&[node.number], LineFault::Cut);
    power_cycle(node).await;
    assert_eq!(get(node, "key").await.as_deref(), Some("new"));
}

/// Restarts `node`, and returns whether it still waits for its disk when it has caught up.
async fn restarts_slowly(node: &Node, peer: &Node) -> bool {
    node.stop().await;
    let phase = || node.call(|mesh| async move { mesh.status().await.map(|it| it.phase) });
    while phase().await.is_err() {
        sleep(SECOND / 1_000).await;
    }

    // This causes a round, which ends the catching up and syncs what has arrived until then.
    sleep(SECOND / 10).await;
    set(peer, "round", "").await;
    sleep(SECOND / 4).await;
    phase().await == Ok(Phase::Starting)
}

/// Lets `node` delete "key", whose author then replaces the value while the disk of `node` is full.
/// For 30 s from then on, `node` has the records of others only in memory.
async fn replace_deleted_value_beside_full_disk(author: &Node, node: &Node) {
    set(author, "key", "old").await;
    incr(author, 1).await;
    // The records of others are synced after 5 s.
    sleep(6 * SECOND).await;
    clear(node, "key").await;
    sleep(SECOND).await;

    node.machine.set_disk_fault(Some(DiskFault::Full));
    set(author, "key", "new").await;
    sleep(SECOND).await;
    node.machine.set_disk_fault(None);
    assert_eq!(get(node, "key").await.as_deref(), Some("new"));

    // This causes a search within 10 s, which finds that the deletion of "key" hides nothing.
    clear(node, "counter").await;
    sleep(15 * SECOND).await;
}

simulated!(a_deletion_stays_while_the_records_of_others_cannot_be_stored, 2, unstored_replacement);
async fn unstored_replacement() {
    let cluster = Cluster::start(Layout { slots_per_pool: 4, ..Layout::of(2) }).await;
    let [author, node] = [0, 1].map(|number| cluster.node(number));
    replace_deleted_value_beside_full_disk(author, node).await;

    // New keys take all slots, so that the deletion has to move to a spare one.
    for number in 0.. {
        let key = format!("other/{number}");
        if let Err(error) = node.call(|mesh| async move { mesh.set(key, "").await }).await {
            assert!(error.contains("slots"), "{error}");
            break;
        }
    }

    let _cut = cluster.lines.impair(&[node.number], LineFault::Cut);
    power_cycle(node).await;
    assert_eq!(get(node, "key").await, None);
}

simulated!(a_deletion_is_freed_once_the_records_of_others_are_stored, 2, stored_replacement);
async fn stored_replacement() {
    let cluster = Cluster::start(Layout::of(2)).await;
    let [author, node] = [0, 1].map(|number| cluster.node(number));
    replace_deleted_value_beside_full_disk(author, node).await;

    sleep(20 * SECOND).await;
    let before = records(node).await;
    set(node, "other", "value").await;
    assert_eq!(records(node).await, before, "the slot of the deletion is reused");

    let _cut = cluster.lines.impair(&[node.number], LineFault::Cut);
    power_cycle(node).await;
    assert_eq!(get(node, "key").await.as_deref(), Some("new"));
}
