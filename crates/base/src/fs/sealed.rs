//! The envelope of a small binary file: a format version and a checksum. The envelope itself never
//! changes, so every release can tell a newer file from a damaged one.
//!
//! ```text
//!   "knhk-mesh format" | u32 LE: version | content | SHA-256 of all that
//! ```

use std::io::{self, Read, Write};

use sha2::{Digest as _, Sha256};

const MAGIC: &[u8; 16] = b"knhk-mesh format";
/// The bytes of an envelope before its content.
pub const HEAD_BYTES: usize = MAGIC.len() + 4;
/// The bytes of the checksum after the content.
pub const TAIL_BYTES: usize = 32;
/// A long content is copied in pieces of this size.
const PIECE_BYTES: u64 = 64 << 10;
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

/// Does the same for a content that is too long for the memory.
pub fn seal_stream(format: u32, mut content: impl Read, mut to: impl Write) -> io::Result<()> {
    let mut hasher = Sha256::new();
    let mut piece = [MAGIC, &format.to_le_bytes()[..]].concat();
    while !piece.is_empty() {
        hasher.update(&piece);
        to.write_all(&piece)?;
        piece.clear();
        content.by_ref().take(PIECE_BYTES).read_to_end(&mut piece)?;
    }
    to.write_all(&hasher.finalize())
}

/// Verifies the envelope of a long content that has the format version `known`. Returns up to 64
/// KiB of its start.
pub fn check_stream(mut from: impl Read, known: u32) -> io::Result<Result<Vec<u8>, Unreadable>> {
    let mut hasher = Sha256::new();
    let mut start = Vec::new();
    let mut rest = Vec::new();
    while from.by_ref().take(PIECE_BYTES).read_to_end(&mut rest)? > 0 {
        let piece = rest.drain(..rest.len().saturating_sub(TAIL_BYTES));
        hasher.update(piece.as_slice());
        if start.is_empty() {
            start = piece.as_slice().to_vec();
        }
    }
    if hasher.finalize()[..] != rest[..] {
        return Ok(Err(Unreadable::Damaged));
    }

    let framed = start.strip_prefix(MAGIC).and_then(<[u8]>::split_first_chunk);
    Ok(match framed.map(|(format, content)| (u32::from_le_bytes(*format), content)) {
        Some((format, content)) if format == known => Ok(content.to_vec()),
        Some((format, _)) if format > known => Err(Unreadable::Newer(format)),
        _ => Err(Unreadable::Damaged),
    })
}

/// Verifies the envelope. Returns the format version, which is at most `known`, and the content.
pub fn open(bytes: &[u8], known: u32) -> Result<(u32, &[u8]), Unreadable> {
    // Half of the magic is enough, so that a damaged envelope is not taken for a file without one.
    let is_framed = bytes.chunks(8).zip(MAGIC.chunks(8)).any(|(found, magic)| found == magic);
    if !is_framed {
        return if bytes.is_empty() { Err(Unreadable::Damaged) } else { Ok((UNFRAMED, bytes)) };
    }
    let framed = bytes.split_last_chunk::<TAIL_BYTES>().and_then(|(framed, check)| {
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
