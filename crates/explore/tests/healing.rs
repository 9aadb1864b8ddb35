//! How soon claims work again after a fault has ended.

use std::time::Duration;

use knhk_mesh_explore::cluster::Cluster;
use knhk_mesh_explore::network::LineFault;
use knhk_mesh_explore::node::Node;
use knhk_mesh_explore::plan::Layout;
use knhk_mesh_explore::rules::COMMITS_RESUME;
use tokio::time::{sleep, timeout};

const SECOND: Duration = Duration::from_secs(1);

async fn claim(node: &Node) -> Result<(), String> {
    let name = format!("at-{}", knhk_mesh_machine::now().as_millis());
    node.call(|mesh| async move { mesh.claim(&name, 10 * SECOND).await.map(drop) }).await
}

simulated!(a_node_reaches_the_leader_in_another_region_soon_after_a_cut, 1, cut_between_regions);
async fn cut_between_regions() {
    let cluster = Cluster::start(Layout { regions: 2, has_one_voter: true, ..Layout::of(2) }).await;
    let node = cluster.node(1);

    // One of these ends early in a long pause between two of QUIC's retransmissions.
    for seconds in [12, 16, 20, 24] {
        cluster.until_copied().await;
        let cut = cluster.lines.impair(&[1], LineFault::Cut);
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
