//! A write-ahead log: entries of any content, appended to a file of a fixed size. The file is
//! filled with zeros when it is created, so a sync writes no metadata.
//!
//! ```text
//!   file    header (128 bytes) | entries | stale bytes
//!   header  id (16) and u64 size of the file, in a sealed envelope
//!   entry   u64 length | checksum (16) | payload, padded to 8 bytes | room for a sync marker
//!   marker  start of the id (8) | u64 generation | checksum (8)
//! ```
//!
//! The log is emptied by starting a new `Generation`, which its owner stores together with the
//! effects of the entries. Checksums cover the generation and the offset, so older entries are not
//! valid any more.
//!
//! A marker is written after each sync, and is not synced itself. An invalid entry with a marker
//! after it was on disk completely, so it is damaged. One without is torn, and ends the log.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use redb::backends::FileBackend;
use redb::{Database, ReadableDatabase as _, ReadableTable as _, StorageBackend, Table};
use ring::rand::{SecureRandom as _, SystemRandom};

use super::database::{META, format_of, unusable};
use super::file::damaged;
use crate::fs::StoreError;
use crate::fs::new_file::sync_folder_of;
use crate::fs::sealed::{self, Unreadable};

const FORMAT: u32 = 1;
/// The row of [`META`] with the generation of the log that continues a database.
const WAL: &str = "wal";
/// The length of the sealed header, and the offset of the first entry.
const SEALED_BYTES: usize = 76;
pub(super) const HEADER_BYTES: usize = 128;
const ENTRY_HEADER_BYTES: usize = 24;
const MARKER_BYTES: usize = 24;
const ALIGNMENT: usize = 8;
/// The file is filled page by page. After larger writes, Linux may cache it in larger units, and
/// an append would dirty a whole unit.
const PAGE_BYTES: usize = 4_096;

/// Identifies the valid entries of a log.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Generation {
    /// The random id of the file.
    id: [u8; 16],
    number: u64,
}

impl Generation {
    /// The bytes that the owner of the log stores.
    pub(crate) fn to_bytes(self) -> Vec<u8> {
        [&self.id[..], &self.number.to_le_bytes()].concat()
    }

    /// Reverses [`Generation::to_bytes`].
    pub(crate) fn from_bytes(bytes: &[u8]) -> Option<Self> {
        let (id, number) = bytes.split_first_chunk()?;
        Some(Generation { id: *id, number: u64::from_le_bytes(number.try_into().ok()?) })
    }

    /// Stores which generation continues a database, if any does.
    pub(super) fn store(
        generation: Option<Self>,
        meta: &mut Table<'_, &str, &[u8]>,
    ) -> Result<(), redb::Error> {
        match generation {
            Some(generation) => meta.insert(WAL, generation.to_bytes().as_slice())?,
            None => meta.remove(WAL)?,
        };
        Ok(())
    }

    fn checksum(self, offset: usize, payload: &[u8]) -> [u8; 16] {
        let mut hasher = blake3::Hasher::new();
        hasher.update(&self.id).update(&self.number.to_le_bytes());
        let hash = hasher.update(&(offset as u64).to_le_bytes()).update(payload).finalize();
        std::array::from_fn(|at| hash.as_bytes()[at])
    }

    fn marker(self, offset: usize) -> Vec<u8> {
        [&self.id[..8], &self.number.to_le_bytes(), &self.checksum(offset, &[])[..8]].concat()
    }
}

/// The generation that continues `database`, if that has the format `logged`.
pub(super) fn generation_in(
    database: &Database,
    logged: u64,
) -> Result<Option<Generation>, redb::Error> {
    if format_of(database)? != Some(logged) {
        return Ok(None);
    }
    let meta = database.begin_read()?.open_table(META)?;
    let held = meta.get(WAL)?;
    let generation = held.and_then(|held| Generation::from_bytes(held.value()));
    generation.map(Some).ok_or_else(|| redb::Error::Corrupted("it does not name its log".into()))
}

/// Where a log is stored.
#[derive(Clone, Debug)]
pub struct WalFile {
    /// The file.
    pub path: PathBuf,
    /// The size of a new log in bytes.
    pub size: usize,
    /// Replaces the file, in tests.
    pub backend: Option<Arc<dyn StorageBackend>>,
}

