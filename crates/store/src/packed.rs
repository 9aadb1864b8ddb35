//! The small files of a data folder that a backup carries in its table `files`. Releases that do
//! not know this table restore the rest.
//!
//! | file | source | if the target folder has it |
//! |---|---|---|
//! | `others.log` | the records in memory | both are kept |
//! | `restored`, and the tables of the voters | the voters | it is replaced |
//! | `peers`, keys and credentials | the data folder | it is kept |
//! | `gaps-1`, if the backup is incomplete | the node | it is never unpacked |

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, BufReader, BufWriter, Read, Seek, Write};
use std::path::Path;

use bytes::Bytes;
use knhk_mesh_core::identity::{Keypair, MeshId};
use redb::{Database, ReadableDatabase, ReadableTable, TableDefinition};

use super::backup::{Gaps, Keys};
use super::database::{self, CACHE_BYTES, ChunkReader};
use super::others;
use super::restored::{self, NoteHead};
use crate::fs::StoreError;
use crate::fs::key_file::{self, KEY_FILE};
use crate::fs::new_file::{self, NewFile};

/// Keyed by file name and chunk number, because redb limits the length of a value.
const FILES: TableDefinition<'_, (&str, u32), &[u8]> = TableDefinition::new("files");
/// The same for the files of [`restored::TABLES`]. Older releases read all of `files` into memory.
const TABLES: TableDefinition<'_, (&str, u32), &[u8]> = TableDefinition::new("tables");
/// With its key, this fills a page of redb whose size is a power of two.
const CHUNK_BYTES: usize = (256 << 10) - 1_024;
const PEERS: &str = "peers";
const MEMBERSHIP: &str = "membership";
const OPERATOR_KEY: &str = "operator.key";
/// Format 1 of what the backup lacks besides files: five numbers of 8 bytes, in little endian.
const GAPS: &str = "gaps-1";
/// The node's credentials and settings, besides its key. `invitations` is left out, because
/// restoring it would make used invitations valid again.
const KEYS: [&str; 8] = [
    MEMBERSHIP,
    OPERATOR_KEY,
    "node.yaml",
    "node.crt",
    "ca.crt",
    "genesis-5034089",
    "notices",
    "node.pass",
];
/// The read limit; none of these files is this long.
const MAX_BYTES: u64 = 64 << 20;

/// The packed files by name, without `restored`, which is streamed.
#[derive(Default)]
pub struct PackedFiles(BTreeMap<String, Vec<u8>>);

impl PackedFiles {
    /// Collects the files for a backup of `folder`. `messages` hold the records of others. Blocks
    /// on the disk.
    pub fn gather(
        folder: &Path,
        keypair: &Keypair,
        mesh: MeshId,
        messages: &[Bytes],
        keys: Keys,
    ) -> io::Result<Self> {
        let log = others::encode(&others::key_of(keypair, mesh), messages);
        let mut packed = PackedFiles::default();
        packed.0.insert(others::FILE_NAME.into(), log);
        let mut names = vec![PEERS];
        if keys != Keys::LeftOut {
            // The key may be in a file elsewhere, or in none.
            packed.0.insert(KEY_FILE.into(), key_file::text_of(keypair));
            names.extend(KEYS);
        }
        if keys != Keys::Included {
            names.retain(|name| *name != OPERATOR_KEY);
        }
        for name in names {
            let bytes = new_file::read(&folder.join(name), MAX_BYTES);
            let bytes = bytes.map_err(|error| io::Error::other(format!("{name}: {error}")))?;
            packed.0.extend(bytes.map(|bytes| (name.into(), bytes)));
        }
        Ok(packed)
    }

    /// Packs `bytes` in place of the membership of the data folder.
    pub fn set_membership(&mut self, bytes: Vec<u8>) {
        self.0.insert(MEMBERSHIP.into(), bytes);
    }

    /// Records what the backup lacks, so that its restore can say so.
    pub fn set_gaps(&mut self, gaps: Gaps) {
        if !gaps.is_empty() {
            let numbers =
                [gaps.tasks, gaps.unmerged, gaps.queues.into(), gaps.records.into(), gaps.copies];
            self.0.insert(GAPS.into(), numbers.map(u64::to_le_bytes).concat());
        }
    }

    pub(super) fn gaps(&self) -> Gaps {
        let Some(bytes) = self.0.get(GAPS) else { return Gaps::default() };
        let (numbers, _) = bytes.as_chunks::<8>();
        let number = |at: usize| numbers.get(at).copied().map_or(0, u64::from_le_bytes);
        Gaps {
            needs_feature: false,
            files: 0,
            tasks: number(0),
            unmerged: number(1),
            queues: number(2) != 0,
            records: number(3) != 0,
            copies: number(4),
        }
    }

    pub(super) fn read(backup: &Database) -> Result<Self, redb::Error> {
        let mut packed = PackedFiles::default();
        let files = match backup.begin_read()?.open_table(FILES) {
            Err(redb::TableError::TableDoesNotExist(_)) => return Ok(packed),
            files => files?,
        };
        let (first, last) = ((restored::FILE, 0), (restored::FILE, u32::MAX));
        for row in files.range(..first)?.chain(files.range(last..)?) {
            let (name, part) = row?;
            packed.0.entry(name.value().0.into()).or_default().extend(part.value());
        }
        Ok(packed)
    }

