//! Upgrades a store of format 2 (release 5034089) to format 3. The original is read through an
//! overlay and never written.
//!
//! ```text
//!   1. write state.redb.upgrade   2. link state.redb as state-5034089.redb   3. rename 1. over it
//! ```
//!
//! Until the third step the folder has format 2, and the next start begins again.

mod frames;
mod records;

use std::collections::BTreeMap;
use std::fs::{self, File, TryLockError};
use std::io;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use knhk_mesh_core::admission::Denial;
use knhk_mesh_core::frame::{Job, Slot, Unverified, verify};
use knhk_mesh_core::identity::{Incarnation, Keypair, MeshId, NodeId, Signer};
use redb::backends::FileBackend;
use redb::{Database, ReadableDatabase, ReadableTable, TableDefinition};

use super::backup::{RestoreError, Summary, Trust};
use super::damaged;
use super::database::{self, Lock, META, unusable};
use crate::dropped::Dropped;
use crate::error::UpgradeError;
use crate::fs::StoreError;
use crate::fs::new_file::{NewFile, sync_folder_of};
use frames::{OldHeader, OldRecord, Verifier};
use records::{Placed, Signing};

/// The file name of the store.
pub const STATE_FILE: &str = "state.redb";
/// The name under which the original is kept after the upgrade.
pub const ORIGINAL_FILE: &str = "state-5034089.redb";
const NEXT_FILE: &str = "state.redb.upgrade";

const FORMAT: u64 = 2;
const OWN_2: TableDefinition<'_, u16, &[u8]> = TableDefinition::new("own");
const OWN_3: TableDefinition<'_, &[u8], &[u8]> = TableDefinition::new("own");
const OUTDATED: &str = "outdated";

/// The verified content of a store of format 2.
pub struct Old {
    node: NodeId,
    /// The id that the mesh had in release 5034089.
    pub mesh: MeshId,
    incarnation: Option<u64>,
    /// Whether peers may hold newer records.
    is_backup: bool,
    rows: u64,
    newest: Option<OldHeader>,
    /// The newest record of each slot.
    records: BTreeMap<Slot, OldRecord>,
}

/// A revocation of all that a node signed up to an incarnation.
#[derive(Clone, Copy, Debug)]
pub struct Void {
    /// The node.
    pub node: NodeId,
    /// The last revoked incarnation.
    pub up_to: Incarnation,
}

impl Void {
    /// Whether it covers all incarnations.
    pub fn is_for_ever(&self) -> bool {
        self.up_to == Denial::FOR_EVER
    }
}

/// Whether the file is a store of format 2. Errors count as no; opening the file reports them.
pub(crate) fn is_format_2(path: &Path) -> bool {
    matches!(database::look(path, FORMAT, |copy| Ok(has_format_2(copy))), Ok(Some(true)))
}

/// Whether the store in `folder` has format 2. A store in use cannot be read; then the absence of
/// `others.log` shows that release 5034089 is running.
pub fn is_of_release(folder: &Path) -> bool {
    match database::look(&folder.join(STATE_FILE), FORMAT, |copy| Ok(has_format_2(copy))) {
        Err(StoreError::InUse { .. }) => !folder.join("others.log").exists(),
        found => matches!(found, Ok(Some(true))),
    }
}

fn has_format_2(copy: &Database) -> bool {
    matches!(database::format_of(copy), Ok(Some(FORMAT)))
}

fn meta<const N: usize>(database: &Database, name: &str) -> Result<Option<[u8; N]>, redb::Error> {
    let table = database.begin_read()?.open_table(META)?;
    let held = table.get(name)?;
    let wrong = |_| redb::Error::Corrupted(format!("{name} does not have {N} bytes"));
    held.map(|held| held.value().try_into().map_err(wrong)).transpose()
}

impl Old {
    /// Verifies every page and every signature in the file, and that it belongs to `node` (`None`:
    /// any). Returns `None` if it is not a store of format 2.
    fn read(path: &Path, node: Option<NodeId>) -> Result<Option<Self>, StoreError> {
        let verify = |copy: &Database| has_format_2(copy).then(|| Self::verify(copy)).transpose();
        let read =
            database::look(path, u64::MAX, |copy| verify(copy).map_err(|why| damaged(path, &why)));
        match read?.flatten() {
            Some(old) if node.is_some_and(|node| node != old.node) => {
                Err(StoreError::Foreign { path: path.into(), what: "node key" })
            }
            old => Ok(old),
        }
    }

