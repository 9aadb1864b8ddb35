//! The free space of a file system.

use std::path::Path;

/// What a file system reports about its space.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Space {
    /// Its size in bytes.
    pub total_bytes: u64,
    /// The bytes that a user without privileges can still write.
    pub free_bytes: u64,
    /// The number of its inodes; 0 if it has no fixed number.
    pub total_inodes: u64,
    /// The number of files that can still be created, if there is a fixed number.
    pub free_inodes: u64,
}

/// New tasks leave this much of a disk free, or a tenth of a small one.
const RESERVE_BYTES: u64 = 256 << 20;

impl Space {
    /// Whether `bytes` more would leave the reserve that results and other writes need.
    pub fn has_room_for(&self, bytes: u64) -> bool {
        self.free_bytes >= bytes.saturating_add(RESERVE_BYTES.min(self.total_bytes / 10))
    }

    /// The space of the file system with `path`; `None` if it reports no size. Blocks.
    #[cfg(unix)]
    pub fn of(path: &Path) -> Option<Space> {
        let disk = rustix::fs::statvfs(path).ok().filter(|disk| disk.f_blocks > 0)?;
        let bytes = |blocks: u64| blocks.saturating_mul(disk.f_frsize);
        Some(Space {
            total_bytes: bytes(disk.f_blocks),
            free_bytes: bytes(disk.f_bavail),
            total_inodes: disk.f_files,
            free_inodes: disk.f_favail,
        })
    }

    /// Other systems report nothing.
    #[cfg(not(unix))]
    pub fn of(_: &Path) -> Option<Space> {
        None
    }
}
