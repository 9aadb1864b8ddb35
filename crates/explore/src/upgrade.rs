//! A mesh that begins with an older protocol version, and is upgraded one machine at a time.

use std::sync::atomic::Ordering::Relaxed;

use knhk_mesh::PROTOCOL_VERSION;
use tokio::time::sleep;

use crate::cluster::Cluster;
use crate::faults::Faults;
use crate::node::Node;
use crate::random::up_to_ms;
use crate::rules::VERSION_FOLLOWS_MEMBERS;
use crate::timeline::note;

async fn version_at(node: &Node) -> Result<u8, String> {
    Ok(node.call(|mesh| async move { mesh.versions().await }).await?.mesh)
}

/// Restarts each of the first members with the newest version, beside the other faults.
pub(crate) async fn run(cluster: &Cluster, faults: &Faults) {
    let old = cluster.layout.protocol;
    for number in 0..cluster.layout.nodes {
        sleep(up_to_ms(16_000 / cluster.layout.nodes)).await;
        let _in_force = faults.begin().await;
        let node = cluster.node(number);

        for other in cluster.running() {
            let version = version_at(other).await.unwrap_or(old);
            // Later members may not have heard of `node` yet.
            if version > old && other.number < number && !node.is_gone() {
                VERSION_FOLLOWS_MEMBERS
                    .broken(format!("{other} uses version {version}, and {node} reads {old}"));
            }
        }

        note!("{node} is upgraded");
        node.is_outdated.store(false, Relaxed);
        node.stop().await;
        node.end_process();
    }
}

pub(crate) async fn check(cluster: &Cluster) {
    for node in cluster.members() {
        let check = || async {
            match version_at(node).await? {
                PROTOCOL_VERSION => Ok(()),
                version => Err(format!("{node} still uses version {version}")),
            }
        };
        VERSION_FOLLOWS_MEMBERS.eventually(check).await;
    }
}
