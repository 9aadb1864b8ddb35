//! Saves claims and tasks in a backup, and restores them.
//!
//! ```text
//!   leader, or the own log ──backup, restore──> file `restored` ──`leaders recover`──> new group
//!                                                    └── a leader ──> what it lacks
//! ```
//!
//! The mesh may have issued further fences after the backup. So a group that starts from a backup
//! skips some epochs, and takes the low bits of its first fence from the clock.

use std::io;

use knhk_mesh_core::identity::Scope;
use knhk_mesh_table::Table;

use crate::dropped::Dropped;
use crate::fs::blocking;
use crate::leaders::client::Client;
use crate::leaders::group::voters::Voters;
use crate::leaders::merge::sending::all_tasks;
use crate::protocol::SavedClaims;
use crate::storage::restored::Note;

/// How many recoveries there may have been since the backup. Each one more would bring fences
/// closer to 2^53, beyond which JavaScript rounds them.
const UNKNOWN_EPOCHS: u16 = 4;

/// The claims and tasks of the mesh and of the own region; `None` if some are not known here.
pub(crate) async fn save_claims(voters: &Voters, client: &Client) -> Option<SavedClaims> {
    let taken = voters.context.clock.now().0;
    let mut saved = SavedClaims { taken, leases: Vec::new(), tasks: Vec::new() };
    for scope in Scope::ALL {
        let region = voters.context.region_of(scope);
        let asked = async {
            let leases = client.leases(region, "").await.ok()?;
            Some(SavedClaims { taken, leases, tasks: all_tasks(client, region).await.ok()? })
        };
        let known = match asked.await {
            None => known_leases(voters, scope).await,
            asked => asked,
        };
        // If the region's claims are unknown, still save those of the mesh.
        if known.is_none() && scope == Scope::Region {
            break;
        }
        let known = known?;
        // A stale log must not count as newer than the backups of other nodes.
        saved.taken = saved.taken.min(known.taken);
        saved.leases.extend(known.leases);
        saved.tasks.extend(known.tasks);
    }
    Some(saved)
}

async fn read_note(voters: &Voters) -> io::Result<Option<Note>> {
    let Some(folder) = voters.folder.clone() else { return Ok(None) };
    blocking(move || Note::read(&folder)).await.map_err(io::Error::other)
}

/// The claims and tasks of `scope` in this node's log, or in the backup that it came from.
async fn known_leases(voters: &Voters, scope: Scope) -> Option<SavedClaims> {
    let region = voters.context.region_of(scope);
    for of in [scope, Scope::Mesh] {
        let table = voters.last_table(of).await.or_warn("the log of claims cannot be read");
        if let Some(table) = table.filter(|table| table.decides(region)) {
            let taken = table.changed_ms().unwrap_or(voters.context.clock.now().0);
            let leases = table.leases_of(region);
            let tasks = table.tasks_of(region);
            return Some(SavedClaims { taken, leases, tasks });
        }
    }
    let note = read_note(voters).await.or_warn("the restored claims cannot be read")??;
    let mut saved = note.claims?;
    saved.leases.retain(|lease| lease.name.region == region);
    saved.tasks.retain(|part| part.queue.region == region);
    Some(saved)
}

/// The epoch of a new group, where `next` follows the last one that is known.
pub(super) fn epoch_after_backup(voters: &Voters, next: u16) -> u16 {
    if voters.is_restored() { next.max(1).saturating_add(UNKNOWN_EPOCHS - 1) } else { next }
}

/// Opens the table with which a new group begins, if it is no copy and the folder was restored.
/// Returns the time of the backup, if that has claims.
pub(super) async fn add_backup_to(voters: &Voters, table: &mut Table) -> io::Result<Option<u64>> {
    let Some(note) = read_note(voters).await?.filter(|_| voters.is_restored()) else {
        return Ok(None);
    };
    // Whoever recovers the leaders says that the others are gone.
    voters.context.handle.end_recovery_if(|view| !view.has_links()).await;
    let taken = note.claims.as_ref().map(|saved| saved.taken);
    let (leases, tasks) = note.claims.map(|saved| (saved.leases, saved.tasks)).unwrap_or_default();
    table.open_with(leases, tasks);
    Ok(taken)
}