    /// Writes the files into the database at `backup`, with the head and the content of `restored`,
    /// and the tables of both scopes.
    pub fn add_to(
        &self,
        backup: &Path,
        (head, note): (NoteHead, impl Read),
        tables: [Option<&File>; 2],
    ) -> Result<(), redb::Error> {
        let backup = Database::builder().set_cache_size(CACHE_BYTES).open(backup)?;
        let transaction = database::begin_write(&backup)?;
        {
            let mut files = transaction.open_table(FILES)?;
            for (name, bytes) in &self.0 {
                for (number, part) in (0..).zip(bytes.chunks(CHUNK_BYTES)) {
                    files.insert((name.as_str(), number), part)?;
                }
            }
            let mut chunks = ChunkWriter::buffered(files, restored::FILE);
            restored::write(head, note, &mut chunks)?;
            chunks.flush()?;
        }
        for (name, table) in restored::TABLES.into_iter().zip(tables) {
            let Some(mut table) = table else { continue };
            let mut chunks = ChunkWriter::buffered(transaction.open_table(TABLES)?, name);
            table.rewind()?;
            io::copy(&mut table, &mut chunks)?;
            chunks.flush()?;
        }
        Ok(transaction.commit()?)
    }

    pub(super) fn has_keys(&self) -> bool {
        self.0.contains_key(KEY_FILE)
    }

    /// Writes the files into `folder`. It can be repeated after an interruption.
    pub(super) fn unpack(&self, folder: &Path) -> io::Result<()> {
        if let Some(log) = self.0.get(others::FILE_NAME) {
            others::prepend(folder, log)?;
        }
        for name in [KEY_FILE, PEERS].into_iter().chain(KEYS) {
            let path = folder.join(name);
            if let Some(bytes) = self.0.get(name)
                && path.symlink_metadata().is_err()
            {
                let (new, mut file) = NewFile::create(&path)?;
                file.write_all(bytes)?;
                new.finish()?;
            }
        }
        Ok(())
    }
}

/// Stores each write as the next chunk of the file `name`.
struct ChunkWriter<'a> {
    files: redb::Table<'a, (&'static str, u32), &'static [u8]>,
    name: &'static str,
    number: u32,
}

impl<'a> ChunkWriter<'a> {
    fn buffered(
        files: redb::Table<'a, (&'static str, u32), &'static [u8]>,
        name: &'static str,
    ) -> BufWriter<Self> {
        BufWriter::with_capacity(CHUNK_BYTES, ChunkWriter { files, name, number: 0 })
    }
}

impl Write for ChunkWriter<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.files.insert((self.name, self.number), bytes).map_err(io::Error::other)?;
        self.number += 1;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// The bytes of the file `name` in `table`, if there is such a file.
fn chunks_in(
    backup: &Database,
    table: TableDefinition<'_, (&'static str, u32), &'static [u8]>,
    name: &'static str,
) -> Result<Option<ChunkReader>, redb::Error> {
    let files = match backup.begin_read()?.open_table(table) {
        Err(redb::TableError::TableDoesNotExist(_)) => return Ok(None),
        files => files?,
    };
    if files.get((name, 0))?.is_none() {
        return Ok(None);
    }

    let mut number = 0;
    Ok(Some(ChunkReader::new(move || {
        let row = files.get((name, number)).map_err(io::Error::other)?;
        number += 1;
        Ok(row.map(|row| row.value().to_vec()).unwrap_or_default())
    })))
}

/// The bytes of `restored` in `backup`; those of an empty one if it lacks the file.
fn note_in(backup: &Database) -> Result<ChunkReader, redb::Error> {
    if let Some(note) = chunks_in(backup, FILES, restored::FILE)? {
        return Ok(note);
    }

    let mut empty = Vec::new();
    restored::write(NoteHead::default(), restored::EMPTY, &mut empty)?;
    Ok(ChunkReader::new(move || Ok(std::mem::take(&mut empty))))
}

/// Verifies the file `restored` in `backup`. Errors name `path`.
pub(super) fn check_note(backup: &Database, path: &Path) -> Result<NoteHead, StoreError> {
    let note = note_in(backup).map_err(|error| super::damaged(path, &error))?;
    Ok(restored::check(note, path)?.0)
}

/// Writes that file and the tables into `folder`. The note comes first, because it makes a group
/// that begins with one of the tables skip epochs and fences.
pub(super) fn unpack_note(backup: &Database, folder: &Path) -> io::Result<()> {
    unpack_chunks(note_in(backup).map_err(io::Error::other)?, &folder.join(restored::FILE))?;
    for name in restored::TABLES {
        if let Some(table) = chunks_in(backup, TABLES, name).map_err(io::Error::other)? {
            unpack_chunks(table, &folder.join(name))?;
        }
    }
    Ok(())
}

fn unpack_chunks(chunks: ChunkReader, to: &Path) -> io::Result<()> {
    new_file::remove_leftovers(to);
    let mut chunks = BufReader::with_capacity(CHUNK_BYTES, chunks);
    new_file::replace_with(to, |file| io::copy(&mut chunks, file).map(drop))
}
