//! The two encodings of a table. Both are written and read piece by piece (ADR 0119).
//!
//! ```text
//!   whole   claims | queues with their tasks | later
//!   index   mark | claims | blocks | queues with their tasks' places | later
//!   later   versions 3 to 6 | contents | version 8
//! ```
//!
//! The whole table is what nodes send each other. It ends with the last part that its protocol
//! version has, and an older release ignores what follows its own. An index stays on its node.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Read};
use std::iter::{once, once_with};
use std::num::NonZeroU32;
use std::sync::Arc;
use std::time::Duration;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::Table;
use super::outages::Outages;
use crate::blocks::{Block, BlockStore, Fault, Location, damaged};
use crate::protocol::attachments::SharedBytes;
use crate::protocol::attempts::Fingerprint;
use crate::protocol::merge::{EventChunk, Events};
use crate::protocol::quotas::Size;
use crate::protocol::tasks::{Part, Task, fingerprint};
use crate::protocol::{ClaimState, DecodeError, Name, encode};
use crate::tasks::contents::{ContentPlace, Contents};
use crate::tasks::events::{Cursor, task_chunks};
use crate::tasks::lost::Unreadable;
use crate::tasks::settings::ChangeTimes;
use crate::tasks::task_map::{Place, TaskMap};
use crate::tasks::throttle::SavedThrottles;
use crate::tasks::version_6::Version6;

/// No whole table begins like this, because it is too long for a number.
const INDEX_MARK: [u8; 11] = [0xff; 11];
/// The fewest bytes that are read at once.
const READ_BYTES: usize = 64 << 10;

/// A cheap copy of a table, which can be encoded without holding the table's lock.
#[derive(Clone)]
pub struct Frozen {
    /// See [`Table::is_open`].
    pub is_open: bool,
    claims: Arc<[u8]>,
    /// `None` in version 1.
    queues: Option<Vec<(Name, TaskMap)>>,
    blocks: Vec<BlockRow>,
    /// Empty in older versions.
    version_3: Arc<[u8]>,
    version_4: Option<Version4>,
    /// `None` before version 7.
    contents: Option<Contents>,
    /// Empty in older versions.
    version_8: Arc<[u8]>,
    fault: Fault,
}

#[derive(Clone)]
struct Version4 {
    cursor: Cursor,
    ranges: Vec<EventChunk>,
    claims: Vec<EventChunk>,
    budget: Option<Size>,
    throttles: SavedThrottles,
    version_5: Option<ChangeTimes>,
    version_6: Option<Arc<(Version6, Outages)>>,
}

#[derive(Clone, Copy, Serialize, Deserialize)]
struct BlockRow {
    index: u32,
    seed: u64,
    len: u32,
}

/// A task in an index. Its events are the differences to those of the task before it.
#[derive(Serialize, Deserialize)]
struct Row<T> {
    events: [i64; 3],
    place: RowPlace<T>,
}

#[derive(Serialize, Deserialize)]
enum RowPlace<T> {
    Inline(T),
    Block { index: u32, offset: u32, len: NonZeroU32 },
}

/// A content with its region. In a whole table, it is always inline.
type ContentRow = (String, Fingerprint, RowPlace<SharedBytes>);

/// What a salvage cannot read of a snapshot.
#[derive(Default)]
pub(super) struct Damage {
    pub(super) tasks: Vec<(Unreadable, Events)>,
    /// Each with its region. A task that names one of these counts as unreadable.
    pub(super) contents: BTreeSet<(String, Fingerprint)>,
}

impl Damage {
    fn has_content_of(&self, queue: &Name, task: &Task) -> bool {
        let mut contents =
            task.stored().map(|name| (queue.region.clone(), fingerprint(&name.hash)));
        !self.contents.is_empty() && contents.any(|content| self.contents.contains(&content))
    }
}

type Pieces = Box<dyn Iterator<Item = Vec<u8>> + Send + Sync>;

/// The bytes of a table, which are encoded as they are read.
pub struct Encoded {
    pieces: Pieces,
    piece: io::Cursor<Vec<u8>>,
    fault: Fault,
}

