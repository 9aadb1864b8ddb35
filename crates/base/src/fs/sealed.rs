//! The frame of a small binary file, with the number of its format and a check. The frame itself
//! never changes, so every release can tell a newer file from a damaged one.
//!
//! ```text
//!   "knhk-mesh format" | u32 LE: number | content | SHA-256 of all that
//! ```

use sha2::{Digest as _, Sha256};

const MAGIC: &[u8; 16] = b"knhk-mesh format";
/// The format of a file without a frame.
pub const UNFRAMED: u32 = 1;

/// Why the content of a file cannot be read.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Unreadable {
    Damaged,
    /// It has this format.
    Newer(u32),
}

pub fn seal(format: u32, content: &[u8]) -> Vec<u8> {
    let mut bytes = [MAGIC, &format.to_le_bytes()[..], content].concat();
    bytes.extend(Sha256::digest(&bytes));
    bytes
}

/// Returns the format, which is at most `known`, and the content.
pub fn open(bytes: &[u8], known: u32) -> Result<(u32, &[u8]), Unreadable> {
    // A damaged frame must not pass for a file without one, so half of its beginning is enough.
    let is_framed = bytes.chunks(8).zip(MAGIC.chunks(8)).any(|(found, magic)| found == magic);
    if !is_framed {
        return if bytes.is_empty() { Err(Unreadable::Damaged) } else { Ok((UNFRAMED, bytes)) };
    }
    let framed = bytes.split_last_chunk::<32>().and_then(|(framed, check)| {
        (Sha256::digest(framed)[..] == check[..]).then_some(())?;
        framed.strip_prefix(MAGIC)?.split_first_chunk()
    });
    let (format, content) = framed.ok_or(Unreadable::Damaged)?;
    match u32::from_le_bytes(*format) {
        format if format > known => Err(Unreadable::Newer(format)),
        format => Ok((format, content)),
    }
}
