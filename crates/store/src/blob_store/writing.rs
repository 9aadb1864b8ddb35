//! How a content gets onto the shelf: as a stream whose hash is not known yet, or as the ranges of
//! a copy. Everything here blocks on the disk, unless it says otherwise.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Seek, Write};
use std::path::Path;
use std::sync::Arc;

use super::ranges::{self, Pair, Range};
use super::{
    Area, BlobStore, FileError, MAX_TASK_ITEMS, MOST_ITEMS, PART, Pin, State, TREE, WHOLE,
    remove_if_there,
};
use crate::create_folder;
use crate::fs::new_file::{NewFile, sync_folder_of};
use crate::protocol::files::{Content, MAX_FILE_SIZE};

/// Files are flushed after so many bytes. The commits of records and claims share the disk, and
/// could otherwise wait for a gigabyte.
const FLUSH_BYTES: u64 = 16 << 20;
/// Files leave so much of the disk free for records, or a twentieth of a small one.
#[cfg(unix)]
const KEPT_FREE: u64 = 256 << 20;

impl BlobStore {
    /// Checks that `needed` bytes fit into so many `tenths` of the quota, besides `own` ones that
    /// are counted already.
    fn fits(
        &self,
        state: &State,
        (needed, of_task): (u64, bool),
        own: u64,
        tenths: u64,
    ) -> Result<(), FileError> {
        let (used, quota) = (state.used - own, self.quota);
        let room = u128::from(quota) * u128::from(tenths) / 10;
        if needed > MAX_FILE_SIZE || u128::from(used) + u128::from(needed) > room {
            return Err(FileError::Quota { needed, used, quota });
        }
        let (count, most) = match of_task {
            true => (state.task_items, MAX_TASK_ITEMS),
            false => (state.items.len() - state.task_items, MOST_ITEMS),
        };
        if count >= most / 10 * tenths as usize {
            return Err(FileError::TooMany(count));
        }
        Ok(())
    }

    fn check_disk(&self, needed: u64) -> Result<(), FileError> {
        match free_bytes(&self.folder) {
            Some(free) if free < needed => Err(FileError::DiskFull(self.folder.clone())),
            _ => Ok(()),
        }
    }

    fn create_folder_of(&self, area: Area) -> io::Result<()> {
        let folder = self.folder_of(area);
        if !folder.exists() {
            create_folder(&folder)?;
            sync_folder_of(&folder)?;
            sync_folder_of(&self.folder)?;
        }
        Ok(())
    }
}

#[cfg(unix)]
fn free_bytes(folder: &Path) -> Option<u64> {
    // Some file systems do not tell their size.
    let disk = rustix::fs::statvfs(folder).ok().filter(|disk| disk.f_blocks > 0)?;
    let bytes = |blocks: u64| blocks.saturating_mul(disk.f_frsize);
    Some(bytes(disk.f_bavail).saturating_sub(KEPT_FREE.min(bytes(disk.f_blocks) / 20)))
}

#[cfg(not(unix))]
fn free_bytes(_: &Path) -> Option<u64> {
    None
}

/// A file that is being put. Nothing of it remains if it is dropped.
pub struct BlobWriter {
    shelf: Arc<BlobStore>,
    area: Area,
    new: NewFile,
    file: File,
    pub size: u64,
    /// Its share of the quota.
    reserved: u64,
}

impl BlobWriter {
    pub fn begin(shelf: Arc<BlobStore>, area: Area) -> Result<Self, FileError> {
        let name = shelf.folder_of(area).join("put");
        let created = shelf.create_folder_of(area).and_then(|()| NewFile::create(&name));
        let (new, file) = created.map_err(|error| shelf.failed(error))?;
        Ok(BlobWriter { shelf, area, new, file, size: 0, reserved: 0 })
    }

    /// Takes the room for a file of `size` bytes in all.
    pub fn reserve(&mut self, size: u64) -> Result<(), FileError> {
        self.shelf.check_disk(size.saturating_sub(self.size))?;
        let mut state = self.shelf.lock();
        self.shelf.fits(&state, (size, self.area.1), self.reserved, 10)?;
        state.used += size.saturating_sub(self.reserved);
        self.reserved = self.reserved.max(size);
        Ok(())
    }

    /// Appends bytes, for which the caller has reserved room.
    pub fn write(&mut self, bytes: &[u8]) -> Result<(), FileError> {
        let flushes = self.size / FLUSH_BYTES;
        self.size += bytes.len() as u64;
        let mut written = self.file.write_all(bytes);
        if written.is_ok() && self.size / FLUSH_BYTES > flushes {
            written = self.file.sync_data();
        }
        written.map_err(|error| self.shelf.failed(error))
    }

