//! Opens the redb databases of a node safely. Opening a file with redb modifies it, and redb trusts
//! parts of it that it has not verified. So the file is first verified through a copy-on-write
//! overlay, and one that is damaged or newer is left untouched.
//!
//! ```text
//!   file ──view──> layout of redb ─> checksums of all pages ─> format version ───────> content
//!     └────────────────────── only then opened for writing <──────────────────────────────┘
//! ```
//!
//! The header of a redb file has two commit slots, and one bit without a checksum selects the
//! current one. The offsets below are from redb's design document for its file layout 3.

use std::fs::{File, OpenOptions};
use std::io::{self, Read, Seek, Write};
use std::ops::{Bound, Range};
use std::os::unix::fs::FileExt;
use std::path::Path;

use redb::backends::FileBackend;
use redb::{
    Database, DatabaseError, ReadableDatabase, ReadableTable, StorageBackend, StorageError,
    TableDefinition, TableError, WriteTransaction,
};

use super::file::{create_folder, damaged};
use super::overlay::{Overlay, Section};
use crate::fs::StoreError;
use crate::fs::new_file::NewFile;

/// The name of the thread that reads files which may be damaged. A panic there is reported as
/// damage, so a panic hook need not print it.
pub const CHECK_THREAD: &str = "knhk-mesh-store-check";
/// The metadata table, which every database has.
pub(crate) const META: TableDefinition<'_, &str, &[u8]> = TableDefinition::new("meta");
/// The row of [`META`] that holds the format version.
pub(crate) const FORMAT: &str = "format";
/// Size of redb's page cache. The node has all records in memory, and reads them only at its start.
pub(super) const CACHE_BYTES: usize = 4 * 1024 * 1024;

const MAGIC: &[u8] = b"redb\x1a\x0a\xa9\x0d\x0a";
const HEADER_BYTES: usize = 320;
/// The offset of the flags in the header.
const FLAGS: usize = 9;
/// The flag that selects one of the two commit slots.
const SELECTED: u8 = 1;
/// The flag that the selected commit is completely on disk. redb sets it in two-phase commits.
const TWO_PHASES: u8 = 4;
/// The two commit slots. Each begins with the layout version.
const COMMITS: [Range<usize>; 2] = [64..192, 192..320];
/// The offset of the transaction id in a commit slot.
const SERIAL: usize = 104;
const LAYOUT: u8 = 3;
/// A greater layout version is treated as damage.
const MAX_LAYOUT: u8 = 32;

type Header = [u8; HEADER_BYTES];

/// Calls `read` with a verified view of the database at `path`, whose format is at most `known`.
/// Returns `None` if there is no such file. Changes nothing.
pub fn look<T: Send>(
    path: &Path,
    known: u64,
    read: impl FnOnce(&Database) -> Result<T, StoreError> + Send,
) -> Result<Option<T>, StoreError> {
    let file = match File::open(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        file => file.map_err(|reason| unusable(path, reason))?,
    };
    let _lock = Lock::take(&file, path, false)?;
    examine(Section::whole(&file), path, known, read).map(|(found, _)| Some(found))
}

/// Opens the database at `path` for writing, if [`look`] succeeds with the same arguments. Errors
/// mention `name`.
pub fn open<T: Send>(
    path: &Path,
    name: &Path,
    known: u64,
    read: impl FnOnce(&Database) -> Result<T, StoreError> + Send,
) -> Result<(Database, T), StoreError> {
    let file = OpenOptions::new().read(true).write(true).open(path);
    let file = file.map_err(|reason| unusable(name, reason))?;
    let lock = Lock::take(&file, name, true)?;
    let (found, header) = examine(Section::whole(&file), name, known, read)?;
    if header_of(Section::whole(&file), name)? != header {
        // Rewrite the file: after a failed sync, the newer commit may only be in the page cache.
        let written = rewrite(&file).and_then(|()| overwrite(&file, &header));
        written.map_err(|reason| unusable(name, reason))?;
    }
    drop(lock);
    let open = || Database::builder().set_cache_size(CACHE_BYTES).open(path);
    Ok((catch_panic(name, || open().map_err(|error| refused(name, error)))?, found))
}