impl Read for Encoded {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        while self.piece.position() == self.piece.get_ref().len() as u64 {
            let next = self.pieces.next();
            // The iterator skips a task that cannot be read, so only the fault shows it.
            self.fault.check()?;
            let Some(next) = next else { break };
            self.piece = io::Cursor::new(next);
        }
        self.piece.read(into)
    }
}

impl Frozen {
    /// The whole table in one piece. It is cut short if a task cannot be read.
    pub fn encode(self) -> Vec<u8> {
        let mut bytes = Vec::new();
        drop(self.whole().read_to_end(&mut bytes));
        bytes
    }

    /// The indexes of the blocks that it needs.
    pub fn blocks(&self) -> impl ExactSizeIterator<Item = u32> {
        self.blocks.iter().map(|block| block.index)
    }

    /// Whether it has attached contents.
    pub fn has_contents(&self) -> bool {
        self.contents.as_ref().is_some_and(|contents| contents.len() > 0)
    }

    /// Encodes the table with all its tasks.
    pub fn whole(self) -> Encoded {
        let events = self.queues.clone().unwrap_or_default();
        let claims = self.claims.to_vec();
        self.encoded(claims, whole_rows, events, true)
    }

    /// Encodes it for [`Table::read_stored`], which finds the tasks in their blocks. Without any
    /// block, that is the whole table.
    pub fn stored(self) -> Encoded {
        if self.blocks.is_empty() {
            return self.whole();
        }

        let head = [&INDEX_MARK[..], &self.claims, &encode(&self.blocks)].concat();
        self.encoded(head, index_rows, Vec::new(), false)
    }

    /// `rows` encodes the tasks of a queue. The events of the queues in `events` follow later.
    fn encoded<I: Iterator<Item = Vec<u8>> + Send + Sync + 'static>(
        self,
        head: Vec<u8>,
        rows: fn(TaskMap) -> I,
        events: Vec<(Name, TaskMap)>,
        is_whole: bool,
    ) -> Encoded {
        let Frozen { queues, version_3, version_4, contents, version_8, fault, .. } = self;
        let mut sections: Vec<Pieces> = vec![Box::new(once(head))];

        if let Some(queues) = queues {
            sections.push(Box::new(once(encode(&queues.len()))));
            sections.push(Box::new(queues.into_iter().flat_map(move |(name, tasks)| {
                let header = encode(&(name, tasks.slots.len()));
                once(header).chain(rows(tasks))
            })));
        }

        sections.push(Box::new(once(version_3.to_vec())));
        if let Some(version_4) = version_4 {
            // This visits all tasks to count their chunks, so it waits until it is read.
            sections.push(Box::new(once_with(move || version_4.into_pieces(events)).flatten()));
        }
        if let Some(contents) = contents {
            sections.push(Box::new(content_rows(contents, is_whole)));
        }
        sections.push(Box::new(once(version_8.to_vec())));

        let pieces = Box::new(sections.into_iter().flatten());
        Encoded { pieces, piece: io::Cursor::default(), fault }
    }
}

impl Version4 {
    /// Encodes what versions 4 to 6 add, with the events of the tasks in `queues`.
    fn into_pieces(self, queues: Vec<(Name, TaskMap)>) -> impl Iterator<Item = Vec<u8>> {
        let Version4 { cursor, ranges, claims, budget, throttles, version_5, version_6 } = self;
        let count = ranges.len() + task_chunks(queues.clone()).count() + claims.len();
        let header = encode(&(cursor, count));
        let chunks = ranges.into_iter().chain(task_chunks(queues)).chain(claims);

        let mut trailer = vec![encode(&(budget, throttles))];
        if let Some(times) = version_5 {
            trailer.push(encode(&times));
        }
        if let Some(saved) = version_6 {
            trailer.push(encode(&*saved));
        }

        once(header).chain(chunks.map(|chunk| encode(&chunk))).chain(trailer)
    }
}

/// Encodes the tasks of a queue for a whole table.
fn whole_rows(tasks: TaskMap) -> impl Iterator<Item = Vec<u8>> {
    tasks.into_values().map(|task| encode(&*task))
}

