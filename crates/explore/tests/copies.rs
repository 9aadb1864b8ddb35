//! The copies of files and of long bodies are in different failure domains.

use std::collections::BTreeSet;
use std::time::Duration;

use knhk_mesh::Presence;
use knhk_mesh::tasks::{Payload, Purpose};
use knhk_mesh_explore::cluster::Cluster;
use knhk_mesh_explore::network::LineFault;
use knhk_mesh_explore::node::Node;
use knhk_mesh_explore::plan::Layout;
use tokio::time::{Instant, sleep};

const SECOND: Duration = Duration::from_secs(1);

async fn start(layout: Layout) -> &'static Cluster {
    let cluster = Cluster::start(layout).await;
    sleep(20 * SECOND).await;
    cluster
}

/// Stores a file and a long body, and requires a second copy of each. Returns the body.
async fn put(node: &Node) -> Payload {
    let stored = node.call(|mesh| async move {
        let file = mesh.put_file("f", &[1; 9_000][..], None).await.unwrap();
        let mut body = mesh.queue("q").create_payload(Purpose::Body).await.unwrap();
        body.write(&[2; 9_000]).await.unwrap();
        body.finish().await.map(|body| (body.file.name, [file.shortfall, body.shortfall]))
    });
    let (name, shortfalls) = stored.await.unwrap();
    assert_eq!(shortfalls, [None, None]);
    Payload::File(name)
}

/// The numbers of the nodes that have a content in this folder of their store.
fn holders(cluster: &Cluster, folder: &str) -> Vec<usize> {
    let mut holders = Vec::new();
    for node in cluster.members() {
        let entries = std::fs::read_dir(node.folder.join("files").join(folder));
        if entries.into_iter().flatten().any(|it| it.unwrap().path().extension().is_none()) {
            holders.push(node.number);
        }
    }
    holders
}

simulated!(a_copy_in_a_lost_region_is_replaced_in_a_third_one, 1, lost_region);
async fn lost_region() {
    let cluster = start(Layout { regions: 3, ..Layout::of(6) }).await;
    put(cluster.node(0)).await;
    for folder in ["mesh", "mesh-tasks"] {
        let holders = holders(cluster, folder);
        assert!(matches!(holders[..], [0, 1 | 2 | 4 | 5]), "{folder}: {holders:?}");
    }

    let _cut = cluster.lines.impair(&[0, 3], LineFault::Cut);
    sleep(130 * SECOND).await;
    let regions = BTreeSet::from_iter(holders(cluster, "mesh").iter().map(|number| number % 3));
    assert_eq!(regions, [0, 1, 2].into());
}

simulated!(a_body_is_read_in_a_third_region_as_soon_as_its_own_is_lost, 1, read_at_once);
async fn read_at_once() {
    let cluster = start(Layout { regions: 3, zones: 3, ..Layout::of(9) }).await;
    let body = put(cluster.node(0)).await;
    let third_region = 3 - holders(cluster, "mesh-tasks")[1] % 3;

    let _cut = cluster.lines.impair(&[0, 3, 6], LineFault::Cut);
    let reader = cluster.node(third_region);
    let read = reader.call(|mesh| async move { mesh.queue("q").read(&body).await });
    assert_eq!(read.await.unwrap(), [2; 9_000]);
}

simulated!(a_near_copy_acknowledges_a_put_and_repair_adds_a_far_one, 1, near_copy);
async fn near_copy() {
    let cluster = start(Layout { regions: 2, zones: 2, ..Layout::of(5) }).await;
    let cut = cluster.lines.impair(&[1, 3], LineFault::Cut);
    let began = Instant::now();
    put(cluster.node(0)).await;
    assert!(began.elapsed() < 7 * SECOND, "{:?}", began.elapsed());
    assert_eq!(holders(cluster, "mesh"), [0, 2], "node 4 is in the zone of node 0");
    assert_eq!(holders(cluster, "mesh-tasks"), [0, 2]);

    // The links end, and with them the requests of the put.
    sleep(60 * SECOND).await;
    drop(cut);
    sleep(30 * SECOND).await;
    assert!(holders(cluster, "mesh").iter().any(|number| number % 2 == 1));
}

simulated!(a_killed_ephemeral_node_is_offline_in_all_regions, 1, killed_ephemeral);
async fn killed_ephemeral() {
    let cluster = start(Layout { regions: 2, ..Layout::of(4) }).await;
    let job = cluster.add(true);
    job.until_running().await;
    cluster.until_converged().await;

    let _down = job.keep_down();
    job.kill();
    sleep(60 * SECOND).await;
    for number in 0..4 {
        let members = cluster.node(number).call(|mesh| async move { mesh.member_states().await });
        let mut offline = members.await.unwrap();
        offline.retain(|member| member.presence != Presence::Here);
        assert_eq!(Vec::from_iter(offline.iter().map(|it| Some(&it.id))), [job.id.get()]);
    }
}
