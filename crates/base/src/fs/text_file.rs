//! Text files with a format version in the first line and a checksum in the last. Both lines are
//! comments, so people can still edit the file.
//!
//! ```text
//!   # knhk-mesh format 1
//!   content
//!   # end, check 8 bytes of the SHA-256 of the content, in hex
//! ```

use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

use data_encoding::HEXLOWER;
use sha2::{Digest as _, Sha256};

use super::new_file;

/// The current format version. Files without a header have it too.
pub const FORMAT: u32 = 1;
/// The size limit of a configuration, and of other small files that are read whole.
pub const MAX_BYTES: u64 = 4 << 20;
/// The maximum content size that is searched for a flipped bit.
const MAX_SEARCHED: usize = 1_024;
const HEAD: &str = "# knhk-mesh format ";
const END: &str = "# end, check ";

/// The result of verifying a file's header and checksum.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum Condition {
    /// It is unchanged, or has neither header nor checksum.
    Intact,
    /// It was edited or damaged.
    Changed,
    /// Its content differs in exactly one bit from what was written, which few edits do. Changing a
    /// digit into another one is such an edit, so that counts as [`Condition::Changed`].
    Flipped,
    /// Its end is missing.
    Cut,
    /// It has this newer format version.
    Newer(u32),
}

/// Reads a whole file in UTF-8 of up to [`MAX_BYTES`].
///
/// # Errors
/// Fails like [`read_bytes`], and if the file is not UTF-8.
pub fn read(path: impl AsRef<Path>) -> io::Result<String> {
    read_up_to(path.as_ref(), MAX_BYTES)
}

/// Does the same as [`read`] with a limit of `max` bytes.
///
/// # Errors
/// Fails like [`read`].
pub fn read_up_to(path: &Path, max: u64) -> io::Result<String> {
    let text = String::from_utf8(read_bytes(path, max)?);
    text.map_err(|_| io::Error::new(io::ErrorKind::InvalidData, "it is not valid UTF-8"))
}

/// Returns `text` without the byte order mark with which some editors begin a file.
#[must_use]
pub fn without_bom(text: &str) -> &str {
    text.trim_start_matches('\u{feff}')
}

/// Reads a whole file of up to `max` bytes. It may also be a pipe or a device.
///
/// # Errors
/// The system's error, or [`io::ErrorKind::FileTooLarge`].
pub fn read_bytes(path: &Path, max: u64) -> io::Result<Vec<u8>> {
    let file = File::open(path)?;
    if file.metadata()?.len() > max { Err(too_large(max)) } else { read_from(file, max) }
}

/// Like [`read_bytes`], for input that is open already.
///
/// # Errors
/// Fails like [`read_bytes`].
pub fn read_from(input: impl Read, max: u64) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    if input.take(max + 1).read_to_end(&mut bytes)? as u64 > max {
        Err(too_large(max))
    } else {
        Ok(bytes)
    }
}

fn too_large(max: u64) -> io::Error {
    io::Error::new(io::ErrorKind::FileTooLarge, format!("it is larger than {} MiB", max >> 20))
}

/// Atomically replaces the file at `path`. `content` must consist of whole lines.
///
/// # Errors
/// The system's error.
pub fn write(path: &Path, content: &str) -> io::Result<()> {
    let text = format!("{}{content}{}", head(), end(content.as_bytes()));
    new_file::replace(path, text.as_bytes())
}

/// Returns `text` without the header and checksum lines, wherever an editor has left them.
#[must_use]
pub fn content(text: &str) -> String {
    let lines = text.split_inclusive('\n');
    let mut content: String =
        lines.filter(|line| !line.starts_with(HEAD) && !line.starts_with(END)).collect();
    if !content.is_empty() && !content.ends_with('\n') {
        content.push('\n');
    }
    content
}

