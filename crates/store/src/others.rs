//! The file `others.log`, with the records of other nodes: the signed messages, in the order in
//! which this node merged them. Peers hold them as well, so nobody waits until they are on disk.
//! They survive the end of the process, and a loss of power may take the newest ones.
//!
//! ```text
//!   entry   tag (32 bytes) | batch of messages (protocol/batch.rs)
//! ```
//!
//! The tag is an HMAC with a key that only this node can derive, so the signatures need not be
//! checked again. A start drops the entries that are not valid, and keeps those after them. It
//! then drops the notes of reached positions too, which may vouch for records that are lost.
//!
//! The version in a batch header is the file's format version. A file with an entry of a newer
//! version is not opened.
//!
//! A truncated file looks like one that lost its newest entries in a power failure. So
//! `others.size` records how many bytes were synced at the last start, stop or compaction.
//!
//! Messages are compressed together, yet written without delay: the last entry is rewritten with
//! each new message until it is full or synced. The page cache absorbs most of these writes.

use std::fs::{self, File, OpenOptions};
use std::io::{self, BufReader, Read as _, Seek, SeekFrom, Write};
use std::path::Path;

use bytes::Bytes;
use knhk_mesh_core::identity::{Keypair, MeshId};
use knhk_mesh_core::messages::Lane;
use knhk_mesh_core::reached::is_note;
use ring::hmac;

use super::database::unusable;
use crate::dropped::Dropped;
use crate::fs::StoreError;
use crate::fs::new_file::{self, sync_folder_of};
use crate::fs::sealed::{self, Unreadable};
use crate::protocol::batch::{self, HEADER_BYTES, Header, MAX_MESSAGES};

/// The file inside the data folder.
pub(super) const FILE_NAME: &str = "others.log";
/// The new file during a compaction.
const NEXT_FILE_NAME: &str = "others.next";
/// The file that records the minimum size of the log.
const SIZE_FILE_NAME: &str = "others.size";
const SIZE_FORMAT: u32 = 1;
/// The format of the entries, which is in the low bits of the first byte of each batch.
const FORMAT: u8 = 1;
const FORMAT_BITS: u8 = 0x0f;
const TAG_BYTES: usize = 32;
/// An entry has at most this many bytes of messages, or one message.
const ENTRY_BYTES: usize = 16 * 1024;

/// The key for the tags of a node's entries.
pub(super) fn key_of(node: &Keypair, mesh: MeshId) -> hmac::Key {
    let secret = hmac::Key::new(hmac::HMAC_SHA256, &node.secret());
    let derived = hmac::sign(&secret, &[b"knhk-mesh others v1".as_slice(), &mesh.0].concat());
    hmac::Key::new(hmac::HMAC_SHA256, derived.as_ref())
}

/// A file that is open for writing.
pub(super) struct Log {
    file: File,
    key: hmac::Key,
    /// The messages of the last entry, and where it begins.
    last: Vec<Bytes>,
    begin: u64,
    /// The size of the file.
    pub(super) bytes: u64,
    /// The uncompressed size of the messages, which the next start has to read. It can be many
    /// times the size of the file.
    pub(super) uncompressed: u64,
}

/// What a file held when it was opened.
#[derive(Default)]
pub(super) struct Contents {
    pub(super) messages: Messages,
    /// The number of bytes that were lost because of damage. An entry that a crash cut off is no
    /// damage.
    pub(super) damaged: u64,
}

impl Log {
    fn new(file: File, key: hmac::Key, bytes: u64, uncompressed: u64) -> Log {
        Log { file, key, last: Vec::new(), begin: bytes, bytes, uncompressed }
    }

    /// Opens or creates the file in `folder` and cuts off what is not valid.
    pub(super) fn open(folder: &Path, key: hmac::Key) -> Result<(Log, Contents), StoreError> {
        let found = read(folder, &key)?;
        Log::repair_and_open(folder, key, found)
            .map_err(|reason| unusable(&folder.join(FILE_NAME), reason))
    }

    /// Reduces the file to the valid entries that were `found` in it, and opens it.
    fn repair_and_open(folder: &Path, key: hmac::Key, found: Read) -> io::Result<(Log, Contents)> {
        let path = folder.join(FILE_NAME);
        let Read { mut valid, uncompressed, damaged, salvaged } = found;

        // A compaction puts a note before some of its records, so those before the damage go too.
        // A file that was only cut and has no note needs no copy, for which the disk may be full.
        let has_false_notes = damaged > 0
            && Messages::of(File::open(&path)?, valid, key.clone()).any(|it| is_note(&it));
        if has_false_notes || !salvaged.is_empty() {
            let mut intact = BufReader::new(File::open(&path)?.take(valid)).chain(&salvaged[..]);
            new_file::replace_with(&path, |file| copy_without_notes(&mut intact, &key, file))?;
            valid = fs::metadata(&path)?.len();
        }

        let file = private().write(true).open(&path)?;
        file.set_len(valid)?;
        remove_next(folder);

        let messages = Messages::of(File::open(&path)?, valid, key.clone());
        let log = Log::new(file, key, valid, uncompressed);
        log.note_size(folder);
        Ok((log, Contents { messages, damaged }))
    }

