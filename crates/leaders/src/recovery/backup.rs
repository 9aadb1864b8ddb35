//! Saves the claims and tasks of a backup (ADR 0179). Each scope takes the first of these:
//!
//! ```text
//!   a leader answers   the own table, if it is current; the leader's table; its tasks, one by one
//!   none answers       the own table; the tasks of the backup that this node was restored from
//! ```
//!
//! A table is restored as a superseded log, and tasks without one into the file `restored`.
//!
//! The mesh may have issued further fences after the backup. So a group that starts from a backup
//! skips some epochs, and takes the low bits of its first fence from the clock.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::path::Path;
use std::sync::Arc;

use knhk_mesh_core::identity::{NodeId, Scope};
use knhk_mesh_node::protocol::scope_of_region;
use knhk_mesh_table::Contents;
use tokio::time::timeout;

use super::table_transfer::{VERSION_OF_TRANSFERS, fetch_table, free_blocks};
use crate::client::Client;
use crate::context::Context;
use crate::dropped::Dropped;
use crate::fs::{blocking, new_file};
use crate::group::voters::Voters;
use crate::merge::sending::TaskPages;
use crate::merge::superseded::write_file;
use crate::protocol::files::Content;
use crate::protocol::settings::Settings;
use crate::protocol::tasks::Task;
use crate::protocol::{Announcement, ClaimError, content_of, typed};
use crate::raft::log_copy::LogCopy;
use crate::restored::{Note, SavedClaims, SavedTasks};

/// How often a backup tries to get a current table from a leader.
const TABLE_TRIES: usize = 3;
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

/// A table in a temporary file, in the format of a superseded log. The numbers are about the mesh
/// and the own region.
pub struct SavedTable {
    /// Its bytes.
    pub file: File,
    /// The number of its claims.
    pub claims: u64,
    /// The number of its placeholders of lost tasks.
    pub lost: u64,
    /// The contents that its tasks name and it does not store, each with the node that stored it.
    pub files: BTreeMap<Content, NodeId>,
    /// Whether it has the claims and tasks of the own region.
    decides_region: bool,
    /// Of how many copies that wait for their merge it has everything.
    copies: usize,
}

impl SavedTable {
    /// Describes `copy`, which is in `file`, and compares it with the `waiting` copies of its
    /// scope. Blocks on the disk.
    fn of(
        copy: &LogCopy,
        file: File,
        own_region: &str,
        waiting: &[Arc<LogCopy>],
    ) -> io::Result<SavedTable> {
        let table = &copy.table;
        let decides_region = table.decides(own_region);
        let lost = table.tasks.lost();
        let copies = waiting.iter().filter(|other| has_all_of(copy, other)).count();
        let mut saved =
            SavedTable { file, claims: 0, lost, files: BTreeMap::new(), decides_region, copies };

        for region in table.regions() {
            if !(region.is_empty() || region == own_region && decides_region) {
                continue;
            }
            saved.claims += table.leases_of(&region).len() as u64;
            for part in table.tasks_of(&region) {
                for name in part.tasks.iter().flat_map(Task::stored) {
                    if !table.tasks.contents().contains(&region, &name.hash) {
                        saved.files.insert(content_of(&name, scope_of_region(&region)), name.node);
                    }
                }
            }
        }
        table.tasks.check_store()?;
        Ok(saved)
    }
}

/// Whether a merge of `other` would add nothing to `copy`.
fn has_all_of(copy: &LogCopy, other: &LogCopy) -> bool {
    match other.table.head() {
        // A table before version 4 has no events.
        0 => copy.position.covers(&other.position),
        head => copy.table.knows(head),
    }
}

/// Why an attempt has brought no table.
struct NoTable {
    why: String,
    /// Whether another attempt may succeed.
    is_transient: bool,
}

impl NoTable {
    fn for_now(why: &str) -> Self {
        NoTable { why: why.into(), is_transient: true }
    }

    fn for_good(why: &str) -> Self {
        NoTable { why: why.into(), is_transient: false }
    }
}

/// The claims and tasks of the mesh and of the own region.
#[derive(Default)]
pub struct SavedWork {
    /// By scope.
    pub tables: [Option<SavedTable>; 2],
    /// Those for which there is no table.
    pub without_table: Option<SavedClaims>,
    /// The contents of those tasks that were in the tables of this node.
    pub pinned: Contents,
    /// Whether some are not known here.
    pub is_incomplete: bool,
    /// The number of copies that wait for their merge, and have something that the tables lack.
    pub copies_left_out: u64,
}

