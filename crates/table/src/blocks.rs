//! Blocks of encoded tasks, which a [`BlockStore`] keeps outside the memory (ADR 0119). A block is
//! written once, and is free again when no table and no snapshot refers to it.
//!
//! ```text
//!   record   u32 length of the content | u64 checksum | content: the queue's name, the task
//! ```
//!
//! The attached contents of tasks are in blocks of their own, whose records have the same header.
//!
//! A checksum is the start of the content's BLAKE3 hash, XOR the seed of its block. So a record of
//! another block that once had the same index does not pass.

use std::io;
use std::num::NonZeroU32;
use std::sync::{Arc, OnceLock};

use crate::protocol::tasks::{Task, TaskSpec};
use crate::protocol::{Name, hash_prefix};

/// The most bytes of a block.
pub const BLOCK_BYTES: usize = 256 << 10;
/// The encoded bytes of the tasks that stay in memory. A smaller table needs no block.
pub const CACHE_BYTES: usize = 4 << 20;
const HEAD_BYTES: usize = 12;

/// Stores blocks of up to [`BLOCK_BYTES`], and counts the references to each.
pub trait BlockStore: Send + Sync {
    /// Stores `bytes` in a free block, and returns its index. The block has one reference.
    fn write(&self, bytes: &[u8]) -> io::Result<u32>;
    /// Fills `into` from a block.
    fn read(&self, index: u32, offset: u32, into: &mut [u8]) -> io::Result<()>;
    /// Adds a reference to a block.
    fn retain(&self, index: u32);
    /// Removes one. A block without references is free.
    fn release(&self, index: u32);
    /// Called when a table could not read a task, and has recorded that as its fault.
    fn on_fault(&self) {}
    /// The encoded bytes of the tasks that stay in memory.
    fn cache_bytes(&self) -> usize {
        CACHE_BYTES
    }
}

/// A reference to a block.
pub(crate) struct Block {
    store: Arc<dyn BlockStore>,
    pub(crate) index: u32,
    pub(crate) seed: u64,
    /// The bytes of its records.
    pub(crate) len: u32,
}

impl Drop for Block {
    fn drop(&mut self) {
        self.store.release(self.index);
    }
}

/// Where a task is stored.
#[derive(Clone)]
pub(crate) struct Location {
    pub(crate) block: Arc<Block>,
    pub(crate) offset: u32,
    pub(crate) len: NonZeroU32,
}

/// The first error of a table's store. A table that has one may be wrong, and has to be discarded.
#[derive(Clone, Default)]
pub(crate) struct Fault(Arc<OnceLock<(io::ErrorKind, String)>>);

impl Fault {
    /// Returns the value of `result`, or records its error.
    pub(crate) fn note<T>(&self, result: io::Result<T>) -> Option<T> {
        match result {
            Ok(value) => Some(value),
            Err(error) => {
                self.0.get_or_init(|| (error.kind(), error.to_string()));
                None
            }
        }
    }

    pub(crate) fn check(&self) -> io::Result<()> {
        match self.0.get() {
            Some((kind, reason)) => Err(io::Error::new(*kind, reason.clone())),
            None => Ok(()),
        }
    }
}

pub(crate) fn damaged() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, "a stored task has a wrong checksum")
}

fn checksum(content: &[u8]) -> u64 {
    hash_prefix(blake3::hash(content).as_bytes())
}

impl Block {
    /// A further reference to a block that a snapshot names.
    pub(crate) fn retained(store: &Arc<dyn BlockStore>, index: u32, seed: u64, len: u32) -> Self {
        store.retain(index);
        Block { store: Arc::clone(store), index, seed, len }
    }

