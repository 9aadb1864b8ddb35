//! The file `restored`, which a restore leaves in the data folder. It holds the claims and the
//! tasks of the backup until the leaders have them again.

use std::io;
use std::path::Path;

use super::database::unusable;
use crate::fs::sealed::{self, Unreadable};
use crate::fs::{StoreError, new_file};

/// The name of the file.
pub const FILE: &str = "restored";
const FORMAT: u32 = 2;
/// The read limit; above the maximum number of claims with the longest names.
const MAX_BYTES: u64 = 512 << 20;

/// The content of the file, in postcard. The store parses only the first fields; `knhk-mesh`
/// defines the claims and tasks that follow.
#[derive(Debug)]
pub struct NoteFile {
    /// Whether its node was the only member.
    pub(super) was_alone: bool,
    /// The number of claims, if the backup has them.
    pub(super) claims: Option<u64>,
    content: Vec<u8>,
}

/// Whether the node was the only member, then the timestamp and the number of the claims.
type Prefix = (bool, Option<(u64, u64)>);

impl Default for NoteFile {
    fn default() -> Self {
        // `false` and `None` in postcard.
        Self::new(false, None, vec![0, 0])
    }
}

impl NoteFile {
    /// `was_alone` and `claims` repeat what `content` begins with.
    pub const fn new(was_alone: bool, claims: Option<u64>, content: Vec<u8>) -> Self {
        NoteFile { was_alone, claims, content }
    }

    /// The bytes, without header and checksum.
    pub fn content(&self) -> &[u8] {
        &self.content
    }

    pub(super) fn encode(&self) -> Vec<u8> {
        sealed::seal(FORMAT, &self.content)
    }

    fn parse(content: &[u8]) -> Option<Self> {
        let ((was_alone, claims), _) = postcard::take_from_bytes::<Prefix>(content).ok()?;
        Some(Self::new(was_alone, claims.map(|(_, count)| count), content.to_vec()))
    }

    pub(super) fn decode(bytes: &[u8], path: &Path) -> Result<Self, StoreError> {
        let note = match sealed::open(bytes, FORMAT) {
            Ok((FORMAT, content)) => Self::parse(content),
            Ok(_) | Err(Unreadable::Damaged) => None,
            Err(Unreadable::Newer(found)) => {
                let (found, known) = (found.into(), FORMAT.into());
                return Err(StoreError::Version { path: path.into(), found, known });
            }
        };
        note.ok_or_else(|| super::damaged(path, &"it is cut off, or its checksum is wrong"))
    }

    /// Reads the file in `folder`, if there is one. Blocks on the disk.
    pub fn read(folder: &Path) -> Result<Option<Self>, StoreError> {
        let path = folder.join(FILE);
        let bytes = new_file::read(&path, MAX_BYTES).map_err(|reason| unusable(&path, reason))?;
        bytes.map(|bytes| Self::decode(&bytes, &path)).transpose()
    }

    pub(super) fn write(&self, folder: &Path) -> io::Result<()> {
        new_file::replace(&folder.join(FILE), &self.encode())
    }
}
