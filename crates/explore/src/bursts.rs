//! Many claims at once from one node: beyond the limit of open requests, while the leader is lost,
//! and while the link with it is replaced. The other faults pause.

use std::time::Duration;

use knhk_mesh::ClaimError;
use tokio::time::sleep;

use crate::cluster::Cluster;
use crate::healing;
use crate::network::LineFault;
use crate::node::Node;
use crate::random::{chance, one_of, up_to_ms};
use crate::rules::{BURSTS_ARE_SERVED, REQUESTS_ARE_RESENT};
use crate::timeline::note;
use crate::work::Workload;

/// The open requests that a leader takes from one node when its limits are shrunk.
const SHRUNKEN_LIMIT: usize = 128;

pub(crate) async fn inject(cluster: &'static Cluster, workload: &'static Workload) {
    healing::check_commits_resume(cluster).await;
    cluster.until_copied().await;
    let Some(leader) = cluster.leader().await else { return };
    let mut others = cluster.running();
    others.retain(|node| node.number != leader.number);
    let node = one_of(&others);

    replace_link(workload, node, leader).await;

    let distance = cluster.lines.impair(&[node.number], LineFault::DelayMs(one_of(&[50, 150])));
    // Timeouts follow the round-trip time, which has to be measured first.
    sleep(Duration::from_secs(2)).await;
    for count in [SHRUNKEN_LIMIT / 2, SHRUNKEN_LIMIT * 8] {
        let errors = workload.claim_at_once(node, count).await;
        let failed = errors.len();
        // Only those that have to wait for a permit may be refused.
        let may_be_busy = count - failed >= SHRUNKEN_LIMIT;
        if let Some(error) = errors.iter().find(|it| **it != ClaimError::Busy || !may_be_busy) {
            BURSTS_ARE_SERVED.broken(format!("{failed} of {count} claims fail at {node}: {error}"));
        }
    }

    let down = leader.keep_down();
    tokio::join!(workload.claim_at_once(node, SHRUNKEN_LIMIT * 3), async {
        sleep(up_to_ms(500)).await;
        if chance(0.5) {
            leader.kill();
        } else {
            leader.cut_power();
        }
        sleep(up_to_ms(3_000)).await;
    });
    drop((down, distance));
    healing::check_commits_resume(cluster).await;
    workload.check_burst().await;
}

/// Closes the link while claims wait for their commit.
async fn replace_link(workload: &'static Workload, node: &'static Node, leader: &Node) {
    let Some(&id) = leader.id.get() else { return };
    let usual = leader.machine.set_sync_time(Duration::from_millis(200));
    let closing = node.call(|mesh| async move {
        sleep(Duration::from_millis(50)).await;
        note!("closes its link with the leader");
        mesh.close_link(id).await;
        Ok::<_, String>(())
    });

    let (errors, _) = tokio::join!(workload.claim_at_once(node, 3), closing);
    leader.machine.set_sync_time(usual);
    if let Some(error) = errors.first() {
        REQUESTS_ARE_RESENT.broken(format!("at {node}: {error}"));
    }
}
