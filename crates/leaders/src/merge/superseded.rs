//! A log that has lost against another one: that of a group which a recovery has replaced, or one
//! that has diverged from its leader's. It is set aside, merged into the group, and deleted only
//! once the group has two copies. A restored backup is one more such copy (ADR 0179).
//!
//! ```text
//!   leaders.redb ─► leaders.superseded ─► sending.rs ─► conflicts ─► unmerged.jsonl, a problem
//! ```

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, BufWriter, Read, Seek, SeekFrom, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::SeqCst;

use knhk_mesh_core::identity::Scope;
use knhk_mesh_store::restored;
use knhk_mesh_table::{Decoder, Table};
use parking_lot::Mutex;
use tokio::sync::watch;

use super::unmerged::Unmerged;
use crate::block_file::BlockFile;
use crate::context::Context;
use crate::folder::{LogFolder, stem_of};
use crate::fs::{aside, blocking, new_file};
use crate::protocol::copies::{LogPosition, Origin};
use crate::protocol::encode;
use crate::protocol::merge::MergeTerms;
use crate::raft::log_copy::LogCopy;

/// The most copies of one scope that wait for their merge. Beyond it, all that the oldest one has
/// goes to `unmerged.jsonl`.
const LOG_SLOTS: usize = 8;
/// Only a restore fills this slot.
pub(crate) const BACKUP_SLOT: usize = LOG_SLOTS;
pub(crate) const SLOTS: usize = LOG_SLOTS + 1;
/// The bytes that are written to a file at once.
const WRITE_BYTES: usize = 256 << 10;

/// A file in the data folder: a BLAKE3 hash of the rest, the position, and the table.
fn file_name(scope: Scope, slot: usize) -> String {
    let stem = stem_of(scope);
    match slot {
        0 => format!("{stem}.superseded"),
        BACKUP_SLOT => restored::TABLES[scope as usize].into(),
        _ => format!("{stem}-{slot}.superseded"),
    }
}

#[derive(Clone)]
pub(crate) struct Saved {
    pub(crate) copy: Arc<LogCopy>,
    pub(crate) is_merged: bool,
}

impl Saved {
    /// Whether `new` can overwrite this copy without a loss.
    fn is_replaceable_by(&self, new: &LogCopy) -> bool {
        let own = &self.copy;
        self.is_merged || (own.position == new.position && own.table.head() == new.table.head())
    }
}

/// The slot for `new`. That of a copy which is not merged yet is taken only if all slots have one,
/// and then the oldest.
fn slot_for(slots: &[Option<Saved>; SLOTS], new: &LogCopy) -> usize {
    let rank = |slot: &usize| match &slots[*slot] {
        Some(old) if old.is_replaceable_by(new) => (0, None),
        None => (1, None),
        Some(old) => (2, Some(old.copy.position)),
    };
    (0..LOG_SLOTS).min_by_key(rank).unwrap_or(0)
}

/// The diverged copies that wait for their merge.
#[derive(Default)]
pub struct Superseded {
    folder: Option<PathBuf>,
    /// By scope.
    slots: Mutex<[[Option<Saved>; SLOTS]; 2]>,
    merges: AtomicU64,
    /// Changes when a copy is marked as merged.
    marked: watch::Sender<()>,
    /// What a merge has left, or what has found no slot.
    pub unmerged: Unmerged,
}

impl Superseded {
    /// Reads the files in `folder`. Blocks on the disk.
    pub(crate) fn read(folder: &LogFolder) -> io::Result<Self> {
        Ok(Superseded {
            folder: Some(folder.path.clone()),
            slots: Mutex::new([
                read_slots(folder, Scope::Mesh)?,
                read_slots(folder, Scope::Region)?,
            ]),
            merges: AtomicU64::new(0),
            marked: watch::Sender::default(),
            unmerged: Unmerged::read(&folder.path),
        })
    }

    /// Reads those of `scope` again, because the blocks of their tasks are gone.
    pub(crate) async fn read_again(&self, folder: &LogFolder, scope: Scope) -> io::Result<()> {
        let folder = folder.clone();
        let slots = blocking(move || read_slots(&folder, scope)).await?;
        self.slots.lock()[scope as usize] = slots;
        Ok(())
    }

    /// The copy of the latest group.
    pub(crate) fn latest(&self, scope: Scope) -> Option<Arc<LogCopy>> {
        self.copies(scope).into_iter().max_by_key(|copy| copy.position)
    }

    /// The position of the restored backup, while it waits.
    pub(crate) fn backup_position(&self, scope: Scope) -> Option<LogPosition> {
        self.get(scope, BACKUP_SLOT).map(|saved| saved.copy.position)
    }

