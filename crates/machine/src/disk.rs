//! What a power cut does to a folder. The files are real, and stand for the page cache. Each change
//! is recorded with what it replaced, until it is synced.
//!
//! - Each sector keeps any number of its first unsynced writes, so writes are dropped or torn.
//! - Changes of names reach the disk in their order, as with a journal. The sync of any folder
//!   commits all of them, and the sync of a file those up to its creation.
//! - Changes of folders, and cuts of files, are durable at once.

use std::collections::{BTreeMap, VecDeque};
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

use knhk_mesh_core::rng::{Rng, mix};

const SECTOR_BYTES: u64 = 512;
/// Linux writes dirty pages back after this time, also without a sync.
const WRITE_BACK_AFTER: Duration = Duration::from_secs(30);

/// Why writes fail.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum DiskFault {
    /// No file can grow (`ENOSPC`).
    Full,
    /// Every write and sync fails (`EIO`).
    Failing,
}

/// The files of a disk at one moment.
pub struct Snapshot(Vec<SavedFile>);

/// A write that a sync has made durable.
pub struct SyncedWrite {
    /// The path with which its file was created.
    pub path: PathBuf,
    /// When the sync ended.
    pub time: Duration,
    /// What was written.
    pub bytes: Vec<u8>,
}

struct SavedFile {
    path: PathBuf,
    bytes: Vec<u8>,
    permissions: fs::Permissions,
    created: Duration,
}

#[derive(Default)]
pub(crate) struct Disk {
    pub(crate) folder: PathBuf,
    /// A sync takes between half of this time and all of it.
    pub(crate) sync_time: Duration,
    pub(crate) fault: Option<DiskFault>,
    /// How many further operations succeed before the machine halts.
    pub(crate) operations_left: Option<u32>,
    /// The number of the last change. A sync covers the changes before its start.
    pub(crate) last_change: u64,
    /// The writes that were synced since a test last took them.
    pub(crate) synced: Vec<SyncedWrite>,
    files: Vec<FileState>,
    by_inode: BTreeMap<u64, usize>,
    unsynced_names: VecDeque<NameChange>,
}

struct FileState {
    /// A hard link outside the folder, from which a deleted file can return.
    link: PathBuf,
    first_path: PathBuf,
    /// By the machine's wall clock.
    created: Duration,
    creating_change: u64,
    unsynced: VecDeque<Write>,
}

struct Write {
    change: u64,
    time: Duration,
    offset: u64,
    /// Empty if all are zero.
    bytes: Vec<u8>,
    replaced: Vec<u8>,
    old_len: u64,
}

struct NameChange {
    change: u64,
    time: Duration,
    before: Names,
}

/// Paths, each with the file that it names.
pub(crate) type Names = Vec<(PathBuf, Option<usize>)>;

impl Disk {
    pub(crate) fn new(folder: &Path) -> Disk {
        Disk { folder: folder.into(), sync_time: Duration::from_millis(1), ..Disk::default() }
    }

    pub(crate) fn file_with(&self, inode: u64) -> Option<usize> {
        self.by_inode.get(&inode).copied()
    }

    pub(crate) fn file_at(&self, path: &Path) -> Option<usize> {
        self.file_with(path.metadata().ok()?.ino())
    }

    pub(crate) fn created(&self, file: usize) -> Duration {
        self.files[file].created
    }

    /// Begins to record the changes of the file at `path`.
    pub(crate) fn add_file(&mut self, path: &Path, created: Duration) -> io::Result<()> {
        let links = self.folder.with_extension("links");
        let link = links.join(self.files.len().to_string());
        fs::create_dir_all(&links)?;
        fs::hard_link(path, &link)?;

        self.by_inode.insert(path.metadata()?.ino(), self.files.len());
        let creating_change = self.last_change;
        self.files.push(FileState {
            link,
            first_path: path.into(),
            created,
            creating_change,
            unsynced: VecDeque::new(),
        });
        Ok(())
    }

    pub(crate) fn record_names(&mut self, before: Names, time: Duration) {
        self.last_change += 1;
        self.unsynced_names.push_back(NameChange { change: self.last_change, time, before });
    }

    /// Records a write that is about to happen to a file of `old_len` bytes.
    pub(crate) fn record_write(
        &mut self,
        file: usize,
        (offset, bytes): (u64, &[u8]),
        old_len: u64,
        time: Duration,
    ) -> io::Result<()> {
        let file = &mut self.files[file];
        let mut replaced = vec![0; bytes.len()];
        let is_blank = bytes == replaced;
        if offset < old_len {
            File::open(&file.link)?.read_at(&mut replaced, offset)?;
        }
        self.last_change += 1;
        file.unsynced.push_back(Write {
            change: self.last_change,
            time,
            offset,
            bytes: if is_blank { Vec::new() } else { bytes.into() },
            replaced,
            old_len,
        });
        Ok(())
    }

    /// Forgets the writes beyond `len`, to which `file` is cut.
    pub(crate) fn record_cut(&mut self, file: usize, len: u64) {
        for write in &mut self.files[file].unsynced {
            write.replaced.truncate(len.saturating_sub(write.offset) as usize);
            write.old_len = write.old_len.min(len);
        }
    }

