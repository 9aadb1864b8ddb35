//! Backups, and how to restore them. A backup holds the records of its node and of all others, the
//! node's direct messages, the claims, the files, and the key of the node. Its store is marked as
//! outdated. A node that starts with a marked store gets its newest records back from its peers
//! before it writes, like a node that lost its data folder. So an old backup can neither fork the
//! node's chain nor reset a counter.
//!
//! ```text
//!   running node ──back_up──> FILE (marked) ──restore──> DIR/state.redb (marked) ──start──> peers
//! ```

use std::fmt;
use std::io;
use std::path::{Path, PathBuf};

use knhk_mesh_core::identity::{Incarnation, MeshId, NodeId};

use super::file::{self, FILE_NAME, Records, StateFile};
use super::packed::{PackedFiles, check_note, unpack_note};
use super::restored::NoteHead;
use super::with_files::{self, Head};
use super::{database, legacy, logged};
use crate::fs::StoreError;
use crate::fs::advice::RESTORING;
use crate::fs::new_file::{self, NewFile};

/// The content of the marker [`RESTORING`] while only the claims and tasks are restored.
#[doc(hidden)]
pub const ONLY_QUEUES: &str = "queues";

/// The node's own records in a backup.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Summary {
    /// Their number.
    pub records: u64,
    /// The highest incarnation.
    pub incarnation: Incarnation,
}

/// Whether a backup holds the secrets of its node.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum Keys {
    /// It does not, so they have to be kept elsewhere.
    LeftOut,
    /// It holds the node's key, and from its data folder the membership or certificate, the
    /// operator's key and the options. Whoever reads the file can act as the node and the operator.
    Included,
    /// The same without the operator's key. A node that has that key is restored as an admin, so
    /// that it can still recover its queues. Whoever reads the file can act as that node.
    OfNode,
}

/// What a backup lacks. It is complete if it lacks nothing.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub struct Gaps {
    /// The number of files that no node has sent, or that exceed the quota.
    pub files: u64,
    /// The number of tasks that a damaged disk has lost.
    pub tasks: u64,
    /// The number of lines in the node's `unmerged.jsonl`.
    pub unmerged: u64,
    /// The number of superseded or restored copies of the claims and tasks that the node has not
    /// merged yet, and that have something which the backup lacks.
    pub copies: u64,
    /// Whether it lacks all claims and tasks, although the mesh has voters.
    pub queues: bool,
    /// Whether the cause of that is a node without the feature `queues`. The file does not say so.
    pub needs_feature: bool,
    /// Whether it may lack values, because its node was behind its peers or could not write.
    pub records: bool,
}

impl Gaps {
    /// Whether the backup is complete.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        *self == Gaps::default()
    }

    /// What to do before the next backup.
    #[must_use]
    pub fn remedy(&self) -> String {
        let mut steps = Vec::new();
        if self.needs_feature {
            steps.push("go to a member that has the feature `queues`");
        } else if self.records || self.queues || self.copies > 0 {
            steps.push("follow what `knhk-mesh status` says");
        }
        if self.files > 0 {
            steps.push("start the holders of the files, or raise `storage.file_quota_mib` here");
        }
        if self.tasks > 0 {
            steps.push("add the lost tasks again, and clear their placeholders");
        }
        if self.unmerged > 0 {
            steps.push("run `knhk-mesh leaders merge` with unmerged.jsonl, and delete that file");
        }
        format!("keep earlier backups; {}; then back up again", steps.join("; "))
    }
}

/// Lists the gaps, to follow "it lacks".
impl fmt::Display for Gaps {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let counted = [
            (self.files, "file", ""),
            (self.tasks, "task", " that a damaged disk has lost"),
            (self.unmerged, "line", " of unmerged.jsonl"),
        ];

        let mut parts = Vec::new();
        for (count, noun, rest) in counted {
            if count > 0 {
                let plural = if count == 1 { "" } else { "s" };
                parts.push(format!("{count} {noun}{plural}{rest}"));
            }
        }
        if self.needs_feature {
            parts.push("the claims and tasks, because its node lacks the feature `queues`".into());
        } else if self.queues {
            parts.push("the claims and tasks, because no leader answered".into());
        }
        if self.copies > 0 {
            parts.push("the claims and tasks of a copy that its node has not merged yet".into());
        }
        if self.records {
            parts.push("the values that its node had not caught up with".into());
        }
        f.write_str(&parts.join(", and "))
    }
}

