//! Moves tasks between the memory and blocks (ADR 0119). Where a task is changes no outcome, so
//! each voter decides that for itself.
//!
//! ```text
//!   a change ─► memory ──the cache is full──► new blocks
//!                  ▲                              │
//!                  └── half of all bytes in blocks are outdated: the emptiest blocks
//! ```

use std::collections::BTreeMap;
use std::sync::Arc;
use std::{fmt, io};

use super::contents::ContentPlace;
use super::task_map::Place;
use super::{Tasks, adjust};
use crate::blocks::{BLOCK_BYTES, Block, BlockStore, Fault, Location, NewBlock};
use crate::protocol::{Name, encode};

/// So many blocks may be in use beyond twice the bytes of their tasks.
const SPARE_BLOCKS: usize = 16;
/// The most blocks that are compacted after one batch.
const COMPACTED_AT_ONCE: usize = 4;
/// The limit of the cache while paging is suspended.
const UNLIMITED: usize = usize::MAX;
/// Contents are written once so many bytes of them are in memory. The table waits for that write,
/// and a snapshot has to copy those in memory.
const CONTENT_CACHE_BYTES: usize = 3 * BLOCK_BYTES;

#[derive(Clone, Default)]
pub(crate) struct Paging {
    /// Without a store, all tasks stay in memory.
    store: Option<Arc<dyn BlockStore>>,
    cache_limit: usize,
    cached_bytes: usize,
    cached_content_bytes: usize,
    /// By index.
    blocks: BTreeMap<u32, UsedBlock>,
    stored_bytes: u64,
    pub(crate) fault: Fault,
}

#[derive(Clone)]
struct UsedBlock {
    block: Arc<Block>,
    kind: RecordKind,
    /// The bytes of its records that are not outdated.
    bytes: u32,
}

/// What the records of a block are.
#[derive(Clone, Copy)]
enum RecordKind {
    Tasks,
    Contents,
}

/// Shows nothing, because equal tables differ in it.
impl fmt::Debug for Paging {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Paging")
    }
}

impl Paging {
    /// Counts a task that has come to `place`, or has left it.
    pub(super) fn count(&mut self, place: &Place, is_in: bool) {
        match place {
            Place::Memory(task) => adjust(&mut self.cached_bytes, task.weight(), is_in),
            Place::Block(location) => self.count_record(location, RecordKind::Tasks, is_in),
        }
    }

    /// The same for a content.
    pub(super) fn count_content(&mut self, place: &ContentPlace, is_in: bool) {
        match place {
            ContentPlace::Memory(bytes) => {
                adjust(&mut self.cached_content_bytes, bytes.len(), is_in);
            }
            ContentPlace::Block(location) => {
                self.count_record(location, RecordKind::Contents, is_in);
            }
        }
    }

    fn count_record(&mut self, location: &Location, kind: RecordKind, is_in: bool) {
        let block = &location.block;
        let len = location.len.get();
        let unused = || UsedBlock { block: Arc::clone(block), kind, bytes: 0 };
        let used = self.blocks.entry(block.index).or_insert_with(unused);
        adjust(&mut used.bytes, len, is_in);
        adjust(&mut self.stored_bytes, u64::from(len), is_in);

        if used.bytes == 0 {
            self.blocks.remove(&block.index);
        }
    }

    fn has_too_many_contents(&self) -> bool {
        self.cache_limit != UNLIMITED
            && self.cached_content_bytes > self.cache_limit.min(CONTENT_CACHE_BYTES)
    }

    pub(super) const fn has_store(&self) -> bool {
        self.store.is_some()
    }

    pub(crate) fn blocks(&self) -> impl ExactSizeIterator<Item = &Block> {
        self.blocks.values().map(|used| &*used.block)
    }

    /// The block with the fewest bytes in use, if too many of all bytes are outdated.
    fn next_to_compact(&self) -> Option<UsedBlock> {
        let allocated = (self.blocks.len().saturating_sub(SPARE_BLOCKS) * BLOCK_BYTES) as u64;
        if allocated <= 2 * self.stored_bytes {
            return None;
        }

        self.blocks.values().min_by_key(|used| used.bytes).cloned()
    }
}