impl WalFile {
    fn open(&self, options: &mut fs::OpenOptions) -> io::Result<Arc<dyn StorageBackend>> {
        if let Some(backend) = &self.backend {
            return Ok(Arc::clone(backend));
        }
        #[cfg(unix)]
        std::os::unix::fs::OpenOptionsExt::mode(options, 0o600);
        let file = options.read(true).open(&self.path)?;
        Ok(Arc::new(FileBackend::new(file)))
    }

    /// Returns the entries of `generation`. Changes nothing.
    pub(crate) fn read(&self, generation: Generation) -> Result<Vec<Bytes>, StoreError> {
        self.load(generation, false).map(|(_, entries)| entries)
    }

    /// The intact entries of `generation`, also those after a damaged one. Changes nothing.
    pub(crate) fn salvage(&self, generation: Generation) -> Vec<Bytes> {
        let file = Bytes::from(fs::read(&self.path).unwrap_or_default());
        let mut entries = Vec::new();
        let mut offset = HEADER_BYTES;
        while offset < file.len() {
            if let Some(payload) = entry_at(&file, offset, generation) {
                entries.push(file.slice_ref(payload));
                offset += entry_len(payload.len());
            } else {
                offset += ALIGNMENT;
            }
        }
        entries
    }

    /// Opens the log, and returns the entries of `generation`. It has no capacity for more until
    /// [`Wal::restart`], because valid entries may follow a torn one.
    pub(crate) fn recover(&self, generation: Generation) -> Result<(Wal, Vec<Bytes>), StoreError> {
        self.load(generation, true)
    }

    fn load(&self, generation: Generation, write: bool) -> Result<(Wal, Vec<Bytes>), StoreError> {
        let failed = |reason: io::Error| match reason.kind() {
            io::ErrorKind::NotFound => damaged(&self.path, &"it is missing"),
            _ => unusable(&self.path, reason),
        };
        let file = self.open(File::options().write(write)).map_err(failed)?;
        let size = file.len().map_err(|error| failed(error.into()))?;
        let mut header = vec![0; size.min(SEALED_BYTES as u64) as usize];
        file.read(0, &mut header).map_err(|error| failed(error.into()))?;
        check_header(&header, generation, size, &self.path)?;
        let mut bytes = vec![0; size as usize];
        file.read(0, &mut bytes).map_err(|error| failed(error.into()))?;
        let entries =
            entries(&bytes.into(), generation).map_err(|why| damaged(&self.path, &why))?;
        Ok((Wal { file, generation, size: size as usize, end: size as usize }, entries))
    }

    /// Durably creates an empty log, in place of any other.
    pub(crate) fn create(&self) -> io::Result<Wal> {
        let mut id = [0; 16];
        SystemRandom::new().fill(&mut id).map_err(|_| io::Error::other("no random numbers"))?;
        let file = self.open(File::options().write(true).create(true))?;
        file.set_len(self.size as u64)?;
        for offset in (0..self.size).step_by(PAGE_BYTES) {
            file.write(offset as u64, &[0; PAGE_BYTES][..PAGE_BYTES.min(self.size - offset)])?;
        }
        let header = [&id[..], &(self.size as u64).to_le_bytes()].concat();
        file.write(0, &sealed::seal(FORMAT, &header))?;
        file.sync_data()?;
        if self.backend.is_none() {
            sync_folder_of(&self.path)?;
        }
        let generation = Generation { id, number: 0 };
        Ok(Wal { file, generation, size: self.size, end: HEADER_BYTES })
    }

    /// Deletes the log.
    pub fn remove(&self) -> io::Result<()> {
        match &self.backend {
            Some(backend) => Ok(backend.set_len(0)?),
            None => fs::remove_file(&self.path),
        }
    }
}

/// A log that is open for appending. It must not be used after an error.
#[derive(Debug)]
pub(crate) struct Wal {
    file: Arc<dyn StorageBackend>,
    generation: Generation,
    size: usize,
    /// The offset of the next entry.
    end: usize,
}

impl Wal {
    /// Empties the log. The result has to be stored durably before the next append.
    pub(crate) const fn restart(&mut self) -> Generation {
        self.generation.number += 1;
        self.end = HEADER_BYTES;
        self.generation
    }

