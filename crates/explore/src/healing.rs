//! What has to become true once no fault is in force.

use std::time::Duration;

use knhk_mesh_machine::now;
use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::cluster::Cluster;
use crate::node::Node;
use crate::random::next_number;
use crate::rules::{COMMITS_RESUME, COPIES_MERGE, text};
use crate::timeline::note;
use crate::{operator, raft};

/// From the moment at which all nodes run and no fault is in force.
const COMMIT_WITHIN: Duration = Duration::from_secs(5);

async fn commit(node: &Node) -> Result<(), String> {
    let name = format!("healed-{}", next_number());
    node.call(|mesh| async move {
        let claim = mesh.claim(&name, Duration::from_secs(10)).await.map_err(text)?;
        claim.release().await.map_err(text)
    })
    .await
}

/// Checks that each member gets a commit soon after the faults.
pub(crate) async fn check_commits_resume(cluster: &Cluster) {
    // A member that lost power while it left finds out only at its next start that it is gone.
    for node in cluster.permanent() {
        node.until_running().await;
    }

    // A machine that is still joining may have lost its inviter.
    let mut members = cluster.permanent();
    members.retain(|node| node.number < cluster.layout.nodes);

    let healed = now();
    let mut commits = JoinSet::new();
    for node in members {
        commits.spawn(COMMITS_RESUME.within(COMMIT_WITHIN, move || commit(node)));
    }
    commits.join_all().await;
    note!("all commit again after {:.3} s", (now() - healed).as_secs_f64());
}

/// Waits until the log has one history again, and ends the exception for diverged copies.
pub(crate) async fn until_merged(cluster: &Cluster) {
    COPIES_MERGE.eventually(|| check_merged(cluster)).await;
    if cluster.losses.may_diverge() {
        cluster.losses.end_divergence();
        raft::restart_comparison();
    }
}

/// No copy waits for a merge, and every log applies the same new entry.
async fn check_merged(cluster: &Cluster) -> Result<(), String> {
    check_nothing_waits(cluster)?;
    for node in cluster.members() {
        commit(node).await?;
        node.call(|mesh| async move { mesh.region().claims("").await }).await?;
    }

    let last = raft::last_commit().ok_or("nothing is committed")?;
    sleep(Duration::from_millis(300)).await;
    for node in cluster.permanent() {
        if node.has_log() && !last.was_applied_by(node) {
            return Err(format!("the log of {node} does not follow the leader"));
        }
    }
    check_nothing_waits(cluster)
}

fn check_nothing_waits(cluster: &Cluster) -> Result<(), String> {
    if operator::is_recovering() {
        return Err("a recovery is running".into());
    }
    for node in cluster.permanent() {
        for path in node.machine.files().map_err(text)? {
            let name = path.to_string_lossy();
            if name.ends_with(".superseded") && !name.contains("region") {
                return Err(format!("{name} is not merged"));
            }
            if path.ends_with("restored") || path.ends_with("restored.contents") {
                return Err(format!("the backup of {node} is not merged"));
            }
        }
        if operator::list_to_merge(node).is_some() {
            return Err(format!("the list of {node} is not merged"));
        }
    }
    Ok(())
}
