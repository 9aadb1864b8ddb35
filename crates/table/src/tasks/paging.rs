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

use super::task_map::Place;
use super::{Tasks, adjust};
use crate::blocks::{BLOCK_BYTES, Block, BlockStore, Fault, NewBlock};
use crate::protocol::{Name, encode};

/// So many blocks may be in use beyond twice the bytes of their tasks.
const SPARE_BLOCKS: usize = 16;
/// The most blocks that are compacted after one batch.
const COMPACTED_AT_ONCE: usize = 4;

#[derive(Clone, Default)]
pub(crate) struct Paging {
    /// Without a store, all tasks stay in memory.
    store: Option<Arc<dyn BlockStore>>,
    cache_limit: usize,
    cached_bytes: usize,
    /// By index: the blocks that have tasks, and the bytes of these.
    blocks: BTreeMap<u32, (Arc<Block>, u32)>,
    stored_bytes: u64,
    pub(crate) fault: Fault,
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
            Place::Block(location) => {
                let block = &location.block;
                let len = location.len.get();
                let (_, bytes) =
                    self.blocks.entry(block.index).or_insert_with(|| (Arc::clone(block), 0));
                adjust(bytes, len, is_in);
                adjust(&mut self.stored_bytes, u64::from(len), is_in);

                if *bytes == 0 {
                    self.blocks.remove(&block.index);
                }
            }
        }
    }

    pub(crate) fn blocks(&self) -> impl ExactSizeIterator<Item = &Block> {
        self.blocks.values().map(|(block, _)| &**block)
    }

    /// The block with the fewest bytes in use, if too many of all bytes are outdated.
    fn next_to_compact(&self) -> Option<Arc<Block>> {
        let allocated = (self.blocks.len().saturating_sub(SPARE_BLOCKS) * BLOCK_BYTES) as u64;
        if allocated <= 2 * self.stored_bytes {
            return None;
        }

        let (emptiest, _) = self.blocks.values().min_by_key(|(_, bytes)| *bytes)?;
        Some(Arc::clone(emptiest))
    }
}

impl Tasks {
    /// From now on, tasks go to `store` when those in memory exceed `cache_limit` bytes. It has to
    /// be the store of all blocks that they have.
    pub fn store_in(&mut self, store: Arc<dyn BlockStore>, cache_limit: usize) {
        self.totals.paging.store = Some(store);
        self.totals.paging.cache_limit = cache_limit;
    }

    /// Keeps further changes in memory, so that a copy can be read on a full disk.
    pub const fn suspend_paging(&mut self) {
        self.totals.paging.cache_limit = usize::MAX;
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

    /// The indexes of the blocks that have tasks.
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
            let Some(block) = self.totals.paging.next_to_compact() else { break };
            self.read_into_cache(&block)?;
        }

        if self.totals.paging.cached_bytes > self.totals.paging.cache_limit {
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
