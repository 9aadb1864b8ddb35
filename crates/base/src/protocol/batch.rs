//! The wire format of a batch: messages of one lane that are sent together on a QUIC stream, in a
//! datagram or over TCP.
//!
//! ```text
//! byte 0   low 4 bits: version (1); bit 7: body is zstd; other bits: 0
//! byte 1   lane: 0 control, 1 digest, 2 broadcast, 3 delta, 4 bulk
//! byte 2   u32 LE: bytes of the body as sent
//! byte 6   body: (u32 LE length, message)*, or one zstd frame of it
//! ```
//!
//! The header carries the length, because a QUIC stream that its sender dropped looks complete. A
//! stream must hold exactly one batch. Every allocation is bounded by the number of bytes received.

use std::cell::RefCell;

use bytes::Bytes;
use knhk_mesh_core::messages::Lane;
use zstd::bulk::{Compressor, Decompressor};

/// Bytes of the header.
pub const HEADER_BYTES: usize = 6;
/// Largest message in bytes.
pub const MAX_MESSAGE_BYTES: usize = knhk_mesh_core::security::MAX_MESSAGE;
/// Largest body in bytes, as sent and after decompression. The largest message fits. A peer can
/// leave one unfinished body on each stream.
pub const MAX_BODY_BYTES: usize = 320 << 10;
/// The maximum number of messages in a batch.
pub const MAX_MESSAGES: usize = 128;
/// The maximum compression ratio, which guards against decompression bombs.
pub(crate) const MAX_RATIO: usize = 64;

/// The first byte of the messages of byte streams.
pub const STREAM_TAG: u8 = 0xf2;

const VERSION: u8 = 1;
const VERSION_BITS: u8 = 0x0f;
const ZSTD_BIT: u8 = 0x80;
const LENGTH_BYTES: usize = 4;
/// Smaller bodies fit into one packet, so they are not compressed.
const COMPRESS_ABOVE_BYTES: usize = 1_200;
const ZSTD_LEVEL: i32 = 1;

/// Why a batch is invalid. The link on which it arrived is closed.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum BatchError {
    /// The sender speaks another version of the protocol.
    #[error("version {0} of the protocol")]
    Version(u8),
    /// The batch or a message ends early.
    #[error("shorter than its length")]
    Truncated,
    /// There are bytes after the end.
    #[error("bytes after its end")]
    Trailing,
    /// A version, flag or lane is unknown.
    #[error("unknown version, flag or lane")]
    Unknown,
    /// The body, a message or the number of messages is above the limits.
    #[error("larger than the limits")]
    Oversize,
    /// The body cannot be decompressed to the announced size.
    #[error("not a valid compressed body")]
    Compression,
}

/// The header of a batch.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Header {
    /// The lane of all messages.
    pub lane: Lane,
    /// Whether the body is compressed.
    pub zstd: bool,
    /// Bytes of the body as sent; at most [`MAX_BODY_BYTES`].
    pub body_bytes: usize,
}

impl Header {
    /// Decodes a header.
    ///
    /// # Errors
    /// [`BatchError::Unknown`] and [`BatchError::Oversize`].
    pub fn parse(bytes: &[u8; HEADER_BYTES]) -> Result<Self, BatchError> {
        let [flags, lane, a, b, c, d] = *bytes;
        if flags & !ZSTD_BIT != VERSION & VERSION_BITS {
            return Err(BatchError::Unknown);
        }
        let lane = *Lane::ALL.get(usize::from(lane)).ok_or(BatchError::Unknown)?;
        let body_bytes = u32::from_le_bytes([a, b, c, d]) as usize;
        if body_bytes > MAX_BODY_BYTES {
            return Err(BatchError::Oversize);
        }
        Ok(Header { lane, zstd: flags & ZSTD_BIT != 0, body_bytes })
    }