/// All that a backup holds.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct Contents {
    /// The node.
    pub node: NodeId,
    /// Its mesh.
    pub mesh: MeshId,
    /// Its own records.
    pub own: Summary,
    /// Whether it was the only member, so that it waits for no peers when it is restored.
    pub was_alone: bool,
    /// The number of claims; `None` if no leader answered and the node had no log of them.
    pub claims: Option<u64>,
    /// Whether it holds the keys.
    pub has_keys: bool,
    /// The number of files. Those with the same bytes count as one.
    pub files: u64,
    /// The number of files that it names and lacks: no node sent them, or they exceed the quota.
    pub files_missing: u64,
    /// The number of tasks that a damaged disk has lost.
    pub lost_tasks: u64,
    /// The number of lines in the node's `unmerged.jsonl`, which no backup includes.
    pub unmerged: u64,
    /// See [`Gaps::copies`].
    copies_left_out: u64,
    /// See [`Gaps::queues`].
    lacks_queues: bool,
    /// See [`Gaps::records`].
    lacks_records: bool,
}

impl Contents {
    #[doc(hidden)]
    pub fn new(node: NodeId, mesh: MeshId, own: Summary, note: &NoteHead, keys: bool) -> Self {
        Contents {
            node,
            mesh,
            own,
            was_alone: note.was_alone,
            claims: note.claims,
            has_keys: keys,
            files: 0,
            files_missing: 0,
            lost_tasks: 0,
            unmerged: 0,
            copies_left_out: 0,
            lacks_queues: false,
            lacks_records: false,
        }
    }

    /// What the backup lacks. One that release 0.1.6 or an earlier one wrote tells only its files.
    #[must_use]
    pub const fn gaps(&self) -> Gaps {
        Gaps {
            needs_feature: false,
            files: self.files_missing,
            tasks: self.lost_tasks,
            unmerged: self.unmerged,
            copies: self.copies_left_out,
            queues: self.lacks_queues,
            records: self.lacks_records,
        }
    }

    /// Takes all gaps but the files, which [`Contents::with_files`] counts.
    #[doc(hidden)]
    pub const fn with_gaps(self, gaps: Gaps) -> Self {
        Contents {
            lost_tasks: gaps.tasks,
            unmerged: gaps.unmerged,
            copies_left_out: gaps.copies,
            lacks_queues: gaps.queues,
            lacks_records: gaps.records,
            ..self
        }
    }

    #[doc(hidden)]
    pub const fn with_files(self, head: Head) -> Self {
        Contents { files: head.files, files_missing: head.missing, ..self }
    }
}

/// Why there is no complete backup. Only [`BackupError::Incomplete`] leaves a file behind.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum BackupError {
    /// The file was written and can be restored, but must not replace a complete one.
    #[error("the backup is incomplete: it lacks {0}")]
    Incomplete(Gaps),
    /// The node has no data folder.
    #[error("the node has no data folder: there is nothing to back up")]
    NoStore,
    /// The node's store has failed.
    #[error("the store of the node has failed: its status shows why")]
    Failed,
    /// Too many backups are being written.
    #[error("other backups are being written: try again")]
    Busy,
    /// The node stopped.
    #[error("the node stopped")]
    Stopped,
    /// The file exists. It is not overwritten.
    #[error("{path} exists and is not overwritten")]
    Exists {
        /// The file.
        path: PathBuf,
    },
    /// The backup could not be written.
    #[error("cannot write {path}: {reason}")]
    Io {
        /// The file.
        path: PathBuf,
        /// The system's error.
        reason: String,
    },
    /// No leader answered, and the node's own copy of the claims and tasks could not be read.
    #[error(
        "no leader answers, and the tasks in the data folder {folder} cannot be read: {reason}"
    )]
    Source {
        /// The data folder.
        folder: PathBuf,
        /// The system's error.
        reason: String,
    },
}

/// Why nothing was restored. After a failure of the disk, the data folder may have a part of the
/// backup. No node starts there until the restore is repeated.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum RestoreError {
    /// The backup is damaged, or belongs to another node or mesh.
    #[error(transparent)]
    Copy(StoreError),
    /// The data folder has a store, which is not overwritten.
    #[error("{path} exists and is not overwritten: move it away first")]
    Exists {
        /// The file.
        path: PathBuf,
    },
    /// The store could not be written.
    #[error("cannot write {path}: {reason}")]
    Io {
        /// The file.
        path: PathBuf,
        /// The system's error.
        reason: String,
    },
}

/// Whether a restored node asks its peers for newer records.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Trust {
    /// The node asks its peers before it writes.
    AskPeers,
    /// The backup holds the newest records. If that is wrong, later writes are lost.
    Newest,
}

