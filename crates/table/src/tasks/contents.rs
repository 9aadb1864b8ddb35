//! The contents that requests have attached (ADR 0163). Each is stored once, apart from the tasks
//! that name it, so that a change or a scan of a task does not read it. It goes with the last of
//! those tasks.
//!
//! No rule of the table depends on which contents it stores. One that it lacks is a file.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::{fmt, io};

use super::paging::Paging;
use super::{Tasks, adjust};
use crate::blocks::{Block, BlockStore, Fault, Location, NewBlock, damaged};
use crate::protocol::attachments::{CONTENT_PAGE_BYTES, ContentChunk, SharedBytes};
use crate::protocol::attempts::Fingerprint;
use crate::protocol::tasks::{Part, Payload, Task, TaskOp, fingerprint};
use crate::protocol::{PAGE, StoredName, encode, hash_prefix};
use crate::sorted::SortedMap;

/// Where the bytes of a content are.
#[derive(Clone)]
pub(crate) enum ContentPlace {
    Memory(Arc<[u8]>),
    Block(Location),
}

/// The contents that a table stores. A clone shares their memory and their blocks.
#[derive(Clone, Default)]
pub struct Contents {
    by_region: BTreeMap<String, SortedMap<Fingerprint, ContentPlace>>,
    fault: Fault,
}

/// The contents of a table, and what it needs to keep them up to date.
#[derive(Clone, Default)]
pub(super) struct ContentStore {
    contents: Contents,
    /// The sum of their lengths, with the headers of their records.
    bytes: u64,
    /// The sum of the first eight bytes of their fingerprints.
    digest: u64,
    /// Those that have come to the memory since the cache was last written.
    cached: Vec<(String, Fingerprint)>,
    /// Those that may have no reference at the end of the batch.
    unreferenced: Vec<(String, Fingerprint)>,
}

/// Shows which contents there are, wherever they are.
impl fmt::Debug for ContentStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let all = self.contents.clone().into_places();
        f.debug_list().entries(all.map(|(region, content, _)| (region, content))).finish()
    }
}

/// The record of a content in a block is its region, its fingerprint and its bytes.
fn encode_record(region: &str, content: Fingerprint, bytes: &[u8]) -> Vec<u8> {
    let mut record = encode(&(region, content));
    record.extend_from_slice(bytes);
    record
}

fn decode_record(record: &[u8]) -> io::Result<(&str, Fingerprint, &[u8])> {
    let ((region, content), bytes) = postcard::take_from_bytes(record).map_err(|_| damaged())?;
    Ok((region, content, bytes))
}

impl ContentPlace {
    pub(crate) fn read(&self) -> io::Result<Arc<[u8]>> {
        match self {
            ContentPlace::Memory(bytes) => Ok(Arc::clone(bytes)),
            ContentPlace::Block(location) => location.read_with(|record| {
                let (_, _, bytes) = decode_record(record)?;
                Ok(bytes.into())
            }),
        }
    }

    fn len(&self) -> u64 {
        match self {
            ContentPlace::Memory(bytes) => bytes.len() as u64,
            ContentPlace::Block(location) => location.len.get().into(),
        }
    }
}

impl Contents {
    fn place(&self, region: &str, content: Fingerprint) -> Option<&ContentPlace> {
        self.by_region.get(region)?.get(&content)
    }

    /// Whether it has the content with this hash.
    pub fn contains(&self, region: &str, hash: &[u8; 32]) -> bool {
        self.place(region, fingerprint(hash)).is_some()
    }

    /// The bytes of a content. They come from a leader, so they are checked against their name.
    pub fn get(&self, region: &str, name: &StoredName) -> Option<Arc<[u8]>> {
        let bytes = self.load(self.place(region, fingerprint(&name.hash))?)?;
        name.is_name_of(&bytes).then_some(bytes)
    }

    /// Attaches the contents that `task` names, for a table that may lack them.
    pub fn attach_to(&self, region: &str, task: &mut Task) {
        for payload in task.payloads_mut() {
            if let Some(bytes) = payload.stored().and_then(|name| self.get(region, &name)) {
                payload.attach(bytes);
            }
        }
    }

    /// Takes over those contents of `source` that the tasks of `part` name. They stay readable
    /// here after the table has removed them.
    pub fn pin_from(&mut self, source: &Contents, Part { queue, tasks }: &Part) {
        for name in tasks.iter().flat_map(Task::stored) {
            let content = fingerprint(&name.hash);
            if let Some(place) = source.place(&queue.region, content) {
                let places = self.by_region.entry(queue.region.clone()).or_default();
                places.insert(content, place.clone());
            }
        }
    }

    /// A content that cannot be read is missing, and the table has a fault from then on.
    pub(crate) fn load(&self, place: &ContentPlace) -> Option<Arc<[u8]>> {
        let bytes = self.fault.note(place.read());
        if let (None, ContentPlace::Block(location)) = (&bytes, place) {
            location.report_fault();
        }
        bytes
    }