/// Saves the claims and tasks for the backup `to`. Tasks without a table go to the empty file
/// `staging`.
pub async fn save_work(
    voters: &Voters,
    client: &Client,
    staging: File,
    to: &Path,
) -> Result<SavedWork, SaveError> {
    let tasks = SavedTasks::create(staging);
    let context = voters.context();
    let superseded = voters.superseded();
    for scope in Scope::ALL {
        let has_copies = !superseded.waiting(scope).is_empty();
        if has_copies && client.has_leader(context.region_of(scope)).await {
            // A copy that takes longer is counted below.
            let _ = timeout(10 * context.settings.failover, superseded.until_merged(scope)).await;
        }
    }

    // A copy that is merged from now on may be missing from the tables all the same.
    let waiting = Scope::ALL.map(|scope| superseded.waiting(scope));
    let mut saver = Saver { voters, client, to, tasks, waiting, work: SavedWork::default() };
    for scope in Scope::ALL {
        if !(saver.save_from_leader(scope).await? || saver.save_known_here(scope).await?) {
            saver.work.is_incomplete = true;
            break;
        }
    }

    for (waiting, table) in saver.waiting.iter().zip(&saver.work.tables) {
        let saved = table.as_ref().map_or(0, |table| table.copies);
        saver.work.copies_left_out += (waiting.len() - saved) as u64;
    }
    Ok(saver.work)
}

struct Saver<'a> {
    voters: &'a Voters,
    client: &'a Client,
    to: &'a Path,
    /// Those of [`SavedWork::without_table`].
    tasks: SavedTasks,
    /// The copies that waited for their merge at the beginning, by scope.
    waiting: [Vec<Arc<LogCopy>>; 2],
    work: SavedWork,
}

impl Saver<'_> {
    /// Whether the saved table of the mesh has the claims and tasks of the own region.
    fn has_region_in_mesh_table(&self) -> bool {
        self.work.tables[Scope::Mesh as usize].as_ref().is_some_and(|table| table.decides_region)
    }

    /// Saves all of `scope` that was acknowledged until now. Returns false if no leader answers.
    async fn save_from_leader(&mut self, scope: Scope) -> Result<bool, SaveError> {
        let context = self.voters.context();
        let region = context.region_of(scope);
        // A table has all that any member may read, so only those that may lead get it.
        let tries = if context.may_lead().await.unwrap_or(false) { TABLE_TRIES } else { 0 };
        for tries_left in (0..tries).rev() {
            let Some(group) = self.client.answering_group(region).await else { return Ok(false) };
            if group.scope() != scope {
                if self.has_region_in_mesh_table() {
                    return Ok(true);
                }
                break;
            }

            let known = context.announced(region);
            let attempt = match known.as_ref().filter(|known| known.group == group) {
                Some(known) => self.current_table(scope, known).await?,
                None => Err(NoTable::for_now("the group is not announced")),
            };
            match attempt {
                Ok(table) => {
                    self.work.tables[scope as usize] = Some(table);
                    return Ok(true);
                }
                Err(NoTable { is_transient: true, .. }) if tries_left > 0 => {
                    wait_for_other_leader(context, region, known.as_ref()).await;
                }
                Err(NoTable { why, .. }) => {
                    tracing::warn!(
                        target: "knhk_mesh", region, why,
                        "the backup has no table, and saves the tasks one by one"
                    );
                    break;
                }
            }
        }

        let (taken, tasks) = (context.clock.now().0, self.tasks.clone());
        let pinned = &mut self.work.pinned;
        let asked = ask_leader(self.voters, self.client, region, taken, tasks, pinned).await?;
        let Some(saved) = asked else { return Ok(false) };
        self.add_without_table(saved);
        Ok(true)
    }

    /// The own table of the `known` group if that catches up, or else the leader's.
    async fn current_table(
        &self,
        scope: Scope,
        known: &Announcement,
    ) -> io::Result<Result<SavedTable, NoTable>> {
        if let Some(copy) = current_copy(self.voters, scope, known).await {
            match self.save_copy(scope, copy).await {
                Ok(table) => return Ok(Ok(table)),
                Err(SaveError::Destination(error)) => return Err(error),
                Err(SaveError::Source(error)) => {
                    tracing::warn!(target: "knhk_mesh", %error, "the own tasks cannot be read");
                }
            }
        }

        let context = self.voters.context();
        if context.common_version().await.unwrap_or(0) < VERSION_OF_TRANSFERS {
            let why = "this node has no current log, and a transfer needs protocol version 8";
            let is_transient = self.voters.voter(scope).is_some();
            return Ok(Err(NoTable { why: why.into(), is_transient }));
        }
        let to = self.to.to_owned();
        let file = blocking(move || new_file::unnamed(&to)).await?;
        let fetched = fetch_table(context, scope, known.leader, file).await;
        let table = match fetched {
            Ok(Some((copy, file))) => {
                let region = context.region_of(Scope::Region).to_owned();
                let waiting = self.waiting[scope as usize].clone();
                let described = blocking(move || SavedTable::of(&copy, file, &region, &waiting));
                described.await.map_err(|error| NoTable::for_now(&error.to_string()))
            }
            Ok(None) => Err(NoTable::for_good("the table has tasks or claims of another region")),
            Err(error) => Err(NoTable::for_now(&error.to_string())),
        };
        free_blocks(self.voters, &self.voters.lock(scope).await).await;
        Ok(table)
    }

    async fn save_copy(&self, scope: Scope, copy: LogCopy) -> Result<SavedTable, SaveError> {
        let waiting = self.waiting[scope as usize].clone();
        let to = self.to.to_owned();
        let region = self.voters.context().region_of(Scope::Region).to_owned();
        blocking(move || {
            let mut file = new_file::unnamed(&to)?;
            let written = write_file(&copy, &mut file);
            copy.table.tasks.check_store().map_err(SaveError::Source)?;
            written?;
            SavedTable::of(&copy, file, &region, &waiting).map_err(SaveError::Source)
        })
        .await
    }

    /// Saves `scope` from this node's copies, or from the note of the backup that it came from.
    /// Returns false if they do not have it.
    async fn save_known_here(&mut self, scope: Scope) -> Result<bool, SaveError> {
        let region = self.voters.context().region_of(scope).to_owned();
        for of in [scope, Scope::Mesh] {
            if self.work.tables[of as usize].is_none()
                && let Some(copy) = self.voters.own_copy(of).await.map_err(SaveError::Source)?
                && copy.table.decides(&region)
            {
                self.work.tables[of as usize] = Some(self.save_copy(of, copy).await?);
                return Ok(true);
            }
        }

        let note = read_note(self.voters).await.or_warn("the restored claims cannot be read");
        let Some(mut saved) = note.flatten().and_then(|note| note.claims) else {
            return Ok(self.has_region_in_mesh_table());
        };
        let mut tasks = self.tasks.clone();
        let copy_tasks = move || {
            for part in saved.tasks.parts_of(&region) {
                tasks.push(&part.map_err(SaveError::Source)?)?;
            }
            saved.leases.retain(|lease| lease.name.region == region);
            let (settings, failures) = (saved.settings_of(&region), saved.failures_of(&region));
            Ok::<_, SaveError>(SavedClaims { tasks, settings, failures, ..saved })
        };
        let saved = blocking(copy_tasks).await?;
        self.add_without_table(saved);
        Ok(true)
    }

    /// The tasks of `new` were appended to those that were saved before.
    fn add_without_table(&mut self, new: SavedClaims) {
        self.tasks = new.tasks.clone();
        let Some(saved) = &mut self.work.without_table else {
            self.work.without_table = Some(new);
            return;
        };

        // What is stale must not count as newer than the backups of other nodes.
        saved.taken = saved.taken.min(new.taken);
        saved.leases.extend(new.leases);
        saved.settings.extend(new.settings);
        saved.failures.extend(new.failures);
        saved.tasks = new.tasks;
    }
}

