//! Opens the table of a new group with the claims and tasks that a backup has saved one by one.

use std::io;

use knhk_mesh_core::identity::Scope;
use knhk_mesh_table::Table;

use super::backup::read_note;
use super::payloads::store_in_table;
use crate::folder::move_to;
use crate::fs::blocking;
use crate::group::voters::Voters;
use crate::restored::SavedClaims;

/// Opens the table with which a new group begins, if it is no copy and the folder was restored.
/// Returns the time of the backup, if that has claims.
pub(super) async fn add_backup_to(
    voters: &Voters,
    scope: Scope,
    table: &mut Table,
) -> io::Result<Option<u64>> {
    let Some(note) = read_note(voters).await? else { return Ok(None) };
    if !voters.is_restored() {
        return Ok(None);
    }

    // Whoever recovers the voters says that the others are gone.
    voters.context().handle.end_recovery_if(|view| !view.has_links()).await;
    let taken = note.claims.as_ref().map(|saved| saved.taken);
    let SavedClaims { taken: _, leases, tasks, mut settings, failures } =
        note.claims.unwrap_or_default();
    // The backup has a budget for each scope.
    settings.retain(|it| {
        !it.name.text.is_empty() || it.name.region == voters.context().region_of(scope)
    });
    let blocks = voters.context().blocks(scope).cloned();
    // A table that is open already takes nothing from the backup.
    let contents = if table.is_open { None } else { voters.context().restored_contents() };
    let mut opened = std::mem::take(table);
    *table = blocking(move || {
        if let Some(blocks) = &blocks {
            opened = move_to(blocks, opened)?;
        }
        let mut read = Ok(());
        opened.open_with(
            leases,
            tasks.parts().map_while(|it| it.map_err(|why| read = Err(why)).ok()),
            settings,
            failures,
        );
        read?;

        if let Some(contents) = contents {
            store_in_table(&contents, tasks.parts(), &mut opened)?;
        }
        opened.tasks.check_store().map(|()| opened)
    })
    .await?;
    Ok(taken)
}
