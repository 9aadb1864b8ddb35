//! The file `restored`, which `restore` leaves in a data folder. It holds the claims and the tasks
//! of the backup until the node has met leaders that know them.

use std::io;
use std::path::Path;

use serde::{Deserialize, Serialize};

use super::database::unusable;
use crate::files::sealed::{self, Unreadable};
use crate::files::{StoreError, new_file};
use crate::protocol::SavedClaims;

pub(crate) const FILE: &str = "restored";
const FORMAT: u32 = 2;
/// The most claims with the longest names are shorter.
const MAX_BYTES: u64 = 512 << 20;

/// What a backup knew besides records.
#[derive(Clone, Default, Debug, Serialize, Deserialize)]
pub(crate) struct Note {
    /// Whether its node was the only member.
    pub(crate) was_alone: bool,
    pub(crate) claims: Option<SavedClaims>,
}

impl Note {
    pub(super) fn encode(&self) -> Vec<u8> {
        // Encoding fails only for sequences of unknown length, and this type has none.
        let mut bytes = postcard::to_allocvec(self).unwrap_or_default();
        if let Some(saved) = self.claims.as_ref().filter(|saved| !saved.tasks.is_empty()) {
            bytes = postcard::to_extend(&saved.tasks, bytes).unwrap_or_default();
        }
        sealed::seal(FORMAT, &bytes)
    }

    fn with_tasks(content: &[u8]) -> Option<Self> {
        let (mut note, rest) = postcard::take_from_bytes::<Note>(content).ok()?;
        if !rest.is_empty() {
            note.claims.as_mut()?.tasks = postcard::from_bytes(rest).ok()?;
        }
        Some(note)
    }

    pub(super) fn decode(bytes: &[u8], path: &Path) -> Result<Self, StoreError> {
        let note = match sealed::open(bytes, FORMAT) {
            Ok((FORMAT, content)) => Note::with_tasks(content),
            Ok(_) | Err(Unreadable::Damaged) => None,
            Err(Unreadable::Newer(found)) => {
                let (found, known) = (found.into(), FORMAT.into());
                return Err(StoreError::Version { path: path.into(), found, known });
            }
        };
        note.ok_or_else(|| super::damaged(path, &"it is cut off, or its checksum is wrong"))
    }

    /// Reads the file in `folder`, if there is one. Blocks on the disk.
    pub(crate) fn read(folder: &Path) -> Result<Option<Self>, StoreError> {
        let path = folder.join(FILE);
        let bytes = new_file::read(&path, MAX_BYTES).map_err(|reason| unusable(&path, reason))?;
        bytes.map(|bytes| Self::decode(&bytes, &path)).transpose()
    }

    pub(super) fn write(&self, folder: &Path) -> io::Result<()> {
        new_file::replace(&folder.join(FILE), &self.encode())
    }
}