    /// The content of the first record of `bytes`, and the bytes after it.
    fn split_record<'a>(&self, bytes: &'a [u8]) -> io::Result<(&'a [u8], &'a [u8])> {
        let (len, rest) = bytes.split_first_chunk().ok_or_else(damaged)?;
        let (sum, rest) = rest.split_first_chunk().ok_or_else(damaged)?;
        let len = u32::from_le_bytes(*len) as usize;
        let (content, rest) = rest.split_at_checked(len).ok_or_else(damaged)?;

        if checksum(content) ^ self.seed != u64::from_le_bytes(*sum) {
            return Err(damaged());
        }
        Ok((content, rest))
    }

    /// Visits the offset and the content of all its records. Some may be outdated.
    pub(crate) fn for_each_record(
        &self,
        mut visit: impl FnMut(u32, &[u8]) -> io::Result<()>,
    ) -> io::Result<()> {
        let mut bytes = vec![0; self.len as usize];
        self.store.read(self.index, 0, &mut bytes)?;

        let mut rest = &bytes[..];
        while !rest.is_empty() {
            let offset = self.len - rest.len() as u32;
            let (content, following) = self.split_record(rest)?;
            visit(offset, content)?;
            rest = following;
        }
        Ok(())
    }

    /// All its tasks, each with its offset. Some may be outdated.
    pub(crate) fn read_all(&self) -> io::Result<Vec<(u32, Name, Task)>> {
        let mut records = Vec::new();
        self.for_each_record(|offset, content| {
            let (name, task) = postcard::from_bytes(content).map_err(|_| damaged())?;
            records.push((offset, name, task));
            Ok(())
        })?;
        Ok(records)
    }
}

impl Location {
    pub(crate) fn report_fault(&self) {
        self.block.store.on_fault();
    }

    /// The id in a damaged record, if that still begins like one of a task in `queue`.
    pub(crate) fn unverified_id(&self, queue: &Name) -> Option<String> {
        let mut bytes = vec![0; self.len.get() as usize];
        self.block.store.read(self.block.index, self.offset, &mut bytes).ok()?;

        let (name, _number, id): (Name, u64, String) =
            postcard::from_bytes(bytes.get(HEAD_BYTES..)?).ok()?;
        if name != *queue || !TaskSpec::is_id(&id) {
            return None;
        }
        Some(id)
    }

    pub(crate) fn read(&self) -> io::Result<Task> {
        self.read_with(|content| {
            let record = postcard::from_bytes::<((&str, &str), Task)>(content);
            record.map(|(_name, task)| task).map_err(|_| damaged())
        })
    }

    /// Decodes the content of its record, if that has the right checksum.
    pub(crate) fn read_with<T>(
        &self,
        decode: impl FnOnce(&[u8]) -> io::Result<T>,
    ) -> io::Result<T> {
        let mut bytes = vec![0; self.len.get() as usize];
        self.block.store.read(self.block.index, self.offset, &mut bytes)?;

        let (content, _) = self.block.split_record(&bytes)?;
        decode(content)
    }
}

/// The records of a block that is not written yet.
#[derive(Default)]
pub(crate) struct NewBlock {
    bytes: Vec<u8>,
    /// The offset and the checksum of each record.
    records: Vec<(usize, u64)>,
}

impl NewBlock {
    /// Appends a record with this content, unless the block is too full for it.
    pub(crate) fn push(&mut self, content: &[u8]) -> bool {
        if self.bytes.len() + HEAD_BYTES + content.len() > BLOCK_BYTES {
            return false;
        }

        self.records.push((self.bytes.len(), checksum(content)));
        self.bytes.extend((content.len() as u32).to_le_bytes());
        // `write` fills in the checksum, because the seed depends on all records.
        self.bytes.extend([0; 8]);
        self.bytes.extend(content);
        true
    }

    /// Returns the location of each record.
    pub(crate) fn write(mut self, store: &Arc<dyn BlockStore>) -> io::Result<Vec<Location>> {
        if self.records.is_empty() {
            return Ok(Vec::new());
        }

        let seed = self.records.iter().fold(0, |seed: u64, (_, sum)| seed.rotate_left(7) ^ sum);
        for (offset, sum) in &self.records {
            self.bytes[offset + 4..offset + HEAD_BYTES]
                .copy_from_slice(&(sum ^ seed).to_le_bytes());
        }

        let index = store.write(&self.bytes)?;
        let len = self.bytes.len() as u32;
        let block = Arc::new(Block { store: Arc::clone(store), index, seed, len });

        let mut locations = Vec::with_capacity(self.records.len());
        for (at, (offset, _)) in self.records.iter().enumerate() {
            let offset = *offset as u32;
            let end = self.records.get(at + 1).map_or(len, |(next, _)| *next as u32);
            if let Some(len) = NonZeroU32::new(end - offset) {
                locations.push(Location { block: Arc::clone(&block), offset, len });
            }
        }
        Ok(locations)
    }
}
