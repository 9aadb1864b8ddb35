//! A database of numbered rows with a write-ahead log: `leaders*.redb` and `leaders*.wal`. A write
//! is one entry of the log, and takes one sync. A checkpoint applies all entries to the database.
//!
//! ```text
//!   open         apply and delete the log that a crash has left   database: format 1
//!   first write  create the log                                   database: format 2
//!   write        append and sync; a checkpoint if the log is full
//!   close        a checkpoint, then delete the log                database: format 1
//! ```
//!
//! Formats 3 and 4 stand for 1 and 2 once the rows refer to the blocks of `leaders*.tasks`, and
//! formats 5 and 6 once a snapshot has attached contents.
//!
//! Releases that do not know the log refuse format 2. An entry is, in postcard, the start and the
//! end of the keys to remove, and a list of the keys and values to insert after that.

use std::collections::BTreeMap;
use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use knhk_mesh_base::simulation::{self, Rare};
use redb::{Database, ReadableDatabase, ReadableTable, TableDefinition, WriteTransaction};

use super::database::{self, FORMAT, META};
use super::file::{damaged, failure};
use super::wal::{self, Generation, Wal, WalFile};
use crate::dropped::Dropped;
use crate::fs::StoreError;

/// The table of the rows.
pub const ROWS: TableDefinition<'_, u64, &[u8]> = TableDefinition::new("log");
/// The format of a file that is complete. A file without a number has it too.
const FORMAT_COMPLETE: u64 = 1;
/// The format of a file that is incomplete without its log.
const FORMAT_LOGGED: u64 = 2;
/// The newest format.
pub const FORMAT_KNOWN: u64 = FORMAT_LOGGED + Extension::Contents as u64;
/// Writes wait for a checkpoint, so a larger log would mean fewer but longer pauses.
const LOG_BYTES: usize = 1 << 20;

/// What the rows may have that older releases would misread. Its value is added to the format, and
/// each one includes those before it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Extension {
    /// Nothing.
    None = 0,
    /// References to blocks of tasks.
    Blocks = 2,
    /// The contents at the end of a snapshot, which release 0.1.5 would drop without a word.
    Contents = 4,
}

impl Extension {
    const fn of(format: Option<u64>) -> Self {
        match format {
            None | Some(..=2) => Extension::None,
            Some(3 | 4) => Extension::Blocks,
            Some(5..) => Extension::Contents,
        }
    }
}

/// Rows by their keys.
pub type Rows = BTreeMap<u64, Vec<u8>>;

/// The log of the database at `path`.
pub fn log_of(path: &Path) -> WalFile {
    WalFile { path: path.with_extension("wal"), size: simulation::scaled(LOG_BYTES), backend: None }
}

/// All rows of the database at `path`, with those that are only in its log. Changes nothing.
pub fn read(database: &Database, path: &Path, log: &WalFile) -> Result<Rows, StoreError> {
    read_with(database, path, logged(database, path, log)?.unwrap_or_default())
}

/// The same with what is intact of a log that may be damaged or missing.
pub fn salvage(database: &Database, path: &Path, log: &WalFile) -> Result<Rows, StoreError> {
    let entries = generation_of(database, path)?.map(|generation| log.salvage(generation));
    read_with(database, path, replay(&entries.unwrap_or_default(), &log.path)?)
}

fn read_with(database: &Database, path: &Path, changes: Changes) -> Result<Rows, StoreError> {
    let Changes { removed, mut inserted } = changes;
    let stored = (|| {
        let rows = match database.begin_read()?.open_table(ROWS) {
            Err(redb::TableError::TableDoesNotExist(_)) => return Ok(()),
            rows => rows?,
        };
        for row in rows.iter()? {
            let (key, value) = row?;
            if !removed.iter().any(|range| range.contains(&key.value())) {
                inserted.entry(key.value()).or_insert_with(|| value.value().to_vec());
            }
        }
        Ok::<_, redb::Error>(())
    })();
    stored.map(|()| inserted).map_err(|error| damaged(path, &error))
}

/// What the log adds to the database; `None` if the database is complete.
fn logged(database: &Database, path: &Path, log: &WalFile) -> Result<Option<Changes>, StoreError> {
    let Some(generation) = generation_of(database, path)? else { return Ok(None) };
    replay(&log.read(generation)?, &log.path).map(Some)
}

