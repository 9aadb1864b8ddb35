//! The entry point of the fuzz target of the write-ahead logs.

use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use redb::StorageBackend as _;
use redb::backends::InMemoryBackend;

use super::wal::WalFile;
use super::{logged, rows};

const LOG_BYTES: usize = 1_024;

/// The input is a 16-bit offset, a mask, and payloads that are separated by `0xff`. Writes these to
/// a log, and reads it with the masked bits flipped. Then reads it with the input in place of its
/// entries. Returns how many of the payloads are valid entries of `state.wal` or `leaders.wal`.
///
/// # Panics
/// If a flip changes the entries unnoticed.
pub fn write_ahead_log(input: &[u8]) -> Option<usize> {
    let (&[low, high, mask], rest) = input.split_first_chunk()?;
    let disk = Arc::new(InMemoryBackend::new());
    let file = WalFile { path: "log".into(), size: LOG_BYTES, backend: Some(disk.clone()) };
    let mut wal = file.create().ok()?;
    let (generation, mut written) = (wal.restart(), Vec::new());
    for payload in rest.split(|byte| *byte == 0xff) {
        if wal.append(payload).and_then(|()| wal.sync()).is_ok() {
            written.push(Bytes::copy_from_slice(payload));
        }
    }
    let (at, mut byte) = (u64::from(u16::from_le_bytes([low, high])) % LOG_BYTES as u64, [0]);
    disk.read(at, &mut byte).ok()?;
    disk.write(at, &[byte[0] ^ mask]).ok()?;
    assert!(file.read(generation).map_or(mask != 0, |read| read == written));
    disk.write(super::wal::HEADER_BYTES as u64, &input[..input.len().min(LOG_BYTES / 2)]).ok()?;
    assert!(file.read(generation).unwrap_or_default().iter().all(|it| written.contains(it)));
    let path = Path::new("log");
    let is_valid =
        |one: &&[Bytes]| logged::replay(one, path).is_ok() | rows::replay(one, path).is_ok();
    Some(written.chunks(1).filter(is_valid).count())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_flip_at_any_offset_passes() {
        let payloads = b"\x02\xac\x02\x01\x07\x03row\xff\x01\0\0\0a\x03\0\0\0one\xffneither";
        for at in 0..LOG_BYTES as u16 {
            let input = [&at.to_le_bytes()[..], &[at as u8], payloads].concat();
            assert_eq!(write_ahead_log(&input), Some(2));
        }
    }
}