/// Encodes the tasks of a queue for an index, without reading any block.
fn index_rows(tasks: TaskMap) -> impl Iterator<Item = Vec<u8>> {
    let mut before = [0; 3];
    tasks.slots.into_entries().map(move |(_, slot)| {
        let ids = [slot.events.created, slot.events.reset, slot.events.last];
        let events = std::array::from_fn(|at| ids[at].wrapping_sub(before[at]) as i64);
        before = ids;

        let place = match &slot.place {
            Place::Memory(task) => RowPlace::Inline(&**task),
            Place::Block(Location { block, offset, len }) => {
                RowPlace::Block { index: block.index, offset: *offset, len: *len }
            }
        };
        encode(&Row { events, place })
    })
}

/// Encodes the number of contents, and each of them.
fn content_rows(contents: Contents, is_whole: bool) -> impl Iterator<Item = Vec<u8>> {
    let count = encode(&contents.len());
    let rows = contents.clone().into_places().filter_map(move |(region, content, place)| {
        let place = match &place {
            ContentPlace::Block(Location { block, offset, len }) if !is_whole => {
                RowPlace::Block { index: block.index, offset: *offset, len: *len }
            }
            _ => RowPlace::Inline(SharedBytes(contents.load(&place)?)),
        };
        let row: ContentRow = (region, content, place);
        Some(encode(&row))
    });
    once(count).chain(rows)
}

/// The claims are one value, and this is above their maximum number with the longest names.
const MAX_VALUE_BYTES: usize = 512 << 20;

/// Reads values in postcard from a stream.
pub struct Decoder<R> {
    from: R,
    buffer: Vec<u8>,
    /// How many bytes of the buffer were decoded.
    used: usize,
    /// How many bytes have left the buffer.
    passed: u64,
}

impl<R: Read> Decoder<R> {
    /// It reads ahead of the values that it returns.
    pub const fn new(from: R) -> Self {
        Decoder { from, buffer: Vec::new(), used: 0, passed: 0 }
    }

    /// Doubles what the buffer has. Returns false at the end of the stream.
    fn fill(&mut self) -> io::Result<bool> {
        self.passed = self.position();
        self.buffer.drain(..self.used);
        self.used = 0;

        let wanted = self.buffer.len().max(READ_BYTES) as u64;
        let received = self.from.by_ref().take(wanted).read_to_end(&mut self.buffer)?;
        Ok(received > 0)
    }

    /// How many bytes were decoded.
    pub const fn position(&self) -> u64 {
        self.passed + self.used as u64
    }

    /// Whether all bytes were decoded.
    pub fn is_at_end(&mut self) -> io::Result<bool> {
        Ok(self.used == self.buffer.len() && !self.fill()?)
    }

    /// The next value.
    pub fn value<T: DeserializeOwned>(&mut self) -> io::Result<T> {
        loop {
            let error = match postcard::take_from_bytes(&self.buffer[self.used..]) {
                Ok((value, rest)) => {
                    self.used = self.buffer.len() - rest.len();
                    return Ok(value);
                }
                Err(error) => DecodeError::from(error),
            };

            // A value has no length prefix, so it is decoded again with more bytes.
            let is_incomplete = error == DecodeError::Incomplete;
            let may_grow = self.buffer.len() - self.used < MAX_VALUE_BYTES;
            if !is_incomplete || !may_grow || !self.fill()? {
                return Err(io::Error::new(io::ErrorKind::InvalidData, error));
            }
        }
    }
}

impl Table {
    /// Copies the table for a snapshot.
    pub fn freeze(&self) -> Frozen {
        let paging = self.tasks.paging();
        let mut frozen = Frozen {
            is_open: self.is_open,
            claims: encode(self).into(),
            queues: None,
            blocks: Vec::new(),
            version_3: Arc::default(),
            version_4: None,
            contents: self.tasks.has_version_7().then(|| self.tasks.contents().clone()),
            version_8: self.tasks.version_8().map(encode).unwrap_or_default().into(),
            fault: paging.fault.clone(),
        };
        for block in paging.blocks() {
            frozen.blocks.push(BlockRow { index: block.index, seed: block.seed, len: block.len });
        }

        if self.has_version_2() {
            frozen.queues = Some(self.tasks.task_maps(|_| true));
            if let Some(version_3) = self.tasks.version_3() {
                frozen.version_3 = encode(&version_3).into();
            }
        }

        if self.tasks.has_version_4() {
            frozen.version_4 = Some(Version4 {
                cursor: self.tasks.events().cursor,
                ranges: self.tasks.range_chunks(),
                claims: self.claim_chunks(|_| true),
                budget: self.tasks.chosen_budget(),
                throttles: self.tasks.saved_throttles(),
                version_5: self.tasks.version_5(),
                version_6: self.tasks.version_6().map(|tasks| (tasks, self.outages.clone()).into()),
            });
        }
        frozen
    }