    fn to_bytes(self) -> [u8; HEADER_BYTES] {
        let flags = VERSION | if self.zstd { ZSTD_BIT } else { 0 };
        let [a, b, c, d] = (self.body_bytes as u32).to_le_bytes();
        [flags, self.lane as u8, a, b, c, d]
    }
}

/// Whether `message` has the bytes of a file or a stream, which go last and are not compressed.
#[must_use]
pub fn is_transfer(message: &[u8]) -> bool {
    super::files::is_reply(message) || message.first() == Some(&STREAM_TAG)
}

/// The size of an uncompressed body with these messages.
#[must_use]
#[inline]
pub fn body_bytes(messages: &[Bytes]) -> usize {
    messages.iter().map(|message| LENGTH_BYTES + message.len()).sum()
}

/// Encodes a batch. It is compressed if `compress` is set, the body does not fit into one packet,
/// and it becomes smaller by a tenth.
///
/// # Panics
/// If there are more than [`MAX_MESSAGES`], or the body exceeds [`MAX_BODY_BYTES`].
#[must_use]
pub fn encode(lane: Lane, messages: &[Bytes], compress: bool) -> Bytes {
    let body_bytes = body_bytes(messages);
    assert!(messages.len() <= MAX_MESSAGES && body_bytes <= MAX_BODY_BYTES, "batch too large");
    let is_range = messages.first().is_some_and(|first| is_transfer(first));
    if !compress || is_range || body_bytes <= COMPRESS_ABOVE_BYTES {
        return encode_plain(lane, messages, body_bytes).into();
    }
    LAST_BATCH.with_borrow_mut(|last| match last {
        Some((of, sent, bytes)) if *of == lane && sent == messages => bytes.clone(),
        _ => {
            let plain = encode_plain(lane, messages, body_bytes);
            let bytes = Bytes::from(compressed(lane, &plain).unwrap_or(plain));
            *last = Some((lane, messages.to_vec(), bytes.clone()));
            bytes
        }
    })
}

fn encode_plain(lane: Lane, messages: &[Bytes], body_bytes: usize) -> Vec<u8> {
    let mut out = Vec::with_capacity(HEADER_BYTES + body_bytes);
    out.extend_from_slice(&Header { lane, zstd: false, body_bytes }.to_bytes());
    for message in messages {
        out.extend_from_slice(&(message.len() as u32).to_le_bytes());
        out.extend_from_slice(message);
    }
    out
}

/// Decodes exactly one batch. Uncompressed messages are slices of `bytes`.
///
/// # Errors
/// Fails if `bytes` are not one whole batch within the limits.
pub fn decode(bytes: &Bytes) -> Result<(Lane, Vec<Bytes>), BatchError> {
    let head = bytes.first_chunk::<HEADER_BYTES>().ok_or(BatchError::Truncated)?;
    let header = Header::parse(head)?;
    let arrived = bytes.len() - HEADER_BYTES;
    if arrived < header.body_bytes {
        return Err(BatchError::Truncated);
    }
    if arrived > header.body_bytes {
        return Err(BatchError::Trailing);
    }
    let body = bytes.slice(HEADER_BYTES..);
    let body = if header.zstd { decompressed(&body)? } else { body };
    Ok((header.lane, split(&body)?))
}

fn split(body: &Bytes) -> Result<Vec<Bytes>, BatchError> {
    let mut messages = Vec::new();
    let mut at = 0;
    while at < body.len() {
        let length = body[at..].first_chunk::<LENGTH_BYTES>().ok_or(BatchError::Truncated)?;
        let length = u32::from_le_bytes(*length) as usize;
        if length > MAX_MESSAGE_BYTES || messages.len() == MAX_MESSAGES {
            return Err(BatchError::Oversize);
        }
        at += LENGTH_BYTES;
        if body.len() - at < length {
            return Err(BatchError::Truncated);
        }
        messages.push(body.slice(at..at + length));
        at += length;
    }
    Ok(messages)
}

