//! The file `initial-sync`, which exists from a start with an empty disk until the initial sync is
//! complete. Its content is empty, or the cutoff in milliseconds as a little-endian `u64`.

use std::io;
use std::path::{Path, PathBuf};

use knhk_mesh_core::time::WallMs;

use crate::dropped::Dropped;
use crate::fs::{blocking, new_file, sealed};

const FILE: &str = "initial-sync";
const FORMAT: u32 = 1;

/// An initial sync that is not complete.
pub(crate) struct Marker {
    path: PathBuf,
    /// Files that were written after this time do not count. `None` until the node has the names.
    pub(super) cutoff: Option<WallMs>,
}

impl Marker {
    /// Creates the file if the disk `is_new`, and else reads it. This has to precede the first
    /// commit of the store, after which a start does not find the disk empty.
    pub(crate) async fn open(folder: &Path, is_new: bool) -> Option<Marker> {
        let mut marker = Marker { path: folder.join(FILE), cutoff: None };
        if is_new {
            marker.write().await;
            return Some(marker);
        }

        let path = marker.path.clone();
        let bytes = match blocking(move || new_file::read(&path, 4_096)).await {
            Ok(bytes) => bytes?,
            // Checking all copies once more is harmless.
            Err(_) => Vec::new(),
        };
        if let Ok((_, content)) = sealed::open(&bytes, FORMAT) {
            marker.cutoff = content.try_into().ok().map(|ms| WallMs(u64::from_le_bytes(ms)));
        }
        Some(marker)
    }

    pub(super) async fn set_cutoff(&mut self, cutoff: WallMs) {
        self.cutoff = Some(cutoff);
        self.write().await;
    }

    async fn write(&self) {
        let content = Vec::from_iter(self.cutoff.iter().flat_map(|at| at.0.to_le_bytes()));
        let path = self.path.clone();
        let written = blocking(move || new_file::replace(&path, &sealed::seal(FORMAT, &content)));
        written.await.or_warn("the state of the initial sync is not saved");
    }

    pub(super) async fn remove(self) {
        let removed = blocking(move || match std::fs::remove_file(self.path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            removed => removed,
        });
        removed.await.or_warn("the end of the initial sync is not saved");
    }
}
