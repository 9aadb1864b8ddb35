//! The text encoding of secrets in files: a prefix, then base32 of the content and a checksum.
//! Decoding skips white space and lines that begin with `#`.

use data_encoding::BASE32_NOPAD;
use sha2::{Digest as _, Sha256};

const CHECKSUM_BYTES: usize = 4;

pub(super) fn encode(prefix: &str, content: &[u8]) -> String {
    let whole = [content, &Sha256::digest(content)[..CHECKSUM_BYTES]].concat();
    format!("{prefix}{}", BASE32_NOPAD.encode(&whole).to_ascii_lowercase())
}

pub(super) fn decode(prefix: &str, text: &str) -> Option<Vec<u8>> {
    let lines = text.lines().filter(|line| !line.starts_with('#'));
    let word = lines.flat_map(str::split_whitespace).collect::<String>();
    let mut whole =
        BASE32_NOPAD.decode(word.strip_prefix(prefix)?.to_ascii_uppercase().as_bytes()).ok()?;
    let sum = whole.split_off(whole.len().checked_sub(CHECKSUM_BYTES)?);
    (sum == Sha256::digest(&whole)[..CHECKSUM_BYTES]).then_some(whole)
}