fn generation_of(database: &Database, path: &Path) -> Result<Option<Generation>, StoreError> {
    let format = database::format_of(database).map_err(|error| failure(path, error))?;
    let generation = wal::generation_in(database, FORMAT_LOGGED + Extension::of(format) as u64);
    generation.map_err(|error| failure(path, error))
}

/// Writes that the database lacks. The removals come first.
#[derive(Default, PartialEq, Eq, Debug)]
pub(super) struct Changes {
    removed: Vec<Range<u64>>,
    inserted: Rows,
}

impl Changes {
    fn add(&mut self, remove: Range<u64>, insert: Vec<(u64, Vec<u8>)>) {
        if !remove.is_empty() {
            self.inserted.retain(|key, _| !remove.contains(key));
            self.removed.push(remove);
        }
        self.inserted.extend(insert);
    }
}

fn encode(remove: &Range<u64>, insert: &[(u64, Vec<u8>)]) -> io::Result<Vec<u8>> {
    let head = (remove.start, remove.end, insert.len());
    let mut entry = postcard::to_vec(&head).map_err(io::Error::other)?;
    for (key, value) in insert {
        postcard::to_extend(&(key, value.len()), &mut entry).map_err(io::Error::other)?;
        // serde would visit each byte.
        entry.extend_from_slice(value);
    }
    Ok(entry)
}

pub(super) fn replay(entries: &[Bytes], path: &Path) -> Result<Changes, StoreError> {
    let mut changes = Changes::default();
    for entry in entries {
        match postcard::take_from_bytes(entry) {
            Ok(((start, end, insert), [])) => changes.add(start..end, insert),
            _ => return Err(damaged(path, &"an entry is not valid")),
        }
    }
    Ok(changes)
}

/// An open database. After an error it refuses all writes; opening it again recovers it.
pub struct RowFile {
    database: Database,
    path: PathBuf,
    log: WalFile,
    /// `None` before the first write, or if the log could not be created. Every write is a
    /// checkpoint then.
    wal: Option<Wal>,
    /// What is in the log, and not yet in the database.
    pending: Changes,
    extension: Extension,
    was_written: bool,
    has_failed: bool,
}

impl RowFile {
    /// `database` is the one at `path`. Afterwards it durably holds all that [`read`] returns.
    pub fn open(database: Database, path: &Path, log: WalFile) -> Result<Self, StoreError> {
        let pending = logged(&database, path, &log)?.unwrap_or_default();
        if !pending.inserted.is_empty() {
            simulation::reached(Rare::ReplayedLog);
        }
        let format = database::format_of(&database).map_err(|error| failure(path, error))?;
        let (was_written, has_failed) = (false, false);
        let mut file = RowFile {
            database,
            path: path.into(),
            log,
            wal: None,
            pending,
            extension: Extension::of(format),
            was_written,
            has_failed,
        };
        if format != Some(FORMAT_COMPLETE + file.extension as u64) {
            file.checkpoint().map_err(|error| failure(path, error))?;
            file.log.remove().or_debug("there is no write-ahead log to delete");
        }
        Ok(file)
    }

    /// Atomically and durably removes a range of rows, and then inserts others.
    pub fn write(
        &mut self,
        remove: Range<u64>,
        insert: Vec<(u64, Vec<u8>)>,
    ) -> Result<(), redb::Error> {
        self.unless_failed(|file| {
            let entry = encode(&remove, &insert)?;
            file.pending.add(remove, insert);
            if let Some(wal) = file.wal.as_mut().filter(|wal| wal.has_room(entry.len())) {
                wal.append(&entry)?;
                return Ok(wal.sync()?);
            }
            if !std::mem::replace(&mut file.was_written, true) {
                let why = "cannot create the write-ahead log of claims, so they take two syncs";
                file.wal = file.log.create_or_warn(why);
            }
            file.checkpoint()
        })
    }

    /// Atomically and durably replaces all rows.
    pub fn replace(&mut self, rows: Vec<(u64, Vec<u8>)>) -> Result<(), redb::Error> {
        self.pending.add(0..u64::MAX, rows);
        self.unless_failed(Self::checkpoint)
    }

    /// Moves to the formats with `extension`, which older releases refuse.
    pub fn allow(&mut self, extension: Extension) -> Result<(), redb::Error> {
        if extension <= self.extension {
            return Ok(());
        }
        self.extension = extension;
        self.unless_failed(Self::checkpoint)
    }

