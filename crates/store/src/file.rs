//! The file `state.redb`: a redb database that belongs to one node and one mesh. Commits are
//! two-phase, so a crash leaves the newest commit intact. A file that does not verify is therefore
//! damaged, and is reported instead of being rolled back.

use std::collections::BTreeMap;
use std::fs::{DirBuilder, File};
use std::io;
use std::path::{Path, PathBuf};

use bytes::{Bytes, BytesMut};
use knhk_mesh_core::identity::{Incarnation, MeshId, NodeId};
use knhk_mesh_core::node::Restored;
use knhk_mesh_core::time::WallMs;
use redb::backends::FileBackend;
use redb::{
    Database, ReadableDatabase, ReadableTable, ReadableTableMetadata, Table, TableDefinition,
};

use super::backup::Trust;
use super::database::{self, CACHE_BYTES, FORMAT, META};
use super::logged;
use super::packed::PackedFiles;
use super::repeats::{self, Remembered};
use super::wal::{self, Generation};
use crate::fs::StoreError;

pub(super) use super::database::catch_panic;

/// Own records, denials and direct messages, under keys that the node chooses.
const OWN: TableDefinition<'_, &[u8], &[u8]> = TableDefinition::new("own");
const INCARNATION: &str = "incarnation";
const MESH: &str = "mesh";
const NODE: &str = "node";
/// Present in a restored backup until an incarnation is committed.
const OUTDATED: &str = "outdated";

/// The format of a file that is complete: a backup, or the store of a node that was stopped. It
/// also changes with the signature scheme (docs/adr/0018).
const FORMAT_COMPLETE: u64 = 3;
/// The format of a file that is incomplete without `state.wal`.
const FORMAT_LOGGED: u64 = 4;
/// The newest format.
pub(super) const FORMAT_KNOWN: u64 = FORMAT_LOGGED;
/// The version of a file that has no version row.
const FORMAT_FIRST: u64 = 1;
/// The oldest format that a release wrote. It is migrated before the store is opened.
const FORMAT_MIGRATED: u64 = 2;
/// Records after the first few are read into blocks above 32 MiB. The allocator returns those to
/// the system once the node has merged the records, and would keep smaller ones.
const FEW_RECORDS: usize = 128;
const BLOCK_BYTES: usize = 33 << 20;
/// A file is compacted if it has this much free space, and that is at least three quarters of it.
const MIN_FREE_BYTES: u64 = 2 << 20;
/// Writes wait for a compaction, so a file with more content only reuses its free space.
const MAX_COMPACTED_BYTES: u64 = 64 << 20;
/// The file inside the data folder.
pub(super) const FILE_NAME: &str = "state.redb";

/// An open store of this node and mesh.
#[derive(Debug)]
pub(super) struct StateFile {
    database: Database,
    path: PathBuf,
}

/// Values by key. Empty bytes delete the key.
pub(super) type Records = BTreeMap<Bytes, Bytes>;

/// What one commit writes.
#[derive(Clone, Default)]
pub(super) struct Changes {
    pub(super) incarnation: Option<Incarnation>,
    pub(super) records: Records,
    /// Whether the commit has to survive a power loss, and not only the end of the process.
    pub(super) needs_sync: bool,
}

impl StateFile {
    /// Verifies every page of `database` and that it belongs to this node and mesh. A new one is
    /// marked as theirs.
    pub(super) fn check(
        mut database: Database,
        path: &Path,
        node: NodeId,
        mesh: MeshId,
    ) -> Result<Self, StoreError> {
        database::verify(&mut database, path)?;
        let state = StateFile { database, path: path.to_owned() };
        state.check_owner(node, mesh)?;
        Ok(state)
    }

    fn check_owner(&self, node: NodeId, mesh: MeshId) -> Result<(), StoreError> {
        let checked = (|| -> Result<Option<Mismatch>, redb::Error> {
            let transaction = self.begin_write()?;
            let mut meta = transaction.open_table(META)?;
            let mismatch = mismatch(&meta, Some(node), Some(mesh))?;
            if mismatch.is_none() && meta.get(NODE)?.is_none() {
                transaction.open_table(OWN)?;
                set_log(&mut meta, None)?;
                meta.insert(NODE, node.0.as_slice())?;
                meta.insert(MESH, mesh.0.as_slice())?;
                drop(meta);
                transaction.commit()?;
            }
            Ok(mismatch)
        })();
        to_result(&self.path, checked)
    }

    fn begin_write(&self) -> Result<redb::WriteTransaction, redb::Error> {
        database::begin_write(&self.database)
    }

