//! Two always-on machines and a laptop are three voters, and outlive the loss of any one.

use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use knhk_mesh::Mesh;
use knhk_mesh::tasks::{NewTask, TaskError};
use knhk_mesh_explore::cluster::Cluster;
use knhk_mesh_explore::network::LineFault;
use knhk_mesh_explore::node::Node;
use knhk_mesh_explore::plan::Layout;
use tokio::time::{Instant, sleep};

use crate::voters::noise;

const SECOND: Duration = Duration::from_secs(1);
const LAPTOP: usize = 2;
const TASKS: usize = 60;

/// Node 0 leads, and the laptop has a round trip of 40 ms to the others.
async fn start() -> &'static Cluster {
    let cluster = Cluster::start(Layout { has_two_always_on: true, ..Layout::of(3) }).await;
    std::mem::forget(cluster.lines.impair(&[LAPTOP], LineFault::DelayMs(20)));
    sleep(10 * SECOND).await;
    cluster.until_copied().await;
    assert_eq!(voters(cluster, 0).await, [0, 1, LAPTOP]);
    assert_eq!(leader(cluster).await, 0);
    cluster
}

/// The numbers of the voters, as the node `at` knows them.
async fn voters(cluster: &Cluster, at: usize) -> Vec<usize> {
    let group = cluster.node(at).call(|mesh| async move { mesh.leaders().pop().ok_or("none") });
    let ids = group.await.unwrap().voters;

    let mut voters = cluster.members();
    voters.retain(|node| ids.contains(node.id.get().unwrap()));
    assert_eq!(voters.len(), ids.len(), "a voter is gone");
    voters.iter().map(|node| node.number).collect()
}

async fn leader(cluster: &Cluster) -> usize {
    cluster.leader().await.unwrap().number
}

/// Some bodies are long enough to become files.
fn body(number: usize) -> Vec<u8> {
    noise(number, if number.is_multiple_of(10) { 50_000 } else { 100 })
}

/// Adds the tasks, and starts a worker on each machine. Returns when some tasks are done.
async fn begin_job(cluster: &Cluster) {
    let added = cluster.node(0).call(|mesh| async move {
        for number in 0..TASKS {
            mesh.queue("job").add(NewTask::new(body(number)).id(number.to_string())).await?;
        }
        Ok::<_, TaskError>(())
    });
    added.await.unwrap();

    for number in 0..3 {
        let started = cluster.node(number).call(|mesh| async move {
            tokio::spawn(async move {
                loop {
                    // An attempt fails if its lease has ended, and the task then runs again.
                    let _ = Box::pin(echo(&mesh)).await;
                }
            });
            Ok::<_, String>(())
        });
        started.await.unwrap();
    }
    sleep(5 * SECOND).await;
}

/// Does one task, whose result is its body.
async fn echo(mesh: &Mesh) -> Result<(), TaskError> {
    let queue = mesh.queue("job");
    let attempt = queue.take().await?;
    let body = queue.read(&attempt.task().body).await?;
    sleep(2 * SECOND).await;
    attempt.finish(body).await
}

async fn assert_job_ends_whole(node: &Node) {
    let results = node.call(|mesh| async move {
        let queue = mesh.queue("job");
        assert!(queue.counts().await?.waiting > 0, "the job has ended before the loss");
        let ended = tokio::time::timeout(300 * SECOND, queue.wait_until_empty()).await;
        assert_eq!(ended.unwrap()?.done, TASKS as u64);

        let mut results = Vec::new();
        for number in 0..TASKS {
            let task = queue.get(&number.to_string()).await?;
            results.push(queue.read(&task.result.unwrap()).await?);
        }
        Ok::<_, TaskError>(results)
    });
    assert!(results.await.unwrap().into_iter().eq((0..TASKS).map(body)));
}

async fn commit(node: &Node) -> Result<(), String> {
    let name = format!("{node}-{:?}", knhk_mesh_machine::now());
    node.call(|mesh| async move { mesh.claim(&name, 30 * SECOND).await?.release().await }).await
}

/// Checks that each permanent member gets a commit within 5 s from now.
async fn assert_commits_resume(cluster: &Cluster) {
    let began = Instant::now();
    for node in cluster.members().into_iter().filter(|node| !node.is_ephemeral) {
        while let Err(error) = commit(node).await {
            assert!(began.elapsed() < 60 * SECOND, "{error}");
        }
    }
    assert!(began.elapsed() < 5 * SECOND, "{:?}", began.elapsed());
}