    pub(crate) fn len(&self) -> usize {
        self.by_region.values().map(SortedMap::len).sum()
    }

    pub(crate) fn regions(&self) -> impl Iterator<Item = &str> {
        self.by_region.keys().map(String::as_str)
    }

    /// All contents, each with its region.
    pub(crate) fn into_places(self) -> impl Iterator<Item = (String, Fingerprint, ContentPlace)> {
        self.by_region.into_iter().flat_map(|(region, places)| {
            places.into_entries().map(move |(content, place)| (region.clone(), content, place))
        })
    }

    /// The contents of `regions`, in chunks that fit into a message.
    pub(crate) fn chunks(&self, regions: &[&str]) -> impl Iterator<Item = ContentChunk> + use<> {
        let mut wanted = self.clone();
        wanted.by_region.retain(|region, _| regions.contains(&region.as_str()));
        let reader = wanted.clone();
        let mut places = wanted.into_places().peekable();

        std::iter::from_fn(move || {
            let region = places.peek()?.0.clone();
            let mut contents = Vec::new();
            let mut bytes = 0;
            while let Some((_, content, place)) = places.next_if(|(next_region, _, place)| {
                *next_region == region && bytes + place.len() <= CONTENT_PAGE_BYTES as u64
            }) {
                bytes += place.len();
                contents.push((content, SharedBytes(reader.load(&place)?)));
            }
            (!contents.is_empty()).then_some(ContentChunk { region, contents })
        })
    }
}

impl ContentStore {
    /// Adds a content, or moves it to another place.
    fn put(
        &mut self,
        region: &str,
        content: Fingerprint,
        place: ContentPlace,
        paging: &mut Paging,
    ) {
        self.remove(region, content, paging);
        self.count(content, &place, true, paging);
        if matches!(place, ContentPlace::Memory(_)) && paging.has_store() {
            self.cached.push((region.into(), content));
        }

        self.contents.fault = paging.fault.clone();
        self.contents.by_region.entry(region.into()).or_default().insert(content, place);
    }

    fn remove(&mut self, region: &str, content: Fingerprint, paging: &mut Paging) {
        let Some(places) = self.contents.by_region.get_mut(region) else { return };
        let Some(place) = places.remove(&content) else { return };
        if places.is_empty() {
            self.contents.by_region.remove(region);
        }
        self.count(content, &place, false, paging);
    }

    fn count(
        &mut self,
        content: Fingerprint,
        place: &ContentPlace,
        is_in: bool,
        paging: &mut Paging,
    ) {
        paging.count_content(place, is_in);
        adjust(&mut self.bytes, place.len(), is_in);

        let prefix = hash_prefix(&content);
        self.digest =
            if is_in { self.digest.wrapping_add(prefix) } else { self.digest.wrapping_sub(prefix) };
    }

    /// Notes that the last reference to a content has gone. A change of a task restores it.
    pub(super) fn note_unreferenced(&mut self, region: &str, content: Fingerprint) {
        if self.contents.place(region, content).is_some() {
            self.unreferenced.push((region.into(), content));
        }
    }

    /// Moves the contents that are still in `block` to the memory.
    pub(super) fn read_into_cache(&mut self, block: &Block, paging: &mut Paging) -> io::Result<()> {
        block.for_each_record(|offset, record| {
            let (region, content, bytes) = decode_record(record)?;
            // A record is outdated unless the place of its content still points to it.
            if let Some(ContentPlace::Block(location)) = self.contents.place(region, content)
                && location.block.index == block.index
                && location.offset == offset
            {
                self.put(region, content, ContentPlace::Memory(bytes.into()), paging);
            }
            Ok(())
        })
    }

    /// Moves the contents in memory to blocks of their own.
    pub(super) fn write_cache(
        &mut self,
        store: &Arc<dyn BlockStore>,
        paging: &mut Paging,
    ) -> io::Result<()> {
        let mut block = NewBlock::default();
        let mut in_block = Vec::new();
        for (region, content) in std::mem::take(&mut self.cached) {
            let Some(ContentPlace::Memory(bytes)) = self.contents.place(&region, content) else {
                continue;
            };

            let record = encode_record(&region, content, bytes);
            if !block.push(&record) {
                let locations = std::mem::take(&mut block).write(store)?;
                self.move_to_block(std::mem::take(&mut in_block), locations, paging);
                if !block.push(&record) {
                    // No request is longer than a block. Such a content would stay in memory.
                    continue;
                }
            }
            in_block.push((region, content));
        }

        let locations = block.write(store)?;
        self.move_to_block(in_block, locations, paging);
        Ok(())
    }

