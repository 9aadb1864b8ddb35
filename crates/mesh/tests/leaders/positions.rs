//! Whoever gets a lock, a task or a result can read what was written before it was handed on.

use std::sync::Mutex;

use knhk_mesh::PROTOCOL_VERSION;
use knhk_mesh::leaders::Action;
use knhk_mesh::tasks::NewTask;

use super::*;

/// The laptop, which sleeps while the others write.
const BOB: usize = 2;
/// The line of the laptop needs several seconds for these.
const NOTES: usize = 50;
const NOTE_BYTES: usize = 30_000;

/// An always-on machine with the only vote, and two laptops.
async fn cloud_and_laptops() -> Cluster {
    let cluster = Cluster::without_disks("Aaa").await;
    for node in &cluster.nodes {
        eventually(|| async { node.claims("").await.is_ok() }).await;
        eventually(|| async { node.versions().await.unwrap().mesh == PROTOCOL_VERSION }).await;
    }
    cluster.nodes[1].set("plan", "start").await.unwrap();
    knhk_mesh_testkit::agree(&cluster.nodes).await;
    cluster
}

/// Makes many writes while the laptop sleeps, and the last one to the plan.
async fn write_unseen(cluster: &Cluster, node: &Mesh, plan: &'static str) {
    cluster.net.cut([address(BOB)], false);
    let mut random = blake3::Hasher::new().finalize_xof();
    for number in 0..NOTES {
        let mut note = vec![0; NOTE_BYTES];
        random.fill(&mut note);
        node.set(format!("note/{number}"), note).await.unwrap();
    }
    node.set("plan", plan).await.unwrap();
}

/// Wakes the laptop behind a downlink of about 2 Mbit/s.
async fn wake(cluster: &Cluster) {
    sleep(seconds(12)).await;
    let free_at = Mutex::new(Instant::now());
    cluster.net.set_one_way(move |_, to, _| {
        if to != BOB {
            return Duration::from_millis(1);
        }
        let mut free_at = free_at.lock().unwrap();
        *free_at = Instant::now().max(*free_at) + Duration::from_millis(5);
        *free_at - Instant::now()
    });
    cluster.net.heal();
}

async fn assert_has_all(node: &Mesh, plan: &str) {
    assert_eq!(node.get("plan").await.unwrap().unwrap().value, plan);
    assert_eq!(node.list("note/").await.unwrap().len(), NOTES);
}

/// Takes a lock as soon as it is free, and the leader answers.
async fn lock(node: &Mesh, ttl: Duration) -> Claim {
    loop {
        match node.claim("plan", ttl).await {
            Ok(claim) => return claim,
            Err(ClaimError::Taken(_)) => {}
            Err(error) => assert!(error.is_transient(), "{error}"),
        }
        sleep(Duration::from_millis(50)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn the_holder_of_a_lock_reads_what_all_earlier_holders_have_written() {
    let cluster = cloud_and_laptops().await;
    let [cloud, ada, bob] = &cluster.nodes[..] else { unreachable!() };
    let held = lock(ada, HOUR).await;
    write_unseen(&cluster, ada, "start,ada").await;
    held.release().await.unwrap();
    // This holder writes nothing.
    lock(cloud, HOUR).await.release().await.unwrap();

    wake(&cluster).await;
    // The wait is longer than the lease.
    let held = lock(bob, seconds(4)).await;
    assert_has_all(bob, "start,ada").await;
    assert!(!held.left().is_zero());
}

#[tokio::test(start_paused = true)]
async fn the_holder_of_a_path_reads_what_was_written_under_its_folder() {
    let cluster = cloud_and_laptops().await;
    let [_, ada, bob] = &cluster.nodes[..] else { unreachable!() };
    let take = Action::Take(HOUR);
    ada.act_on_paths("shop", &["src"], 1, take).await.unwrap();
    write_unseen(&cluster, ada, "start,ada").await;
    ada.act_on_paths("shop", &["src"], 1, Action::Release).await.unwrap();

    wake(&cluster).await;
    // A client of the gateway is told to ask again, and holds nothing meanwhile.
    let client = bob.with_patience(Duration::from_millis(10));
    let mut was_told = false;
    while let Err(error) = client.act_on_paths("shop", &["src/main.rs"], 2, take).await {
        assert!(error.is_transient(), "{error}");
        was_told |= error == ClaimError::FetchingWrites;
        sleep(Duration::from_millis(50)).await;
    }
    assert!(was_told);
    assert_has_all(bob, "start,ada").await;
}

#[tokio::test(start_paused = true)]
async fn after_an_expired_lease_the_next_holder_reads_what_the_old_one_has_written() {
    let cluster = cloud_and_laptops().await;
    let [_, ada, bob] = &cluster.nodes[..] else { unreachable!() };
    ada.act_on_claim("plan", 1, Action::Take(seconds(5))).await.unwrap();
    write_unseen(&cluster, ada, "start,ada").await;

    wake(&cluster).await;
    let _held = lock(bob, HOUR).await;
    assert_has_all(bob, "start,ada").await;
}

#[tokio::test(start_paused = true)]
async fn a_lock_outlives_a_holder_that_has_died() {
    let cluster = cloud_and_laptops().await;
    let [_, ada, bob] = &cluster.nodes[..] else { unreachable!() };
    ada.act_on_claim("plan", 1, Action::Take(seconds(5))).await.unwrap();
    cluster.kill(1).await;

    let held = timeout(seconds(15), lock(bob, seconds(2))).await.unwrap();
    assert!(!held.left().is_zero());
}

#[tokio::test(start_paused = true)]
async fn a_worker_reads_what_the_author_of_its_task_has_written() {
    let cluster = cloud_and_laptops().await;
    let [_, ada, bob] = &cluster.nodes[..] else { unreachable!() };
    write_unseen(&cluster, ada, "ready").await;
    ada.queue("q").add(NewTask::new("read the plan")).await.unwrap();

    wake(&cluster).await;
    let attempt = bob.queue("q").take().await.unwrap();
    assert_has_all(bob, "ready").await;
    assert_eq!((attempt.task().missing_writes, attempt.task().attempts), (None, 1));
    attempt.finish("done").await.unwrap();
}

/// The cloud adds two tasks, and Ada does the first while the laptop sleeps.
async fn finish_first_of_two(cluster: &Cluster) {
    let [cloud, ada, _] = &cluster.nodes[..] else { unreachable!() };
    let tasks = vec![NewTask::new("x").id("a"), NewTask::new("x").id("b").after("a")];
    cloud.queue("q").add_all(tasks).await.unwrap();

    let attempt = ada.queue("q").take().await.unwrap();
    write_unseen(cluster, ada, "finished").await;
    attempt.finish("see the plan").await.unwrap();
    wake(cluster).await;
}

#[tokio::test(start_paused = true)]
async fn the_reader_of_a_result_reads_what_its_worker_has_written() {
    let cluster = cloud_and_laptops().await;
    finish_first_of_two(&cluster).await;

    let bob = &cluster.nodes[BOB];
    let task = bob.queue("q").wait("a").await.unwrap();
    assert_has_all(bob, "finished").await;
    assert_eq!(task.missing_writes, None);
}

#[tokio::test(start_paused = true)]
async fn a_worker_reads_what_the_workers_of_its_dependencies_have_written() {
    let cluster = cloud_and_laptops().await;
    finish_first_of_two(&cluster).await;

    let bob = &cluster.nodes[BOB];
    let attempt = bob.queue("q").take().await.unwrap();
    assert_has_all(bob, "finished").await;
    assert_eq!((&attempt.task().id[..], attempt.task().missing_writes), ("b", None));
}