/// For a [`Condition::Flipped`] file: the offset of the changed byte, and its original value.
#[must_use]
pub fn flipped_byte(bytes: &[u8]) -> Option<(usize, u8)> {
    let (start, content) = framed(bytes).filter(|(_, content)| content.len() <= MAX_SEARCHED)?;
    (0..8 * content.len()).find_map(|bit| {
        let at = bit / 8;
        let mut repaired = content.to_vec();
        repaired[at] ^= 1 << (bit % 8);
        let is_other_digit = content[at].is_ascii_digit() && repaired[at].is_ascii_digit();
        let fits = !is_other_digit && bytes.ends_with(end(&repaired).as_bytes());
        fits.then(|| (start + at, repaired[at]))
    })
}

fn end_at(bytes: &[u8]) -> Option<usize> {
    bytes.windows(END.len()).rposition(|window| window == END.as_bytes())
}

/// The offset and the bytes of the content between the header and the checksum.
fn framed(bytes: &[u8]) -> Option<(usize, &[u8])> {
    let before = &bytes[..end_at(bytes)?];
    let start = before.iter().position(|byte| *byte == b'\n')? + 1;
    Some((start, &before[start..]))
}

/// Verifies the header and the checksum of a file.
#[must_use]
pub fn condition(bytes: &[u8]) -> Condition {
    let format = format_in(bytes);
    let end_at = end_at(bytes);
    let is_checked = framed(bytes).is_some_and(|(_, all)| bytes.ends_with(end(all).as_bytes()));
    match (format, end_at) {
        (Some(found), _) if is_newer(found, is_checked) => Condition::Newer(found),
        (Some(FORMAT), _) if is_checked => Condition::Intact,
        (_, Some(_)) if flipped_byte(bytes).is_some() => Condition::Flipped,
        (_, Some(_)) => Condition::Changed,
        (Some(_), None) => Condition::Cut,
        (None, None) if HEAD.as_bytes().starts_with(bytes) => Condition::Cut,
        (None, None) => Condition::Intact,
    }
}

/// The header line.
pub(crate) fn head() -> String {
    format!("{HEAD}{FORMAT}\n")
}

/// The format version in the header, if there is one.
pub fn format_in(bytes: &[u8]) -> Option<u32> {
    let mut lines = bytes.split(|byte| *byte == b'\n');
    let number = lines.find_map(|line| line.strip_prefix(HEAD.as_bytes()))?;
    str::from_utf8(number).ok()?.trim().parse().ok()
}

/// Whether the version `found` is really newer. If the checksum is valid for the current format and
/// the version differs in one bit, that bit was flipped.
pub(crate) const fn is_newer(found: u32, is_checked: bool) -> bool {
    found > FORMAT && !(is_checked && (found ^ FORMAT).is_power_of_two())
}

fn end(content: &[u8]) -> String {
    format!("{END}{}\n", HEXLOWER.encode(&Sha256::digest(content)[..8]))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_flipped_bit_and_every_cut_is_noticed_and_none_is_taken_for_a_newer_format() {
        let content = "node:\n  name: ada\n  bind: 127.0.0.1:9000\n";
        let whole = format!("{}{content}{}", head(), end(content.as_bytes()));
        assert_eq!(whole.lines().next(), Some("# knhk-mesh format 1"));
        assert_eq!(condition(whole.as_bytes()), Condition::Intact);
        assert_eq!(condition(content.as_bytes()), Condition::Intact);
        assert_eq!(condition(whole.replace("ada", "bob").as_bytes()), Condition::Changed);
        assert_eq!(condition(whole.replace("ada", "adc").as_bytes()), Condition::Flipped);
        assert_eq!(condition(whole.replace("9000", "9001").as_bytes()), Condition::Changed);
        assert_eq!(condition(whole.replace("mat 1", "mat 2").as_bytes()), Condition::Newer(2));
        let is_noticed =
            |bytes: &[u8]| !matches!(condition(bytes), Condition::Intact | Condition::Newer(_));
        for at in 0..whole.len() {
            assert!(is_noticed(&whole.as_bytes()[..at]), "cut at {at}");
            for bit in 0..8 {
                let mut bytes = whole.clone().into_bytes();
                bytes[at] ^= 1 << bit;
                assert!(is_noticed(&bytes), "byte {at}, bit {bit}");
            }
        }
    }
}