    /// Records the current size in `others.size`. The last entry must not be rewritten afterwards.
    pub(super) fn note_size(&self, folder: &Path) {
        if noted_size(folder).is_ok_and(|noted| noted == self.bytes) {
            return;
        }

        if self.write_size(folder).or_warn("the size of others.log cannot be noted").is_none() {
            // The log works without the size file, but a stale size could be too large.
            forget_size(folder).or_warn("the old size of others.log cannot be deleted");
        }
    }

    fn write_size(&self, folder: &Path) -> io::Result<()> {
        // A log that is shorter than its noted size counts as damaged, so it is synced first.
        self.file.sync_data()?;

        let note = sealed::seal(SIZE_FORMAT, &self.bytes.to_le_bytes());
        new_file::replace(&folder.join(SIZE_FILE_NAME), &note)
    }

    /// Makes all entries durable. The next message begins a new one, because a rewrite that a
    /// power cut tears would take the synced messages along.
    pub(super) fn sync(&mut self) -> io::Result<()> {
        self.last.clear();
        self.begin = self.bytes;
        self.file.sync_data()
    }

    /// Deletes all entries.
    pub(super) fn clear(&mut self, folder: &Path) -> io::Result<()> {
        forget_size(folder)?;

        self.last.clear();
        self.begin = 0;
        self.bytes = 0;
        self.uncompressed = 0;
        self.file.set_len(0)
    }

    /// Creates an empty file, which can replace this one.
    pub(super) fn create_next(folder: &Path, key: hmac::Key) -> io::Result<Log> {
        remove_next(folder);
        let file = private().write(true).open(folder.join(NEXT_FILE_NAME))?;
        Ok(Log::new(file, key, 0, 0))
    }

    /// Renames the file from [`Log::create_next`] over the log. It is synced first, so that a crash
    /// cannot replace a durable log with an incomplete one.
    pub(super) fn replace_log(&mut self, folder: &Path) -> io::Result<()> {
        self.file.sync_all()?;

        // After a crash, the old size would make the shorter new log look truncated.
        forget_size(folder)?;
        let name = folder.join(FILE_NAME);
        fs::rename(folder.join(NEXT_FILE_NAME), &name)?;
        sync_folder_of(&name)?;

        self.last.clear();
        self.begin = self.bytes;
        self.note_size(folder);
        Ok(())
    }

    /// Appends messages.
    pub(super) fn append(&mut self, messages: &[Bytes]) -> io::Result<()> {
        if messages.is_empty() {
            return Ok(());
        }

        for message in messages {
            let size = batch::body_bytes(std::slice::from_ref(message));
            if !fits_into(&self.last, size) {
                self.write_last()?;
                self.last.clear();
                self.begin = self.bytes;
            }
            self.last.push(message.clone());
            self.uncompressed += size as u64;
        }

        self.write_last()
    }

    fn write_last(&mut self) -> io::Result<()> {
        if self.last.is_empty() {
            return Ok(());
        }

        let entry = entry_of(&self.key, &self.last);
        self.file.seek(SeekFrom::Start(self.begin))?;
        self.file.write_all(&entry)?;

        let end = self.begin + entry.len() as u64;
        // A longer entry can be shorter when it is compressed.
        if end < self.bytes {
            self.file.set_len(end)?;
        }
        self.bytes = end;
        Ok(())
    }
}

/// Copies valid entries, but leaves the notes of reached positions out.
fn copy_without_notes(from: &mut impl io::Read, key: &hmac::Key, to: &mut File) -> io::Result<()> {
    loop {
        let bytes = next_entry(from)?;
        let Ok(Some(batch)) = entry(&bytes, key) else { return Ok(()) };

        let mut messages = messages_of(&batch);
        if messages.iter().any(|message| is_note(message)) {
            messages.retain(|message| !is_note(message));
            to.write_all(&encode(key, &messages))?;
        } else {
            to.write_all(&bytes)?;
        }
    }
}

fn fits_into(entry: &[Bytes], size: usize) -> bool {
    batch::body_bytes(entry) + size <= ENTRY_BYTES && entry.len() < MAX_MESSAGES
}

fn entry_of(key: &hmac::Key, messages: &[Bytes]) -> Vec<u8> {
    let batch = batch::encode(Lane::Bulk, messages, true);
    [hmac::sign(key, &batch).as_ref(), &batch].concat()
}