/// Writes a backup of `store`, with the records `pending` from its log, to `to`.
pub(super) fn write(
    store: &StateFile,
    pending: &Records,
    to: &Path,
) -> Result<Summary, BackupError> {
    let failed = |reason: String| BackupError::Io { path: to.into(), reason };
    let found = store.read().map_err(|error| failed(error.to_string()))?;
    let (copy, file) = NewFile::create(to).map_err(|error| failed(error.to_string()))?;
    let records =
        store.copy_to(pending, file, Trust::AskPeers).map_err(|error| failed(error.to_string()))?;
    copy.finish().map_err(|error| match error.kind() {
        io::ErrorKind::AlreadyExists => BackupError::Exists { path: to.into() },
        _ => failed(error.to_string()),
    })?;
    Ok(Summary { records, incarnation: found.incarnation.unwrap_or_default() })
}

/// Restores the backup `from` in `folder`. It has to be one of this node and mesh. A backup of
/// release 5034089 is upgraded by the next start, which also checks its mesh.
///
/// # Errors
/// Fails if the backup is damaged or of another node or mesh, if the folder has a store already, or
/// if it cannot be written.
pub fn restore(
    from: &Path,
    folder: &Path,
    node: NodeId,
    mesh: MeshId,
    trust: Trust,
) -> Result<Summary, RestoreError> {
    restore_for(from, folder, node, (mesh, None), trust)
}

/// The node's own records in the database of a backup that is being written. Blocks on the disk.
pub fn own_records(database: &Path) -> Result<knhk_mesh_core::node::Restored, redb::Error> {
    file::read(&redb::Database::builder().set_cache_size(database::CACHE_BYTES).open(database)?)
}

/// Verifies the backup `from`, and says what it holds; `None` for one of release 5034089. The
/// files in it are verified only when it is restored.
///
/// # Errors
/// Fails if the file cannot be read or is damaged.
pub fn inspect(from: &Path) -> Result<Option<Contents>, RestoreError> {
    let head = Head::of(from);
    if head.is_none() && legacy::is_format_2(from) {
        return Ok(None);
    }
    let describe = |copy: &redb::Database| {
        let read = || Ok((file::owner(copy)?, file::read(copy)?, PackedFiles::read(copy)?));
        let (owner, found, packed) =
            read().map_err(|why: redb::Error| file::damaged(from, &why))?;
        let Some(((node, mesh), incarnation)) = owner.zip(found.incarnation) else {
            return Err(file::damaged(from, &"it was never used"));
        };
        let own = Summary { records: found.records.len() as u64, incarnation };
        let contents = Contents::new(node, mesh, own, &check_note(copy, from)?, packed.has_keys());
        Ok(contents.with_gaps(packed.gaps()))
    };
    Ok(Some(read_database(from, describe)?.with_files(head.unwrap_or_default())))
}

/// Verifies the database in the backup `from`, and passes it to `read`. It writes nothing.
fn read_database<T: Send>(
    from: &Path,
    read: impl FnOnce(&redb::Database) -> Result<T, StoreError> + Send,
) -> Result<T, RestoreError> {
    if let Some(head) = Head::of(from) {
        let backup = std::fs::File::open(from);
        let backup =
            backup.map_err(|reason| RestoreError::Copy(database::unusable(from, reason)))?;
        let section = head.database_in(&backup);
        let examined = database::examine(section, from, file::FORMAT_KNOWN, read);
        return Ok(examined.map_err(RestoreError::Copy)?.0);
    }
    let found = database::look(from, file::FORMAT_KNOWN, read);
    let missing = || database::unusable(from, io::ErrorKind::NotFound.into());
    found.and_then(|found| found.ok_or_else(missing)).map_err(RestoreError::Copy)
}

/// Whether a restore of the whole node into `folder` was interrupted.
#[doc(hidden)]
#[must_use]
pub fn is_restoring_all(folder: &Path) -> bool {
    let marker = folder.join(RESTORING);
    marker.exists() && !std::fs::read_to_string(&marker).is_ok_and(|text| text == ONLY_QUEUES)
}

