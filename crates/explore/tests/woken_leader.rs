//! A leader that has slept, was paused, or has a slow line answers nothing from its old table.
//! A step of its wall clock fails no request.

use std::time::Duration;

use knhk_mesh::Mesh;
use knhk_mesh::tasks::{NewTask, TaskError};
use knhk_mesh_explore::cluster::Cluster;
use knhk_mesh_explore::network::LineFault;
use knhk_mesh_explore::node::Node;
use knhk_mesh_explore::plan::Layout;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

const SECOND: Duration = Duration::from_secs(1);

/// Returns the cluster and its leader.
async fn start(layout: Layout) -> (&'static Cluster, &'static Node) {
    let cluster = Cluster::start(layout).await;
    sleep(10 * SECOND).await;
    (cluster, cluster.leader().await.unwrap())
}

async fn add_task(node: &Node, id: &'static str) {
    let added =
        node.call(|mesh| async move { mesh.queue("q").add(NewTask::new("x").id(id)).await });
    added.await.unwrap();
}

async fn read_task(node: &Node, id: &'static str) {
    node.call(|mesh| async move { mesh.queue("q").get(id).await.map(drop) }).await.unwrap();
}

/// Asks in several ways at once, and fails unless each answer says to try again.
async fn expect_no_answer(mesh: Mesh) -> Result<(), String> {
    let queue = mesh.queue("q");
    let (task, counts, tasks, claims) = tokio::join!(
        Box::pin(queue.get("meanwhile")),
        Box::pin(queue.counts()),
        Box::pin(queue.list(None, 0, 10)),
        Box::pin(mesh.claims("")),
    );

    let errors = [task.err(), counts.err(), tasks.err(), claims.err().map(TaskError::from)];
    if errors.iter().all(|error| error.as_ref().is_some_and(TaskError::is_transient)) {
        return Ok(());
    }
    Err(format!("it has answered: {errors:?}"))
}

simulated!(a_leader_that_has_slept_answers_nothing_from_its_old_table, 2, slept);
async fn slept() {
    let (cluster, leader) = start(Layout::of(3)).await;

    leader.machine.sleep();
    let cut = cluster.lines.impair(&[leader.number], LineFault::Cut);
    sleep(5 * SECOND).await;
    add_task(cluster.node((leader.number + 1) % 3), "meanwhile").await;

    leader.machine.wake();
    leader.call(expect_no_answer).await.unwrap();

    drop(cut);
    sleep(10 * SECOND).await;
    read_task(leader, "meanwhile").await;
}

simulated!(answers_from_before_a_pause_do_not_confirm_a_leader, 4, paused);
async fn paused() {
    let (cluster, leader) = start(Layout::of(3)).await;

    // On this line, a heartbeat or its answer is on its way for much of the time.
    let _slow = cluster.lines.impair(&[leader.number], LineFault::DelayMs(100));
    sleep(5 * SECOND).await;

    let wakes_at = Instant::now() + 6 * SECOND;
    leader.machine.pause(6 * SECOND);
    sleep(SECOND / 3).await;
    let _cut = cluster.lines.impair(&[leader.number], LineFault::Cut);
    sleep(4 * SECOND).await;
    add_task(cluster.node((leader.number + 1) % 3), "meanwhile").await;

    // By then, it has read the answers that waited in its socket.
    tokio::time::sleep_until(wakes_at + SECOND / 20).await;
    leader.call(expect_no_answer).await.unwrap();
}

simulated!(a_leader_whose_line_gets_slow_answers_nothing_from_its_old_table, 4, delayed);
async fn delayed() {
    let (cluster, leader) = start(Layout::of(3)).await;
    add_task(leader, "before").await;

    // The others elect a successor while their last answers are on their way to the leader.
    let _slow = cluster.lines.impair(&[leader.number], LineFault::DelayMs(700));
    let other = cluster.node((leader.number + 1) % 3);
    sleep(SECOND).await;
    add_task(other, "meanwhile").await;

    let mut reads = JoinSet::new();
    for _ in 0..40 {
        reads.spawn(leader.call(|mesh| async move { mesh.queue("q").list(None, 0, 10).await }));
        sleep(SECOND / 20).await;
    }
    let lists = Vec::from_iter(reads.join_all().await.into_iter().flatten());
    assert!(!lists.is_empty() && lists.iter().all(|tasks| tasks.len() == 2), "{lists:?}");
}

simulated!(a_long_round_trip_does_not_extend_the_lease_of_a_leader, 2, far_followers);
async fn far_followers() {
    let (cluster, _) = start(Layout::of(3)).await;
    let slow = [0, 1, 2].map(|number| cluster.lines.impair(&[number], LineFault::DelayMs(250)));
    sleep(30 * SECOND).await;
    let leader = cluster.leader().await.unwrap();
    let followers = [1, 2].map(|step| cluster.node((leader.number + step) % 3));

    // After a restart, they know no round trip, and wait for the shortest time.
    let _cut = cluster.lines.impair(&[leader.number], LineFault::Cut);
    drop(slow);
    for follower in followers {
        follower.kill();
    }
    for follower in followers {
        follower.until_running().await;
    }
    add_task(followers[0], "meanwhile").await;

    leader.call(expect_no_answer).await.unwrap();
}

simulated!(a_step_of_the_leaders_wall_clock_fails_no_request, 1, stepped);
async fn stepped() {
    let (cluster, leader) = start(Layout::of(3)).await;
    add_task(leader, "before").await;

    for offset_ms in [3_000, -1_000, 0] {
        leader.machine.set_clock_offset(offset_ms);
        read_task(leader, "before").await;
        sleep(SECOND).await;
    }
    assert_eq!(cluster.leader().await.unwrap().number, leader.number);

    // With its lease, the leader waits for no heartbeat.
    let began = Instant::now();
    for _ in 0..10 {
        read_task(leader, "before").await;
    }
    assert!(began.elapsed() < SECOND / 4, "{:?}", began.elapsed());
}

simulated!(a_single_voter_answers_at_once_after_a_sleep, 1, slept_alone);
async fn slept_alone() {
    let (_, voter) = start(Layout::of(1)).await;
    add_task(voter, "before").await;

    voter.machine.sleep();
    sleep(60 * SECOND).await;
    voter.machine.wake();

    let began = Instant::now();
    read_task(voter, "before").await;
    assert!(began.elapsed() < SECOND / 4, "{:?}", began.elapsed());
}