thread_local! {
    // It takes longer to create a zstd context than to compress a batch.
    static COMPRESSOR: RefCell<Option<Compressor<'static>>> = const { RefCell::new(None) };
    static DECOMPRESSOR: RefCell<Option<Decompressor<'static>>> = const { RefCell::new(None) };
    // A node sends the same batch over many links, and compresses it once.
    static LAST_BATCH: RefCell<Option<(Lane, Vec<Bytes>, Bytes)>> = const { RefCell::new(None) };
}

/// The compressed batch, or `None` if compression does not pay.
fn compressed(lane: Lane, plain: &[u8]) -> Option<Vec<u8>> {
    let body = &plain[HEADER_BYTES..];
    let packed = COMPRESSOR.with_borrow_mut(|packer| {
        if packer.is_none() {
            *packer = Compressor::new(ZSTD_LEVEL).ok();
        }
        packer.as_mut()?.compress(body).ok()
    })?;
    // Below a ratio of 1.1 it is not worth the receiver's time. Above 64 the receiver refuses it.
    let pays = packed.len() * 11 <= body.len() * 10 && packed.len() * MAX_RATIO >= body.len();
    let header = Header { lane, zstd: true, body_bytes: packed.len() };
    pays.then(|| [header.to_bytes().as_slice(), &packed].concat())
}