    /// Commits `records` atomically and durably, with the generation of the log that continues
    /// them. Committing an incarnation clears the outdated mark.
    pub(super) fn commit(
        &self,
        records: &Records,
        incarnation: Option<Incarnation>,
        log: Option<Generation>,
    ) -> Result<(), redb::Error> {
        let transaction = self.begin_write()?;
        {
            repeats::write(&transaction, records)?;
            apply(&mut transaction.open_table(OWN)?, records)?;
            let mut meta = transaction.open_table(META)?;
            set_log(&mut meta, log)?;
            if let Some(incarnation) = incarnation {
                meta.insert(INCARNATION, incarnation.0.to_le_bytes().as_slice())?;
                meta.remove(OUTDATED)?;
            }
        }
        Ok(transaction.commit()?)
    }

    /// By how many bytes `records` are smaller than those that they replace in `pending` or here.
    pub(super) fn freed_by(
        &self,
        records: &Records,
        pending: &Records,
    ) -> Result<i64, redb::Error> {
        let own = self.database.begin_read()?.open_table(OWN)?;
        let mut freed = 0;
        for (key, bytes) in own_records(records) {
            let old = match pending.get(key) {
                Some(old) => old.len(),
                None => own.get(key.as_ref())?.map_or(0, |old| old.value().len()),
            };
            freed += old as i64 - bytes.len() as i64;
        }
        Ok(freed)
    }

    /// The generation of the log that continues this file, unless it is complete.
    pub(super) fn log_generation(&self) -> Result<Option<Generation>, StoreError> {
        log_generation(&self.database).map_err(|error| failure(&self.path, error))
    }

    /// The size of the file in bytes; 0 if it is not known.
    pub(super) fn len(&self) -> u64 {
        self.path.metadata().map_or(0, |file| file.len())
    }

    /// Whether the file is large enough for a compaction.
    pub(super) fn may_be_sparse(&self) -> bool {
        self.len() >= MIN_FREE_BYTES
    }

    /// Returns the free space to the file system, if most of the file is free. Reads every page.
    pub(super) fn compact_if_sparse(&mut self) -> Result<(), redb::Error> {
        let len = self.len();
        let transaction = self.begin_write()?;
        let stats = transaction.stats()?;
        transaction.abort()?;
        // The pages that the last commit has freed still count as allocated.
        let used = stats.stored_bytes() + stats.metadata_bytes();
        if used <= MAX_COMPACTED_BYTES && len >= (4 * used).max(used + MIN_FREE_BYTES) {
            self.compact()?;
        }
        Ok(())
    }

    /// Returns the free space to the file system.
    pub(super) fn compact(&mut self) -> Result<(), redb::Error> {
        self.database.compact(redb::CompactionMode::Balanced)?;
        Ok(())
    }

    pub(super) fn read(&self) -> Result<Restored, StoreError> {
        read(&self.database).map_err(|error| damaged(&self.path, &error))
    }

    pub(super) fn remembered(&self) -> Result<Remembered, StoreError> {
        Remembered::read(&self.database).map_err(|error| damaged(&self.path, &error))
    }

    /// Copies the store and `pending` into the empty file `to`, and marks the copy as outdated
    /// unless it is the newest. Returns the number of records.
    pub(super) fn copy_to(
        &self,
        pending: &Records,
        to: File,
        trust: Trust,
    ) -> Result<u64, redb::Error> {
        let backend = FileBackend::new(to);
        let copy = Database::builder().set_cache_size(CACHE_BYTES).create_with_backend(backend)?;
        let source = self.database.begin_read()?;
        let mut transaction = copy.begin_write()?;
        transaction.set_two_phase_commit(true);
        let records = {
            let mut meta = transaction.open_table(META)?;
            for entry in source.open_table(META)?.iter()? {
                let (name, value) = entry?;
                meta.insert(name.value(), value.value())?;
            }
            // A node that recovers a lost store has none yet, and `restore` needs one.
            let is_recovering = meta.get(INCARNATION)?.is_none_or(|it| it.value() == [0; 8]);
            if is_recovering {
                meta.insert(INCARNATION, [0; 8].as_slice())?;
            }
            set_log(&mut meta, None)?;
            // Even the newest backup of such a node lacks the records that its peers have.
            if is_recovering || matches!(trust, Trust::AskPeers) {
                meta.insert(OUTDATED, [1].as_slice())?;
            } else {
                meta.remove(OUTDATED)?;
            }
            let mut own = transaction.open_table(OWN)?;
            for entry in source.open_table(OWN)?.iter()? {
                let (key, bytes) = entry?;
                own.insert(key.value(), bytes.value())?;
            }
            apply(&mut own, pending)?;
            own.len()?
        };
        transaction.commit()?;
        Ok(records)
    }

