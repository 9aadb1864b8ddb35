//! A node deletes many keys a day, beside runners that are killed daily and can return for a week.
//! Half of the keys are theirs.

use std::ops::Range;

use knhk_mesh_explore::cluster::{Cluster, check_equal_roots};
use knhk_mesh_explore::network::LineFault;
use knhk_mesh_explore::node::Node;
use knhk_mesh_explore::plan::Layout;
use knhk_mesh_explore::rules::NODES_CONVERGE;
use tokio::task::JoinSet;

use crate::absences::{PASS, clear, get, let_pass, records, runner, set};

const PASSES_PER_DAY: usize = 12;
const SMALL_SLOTS: usize = 147_456;
const WRITES_AT_ONCE: usize = 500;

/// Sets or deletes the keys with these numbers.
async fn write(node: &Node, numbers: Range<usize>, deletes: bool) {
    let written = node.call(|mesh| async move {
        for part in Vec::from_iter(numbers).chunks(WRITES_AT_ONCE) {
            let mut calls = JoinSet::new();
            for number in part {
                let (mesh, key) = (mesh.clone(), format!("key/{number}"));
                calls.spawn(async move {
                    if deletes { mesh.delete(key).await } else { mesh.set(key, "value").await }
                });
            }
            calls.join_all().await.into_iter().collect::<Result<Vec<_>, _>>()?;
        }
        Ok::<_, knhk_mesh::WriteError>(())
    });
    written.await.unwrap();
}

async fn until_equal(one: &'static Node, other: &'static Node) {
    NODES_CONVERGE.eventually(|| check_equal_roots(vec![one, other])).await;
}

/// One day, in which `job` works until it is killed. The deleting node reports no problem.
#[expect(clippy::print_stdout, reason = "the run takes minutes, and shows its progress")]
async fn run_day(cluster: &'static Cluster, day: usize, keys: usize) {
    let (cloud, job) = (cluster.node(0), runner(cluster, None).await);
    let (first, half) = (day * keys, keys / 2);
    until_equal(cloud, job).await;
    write(job, first..first + half, false).await;
    until_equal(cloud, job).await;
    job.kill_for_good();

    for pass in 0..PASSES_PER_DAY {
        let theirs =
            first + half * pass / PASSES_PER_DAY..first + half * (pass + 1) / PASSES_PER_DAY;
        let own = theirs.start + half..theirs.end + half;
        write(cloud, own.clone(), false).await;
        write(cloud, own, true).await;
        write(cloud, theirs, true).await;
        let_pass(&[PASS]).await;

        let health = cloud.call(|mesh| async move { mesh.health().await }).await.unwrap();
        assert_eq!(health.problems, [], "on day {day}");
    }
    println!("day {day}: {} records", records(cloud).await);
}

simulated!(
    #[ignore = "make deleting-load"]
    ten_thousand_deletions_a_day_free_nothing_early,
    1,
    ten_thousand_a_day
);
async fn ten_thousand_a_day() {
    const KEYS: usize = 10_000;
    let cluster = Cluster::start(Layout::of(1)).await;
    let cloud = cluster.node(0);
    for day in 0..11 {
        run_day(cluster, day, KEYS).await;
    }

    // In the steady state, a deletion still outlasts the longest absence of a runner.
    let late = runner(cluster, None).await;
    let cut = cluster.lines.impair(&[late.number], LineFault::Cut);
    set(late, "old", "offline").await;
    let_pass(&[PASS]).await;
    set(cloud, "old", "online").await;
    clear(cloud, "old").await;
    for day in 11..17 {
        run_day(cluster, day, KEYS).await;
    }

    // A node frees early only when it has no unused slot.
    assert!(records(cloud).await < SMALL_SLOTS);
    drop(cut);
    cluster.until_converged().await;
    assert_eq!(get(cloud, "old").await, None);
}

simulated!(
    #[ignore = "make deleting-load"]
    a_hundred_thousand_deletions_a_day_raise_no_alert,
    1,
    hundred_thousand_a_day
);
async fn hundred_thousand_a_day() {
    let cluster = Cluster::start(Layout::of(1)).await;
    for day in 0..9 {
        run_day(cluster, day, 100_000).await;
    }
}