fn decompressed(body: &[u8]) -> Result<Bytes, BatchError> {
    let size = zstd::zstd_safe::get_frame_content_size(body)
        .map_err(|_| BatchError::Compression)?
        .and_then(|size| usize::try_from(size).ok())
        .ok_or(BatchError::Compression)?;
    if size > MAX_BODY_BYTES || size > body.len().saturating_mul(MAX_RATIO) {
        return Err(BatchError::Oversize);
    }
    DECOMPRESSOR.with_borrow_mut(|unpacker| {
        if unpacker.is_none() {
            *unpacker = Decompressor::new().ok();
        }
        let unpacker = unpacker.as_mut().ok_or(BatchError::Compression)?;
        let unpacked = unpacker.decompress(body, size).map_err(|_| BatchError::Compression)?;
        if unpacked.len() == size { Ok(unpacked.into()) } else { Err(BatchError::Compression) }
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::collection::vec;
    use proptest::prelude::*;

    fn messages() -> impl Strategy<Value = Vec<Bytes>> {
        // Some messages compress well and some do not.
        let noise = vec(any::<u8>(), 0..400);
        let text = vec(0u8..3, 0..400);
        vec(prop_oneof![noise, text].prop_map(Bytes::from), 0..20)
    }

    proptest! {
        #[test]
        fn a_decoded_batch_equals_the_encoded_one(
            lane in 0..Lane::ALL.len(), messages in messages(), compress: bool,
        ) {
            // The second time, the batch may have been compressed already.
            for lane in [Lane::ALL[lane], Lane::ALL[lane], Lane::Control] {
                let wire = encode(lane, &messages, compress);
                prop_assert_eq!(decode(&wire), Ok((lane, messages.clone())));
            }
        }

        #[test]
        fn a_part_of_a_batch_and_a_batch_with_trailing_bytes_are_refused(
            messages in messages(), compress: bool, cut: prop::sample::Index,
        ) {
            let wire = encode(Lane::Bulk, &messages, compress);
            let part = Bytes::copy_from_slice(&wire[..cut.index(wire.len())]);
            prop_assert_eq!(decode(&part), Err(BatchError::Truncated));
            let tail = Bytes::from([&wire[..], &[0]].concat());
            prop_assert_eq!(decode(&tail), Err(BatchError::Trailing));
        }

        #[test]
        fn arbitrary_bytes_are_decoded_without_a_panic(
            mut bytes in vec(any::<u8>(), 0..600), fit: bool,
        ) {
            if fit && bytes.len() >= HEADER_BYTES {
                let body = bytes.len() - HEADER_BYTES;
                bytes[0] = VERSION | (bytes[0] & ZSTD_BIT);
                bytes[1] %= Lane::ALL.len() as u8;
                bytes[2..6].copy_from_slice(&(body as u32).to_le_bytes());
            }
            if let Ok((_, messages)) = decode(&Bytes::from(bytes)) {
                prop_assert!(body_bytes(&messages) <= MAX_BODY_BYTES);
            }
        }

        #[test]
        fn a_flipped_bit_in_a_compressed_body_causes_no_panic(
            at: prop::sample::Index, bit in 0u8..8,
        ) {
            let message = Bytes::from(b"some text to repeat ".repeat(70));
            let mut wire = encode(Lane::Delta, &[message], true).to_vec();
            let at = at.index(wire.len());
            wire[at] ^= 1 << bit;
            let _ = decode(&Bytes::from(wire));
        }
    }

    fn packed(body: &[u8]) -> Bytes {
        let packed = zstd::bulk::compress(body, 1).unwrap();
        let header = Header { lane: Lane::Delta, zstd: true, body_bytes: packed.len() };
        Bytes::from([header.to_bytes().as_slice(), &packed].concat())
    }

    #[test]
    fn a_bomb_is_refused_before_it_is_unpacked() {
        assert_eq!(decode(&packed(&vec![0; 1 << 19])), Err(BatchError::Oversize));
        assert_eq!(decode(&packed(&vec![0; 64 << 20])), Err(BatchError::Oversize));
    }

    #[test]
    fn a_second_zstd_frame_after_the_first_is_refused() {
        let body = [&8u32.to_le_bytes()[..], b"abcdefgh"].concat();
        let twice =
            [zstd::bulk::compress(&body, 1).unwrap(), zstd::bulk::compress(&body, 1).unwrap()];
        let twice = twice.concat();
        let header = Header { lane: Lane::Delta, zstd: true, body_bytes: twice.len() };
        let wire = Bytes::from([header.to_bytes().as_slice(), &twice].concat());
        assert_eq!(decode(&wire), Err(BatchError::Compression));
    }

    #[test]
    fn a_batch_above_the_limits_is_refused() {
        let plain = |body: &[u8]| {
            let header = Header { lane: Lane::Bulk, zstd: false, body_bytes: body.len() };
            decode(&Bytes::from([header.to_bytes().as_slice(), body].concat()))
        };
        let long = (MAX_MESSAGE_BYTES as u32 + 1).to_le_bytes();
        assert_eq!(plain(&long), Err(BatchError::Oversize));
        assert_eq!(plain(&[0; 4 * MAX_MESSAGES]).map(|(_, m)| m.len()), Ok(MAX_MESSAGES));
        assert_eq!(plain(&[0; 4 * (MAX_MESSAGES + 1)]), Err(BatchError::Oversize));
        let mut head = Header { lane: Lane::Bulk, zstd: false, body_bytes: 0 }.to_bytes();
        head[2..].copy_from_slice(&(MAX_BODY_BYTES as u32 + 1).to_le_bytes());
        assert_eq!(Header::parse(&head), Err(BatchError::Oversize));
        head[2..].fill(0);
        for (at, byte) in [(0, 2), (0, 0x11), (1, Lane::ALL.len() as u8)] {
            let mut bad = head;
            bad[at] = byte;
            assert_eq!(Header::parse(&bad), Err(BatchError::Unknown));
        }
    }

    #[test]
    fn only_large_bodies_are_compressed() {
        let text = Bytes::from(b"the same text ".repeat(100));
        assert!(encode(Lane::Delta, std::slice::from_ref(&text), true).len() < text.len() / 2);
        let small = Bytes::from(vec![0; 1_100]);
        assert_eq!(encode(Lane::Delta, &[small], true).len(), HEADER_BYTES + LENGTH_BYTES + 1_100);
    }
}
