//! The messages of file transfer. They travel in batches like those of core, but bypass the node
//! task. Numbers are little-endian.
//!
//! ```text
//! request   0xf0, u64 id, content (41), u8 kind, then a u32 range, a range and a nonce, or a name
//! reply     0xf1, u64 id, u8 kind, then a range with its proof, a u32, a hash or nothing
//! content   u8 scope (plus 2 if it belongs to tasks), BLAKE3 hash (32), u64 size
//! ```

use bytes::Bytes;
use data_encoding::HEXLOWER;
use knhk_mesh_core::identity::{NodeId, Scope};

/// The key prefix of the file catalogue. It is not valid UTF-8.
pub const CATALOGUE: &[u8] = knhk_mesh_core::admission::CATALOGUE;
/// The longest name of a file in bytes.
pub const MAX_FILE_NAME: usize = 240;
/// The largest file in bytes: 1 TiB.
pub const MAX_FILE_SIZE: u64 = 1 << 40;
/// Files are sent and verified in ranges of this many bytes.
pub const RANGE: u64 = 128 << 10;

const REQUEST: u8 = 0xf0;
const REPLY: u8 = 0xf1;

/// Whether `key` belongs to the catalogue, which programs neither see nor write.
#[inline]
pub fn is_reserved(key: &[u8]) -> bool {
    key.starts_with(CATALOGUE)
}

/// Whether `message` is a reply. Replies carry file data, which would take too long to compress on
/// the thread that serves the links.
pub(crate) fn is_reply(message: &[u8]) -> bool {
    message.first() == Some(&REPLY)
}

/// The content address of a blob. It includes the scope, so that a name in one scope cannot give
/// access to the bytes of another.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Content {
    /// Whether it is the body, result or log of a task, not a file in the catalogue.
    pub of_task: bool,
    /// The scope whose nodes may read it.
    pub scope: Scope,
    /// The BLAKE3 hash.
    pub hash: [u8; 32],
    /// The size in bytes.
    pub size: u64,
}

impl Content {
    /// The encoded length in bytes.
    pub const LEN: usize = 41;

    /// Returns `None` if no file can have this hash and size.
    pub fn new(scope: Scope, hash: [u8; 32], size: u64) -> Option<Self> {
        // An empty file has no range that would prove its hash.
        let is_possible = size <= MAX_FILE_SIZE && (size > 0 || blake3::hash(b"") == hash);
        is_possible.then_some(Content { of_task: false, scope, hash, size })
    }

    /// Encodes it in [`Content::LEN`] bytes.
    pub fn encode(&self) -> Vec<u8> {
        let kind = self.scope as u8 + 2 * u8::from(self.of_task);
        [&[kind][..], &self.hash, &self.size.to_le_bytes()].concat()
    }

    /// Decodes the start of `bytes`, and also returns the rest.
    pub fn decode(bytes: &[u8]) -> Option<(Self, &[u8])> {
        let (kind, rest) = bytes.split_first().filter(|(kind, _)| **kind < 4)?;
        let (hash, rest) = rest.split_first_chunk()?;
        let (size, rest) = rest.split_first_chunk()?;
        let scope = *Scope::ALL.get(usize::from(kind % 2))?;
        let content = Content::new(scope, *hash, u64::from_le_bytes(*size))?;
        Some((Content { of_task: *kind >= 2, ..content }, rest))
    }

    /// The name by which a task refers to it at `node`. `stem` is `tasks/QUEUE/PURPOSE`.
    pub fn stored_name(&self, stem: &str, node: NodeId) -> String {
        format!("{stem}-{}-{}-{}", HEXLOWER.encode(&self.hash), self.size, HEXLOWER.encode(&node.0))
    }

    /// The number of ranges.
    pub const fn ranges(&self) -> u32 {
        self.size.div_ceil(RANGE) as u32
    }

    /// The number of bytes in the ranges before `index`.
    pub fn bytes_before(&self, index: u32) -> u64 {
        self.size.min(u64::from(index) * RANGE)
    }
}

/// A request about a blob.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Ask {
    /// Send this range.
    Range(u32),
    /// This range failed verification, so check your copy.
    Check(u32),
    /// Replicate the file with this name. The name is empty for the blob of a task.
    Keep(String),
    /// Prove that you have this range, by its [`possession_proof`] for this nonce.
    Prove(u32, [u8; 32]),
}

/// Why a node refuses to replicate a blob.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum Declined {
    /// It has no data folder.
    #[error("has no data folder")]
    NoFolder,
    /// Its file quota is used up, or the share of it that the file's author has.
    #[error("has no space in its quota for files, or in the author's share of it")]
    Quota,
    /// Its disk is full or has failed.
    #[error("has a disk that is full or fails")]
    Disk,
    /// It is leaving the mesh.
    #[error("is leaving")]
    Leaving,
    /// The download failed.
    #[error("could not fetch it")]
    NotFetched,
}

const DECLINED: [Declined; 5] =
    [Declined::NoFolder, Declined::Quota, Declined::Disk, Declined::Leaving, Declined::NotFetched];

/// The answer to an [`Ask`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Reply {
    /// The range with its proof.
    Range(Bytes),
    /// The node lacks the range, or the requester may not read it.
    Missing,
    /// It has a complete replica.
    Kept,
    /// It has this many ranges, and is fetching the rest.
    Copying(u32),
    /// Retry later: it does not know the name yet, or has too many downloads running.
    Later,
    /// It will not keep a replica.
    Declined(Declined),
    /// The answer to [`Ask::Prove`].
    Proof([u8; 32]),
}