    fn verify(database: &Database) -> Result<Self, redb::Error> {
        let corrupted = |what: &str| redb::Error::Corrupted(what.into());
        let mut old = Old {
            node: NodeId(meta(database, "node")?.ok_or(corrupted("it names no node"))?),
            mesh: MeshId(meta(database, "mesh")?.ok_or(corrupted("it names no mesh"))?),
            incarnation: meta(database, "incarnation")?.map(u64::from_le_bytes),
            is_backup: meta::<1>(database, OUTDATED)?.is_some(),
            rows: 0,
            newest: None,
            records: BTreeMap::new(),
        };
        let mut verifier = Verifier::new(old.node, old.mesh);
        for row in database.begin_read()?.open_table(OWN_2)?.iter()? {
            let read = verifier.read(row?.1.value());
            let (header, records) =
                read.map_err(|_| corrupted("a record is not validly signed"))?;
            old.rows += 1;
            old.newest = old.newest.into_iter().chain([header]).max_by_key(|header| header.last);
            for record in records {
                if old.records.get(&record.head.slot).is_none_or(|held| held.age < record.age) {
                    old.records.insert(record.head.slot, record);
                }
            }
        }
        Ok(old)
    }
}

/// A locked store of format 2, which no other process can use or upgrade.
pub struct Locked {
    folder: PathBuf,
    _locks: (File, Lock),
    /// Its verified content.
    pub old: Old,
    placed: Vec<Placed>,
}

impl Locked {
    /// Locks and reads the store in `folder`, if it has format 2.
    pub fn open(folder: &Path, node: Option<NodeId>) -> Result<Option<Self>, StoreError> {
        let path = folder.join(STATE_FILE);
        if !is_format_2(&path) {
            return Ok(None);
        }
        // An upgrade replaces the file, so concurrent upgrades are excluded by a lock on the
        // folder. The lock on the file keeps a node of release 5034089 out.
        let open = |path: &Path| File::open(path).map_err(|reason| unusable(path, reason));
        let of_folder = open(folder)?;
        if matches!(of_folder.try_lock(), Err(TryLockError::WouldBlock)) {
            return Err(StoreError::InUse { path });
        }
        let _locks = (of_folder, Lock::take(&open(&path)?, &path, false)?);
        let locked = |old| Locked { folder: folder.into(), _locks, old, placed: Vec::new() };
        Ok(Old::read(&path, node)?.map(locked))
    }

    /// The path of the store.
    pub fn path(&self) -> PathBuf {
        self.folder.join(STATE_FILE)
    }

    /// Assigns a slot to each application record that is above the floor and not revoked.
    pub fn plan(&mut self, voids: &[Void], is_open: bool) -> Result<(), UpgradeError> {
        let old = &mut self.old;
        let floor = old.newest.map(|header| header.floor).unwrap_or_default();
        let forgotten = voids.iter().filter(|void| void.node == old.node);
        let forgotten = forgotten.map(|void| void.up_to.0).max();
        let live = std::mem::take(&mut old.records).into_values().filter(|record| {
            let is_void = Some(record.age.0) <= forgotten;
            record.head.slot.0 >= Slot::SMALL.start && record.age >= floor && !is_void
        });
        self.placed = records::place(live.collect(), is_open, self.old.is_backup, &self.path())?;
        Ok(())
    }

    /// Signs the records for `mesh`, and replaces the store.
    pub fn upgrade(self, key: &Keypair, mesh: &MeshId) -> Result<(), StoreError> {
        let (path, next) = (self.path(), self.folder.join(NEXT_FILE));
        let signing = Signing { key, mesh, is_backup: self.old.is_backup };
        let rows = self.placed.iter().map(|placed| signing.record(placed));
        let rows = rows.chain(self.old.newest.map(|newest| signing.head(&newest)));
        let replaced = self.write(&next, rows, &signing).map_err(io::Error::other).and_then(|()| {
            keep_original(&self.folder)?;
            fs::rename(&next, &path)?;
            sync_folder_of(&path)
        });
        replaced.map_err(|reason| {
            // It may have filled the disk.
            fs::remove_file(&next).or_debug("the unfinished store cannot be deleted");
            unusable(&next, reason)
        })
    }