    /// How many copies were merged since the start.
    pub fn merged_copies(&self) -> u64 {
        self.merges.load(SeqCst)
    }

    /// Stores `copy` until it is merged.
    pub(crate) async fn save(
        &self,
        context: &Context,
        scope: Scope,
        copy: LogCopy,
    ) -> io::Result<()> {
        let copy = Arc::new(copy);
        let slots = self.slots.lock()[scope as usize].clone();
        let slot = slot_for(&slots, &copy);
        if let Some(old) = slots[slot].as_ref().filter(|old| !old.is_replaceable_by(&copy)) {
            let regions = regions_in(context, scope, &old.copy);
            self.unmerged.add_copy(context, &old.copy, regions, terms_of(&old.copy, None)).await?;
        }
        if let Some(folder) = &self.folder {
            let path = folder.join(file_name(scope, slot));
            let copy = Arc::clone(&copy);
            blocking(move || new_file::replace_with(&path, |file| write_file(&copy, file))).await?;
        }
        self.slots.lock()[scope as usize][slot] = Some(Saved { copy, is_merged: false });
        self.unmerged.changed.notify_one();
        Ok(())
    }

    /// Whether no copy waits.
    pub fn is_empty(&self) -> bool {
        self.slots.lock().iter().flatten().all(Option::is_none)
    }

    pub(crate) fn get(&self, scope: Scope, slot: usize) -> Option<Saved> {
        self.slots.lock()[scope as usize][slot].clone()
    }

    pub(crate) fn count_merge(&self) {
        self.merges.fetch_add(1, SeqCst);
    }

    /// Returns false if another copy has taken the slot.
    pub(crate) fn mark_merged(&self, scope: Scope, slot: usize, copy: &Arc<LogCopy>) -> bool {
        match &mut self.slots.lock()[scope as usize][slot] {
            Some(saved) if Arc::ptr_eq(&saved.copy, copy) => {
                saved.is_merged = true;
                self.marked.send_replace(());
                true
            }
            _ => false,
        }
    }

    /// The copies that are not merged yet.
    pub(crate) fn waiting(&self, scope: Scope) -> Vec<Arc<LogCopy>> {
        let slots = self.slots.lock()[scope as usize].clone();
        slots.into_iter().flatten().filter(|it| !it.is_merged).map(|it| it.copy).collect()
    }

    /// Returns when all copies of `scope` are merged.
    pub(crate) async fn until_merged(&self, scope: Scope) {
        let mut marked = self.marked.subscribe();
        while !self.waiting(scope).is_empty() {
            // The sender is a part of `self`.
            let _ = marked.changed().await;
        }
    }

    /// Frees a slot, and deletes its file.
    pub(crate) async fn remove(&self, scope: Scope, slot: usize) -> io::Result<()> {
        self.slots.lock()[scope as usize][slot] = None;
        let Some(folder) = &self.folder else { return Ok(()) };
        let path = folder.join(file_name(scope, slot));
        blocking(move || std::fs::remove_file(path)).await
    }

    pub(crate) fn copies(&self, scope: Scope) -> Vec<Arc<LogCopy>> {
        self.slots.lock()[scope as usize].iter().flatten().map(|it| Arc::clone(&it.copy)).collect()
    }
}

/// Sets the files aside that cannot be read, because the next copy would take their names.
fn read_slots(folder: &LogFolder, scope: Scope) -> io::Result<[Option<Saved>; SLOTS]> {
    let mut slots: [Option<Saved>; SLOTS] = Default::default();
    for (index, slot) in slots.iter_mut().enumerate() {
        let name = file_name(scope, index);
        let path = folder.path.join(&name);
        // If the disk has no room for its blocks, the copy is held in memory.
        match read_file(&path, Some(folder.blocks(scope))).or_else(|_| read_file(&path, None)) {
            Ok(copy) => *slot = copy.map(|copy| Saved { copy: Arc::new(copy), is_merged: false }),
            // A recovery would begin without the tasks, although the backup still has them.
            Err(error) if index == BACKUP_SLOT && folder.path.join(restored::FILE).exists() => {
                let help = "restore the backup again, with --queues";
                return Err(io::Error::other(format!("{name} cannot be read ({error}): {help}")));
            }
            Err(error) => {
                let reason = format!(
                    "The file {name} cannot be read ({error}). It is an earlier copy of the claims \
                     and tasks, and what only that copy has is not merged. Check your queues, and \
                     add again what is missing"
                );
                aside::set_aside(&folder.path, stem_of(scope), &[name], &reason)?;
            }
        }
    }
    Ok(slots)
}

