//! The run of one seed: faults, healing, and the check of all that was acknowledged.

use std::time::Duration;

use knhk_mesh::PROTOCOL_VERSION;
use tokio::time::sleep;

use crate::cluster::Cluster;
use crate::faults::Faults;
use crate::plan::{Kind, Plan};
use crate::random::{chance, up_to_ms};
use crate::timeline::note;
use crate::work::{self, Workload};
use crate::{absences, bursts, disasters, healing, outages, raft, replacement, residency, upgrade};

/// The scenario of `make explore`.
pub async fn random_run() {
    let plan: &Plan = Box::leak(Box::new(Plan::draw()));
    note!("{plan:?}");
    let cluster = Cluster::new(plan.layout.clone());
    raft::observe(cluster, matches!(plan.kind, Kind::Disasters | Kind::Replacement));
    if plan.kind == Kind::Replacement {
        replacement::run(cluster).await;
        return cluster.lines.hash_datagrams();
    }
    cluster.add(false).until_running().await;
    if plan.kind == Kind::Region {
        residency::prepare(cluster).await;
    }
    cluster.grow().await;
    if plan.kind == Kind::Absences {
        absences::run(cluster).await;
        return cluster.lines.hash_datagrams();
    }
    if plan.kind == Kind::RollingRestart {
        sleep(Duration::from_secs(5)).await;
    }
    let workload = Workload::start(cluster, plan).await;

    note!("==== the faults begin");
    let faults = Faults::start(cluster, plan);
    if plan.layout.protocol < PROTOCOL_VERSION {
        tokio::join!(main_event(cluster, faults, workload), upgrade::run(cluster, faults));
    } else {
        main_event(cluster, faults, workload).await;
    }
    let _ended = faults.suspend().await;
    if !matches!(plan.kind, Kind::RollingRestart | Kind::TopicBursts) && chance(0.4) {
        // The checks then see only what the disks have, and often the table of another voter.
        faults.black_out(Duration::ZERO).await;
    }

    note!("==== the faults have ended");
    workload.wind_down();
    healing::check_commits_resume(cluster).await;
    cluster.until_converged().await;

    note!("==== the final checks begin");
    upgrade::check(cluster).await;
    workload.check().await;
    if plan.kind == Kind::Region {
        residency::check(cluster);
    }
    cluster.lines.hash_datagrams();
}

/// What happens beside the faults.
async fn main_event(
    cluster: &'static Cluster,
    faults: &'static Faults,
    workload: &'static Workload,
) {
    let plan = faults.plan;
    match plan.kind {
        Kind::Disasters => {
            sleep(Duration::from_secs(2) + up_to_ms(5_000)).await;
            disasters::inject(&plan.disasters, cluster, faults, workload).await;
            sleep(Duration::from_secs(3)).await;
        }
        Kind::Outage => {
            sleep(Duration::from_secs(3) + up_to_ms(5_000)).await;
            let _pause = faults.suspend().await;
            outages::inject(cluster, workload).await;
        }
        Kind::ClaimBursts => {
            let _pause = faults.suspend().await;
            sleep(Duration::from_secs(3)).await;
            bursts::inject(cluster, workload).await;
        }
        Kind::Rights => work::administer_guest(cluster, plan).await,
        Kind::Absences | Kind::Replacement => {}
        Kind::Faults | Kind::Region | Kind::RollingRestart | Kind::TopicBursts => {
            sleep(plan.duration).await;
        }
    }
}