    fn move_to_block(
        &mut self,
        contents: Vec<(String, Fingerprint)>,
        locations: Vec<Location>,
        paging: &mut Paging,
    ) {
        for ((region, content), location) in contents.into_iter().zip(locations) {
            self.put(&region, content, ContentPlace::Block(location), paging);
        }
    }

    /// Lists the contents in memory anew. A table without a block store keeps no such list.
    pub(super) fn list_cached(&mut self) {
        self.cached.clear();
        for (region, content, place) in self.contents.clone().into_places() {
            if matches!(place, ContentPlace::Memory(_)) {
                self.cached.push((region, content));
            }
        }
    }

    /// Drops the removed contents from the list of those in memory. Short-lived ones never fill
    /// the cache, so no write would empty that list.
    fn prune_cached(&mut self) {
        if self.cached.len() > 2 * self.contents.len() + PAGE {
            let contents = &self.contents;
            self.cached.retain(|(region, content)| contents.place(region, *content).is_some());
            self.cached.sort_unstable();
            self.cached.dedup();
        }
    }
}

impl Tasks {
    /// The contents that the table stores itself.
    pub const fn contents(&self) -> &Contents {
        &self.totals.content_store.contents
    }

    /// About how many bytes they take. They do not count against the budget.
    pub const fn content_bytes(&self) -> u64 {
        self.totals.content_store.bytes
    }

    /// Changes with the set of contents that tasks refer to and that are files; `None` if it is
    /// empty.
    pub fn files_digest(&self) -> Option<u64> {
        let in_use: usize = self.totals.in_use.values().map(SortedMap::len).sum();
        if in_use == self.contents().len() {
            return None;
        }
        Some(self.totals.in_use_digest.wrapping_sub(self.totals.content_store.digest))
    }

    /// Takes the attached contents out of `op`, which then has only their names.
    pub(crate) fn store_attachments(&mut self, region: &str, op: &mut TaskOp) {
        for payload in op.payloads_mut() {
            if let Some(bytes) = payload.detach() {
                self.store_content(region, payload.fingerprint(), ContentPlace::Memory(bytes));
            }
        }
    }

    /// Stores those bodies, results and checkpoints of `part` that `find` has, while the quota has
    /// room. This is for the table of a backup, before a new group imports it.
    pub fn add_contents_of(
        &mut self,
        Part { queue, tasks }: &Part,
        find: impl Fn(&StoredName) -> io::Result<Option<Arc<[u8]>>>,
    ) -> io::Result<()> {
        for name in tasks.iter().flat_map(Task::payloads).filter_map(Payload::stored) {
            if name.fits_log()
                && !self.contents().contains(&queue.region, &name.hash)
                && self.has_room_for_contents(name.size)
                && let Some(bytes) = find(&name)?
            {
                let place = ContentPlace::Memory(bytes);
                self.store_content(&queue.region, fingerprint(&name.hash), place);
                self.page_out();
            }
        }
        self.check_store()
    }

    /// Stores a content until the end of the batch, and from then on while a task refers to it.
    pub(crate) fn store_content(
        &mut self,
        region: &str,
        content: Fingerprint,
        place: ContentPlace,
    ) {
        let is_used = self.uses(region, content);
        let store = &mut self.totals.content_store;
        if store.contents.place(region, content).is_some() {
            return;
        }

        store.put(region, content, place, &mut self.totals.paging);
        if !is_used {
            store.note_unreferenced(region, content);
        }
    }

    pub(crate) fn remove_unused_contents(&mut self) {
        let unreferenced = std::mem::take(&mut self.totals.content_store.unreferenced);
        if unreferenced.is_empty() {
            return;
        }

        for (region, content) in unreferenced {
            if !self.uses(&region, content) {
                self.totals.content_store.remove(&region, content, &mut self.totals.paging);
            }
        }
        self.totals.content_store.prune_cached();
    }

    /// The answer to a query for `wanted` contents of `region`.
    pub(super) fn content_page(
        &self,
        region: &str,
        wanted: &[Fingerprint],
    ) -> Vec<Option<SharedBytes>> {
        let contents = self.contents();
        let mut page = Vec::new();
        let mut bytes = 0;
        for content in wanted.iter().take(PAGE) {
            let found = contents.place(region, *content).and_then(|place| contents.load(place));
            bytes += found.as_ref().map_or(0, |found| found.len());
            if bytes > CONTENT_PAGE_BYTES {
                break;
            }
            page.push(found.map(SharedBytes));
        }
        page
    }

    /// Fails if the table stores a content that no task refers to.
    pub(super) fn check_contents(&self) -> Result<(), String> {
        let mut bytes = 0;
        for (region, content, place) in self.contents().clone().into_places() {
            if !self.uses(&region, content) {
                return Err(format!("no task refers to the content {content:?}"));
            }
            bytes += place.len();
        }

        if bytes != self.content_bytes() {
            return Err(format!("the contents have {bytes} bytes, not {}", self.content_bytes()));
        }
        Ok(())
    }
}
