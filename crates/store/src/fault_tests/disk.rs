//! A disk in memory with a database and its log, which can fail, fill up and lose power.

use std::io;
use std::sync::{Arc, Mutex};

use redb::{BackendError, StorageBackend};

use crate::wal::WalFile;

/// A power loss keeps or drops each such part of a write.
const SECTOR: usize = 512;
/// Small, so that short tests have checkpoints.
const LOG_BYTES: usize = 16 << 10;

/// The disk, and as a backend one of its files.
#[derive(Clone, Debug, Default)]
pub(super) struct FakeDisk {
    state: Arc<Mutex<DiskState>>,
    file: usize,
}

#[derive(Debug, Default)]
pub(super) struct DiskState {
    /// The database and the log.
    pub(super) files: [FileState; 2],
    /// The size limit of a file in bytes.
    pub(super) capacity: Option<u64>,
    /// Operations that succeed before the disk fails.
    healthy_for: Option<usize>,
    /// If it is set, gets a copy of the disk just before each sync.
    pub(super) before_syncs: Option<Vec<FakeDisk>>,
}

#[derive(Clone, Debug, Default)]
pub(super) struct FileState {
    pub(super) synced: Vec<u8>,
    /// The content as the process sees it.
    pub(super) now: Vec<u8>,
    /// Writes since the last sync.
    unsynced: Vec<(usize, Vec<u8>)>,
}

impl DiskState {
    fn operate(&mut self) -> io::Result<()> {
        if let Some(left) = &mut self.healthy_for {
            *left = left.checked_sub(1).ok_or_else(|| io::Error::other("the disk failed"))?;
        }
        Ok(())
    }
}

impl FileState {
    fn after_power_loss(&self, keeps: &mut impl FnMut() -> bool) -> FileState {
        let mut left = self.synced.clone();
        left.extend(vec![0; self.now.len().saturating_sub(left.len())]);
        left.truncate(self.now.len());
        for (start, bytes) in &self.unsynced {
            let (mut at, end) = (*start, start + bytes.len());
            while at < end {
                let next = (at + 1).next_multiple_of(SECTOR).min(end);
                if keeps() {
                    left[at..next].copy_from_slice(&bytes[at - start..next - start]);
                }
                at = next;
            }
        }
        FileState { synced: left.clone(), now: left, unsynced: Vec::new() }
    }
}

impl FakeDisk {
    fn of(files: [FileState; 2]) -> FakeDisk {
        let state = DiskState { files, ..DiskState::default() };
        FakeDisk { state: Arc::new(Mutex::new(state)), file: 0 }
    }

    pub(super) fn log(&self) -> WalFile {
        let backend = Arc::new(FakeDisk { file: 1, ..self.clone() });
        WalFile { path: "fake log".into(), size: LOG_BYTES, backend: Some(backend) }
    }

    pub(super) fn with<R>(&self, change: impl FnOnce(&mut DiskState) -> R) -> R {
        change(&mut self.state.lock().unwrap())
    }

    pub(super) fn fail_after(&self, operations: usize) {
        self.with(|disk| disk.healthy_for = Some(operations));
    }

    pub(super) fn repair(&self) {
        self.with(|disk| (disk.healthy_for, disk.capacity) = (None, None));
    }

    /// The disk after the process was killed: what was not synced is still at risk.
    pub(super) fn after_kill(&self) -> FakeDisk {
        self.with(|disk| FakeDisk::of(disk.files.clone()))
    }

    /// The disk after a power loss. `keeps` decides on each sector written since the last sync.
    pub(super) fn after_power_loss(&self, mut keeps: impl FnMut() -> bool) -> FakeDisk {
        self.with(|disk| {
            FakeDisk::of(disk.files.each_ref().map(|f| f.after_power_loss(&mut keeps)))
        })
    }
}

impl StorageBackend for FakeDisk {
    fn len(&self) -> Result<u64, BackendError> {
        self.with(|disk| Ok(disk.files[self.file].now.len() as u64))
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), BackendError> {
        self.with(|disk| {
            disk.operate()?;
            let at = offset as usize;
            let held = disk.files[self.file].now.get(at..at + out.len());
            out.copy_from_slice(held.ok_or(io::Error::from(io::ErrorKind::UnexpectedEof))?);
            Ok(())
        })
    }

    fn set_len(&self, len: u64) -> Result<(), BackendError> {
        self.with(|disk| {
            disk.operate()?;
            if disk.capacity.is_some_and(|capacity| len > capacity) {
                return Err(io::Error::from(io::ErrorKind::StorageFull).into());
            }
            let file = &mut disk.files[self.file];
            file.now.resize(len as usize, 0);
            file.unsynced.retain(|(at, bytes)| at + bytes.len() <= len as usize);
            Ok(())
        })
    }

    fn sync_data(&self) -> Result<(), BackendError> {
        self.with(|disk| {
            disk.operate()?;
            if let Some(copies) = &mut disk.before_syncs {
                copies.push(FakeDisk::of(disk.files.clone()));
            }
            let file = &mut disk.files[self.file];
            (file.synced, file.unsynced) = (file.now.clone(), Vec::new());
            Ok(())
        })
    }

    fn write(&self, offset: u64, data: &[u8]) -> Result<(), BackendError> {
        self.with(|disk| {
            disk.operate()?;
            let (file, at) = (&mut disk.files[self.file], offset as usize);
            file.now[at..at + data.len()].copy_from_slice(data);
            file.unsynced.push((at, data.to_vec()));
            Ok(())
        })
    }
}