/// Atomically creates an empty database at `path`, unless the file exists. A file that is too short
/// is therefore always damaged.
pub fn create(path: &Path) -> Result<(), StoreError> {
    if let Some(folder) = path.parent() {
        create_folder(folder).map_err(|reason| unusable(folder, reason))?;
    }
    if path.exists() {
        return Ok(());
    }
    let (new, file) = NewFile::create(path).map_err(|reason| unusable(path, reason))?;
    let backend = FileBackend::new(file);
    drop(Database::builder().create_with_backend(backend).map_err(|error| refused(path, error))?);
    match new.finish() {
        // Another node created it at the same moment. One of the two gets the lock.
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(()),
        finished => finished.map_err(|reason| unusable(path, reason)),
    }
}

/// Begins a two-phase commit. With one phase, a damaged last commit would look like one that a
/// crash interrupted, and would be silently rolled back.
pub(crate) fn begin_write(database: &Database) -> Result<WriteTransaction, redb::Error> {
    let mut transaction = database.begin_write()?;
    transaction.set_durability(redb::Durability::Immediate)?;
    transaction.set_two_phase_commit(true);
    Ok(transaction)
}

/// The format version, if the database has one.
pub(crate) fn format_of(database: &Database) -> Result<Option<u64>, redb::Error> {
    let meta = match database.begin_read()?.open_table(META) {
        Err(TableError::TableDoesNotExist(_)) => return Ok(None),
        meta => meta?,
    };
    let Some(held) = meta.get(FORMAT)? else { return Ok(None) };
    let wrong = |_| redb::Error::Corrupted(format!("{FORMAT} does not have 8 bytes"));
    Ok(Some(u64::from_le_bytes(held.value().try_into().map_err(wrong)?)))
}

/// Verifies every page of `database`.
pub(super) fn verify(database: &mut Database, path: &Path) -> Result<(), StoreError> {
    match database.check_integrity() {
        Ok(true) => Ok(()),
        Ok(false) => Err(damaged(path, &"its pages have wrong checksums")),
        Err(error) => Err(refused(path, error)),
    }
}

/// Returns what `read` found in `file`, and the header that selects the newest commit.
pub(super) fn examine<T: Send>(
    file: Section<'_>,
    path: &Path,
    known: u64,
    read: impl FnOnce(&Database) -> Result<T, StoreError> + Send,
) -> Result<(T, Header), StoreError> {
    let mut header = header_of(file, path)?;
    check_layout(&header, path)?;
    let selected = usize::from(header[FLAGS] & SELECTED);
    let other = 1 - selected;
    let verified = verify_commit(file, header, selected, path);
    let takes_other = match verified {
        // A newer commit in the other slot: either the selector bit is damaged, or a crash came
        // just before it was set. Prefer it, since an acknowledged commit must be kept, and an
        // unacknowledged one may be.
        Ok(()) => serial(&header, other) > serial(&header, selected),
        Err(_) => header[FLAGS] & TWO_PHASES == 0,
    };
    if takes_other && verify_commit(file, header, other, path).is_ok() {
        header[FLAGS] ^= SELECTED;
    } else {
        verified?;
    }
    catch_panic(path, || {
        let mut copy = overlaid(file, &header, path)?;
        verify(&mut copy, path)?;
        match format_of(&copy).map_err(|error| damaged(path, &error))? {
            Some(found) if found > known => {
                Err(StoreError::Version { path: path.into(), found, known })
            }
            _ => Ok((read(&copy)?, header)),
        }
    })
}

