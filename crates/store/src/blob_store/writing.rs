//! Writing blobs: [`BlobWriter`] takes a stream whose hash is not known yet, and [`Part`] takes the
//! ranges of a replica. All methods block on the disk.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Seek, Write};
use std::panic::resume_unwind;
use std::sync::Arc;
use std::thread;

use super::ranges::{self, BlobFiles, Range};
use super::{
    Area, BlobStore, FileError, MAX_FILE_ITEMS, MAX_TASK_ITEMS, PART, Pin, Share, State, TREE,
    WHOLE, remove_if_there,
};
use crate::create_folder;
use crate::fs::new_file::{NewFile, sync_folder_of};
use crate::fs::space::Space;
use crate::protocol::files::{Content, MAX_FILE_SIZE};

/// The interval between syncs of a blob, in bytes. Commits of records and claims share the disk,
/// and could otherwise wait behind a gigabyte of dirty pages.
const FLUSH_BYTES: u64 = 16 << 20;
/// A smaller blob is hashed in less time than a thread takes to start.
const MIN_CONCURRENT_SYNC_BYTES: u64 = 128 << 10;
/// The disk space that blobs leave free for records; on a small disk, a twentieth of it.
const MIN_FREE_BYTES: u64 = 256 << 20;

impl State {
    /// The number of task blobs or of file blobs, and its limit.
    pub(super) fn count(&self, of_task: bool) -> (usize, usize) {
        match of_task {
            true => (self.task_items, MAX_TASK_ITEMS),
            false => (self.items.len() - self.task_items, MAX_FILE_ITEMS),
        }
    }
}

impl BlobStore {
    /// Checks that `needed` bytes fit into `tenths` tenths of the quota. `own` bytes of them are
    /// reserved already.
    pub(super) fn fits(
        &self,
        state: &State,
        needed: u64,
        of_task: bool,
        own: u64,
        tenths: u64,
    ) -> Result<(), FileError> {
        let used = state.used - own;
        let quota = self.quota;
        let capacity = u128::from(quota) * u128::from(tenths) / 10;
        if needed > MAX_FILE_SIZE || u128::from(used) + u128::from(needed) > capacity {
            return Err(FileError::Quota { needed, used, quota });
        }
        let (count, max) = state.count(of_task);
        if count >= max / 10 * tenths as usize {
            return Err(FileError::TooMany(count));
        }
        Ok(())
    }

    /// The number of task blobs or of file blobs, and its limit.
    pub fn count(&self, of_task: bool) -> (usize, usize) {
        self.state.lock().count(of_task)
    }

    /// The space of the disk, without the part that blobs leave free for records. Blocks.
    pub fn usable_space(&self) -> Option<Space> {
        // The folder is made with the first blob.
        let mut space = Space::of(&self.folder).or_else(|| Space::of(self.folder.parent()?))?;
        let reserve = MIN_FREE_BYTES.min(space.total_bytes / 20);
        space.total_bytes -= reserve;
        space.free_bytes = space.free_bytes.saturating_sub(reserve);
        Some(space)
    }

    fn check_disk(&self, needed: u64) -> Result<(), FileError> {
        match self.usable_space() {
            Some(space) if space.free_bytes < needed => {
                Err(FileError::DiskFull(self.folder.clone()))
            }
            _ => Ok(()),
        }
    }

    pub(super) fn create_folder_of(&self, area: Area) -> io::Result<()> {
        let folder = self.folder_of(area);
        if !folder.exists() {
            create_folder(&folder)?;
            sync_folder_of(&folder)?;
            sync_folder_of(&self.folder)?;
        }
        Ok(())
    }
}

/// Writes a new blob. If it is dropped unfinished, nothing remains.
pub struct BlobWriter {
    store: Arc<BlobStore>,
    area: Area,
    new: NewFile,
    file: File,
    /// The bytes written so far.
    pub size: u64,
    /// The bytes reserved from the quota.
    reserved: u64,
}

impl BlobWriter {
    /// Creates a temporary file in `area`.
    pub fn begin(store: Arc<BlobStore>, area: Area) -> Result<Self, FileError> {
        let name = store.folder_of(area).join("put");
        let created = store.create_folder_of(area).and_then(|()| NewFile::create(&name));
        let (new, file) = created.map_err(|error| store.failed(error))?;
        Ok(BlobWriter { store, area, new, file, size: 0, reserved: 0 })
    }

    /// Reserves quota for a total of `size` bytes.
    pub fn reserve(&mut self, size: u64) -> Result<(), FileError> {
        self.store.check_disk(size.saturating_sub(self.size))?;
        let mut state = self.store.state.lock();
        self.store.fits(&state, size, self.area.1, self.reserved, 10)?;
        state.used += size.saturating_sub(self.reserved);
        self.reserved = self.reserved.max(size);
        Ok(())
    }

    /// Appends bytes, for which the caller has reserved quota.
    pub fn write(&mut self, bytes: &[u8]) -> Result<(), FileError> {
        let flushes = self.size / FLUSH_BYTES;
        self.size += bytes.len() as u64;
        let mut written = self.file.write_all(bytes);
        if written.is_ok() && self.size / FLUSH_BYTES > flushes {
            written = self.file.sync_data();
        }
        written.map_err(|error| self.store.failed(error))
    }

