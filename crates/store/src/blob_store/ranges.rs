//! Verified ranges of a blob, in the format of bao-tree: the pairs of hashes on the path from the
//! root to the range, and then its bytes.

use std::fs::File;
use std::io::{self, Read};

use bao_tree::io::outboard::PreOrderOutboard;
use bao_tree::io::sync::{self, DecodeResponseIter, OutboardMut, WriteAt};
use bao_tree::io::{BaoContentItem, Parent};
use bao_tree::{BaoTree, BlockSize, ChunkNum, ChunkRanges};
use bytes::Bytes;

use crate::protocol::files::{Content, RANGE};

/// The BLAKE3 chunks in a range; a chunk has 1 KiB.
const CHUNKS: u64 = RANGE >> 10;
/// An upper bound on the size of a proof.
const PROOF_BYTES: usize = 2_048;

/// A range that was verified against the blob's hash.
pub struct Range {
    /// Its index in the blob.
    pub index: u32,
    /// Its data.
    pub bytes: Bytes,
    proof: Vec<Parent>,
}

fn tree(size: u64) -> BaoTree {
    BaoTree::new(size, BlockSize::from_chunk_log(CHUNKS.ilog2() as u8))
}

fn chunks(content: &Content, index: u32) -> ChunkRanges {
    let first = u64::from(index) * CHUNKS;
    if index + 1 == content.ranges() {
        return ChunkRanges::from(ChunkNum(first)..);
    }
    ChunkRanges::from(ChunkNum(first)..ChunkNum(first + CHUNKS))
}

/// Verifies that `encoded` is range `index` of `content`.
pub fn verify(content: &Content, index: u32, encoded: &[u8]) -> Option<Range> {
    let wanted = chunks(content, index);
    let mut range = Range { index, bytes: Bytes::new(), proof: Vec::new() };
    for item in DecodeResponseIter::new(content.hash.into(), tree(content.size), encoded, &wanted) {
        match item.ok()? {
            BaoContentItem::Parent(parent) => range.proof.push(parent),
            BaoContentItem::Leaf(leaf) => range.bytes = leaf.data,
        }
    }
    let len = content.bytes_before(index + 1) - content.bytes_before(index);
    (range.bytes.len() as u64 == len).then_some(range)
}

/// Writes the tree of `size` bytes of `data` into `file`, and returns their hash.
pub(super) fn write_tree(data: impl Read, size: u64, file: &mut File) -> io::Result<[u8; 32]> {
    let outboard = PreOrderOutboard { root: [0; 32].into(), tree: tree(size), data: file };
    sync::outboard(data, tree(size), outboard).map(Into::into)
}

/// The open data file and tree file of a blob, which may be incomplete.
pub(super) struct BlobFiles {
    pub(super) content: Content,
    pub(super) data: File,
    pub(super) tree: File,
}

impl BlobFiles {
    /// Returns a range with its proof, unchecked.
    pub(super) fn encode(&self, index: u32) -> io::Result<Vec<u8>> {
        let Content { hash, size, .. } = self.content;
        let outboard = PreOrderOutboard { root: hash.into(), tree: tree(size), data: &self.tree };
        let mut encoded = Vec::with_capacity(size.min(RANGE) as usize + PROOF_BYTES);
        sync::encode_ranges(&self.data, outboard, &chunks(&self.content, index), &mut encoded)?;
        Ok(encoded)
    }

    /// Returns `None` if the range is missing or damaged.
    pub(super) fn read(&self, index: u32) -> io::Result<Option<Range>> {
        match self.encode(index) {
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Ok(None),
            encoded => Ok(verify(&self.content, index, &encoded?)),
        }
    }

    pub(super) fn write(&mut self, range: &Range) -> io::Result<()> {
        let Content { hash, size, .. } = self.content;
        let data = &mut self.tree;
        let mut outboard = PreOrderOutboard { root: hash.into(), tree: tree(size), data };
        range.proof.iter().try_for_each(|parent| outboard.save(parent.node, &parent.pair))?;
        self.data.write_all_at(self.content.bytes_before(range.index), &range.bytes)
    }
}
