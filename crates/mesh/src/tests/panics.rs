//! Injects panics into the tasks of a voter, and checks what the node logs, reports and does.

use std::time::Duration;

use knhk_mesh_base::future::boxed;
use knhk_mesh_base::simulation::injected;
use knhk_mesh_core::identity::Scope;
use knhk_mesh_leaders::ClaimError;
use knhk_mesh_testkit::refusals::{capture_errors, logged_once};
use openraft::storage::{RaftSnapshotBuilder, RaftStateMachine};
use tempfile::TempDir;
use tokio::time::sleep;

use super::{nodes, until};
use crate::transport::memory::MemoryHub;
use crate::{Mesh, Problem, TransportKind};

const HOUR: Duration = Duration::from_secs(3_600);

pub(super) fn inject_panic(node: &Mesh, name: &'static str) {
    assert!(injected::panic_in(name, node.node_id().0));
}

/// Restarts the voter of `node` by a panic, and runs `meanwhile` while the node has none.
pub(super) async fn restart_voter(node: &Mesh, meanwhile: impl AsyncFnOnce()) {
    let voters = &node.inner.queues.leaders.voters;
    inject_panic(node, "log compaction");
    until(async || voters.voter(Scope::Mesh).is_none()).await;
    meanwhile().await;
    until(async || voters.voter(Scope::Mesh).is_some()).await;
}

async fn problems(node: &Mesh) -> Vec<Problem> {
    node.recent_health().await.unwrap().problems
}

/// Waits until the log and the health report have the name and the text of the panic.
pub(super) async fn await_report(node: &Mesh, part: &'static str, restarts: bool) {
    let expected = Problem::PartFailed { part, cause: "panic: injected".into(), restarts };
    until(async || problems(node).await.contains(&expected)).await;
    // The file is written on another thread, whose log the test kit does not capture.
    if part != "Raft log file" {
        logged_once(&["a part of the node has failed", part, "panic: injected"]);
    }
    assert_eq!(node.inner.queues.leaders.diagnostics.own_disk(Scope::Mesh), None);
}

#[tokio::test(start_paused = true)]
async fn a_panic_in_a_task_of_a_voter_is_named_and_the_voter_restarts_with_its_seat_and_claims() {
    capture_errors();
    injected::allow_panics();
    for count in [1, 3] {
        let folder = TempDir::new().unwrap();
        let nodes = nodes(&folder, count).await;
        let voters = &nodes[0].inner.queues.leaders.voters;
        let seats = voters.voter(Scope::Mesh).unwrap().seats();
        let _before = nodes[0].claim("before", HOUR).await.unwrap();

        for part in ["log compaction", "Raft proposals", "Raft", "Raft log file"] {
            if part == "Raft" {
                // openraft runs this function in its own task.
                voters.voter(Scope::Mesh).unwrap().raft.external_request(|_| panic!("injected"));
            } else if part == "Raft log file" {
                let log = voters.voter(Scope::Mesh).unwrap().log.clone();
                log.store::<()>(|_| panic!("injected")).await.unwrap_err();
            } else {
                inject_panic(&nodes[0], part);
            }
            await_report(&nodes[0], part, true).await;

            until(async || voters.log_fault(Scope::Mesh).is_none()).await;
            assert_eq!(voters.voter(Scope::Mesh).unwrap().seats(), seats);
            until(async || nodes[0].check_claims().await.unwrap().obstacle.is_none()).await;
            nodes[0].claim(part, HOUR).await.unwrap().done().await.unwrap();
            assert!(matches!(nodes[0].claim("before", HOUR).await, Err(ClaimError::Taken(_))));
        }

        sleep(Duration::from_secs(60)).await;
        assert!(problems(&nodes[0]).await.iter().all(|problem| problem.name() != "part_failed"));
    }
}

#[tokio::test(start_paused = true)]
async fn a_voter_without_a_data_folder_keeps_its_claims_after_a_panic_and_the_problem_stays() {
    capture_errors();
    injected::allow_panics();
    let node = Mesh::builder().transport(TransportKind::Memory(MemoryHub::default()));
    let node = node.join().await.unwrap();
    node.init_leaders(None).await.unwrap();
    let _before = node.claim("before", HOUR).await.unwrap();

    inject_panic(&node, "log compaction");
    sleep(Duration::from_secs(120)).await;

    await_report(&node, "log compaction", false).await;
    assert!(matches!(node.claim("before", HOUR).await, Err(ClaimError::Taken(_))));
}

#[tokio::test(start_paused = true)]
async fn a_panic_in_the_node_task_is_logged_and_stops_the_node() {
    capture_errors();
    let folder = TempDir::new().unwrap();
    let node = nodes(&folder, 1).await.remove(0);

    assert_eq!(node.inner.handle.read(|_| panic!("injected")).await, None::<()>);

    logged_once(&["node task", "panic: injected"]);
    assert!(node.health().await.is_err());
    node.close().await;
}

#[tokio::test(start_paused = true)]
async fn a_table_whose_change_was_interrupted_by_a_panic_is_neither_saved_nor_copied() {
    let folder = TempDir::new().unwrap();
    let node = nodes(&folder, 1).await.remove(0);
    let voters = &node.inner.queues.leaders.voters;
    let mut log = voters.voter(Scope::Mesh).unwrap().log.clone();

    let entries = std::iter::from_fn(|| panic!("injected"));
    assert!(node.background().catch("apply", boxed(log.apply(entries))).await.is_none());

    assert!(log.build_snapshot().await.is_err());
    assert!(voters.own_copy(Scope::Mesh).await.is_err());
}
