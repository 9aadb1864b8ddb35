//! Before a member of another region gets the log of the mesh, the tasks of a region move to a
//! group of their own, and a snapshot replaces the entries that had them (ADR 0098).

use std::sync::atomic::Ordering::Relaxed;

use super::choice::Candidate;
use crate::error::Stopped;
use crate::leaders::members::is_outside;
use crate::leaders::raft::voter::Voter;
use crate::protocol::Command;

/// Removes the candidates of other regions from `all` while the log has tasks of this one.
/// Returns those that it has removed.
pub(super) async fn defer_other_regions(
    voter: &Voter,
    all: &mut Vec<Candidate>,
) -> Result<Vec<Candidate>, Stopped> {
    let own = voter.context.node.region.clone();
    let is_foreign = |it: &Candidate| it.region != own;
    // The region is empty if the member's record is missing.
    let spans_regions = all.iter().any(|it| is_foreign(it) && !it.region.is_empty());
    if !spans_regions || !voter.log.owner.group.region.is_empty() {
        return Ok(Vec::new());
    }

    if !voter.spans_regions.swap(true, Relaxed) {
        // Tasks that were admitted before are in the table after this.
        voter.propose_best_effort(Command::Tick).await;
    }
    let (has_own, has_any, until, saved) = {
        let state = voter.log.state();
        let Some(until) = state.regional_entries_until() else {
            return Ok(Vec::new());
        };
        let tasks = &state.table.tasks;
        let saved = state.snapshot.meta.last_log_id.map(|last| last.index);
        (tasks.has_region(&own), tasks.has_regional(), until, saved)
    };
    let members = voter.members();
    let region = own.clone();
    let is_stored_outside = voter
        .context
        .handle
        .read(move |view| members.nodes().any(|(_, key)| is_outside(view.node, *key, &region)));
    // An older release has stored them elsewhere already, and they may never move.
    if is_stored_outside.await.ok_or(Stopped)? || (has_any && !has_own) {
        return Ok(Vec::new());
    }
    if !has_any && saved < Some(until) {
        voter.raft.trigger().snapshot().await.map_err(|_| Stopped)?;
    } else if !has_any {
        voter.raft.trigger().purge_log(until).await.map_err(|_| Stopped)?;
    }
    Ok(all.extract_if(.., |it| it.seat.is_none() && is_foreign(it)).collect())
}