    /// Makes the changes up to `last` durable: those of `file`, or else those of names.
    pub(crate) fn sync(&mut self, file: Option<usize>, mut last: u64, time: Duration) {
        if let Some(file) = file {
            let file = &mut self.files[file];
            let count = file.unsynced.partition_point(|write| write.change <= last);
            for Write { bytes, .. } in file.unsynced.drain(..count) {
                self.synced.push(SyncedWrite { path: file.first_path.clone(), time, bytes });
            }
            last = file.creating_change;
        }
        self.unsynced_names.retain(|names| names.change > last);
    }

    /// The time of the oldest change of the bytes or the name of a file that is not synced.
    pub(crate) fn unsynced_since(&self, path: &Path) -> Option<Duration> {
        // A change of the size is recorded as a write without bytes.
        let mut writes = self.files[self.file_at(path)?].unsynced.iter();
        let write = writes.find(|write| !write.replaced.is_empty()).map(|write| write.time);
        let mut changes = self.unsynced_names.iter();
        let name = changes.find(|change| change.before.iter().any(|(other, _)| other == path));
        write.into_iter().chain(name.map(|change| change.time)).min()
    }

    pub(crate) fn sync_all(&mut self) {
        self.unsynced_names.clear();
        for file in &mut self.files {
            file.unsynced.clear();
        }
    }

    /// Undoes some of what is not synced. Returns the number of writes that are torn.
    pub(crate) fn cut_power(&mut self, now: Duration, rng: &mut Rng) -> io::Result<u64> {
        let loses_all = rng.chance(0.4);
        let mut torn = 0;
        for file in &mut self.files {
            file.unsynced.retain(|write| now < write.time + WRITE_BACK_AFTER);
            if !file.unsynced.is_empty() {
                torn += file.undo_writes(loses_all, rng)?;
            }
        }

        self.unsynced_names.retain(|names| now < names.time + WRITE_BACK_AFTER);
        let kept = if loses_all { 0 } else { rng.below(self.unsynced_names.len() as u32 + 1) };
        for names in self.unsynced_names.drain(kept as usize..).rev() {
            for (path, file) in names.before {
                if path.exists() {
                    fs::remove_file(&path)?;
                }
                if let (Some(file), Some(folder)) = (file, path.parent()) {
                    fs::create_dir_all(folder)?;
                    fs::hard_link(&self.files[file].link, &path)?;
                }
            }
        }
        self.sync_all();
        Ok(torn)
    }

    /// The paths of all files, in their order.
    pub(crate) fn paths(&self) -> io::Result<Vec<PathBuf>> {
        let mut files = Vec::new();
        let mut left = vec![self.folder.clone()];
        while let Some(path) = left.pop() {
            if path.is_dir() {
                for entry in fs::read_dir(path)? {
                    left.push(entry?.path());
                }
            } else if path.exists() {
                files.push(path);
            }
        }
        files.sort();
        Ok(files)
    }

    pub(crate) fn snapshot(&self) -> io::Result<Snapshot> {
        let mut files = Vec::new();
        for path in self.paths()? {
            let created = self.file_at(&path).map(|file| self.created(file)).unwrap_or_default();
            let permissions = path.metadata()?.permissions();
            files.push(SavedFile { bytes: fs::read(&path)?, path, permissions, created });
        }
        Ok(Snapshot(files))
    }

    pub(crate) fn erase(&mut self) -> io::Result<()> {
        self.sync_all();
        fs::remove_dir_all(&self.folder)
    }

    pub(crate) fn roll_back(&mut self, snapshot: &Snapshot) -> io::Result<()> {
        self.erase()?;
        for SavedFile { path, bytes, permissions, created } in &snapshot.0 {
            fs::create_dir_all(path.parent().unwrap_or(&self.folder))?;
            fs::write(path, bytes)?;
            fs::set_permissions(path, permissions.clone())?;
            self.add_file(path, *created)?;
        }
        Ok(())
    }
}

impl FileState {
    /// Returns the number of writes of which only some sectors stay.
    fn undo_writes(&self, loses_all: bool, rng: &mut Rng) -> io::Result<u64> {
        let file = File::options().write(true).open(&self.link)?;
        let count = self.unsynced.len();
        let salt = rng.next_u64();
        let mut torn = 0;

        for (index, write) in self.unsynced.iter().enumerate().rev() {
            let end = write.offset + write.replaced.len() as u64;
            let mut undone_bytes = 0;
            for sector in write.offset / SECTOR_BYTES..end.div_ceil(SECTOR_BYTES) {
                let kept = if loses_all { 0 } else { mix(salt ^ sector) as usize % (2 * count) };
                if index >= kept {
                    let from = write.offset.max(sector * SECTOR_BYTES);
                    let len = (end.min((sector + 1) * SECTOR_BYTES) - from) as usize;
                    let old = &write.replaced[(from - write.offset) as usize..][..len];
                    file.write_all_at(old, from)?;
                    undone_bytes += len;
                }
            }
            torn += u64::from((1..write.replaced.len()).contains(&undone_bytes));
        }

        // The size is that before any one of the writes, or the present one.
        let kept = if loses_all { 0 } else { rng.below(2 * count as u32) };
        if let Some(write) = self.unsynced.get(kept as usize) {
            file.set_len(write.old_len)?;
        }
        Ok(torn)
    }
}