    /// Hashes the file, and makes it durable under that name.
    pub fn finish(mut self) -> Result<Pin, FileError> {
        self.commit().map_err(|error| self.shelf.failed(error))
    }

    fn commit(&mut self) -> io::Result<Pin> {
        let shelf = &self.shelf;
        let (new_tree, mut tree) = NewFile::create(&shelf.folder_of(self.area).join("tree"))?;
        self.file.rewind()?;
        let hash = ranges::write_tree(&self.file, self.size, &mut tree)?;
        let (scope, of_task) = self.area;
        let content = Content { of_task, scope, hash, size: self.size };
        self.file.sync_all()?;
        tree.sync_all()?;
        let renaming = shelf.renaming();
        fs::rename(new_tree.temporary(), shelf.path(&content, TREE))?;
        fs::rename(self.new.temporary(), shelf.path(&content, WHOLE))?;
        let pin = shelf.pin(content, true);
        remove_if_there(&shelf.path(&content, PART))?;
        drop(renaming);
        sync_folder_of(&shelf.path(&content, WHOLE))?;
        Ok(pin)
    }
}

impl Drop for BlobWriter {
    fn drop(&mut self) {
        self.shelf.lock().used -= self.reserved;
    }
}

/// A copy that is being made. What it has stays if it is dropped, and the next try goes on there.
pub struct Part {
    pin: Pin,
    pair: Pair,
    unflushed: u64,
}

impl Part {
    /// Opens or creates the part. Copies leave a tenth of the quota for the node's own files.
    /// Returns `None` if the content is whole.
    pub fn begin(shelf: &Arc<BlobStore>, content: Content) -> Result<Option<Self>, FileError> {
        let failed = |error| shelf.failed(error);
        shelf.create_folder_of((content.scope, content.of_task)).map_err(failed)?;
        let _renaming = shelf.renaming();
        if shelf.is_whole(&content) {
            return Ok(None);
        }
        let there = fs::metadata(shelf.path(&content, PART)).map_or(0, |part| part.len());
        shelf.check_disk(content.size.saturating_sub(there))?;
        if shelf.item(&content).is_none() {
            let mut state = shelf.lock();
            shelf.fits(&state, (content.size, content.of_task), 0, 9)?;
            state.item(content);
        }
        let pin = shelf.pin(content, false);
        let mut options = OpenOptions::new();
        options.read(true).write(true).create(true).truncate(false);
        #[cfg(unix)]
        std::os::unix::fs::OpenOptionsExt::mode(&mut options, 0o600);
        let open = |ending| options.open(shelf.path(&content, ending)).map_err(failed);
        let pair = Pair { content, data: open(PART)?, tree: open(TREE)? };
        Ok(Some(Part { pin, pair, unflushed: 0 }))
    }

    /// Returns those of `indexes` that are missing or wrong.
    pub fn missing(&self, indexes: std::ops::Range<u32>) -> Vec<u32> {
        let len = self.pair.data.metadata().map_or(0, |data| data.len());
        let is_right = |index| {
            self.pin.content.bytes_before(index) < len
                && matches!(self.pair.read(index), Ok(Some(_)))
        };
        indexes.filter(|index| !is_right(*index)).collect()
    }

    pub fn write(&mut self, range: &Range) -> Result<(), FileError> {
        let shelf = &self.pin.shelf;
        shelf.check_disk(range.bytes.len() as u64)?;
        self.pair.write(range).map_err(|error| shelf.failed(error))?;
        self.unflushed += range.bytes.len() as u64;
        if self.unflushed >= FLUSH_BYTES {
            self.unflushed = 0;
            self.pair.data.sync_data().map_err(|error| shelf.failed(error))?;
        }
        Ok(())
    }

    /// Makes the copy whole and durable. The caller has written every range that was missing.
    pub fn finish(self) -> Result<(), FileError> {
        let Part { pin, pair, .. } = self;
        let (shelf, content) = (&pin.shelf, &pin.content);
        let commit = || {
            pair.data.set_len(content.size)?;
            pair.data.sync_all()?;
            pair.tree.sync_all()?;
            let _renaming = shelf.renaming();
            // The same bytes may have been put meanwhile.
            if !shelf.is_whole(content) {
                fs::rename(shelf.path(content, PART), shelf.path(content, WHOLE))?;
                sync_folder_of(&shelf.path(content, WHOLE))?;
                shelf.lock().item(*content).is_whole = true;
            }
            Ok(())
        };
        commit().map_err(|error| shelf.failed(error))
    }
}