    /// Commits `change` to the database itself, with two syncs. It does not see what is only in the
    /// log, and the next checkpoint applies that on top.
    pub fn commit<T>(
        &mut self,
        change: impl FnOnce(&WriteTransaction) -> Result<T, redb::Error>,
    ) -> Result<T, redb::Error> {
        self.unless_failed(|file| {
            let transaction = database::begin_write(&file.database)?;
            let result = change(&transaction)?;
            transaction.commit()?;
            Ok(result)
        })
    }

    /// Spares the next checkpoint the rows before `end`, which the caller needs no more. After a
    /// crash they may return.
    pub fn skip_before(&mut self, end: u64) {
        self.pending.inserted = self.pending.inserted.split_off(&end);
    }

    /// The size of the database in bytes.
    pub fn file_len(&self) -> io::Result<u64> {
        Ok(self.path.metadata()?.len())
    }

    /// Moves the pages in use to the front of the database, and cuts off the rest. A crash
    /// meanwhile loses nothing.
    pub fn compact(&mut self) -> Result<(), redb::Error> {
        Ok(self.database.compact(redb::CompactionMode::Balanced).map(drop)?)
    }

    /// Leaves only the database, in the format that older releases read.
    pub fn close(mut self) -> Result<(), redb::Error> {
        if self.wal.take().is_some() {
            self.unless_failed(Self::checkpoint)?;
            self.log.remove()?;
        }
        Ok(())
    }

    fn unless_failed<T>(
        &mut self,
        work: impl FnOnce(&mut Self) -> Result<T, redb::Error>,
    ) -> Result<T, redb::Error> {
        if std::mem::replace(&mut self.has_failed, true) {
            return Err(io::Error::other("an earlier write has failed").into());
        }
        work(self).inspect(|_| self.has_failed = false)
    }

    fn checkpoint(&mut self) -> Result<(), redb::Error> {
        let Changes { removed, inserted } = std::mem::take(&mut self.pending);
        let generation = self.wal.as_mut().map(Wal::restart);
        let transaction = database::begin_write(&self.database)?;
        {
            let mut rows = transaction.open_table(ROWS)?;
            for range in removed {
                rows.retain_in(range, |_, _| false)?;
            }
            for (key, value) in inserted {
                rows.insert(key, &value[..])?;
            }
            let mut meta = transaction.open_table(META)?;
            let format = if generation.is_some() { FORMAT_LOGGED } else { FORMAT_COMPLETE };
            meta.insert(FORMAT, &(format + self.extension as u64).to_le_bytes()[..])?;
            Generation::store(generation, &mut meta)?;
        }
        Ok(transaction.commit()?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn release_0_1_5_refuses_a_file_with_contents_and_this_one_replays_its_log() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("leaders.redb");
        database::create(&path).unwrap();
        let open = |known| database::open(&path, &path, known, |_| Ok(())).map(|it| it.0);

        let mut file = RowFile::open(open(FORMAT_KNOWN).unwrap(), &path, log_of(&path)).unwrap();
        file.write(0..0, vec![(1, b"stored".into())]).unwrap();
        file.allow(Extension::Contents).unwrap();
        file.allow(Extension::Blocks).unwrap();
        file.write(0..0, vec![(2, b"logged".into())]).unwrap();
        drop(file);

        assert!(matches!(open(4), Err(StoreError::Version { found: 6, .. })));
        let rows = read(&open(FORMAT_KNOWN).unwrap(), &path, &log_of(&path)).unwrap();
        assert_eq!(rows, [(1, b"stored".into()), (2, b"logged".into())].into());
    }

    #[test]
    fn the_bytes_of_an_entry_never_change_and_one_of_another_length_is_refused() {
        let entry = Bytes::from(encode(&(2..300), &[(7, b"row".into())]).unwrap());
        assert_eq!(entry, &b"\x02\xac\x02\x01\x07\x03row"[..]);
        let replayed = |entry: Bytes| replay(&[entry], Path::new("log"));
        let Changes { removed, inserted } = replayed(entry.clone()).unwrap();
        assert_eq!((removed.first(), inserted), (Some(&(2..300)), [(7, b"row".into())].into()));
        assert!((0..entry.len()).all(|len| replayed(entry.slice(..len)).is_err()));
        assert!(replayed([&entry[..], &[0]].concat().into()).is_err());
    }
}
