//! Finds out whether the disk of a data folder is full, for `doctor` and for a start that fails.

use std::io::{self, Write as _};
use std::path::Path;

use knhk_mesh::storage::Space;
use knhk_mesh_core::rng::mix;

use crate::failure::{Failure, is_disk_full};

/// What a start writes: the write-ahead logs of the records and of two groups, and some commits.
const NEEDED_BYTES: usize = 5 << 20;
const NEEDED_FILES: usize = 8;

pub(super) const REMEDY: &str = "free space on that disk, or enlarge it, and start the node with \
    the same data folder. Do not delete files in that folder, and do not use an empty one: it \
    holds the node's key and data";

/// `folder`, or its nearest parent that exists.
pub(super) fn nearest_existing(folder: &Path) -> &Path {
    let mut above = folder.ancestors().filter(|path| !path.as_os_str().is_empty());
    above.find(|path| path.exists()).unwrap_or(Path::new("."))
}

/// What the file system of `folder` lacks, by its own report.
pub(super) fn reported_shortage(folder: &Path) -> Option<String> {
    shortage(Space::of(nearest_existing(folder))?)
}

fn shortage(space: Space) -> Option<String> {
    if space.total_inodes > 0 && space.free_inodes < NEEDED_FILES as u64 {
        let left = space.free_inodes;
        return Some(format!("{left} inodes are free, so it holds too many files"));
    }
    let (free, needed) = (space.free_bytes >> 10, NEEDED_BYTES >> 20);
    (space.free_bytes < NEEDED_BYTES as u64)
        .then(|| format!("{free} KiB are free, and a node needs {needed} MiB"))
}

/// Says that the disk of `folder` is full, and of what.
pub(super) fn full_in_words(folder: &Path) -> String {
    let cause = reported_shortage(folder);
    let cause =
        cause.as_deref().unwrap_or("it takes no more data; check the user's disk quota too");
    format!("the disk of {} is full: {cause}", folder.display())
}

/// Whether the disk refuses what a start writes. Unlike the report of the file system, this finds
/// a user's quota, and allows for the reserve of root. The files have no names, and do not remain.
pub(super) fn refuses_a_start(folder: &Path) -> bool {
    let write = || -> io::Result<()> {
        let create = |_| tempfile::tempfile_in(nearest_existing(folder));
        let mut files = (0..NEEDED_FILES).map(create).collect::<io::Result<Vec<_>>>()?;
        // A file system that compresses would store zeros in no space.
        let bytes = Vec::from_iter((0..NEEDED_BYTES as u64 / 8).map(|at| mix(at).to_le_bytes()));
        files[0].write_all(bytes.as_flattened())?;
        files[0].sync_data()
    };
    write().is_err_and(|error| is_disk_full(&error))
}

/// Gives the failure of a start the cause and the remedy of a full disk.
pub(super) fn as_disk_full(mut failure: Failure, folder: &Path) -> Failure {
    failure.message = format!("{} ({})", full_in_words(folder), failure.message);
    failure.help = REMEDY.into();
    failure
}

/// Applies [`as_disk_full`] if a write has failed for lack of space.
pub(super) fn explain(failure: Failure, folder: &Path) -> Failure {
    if failure.is_disk_full { as_disk_full(failure, folder) } else { failure }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_disk_lacks_bytes_or_inodes() {
        let good =
            Space { total_bytes: 1 << 30, free_bytes: 6 << 20, total_inodes: 99, free_inodes: 8 };
        assert_eq!(shortage(good), None);
        assert_eq!(shortage(Space { total_inodes: 0, free_inodes: 0, ..good }), None);
        assert!(shortage(Space { free_inodes: 0, ..good }).unwrap().starts_with("0 inodes"));
        assert!(shortage(Space { free_bytes: 4_096, ..good }).unwrap().starts_with("4 KiB"));
    }
}