/// Adds the claims and tasks of the backup `from` to the folder of a stopped node, for the next
/// recovery. The caller has checked with [`inspect`] that it is a backup of that node.
#[doc(hidden)]
pub fn restore_queues(from: &Path, folder: &Path) -> Result<(), RestoreError> {
    let failed = |why: io::Error| RestoreError::Io { path: folder.into(), reason: why.to_string() };
    if is_restoring_all(folder) {
        let reason = io::Error::other("a restore without --queues has not finished: repeat it");
        return Err(RestoreError::Copy(StoreError::Unusable { path: folder.into(), reason }));
    }
    with_files::unpack(from, folder)?;

    // A backup that turns out to be damaged leaves no marker.
    read_database(from, |backup| Ok(replace_queues(backup, folder)))?.map_err(failed)
}

/// Puts the note and the tables of `backup` in place of those in `folder`. No node starts there
/// until all of them are written.
fn replace_queues(backup: &redb::Database, folder: &Path) -> io::Result<()> {
    let of_queues = folder.join(RESTORING);
    new_file::replace(&of_queues, ONLY_QUEUES.as_bytes())?;

    let name = crate::restored::FILE;
    let reason = "They are the claims and tasks of a backup that was restored before another one";
    // The note moves last, because a table without it would not make a group skip fences.
    let names = [&crate::restored::TABLES[..], &[name]].concat();
    knhk_mesh_base::fs::aside::set_aside(folder, name, &names, reason)?;
    unpack_note(backup, folder)?;

    std::fs::remove_file(&of_queues)?;
    new_file::sync_folder_of(&of_queues)
}

/// Like [`restore`]. `former` is the id that the mesh had in release 5034089, if it is known.
pub fn restore_for(
    from: &Path,
    folder: &Path,
    node: NodeId,
    (mesh, former): (MeshId, Option<MeshId>),
    trust: Trust,
) -> Result<Summary, RestoreError> {
    let to = folder.join(FILE_NAME);
    if to.symlink_metadata().is_ok() {
        return Err(RestoreError::Exists { path: to });
    }
    let failed = |reason: String| RestoreError::Io { path: to.clone(), reason };
    file::create_folder(folder).map_err(|error| failed(error.to_string()))?;
    if Head::of(from).is_none() && legacy::is_format_2(from) {
        logged::set_aside(folder).map_err(|error| failed(error.to_string()))?;
        return legacy::restore(from, &to, node, former, trust);
    }
    new_file::remove_leftovers(&to);
    let (copy, mut file) = NewFile::create(&to).map_err(|error| failed(error.to_string()))?;
    // Verify a copy, because redb writes to the file and the backup may be on a read-only medium.
    with_files::database(from).and_then(|mut backup| io::copy(&mut backup, &mut file)).map_err(
        |reason| match reason.kind() {
            io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => failed(reason.to_string()),
            _ => RestoreError::Copy(StoreError::Unusable { path: from.into(), reason }),
        },
    )?;
    drop(file);
    let read = file::catch_panic(from, || {
        let store = file::open_existing(copy.temporary(), from)?;
        let store = StateFile::check(store, from, node, mesh)?;
        let incarnation = store.read()?.incarnation;
        let incarnation = incarnation.ok_or_else(|| file::damaged(from, &"it was never used"))?;
        let packed = store.packed_files()?;
        check_note(store.database(), from)?;
        Ok((store, incarnation, packed))
    });
    let (store, incarnation, packed) = read.map_err(RestoreError::Copy)?;
    // A new file, because the free pages of the copy would still hold the keys.
    let (new, file) = NewFile::create(&to).map_err(|error| failed(error.to_string()))?;
    // The backup may be the folder's own database, whose log is damaged.
    let pending = logged::salvage(folder, &store).map_err(RestoreError::Copy)?;
    let records =
        store.copy_to(&pending, file, trust).map_err(|error| failed(error.to_string()))?;
    with_files::unpack(from, folder)?;

    // No node starts beside the marker, because it would take half a folder for a new one.
    let marker = folder.join(RESTORING);
    if !marker.exists() {
        new_file::replace(&marker, b"").map_err(|error| failed(error.to_string()))?;
    }
    // The store comes last, so that the same command completes a restore that was interrupted.
    let unpacked = packed.unpack(folder).and_then(|()| unpack_note(store.database(), folder));
    unpacked
        .map_err(|error| RestoreError::Io { path: folder.into(), reason: error.to_string() })?;
    new.finish().map_err(|error| match error.kind() {
        io::ErrorKind::AlreadyExists => RestoreError::Exists { path: to.clone() },
        _ => failed(error.to_string()),
    })?;
    let ended = logged::set_aside(folder).and_then(|()| std::fs::remove_file(&marker));
    ended.and_then(|()| new_file::sync_folder_of(&marker)).map_err(|it| failed(it.to_string()))?;
    Ok(Summary { records, incarnation })
}
