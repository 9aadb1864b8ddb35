//! Recoveries at a learner that is no admin, with disks and restarts (ADR 0180).

use std::time::Duration;

use knhk_mesh::OLDEST_PROTOCOL_VERSION;
use knhk_mesh::tasks::NewTask;
use knhk_mesh_explore::cluster::Cluster;
use knhk_mesh_explore::network::LineFault;
use knhk_mesh_explore::node::Node;
use knhk_mesh_explore::plan::Layout;
use tokio::time::sleep;

const SECOND: Duration = Duration::from_secs(1);
/// Node 0 is the only voter, and node 2 a learner that is no admin.
const LAYOUT: Layout = Layout { has_one_voter: true, has_ordinary_member: true, ..Layout::of(3) };

async fn start(layout: Layout) -> &'static Cluster {
    let cluster = Cluster::start(layout).await;
    sleep(10 * SECOND).await;
    cluster.until_copied().await;
    cluster
}

async fn recover(node: &Node) -> Result<(), String> {
    node.call(|mesh| async move { mesh.recover_leaders(None).await }).await
}

async fn add_task(node: &Node) {
    node.call(|mesh| async move { mesh.queue("q").add(NewTask::new("body")).await }).await.unwrap();
}

simulated!(the_group_of_an_ordinary_learner_outlives_restarts_and_the_old_voter, 2, restarts);
async fn restarts() {
    let cluster = start(LAYOUT).await;
    add_task(cluster.node(1)).await;
    let cut = cluster.lines.impair(&[0], LineFault::Cut);
    sleep(5 * SECOND).await;
    add_task(cluster.node(0)).await;
    recover(cluster.node(2)).await.unwrap();
    add_task(cluster.node(2)).await;

    for number in [1, 2] {
        cluster.node(number).stop().await;
        cluster.node(number).until_running().await;
    }
    drop(cut);
    sleep(40 * SECOND).await;
    for node in cluster.members() {
        let counts = node.call(|mesh| async move { mesh.queue("q").counts().await }).await.unwrap();
        assert_eq!((counts.epoch, counts.total()), (1, 3), "{node}");
    }
}

simulated!(an_ordinary_learner_needs_an_admin_until_the_mesh_has_version_8, 1, version_7);
async fn version_7() {
    let cluster = start(Layout { protocol: OLDEST_PROTOCOL_VERSION, ..LAYOUT }).await;
    let _cut = cluster.lines.impair(&[0], LineFault::Cut);
    sleep(5 * SECOND).await;

    let refused = recover(cluster.node(2)).await.unwrap_err();
    assert!(refused.contains("only an admin or the operator's key"), "{refused}");
    recover(cluster.node(1)).await.unwrap();
}