/// Tells a newer layout, whose checksums cannot be verified, from damage. It is newer if both slots
/// name it, or if it is the next version, which no single bit flip produces.
fn check_layout(header: &Header, path: &Path) -> Result<(), StoreError> {
    let [first, second] = COMMITS.map(|commit| header[commit.start]);
    let found = first.max(second);
    if (first, second) == (LAYOUT, LAYOUT) {
        Ok(())
    } else if found == LAYOUT + 1 || (first == second && (LAYOUT..=MAX_LAYOUT).contains(&found)) {
        Err(StoreError::Version { path: path.into(), found: found.into(), known: LAYOUT.into() })
    } else {
        Err(damaged(path, &"its header is not valid"))
    }
}

fn serial(header: &Header, commit: usize) -> u64 {
    let at = COMMITS[commit].start + SERIAL;
    u64::from_le_bytes(std::array::from_fn(|byte| header[at + byte]))
}

/// Verifies the pages of one commit. Clearing the two-phase flag makes redb verify them on opening,
/// and copying the commit into both slots leaves it no fallback.
fn verify_commit(
    file: Section<'_>,
    mut header: Header,
    commit: usize,
    path: &Path,
) -> Result<(), StoreError> {
    header.copy_within(COMMITS[commit].clone(), COMMITS[1 - commit].start);
    header[FLAGS] &= !TWO_PHASES;
    catch_panic(path, || overlaid(file, &header, path).map(drop)).map_err(|error| match error {
        // redb's message would describe the patched header.
        StoreError::Damaged { .. } => damaged(path, &"it is cut off, or a checksum is wrong"),
        other => other,
    })
}

fn header_of(file: Section<'_>, path: &Path) -> Result<Header, StoreError> {
    let mut header = [0; HEADER_BYTES];
    match Overlay::over(file).and_then(|view| Ok(view.read(0, &mut header)?)) {
        Ok(()) if header.starts_with(MAGIC) => Ok(header),
        Err(reason) if reason.kind() != io::ErrorKind::UnexpectedEof => Err(unusable(path, reason)),
        _ => Err(damaged(path, &"it is cut off, or is not a database")),
    }
}

fn overlaid(file: Section<'_>, header: &Header, path: &Path) -> Result<Database, StoreError> {
    let copy = Overlay::over(file).map_err(|reason| unusable(path, reason))?;
    copy.write(0, header).map_err(|reason| unusable(path, reason.into()))?;
    let opened = Database::builder().set_cache_size(CACHE_BYTES).create_with_backend(copy);
    opened.map_err(|error| damaged(path, &error))
}

/// Writes all bytes of `file` again, and syncs it.
fn rewrite(file: &File) -> io::Result<()> {
    let mut piece = vec![0; 1 << 20];
    let mut offset = 0;
    while let len @ 1.. = file.read_at(&mut piece, offset)? {
        file.write_all_at(&piece[..len], offset)?;
        offset += len as u64;
    }
    file.sync_data()
}

fn overwrite(mut file: &File, bytes: &[u8]) -> io::Result<()> {
    file.rewind()?;
    file.write_all(bytes)?;
    file.sync_data()
}

/// A file lock that keeps redb from opening the file for writing, in any process.
pub struct Lock(FileBackend);

impl Lock {
    /// Takes the lock without waiting; fails with [`StoreError::InUse`] if it is held.
    pub fn take(file: &File, path: &Path, exclusive: bool) -> Result<Lock, StoreError> {
        let file = file.try_clone().map_err(|reason| unusable(path, reason))?;
        let lock = Lock(FileBackend::new(file));
        let taken = if exclusive {
            lock.0.try_lock_range(Bound::Unbounded, Bound::Unbounded)
        } else {
            lock.0.try_lock_shared_range(Bound::Unbounded, Bound::Unbounded)
        };
        match taken {
            Ok(false) => Err(StoreError::InUse { path: path.into() }),
            // If the file system has no locks, redb decides whether it can do without them.
            Ok(true) | Err(_) => Ok(lock),
        }
    }
}

