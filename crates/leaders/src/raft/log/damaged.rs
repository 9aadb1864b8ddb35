//! A log whose files are damaged (ADR 0130). They are set aside at once, so that nothing overwrites
//! them, and are only read from then on.
//!
//! ```text
//!   most voters are sound ───► their leader gives this node a new log
//!   a learner has a copy ────► its table, and the entries of the damaged log after it (ADR 0181)
//!   no sound copy exists ────► salvage, for `leaders recover`
//! ```

use std::collections::BTreeMap;
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use knhk_mesh_core::identity::Scope;
use knhk_mesh_store::rows::{self, FORMAT_KNOWN};
use knhk_mesh_store::{damaged, database};
use knhk_mesh_table::{Salvage, Table};
use openraft::{Entry, EntryPayload, LogId};
use redb::Database;

use super::snapshots::read_parts;
use super::{FILES, Log, Meta, OWNER, Owner, SNAPSHOT, State, VOTE, decode};
use crate::block_file::BlockFile;
use crate::dropped::Dropped;
use crate::folder::{LogFolder, stem_of};
use crate::fs::{StoreError, advice, aside, blocking, new_file};
use crate::protocol::{Types, VoterId};

/// A file beside a damaged log: the node has had another log since, so this one is outdated.
const REPLACED: &str = "replaced";

/// Notes in a folder that was set aside that `scope` has a new log. Blocks on the disk.
pub(crate) fn mark_replaced(folder: &Path, scope: Scope) -> io::Result<()> {
    if folder.join(REPLACED).exists() {
        return Ok(());
    }
    let path = folder.join(aside::REASON);
    if let Ok(mut reason) = std::fs::read_to_string(&path) {
        let stem = stem_of(scope);
        for advice in [advice::for_damaged_log(stem), advice::for_lost_log(stem)] {
            reason =
                reason.replace(&advice, "The node has a new log since, and works without them");
        }
        new_file::replace(&path, reason.as_bytes())?;
    }
    new_file::replace(&folder.join(REPLACED), &[])
}

/// Moves all files of the closed log of `scope` aside. Returns whether there were any.
fn set_aside(folder: &LogFolder, scope: Scope, reason: &str) -> Result<bool, StoreError> {
    let stem = stem_of(scope);
    // The database goes first, so that an interruption leaves no part of a log that still opens.
    let names = ["redb", "wal", "tasks"].map(|extension| format!("{stem}.{extension}"));
    let moved = aside::set_aside(&folder.path, stem, &names, reason);
    let Some(target) = moved.map_err(|why| database::unusable(&folder.path, why))? else {
        return Ok(false);
    };
    folder.blocks(scope).reopen();
    folder.blocks(scope).unpin_all();

    // The node deletes the long bodies and results that the next log does not name.
    for of in Scope::ALL.into_iter().filter(|of| scope == Scope::Mesh || *of == scope) {
        let contents = format!("files/{}-tasks", of.name());
        aside::link_all(&folder.path.join(&contents), &target.join(&contents))
            .or_warn("the long bodies and results of a damaged log are not set aside with it");
    }
    Ok(true)
}

/// What a data folder has of the log of one scope.
pub(crate) enum Found {
    Nothing,
    /// The log, and whether its file is the original.
    Log(Box<Log>, bool),
    /// The files could not be used. Tables in their blocks cannot be read any more.
    SetAside,
}

impl Log {
    /// Like [`Log::open`], and sets the files aside if they are damaged or lack their database.
    pub(crate) async fn open_or_set_aside(
        folder: &LogFolder,
        scope: Scope,
    ) -> Result<Found, StoreError> {
        let stem = stem_of(scope);
        let reason = match Log::open(folder, scope).await {
            Ok(Some((log, is_original))) => return Ok(Found::Log(log.into(), is_original)),
            Ok(None) if !folder.blocks(scope).has_lost_its_log() => return Ok(Found::Nothing),
            Ok(None) => format!(
                "They belong to {stem}.redb, which was gone. {}",
                advice::for_lost_log(stem)
            ),
            Err(StoreError::Damaged { path, reason }) => describe_damage(stem, &path, &reason),
            Err(error) => return Err(error),
        };
        let folder = folder.clone();
        let has_moved = blocking(move || set_aside(&folder, scope, &reason)).await?;
        Ok(if has_moved { Found::SetAside } else { Found::Nothing })
    }
}

fn describe_damage(stem: &str, path: &Path, reason: &str) -> String {
    let extension = path.extension().unwrap_or_default().to_string_lossy();
    let (effect, advice) = match &*extension {
        "redb" => ("", advice::for_lost_log(stem)),
        "wal" => (
            ", so recent tasks or results that no other member has are lost",
            advice::for_damaged_log(stem),
        ),
        _ => ("", advice::for_damaged_log(stem)),
    };
    format!("The file {stem}.{extension} is damaged ({reason}){effect}. {advice}")
}

