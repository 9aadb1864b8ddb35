//! Saves claims and tasks in a backup, and restores them.
//!
//! ```text
//!   leader, or the own log ──backup, restore──> file `restored` ──`leaders recover`──> new group
//!                                                    └── a leader ──> what it lacks
//! ```
//!
//! The mesh may have issued further fences after the backup. So a group that starts from a backup
//! skips some epochs, and takes the low bits of its first fence from the clock.

use std::fs::File;
use std::io;

use knhk_mesh_core::identity::Scope;
use knhk_mesh_table::Contents;

use crate::client::Client;
use crate::dropped::Dropped;
use crate::fs::blocking;
use crate::group::voters::Voters;
use crate::merge::sending::TaskPages;
use crate::protocol::ClaimError;
use crate::protocol::settings::Settings;
use crate::restored::{Note, SavedClaims, SavedTasks};

/// How many recoveries there may have been since the backup. Each one more would bring fences
/// closer to 2^53, beyond which JavaScript rounds them.
const UNKNOWN_EPOCHS: u16 = 4;

/// On which disk the claims and tasks of a backup have failed.
#[derive(Debug, thiserror::Error)]
pub enum SaveError {
    /// That of the node.
    #[error(transparent)]
    Source(io::Error),
    /// That of the backup.
    #[error(transparent)]
    Destination(#[from] io::Error),
}

/// The claims and tasks of the mesh and of the own region; `None` if some are not known here. The
/// tasks go to the empty file `staging`. `pinned` gets their contents from this node's tables.
pub async fn save_claims(
    voters: &Voters,
    client: &Client,
    staging: File,
    pinned: &mut Contents,
) -> Result<Option<SavedClaims>, SaveError> {
    let taken = voters.context().clock.now().0;
    let mut saved = SavedClaims {
        taken,
        leases: Vec::new(),
        tasks: SavedTasks::create(staging),
        settings: Vec::new(),
        failures: Vec::new(),
    };
    for scope in Scope::ALL {
        let region = voters.context().region_of(scope);
        let tasks = saved.tasks.clone();
        let known = match ask_leader(voters, client, region, taken, tasks, pinned).await? {
            None => known_here(voters, scope, saved.tasks.clone(), pinned).await?,
            asked => asked,
        };
        // If the region's claims are unknown, still save those of the mesh.
        let Some(known) = known else { return Ok((scope == Scope::Region).then_some(saved)) };
        // A stale log must not count as newer than the backups of other nodes.
        let SavedClaims { taken, leases, tasks, settings, failures } = known;
        saved.taken = saved.taken.min(taken);
        saved.leases.extend(leases);
        saved.settings.extend(settings);
        saved.failures.extend(failures);
        saved.tasks = tasks;
    }
    Ok(Some(saved))
}

/// The claims of `region` at its leader, with its tasks appended to `tasks`.
async fn ask_leader(
    voters: &Voters,
    client: &Client,
    region: &str,
    taken: u64,
    mut tasks: SavedTasks,
    pinned: &mut Contents,
) -> io::Result<Option<SavedClaims>> {
    let Ok(leases) = client.leases(region, "").await else { return Ok(None) };
    let Ok((settings, mut pages)) = settings_and_pages(client, region).await else {
        return Ok(None);
    };
    loop {
        // A task may be added or cleared while its page is on the way.
        let before = contents_here(voters);
        let part = match pages.next().await {
            Ok(Some(part)) => part,
            Ok(None) => break,
            Err(_) => return Ok(None),
        };

        tasks.push(&part)?;
        for contents in before.into_iter().chain(contents_here(voters)) {
            pinned.pin_from(&contents, &part);
        }
    }

    let Ok(failures) = client.all_forgotten_failures(&settings).await else { return Ok(None) };
    Ok(Some(SavedClaims { taken, leases, tasks, settings, failures }))
}

/// The present contents of this node's tables.
fn contents_here(voters: &Voters) -> Vec<Contents> {
    let own = Scope::ALL.into_iter().filter_map(|scope| voters.voter(scope));
    own.map(|voter| voter.log.state().table.tasks.contents().clone()).collect()
}

/// The settings of `region`, and its tasks in the fullest form that the leader gives this node.
async fn settings_and_pages<'a>(
    client: &'a Client,
    region: &str,
) -> Result<(Vec<Settings>, TaskPages<'a>), ClaimError> {
    let mut settings = client.settings(region).await?;
    let pages = if client.context.may_lead().await? {
        let queues = settings.iter().map(|it| it.name.clone()).filter(|it| !it.text.is_empty());
        TaskPages::export(client, queues.collect())
    } else {
        TaskPages::of(client, region).await?
    };
    settings.retain(|settings| !settings.is_default());
    Ok((settings, pages))
}

pub(super) async fn read_note(voters: &Voters) -> io::Result<Option<Note>> {
    let Some(folder) = voters.context().folder.clone() else { return Ok(None) };
    blocking(move || Note::read(&folder.path)).await.map_err(io::Error::other)
}

/// The same from this node's log, or from the backup that it came from.
async fn known_here(
    voters: &Voters,
    scope: Scope,
    mut tasks: SavedTasks,
    pinned: &mut Contents,
) -> Result<Option<SavedClaims>, SaveError> {
    let region = voters.context().region_of(scope).to_owned();
    for of in [scope, Scope::Mesh] {
        let table = voters.last_table(of).await.map_err(SaveError::Source)?;
        if table.decides(&region) {
            let taken = table.changed_ms().unwrap_or(voters.context().clock.now().0);
            let mut contents = pinned.clone();
            let save = move || {
                for part in table.tasks_of(&region) {
                    tasks.push(&part)?;
                    contents.pin_from(table.tasks.contents(), &part);
                }
                table.tasks.check_store().map_err(SaveError::Source)?;
                let settings = table.settings_of(&region);
                let failures = table.tasks.forgotten_failures_in(&region);
                let leases = table.leases_of(&region);
                let saved = SavedClaims { taken, leases, tasks, settings, failures };
                Ok::<_, SaveError>((saved, contents))
            };
            let saved;
            (saved, *pinned) = blocking(save).await?;
            return Ok(Some(saved));
        }
    }
    let note = read_note(voters).await.or_warn("the restored claims cannot be read");
    let Some(mut saved) = note.flatten().and_then(|note| note.claims) else { return Ok(None) };
    saved.leases.retain(|lease| lease.name.region == region);
    blocking(move || {
        for part in saved.tasks.parts_of(&region) {
            tasks.push(&part.map_err(SaveError::Source)?)?;
        }
        let failures = saved.failures_of(&region);
        Ok(Some(SavedClaims { tasks, settings: saved.settings_of(&region), failures, ..saved }))
    })
    .await
}

/// The epoch of a new group, where `next` follows the last one that is known.
pub(super) fn epoch_after_backup(voters: &Voters, next: u16) -> u16 {
    if voters.is_restored() { next.max(1).saturating_add(UNKNOWN_EPOCHS - 1) } else { next }
}