/// The content of a file with these messages.
pub(super) fn encode(key: &hmac::Key, mut messages: &[Bytes]) -> Vec<u8> {
    let mut file = Vec::new();
    while !messages.is_empty() {
        let mut count: usize = 1;
        while let Some(next) = messages.get(count) {
            let size = batch::body_bytes(std::slice::from_ref(next));
            if !fits_into(&messages[..count], size) {
                break;
            }
            count += 1;
        }

        file.extend(entry_of(key, &messages[..count]));
        messages = &messages[count..];
    }
    file
}

/// The entries with those messages of the file in `folder` that are wanted. Changes nothing.
pub fn extract(
    folder: &Path,
    node: &Keypair,
    mesh: MeshId,
    is_wanted: impl FnMut(&Bytes) -> bool,
) -> io::Result<Vec<u8>> {
    let key = key_of(node, mesh);
    let messages = Messages::of(File::open(folder.join(FILE_NAME))?, u64::MAX, key.clone());
    let wanted: Vec<Bytes> = messages.filter(is_wanted).collect();
    Ok(encode(&key, &wanted))
}

/// Puts `entries` before those of the file in `folder`, which must not be open.
pub fn prepend(folder: &Path, entries: &[u8]) -> io::Result<()> {
    let path = folder.join(FILE_NAME);
    let kept = new_file::read(&path, u64::MAX)?.unwrap_or_default();
    new_file::replace(&path, &[entries, &kept].concat())
}

/// Removes the file of an unfinished compaction, which may fill the disk.
pub(super) fn remove_next(folder: &Path) {
    // Usually there is none.
    let _ = fs::remove_file(folder.join(NEXT_FILE_NAME));
}

/// Opens or creates a file that only its owner can read.
fn private() -> OpenOptions {
    let mut options = OpenOptions::new();
    options.read(true).create(true);
    #[cfg(unix)]
    std::os::unix::fs::OpenOptionsExt::mode(&mut options, 0o600);
    options
}

/// The size recorded in `others.size`; 0 if it is unknown.
fn noted_size(folder: &Path) -> Result<u64, StoreError> {
    let path = folder.join(SIZE_FILE_NAME);
    let note = new_file::read(&path, 4_096).ok().flatten().unwrap_or_default();

    match sealed::open(&note, SIZE_FORMAT) {
        // Require an envelope: one that is cut to 8 bytes would otherwise pass for a size.
        Ok((_, size)) if size.len() < note.len() => {
            Ok(size.try_into().map_or(0, u64::from_le_bytes))
        }
        Err(Unreadable::Newer(found)) => {
            Err(StoreError::Version { path, found: found.into(), known: SIZE_FORMAT.into() })
        }
        Ok(_) | Err(Unreadable::Damaged) => Ok(0),
    }
}

fn forget_size(folder: &Path) -> io::Result<()> {
    let path = folder.join(SIZE_FILE_NAME);
    match fs::remove_file(&path) {
        Ok(()) => sync_folder_of(&path),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        Err(error) => Err(error),
    }
}

/// Returns the number of bytes that the next start will find damaged. Changes nothing.
pub fn inspect(folder: &Path, node: &Keypair, mesh: MeshId) -> Result<u64, StoreError> {
    read(folder, &key_of(node, mesh)).map(|read| read.damaged)
}

/// The valid entries at the beginning of a file.
#[derive(Default)]
struct Read {
    /// Their length, and that of their messages.
    valid: u64,
    uncompressed: u64,
    damaged: u64,
    /// The valid entries after the damage.
    salvaged: Vec<u8>,
}

impl Read {
    /// Finds the valid entries in the rest of the file. Their authors may be gone for good.
    fn salvage(&mut self, path: &Path, key: &hmac::Key) -> io::Result<()> {
        let mut file = File::open(path)?;
        file.seek(SeekFrom::Start(self.valid))?;
        let mut rest = Vec::new();
        file.read_to_end(&mut rest)?;

        let rest = Bytes::from(rest);
        let mut offset = 0;
        while offset < rest.len() {
            if let Ok(Some(batch)) = entry(&rest.slice(offset..), key) {
                let end = offset + TAG_BYTES + batch.len();
                self.salvaged.extend(&rest[offset..end]);
                self.uncompressed += batch::body_bytes(&messages_of(&batch)) as u64;
                offset = end;
            } else {
                offset += 1;
            }
        }
        Ok(())
    }
}

