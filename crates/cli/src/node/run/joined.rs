//! Checks that `join` has made the node a member. A pass alone does not show that: the mesh may
//! have removed the node, or its inviter.

use std::path::Path;
use std::time::Duration;

use knhk_mesh::{Mesh, Problem};
use knhk_mesh_core::node::Phase;
use tokio::time::{Instant, sleep};

use crate::control::former_member;
use crate::failure::{Failure, Local, exit};

/// How long `join` waits for the answer of a member. The node keeps trying afterwards.
const TIMEOUT: Duration = Duration::from_secs(5);
/// A refusal counts after this time, because other members may still accept the node.
const REFUSAL_GRACE: Duration = Duration::from_secs(2);
/// How long a retired node may take to list the tasks and claims of its log.
const LISTING_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Returns false if the node was retired. It has then handed over its records and stopped, and the
/// machine can join as a new member.
///
/// # Errors
/// The mesh refuses the node, which has stopped.
pub(super) async fn confirm(mesh: &Mesh, folder: Option<&Path>) -> Result<bool, Failure> {
    let help = match exclusion(mesh).await {
        None => return Ok(true),
        Some(Problem::Retired) => {
            end_retired(mesh, folder).await;
            return Ok(false);
        }
        Some(Problem::Frozen) => {
            "it is frozen. Run `knhk-mesh unfreeze` on an admin, and `knhk-mesh up` here"
        }
        Some(Problem::Removed) => {
            "it was denied. Move its data folder away, and join with a new invitation"
        }
        Some(_) => {
            "it was denied or frozen, or its inviter is no longer a member. Ask a member for a new \
             invitation. If `knhk-mesh denied` lists this node there, move its data folder away"
        }
    };
    mesh.vanish().await;
    Err(Failure::new(Local::Admission, &"the mesh refuses this node", help)
        .with_exit_code(exit::DENIED))
}

/// Stops a retired node, once it has handed over its records and listed its tasks and claims.
pub(crate) async fn end_retired(mesh: &Mesh, folder: Option<&Path>) {
    let is_sending =
        |status: knhk_mesh_core::node::Status| status.phase != Phase::Denied && status.links > 0;
    while mesh.status().await.is_ok_and(is_sending) {
        sleep(POLL_INTERVAL).await;
    }

    // A list that cannot be written now is written at the next start.
    let began = Instant::now();
    while mesh.has_superseded_log() && began.elapsed() < LISTING_TIMEOUT {
        sleep(POLL_INTERVAL).await;
    }

    mesh.vanish().await;
    former_member::mark(folder, true).await;
}

/// Waits until a member answers a request, which it does only for members, or refuses the node.
async fn exclusion(mesh: &Mesh) -> Option<Problem> {
    let began = Instant::now();
    let mut refusal = None;
    while began.elapsed() < TIMEOUT {
        let link = mesh.links().await.ok()?.into_iter().next();
        if let Some(link) = link
            && mesh.survey(&[link.node]).await.is_some()
        {
            return None;
        }
        for problem in mesh.recent_health().await.ok()?.problems {
            match problem {
                Problem::Retired | Problem::Removed | Problem::Frozen | Problem::InviterDenied => {
                    return Some(problem);
                }
                Problem::Refused(_) => refusal = Some(problem),
                _ => {}
            }
        }
        let is_settled = refusal.is_some() || mesh.status().await.ok()?.members == 1;
        if is_settled && began.elapsed() >= REFUSAL_GRACE {
            break;
        }
        sleep(POLL_INTERVAL).await;
    }
    refusal
}
