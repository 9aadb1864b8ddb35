//! The claims and tasks in a backup, and their encoding in the file `restored`.

use std::path::Path;

pub(crate) use knhk_mesh_store::restored::FILE;
use knhk_mesh_store::restored::NoteFile;
use serde::{Deserialize, Serialize};

use crate::fs::StoreError;
use crate::protocol::SavedClaims;

/// What a backup holds besides records and files. [`NoteFile`] depends on the order of the fields.
#[derive(Clone, Default, Debug, Serialize, Deserialize)]
pub(crate) struct Note {
    /// Whether its node was the only member.
    pub(crate) was_alone: bool,
    pub(crate) claims: Option<SavedClaims>,
}

impl Note {
    pub(crate) fn to_file(&self) -> NoteFile {
        // Encoding fails only for sequences of unknown length, and this type has none.
        let mut bytes = postcard::to_allocvec(self).unwrap_or_default();
        if let Some(saved) = self.claims.as_ref().filter(|saved| !saved.tasks.is_empty()) {
            bytes = postcard::to_extend(&saved.tasks, bytes).unwrap_or_default();
        }
        NoteFile::new(self.was_alone, self.claims.as_ref().map(SavedClaims::count), bytes)
    }

    fn decode(content: &[u8]) -> Option<Self> {
        let (mut note, rest) = postcard::take_from_bytes::<Note>(content).ok()?;
        if !rest.is_empty() {
            note.claims.as_mut()?.tasks = postcard::from_bytes(rest).ok()?;
        }
        Some(note)
    }

    /// Reads the file in `folder`, if there is one. Blocks on the disk.
    pub(crate) fn read(folder: &Path) -> Result<Option<Self>, StoreError> {
        let Some(file) = NoteFile::read(folder)? else { return Ok(None) };
        let note = Self::decode(file.content());
        note.map(Some)
            .ok_or_else(|| super::damaged(&folder.join(FILE), &"its claims are malformed"))
    }
}
