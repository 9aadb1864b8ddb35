//! The last topic messages of a node that shuts down. It waits until a peer holds them, from which
//! all others can then get them (ADR 0133).

use std::time::Duration;

use knhk_mesh_base::future::BoxFuture;
use knhk_mesh_core::backoff::Backoff;
use knhk_mesh_core::identity::{NodeId, Scope};
use knhk_mesh_core::node::{Node, Phase};
use tokio::time::{Instant, timeout};

use super::handover::{MAX_ASKED, MAX_STEP_TIME, lasting_peers};
use crate::node_task::NodeHandle;

/// How long the node waits without progress. A full frame takes 6 s at 128 kbit/s.
const STALL_TIMEOUT: Duration = Duration::from_secs(8);
/// The pauses between questions. A question may overtake the frames that it is about.
const PAUSES: Backoff = Backoff::new(Duration::from_millis(10), Duration::from_millis(250));

/// Returns how many messages the peers that can confirm them have not, or `None` if the node has
/// stopped.
pub(crate) fn hand_over_topics(handle: &NodeHandle) -> BoxFuture<'_, Option<usize>> {
    Box::pin(async move {
        handle.sign_all().await?;
        let (mesh, region) =
            tokio::join!(hand_scope(handle, Scope::Mesh), hand_scope(handle, Scope::Region));
        Some(mesh? + region?)
    })
}

async fn hand_scope(handle: &NodeHandle, scope: Scope) -> Option<usize> {
    let began = Instant::now();
    let mut progress = began;
    // The end is fixed now, because other handles may go on publishing.
    let mut open = handle.read(move |view| view.node.unconfirmed_messages(scope)).await?;
    let end = open.end;

    let mut pauses = PAUSES;
    while !open.is_empty() && progress.elapsed() < STALL_TIMEOUT && began.elapsed() < MAX_STEP_TIME
    {
        let (mut peers, phase) = handle
            .read_with_status(move |view, status| (holders(view.node, scope), status.phase))
            .await?;
        if peers.is_empty() || phase != Phase::Ready {
            return Some(0);
        }
        let first = pauses.failures() as usize % peers.len();
        peers.rotate_left(first);
        for peer in peers.into_iter().take(MAX_ASKED) {
            handle.confirm_messages(scope, peer).await?;
        }

        let all = handle.wait_until(move |view| view.node.unconfirmed_messages(scope).start >= end);
        if let Ok(has_answered) = timeout(pauses.next_delay(), all).await {
            return has_answered.map(|()| 0);
        }
        let confirmed =
            handle.read(move |view| view.node.unconfirmed_messages(scope).start).await?;
        if confirmed > open.start {
            open.start = confirmed;
            progress = Instant::now();
        }
    }
    Some(end.saturating_sub(open.start) as usize)
}

/// The peers whose confirmation counts: permanent members, or any peer if none of those has a link.
fn holders(node: &Node, scope: Scope) -> Vec<NodeId> {
    let mut peers = lasting_peers(node);
    if peers.is_empty() {
        peers.extend(node.linked().filter_map(|peer| Some(node.registry().get(peer)?.id)));
    }
    peers.retain(|peer| node.can_confirm_messages(scope, peer));
    peers
}