    /// The database, for what a backup holds besides the store.
    pub(super) const fn database(&self) -> &Database {
        &self.database
    }

    /// The files that a backup holds besides the store.
    pub(super) fn packed_files(&self) -> Result<PackedFiles, StoreError> {
        PackedFiles::read(&self.database).map_err(|error| damaged(&self.path, &error))
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }
}

/// The records that belong in [`OWN`]: all but the idempotency keys.
fn own_records(records: &Records) -> impl Iterator<Item = (&Bytes, &Bytes)> {
    records.iter().filter(|(key, _)| repeats::number_in(key).is_none())
}

fn apply(own: &mut Table<'_, &[u8], &[u8]>, records: &Records) -> Result<(), redb::Error> {
    for (key, bytes) in own_records(records) {
        if bytes.is_empty() {
            own.remove(key.as_ref())?;
        } else {
            own.insert(key.as_ref(), bytes.as_ref())?;
        }
    }
    Ok(())
}

/// Stores the generation of the log, and the format that goes with it.
fn set_log(meta: &mut Table<'_, &str, &[u8]>, log: Option<Generation>) -> Result<(), redb::Error> {
    let format = if log.is_some() { FORMAT_LOGGED } else { FORMAT_COMPLETE };
    meta.insert(FORMAT, format.to_le_bytes().as_slice())?;
    Generation::store(log, meta)
}

fn log_generation(database: &Database) -> Result<Option<Generation>, redb::Error> {
    wal::generation_in(database, FORMAT_LOGGED)
}

/// Why this node cannot use a file.
enum Mismatch {
    Format(u64),
    Owner(&'static str),
}

/// Compares `meta` with the format, the node and the mesh. `None` matches every node or mesh.
fn mismatch(
    meta: &impl ReadableTable<&'static str, &'static [u8]>,
    node: Option<NodeId>,
    mesh: Option<MeshId>,
) -> Result<Option<Mismatch>, redb::Error> {
    let is_new = meta.get(NODE)?.is_none();
    let format = number(meta, FORMAT)?.unwrap_or(FORMAT_FIRST);
    if !matches!(format, FORMAT_COMPLETE | FORMAT_LOGGED) && !is_new {
        return Ok(Some(Mismatch::Format(format)));
    }
    let differs = |name: &str, value: &[u8]| -> Result<bool, redb::Error> {
        Ok(meta.get(name)?.is_some_and(|held| held.value() != value))
    };
    if let Some(node) = node
        && differs(NODE, &node.0)?
    {
        return Ok(Some(Mismatch::Owner("node key")));
    }
    match mesh {
        Some(mesh) if differs(MESH, &mesh.0)? => Ok(Some(Mismatch::Owner("mesh"))),
        _ => Ok(None),
    }
}

fn to_result(path: &Path, result: Result<Option<Mismatch>, redb::Error>) -> Result<(), StoreError> {
    match result {
        Ok(None) => Ok(()),
        Ok(Some(Mismatch::Owner(what))) => Err(StoreError::Foreign { path: path.into(), what }),
        Ok(Some(Mismatch::Format(found))) => {
            Err(StoreError::Version { path: path.into(), found, known: FORMAT_KNOWN })
        }
        Err(error) => Err(failure(path, error)),
    }
}

/// Converts redb's error from using the file at `path`.
pub(super) fn failure(path: &Path, error: redb::Error) -> StoreError {
    match error {
        redb::Error::Io(reason) => StoreError::Unusable { path: path.into(), reason },
        error => damaged(path, &error),
    }
}

fn number(
    meta: &impl ReadableTable<&'static str, &'static [u8]>,
    name: &str,
) -> Result<Option<u64>, redb::Error> {
    let Some(held) = meta.get(name)? else { return Ok(None) };
    let bytes = held.value().try_into();
    let wrong = |_| redb::Error::Corrupted(format!("{name} does not have 8 bytes"));
    Ok(Some(u64::from_le_bytes(bytes.map_err(wrong)?)))
}

pub(super) fn read(database: &Database) -> Result<Restored, redb::Error> {
    let transaction = database.begin_read()?;
    let meta = transaction.open_table(META)?;
    let incarnation = number(&meta, INCARNATION)?.map(Incarnation);
    let outdated = meta.get(OUTDATED)?.is_some();
    let (mut records, mut block) = (Vec::new(), BytesMut::new());
    for entry in transaction.open_table(OWN)?.iter()? {
        let (_, record) = entry?;
        let record = record.value();
        if block.capacity() < record.len() {
            let size = if records.len() < FEW_RECORDS { 0 } else { BLOCK_BYTES };
            block = BytesMut::with_capacity(size);
        }
        block.extend_from_slice(record);
        records.push(block.split().freeze());
    }
    Ok(Restored { incarnation, outdated, records, ..Restored::default() })
}

/// The node and the mesh to which a store belongs, if it was ever opened.
pub(super) fn owner(database: &Database) -> Result<Option<(NodeId, MeshId)>, redb::Error> {
    let meta = database.begin_read()?.open_table(META)?;
    let id = |name| meta.get(name).map(|held| held.and_then(|id| id.value().try_into().ok()));
    Ok(id(NODE)?.map(NodeId).zip(id(MESH)?.map(MeshId)))
}

/// Whether the store in `folder` looks like a copy: the file was created after the last start that
/// it records. A copy of a whole disk is not detected.
pub fn is_copy(folder: &Path, restored: &Restored) -> bool {
    let created = folder.join(FILE_NAME).metadata().and_then(|file| file.created()).ok();
    let created = created.and_then(|at| at.duration_since(std::time::UNIX_EPOCH).ok());
    let created = created.map(|at| Incarnation::after(None, WallMs(at.as_millis() as u64)));
    !restored.outdated && restored.incarnation.is_some_and(|last| Some(last) < created)
}

/// Opens or creates the file in `folder`. One of another node or mesh is left untouched.
pub(super) fn open_in(folder: &Path, node: NodeId, mesh: MeshId) -> Result<Database, StoreError> {
    let path = folder.join(FILE_NAME);
    if !path.try_exists().unwrap_or(true) {
        logged::set_aside(folder).map_err(|reason| database::unusable(folder, reason))?;
    }
    database::create(&path)?;
    let accept = |copy: &Database| compare(copy, &path, Some(node), Some(mesh));
    Ok(database::open(&path, &path, FORMAT_KNOWN, accept)?.0)
}

/// Opens the existing store at `path`, which may have an older format. Errors mention `name`
/// instead.
pub(super) fn open_existing(path: &Path, name: &Path) -> Result<Database, StoreError> {
    Ok(database::open(path, name, FORMAT_KNOWN, |_| Ok(()))?.0)
}

/// Builds a [`StoreError::Damaged`].
pub fn damaged(path: &Path, reason: &dyn std::fmt::Display) -> StoreError {
    StoreError::Damaged { path: path.into(), reason: reason.to_string() }
}

/// Checks whether a node of `mesh` with the key `node` (`None`: any key) could start with the file
/// `state.redb` in `folder`. Changes nothing. `data_folder::examine`
/// checks all files.
///
/// # Errors
/// The [`StoreError`] that a start would return.
pub fn inspect(folder: &Path, node: Option<NodeId>, mesh: MeshId) -> Result<(), StoreError> {
    age_of_state(folder, node, Some(mesh)).map(drop)
}

/// The format of `state.redb`, relative to this release.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Age {
    /// There is no file, or no node has used it.
    Unused,
    /// It has this format, which has to be migrated. Its mesh was not compared.
    Older(u64),
    /// It has the current format.
    Current,
}

