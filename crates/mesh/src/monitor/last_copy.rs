//! Logs what a node takes with it when it stops as the last running member with a copy.

use std::sync::Arc;

use knhk_mesh_core::identity::Scope;
use knhk_mesh_table::ClaimCounts;

use super::Monitor;

const MESSAGE: &str = "this node is shutting down with the last copy";
const HELP: &str = "keep its data folder, and start it again";

impl Monitor {
    /// Call this after the node has given up its seats. The line is no warning, because the last
    /// nodes of each mesh that is shut down have it.
    pub(crate) async fn log_last_copies(&self) -> Option<()> {
        let census = self.blobs.census(false).await.ok()?;
        let files = census.files.iter().filter(|it| it.is_here && it.running.is_empty()).count();

        let leaders = Arc::clone(&self.leaders);
        let handle = &self.leaders.context.handle;
        let is_only_copy = handle.read(move |view| {
            Scope::ALL.map(|scope| leaders.diagnostics.is_only_copy(view, scope))
        });
        let is_only_copy = is_only_copy.await?;
        let unread = handle.unread_counts().await?.into_iter();
        let messages: usize = unread.map(|(_, count)| count).sum();

        let mut tasks = 0;
        let mut claims = 0;
        for scope in Scope::ALL.into_iter().filter(|scope| is_only_copy[*scope as usize]) {
            let Some(voter) = self.leaders.voters.voter(scope) else { continue };
            let state = voter.log.state();
            let ClaimCounts { held, done } = state.table.claim_counts();
            tasks += state.table.queues().map(|(_, counts)| counts.total()).sum::<u64>();
            claims += held + done;
        }

        if tasks > 0 || claims > 0 || files > 0 || messages > 0 {
            let help = self.blobs.store.as_ref().map(|_| HELP);
            tracing::info!(target: "knhk_mesh", tasks, claims, files, messages, help, "{MESSAGE}");
        }
        Some(())
    }
}
