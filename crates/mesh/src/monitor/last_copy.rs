//! Logs what a node takes with it when it stops as the last running member with a copy.

use std::sync::Arc;

use knhk_mesh_core::identity::Scope;
use knhk_mesh_table::ClaimCounts;

use super::Monitor;
use crate::members::{Presence, member_states};
use crate::node_task::NodeView;

const MESSAGE: &str = "this node stops with the last copy";
const HELP: &str = "keep its data folder, and start it again";

impl Monitor {
    /// Call this after the node has given up its seats. It is a warning if another permanent member
    /// runs, so that the mesh goes on without the data. The last node of a mesh that is shut down
    /// has the last copy of everything, which is only noted.
    pub(crate) async fn log_last_copies(&self) -> Option<()> {
        let census = self.blobs.census(false).await.ok()?;
        let files = census.files.iter().filter(|it| it.is_here && it.running.is_empty()).count();

        let leaders = Arc::clone(&self.leaders);
        let found = self.leaders.context.handle.read(move |view| {
            let is_only_copy =
                Scope::ALL.map(|scope| leaders.diagnostics.is_only_copy(view, scope));
            (is_only_copy, has_running_holder(view))
        });
        let (is_only_copy, others_run) = found.await?;

        let mut tasks = 0;
        let mut claims = 0;
        for scope in Scope::ALL.into_iter().filter(|scope| is_only_copy[*scope as usize]) {
            let Some(voter) = self.leaders.voters.voter(scope) else { continue };
            let state = voter.log.state();
            let ClaimCounts { held, done } = state.table.claim_counts();
            tasks += state.table.queues().map(|(_, counts)| counts.total()).sum::<u64>();
            claims += held + done;
        }

        if tasks == 0 && claims == 0 && files == 0 {
            return None;
        }
        let help = self.blobs.store.as_ref().map(|_| HELP);
        if others_run {
            tracing::warn!(target: "knhk_mesh", tasks, claims, files, help, "{MESSAGE}");
        } else {
            tracing::info!(target: "knhk_mesh", tasks, claims, files, help, "{MESSAGE}");
        }
        Some(())
    }
}

/// Whether another member runs that could keep a copy on its disk.
fn has_running_holder(view: &NodeView<'_>) -> bool {
    let node = view.node;
    member_states(view).iter().any(|member| {
        let keeps_copies = !node.is_ephemeral(&member.id)
            && !node.is_diskless(&member.id)
            && !node.is_limited(&member.id);
        !member.is_self && member.presence == Presence::Here && keeps_copies
    })
}