    /// Reads a whole table of this or an earlier protocol version into memory.
    pub fn decode(bytes: &[u8]) -> io::Result<Table> {
        Table::read(&mut Decoder::new(bytes), None)
    }

    /// Reads a whole table. Its tasks go to `store`, if there is one.
    pub fn read(
        from: &mut Decoder<impl Read>,
        store: Option<Arc<dyn BlockStore>>,
    ) -> io::Result<Table> {
        let mut table = Table::read_claims(from)?;
        if let Some(store) = store {
            table.tasks.store_in(Arc::clone(&store), store.cache_bytes());
        }

        table.read_tasks(from, |table, from, queue, count| {
            for _ in 0..count {
                let part = Part { queue: queue.clone(), tasks: vec![from.value()?] };
                table.tasks.import(part, Duration::ZERO);
                table.tasks.page_out();
                table.tasks.check_store()?;
            }
            Ok(())
        })?;
        table.read_contents(from, &BTreeMap::new(), None)?;
        Ok(table)
    }

    /// Reads what [`Frozen::stored`] has written, and verifies all tasks in the blocks of `store`.
    /// Writes to it only if `may_write`, and only for a whole table.
    pub fn read_stored(
        from: impl Read,
        store: &Arc<dyn BlockStore>,
        may_write: bool,
    ) -> io::Result<Table> {
        let writable = if may_write { Some(Arc::clone(store)) } else { None };
        Table::read_index(from, store, writable, None)
    }

    /// With `damage`, a task or content that cannot be read is noted there, and is no error.
    pub(super) fn read_index(
        from: impl Read,
        store: &Arc<dyn BlockStore>,
        writable: Option<Arc<dyn BlockStore>>,
        mut damage: Option<&mut Damage>,
    ) -> io::Result<Table> {
        let from = &mut Decoder::new(from);
        from.fill()?;
        if !from.buffer.starts_with(&INDEX_MARK) {
            return Table::read(from, writable);
        }
        from.used = INDEX_MARK.len();

        let mut table = Table::read_claims(from)?;
        let mut blocks = BTreeMap::new();
        for BlockRow { index, seed, len } in from.value::<Vec<BlockRow>>()? {
            blocks.insert(index, Arc::new(Block::retained(store, index, seed, len)));
        }

        table.read_tasks(from, |table, from, queue, count| {
            let mut ids = [0_u64; 3];
            let mut previous = 0;
            let mut number: u64 = 0;
            for _ in 0..count {
                let Row::<Task> { events, place } = from.value()?;
                ids = std::array::from_fn(|at| ids[at].wrapping_add_signed(events[at]));
                let [created, reset, last] = ids;
                let events = Events { created, reset, last };

                let (task, place) = match place {
                    RowPlace::Inline(task) => (task.clone(), Place::Memory(task.into())),
                    RowPlace::Block { index, offset, len } => {
                        let block = Arc::clone(blocks.get(&index).ok_or_else(damaged)?);
                        let location = Location { block, offset, len };
                        let task = location.read();
                        if task.is_err()
                            && let Some(damage) = &mut damage
                        {
                            // Its number is lost with its record, so it gets the next free one.
                            number = number.saturating_add(1);
                            let id = location.unverified_id(queue);
                            let lost = Unreadable { queue: queue.clone(), number, previous, id };
                            damage.tasks.push((lost, events));
                            continue;
                        }
                        (task?, Place::Block(location))
                    }
                };

                number = task.number;
                if let Some(damage) = &mut damage
                    && damage.has_content_of(queue, &task)
                {
                    let id = Some(task.spec.id);
                    let lost = Unreadable { queue: queue.clone(), number, previous, id };
                    damage.tasks.push((lost, events));
                    continue;
                }

                previous = number;
                table.tasks.restore_task(queue, &task, place, events);
            }
            Ok(())
        })?;
        table.read_contents(from, &blocks, damage)?;

        if let Some(store) = writable {
            table.tasks.store_in(Arc::clone(&store), store.cache_bytes());
        }
        Ok(table)
    }

