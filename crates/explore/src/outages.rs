//! The outage of a whole region, or of a zone if there is only one region. No operator acts, and
//! the other faults pause. The nodes return when the others have shown that they do without them.

use std::time::Duration;

use knhk_mesh::{Mesh, Presence};
use knhk_mesh_machine::now;
use tokio::time::sleep;

use crate::cluster::Cluster;
use crate::healing;
use crate::network::LineFault;
use crate::node::Node;
use crate::random::chance;
use crate::rules::{COPIES_ARE_SPREAD, OUTAGES_ARE_NOTICED, text};
use crate::timeline::note;
use crate::work::Workload;

const NOTICE_WITHIN: Duration = Duration::from_secs(60);

/// Takes a failure domain away. The mesh has three.
pub(crate) async fn inject(cluster: &'static Cluster, workload: &'static Workload) {
    healing::check_commits_resume(cluster).await;
    cluster.until_converged().await;
    cluster.until_copied().await;
    COPIES_ARE_SPREAD.eventually(|| check_voters(cluster)).await;
    workload.check_spread().await;
    // A node that has just started does not know yet that the others are there.
    sleep(Duration::from_secs(2)).await;

    let domain = cluster.layout.domain_of(cluster.leader_or_any().await.number);
    let is_lost = |node: &&Node| cluster.layout.domain_of(node.number) == domain;
    let (lost, survivors): (Vec<_>, Vec<_>) = cluster.members().into_iter().partition(is_lost);
    let lost_permanent = cluster.running().into_iter().filter(is_lost).count();
    if 2 * lost_permanent >= cluster.running().len() {
        note!("domain {domain} has half of the permanent members, so it stays");
        return;
    }

    note!("domain {domain} is lost");
    let began = now();
    let numbers = Vec::from_iter(lost.iter().map(|node| node.number));
    let _cut = cluster.lines.impair(&numbers, LineFault::Cut);
    let _down = Vec::from_iter(lost.iter().map(|node| node.keep_down()));
    if chance(0.7) {
        for node in &lost {
            node.cut_power();
        }
    }

    for node in &survivors {
        while let Err(why) = node.call(|mesh| check_noticed(mesh, lost.clone())).await {
            if now() > began + NOTICE_WITHIN {
                OUTAGES_ARE_NOTICED.broken(why);
            }
            sleep(Duration::from_secs(1)).await;
        }
    }
    workload.check_survivors(&survivors).await;
    note!("domain {domain} returns");
}

/// Voters move into each domain by themselves, some time after the other faults.
async fn check_voters(cluster: &Cluster) -> Result<(), String> {
    let leader = cluster.leader().await.ok_or("there is no leader")?;
    let group = leader.call(|mesh| async move { mesh.leaders().first().cloned().ok_or("none") });
    let voters = group.await?.voters;

    let domains = Vec::from_iter(voters.iter().map(|voter| cluster.domain_of(voter)));
    for domain in &domains {
        if 2 * domains.iter().filter(|other| *other == domain).count() >= domains.len() {
            return Err(format!("the voters are in the domains {domains:?}"));
        }
    }
    Ok(())
}

async fn check_noticed(mesh: Mesh, lost: Vec<&'static Node>) -> Result<(), String> {
    for member in mesh.member_states().await.map_err(text)? {
        let is_lost = lost.iter().any(|node| node.id.get() == Some(&member.id));
        if is_lost == (member.presence == Presence::Here) {
            return Err(format!("{} is {}", member.name, member.presence.name()));
        }
    }
    if mesh.health().await.map_err(text)?.problems.is_empty() {
        return Err("it reports no problem".into());
    }
    Ok(())
}
