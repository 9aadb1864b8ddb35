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

use super::Tasks;
use super::task_map::Place;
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
            Place::Memory(task) if is_in => self.cached_bytes += task.weight(),
            Place::Memory(task) => self.cached_bytes -= task.weight(),
            Place::Block(location) => {
                let (block, len) = (&location.block, location.len.get());
                let (_, bytes) =
                    self.blocks.entry(block.index).or_insert_with(|| (Arc::clone(block), 0));
                self.stored_bytes -= u64::from(*bytes);
                *bytes = if is_in { *bytes + len } else { *bytes - len };
                self.stored_bytes += u64::from(*bytes);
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
        let bytes = (self.blocks.len().saturating_sub(SPARE_BLOCKS) * BLOCK_BYTES) as u64;
        let all = (bytes > 2 * self.stored_bytes).then(|| self.blocks.values())?;
        all.min_by_key(|(_, bytes)| *bytes).map(|(block, _)| Arc::clone(block))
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
        let paging = &self.totals.paging;
        let Some(store) = paging.store.clone().filter(|_| paging.fault.check().is_ok()) else {
            return;
        };
        let mut work = || {
            for _ in 0..COMPACTED_AT_ONCE {
                let Some(block) = self.totals.paging.next_to_compact() else { break };
                self.read_into_cache(&block)?;
            }
            match self.totals.paging.cached_bytes > self.totals.paging.cache_limit {
                true => self.write_cache(&store),
                false => Ok(()),
            }
        };
        let result = work();
        self.totals.paging.fault.note(result);
    }

    fn read_into_cache(&mut self, block: &Block) -> io::Result<()> {
        for (offset, name, task) in block.read_all()? {
            if let Some(queue) = self.queues.get_mut(&name)
                && let Some(Place::Block(at)) =
                    queue.tasks.slots.get(&task.number).map(|it| &it.place)
                && (at.block.index, at.offset) == (block.index, offset)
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
        for (name, queue) in self.queues.iter().filter(|(_, it)| !it.tasks.cached.is_empty()) {
            let mut numbers = Vec::new();
            for task in queue.numbered(queue.tasks.cached.keys()) {
                let record = encode(&(name, &*task));
                if !block.push(&record) {
                    // No request is that long. Such a task would stay in memory.
                    let mut next = NewBlock::default();
                    if !next.push(&record) {
                        continue;
                    }
                    locations.extend(std::mem::replace(&mut block, next).write(store)?);
                }
                numbers.push(task.number);
            }
            written.push((name.clone(), numbers));
        }
        locations.extend(block.write(store)?);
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
