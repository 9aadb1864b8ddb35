//! The files that a restore leaves in the data folder until the voters have their content again:
//! the tables of the backup, and the note `restored`. The note has the claims and tasks for which
//! the backup has no table. All are streamed, and never held whole.
//!
//! ```text
//!   format 2 of the note   content
//!   format 3               u8 was alone | u8 has claims | u64 LE claims, with the tables | content
//! ```

use std::fs::File;
use std::io::{self, Read, Write};
use std::ops::Range;
use std::path::Path;

use super::database::unusable;
use crate::fs::StoreError;
use crate::fs::sealed::{self, Unreadable};

/// The name of the note.
pub const FILE: &str = "restored";
/// The names of the tables, by scope. Each has the format of a superseded log.
pub const TABLES: [&str; 2] = ["leaders-backup.superseded", "leaders-region-backup.superseded"];
/// A release that knows only format 2 would leave the tables out, so it has to refuse the backup.
const FORMAT: u32 = 3;
const FORMAT_WITHOUT_TABLES: u32 = 2;
const NOTE_HEAD_BYTES: u64 = 10;
/// The content of a backup without the note: `false` and `None` in postcard.
pub(super) const EMPTY: &[u8] = &[0, 0];

/// What the store knows of a note. `knhk-mesh` defines the content, which is in postcard.
#[derive(Clone, Copy, Debug, Default)]
pub struct NoteHead {
    /// Whether its node was the only member.
    pub was_alone: bool,
    /// The number of claims, if the backup has them.
    pub claims: Option<u64>,
}

/// Whether the node was the only member, then the timestamp and the number of the claims.
type Prefix = (bool, Option<(u64, u64)>);

impl NoteHead {
    fn encode(self) -> Vec<u8> {
        let flags = [u8::from(self.was_alone), u8::from(self.claims.is_some())];
        [&flags[..], &self.claims.unwrap_or(0).to_le_bytes()].concat()
    }

    /// Reads the first bytes of a note of `format`.
    fn decode(format: u32, start: &[u8]) -> Option<NoteHead> {
        if format == FORMAT_WITHOUT_TABLES {
            let ((was_alone, claims), _) = postcard::take_from_bytes::<Prefix>(start).ok()?;
            return Some(NoteHead { was_alone, claims: claims.map(|(_, count)| count) });
        }

        let ([was_alone, has_claims], rest) = start.split_first_chunk()?;
        let count = u64::from_le_bytes(*rest.first_chunk()?);
        let claims = if *has_claims == 0 { None } else { Some(count) };
        Some(NoteHead { was_alone: *was_alone != 0, claims })
    }
}

/// Writes the note with this content.
pub(super) fn write(head: NoteHead, content: impl Read, to: impl Write) -> io::Result<()> {
    sealed::seal_stream(FORMAT, io::Cursor::new(head.encode()).chain(content), to)
}

/// Verifies all bytes of the note, and returns its format too. Errors name `path`.
pub(super) fn check(mut bytes: impl Read, path: &Path) -> Result<(NoteHead, u32), StoreError> {
    let mut envelope = Vec::new();
    let read = bytes.by_ref().take(sealed::HEAD_BYTES as u64).read_to_end(&mut envelope);
    read.map_err(|reason| unusable(path, reason))?;
    let is_older = envelope.ends_with(&FORMAT_WITHOUT_TABLES.to_le_bytes());
    let format = if is_older { FORMAT_WITHOUT_TABLES } else { FORMAT };

    let start = sealed::check_stream(envelope.as_slice().chain(bytes), format);
    let start = start.map_err(|reason| unusable(path, reason))?;
    if let Err(Unreadable::Newer(found)) = start {
        let (found, known) = (found.into(), FORMAT.into());
        return Err(StoreError::Version { path: path.into(), found, known });
    }
    match start.ok().and_then(|start| NoteHead::decode(format, &start)) {
        Some(head) => Ok((head, format)),
        None => Err(super::damaged(path, &"it is cut off, or its checksum is wrong")),
    }
}

/// Opens and verifies the note in `folder`, if there is one. Also returns where its content is.
/// Blocks on the disk.
pub fn open(folder: &Path) -> Result<Option<(File, Range<u64>)>, StoreError> {
    let path = folder.join(FILE);
    let file = match File::open(&path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        file => file.map_err(|reason| unusable(&path, reason))?,
    };
    let len = file.metadata().map_err(|reason| unusable(&path, reason))?.len();
    let (_, format) = check((&file).take(len), &path)?;

    let mut start = sealed::HEAD_BYTES as u64;
    if format != FORMAT_WITHOUT_TABLES {
        start += NOTE_HEAD_BYTES;
    }
    Ok(Some((file, start..len - sealed::TAIL_BYTES as u64)))
}
