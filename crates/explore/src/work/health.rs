//! Compares what a node reports with what it can do.

use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use knhk_mesh::{Problem, WriteError};
use knhk_mesh_machine::now;
use tokio::time::{sleep, timeout};

use super::agent::Agent;
use crate::node::address_of;
use crate::plan::Fault;
use crate::random::next_number;
use crate::report::OVERLOADS;
use crate::rules::{NO_CLOCK_IS_BLAMED, OTHERS_ARE_SYNCED, PROBLEMS_ARE_REPORTED, text};
use crate::timeline::note;

const CHECK_EVERY: Duration = Duration::from_secs(4);
/// The 5 s of the manual, and the time of the sync itself.
const SYNC_OTHERS_WITHIN: Duration = Duration::from_secs(7);
/// So many checks in a row may fail while the node reports nothing.
const MAX_SILENT_FAILURES: u32 = 3;

pub(super) async fn run(agent: Agent) {
    let mut reported: Vec<&str> = Vec::new();
    let mut silent_failures = 0;
    loop {
        sleep(CHECK_EVERY).await;
        let Ok(health) = agent.mesh.health().await else { return };
        check_clocks(&agent, &health.problems);
        note_losses(&agent, &health.problems);
        check_others_synced(&agent);
        if health.load.is_overloaded && !reported.contains(&"overloaded") {
            OVERLOADS.fetch_add(1, Relaxed);
        }

        let names = Vec::from_iter(health.problems.iter().map(Problem::name));
        if names != reported {
            note!("problems: {names:?}");
            reported = names;
        }
        if reported.contains(&"unreached") && agent.cluster.all().iter().any(|it| it.is_gone()) {
            note!("its inviter may be gone, so the operator names the other members");
            let addresses = agent.cluster.running().into_iter().map(|node| address_of(node.number));
            let _ = agent.mesh.set_seeds(addresses);
        }
        if !reported.is_empty() || agent.node.is_stopping.load(Relaxed) {
            silent_failures = 0;
            continue;
        }

        let probe = async {
            probe_write(&agent).await?;
            agent.mesh.claims("probe").await.map_err(text)
        };
        match timeout(2 * CHECK_EVERY, probe).await {
            Ok(Ok(_)) => silent_failures = 0,
            failure if silent_failures == MAX_SILENT_FAILURES => {
                PROBLEMS_ARE_REPORTED
                    .broken(format!("{} reports nothing: {failure:?}", agent.node));
            }
            _ => silent_failures += 1,
        }
    }
}

/// Without this, a node that never synced them would only make more losses look allowed.
fn check_others_synced(Agent { node, plan, .. }: &Agent) {
    let delays = [Fault::SlowDisk, Fault::FullDisk, Fault::Pause];
    if !plan.faults.iter().any(|fault| delays.contains(fault))
        && let Some(since) = node.machine.unsynced_since(&node.folder.join("others.log"))
        && now() > since + SYNC_OTHERS_WITHIN
    {
        OTHERS_ARE_SYNCED.broken(format!("{node} has not synced a write of {since:.3?}"));
    }
}

fn note_losses(agent: &Agent, problems: &[Problem]) {
    if problems.iter().any(|problem| problem.name() == "writes_displaced") {
        agent.losses.note_reported_loss(agent.node.number);
    }
}

pub(super) async fn note_reports(agent: Agent) -> Result<(), String> {
    note_losses(&agent, &agent.mesh.health().await.map_err(text)?.problems);
    Ok(())
}

/// A node with shrunken pools of slots may be full, although its health shows the usual quota.
async fn probe_write(agent: &Agent) -> Result<(), String> {
    match agent.mesh.set(format!("probe-{}", agent.node), "").await {
        Err(WriteError::QuotaExceeded { .. }) if agent.plan.layout.slots_per_pool < u32::MAX => {
            Ok(())
        }
        result => result.map(drop).map_err(text),
    }
}

fn check_clocks(agent: &Agent, problems: &[Problem]) {
    if agent.plan.faults.contains(&Fault::ClockStep) {
        return;
    }

    for problem in problems {
        let is_refusal = matches!(problem, Problem::WritesRefused(WriteError::WrongClock { .. }));
        if is_refusal || matches!(problem.name(), "wrong_clock" | "peer_clock") {
            NO_CLOCK_IS_BLAMED.broken(format!("{} reports: {problem}", agent.node));
        }
    }
}

/// After the faults, every node writes and claims.
pub(super) async fn check_work(agent: Agent) -> Result<(), String> {
    let name = format!("last-{}", next_number());
    probe_write(&agent).await?;
    match agent.mesh.claim(&name, Duration::from_secs(10)).await {
        Ok(claim) => claim.release().await.map_err(text),
        Err(error) => Err(format!("{error}; {:?}", agent.mesh.claims_obstacle().await)),
    }
}

/// Only a disaster leaves something for a person to do.
pub(super) async fn check_no_problem(agent: Agent) -> Result<(), String> {
    for problem in agent.mesh.health().await.map_err(text)?.problems {
        let is_expected = match problem.name() {
            "set_aside" | "damaged_file" => agent.node.is_damaged.load(Relaxed),
            "unmerged" | "writes_displaced" => !agent.plan.disasters.is_empty(),
            // The only member waits an hour before it trusts a clock that went back.
            "wrong_clock" => agent.cluster.running().len() == 1,
            // The nodes see how full the real disk is.
            "quota" => matches!(problem.subject(), "disk" | "inodes"),
            _ => false,
        };
        if !is_expected {
            return Err(format!("it still reports {problem:?}"));
        }
    }
    Ok(())
}