fn read(folder: &Path, key: &hmac::Key) -> Result<Read, StoreError> {
    let path = folder.join(FILE_NAME);
    let noted = noted_size(folder)?;
    let file = match File::open(&path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Read::default()),
        file => file.map_err(|reason| unusable(&path, reason))?,
    };
    let size = file.metadata().map_err(|reason| unusable(&path, reason))?.len();

    let mut file = BufReader::new(file);
    let mut found = Read::default();
    let is_whole = loop {
        let Some(bytes) = next_entry(&mut file).or_warn("others.log cannot be read") else {
            break false;
        };
        match entry(&bytes, key) {
            Ok(None) => break true,
            Ok(Some(batch)) => {
                found.valid += bytes.len() as u64;
                found.uncompressed += batch::body_bytes(&messages_of(&batch)) as u64;
            }
            // After a loss of power, the file may have its length but not yet its content.
            Err(Unreadable::Damaged) => {
                break bytes.as_ref().chain(file).bytes().all(|byte| matches!(byte, Ok(0)));
            }
            Err(Unreadable::Newer(found)) => {
                let known = FORMAT.into();
                return Err(StoreError::Version { path, found: found.into(), known });
            }
        }
    };

    if found.valid < size {
        found.salvage(&path, key).or_warn("the rest of others.log cannot be read");
    }

    // An entry that a crash cut off is no damage, unless it lies within the noted size.
    let expected = if is_whole && found.salvaged.is_empty() { noted } else { noted.max(size) };
    let kept = found.valid + found.salvaged.len() as u64;
    Ok(Read { damaged: expected.saturating_sub(kept), ..found })
}

/// Reads the next entry, or as much of it as the file has.
fn next_entry(file: &mut impl io::Read) -> io::Result<Bytes> {
    let mut bytes = Vec::new();
    file.take((TAG_BYTES + HEADER_BYTES) as u64).read_to_end(&mut bytes)?;

    let header = bytes.get(TAG_BYTES..).and_then(<[u8]>::first_chunk);
    if let Some(header) = header
        && let Ok((_, header)) = header_in(header)
    {
        bytes.reserve_exact(header.body_bytes);
        file.take(header.body_bytes as u64).read_to_end(&mut bytes)?;
    }
    Ok(bytes.into())
}

/// The format version of a batch, and its header parsed as the current version.
fn header_in(bytes: &[u8; HEADER_BYTES]) -> Result<(u8, Header), Unreadable> {
    let format = bytes[0] & FORMAT_BITS;

    let mut current = *bytes;
    current[0] = (current[0] & !FORMAT_BITS) | FORMAT;
    let header = Header::parse(&current).map_err(|_| Unreadable::Damaged)?;
    Ok((format, header))
}

/// The batch of an entry; `None` if it is not complete.
fn entry(bytes: &Bytes, key: &hmac::Key) -> Result<Option<Bytes>, Unreadable> {
    let Some((tag, batch)) = bytes.split_at_checked(TAG_BYTES) else { return Ok(None) };
    let Some(header) = batch.first_chunk() else { return Ok(None) };
    let (format, header) = header_in(header)?;
    let batch = batch.get(..HEADER_BYTES + header.body_bytes);
    let is_tagged = batch.is_some_and(|batch| hmac::verify(key, batch, tag).is_ok());

    // A newer format may compute tags differently. Without a valid tag, accept only a version that
    // is not a single bit flip away from ours.
    if format > FORMAT && (is_tagged || !(format ^ FORMAT).is_power_of_two()) {
        return Err(Unreadable::Newer(format.into()));
    }

    match batch {
        Some(batch) if is_tagged => Ok(Some(bytes.slice_ref(batch))),
        Some(_) => Err(Unreadable::Damaged),
        None => Ok(None),
    }
}

fn messages_of(batch: &Bytes) -> Vec<Bytes> {
    // A batch with a valid tag was written by this node, so it can be decoded.
    batch::decode(batch).map(|(_, messages)| messages).unwrap_or_default()
}

/// Iterates over the messages of a file up to its first invalid entry. It reads lazily and blocks
/// on the disk, because the file may be larger than all live records together.
#[derive(Default)]
pub struct Messages {
    file: Option<(BufReader<io::Take<File>>, hmac::Key)>,
    of_entry: std::vec::IntoIter<Bytes>,
}

impl Messages {
    /// Reads the first `len` bytes of `file`.
    pub(super) fn of(file: File, len: u64, key: hmac::Key) -> Self {
        Messages { file: Some((BufReader::new(file.take(len)), key)), ..Messages::default() }
    }
}

impl Iterator for Messages {
    type Item = Bytes;

    fn next(&mut self) -> Option<Bytes> {
        while self.of_entry.len() == 0 {
            // The file is put back only after a valid entry, so any failure ends the iteration.
            let (mut file, key) = self.file.take()?;
            let bytes =
                next_entry(&mut file).or_warn("a file of the data folder cannot be read")?;
            let Ok(Some(batch)) = entry(&bytes, &key) else { return None };

            self.of_entry = messages_of(&batch).into_iter();
            self.file = Some((file, key));
        }
        self.of_entry.next()
    }
}
