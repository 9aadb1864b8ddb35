//! The file `restored`, which a restore leaves in the data folder. It holds the claims and the
//! tasks of the backup until the voters have them again. It is streamed, and never held whole.

use std::fs::File;
use std::io::{self, Read, Write};
use std::ops::Range;
use std::path::Path;

use super::database::unusable;
use crate::fs::StoreError;
use crate::fs::sealed::{self, Unreadable};

/// The name of the file.
pub const FILE: &str = "restored";
const FORMAT: u32 = 2;
/// The content of a backup without the file: `false` and `None` in postcard.
pub(super) const EMPTY: &[u8] = &[0, 0];

/// The first fields of the content, which is in postcard. `knhk-mesh` defines the claims and tasks
/// that follow.
#[derive(Clone, Copy, Debug, Default)]
pub struct NoteHead {
    /// Whether its node was the only member.
    pub was_alone: bool,
    /// The number of claims, if the backup has them.
    pub claims: Option<u64>,
}

/// Whether the node was the only member, then the timestamp and the number of the claims.
type Prefix = (bool, Option<(u64, u64)>);

/// Writes the file with this content.
pub(super) fn write(content: impl Read, to: impl Write) -> io::Result<()> {
    sealed::seal_stream(FORMAT, content, to)
}

/// Verifies all bytes of the file. Errors name `path`.
pub(super) fn check(bytes: impl Read, path: &Path) -> Result<NoteHead, StoreError> {
    let start = sealed::check_stream(bytes, FORMAT).map_err(|reason| unusable(path, reason))?;
    if let Err(Unreadable::Newer(found)) = start {
        let (found, known) = (found.into(), FORMAT.into());
        return Err(StoreError::Version { path: path.into(), found, known });
    }
    let prefix = start.ok().and_then(|it| Some(postcard::take_from_bytes::<Prefix>(&it).ok()?.0));
    let (was_alone, claims) =
        prefix.ok_or_else(|| super::damaged(path, &"it is cut off, or its checksum is wrong"))?;
    Ok(NoteHead { was_alone, claims: claims.map(|(_, count)| count) })
}

/// Opens and verifies the file in `folder`, if there is one. Also returns where its content is.
/// Blocks on the disk.
pub fn open(folder: &Path) -> Result<Option<(File, Range<u64>)>, StoreError> {
    let path = folder.join(FILE);
    let file = match File::open(&path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        file => file.map_err(|reason| unusable(&path, reason))?,
    };
    let len = file.metadata().map_err(|reason| unusable(&path, reason))?.len();
    check((&file).take(len), &path)?;
    Ok(Some((file, sealed::HEAD_BYTES as u64..len - sealed::TAIL_BYTES as u64)))
}