/// Verifies the store in `folder` with its log, and compares it with `node` and `mesh` unless they
/// are `None`. Changes nothing.
pub fn age_of_state(
    folder: &Path,
    node: Option<NodeId>,
    mesh: Option<MeshId>,
) -> Result<Age, StoreError> {
    let path = folder.join(FILE_NAME);
    let age = database::look(&path, FORMAT_KNOWN, |copy| {
        match database::format_of(copy).map_err(|error| damaged(&path, &error))? {
            Some(FORMAT_MIGRATED) => Ok(Age::Older(FORMAT_MIGRATED)),
            Some(_) => {
                compare(copy, &path, node, mesh)?;
                let log = log_generation(copy).map_err(|error| failure(&path, error))?;
                log.map_or(Ok(()), |generation| logged::inspect(folder, generation))?;
                Ok(Age::Current)
            }
            None => compare(copy, &path, node, mesh).map(|()| Age::Unused),
        }
    });
    Ok(age?.unwrap_or(Age::Unused))
}

fn compare(
    database: &Database,
    path: &Path,
    node: Option<NodeId>,
    mesh: Option<MeshId>,
) -> Result<(), StoreError> {
    let compared = (|| match database.begin_read()?.open_table(META) {
        Err(redb::TableError::TableDoesNotExist(_)) => Ok(None),
        meta => mismatch(&meta?, node, mesh),
    })();
    to_result(path, compared)
}

/// Creates a folder that only its owner can read.
pub fn create_folder(folder: &Path) -> io::Result<()> {
    let mut builder = DirBuilder::new();
    builder.recursive(true);
    #[cfg(unix)]
    std::os::unix::fs::DirBuilderExt::mode(&mut builder, 0o700);
    builder.create(folder)
}