    /// Whether an entry with a payload of `len` bytes fits.
    pub(crate) const fn has_room(&self, len: usize) -> bool {
        self.end + entry_len(len) <= self.size
    }

    /// Appends an entry. It survives the end of the process, and after [`Wal::sync`] a power loss.
    pub(crate) fn append(&mut self, payload: &[u8]) -> io::Result<()> {
        if !self.has_room(payload.len()) {
            return Err(io::Error::other("the write-ahead log is full"));
        }
        let checksum = self.generation.checksum(self.end, payload);
        let entry = [&(payload.len() as u64).to_le_bytes()[..], &checksum, payload].concat();
        self.file.write(self.end as u64, &entry)?;
        self.end += entry_len(payload.len());
        Ok(())
    }

    /// Makes all entries durable, with one sync.
    pub(crate) fn sync(&mut self) -> io::Result<()> {
        if self.end == HEADER_BYTES {
            return Ok(());
        }
        self.file.sync_data()?;
        let offset = self.end - MARKER_BYTES;
        Ok(self.file.write(offset as u64, &self.generation.marker(offset))?)
    }
}

const fn entry_len(payload_len: usize) -> usize {
    ENTRY_HEADER_BYTES + payload_len.next_multiple_of(ALIGNMENT) + MARKER_BYTES
}

fn check_header(
    header: &[u8],
    generation: Generation,
    size: u64,
    path: &Path,
) -> Result<(), StoreError> {
    let reason = match sealed::open(header, FORMAT) {
        Err(Unreadable::Newer(found)) => {
            let (found, known) = (found.into(), FORMAT.into());
            return Err(StoreError::Version { path: path.into(), found, known });
        }
        Ok((_, content)) if content.len() < header.len() => {
            match content.strip_prefix(&generation.id) {
                Some(expected) if expected == size.to_le_bytes() => return Ok(()),
                Some(_) => "its size has changed",
                None => "it is the log of another database",
            }
        }
        Ok(_) | Err(Unreadable::Damaged) => "its header is not valid",
    };
    Err(damaged(path, &reason))
}

/// The payloads in `file` up to its end or a torn write. The error describes damage.
fn entries(file: &Bytes, generation: Generation) -> Result<Vec<Bytes>, &'static str> {
    let (mut entries, mut end) = (Vec::new(), HEADER_BYTES);
    while let Some(payload) = entry_at(file, end, generation) {
        end += entry_len(payload.len());
        entries.push(file.slice_ref(payload));
    }
    let mut markers =
        (end..file.len()).step_by(ALIGNMENT).filter_map(|at| marker_at(file, at, generation.id));
    match markers.find(|number| *number >= generation.number) {
        None => Ok(entries),
        Some(number) if number == generation.number => Err("an entry has a wrong checksum"),
        Some(_) => Err("its database was replaced by an earlier copy"),
    }
}

fn entry_at(file: &[u8], offset: usize, generation: Generation) -> Option<&[u8]> {
    let (len, rest) = file.get(offset..)?.split_first_chunk()?;
    let (checksum, rest) = rest.split_first_chunk()?;
    let payload = rest.get(..usize::try_from(u64::from_le_bytes(*len)).ok()?)?;
    (*checksum == generation.checksum(offset, payload)).then_some(payload)
}