    /// Hashes the blob, and stores it durably under its hash.
    pub fn finish(mut self) -> Result<Pin, FileError> {
        self.commit().map_err(|error| self.store.failed(error))
    }

    fn commit(&mut self) -> io::Result<Pin> {
        let store = &self.store;
        let (new_tree, mut tree) = NewFile::create(&store.folder_of(self.area).join("tree"))?;
        let hash = self.hash_and_sync(&mut tree)?;
        let (scope, of_task) = self.area;
        let content = Content { of_task, scope, hash, size: self.size };

        let renaming = store.renaming.lock();
        fs::rename(new_tree.temporary(), store.path(&content, TREE))?;
        fs::rename(self.new.temporary(), store.path(&content, WHOLE))?;
        let pin = store.pin(content, true);
        remove_if_there(&store.path(&content, PART))?;
        drop(renaming);
        sync_folder_of(&store.path(&content, WHOLE))?;
        Ok(pin)
    }

    /// Writes the hash tree into `tree`, syncs both files, and returns the hash.
    fn hash_and_sync(&self, tree: &mut File) -> io::Result<[u8; 32]> {
        let mut data = &self.file;
        data.rewind()?;

        thread::scope(|scope| {
            // The disk writes the data while this thread hashes it. A process at its limit of
            // threads does one after the other.
            let mut syncing = None;
            if self.size >= MIN_CONCURRENT_SYNC_BYTES {
                let builder = thread::Builder::new().name("knhk-mesh-sync".into());
                syncing = builder.spawn_scoped(scope, || self.file.sync_all()).ok();
            }

            let hash = ranges::write_tree(data, self.size, tree)?;
            tree.sync_all()?;
            match syncing {
                Some(thread) => thread.join().unwrap_or_else(|panic| resume_unwind(panic))?,
                None => self.file.sync_all()?,
            }
            Ok(hash)
        })
    }
}

impl Drop for BlobWriter {
    fn drop(&mut self) {
        self.store.state.lock().used -= self.reserved;
    }
}

/// A replica that is being downloaded. If it is dropped, its ranges stay for the next attempt.
pub struct Part {
    pin: Pin,
    files: BlobFiles,
    unflushed: u64,
}

impl Part {
    /// Opens or creates the partial file; `None` if the blob is complete. A new replica counts
    /// against `share`.
    pub fn begin(
        store: &Arc<BlobStore>,
        content: Content,
        share: Option<Share>,
    ) -> Result<Option<Self>, FileError> {
        let failed = |error| store.failed(error);
        store.create_folder_of((content.scope, content.of_task)).map_err(failed)?;
        let _renaming = store.renaming.lock();
        if store.is_whole(&content) {
            return Ok(None);
        }
        let existing = fs::metadata(store.path(&content, PART)).map_or(0, |part| part.len());
        store.check_disk(content.size.saturating_sub(existing))?;
        store.reserve(content, share)?;
        let pin = store.pin(content, false);
        let mut options = OpenOptions::new();
        options.read(true).write(true).create(true).truncate(false);
        #[cfg(unix)]
        std::os::unix::fs::OpenOptionsExt::mode(&mut options, 0o600);
        let open = |suffix| options.open(store.path(&content, suffix)).map_err(failed);
        let files = BlobFiles { content, data: open(PART)?, tree: open(TREE)? };
        Ok(Some(Part { pin, files, unflushed: 0 }))
    }

    /// Returns those of `indexes` that are missing or wrong.
    pub fn missing(&self, indexes: std::ops::Range<u32>) -> Vec<u32> {
        let len = self.files.data.metadata().map_or(0, |data| data.len());
        let is_right = |index| {
            self.pin.content.bytes_before(index) < len
                && matches!(self.files.read(index), Ok(Some(_)))
        };
        indexes.filter(|index| !is_right(*index)).collect()
    }

    /// Stores a verified range.
    pub fn write(&mut self, range: &Range) -> Result<(), FileError> {
        let store = &self.pin.store;
        store.check_disk(range.bytes.len() as u64)?;
        self.files.write(range).map_err(|error| store.failed(error))?;
        self.unflushed += range.bytes.len() as u64;
        if self.unflushed >= FLUSH_BYTES {
            self.unflushed = 0;
            self.files.data.sync_data().map_err(|error| store.failed(error))?;
        }
        Ok(())
    }

    /// Syncs the replica and marks it complete. The caller has written every missing range.
    pub fn finish(self) -> Result<(), FileError> {
        let Part { pin, files, .. } = self;
        let store = &pin.store;
        let content = &pin.content;
        let commit = || {
            files.data.set_len(content.size)?;
            files.data.sync_all()?;
            files.tree.sync_all()?;
            let _renaming = store.renaming.lock();
            // The same blob may have been written locally meanwhile.
            if !store.is_whole(content) {
                fs::rename(store.path(content, PART), store.path(content, WHOLE))?;
                sync_folder_of(&store.path(content, WHOLE))?;
                store.state.lock().item(*content).is_whole = true;
            }
            Ok(())
        };
        commit().map_err(|error| store.failed(error))
    }
}
