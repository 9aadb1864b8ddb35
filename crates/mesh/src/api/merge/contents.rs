//! Stores the long bodies and results that lie in a folder beside an `unmerged.jsonl`.

use std::fs::File;
use std::io::Read;
use std::path::Path;

use knhk_mesh_leaders::merge::unmerged::{self, Record};
use knhk_mesh_leaders::protocol::steps::parent_queue;
use knhk_mesh_leaders::protocol::{StoredName, content_of};

use super::file::read_error;
use crate::api::Mesh;
use crate::api::tasks::{Purpose, TaskError};
use crate::fs::blocking;
use crate::leaders::MergeError;

/// The bytes of a long content that are read at once.
const PIECE: u64 = 1 << 20;

impl Mesh {
    /// Stores the long contents of `record` from `folder`. Returns whether the mesh has the
    /// required ones now.
    pub(super) async fn import_contents(
        &self,
        folder: &Path,
        record: &Record,
    ) -> Result<bool, MergeError> {
        // The value of a step is stored under the queue of its task.
        let queue = parent_queue(&record.queue.text);
        for stored in record.stored() {
            let path = folder.join(unmerged::path_of(&stored));
            let is_imported = self.import_content(queue, &path, &stored).await?;
            if is_imported || !record.required().contains(&stored) {
                continue;
            }

            // The mesh may still have a copy. It is found by its hash, so any queue serves.
            let name = content_of(&stored, self.scope).stored_name("tasks/q/body", stored.node);
            if !self.can_read(&name).await {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Whether the first bytes of the file `name` can be read.
    pub(super) async fn can_read(&self, name: &str) -> bool {
        let Ok(mut file) = self.open_file(name).await else { return false };
        file.next().await.is_ok()
    }

    /// Returns false if the file is missing or has other bytes.
    async fn import_content(
        &self,
        queue: &str,
        path: &Path,
        stored: &StoredName,
    ) -> Result<bool, MergeError> {
        if !path.metadata().is_ok_and(|file| file.is_file() && file.len() == stored.size) {
            return Ok(false);
        }

        let mut file = File::open(path).map_err(|error| read_error(path, error))?;
        let mut writer = self.queue(queue).create_payload(Purpose::Result).await?;
        for _ in 0..stored.size.div_ceil(PIECE) {
            // The file moves to the blocking thread, and comes back with the piece.
            let read = blocking(move || {
                let mut piece = Vec::new();
                (&file).take(PIECE).read_to_end(&mut piece).map(|_| (file, piece))
            });
            let piece;
            (file, piece) = read.await.map_err(|error| read_error(path, error))?;
            writer.write(&piece).await.map_err(TaskError::from)?;
        }

        let written = writer.finish().await.map_err(TaskError::from)?;
        Ok(written.file.hash == stored.hash)
    }
}