/// What is intact of a log that was set aside.
pub(crate) struct DamagedLog {
    folder: PathBuf,
    pub(crate) owner: Owner,
    pub(crate) is_original: bool,
    /// Its vote, its entries and the end of its snapshot, without the table.
    pub(crate) state: State,
    /// Whether its write-ahead log is damaged, so that any of the last entries may be missing.
    pub(crate) lacks_entries: bool,
    /// The first part of its snapshot.
    snapshot: Option<Vec<u8>>,
}

impl DamagedLog {
    /// The log of `scope` that was set aside last, if its database is sound and no other log has
    /// replaced it. Blocks on the disk.
    pub(crate) fn newest(data_folder: &Path, scope: Scope) -> Option<DamagedLog> {
        let name = FILES[scope as usize];
        let all = aside::folders_of(data_folder, stem_of(scope));
        let (_, folder) = all.into_iter().rfind(|(_, folder)| folder.join(name).exists())?;
        if folder.join(REPLACED).exists() {
            return None;
        }
        let path = folder.join(name);
        let read = database::look(&path, FORMAT_KNOWN, |file| Self::read(file, &path, folder));
        read.or_debug("a log that was set aside cannot be read")?
    }

    fn read(file: &Database, path: &Path, folder: PathBuf) -> Result<DamagedLog, StoreError> {
        let wal = rows::log_of(path);
        let (rows, lacks_entries) = match rows::read(file, path, &wal) {
            Ok(rows) => (rows, false),
            Err(_) => (rows::salvage(file, path, &wal)?, true),
        };
        let created = path.metadata().and_then(|file| file.created()).ok();
        let mut log = Self::decode(&rows, folder).map_err(|error| damaged(path, &error))?;
        log.is_original = log.owner.created == created;
        log.lacks_entries = lacks_entries;
        Ok(log)
    }

    fn decode(rows: &BTreeMap<u64, Vec<u8>>, folder: PathBuf) -> io::Result<DamagedLog> {
        let owner = decode(rows.get(&OWNER).ok_or(io::ErrorKind::NotFound)?)?;
        let vote = rows.get(&VOTE).map(|vote| decode(vote)).transpose()?;
        let mut state = State { vote, ..State::default() };

        let mut snapshot = None;
        if let Some(row) = rows.get(&SNAPSHOT) {
            let (meta, start): (Meta, &[u8]) = decode(row)?;
            state.purged = meta.last_log_id;
            state.applied = meta;
            snapshot = Some(start.to_vec());
        }
        state.read_entries(rows)?;
        Ok(DamagedLog { folder, owner, is_original: false, state, lacks_entries: false, snapshot })
    }

    /// Its table after all readable entries. The tasks stay in its own blocks. Blocks on the disk.
    pub(crate) fn salvage(&self) -> Result<Table, StoreError> {
        let scope = self.owner.group.scope();
        let path = self.folder.join(FILES[scope as usize]);
        let mut salvage = Salvage::default();
        let mut next_index = 0;
        if let (Some(start), Some(last)) = (&self.snapshot, self.state.purged) {
            let blocks = BlockFile::new(&self.folder, scope).as_store();
            let read = database::look(&path, FORMAT_KNOWN, |file| {
                let open =
                    || Ok(start.chain(read_parts(file, last.index).map_err(io::Error::other)?));
                Salvage::of_snapshot(open, &blocks).map_err(|why| damaged(&path, &why))
            })?;
            salvage = read.ok_or_else(|| damaged(&path, &"it is missing"))?;
            next_index = last.index + 1;
        }

        for (index, entry) in &self.state.entries {
            if *index != next_index {
                salvage.diverge();
            }
            next_index = index + 1;
            if let EntryPayload::Normal(batch) = &entry.payload {
                salvage.apply(batch);
            }
        }
        Ok(salvage.finish())
    }

    /// Whether it has the entry `last` and all that followed it.
    pub(crate) fn continues(&self, last: LogId<VoterId>) -> bool {
        let own = self.state.entries.get(&last.index).map(|entry| entry.log_id);
        !self.lacks_entries && own.or(self.state.purged) == Some(last)
    }

    /// Its entries that follow the entry `last`.
    pub(crate) fn entries_after(&self, last: Option<LogId<VoterId>>) -> Vec<Entry<Types>> {
        let first = last.map_or(0, |last| last.index.saturating_add(1));
        self.state.entries.range(first..).map(|(_, entry)| entry.clone()).collect()
    }
}
