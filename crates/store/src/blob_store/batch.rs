//! Writes many short blobs with few waits for the disk. A file system commits concurrent syncs
//! together, so a batch takes about as long as a few single blobs.

use std::collections::BTreeSet;
use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::panic::resume_unwind;
use std::sync::Arc;
use std::thread;

use super::{BlobStore, FileError, PART, TREE, WHOLE, remove_if_there};
use crate::fs::new_file::{NewFile, sync_folder_of};
use crate::protocol::files::{Content, RANGE};

/// The most blobs that wait for their sync.
const BLOBS_PER_SYNC: usize = 512;
/// How many of them one thread syncs.
const BLOBS_PER_THREAD: usize = 16;

/// Stores blobs of a single range, whatever the quota. All methods block on the disk. If it is
/// dropped unfinished, some may be stored.
pub struct BlobBatch {
    store: Arc<BlobStore>,
    unsynced: Vec<(Content, NewFile)>,
}

impl BlobBatch {
    /// The longest blob that it takes. Up to this size, the tree of a blob is empty.
    pub const MAX_BYTES: u64 = RANGE;

    /// Begins an empty batch.
    pub const fn new(store: Arc<BlobStore>) -> Self {
        BlobBatch { store, unsynced: Vec::new() }
    }

    /// Adds a blob, whose `bytes` the caller has verified.
    pub fn push(&mut self, content: Content, bytes: &[u8]) -> Result<(), FileError> {
        debug_assert!(content.size <= Self::MAX_BYTES);
        let written = self.write(content, bytes);
        written.map_err(|error| self.store.failed(error))
    }

    /// Stores all blobs durably.
    pub fn finish(mut self) -> Result<(), FileError> {
        let committed = self.commit();
        committed.map_err(|error| self.store.failed(error))
    }

    fn write(&mut self, content: Content, bytes: &[u8]) -> io::Result<()> {
        let area = (content.scope, content.of_task);
        self.store.create_folder_of(area)?;
        let (new, mut file) = NewFile::create(&self.store.folder_of(area).join("put"))?;
        file.write_all(bytes)?;

        self.unsynced.push((content, new));
        if self.unsynced.len() >= BLOBS_PER_SYNC {
            self.commit()?;
        }
        Ok(())
    }

    fn commit(&mut self) -> io::Result<()> {
        let store = &self.store;
        let blobs = std::mem::take(&mut self.unsynced);
        sync_concurrently(&blobs)?;

        let mut empty_tree = OpenOptions::new();
        empty_tree.write(true).create(true).truncate(true).mode(0o600);
        let mut folders = BTreeSet::new();
        for (content, new) in &blobs {
            let _renaming = store.renaming.lock();
            empty_tree.open(store.path(content, TREE))?;
            fs::rename(new.temporary(), store.path(content, WHOLE))?;
            drop(store.pin(*content, true));
            remove_if_there(&store.path(content, PART))?;
            folders.insert(store.folder_of((content.scope, content.of_task)));
        }

        folders.iter().try_for_each(|folder| sync_folder_of(&folder.join("put")))
    }
}

fn sync_concurrently(blobs: &[(Content, NewFile)]) -> io::Result<()> {
    thread::scope(|scope| {
        let mut threads = Vec::new();
        for some in blobs.chunks(BLOBS_PER_THREAD) {
            let builder = thread::Builder::new().name("knhk-mesh-sync".into());
            match builder.spawn_scoped(scope, || sync_each(some)) {
                Ok(thread) => threads.push(thread),
                // The process is at its limit of threads.
                Err(_) => sync_each(some)?,
            }
        }

        let mut synced = Ok(());
        for thread in threads {
            synced = synced.and(thread.join().unwrap_or_else(|panic| resume_unwind(panic)));
        }
        synced
    })
}

fn sync_each(blobs: &[(Content, NewFile)]) -> io::Result<()> {
    blobs.iter().try_for_each(|(_, new)| File::open(new.temporary())?.sync_all())
}