impl Drop for Lock {
    fn drop(&mut self) {
        // Closing the file would release it too, but a child process may share it for a moment.
        let _ = self.0.close();
    }
}

/// Whether a process has the database at `path` open for writing. redb locks byte ranges, which
/// [`File::try_lock`] does not see.
#[must_use]
pub fn is_locked(path: &Path) -> bool {
    File::open(path)
        .is_ok_and(|file| matches!(Lock::take(&file, path, false), Err(StoreError::InUse { .. })))
}

/// Runs `read` and returns a panic as [`StoreError::Damaged`], because redb panics on some damaged
/// files. The panic is caught on another thread.
pub(crate) fn catch_panic<T: Send>(
    path: &Path,
    read: impl FnOnce() -> Result<T, StoreError> + Send,
) -> Result<T, StoreError> {
    std::thread::scope(|scope| {
        let thread = std::thread::Builder::new().name(CHECK_THREAD.into());
        let thread = thread.spawn_scoped(scope, read).map_err(|reason| unusable(path, reason))?;
        let ended = thread.join();
        ended.unwrap_or_else(|_| Err(damaged(path, &"its pages are not consistent")))
    })
}

/// Converts redb's error from opening `path`.
pub fn refused(path: &Path, error: DatabaseError) -> StoreError {
    match error {
        DatabaseError::DatabaseAlreadyOpen => StoreError::InUse { path: path.into() },
        DatabaseError::Storage(StorageError::Io(reason))
            if !matches!(
                reason.kind(),
                io::ErrorKind::InvalidData | io::ErrorKind::UnexpectedEof
            ) =>
        {
            unusable(path, reason)
        }
        other => damaged(path, &other),
    }
}

/// Reads a long value that a database holds in several rows.
pub struct ChunkReader {
    next: Box<dyn FnMut() -> io::Result<Vec<u8>> + Send>,
    chunk: io::Cursor<Vec<u8>>,
}

impl ChunkReader {
    /// `next` returns one chunk after the other, and then empty ones.
    pub fn new(next: impl FnMut() -> io::Result<Vec<u8>> + Send + 'static) -> Self {
        ChunkReader { next: Box::new(next), chunk: io::Cursor::default() }
    }
}

impl Read for ChunkReader {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        if self.chunk.position() == self.chunk.get_ref().len() as u64 {
            self.chunk = io::Cursor::new((self.next)()?);
        }
        self.chunk.read(into)
    }
}