simulated!(a_job_outlives_the_leading_machine, 3, lose_while_awake::<0>);
simulated!(a_job_outlives_the_other_always_on_machine, 1, lose_while_awake::<1>);
simulated!(a_job_outlives_the_laptop, 1, lose_while_awake::<LAPTOP>);
async fn lose_while_awake<const LOST: usize>() {
    let cluster = start().await;
    begin_job(cluster).await;

    cluster.node(LOST).kill_for_good();
    assert_commits_resume(cluster).await;
    assert_job_ends_whole(cluster.members()[0]).await;
    assert_ne!(leader(cluster).await, LAPTOP);
}

simulated!(a_job_without_its_leader_goes_on_when_the_laptop_wakes, 2, lose_while_asleep::<0>);
simulated!(a_job_without_its_follower_goes_on_when_the_laptop_wakes, 2, lose_while_asleep::<1>);
async fn lose_while_asleep<const LOST: usize>() {
    let cluster = start().await;
    let [survivor, laptop] = [1 - LOST, LAPTOP].map(|number| cluster.node(number));
    begin_job(cluster).await;

    // It sleeps for longer than a voter keeps its seat beside a spare.
    laptop.machine.sleep();
    let cut = cluster.lines.impair(&[LAPTOP], LineFault::Cut);
    for _ in 0..35 {
        commit(survivor).await.unwrap();
        sleep(SECOND).await;
    }

    cluster.node(LOST).kill_for_good();
    sleep(120 * SECOND).await;
    commit(survivor).await.unwrap_err();

    drop(cut);
    laptop.machine.wake();
    assert_commits_resume(cluster).await;
    assert_job_ends_whole(laptop).await;
}

/// How the laptop can reach the surviving voter after the loss of their relay.
const DIRECTLY: bool = true;
const BY_ANOTHER_RELAY: bool = false;

simulated!(a_laptop_dials_when_the_leader_was_its_relay, 2, lose_relay::<0, DIRECTLY>);
simulated!(a_laptop_dials_when_the_follower_was_its_relay, 2, lose_relay::<1, DIRECTLY>);
simulated!(another_relay_replaces_the_leader, 2, lose_relay::<0, BY_ANOTHER_RELAY>);
simulated!(another_relay_replaces_the_follower, 2, lose_relay::<1, BY_ANOTHER_RELAY>);
async fn lose_relay<const LOST: usize, const IS_DIRECT: bool>() {
    let cluster = start().await;
    let mut cut = Some(cluster.lines.impair(&[LAPTOP], LineFault::CutFrom(1 - LOST)));
    sleep(90 * SECOND).await;
    if !IS_DIRECT {
        cluster.add(true).until_running().await;
    }
    begin_job(cluster).await;

    cluster.node(LOST).kill_for_good();
    if IS_DIRECT {
        cut.take();
    }
    assert_commits_resume(cluster).await;
    assert_job_ends_whole(cluster.node(LAPTOP)).await;
}

simulated!(a_laptop_that_wins_an_election_hands_over_and_may_sleep, 2, laptop_wins);
async fn laptop_wins() {
    let cluster = start().await;
    let [first, laptop] = [0, LAPTOP].map(|number| cluster.node(number));

    // Only the laptop has the newest entry, so only it can win.
    let cut = cluster.lines.impair(&[1], LineFault::Cut);
    commit(first).await.unwrap();
    let down = first.keep_down();
    first.kill();
    drop(cut);
    while leader(cluster).await == 0 {
        sleep(SECOND / 10).await;
    }
    assert_eq!(leader(cluster).await, LAPTOP);

    drop(down);
    sleep(5 * SECOND).await;
    assert_ne!(leader(cluster).await, LAPTOP);

    laptop.machine.sleep();
    let began = Instant::now();
    commit(first).await.unwrap();
    assert!(began.elapsed() < SECOND / 10, "{:?}", began.elapsed());
}

simulated!(a_laptop_gets_no_leadership_for_being_near, 3, laptop_is_near);
async fn laptop_is_near() {
    let cluster = start().await;

    // Both followers are nearer to a majority, and their random ids decide which is asked first.
    let _far = cluster.lines.impair(&[0], LineFault::DelayMs(150));
    for _ in 0..120 {
        assert_ne!(leader(cluster).await, LAPTOP);
        sleep(SECOND / 2).await;
    }
    assert_eq!(leader(cluster).await, 1);
}

