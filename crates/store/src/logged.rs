//! `state.redb` with its write-ahead log `state.wal`. A commit is one entry of the log, and takes
//! one sync. A checkpoint applies all entries to the database in one transaction.
//!
//! ```text
//!   open    apply the log that a crash has left, or create one   database: format 4
//!   commit  append and sync; a checkpoint if the log is full
//!   close   a checkpoint, then delete the log                    database: format 3
//! ```
//!
//! Releases that do not know the log refuse format 4. An entry is a list of keys and values, each
//! preceded by its length as u32, little endian.

use std::io;
use std::path::Path;
use std::time::{Duration, Instant};

use bytes::Bytes;
use knhk_mesh_base::simulation::{self, Rare};
use knhk_mesh_core::identity::Incarnation;

use super::backup::{self, BackupError, Summary};
use super::file::{Changes, Records, StateFile, damaged, failure};
use super::wal::{Generation, Wal, WalFile};
use crate::dropped::Dropped;
use crate::fs::{StoreError, aside};

/// The log inside the data folder.
pub(super) const FILE_NAME: &str = "state.wal";
/// Writes wait for a checkpoint, so a larger log would mean fewer but longer pauses.
const LOG_BYTES: usize = 2 << 20;
/// The checkpoint of a full log copies nearly all pages of a database up to this size, and so
/// doubles it. A compaction undoes that, but writes wait for it. So only a log that has taken this
/// long to fill is followed by one.
const SMALL_DATABASE_BYTES: u64 = 2 * LOG_BYTES as u64;
const MIN_COMPACTION_INTERVAL: Duration = Duration::from_secs(3_600);

/// The log of the database in `folder`.
pub(super) fn log_in(folder: &Path) -> WalFile {
    WalFile { path: folder.join(FILE_NAME), size: simulation::scaled(LOG_BYTES), backend: None }
}

/// Verifies the log in `folder`. Changes nothing.
pub(super) fn inspect(folder: &Path, generation: Generation) -> Result<(), StoreError> {
    let log = log_in(folder);
    replay(&log.read(generation)?, &log.path).map(drop)
}

/// Keeps the log in `folder` from being overwritten by that of another database.
pub(super) fn set_aside(folder: &Path) -> io::Result<()> {
    let reason = "state.wal has the last writes of a state.redb that was lost or replaced. Peers \
                  return those that they have got. Any other write since the last clean stop may \
                  be lost, so check the values of this node";
    aside::set_aside(folder, "state", &[FILE_NAME], reason).map(drop)
}

/// What is intact of the log in `folder`, if that continues `file`.
pub(super) fn salvage(folder: &Path, file: &StateFile) -> Result<Records, StoreError> {
    let Some(generation) = file.log_generation()? else { return Ok(Records::new()) };
    let log = log_in(folder);
    replay(&log.salvage(generation), &log.path)
}

/// An open store. It must not be used after an error; opening it again recovers it.
pub(super) struct LoggedState {
    file: StateFile,
    log: WalFile,
    /// `None` if the log could not be created. Every commit is a checkpoint then.
    wal: Option<Wal>,
    /// What is in the log, and not yet in the database.
    pending: Records,
    /// The incarnation that was committed since the store was opened.
    incarnation: Option<Incarnation>,
    /// A checkpoint from this time on also compacts a small database.
    compacts_from: Instant,
}

impl WalFile {
    /// Creates the log. If that fails, deletes the unfinished file, which may have filled the disk.
    pub(crate) fn create_or_warn(&self, warning: &'static str) -> Option<Wal> {
        let wal = self.create().or_warn(warning);
        if wal.is_none() {
            self.remove().or_debug("the unfinished write-ahead log cannot be deleted");
        }
        wal
    }
}

impl LoggedState {
    /// Afterwards the database holds all that was committed.
    pub(super) fn open(file: StateFile, log: WalFile) -> Result<Self, StoreError> {
        let (wal, pending) = match file.log_generation()? {
            Some(generation) => {
                let (wal, entries) = log.recover(generation)?;
                if !entries.is_empty() {
                    simulation::reached(Rare::ReplayedLog);
                }
                (Some(wal), replay(&entries, &log.path)?)
            }
            None => {
                let warning = "cannot create state.wal, so writes take two syncs";
                (log.create_or_warn(warning), Records::new())
            }
        };
        let compacts_from = Instant::now() + MIN_COMPACTION_INTERVAL;
        let mut state = LoggedState { file, log, wal, pending, incarnation: None, compacts_from };
        state.checkpoint(None).map_err(|error| failure(state.file.path(), error))?;
        Ok(state)
    }

    /// The database, which lacks what is only in the log.
    pub(super) const fn database(&self) -> &StateFile {
        &self.file
    }