/// Builds a [`StoreError::Unusable`].
pub fn unusable(path: &Path, reason: io::Error) -> StoreError {
    StoreError::Unusable { path: path.into(), reason }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tempfile::TempDir;

    fn put(database: &Database, name: &str, value: u64) {
        let transaction = begin_write(database).unwrap();
        transaction.open_table(META).unwrap().insert(name, &value.to_le_bytes()[..]).unwrap();
        transaction.commit().unwrap();
    }

    fn count(database: &Database) -> Result<u8, StoreError> {
        let meta = database.begin_read().unwrap().open_table(META).unwrap();
        Ok(meta.get("count").unwrap().unwrap().value()[0])
    }

    fn count_in(bytes: &[u8], path: &Path) -> Result<(u8, Header), StoreError> {
        let mut file = tempfile::tempfile().unwrap();
        file.write_all(bytes).unwrap();
        examine(Section::whole(&file), path, 1, count)
    }

    #[test]
    fn a_database_is_locked_while_it_is_open() {
        let folder = TempDir::new().unwrap();
        let path = &folder.path().join("state.redb");
        assert!(!is_locked(path));

        create(path).unwrap();
        let (database, ()) = open(path, path, 1, |_| Ok(())).unwrap();
        assert!(is_locked(path));
        drop(database);
        assert!(!is_locked(path));
    }

    /// The bytes of a database with three commits, as left by a kill and by a clean stop.
    fn killed_and_stopped(path: &Path, format: u64) -> [Vec<u8>; 2] {
        create(path).unwrap();
        let (database, ()) = open(path, path, 1, |_| Ok(())).unwrap();
        put(&database, FORMAT, format);
        (1..=3).for_each(|count| put(&database, "count", count));
        let killed = std::fs::read(path).unwrap();
        drop(database);
        [killed, std::fs::read(path).unwrap()]
    }

    #[test]
    fn no_flipped_bit_in_the_header_brings_an_older_commit_back() {
        let folder = TempDir::new().unwrap();
        let path = folder.path().join("file");
        for whole in killed_and_stopped(&path, 1) {
            // All bits of the flags and the serial numbers, and one of each other byte.
            let offsets = [FLAGS, COMMITS[0].start + SERIAL, COMMITS[1].start + SERIAL];
            let all = offsets.into_iter().flat_map(|at| (0..8).map(move |bit| (at, bit)));
            for (at, bit) in all.chain((0..HEADER_BYTES).map(|at| (at, at % 8))) {
                let mut bytes = whole.clone();
                bytes[at] ^= 1 << bit;
                match count_in(&bytes, &path) {
                    Ok((3, _)) | Err(StoreError::Damaged { .. }) => {}
                    other => panic!("byte {at}, bit {bit}: {other:?}"),
                }
            }
            let mut bytes = whole;
            bytes[FLAGS] ^= SELECTED;
            std::fs::write(&path, bytes).unwrap();
            assert_eq!(count(&open(&path, &path, 1, |_| Ok(())).unwrap().0).unwrap(), 3);
        }
    }

    #[test]
    fn a_commit_with_one_sync_is_dropped_if_it_was_interrupted_and_not_if_it_is_damaged() {
        let folder = TempDir::new().unwrap();
        let path = folder.path().join("file");
        killed_and_stopped(&path, 1);
        let (database, _) = open(&path, &path, 1, count).unwrap();
        let value = b"\x04 the last value";
        // A release committed to `leaders*.redb` in one phase, and set the flag afterwards.
        let transaction = database.begin_write().unwrap();
        transaction.open_table(META).unwrap().insert("count", &value[..]).unwrap();
        transaction.commit().unwrap();
        let mut bytes = std::fs::read(&path).unwrap();
        bytes[FLAGS] |= TWO_PHASES;
        assert_eq!(count_in(&bytes, &path).unwrap().0, 4);
        let at = bytes.windows(value.len()).position(|window| window == value).unwrap();
        bytes[at] ^= 1;
        assert!(matches!(count_in(&bytes, &path), Err(StoreError::Damaged { .. })));
        bytes[FLAGS] &= !TWO_PHASES;
        drop(database);
        std::fs::write(&path, bytes).unwrap();
        assert_eq!(count(&open(&path, &path, 1, count).unwrap().0).unwrap(), 3);
    }

    #[test]
    fn a_newer_format_or_layout_and_a_cut_file_are_told_apart_and_left_untouched() {
        let folder = TempDir::new().unwrap();
        let path = folder.path().join("file");
        let refused = |bytes: &[u8], known| {
            std::fs::write(&path, bytes).unwrap();
            let error = open(&path, &path, known, count).unwrap_err().to_string();
            assert_eq!(look(&path, known, count).unwrap_err().to_string(), error);
            assert!(std::fs::read(&path).unwrap() == bytes, "it was changed: {error}");
            error
        };
        for mut bytes in killed_and_stopped(&path, 2) {
            assert!(refused(&bytes, 1).contains("newer release"));
            for cut in [0, 100, 8_192] {
                assert!(refused(&bytes[..cut], 2).contains("is damaged"), "{cut}");
            }
            bytes[COMMITS[0].start] = 7;
            assert!(refused(&bytes, 2).contains("is damaged"));
            bytes[COMMITS[1].start] = 7;
            assert!(refused(&bytes, 2).contains("newer release"));
        }
    }
}