simulated!(
    restarts_while_the_laptop_sleeps_stop_no_commit_and_leave_three_voters,
    3,
    restart_while_asleep
);
async fn restart_while_asleep() {
    let cluster = start().await;
    cluster.node(LAPTOP).machine.sleep();
    let cut = cluster.lines.impair(&[LAPTOP], LineFault::Cut);
    sleep(60 * SECOND).await;

    for number in [0, 1] {
        let down = cluster.node(number).keep_down();
        cluster.node(number).stop().await;
        commit(cluster.node(1 - number)).await.unwrap();
        sleep(60 * SECOND).await;
        drop(down);
        sleep(10 * SECOND).await;
        assert_eq!(voters(cluster, 0).await, [0, 1, LAPTOP]);
    }

    cluster.node(0).kill_for_good();
    sleep(60 * SECOND).await;
    drop(cut);
    cluster.node(LAPTOP).machine.wake();
    assert_commits_resume(cluster).await;
}

simulated!(a_sleeping_learner_gets_no_seat_from_a_voter_whose_disk_went_back, 2, disk_goes_back);
async fn disk_goes_back() {
    let cluster = start().await;
    let [first, second, laptop] = [0, 1, LAPTOP].map(|number| cluster.node(number));

    let cut = cluster.lines.impair(&[LAPTOP], LineFault::Cut);
    sleep(10 * SECOND).await;
    let down = first.keep_down();
    first.stop().await;
    drop(cut);
    sleep(30 * SECOND).await;
    assert_eq!(voters(cluster, 1).await, [1]);

    // Only the laptop keeps this task.
    let snapshot = second.machine.snapshot().unwrap();
    let task = NewTask::new("").id("acknowledged");
    second.call(|mesh| async move { mesh.queue("job").add(task).await }).await.unwrap();
    laptop.machine.sleep();
    let cut = cluster.lines.impair(&[LAPTOP], LineFault::Cut);
    second.kill();
    second.machine.roll_back(&snapshot).unwrap();

    drop(down);
    sleep(60 * SECOND).await;
    assert_eq!(voters(cluster, 1).await, [1]);
    commit(first).await.unwrap();

    drop(cut);
    laptop.machine.wake();
    sleep(60 * SECOND).await;
    assert_eq!(voters(cluster, 1).await, [0, 1, LAPTOP]);
    first.call(|mesh| async move { mesh.queue("job").get("acknowledged").await }).await.unwrap();
}

simulated!(a_leader_that_stops_is_followed_by_the_other_always_on_voter, 4, leader_stops);
async fn leader_stops() {
    let cluster = start().await;
    for number in [0, 1] {
        let down = cluster.node(number).keep_down();
        cluster.node(number).stop().await;

        // A laptop that had won would still lead now.
        sleep(SECOND / 2).await;
        assert_eq!(leader(cluster).await, 1 - number);
        drop(down);
        sleep(10 * SECOND).await;
    }
}

simulated!(the_third_voter_gets_its_seat_at_the_end_of_a_rolling_upgrade, 1, rolling_upgrade);
async fn rolling_upgrade() {
    let layout = Layout { has_two_always_on: true, protocol: 7, ..Layout::of(3) };
    let cluster = Cluster::start(layout).await;
    sleep(10 * SECOND).await;

    for node in cluster.members() {
        assert_eq!(voters(cluster, 0).await.len(), 1);
        node.is_outdated.store(false, Relaxed);
        node.stop().await;
        sleep(30 * SECOND).await;
    }
    assert_eq!(voters(cluster, 0).await, [0, 1, LAPTOP]);
}

simulated!(the_seat_of_a_lost_laptop_goes_to_the_next_member, 1, laptop_is_replaced);
async fn laptop_is_replaced() {
    let cluster = start().await;
    cluster.node(LAPTOP).kill_for_good();
    sleep(60 * SECOND).await;

    let next = cluster.add(false);
    sleep(10 * SECOND).await;
    assert_eq!(voters(cluster, 0).await, [0, 1, next.number]);

    // An always-on voter keeps its seat, and a new laptop does not wait for it.
    let _down = cluster.node(1).keep_down();
    cluster.node(1).kill();
    let spare = cluster.add(false);
    sleep(60 * SECOND).await;
    assert_eq!(voters(cluster, 0).await, [0, 1, next.number]);
    let health = spare.call(|mesh| async move { mesh.health().await }).await.unwrap();
    assert!(health.initial_sync().is_none(), "{health:?}");
}