impl Tasks {
    /// From now on, tasks go to `store` when those in memory exceed `cache_limit` bytes. It has to
    /// be the store of all blocks that they have.
    pub fn store_in(&mut self, store: Arc<dyn BlockStore>, cache_limit: usize) {
        self.totals.paging.store = Some(store);
        self.totals.paging.cache_limit = cache_limit;
        self.totals.content_store.list_cached();
    }

    /// Keeps further changes in memory, so that a copy can be read on a full disk.
    pub const fn suspend_paging(&mut self) {
        self.totals.paging.cache_limit = UNLIMITED;
    }

    /// Whether `store` is the one that [`Tasks::store_in`] has named.
    pub fn is_stored_in(&self, store: &Arc<dyn BlockStore>) -> bool {
        self.totals.paging.store.as_ref().is_some_and(|own| Arc::ptr_eq(own, store))
    }

    /// Fails if a block could not be read or written. The table may be wrong since then, so nothing
    /// that comes from it may be used.
    pub fn check_store(&self) -> io::Result<()> {
        self.totals.paging.fault.check()
    }

    /// The indexes of the blocks that have tasks or contents.
    pub fn blocks(&self) -> impl ExactSizeIterator<Item = u32> {
        self.totals.paging.blocks().map(|block| block.index)
    }

    pub(crate) const fn paging(&self) -> &Paging {
        &self.totals.paging
    }

    /// Compacts blocks and empties the cache, if that is due.
    pub(crate) fn page_out(&mut self) {
        let Some(store) = self.totals.paging.store.clone() else { return };
        if self.check_store().is_err() {
            return;
        }

        let result = self.try_page_out(&store);
        self.totals.paging.fault.note(result);
    }

    fn try_page_out(&mut self, store: &Arc<dyn BlockStore>) -> io::Result<()> {
        for _ in 0..COMPACTED_AT_ONCE {
            let totals = &mut self.totals;
            let Some(UsedBlock { block, kind, .. }) = totals.paging.next_to_compact() else {
                break;
            };
            match kind {
                RecordKind::Tasks => self.read_into_cache(&block)?,
                RecordKind::Contents => {
                    totals.content_store.read_into_cache(&block, &mut totals.paging)?;
                }
            }
        }

        let totals = &mut self.totals;
        if totals.paging.has_too_many_contents() {
            totals.content_store.write_cache(store, &mut totals.paging)?;
        }
        if totals.paging.cached_bytes > totals.paging.cache_limit {
            self.write_cache(store)?;
        }
        Ok(())
    }

    fn read_into_cache(&mut self, block: &Block) -> io::Result<()> {
        for (offset, name, task) in block.read_all()? {
            let Some(queue) = self.queues.get_mut(&name) else { continue };
            let Some(slot) = queue.tasks.slots.get(&task.number) else { continue };

            // A record is outdated unless the slot of its task still points to it.
            if let Place::Block(location) = &slot.place
                && location.block.index == block.index
                && location.offset == offset
            {
                queue.tasks.put(task.number, Place::Memory(task.into()), &mut self.totals.paging);
            }
        }
        Ok(())
    }

    fn write_cache(&mut self, store: &Arc<dyn BlockStore>) -> io::Result<()> {
        let mut block = NewBlock::default();
        let mut written: Vec<(Name, Vec<u64>)> = Vec::new();
        let mut locations = Vec::new();

        for (name, queue) in &self.queues {
            if queue.tasks.cached.is_empty() {
                continue;
            }

            let mut numbers = Vec::new();
            for task in queue.numbered(queue.tasks.cached.keys()) {
                let record = encode(&(name, &*task));
                if !block.push(&record) {
                    let mut next = NewBlock::default();
                    if !next.push(&record) {
                        // No request is longer than a block. Such a task would stay in memory.
                        continue;
                    }
                    let full = std::mem::replace(&mut block, next);
                    locations.extend(full.write(store)?);
                }
                numbers.push(task.number);
            }
            written.push((name.clone(), numbers));
        }
        locations.extend(block.write(store)?);

        // All writes have succeeded. The locations are in the order of `written`.
        let mut locations = locations.into_iter();
        for (name, numbers) in written {
            let Some(queue) = self.queues.get_mut(&name) else { continue };
            for (number, location) in numbers.into_iter().zip(&mut locations) {
                queue.tasks.put(number, Place::Block(location), &mut self.totals.paging);
            }
        }
        Ok(())
    }
}
