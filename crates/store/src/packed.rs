//! The small files of a data folder that a backup carries in its table `files`. Releases that do
//! not know this table restore the rest.
//!
//! | file | source | if the target folder has it |
//! |---|---|---|
//! | `others.log` | the records in memory | both are kept |
//! | `restored` | the leaders | it is replaced |
//! | `peers`, and on request keys and credentials | the data folder | it is kept |

use std::collections::BTreeMap;
use std::io::{self, Write};
use std::path::Path;

use bytes::Bytes;
use knhk_mesh_core::identity::{Keypair, MeshId};
use redb::{Database, ReadableDatabase, ReadableTable, TableDefinition};

use super::backup::Keys;
use super::database::{self, CACHE_BYTES};
use super::others;
use super::restored::{self, NoteFile};
use crate::fs::StoreError;
use crate::fs::key_file::{self, KEY_FILE};
use crate::fs::new_file::{self, NewFile};

/// Keyed by file name and chunk number, because redb limits the length of a value.
const FILES: TableDefinition<'_, (&str, u32), &[u8]> = TableDefinition::new("files");
const CHUNK_BYTES: usize = 256 << 10;
const PEERS: &str = "peers";
/// The node's credentials and settings, besides its key. `invitations` is left out, because
/// restoring it would make used invitations valid again.
const KEYS: [&str; 8] = [
    "membership",
    "operator.key",
    "node.yaml",
    "node.crt",
    "ca.crt",
    "genesis-5034089",
    "notices",
    "node.pass",
];
/// The read limit; none of these files is this long.
const MAX_BYTES: u64 = 64 << 20;

/// The packed files, by name.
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
        note: &NoteFile,
        keys: Keys,
    ) -> io::Result<Self> {
        let log = others::encode(&others::key_of(keypair, mesh), messages);
        let mut packed = PackedFiles::default();
        packed.0.insert(others::FILE_NAME.into(), log);
        packed.0.insert(restored::FILE.into(), note.encode());
        let mut names = vec![PEERS];
        if keys == Keys::Included {
            // The key may be in a file elsewhere, or in none.
            packed.0.insert(KEY_FILE.into(), key_file::text_of(keypair));
            names.extend(KEYS);
        }
        for name in names {
            let bytes = new_file::read(&folder.join(name), MAX_BYTES);
            let bytes = bytes.map_err(|error| io::Error::other(format!("{name}: {error}")))?;
            packed.0.extend(bytes.map(|bytes| (name.into(), bytes)));
        }
        Ok(packed)
    }

    pub(super) fn read(backup: &Database) -> Result<Self, redb::Error> {
        let mut packed = PackedFiles::default();
        let files = match backup.begin_read()?.open_table(FILES) {
            Err(redb::TableError::TableDoesNotExist(_)) => return Ok(packed),
            files => files?,
        };
        for row in files.iter()? {
            let (name, part) = row?;
            packed.0.entry(name.value().0.into()).or_default().extend(part.value());
        }
        Ok(packed)
    }

    /// Writes the files into the database at `backup`.
    pub fn add_to(&self, backup: &Path) -> Result<(), redb::Error> {
        let backup = Database::builder().set_cache_size(CACHE_BYTES).open(backup)?;
        let transaction = database::begin_write(&backup)?;
        {
            let mut files = transaction.open_table(FILES)?;
            for (name, bytes) in &self.0 {
                for (number, part) in (0..).zip(bytes.chunks(CHUNK_BYTES)) {
                    files.insert((name.as_str(), number), part)?;
                }
            }
        }
        Ok(transaction.commit()?)
    }

    pub(super) fn has_keys(&self) -> bool {
        self.0.contains_key(KEY_FILE)
    }

    pub(super) fn note(&self, backup: &Path) -> Result<NoteFile, StoreError> {
        let note = self.0.get(restored::FILE).map(|bytes| NoteFile::decode(bytes, backup));
        Ok(note.transpose()?.unwrap_or_default())
    }

    /// Writes the files into `folder`. It can be repeated after an interruption.
    pub(super) fn unpack(&self, folder: &Path) -> io::Result<()> {
        if let Some(log) = self.0.get(others::FILE_NAME) {
            let path = folder.join(others::FILE_NAME);
            let kept = new_file::read(&path, u64::MAX)?.unwrap_or_default();
            new_file::replace(&path, &[&log[..], &kept].concat())?;
        }
        for name in [KEY_FILE, PEERS].into_iter().chain(KEYS) {
            let path = folder.join(name);
            if let Some(bytes) = self.0.get(name).filter(|_| path.symlink_metadata().is_err()) {
                let (new, mut file) = NewFile::create(&path)?;
                file.write_all(bytes)?;
                new.finish()?;
            }
        }
        Ok(())
    }
}
