//! The container format of a backup with blobs. They are streamed, so they follow the database
//! instead of being stored in it. A backup without blobs is only the database.
//!
//! ```text
//!   magic (16), u64 length of the database, u64 files, u64 files that are missing, the database,
//!   for each file: its content (41) and its bytes
//! ```

use std::collections::BTreeSet;
use std::fmt::Display;
use std::fs::File;
use std::io::{self, BufReader, Read, Seek, SeekFrom, Write};
use std::path::Path;
use std::sync::Arc;

use super::backup::RestoreError;
use super::blob_store::{BlobBatch, BlobStore, BlobWriter};
use super::file::damaged;
use super::overlay::Section;
use super::restored_contents::{self, ContentsWriter};
use crate::protocol::files::{Content, RANGE};

const MAGIC: &[u8; 16] = b"knhk-mesh files1";
const HEAD_BYTES: u64 = 40;

/// The header of a backup with blobs.
#[derive(Clone, Copy, Default)]
pub struct Head {
    /// The length of the database.
    pub database_bytes: u64,
    /// The number of blobs that follow it.
    pub files: u64,
    /// The number of blobs that the records name and the backup lacks.
    pub missing: u64,
}

impl Head {
    /// Returns `None` for any other file, and for one that cannot be read.
    pub(super) fn of(backup: &Path) -> Option<Head> {
        let mut bytes = [0; HEAD_BYTES as usize];
        File::open(backup).ok()?.read_exact(&mut bytes).ok()?;
        let ([a, b, c], _) = bytes.strip_prefix(MAGIC)?.as_chunks() else { return None };
        let [database_bytes, files, missing] = [*a, *b, *c].map(u64::from_le_bytes);
        Some(Head { database_bytes, files, missing })
    }

    pub(super) const fn database_in(self, backup: &File) -> Section<'_> {
        Section { file: backup, start: HEAD_BYTES, max_len: self.database_bytes }
    }

    /// Writes the header at the start of `backup`, and leaves the cursor after it.
    pub fn write(self, backup: &mut File) -> io::Result<()> {
        let numbers = [self.database_bytes, self.files, self.missing].map(u64::to_le_bytes);
        backup.rewind()?;
        backup.write_all(&[MAGIC, numbers.as_flattened()].concat())
    }
}

/// Returns the database of a backup of either kind.
pub(super) fn database(backup: &Path) -> io::Result<io::Take<File>> {
    let mut file = File::open(backup)?;
    let Some(head) = Head::of(backup) else { return Ok(file.take(u64::MAX)) };
    file.seek(SeekFrom::Start(HEAD_BYTES))?;
    Ok(file.take(head.database_bytes))
}

/// Verifies the blobs of a backup, and stores them in a data folder: the short ones of tasks in
/// `restored.contents`, and the others as files. If one fails, all new ones are removed again.
pub(super) fn unpack(backup: &Path, folder: &Path) -> Result<(), RestoreError> {
    let Some(head) = Head::of(backup) else { return Ok(()) };
    let store = BlobStore::open(folder, u64::MAX);
    let before = contents_of(&store);

    let unpacked = unpack_into(backup, head, folder, &store);
    if unpacked.is_err() {
        for content in contents_of(&store).difference(&before) {
            store.remove(content, u64::MAX);
        }
    }
    unpacked
}

fn contents_of(store: &BlobStore) -> BTreeSet<Content> {
    store.items().0.into_keys().chain(store.task_contents().0).collect()
}

fn unpack_into(
    backup: &Path,
    head: Head,
    folder: &Path,
    store: &Arc<BlobStore>,
) -> Result<(), RestoreError> {
    let broken = |why: &dyn Display| RestoreError::Copy(damaged(backup, why));
    let cut_off = |error: io::Error| broken(&format!("a file in it cannot be read: {error}"));
    let mismatch = || broken(&"a file in it does not match its hash");

    let mut file = File::open(backup).map_err(cut_off)?;
    file.seek(SeekFrom::Start(HEAD_BYTES.saturating_add(head.database_bytes))).map_err(cut_off)?;
    let mut file = BufReader::with_capacity(RANGE as usize, file);
    let mut buffer = vec![0; RANGE as usize];
    let mut of_tasks = ContentsWriter::begin(folder).map_err(unwritten(folder))?;
    let mut short = BlobBatch::new(Arc::clone(store));

    for _ in 0..head.files {
        file.read_exact(&mut buffer[..Content::LEN]).map_err(cut_off)?;
        let (content, _) = Content::decode(&buffer).ok_or_else(|| broken(&"a file has no hash"))?;

        if content.size <= BlobBatch::MAX_BYTES {
            let bytes = &mut buffer[..content.size as usize];
            file.read_exact(bytes).map_err(cut_off)?;
            if blake3::hash(bytes) != content.hash {
                return Err(mismatch());
            }

            if restored_contents::takes(&content) {
                of_tasks.push(content, bytes).map_err(unwritten(folder))?;
            } else {
                short.push(content, bytes).map_err(unwritten(folder))?;
            }
            continue;
        }

        let mut writer = BlobWriter::begin(Arc::clone(store), (content.scope, content.of_task))
            .map_err(unwritten(folder))?;
        while writer.size < content.size {
            let part = &mut buffer[..RANGE.min(content.size - writer.size) as usize];
            file.read_exact(part).map_err(cut_off)?;
            writer.write(part).map_err(unwritten(folder))?;
        }
        if writer.finish().map_err(unwritten(folder))?.content != content {
            return Err(mismatch());
        }
    }

    short.finish().map_err(unwritten(folder))?;
    of_tasks.finish().map_err(unwritten(folder))
}

fn unwritten<E: Display>(folder: &Path) -> impl Fn(E) -> RestoreError {
    |error| RestoreError::Io { path: folder.into(), reason: error.to_string() }
}