    fn write(
        &self,
        path: &Path,
        rows: impl Iterator<Item = (Vec<u8>, Bytes)>,
        signing: &Signing<'_>,
    ) -> Result<(), redb::Error> {
        let mut options = File::options();
        options.read(true).write(true).create(true).truncate(true);
        #[cfg(unix)]
        std::os::unix::fs::OpenOptionsExt::mode(&mut options, 0o600);
        let backend = FileBackend::new(options.open(path)?);
        let database = Database::builder().create_with_backend(backend)?;
        let transaction = database::begin_write(&database)?;
        {
            let mut meta = transaction.open_table(META)?;
            meta.insert("format", 3u64.to_le_bytes().as_slice())?;
            meta.insert("node", signing.key.node_id().0.as_slice())?;
            meta.insert("mesh", signing.mesh.0.as_slice())?;
            if let Some(incarnation) = self.old.incarnation {
                meta.insert("incarnation", incarnation.to_le_bytes().as_slice())?;
            }
            if self.old.is_backup {
                meta.insert(OUTDATED, [1].as_slice())?;
            }
            let mut own = transaction.open_table(OWN_3)?;
            for (key, message) in rows {
                // Verify each new record as a node would, before the original is replaced.
                Unverified::read(&message)
                    .and_then(|message| verify(Job::new(message, *signing.mesh)))
                    .map_err(|why| io::Error::other(format!("a new record is refused: {why}")))?;
                own.insert(key.as_slice(), message.as_ref())?;
            }
        }
        transaction.commit()?;
        drop(database);
        Ok(File::open(path)?.sync_all()?)
    }
}

/// Keeps the original under a hard link, or else as a copy. The original of an earlier upgrade,
/// from before a backup was restored, is not overwritten.
fn keep_original(folder: &Path) -> io::Result<()> {
    let state = folder.join(STATE_FILE);
    let mut kept = folder.join(ORIGINAL_FILE);
    for number in 2u32.. {
        let linked = fs::hard_link(&state, &kept).or_else(|error| {
            if error.kind() == io::ErrorKind::AlreadyExists {
                return Err(error);
            }
            let (copy, mut file) = NewFile::create(&kept)?;
            io::copy(&mut File::open(&state)?, &mut file)?;
            copy.finish()
        });
        match linked {
            Err(error) if error.kind() != io::ErrorKind::AlreadyExists => return Err(error),
            Err(_) if fs::read(&kept)? != fs::read(&state)? => {
                kept = folder.join(format!("state-5034089-{number}.redb"));
            }
            _ => break,
        }
    }
    sync_folder_of(&kept)
}

/// Verifies the backup `from` of format 2 and makes it the store `to`, which the next start
/// upgrades. `mesh` is the id of the mesh in release 5034089, if it is known.
pub(crate) fn restore(
    from: &Path,
    to: &Path,
    node: NodeId,
    mesh: Option<MeshId>,
    trust: Trust,
) -> Result<Summary, RestoreError> {
    let unused = || RestoreError::Copy(damaged(from, &"it was never used"));
    let old = Old::read(from, Some(node)).map_err(RestoreError::Copy)?.ok_or_else(unused)?;
    if mesh.is_some_and(|mesh| mesh != old.mesh) {
        return Err(RestoreError::Copy(StoreError::Foreign { path: from.into(), what: "mesh" }));
    }
    let incarnation = Incarnation(old.incarnation.ok_or_else(unused)?);
    let write = || -> Result<(), redb::Error> {
        let (new, mut file) = NewFile::create(to)?;
        io::copy(&mut File::open(from)?, &mut file)?;
        let opened = database::open(new.temporary(), from, FORMAT, |_| Ok(()));
        let (database, ()) = opened.map_err(io::Error::other)?;
        let transaction = database::begin_write(&database)?;
        match trust {
            Trust::AskPeers => drop(transaction.open_table(META)?.insert(OUTDATED, &[1][..])?),
            Trust::Newest => drop(transaction.open_table(META)?.remove(OUTDATED)?),
        }
        transaction.commit()?;
        drop(database);
        Ok(new.finish()?)
    };
    write().map_err(|error| RestoreError::Io { path: to.into(), reason: error.to_string() })?;
    Ok(Summary { records: old.rows, incarnation })
}