/// Pauses between two attempts. After a hand-over, the new leader answers before its announcement
/// arrives, so the pause ends when that names another leader than `asked`.
async fn wait_for_other_leader(context: &Context, region: &str, asked: Option<&Announcement>) {
    let leader_of = |known: &Announcement| (known.group.clone(), known.leader);
    let mut announcements = context.announcements.subscribe();
    let change = async {
        while context.announced(region).as_ref().map(leader_of) == asked.map(leader_of) {
            // The sender is a part of `context`.
            let _ = announcements.changed().await;
        }
    };
    // The same leader may be able to answer by then.
    let _ = timeout(3 * context.settings.failover, change).await;
}

/// The copy of this node's log of the `known` group, once that has all that the leader has now.
async fn current_copy(voters: &Voters, scope: Scope, known: &Announcement) -> Option<LogCopy> {
    let context = voters.context();
    let voter = voters.voter(scope).filter(|voter| voter.log.owner.group == known.group)?;
    let request = typed::compare_log(known.group.clone(), voter.log.state().end());
    let limit = 2 * context.settings.failover;
    let answer = context.handle.ask(known.leader, request, limit).await;
    let report = answer.or_debug("the leader has not told the end of its log")?.log?;
    if !report.leads {
        return None;
    }

    let mut metrics = voter.raft.metrics();
    let catch_up = async {
        while !voter.log.state().contains(report.end) {
            metrics.changed().await.ok()?;
        }
        LogCopy::of(&voter.log)
    };
    timeout(limit, catch_up).await.ok()?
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

/// Makes the restored `backup` skip the epochs for the member that fetches it, which cannot tell it
/// from a log. It takes no time from the clock, because a part may be encoded twice.
pub(super) fn skip_unknown_epochs(backup: &mut LogCopy) {
    let last = backup.table.epoch().max(backup.position.group.epoch);
    backup.table.skip_fences(last.saturating_add(UNKNOWN_EPOCHS - 1), 0);
}

/// The epoch of a new group, where `next` follows the last one that is known.
pub(super) fn epoch_after_backup(voters: &Voters, next: u16) -> u16 {
    if voters.is_restored() { next.max(1).saturating_add(UNKNOWN_EPOCHS - 1) } else { next }
}