    /// Commits `changes` atomically. Returns by how many bytes the records have shrunk, which may
    /// be negative.
    pub(super) fn commit(&mut self, changes: &Changes) -> Result<i64, redb::Error> {
        let freed = self.file.freed_by(&changes.records, &self.pending)?;
        self.pending.extend(changes.records.iter().map(|(k, v)| (k.clone(), v.clone())));
        // The incarnation is never only in the log, so the database alone is a valid backup.
        let new_incarnation = changes.incarnation.filter(|new| Some(*new) != self.incarnation);
        let len = encoded_len(&changes.records);
        match &mut self.wal {
            Some(wal) if new_incarnation.is_none() && wal.has_room(len) => {
                wal.append(&encode(&changes.records))?;
                if changes.needs_sync {
                    wal.sync()?;
                }
            }
            _ => {
                let was_small = self.file.len() <= SMALL_DATABASE_BYTES;
                self.checkpoint(new_incarnation)?;

                let now = Instant::now();
                if was_small && now >= self.compacts_from {
                    self.file.compact()?;
                }
                self.compacts_from = now + MIN_COMPACTION_INTERVAL;
            }
        }
        Ok(freed)
    }

    fn checkpoint(&mut self, incarnation: Option<Incarnation>) -> Result<(), redb::Error> {
        let generation = self.wal.as_mut().map(Wal::restart);
        self.file.commit(&std::mem::take(&mut self.pending), incarnation, generation)?;
        self.incarnation = incarnation.or(self.incarnation);
        Ok(())
    }

    /// Returns the free space to the file system, if most of the database is free.
    pub(super) fn compact_if_sparse(&mut self) -> Result<(), redb::Error> {
        if !self.file.may_be_sparse() {
            return Ok(());
        }
        if !self.pending.is_empty() {
            self.checkpoint(None)?;
        }
        self.file.compact_if_sparse()
    }

    /// Writes a backup without a checkpoint, for which the disk may have no room.
    pub(super) fn back_up(&self, to: &Path) -> Result<Summary, BackupError> {
        backup::write(&self.file, &self.pending, to)
    }

    /// Leaves only the database, in the format that older releases read.
    pub(super) fn close(mut self) -> Result<(), redb::Error> {
        if self.wal.take().is_some() {
            self.checkpoint(None)?;
            self.log.remove()?;
        }
        Ok(())
    }
}

fn encoded_len(records: &Records) -> usize {
    records.iter().map(|(key, value)| 2 * size_of::<u32>() + key.len() + value.len()).sum()
}

fn encode(records: &Records) -> Vec<u8> {
    let mut entry = Vec::with_capacity(encoded_len(records));
    for field in records.iter().flat_map(|(key, value)| [key, value]) {
        entry.extend_from_slice(&(field.len() as u32).to_le_bytes());
        entry.extend_from_slice(field);
    }
    entry
}

/// The newest value of each key in `entries`.
pub(super) fn replay(entries: &[Bytes], path: &Path) -> Result<Records, StoreError> {
    let mut records = Records::new();
    for mut entry in entries.iter().cloned() {
        while !entry.is_empty() {
            let record = take_field(&mut entry).zip(take_field(&mut entry));
            let (key, value) = record.ok_or_else(|| damaged(path, &"a record is cut off"))?;
            records.insert(key, value);
        }
    }
    Ok(records)
}

fn take_field(entry: &mut Bytes) -> Option<Bytes> {
    let (len, rest) = entry.split_first_chunk()?;
    let (field, rest) = rest.split_at_checked(u32::from_le_bytes(*len) as usize)?;
    let field = entry.slice_ref(field);
    *entry = entry.slice_ref(rest);
    Some(field)
}

#[cfg(test)]
mod tests {
    use knhk_mesh_core::identity::{MeshId, NodeId};

    use super::*;
    use crate::file::open_in;

    #[test]
    fn the_checkpoints_of_a_quiet_node_do_not_double_its_database() {
        let size_after_checkpoints = |is_quiet: bool| {
            let folder = tempfile::TempDir::new().unwrap();
            let (node, mesh) = (NodeId([1; 32]), MeshId([2; 32]));
            let database = open_in(folder.path(), node, mesh).unwrap();
            let path = folder.path().join(crate::file::FILE_NAME);
            let file = StateFile::check(database, &path, node, mesh).unwrap();
            let mut state = LoggedState::open(file, log_in(folder.path())).unwrap();

            let mut changes = Changes::default();
            for round in 0..12 {
                for key in 0..1_800 {
                    changes.records.insert(format!("{key:04}").into(), vec![round; 500].into());
                }
                if is_quiet {
                    state.compacts_from = Instant::now();
                }
                state.commit(&changes).unwrap();
            }
            let size = state.file.len();

            state.close().unwrap();
            let stored = crate::file::read(&open_in(folder.path(), node, mesh).unwrap()).unwrap();
            assert_eq!(stored.records, Vec::from_iter(changes.records.into_values()));
            size
        };

        let (quiet, busy) = (size_after_checkpoints(true), size_after_checkpoints(false));
        assert!(3 * quiet < 2 * busy, "{quiet} and {busy} bytes");
    }

    #[test]
    fn the_bytes_of_records_never_change_and_a_cut_one_is_refused() {
        let records = Records::from([("a".into(), "one".into()), ("gone".into(), Bytes::new())]);
        let entry = Bytes::from(encode(&records));
        assert_eq!(entry, "\x01\0\0\0a\x03\0\0\0one\x04\0\0\0gone\0\0\0\0");
        assert_eq!(entry.len(), encoded_len(&records));
        let replayed = |len| replay(&[entry.slice(..len)], Path::new(FILE_NAME));
        assert_eq!(replayed(entry.len()).unwrap(), records);
        assert_eq!(Vec::from_iter((0..24).filter(|len| replayed(*len).is_ok())), [0, 12]);
    }
}