/// Returns `None` if there is no such file. Its tasks go to `blocks`.
fn read_file(path: &Path, blocks: Option<&Arc<BlockFile>>) -> io::Result<Option<LogCopy>> {
    let mut file = match File::open(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        file => file?,
    };
    let len = file.metadata()?.len();
    let mut hash = [0; 32];
    file.read_exact(&mut hash)?;
    if blake3::Hasher::new().update_reader((&file).take(len))?.finalize() != hash {
        return Err(io::Error::other("it is damaged"));
    }
    read_copy(&file, blocks).map(Some)
}

/// Reads what follows the hash, without verifying that.
pub(crate) fn read_copy(mut file: &File, blocks: Option<&Arc<BlockFile>>) -> io::Result<LogCopy> {
    file.seek(SeekFrom::Start(32))?;
    let mut from = Decoder::new(file);
    Ok(LogCopy {
        position: from.value()?,
        table: Table::read(&mut from, blocks.map(BlockFile::as_store))?,
    })
}

/// The bytes that follow the hash. They are encoded as they are read.
pub(crate) fn bytes_of(copy: &LogCopy) -> impl Read + Send + use<> {
    io::Cursor::new(encode(&copy.position)).chain(copy.table.freeze().whole())
}

pub(crate) fn write_file(copy: &LogCopy, file: &mut File) -> io::Result<()> {
    begin_file(file)?;
    let mut bytes = BufWriter::with_capacity(WRITE_BYTES, &*file);
    io::copy(&mut bytes_of(copy), &mut bytes)?;
    bytes.into_inner()?;
    finish_file(file)
}

/// Leaves space for the hash in an empty file.
pub(crate) fn begin_file(file: &mut File) -> io::Result<()> {
    file.write_all(&[0; 32])
}

/// Writes the hash of the rest.
pub(crate) fn finish_file(file: &mut File) -> io::Result<()> {
    file.seek(SeekFrom::Start(32))?;
    let hash = blake3::Hasher::new().update_reader(&*file)?.finalize();
    file.rewind()?;
    file.write_all(hash.as_bytes())
}

/// The terms for merging `copy` into a group with this `origin`.
pub(crate) fn terms_of(copy: &LogCopy, origin: Option<Origin>) -> MergeTerms {
    // A backup without a table does not name its group.
    let is_shared = |it: &Origin| it.source.is_none_or(|from| from.group == copy.position.group);
    let shared_until_ms = origin.filter(is_shared).map_or(0, |origin| origin.last_added_ms);
    MergeTerms { last_fence: copy.table.last_fence(), adds_unfinished: false, shared_until_ms }
}

/// The regions about which `copy` has decided, the scope of the mesh first.
pub(crate) fn regions_in(context: &Context, scope: Scope, copy: &LogCopy) -> BTreeSet<String> {
    let own = Scope::ALL.map(|scope| context.region_of(scope).to_owned());
    let mut regions = BTreeSet::from([own[Scope::Region as usize].clone()]);
    if scope == Scope::Mesh {
        regions.extend(own.into_iter().chain(copy.table.regions()));
    }
    regions.retain(|region| copy.table.decides(region));
    regions
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::protocol::copies::ShortGroupId;

    /// Saves a copy of the group with this epoch. Returns the epochs in all slots.
    fn save(slots: &mut [Option<Saved>; SLOTS], epoch: u16, head: u64) -> Vec<u16> {
        let (position, mut table) = (
            LogPosition { group: ShortGroupId { epoch, random: 0 }, last: None },
            Table::default(),
        );
        table.tasks.begin_events(head << 8);
        let copy = Arc::new(LogCopy { position, table });
        let slot = slot_for(slots, &copy);
        slots[slot] = Some(Saved { copy, is_merged: false });
        slots.iter().flatten().map(|saved| saved.copy.position.group.epoch).collect()
    }

    #[test]
    fn a_second_recovery_or_rollback_keeps_the_first_copy_until_it_is_merged() {
        let mut slots: [Option<Saved>; SLOTS] = Default::default();
        save(&mut slots, 1, 0);
        assert_eq!(save(&mut slots, 2, 0), [1, 2]);
        assert_eq!(save(&mut slots, 2, 0), [1, 2], "it is the same copy");
        slots[0].as_mut().unwrap().is_merged = true;
        assert_eq!(save(&mut slots, 3, 0), [3, 2]);
        assert_eq!(save(&mut slots, 3, 1), [3, 2, 3]);
    }

    #[test]
    fn the_oldest_copy_gives_up_its_slot_when_all_are_in_use() {
        let mut slots: [Option<Saved>; SLOTS] = Default::default();
        for epoch in 1..=9 {
            save(&mut slots, epoch, 0);
        }
        assert_eq!(save(&mut slots, 10, 0), [9, 10, 3, 4, 5, 6, 7, 8]);
    }
}
