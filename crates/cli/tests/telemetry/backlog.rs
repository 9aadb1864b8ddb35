//! The metrics by which an autoscaler sizes a pool of workers, in virtual time.

use std::sync::Arc;
use std::time::Duration;

use knhk_mesh::tasks::{NewTask, Rate, Throttle};
use knhk_mesh::transport::quic::faults::Network;
use knhk_mesh::{Mesh, config_file};
use knhk_mesh_telemetry::Telemetry;
use knhk_mesh_testkit::{MINUTE, eventually, invited, over, virtual_clock};
use tokio::time::sleep;

use super::sum;

const READY: &str = "mesh_task_state=\"ready\"";
const ACTIVE_LEADERS: &str = "mesh_leader_active{mesh_region=\"local\",mesh_scope=\"mesh\"}";

/// Three voters with ten tasks, and the sum of their metrics. The first one leads.
async fn start(net: &Network) -> ([Mesh; 3], Arc<Telemetry>) {
    let clock = virtual_clock();
    let node = |number| over(net, number).clock(clock.clone());
    let first = node(1).found().join().await.unwrap();
    let nodes = [first.clone(), invited(node(2), &first).await, invited(node(3), &first).await];
    eventually(|| async { first.leaders()[0].voters.len() == 3 }).await;
    sleep(MINUTE).await;

    let config = config_file::parse("test", "", &[], []).unwrap();
    let telemetry = Telemetry::start(config.observability, config.topology).await.unwrap();
    for node in &nodes {
        telemetry.observe(node).await.unwrap();
    }
    first.queue("q").add_all((0..10).map(|_| NewTask::new("x")).collect()).await.unwrap();
    (nodes, telemetry)
}

#[tokio::test(start_paused = true)]
async fn a_throttled_queue_shows_its_backlog_when_a_token_is_due_although_nothing_is_committed() {
    let ([node, _second, _third], telemetry) = start(&Network::in_memory(1)).await;
    let queue = node.queue("q");
    queue.set_throttle(Throttle::default().rate(Rate::new(1, MINUTE))).await.unwrap();
    queue.take().await.unwrap().finish("done").await.unwrap();

    sleep(MINUTE / 2).await;
    assert_eq!(sum(&telemetry.metrics(), READY), 0.0);
    sleep(MINUTE).await;
    assert_eq!(sum(&telemetry.metrics(), READY), 9.0);
}

#[tokio::test(start_paused = true)]
async fn a_leader_that_is_cut_off_exports_no_backlog() {
    let net = Network::in_memory(2);
    let ([leader, second, _third], telemetry) = start(&net).await;
    assert_eq!(leader.leaders()[0].leader, leader.node_id());

    net.cut([leader.local_addr()], false);
    sleep(Duration::from_secs(15)).await;
    second.queue("q").take().await.unwrap().finish("done").await.unwrap();
    sleep(Duration::from_secs(3)).await;

    let page = telemetry.metrics();
    assert_eq!([sum(&page, READY), sum(&page, ACTIVE_LEADERS)], [9.0, 1.0], "{page}");
}
