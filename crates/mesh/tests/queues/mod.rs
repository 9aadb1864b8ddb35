//! The calls of a queue and their errors, mostly at a lone voter without a disk, in virtual time.

mod inspection;
mod merging;
mod output;
mod subtasks;
mod waits;
mod workers;

use std::fmt::Debug;
use std::time::Duration;

use knhk_mesh::tasks::{NewTask, TaskError};
use knhk_mesh::transport::quic::faults::Network;
use knhk_mesh::{ClaimError, Mesh};
use knhk_mesh_testkit::{eventually, invited, over, virtual_clock};

const SECOND: Duration = Duration::from_secs(1);

async fn voter() -> Mesh {
    over(&Network::in_memory(1), 0).clock(virtual_clock()).found().join().await.unwrap()
}

/// The only voter, and a member that reaches it.
async fn voter_and_member(net: &Network) -> (Mesh, Mesh) {
    let clock = virtual_clock();
    let voter = over(net, 0).clock(clock.clone()).always_on(true).found().join().await.unwrap();
    let member = invited(over(net, 1).clock(clock), &voter).await;
    eventually(|| async { member.queues().await.is_ok() }).await;
    (voter, member)
}

/// A task whose body is its id.
fn task(id: &str) -> NewTask {
    NewTask::new(id).id(id)
}

/// Why a call was refused as invalid.
#[track_caller]
fn why_invalid<T: Debug>(result: Result<T, TaskError>) -> &'static str {
    match result {
        Err(TaskError::Leaders(ClaimError::Invalid(why))) => why,
        other => panic!("it was not refused as invalid: {other:?}"),
    }
}