/// The generation number of the marker at `offset`, if there is one.
fn marker_at(file: &[u8], offset: usize, id: [u8; 16]) -> Option<u64> {
    if file[offset] != id[0] {
        return None;
    }
    let marker = file.get(offset..offset + MARKER_BYTES)?;
    let number = u64::from_le_bytes(*marker.strip_prefix(&id[..8])?.first_chunk()?);
    (marker == Generation { id, number }.marker(offset)).then_some(number)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use redb::backends::InMemoryBackend;

    use super::*;

    const SIZE: usize = 512;

    fn file_with(bytes: &[u8]) -> WalFile {
        let backend = InMemoryBackend::new();
        backend.set_len(bytes.len() as u64).unwrap();
        backend.write(0, bytes).unwrap();
        WalFile { path: "log".into(), size: SIZE, backend: Some(Arc::new(backend)) }
    }

    fn bytes_of(wal: &Wal) -> Vec<u8> {
        let mut bytes = vec![0; SIZE];
        wal.file.read(0, &mut bytes).unwrap();
        bytes
    }

    fn synced(wal: &mut Wal, payloads: &[&str]) {
        for payload in payloads {
            wal.append(payload.as_bytes()).unwrap();
            wal.sync().unwrap();
        }
    }

    /// A log with three entries, which have overwritten longer ones.
    fn used() -> (Wal, Generation) {
        let mut wal = file_with(&[]).create().unwrap();
        synced(&mut wal, &["a stale entry"; 5]);
        let generation = wal.restart();
        synced(&mut wal, &["first", "", "the last one"]);
        (wal, generation)
    }

    #[test]
    fn no_flipped_bit_or_cut_changes_the_synced_entries_unnoticed() {
        let (wal, generation) = used();
        let whole = bytes_of(&wal);
        for at in 0..SIZE {
            let cut = file_with(&whole[..at]).read(generation);
            assert!(matches!(cut, Err(StoreError::Damaged { .. })), "cut at {at}: {cut:?}");
            for bit in 0..8 {
                let mut bytes = whole.clone();
                bytes[at] ^= 1 << bit;
                match file_with(&bytes).read(generation) {
                    Ok(entries) => assert_eq!(entries, ["first", "", "the last one"]),
                    Err(error) => assert!(matches!(error, StoreError::Damaged { .. }), "{error}"),
                }
            }
        }
    }

    #[test]
    fn a_torn_write_ends_the_log_even_if_a_valid_entry_follows() {
        let (mut wal, generation) = used();
        let (before, start) = (bytes_of(&wal), wal.end);
        wal.append(b"not synced").unwrap();
        wal.append(b"neither").unwrap();
        let after = bytes_of(&wal);
        assert_eq!(file_with(&after).read(generation).unwrap().len(), 5);
        for at in start + 1..start + ENTRY_HEADER_BYTES {
            for (head, tail) in [(&before, &after), (&after, &before)] {
                let torn = file_with(&[&head[..at], &tail[at..]].concat());
                let (wal, entries) = torn.recover(generation).unwrap();
                assert_eq!(entries[..3], ["first", "", "the last one"]);
                assert!(entries.len() == 3 || entries[3] == "not synced");
                assert!(!wal.has_room(0));
            }
        }
    }

    #[test]
    fn only_the_generation_that_wrote_the_entries_reads_them() {
        let (mut wal, generation) = used();
        let file = file_with(&bytes_of(&wal));
        assert!(file.read(wal.restart()).unwrap().is_empty());
        let error = |generation| file.read(generation).unwrap_err().to_string();
        assert!(error(Generation { number: 0, ..generation }).contains("earlier copy"));
        assert!(error(used().1).contains("another database"));
    }

    #[test]
    fn the_bytes_of_an_entry_never_change() {
        let mut wal = file_with(&[]).create().unwrap();
        wal.generation = Generation::from_bytes(b"sixteen bytes id\x02\0\0\0\0\0\0\0").unwrap();
        synced(&mut wal, &["payload"]);
        let hash = |offset: u64, payload: &[u8]| {
            let input = [&wal.generation.to_bytes()[..], &offset.to_le_bytes(), payload].concat();
            *blake3::hash(&input).as_bytes()
        };
        let entry = [b"\x07\0\0\0\0\0\0\0", &hash(128, b"payload")[..16], b"payload\0"].concat();
        let marker = [b"sixteen \x02\0\0\0\0\0\0\0", &hash(160, b"")[..8]].concat();
        assert_eq!(bytes_of(&wal)[128..wal.end], [entry, marker].concat());
    }

    proptest! {
        #[test]
        fn arbitrary_bytes_are_no_entries(
            words in prop::collection::vec(prop_oneof![0..64_u64, any::<u64>()], 0..64),
        ) {
            let file = Bytes::from_iter(words.into_iter().flat_map(u64::to_le_bytes));
            prop_assert_eq!(entries(&file, Generation { id: [0; 16], number: 0 }), Ok(Vec::new()));
        }
    }
}
