//! The part of a backup besides the node's own records: files of its data folder, by name, in the
//! table `files`. Releases that do not know this table restore the rest.
//!
//! | file | from | in a folder that has it |
//! |---|---|---|
//! | `others.log` | the records in memory | both are kept |
//! | `restored` | the leaders | it is replaced |
//! | `peers`, and on request [`KEYS`] | the folder | it stays |

use std::collections::BTreeMap;
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use knhk_mesh_core::identity::{NodeId, Scope};
use knhk_mesh_core::membership::Presence;
use redb::{Database, ReadableDatabase, ReadableTable, TableDefinition};

use super::backup::{BackupError, Contents, Keys};
use super::database::{self, CACHE_BYTES};
use super::restored::{self, Note};
use super::{StoreError, others};
use crate::error::Stopped;
use crate::key_file::{self, KEY_FILE};
use crate::mesh::{Mesh, blocking};
use crate::new_file::{self, NewFile};

/// By name and number, because a value of redb has a limited length.
const FILES: TableDefinition<'_, (&str, u32), &[u8]> = TableDefinition::new("files");
const PART_BYTES: usize = 256 << 10;
const PEERS: &str = "peers";
/// What makes a node this node, besides its key. Old invitations would admit again.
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
/// More than any of these files has.
const MAX_BYTES: u64 = 64 << 20;
/// The node task encodes about this many bytes of records before it does other work.
const BYTES_A_TURN: usize = 256 << 10;

#[derive(Default)]
pub(super) struct Parcel(BTreeMap<String, Vec<u8>>);

impl Parcel {
    pub(super) fn read(backup: &Database) -> Result<Self, redb::Error> {
        let mut parcel = Parcel::default();
        let files = match backup.begin_read()?.open_table(FILES) {
            Err(redb::TableError::TableDoesNotExist(_)) => return Ok(parcel),
            files => files?,
        };
        for row in files.iter()? {
            let (name, part) = row?;
            parcel.0.entry(name.value().0.into()).or_default().extend(part.value());
        }
        Ok(parcel)
    }

    fn add_to(&self, backup: &Path) -> Result<(), redb::Error> {
        let backup = Database::builder().set_cache_size(CACHE_BYTES).open(backup)?;
        let transaction = database::begin_write(&backup)?;
        {
            let mut files = transaction.open_table(FILES)?;
            for (name, bytes) in &self.0 {
                for (number, part) in (0..).zip(bytes.chunks(PART_BYTES)) {
                    files.insert((name.as_str(), number), part)?;
                }
            }
        }
        Ok(transaction.commit()?)
    }

    pub(super) fn has_keys(&self) -> bool {
        self.0.contains_key(KEY_FILE)
    }

    pub(super) fn note(&self, backup: &Path) -> Result<Note, StoreError> {
        let note = self.0.get(restored::FILE).map(|bytes| Note::decode(bytes, backup));
        Ok(note.transpose()?.unwrap_or_default())
    }

    /// Writes the files into `folder`. After an interruption, it can be done again.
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

impl Mesh {
    /// Does what [`Mesh::back_up`] does, with or without the keys, and says what the file holds.
    /// The claims are those of the leader, or those in this node's log if no leader answers.
    ///
    /// # Errors
    /// [`BackupError`]; no file is left behind.
    pub async fn back_up_with(
        &self,
        to: impl Into<PathBuf>,
        keys: Keys,
    ) -> Result<Contents, BackupError> {
        let (mesh, to) = (self.clone(), to.into());
        // A caller that stops waiting must not leave a part of the file behind.
        let written = tokio::spawn(async move { mesh.write_backup(to, keys).await });
        written.await.unwrap_or(Err(BackupError::Stopped))
    }

    async fn write_backup(&self, to: PathBuf, keys: Keys) -> Result<Contents, BackupError> {
        let stopped = |Stopped| BackupError::Stopped;
        let trust = self.with_node(|task| task.transport.trust()).await.map_err(stopped)?;
        let folder = trust.folder.clone().ok_or(BackupError::NoStore)?;
        let failed = |reason: String| BackupError::Io { path: to.clone(), reason };
        let new = NewFile::named(&to).map_err(|error| failed(error.to_string()))?;
        let part = new.temporary().to_owned();
        let own = self.with_node(move |task| task.effects.back_up(part)).await.map_err(stopped)?;
        let summary = match own.await.unwrap_or(Err(BackupError::Stopped)) {
            Err(BackupError::Io { reason, .. }) => return Err(failed(reason)),
            own => own?,
        };
        let (messages, was_alone) = self.records_of_others().await.map_err(stopped)?;
        let note = Note { was_alone, claims: self.save_claims().await };
        let (node, mesh) = (self.node_id(), self.mesh_id());
        let contents = Contents::new(node, mesh, summary, &note, keys == Keys::Included);
        let finish = move || {
            let log = others::encode(&others::key_of(&trust.keypair, mesh), &messages);
            let mut parcel = Parcel::default();
            parcel.0.insert(others::FILE_NAME.into(), log);
            parcel.0.insert(restored::FILE.into(), note.encode());
            let mut names = vec![PEERS];
            if keys == Keys::Included {
                // The key may be in a file elsewhere, or in none.
                parcel.0.insert(KEY_FILE.into(), key_file::text_of(&trust.keypair));
                names.extend(KEYS);
            }
            for name in names {
                let bytes = new_file::read(&folder.join(name), MAX_BYTES);
                let bytes = bytes.map_err(|error| io::Error::other(format!("{name}: {error}")))?;
                parcel.0.extend(bytes.map(|bytes| (name.into(), bytes)));
            }
            parcel.add_to(new.temporary()).map_err(io::Error::other)?;
            new.finish()
        };
        match blocking(finish).await {
            Ok(()) => Ok(contents),
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {
                Err(BackupError::Exists { path: to })
            }
            Err(error) => Err(failed(error.to_string())),
        }
    }

    /// The messages with all that this node holds of others, and whether it is the only member.
    async fn records_of_others(&self) -> Result<(Vec<bytes::Bytes>, bool), Stopped> {
        let first = self.with_node(|task| {
            let node = &*task.node;
            let of = |scope| node.store(scope).authors().map(move |author| (scope, *author));
            let others = Scope::ALL.into_iter().flat_map(of).filter(|one| one.1 != node.id());
            let left: Vec<(Scope, NodeId)> = others.collect();
            let is_member = |id| node.presence(id).is_some_and(|is| is != Presence::Gone);
            let is_alone = !left.iter().any(|(_, author)| is_member(author));
            (node.besides_records(), left, is_alone)
        });
        let (mut messages, mut left, is_alone) = first.await?;
        while !left.is_empty() {
            // The records of one author are read at once, because they move between slots.
            let turn = self.with_node(move |task| {
                let (mut part, mut bytes) = (Vec::new(), 0);
                while bytes < BYTES_A_TURN
                    && let Some((scope, author)) = left.pop()
                {
                    let store = task.node.store(scope);
                    let exported = store.export(&store.entries_by(&author), usize::MAX);
                    bytes += exported.len;
                    part.extend(exported.messages);
                }
                (part, left)
            });
            let part;
            (part, left) = turn.await?;
            messages.extend(part);
        }
        Ok((messages, is_alone))
    }
}