/// The keyed hash by which a node shows that it has the bytes of a range, without sending them.
pub fn possession_proof(nonce: &[u8; 32], range: &[u8]) -> [u8; 32] {
    blake3::keyed_hash(nonce, range).into()
}

/// A file transfer message. The number is the request id.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Message {
    /// A request about this blob.
    Request(u64, Content, Ask),
    /// The reply to the request with this id.
    Reply(u64, Reply),
}

impl Message {
    /// Encodes the message.
    pub fn encode(&self) -> Bytes {
        let parts = match self {
            Message::Request(id, content, ask) => {
                let (kind, rest): (u8, &[u8]) = match ask {
                    Ask::Range(index) => (0, &index.to_le_bytes()),
                    Ask::Check(index) => (1, &index.to_le_bytes()),
                    Ask::Keep(name) => (2, name.as_bytes()),
                    Ask::Prove(index, nonce) => (3, &[&index.to_le_bytes()[..], nonce].concat()),
                };
                [&[REQUEST][..], &id.to_le_bytes(), &content.encode(), &[kind], rest].concat()
            }
            Message::Reply(id, reply) => {
                let (kind, rest): (u8, &[u8]) = match reply {
                    Reply::Range(bytes) => (0, bytes),
                    Reply::Missing => (1, &[]),
                    Reply::Kept => (2, &[]),
                    Reply::Copying(ranges) => (3, &ranges.to_le_bytes()),
                    Reply::Later => (4, &[]),
                    Reply::Declined(why) => (5 + *why as u8, &[]),
                    Reply::Proof(hash) => (10, hash),
                };
                [&[REPLY][..], &id.to_le_bytes(), &[kind], rest].concat()
            }
        };
        parts.into()
    }

    /// Returns `None` for any other message.
    pub fn decode(message: &Bytes) -> Option<Self> {
        let (tag, rest) = message.split_first()?;
        let (id, rest) = rest.split_first_chunk()?;
        let id = u64::from_le_bytes(*id);
        let number = |bytes: &[u8]| bytes.try_into().ok().map(u32::from_le_bytes);
        match *tag {
            REQUEST => {
                let (content, rest) = Content::decode(rest)?;
                let index = |bytes| number(bytes).filter(|index| *index < content.ranges());
                let ask = match rest.split_first()? {
                    (0, rest) => Ask::Range(index(rest)?),
                    (1, rest) => Ask::Check(index(rest)?),
                    (2, name) if name.len() <= MAX_FILE_NAME => {
                        Ask::Keep(str::from_utf8(name).ok()?.into())
                    }
                    (3, rest) => {
                        let (range, nonce) = rest.split_last_chunk()?;
                        Ask::Prove(index(range)?, *nonce)
                    }
                    _ => return None,
                };
                Some(Message::Request(id, content, ask))
            }
            REPLY => {
                let reply = match rest.split_first()? {
                    (0, rest) => Reply::Range(message.slice_ref(rest)),
                    (1, []) => Reply::Missing,
                    (2, []) => Reply::Kept,
                    (3, rest) => Reply::Copying(number(rest)?),
                    (4, []) => Reply::Later,
                    (10, hash) => Reply::Proof(hash.try_into().ok()?),
                    (why @ 5.., []) => Reply::Declined(*DECLINED.get(usize::from(why - 5))?),
                    _ => return None,
                };
                Some(Message::Reply(id, reply))
            }
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn samples() -> Vec<Message> {
        let content = Content::new(Scope::Region, [7; 32], 3 * RANGE).unwrap();
        let asks = [Ask::Range(2), Ask::Check(0), Ask::Keep("a/b".into())];
        let replies = [
            Reply::Range("x".into()),
            Reply::Missing,
            Reply::Kept,
            Reply::Copying(9),
            Reply::Later,
        ];
        let replies = replies.into_iter().chain(DECLINED.map(Reply::Declined));
        let requests = asks.into_iter().map(|ask| Message::Request(1, content, ask));
        let proof = [
            Message::Request(1, content, Ask::Prove(2, [8; 32])),
            Message::Reply(2, Reply::Proof([9; 32])),
        ];
        requests.chain(replies.map(|reply| Message::Reply(2, reply))).chain(proof).collect()
    }

    #[test]
    fn the_bytes_of_messages_about_files_never_change() {
        let hex = |message: &Message| data_encoding::HEXLOWER.encode(&message.encode());
        let request = format!("f0010000000000000001{}0000060000000000", "07".repeat(32));
        let asks = ["0002000000", "0100000000", "02612f62"].map(|ask| format!("{request}{ask}"));
        let replies = ["0078", "01", "02", "0309000000", "04", "05", "06", "07", "08", "09"];
        let replies = replies.map(|reply| format!("f10200000000000000{reply}"));
        let proof = [
            format!("{request}0302000000{}", "08".repeat(32)),
            format!("f102000000000000000a{}", "09".repeat(32)),
        ];
        let all = [&asks[..], &replies, &proof].concat();
        assert_eq!(samples().iter().map(hex).collect::<Vec<_>>(), all);
    }

    #[test]
    fn a_changed_message_about_files_is_refused_or_has_one_encoding() {
        for sample in samples() {
            let bytes = sample.encode();
            assert_eq!(Message::decode(&bytes), Some(sample));
            for (at, byte) in (0..bytes.len()).flat_map(|at| (0..=255).map(move |byte| (at, byte)))
            {
                let mut changed = bytes.to_vec();
                changed[at] = byte;
                for changed in [Bytes::from(changed), bytes.slice(..at)] {
                    assert!(Message::decode(&changed).is_none_or(|read| read.encode() == changed));
                }
            }
        }
    }
}
