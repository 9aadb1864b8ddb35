//! The run of one seed: faults, healing, and the check of all that was acknowledged.

use std::time::Duration;

use knhk_mesh_machine::now;
use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::cluster::Cluster;
use crate::disasters;
use crate::faults::Faults;
use crate::plan::Plan;
use crate::random::chance;
use crate::residency;
use crate::timeline::note;
use crate::work::Workload;

const FAULTS_LAST: Duration = Duration::from_secs(60);

/// The scenario of `make explore`.
pub async fn random_run() {
    let plan: &Plan = Box::leak(Box::new(Plan::draw()));
    note!("{plan:?}");
    let cluster = Cluster::found(plan.layout.clone()).await;
    if plan.is_regional {
        residency::prepare(cluster).await;
    }
    cluster.grow().await;
    if plan.is_rolling_restart {
        sleep(Duration::from_secs(5)).await;
    }
    let workload = Workload::start(cluster, plan).await;

    note!("==== the faults begin");
    let faults: &Faults = Box::leak(Box::new(Faults::new(cluster, plan)));
    let mut injectors = JoinSet::new();
    for _ in 0..plan.concurrent_faults {
        injectors.spawn(faults.inject_until(now() + FAULTS_LAST));
    }
    if let Some(disaster) = plan.disaster {
        disasters::strike(disaster, cluster, faults, workload).await;
    }
    injectors.join_all().await;
    if !plan.is_rolling_restart && !plan.has_bursts && chance(0.5) {
        // The checks then see only what the disks have, and often the table of another voter.
        faults.black_out(Duration::ZERO).await;
    }

    note!("==== the faults have ended");
    workload.wind_down();
    cluster.until_converged().await;

    note!("==== the final checks begin");
    workload.check().await;
    if plan.is_regional {
        residency::check(cluster);
    }
    cluster.lines.hash_datagrams();
}
