//! The envelope of a small binary file: a format version and a checksum. The envelope itself never
//! changes, so every release can tell a newer file from a damaged one.
//!
//! ```text
//!   "knhk-mesh format" | u32 LE: version | content | SHA-256 of all that
//! ```

use sha2::{Digest as _, Sha256};

const MAGIC: &[u8; 16] = b"knhk-mesh format";
/// The format version of a file without an envelope.
pub const UNFRAMED: u32 = 1;

/// Why the content of a file cannot be read.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Unreadable {
    /// It is truncated, or its checksum is wrong.
    Damaged,
    /// It has this newer format version.
    Newer(u32),
}

/// Wraps `content` in an envelope.
pub fn seal(format: u32, content: &[u8]) -> Vec<u8> {
    let mut bytes = [MAGIC, &format.to_le_bytes()[..], content].concat();
    bytes.extend(Sha256::digest(&bytes));
    bytes
}

/// Verifies the envelope. Returns the format version, which is at most `known`, and the content.
pub fn open(bytes: &[u8], known: u32) -> Result<(u32, &[u8]), Unreadable> {
    // Half of the magic is enough, so that a damaged envelope is not taken for a file without one.
    let is_framed = bytes.chunks(8).zip(MAGIC.chunks(8)).any(|(found, magic)| found == magic);
    if !is_framed {
        return if bytes.is_empty() { Err(Unreadable::Damaged) } else { Ok((UNFRAMED, bytes)) };
    }
    let framed = bytes.split_last_chunk::<32>().and_then(|(framed, check)| {
        if Sha256::digest(framed)[..] != check[..] {
            return None;
        }
        framed.strip_prefix(MAGIC)?.split_first_chunk()
    });
    let (format, content) = framed.ok_or(Unreadable::Damaged)?;
    match u32::from_le_bytes(*format) {
        format if format > known => Err(Unreadable::Newer(format)),
        format => Ok((format, content)),
    }
}