    fn read_claims(from: &mut Decoder<impl Read>) -> io::Result<Table> {
        let mut table: Table = from.value()?;

        // Serde has only the fields of version 1, so the later indexes are rebuilt.
        for lease in table.leases.values().filter(|lease| lease.state == ClaimState::Done) {
            *table.done_by_node.entry(lease.holder.node).or_default() += 1;
            table.done += 1;
        }
        let held = table.leases.values().filter(|lease| lease.state != ClaimState::Done);
        table.by_fence = held.map(|lease| (lease.fence, lease.name.clone())).collect();

        table.tasks.forget_removals(table.clock);
        Ok(table)
    }

    /// Reads all that follows the claims. `read_queue` reads so many tasks of one queue.
    fn read_tasks<R: Read>(
        &mut self,
        from: &mut Decoder<R>,
        mut read_queue: impl FnMut(&mut Table, &mut Decoder<R>, &Name, usize) -> io::Result<()>,
    ) -> io::Result<()> {
        // Version 2: the queues with their tasks.
        if !from.is_at_end()? {
            self.is_version_2 = true;
            for _ in 0..from.value::<usize>()? {
                let (name, count) = from.value()?;
                read_queue(self, from, &name, count)?;
            }
        }

        // Version 3: the wall clock, the forgotten tasks, the exclusions and the journal.
        if !from.is_at_end()? {
            self.tasks.restore(from.value()?);
        }

        // Version 4: the events, the budget and the throttles.
        if !from.is_at_end()? {
            self.tasks.events_mut().cursor = from.value()?;
            for _ in 0..from.value::<usize>()? {
                self.import_events(from.value()?);
            }
            self.tasks.set_budget(from.value()?);
            self.tasks.restore_throttles(from.value()?);
        }

        // Version 5: when the limits were changed.
        if !from.is_at_end()? {
            self.tasks.restore_version_5(from.value()?);
        }

        // Version 6: the overdue tasks, the forgotten failures, and when each wait began.
        if !from.is_at_end()? {
            self.tasks.restore_version_6(from.value()?);
            self.outages = from.value()?;
        }

        self.tasks.check_store()
    }

    /// Reads what versions 7 and 8 add, and verifies the contents in `blocks`.
    fn read_contents(
        &mut self,
        from: &mut Decoder<impl Read>,
        blocks: &BTreeMap<u32, Arc<Block>>,
        mut damage: Option<&mut Damage>,
    ) -> io::Result<()> {
        if from.is_at_end()? {
            return Ok(());
        }

        // Without the section of version 4, the next snapshot could not be read.
        if !self.tasks.has_version_4() {
            return Err(damaged());
        }
        self.tasks.enable_version_7();
        for _ in 0..from.value::<usize>()? {
            let (region, content, place): ContentRow = from.value()?;
            let place = match place {
                RowPlace::Inline(bytes) => ContentPlace::Memory(bytes.0),
                RowPlace::Block { index, offset, len } => {
                    let block = Arc::clone(blocks.get(&index).ok_or_else(damaged)?);
                    ContentPlace::Block(Location { block, offset, len })
                }
            };

            match (place.read(), &mut damage) {
                (Ok(_), _) => self.tasks.store_content(&region, content, place),
                (Err(_), Some(damage)) => drop(damage.contents.insert((region, content))),
                (Err(error), None) => return Err(error),
            }
            self.tasks.page_out();
            self.tasks.check_store()?;
        }
        self.tasks.remove_unused_contents();

        if !from.is_at_end()? {
            self.tasks.restore_version_8(from.value()?);
        }
        Ok(())
    }
}
