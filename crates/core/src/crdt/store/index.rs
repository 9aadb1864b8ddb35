//! The index of a scope with more than 16 entries: hash tables by author, page and key, the digest
//! tree and the lattice hash. The digests are updated when a root or a range is read. Until then
//! each changed entry is listed with the id that the digests contain, so that a slot which changes
//! ten times between two rounds costs one update.
//!
//! A page is a group of 16 neighbouring slots of one author. An author often writes the same few
//! slots, so that the records of a frame lie on few pages: one lookup finds a page, and the lattice
//! hash changes once for a page and not once for a record (docs/adr/0018).
//!
//! ```text
//!   (author, slot / 16) --table--> One(entry)              the only record of its page
//!                             `--> Many(page) [e e . e ..]  an entry for each slot
//!                                     `--> element: BLAKE3 over the ids of the sixteen slots
//! ```
//!
//! The elements of the lattice hash are the pages, the convictions and the denials. If a page holds
//! one record, the id of the record is the element.

use hashbrown::HashTable;
use slab::Slab;

use super::author::Author;
use super::keys::Keys;
use super::{Entry, EntryIx, Hash, NONE, NodeId, Root, Store};
use crate::digest::lthash::LtHash;
use crate::digest::{PageIds, SLOTS_OF_PAGE, Tree, page_elements};
use crate::rng::mix;

/// The index is built when a scope has more entries than this.
const MAX_UNINDEXED: usize = 16;
/// The digests are updated after a merge once this many changes are pending.
pub(super) const MAX_CHANGES: usize = 4_096;

pub(super) struct Index {
    authors: HashTable<u32>,
    pub(super) pages: Pages,
    pub(super) keys: Keys,
    pub(super) tree: Tree,
    /// The changed entries, each with the id that the digests contain.
    dirty: Vec<(EntryIx, Option<Hash>)>,
}

fn author_hash(id: &NodeId, seed: u64) -> u64 {
    let mut first = [0; 8];
    first.copy_from_slice(&id.0[..8]);
    mix(u64::from_le_bytes(first) ^ seed)
}

impl Index {
    #[cfg(test)]
    pub(super) fn waiting(&self) -> usize {
        self.dirty.len()
    }

    pub(super) fn find_author(&self, id: &NodeId, authors: &[Author], seed: u64) -> Option<u32> {
        self.authors.find(author_hash(id, seed), |&a| authors[a as usize].id() == id).copied()
    }

    pub(super) fn add_author(&mut self, author: u32, authors: &[Author], seed: u64) {
        let hash = author_hash(authors[author as usize].id(), seed);
        self.authors.insert_unique(hash, author, |&a| author_hash(authors[a as usize].id(), seed));
    }

    pub(super) fn remove_author(&mut self, author: u32, authors: &[Author], seed: u64) {
        let hash = author_hash(authors[author as usize].id(), seed);
        if let Ok(place) = self.authors.find_entry(hash, |&a| a == author) {
            place.remove();
        }
    }

    pub(super) fn changes(&mut self, ix: EntryIx, entry: &mut Entry) {
        if !entry.dirty {
            entry.dirty = true;
            self.dirty.push((ix, Some(entry.id)));
        }
    }

    fn flush(&mut self, entries: &mut Slab<Entry>, authors: &[Author]) {
        for (ix, old) in &self.dirty {
            let entry = &mut entries[*ix as usize];
            entry.dirty = false;

            let new = &entry.id;
            let at = entry.position(authors);
            match old {
                None => self.tree.insert(at, new, *ix),
                Some(old) => {
                    let found = self.tree.replace(at, old, new);
                    assert!(found, "the tree contains the id that was listed with the change");
                }
            }
        }

        self.pages.changed(&self.dirty, entries);
        self.dirty.clear();
    }

    pub(super) fn root(&self) -> Root {
        self.pages.root()
    }
}

impl Store {
    /// Updates the digests with all changes.
    pub fn flush(&mut self) {
        if let Some(index) = &mut self.index {
            index.flush(&mut self.entries, &self.authors);
        }
    }

    pub(super) fn index_insert(&mut self, ix: EntryIx) {
        let Some(index) = &self.index else {
            if self.entries.len() > MAX_UNINDEXED {
                self.build_index();
            }
            return;
        };

        // Before a second record joins a page, the lattice hash must contain the newest id of the
        // first.
        let entry = &self.entries[ix as usize];
        let is_marker = entry.is_marker();
        if !is_marker
            && let Some(lone) = index.pages.lone_entry(entry, &self.entries)
            && self.entries[lone as usize].dirty
        {
            self.flush();
        }

        let Some(index) = &mut self.index else { return };
        self.entries[ix as usize].dirty = true;
        index.dirty.push((ix, None));
        if !is_marker {
            index.pages.insert(ix, &self.entries);
        }
        self.link_key(ix);
    }

    /// Updates the digests if many changes are pending. One merge adds a few hundred at most.
    pub(super) fn flush_if_many(&mut self) {
        if self.index.as_ref().is_some_and(|index| index.dirty.len() >= MAX_CHANGES) {
            self.flush();
        }
    }

    fn build_index(&mut self) {
        let mut index = Box::new(Index {
            authors: HashTable::new(),
            pages: Pages::new(self.hash_seed),
            keys: Keys::default(),
            tree: Tree::default(),
            dirty: Vec::new(),
        });
        for (number, author) in self.authors.iter().enumerate() {
            if !author.is_vacant() {
                index.add_author(number as u32, &self.authors, self.hash_seed);
            }
        }
        self.index = Some(index);

        let entries: Vec<EntryIx> = self.all_entries().collect();
        for entry in entries {
            self.index_insert(entry);
        }
    }

    pub(super) fn index_remove(&mut self, ix: EntryIx) {
        self.unlink_key(ix);

        // The entry is removed from the digests by its id, so they must contain the newest one.
        if self.entries[ix as usize].dirty {
            self.flush();
        }

        let Some(index) = &mut self.index else { return };
        let entry = &self.entries[ix as usize];
        index.tree.remove(entry.position(&self.authors), &entry.id);
        index.pages.remove(ix, &self.entries);
    }
}

const SLOTS: usize = SLOTS_OF_PAGE as usize;
/// The number of pages that are hashed in one SIMD batch.
const GROUP: usize = 16;

/// The records of one page.
#[derive(Clone, Copy, PartialEq, Eq)]
enum PageRef {
    One(EntryIx),
    Many(u32),
}

struct Page {
    author: u32,
    number: u16,
    /// Whether an entry changed since the element was computed.
    touched: bool,
    /// The element that the lattice hash contains for this page.
    element: Hash,
    entries: [EntryIx; SLOTS],
}

/// The slots of all authors, and the lattice hash over their pages.
pub(super) struct Pages {
    table: HashTable<PageRef>,
    pages: Slab<Page>,
    touched: Vec<u32>,
    set: LtHash,
    seed: u64,
}

/// The author and the number of the page that holds `entry`.
fn page_of(entry: &Entry) -> (u32, u16) {
    let (number, _) = entry.on_page();
    (entry.author, number)
}

/// The root over the entries of a small scope, which has no index.
pub(super) fn root_of(entries: &Slab<Entry>) -> Root {
    let mut set = LtHash::default();
    let mut records: Vec<&Entry> = Vec::new();
    for (_, entry) in entries {
        if entry.is_marker() {
            set.add(&entry.id);
        } else {
            records.push(entry);
        }
    }

    records.sort_unstable_by_key(|entry| page_of(entry));
    for page in records.chunk_by(|a, b| page_of(a) == page_of(b)) {
        let mut ids = PageIds::default();
        for entry in page {
            let (_, at) = entry.on_page();
            ids[at] = entry.id;
        }
        page_elements(&[ids], |_, element| set.add(element));
    }
    set.root()
}

impl Pages {
    /// An empty table. `seed` is secret, so that nobody else can choose keys that collide.
    pub(super) fn new(seed: u64) -> Self {
        Pages {
            table: HashTable::new(),
            pages: Slab::new(),
            touched: Vec::new(),
            set: LtHash::default(),
            seed,
        }
    }

    fn hash(&self, author: u32, number: u16) -> u64 {
        mix(((u64::from(author) << 16) | u64::from(number)) ^ self.seed)
    }

    fn place(&self, page_ref: PageRef, entries: &Slab<Entry>) -> (u32, u16) {
        match page_ref {
            PageRef::One(ix) => page_of(&entries[ix as usize]),
            PageRef::Many(page) => {
                let page = &self.pages[page as usize];
                (page.author, page.number)
            }
        }
    }

    fn page_ref(&self, author: u32, number: u16, entries: &Slab<Entry>) -> Option<PageRef> {
        let hash = self.hash(author, number);
        self.table.find(hash, |page| self.place(*page, entries) == (author, number)).copied()
    }

    pub(super) fn find(
        &self,
        author: u32,
        (number, at): (u16, usize),
        entries: &Slab<Entry>,
    ) -> Option<EntryIx> {
        match self.page_ref(author, number, entries)? {
            PageRef::One(ix) if entries[ix as usize].on_page().1 == at => Some(ix),
            PageRef::One(_) => None,
            PageRef::Many(page) => {
                let ix = self.pages[page as usize].entries[at];
                if ix == NONE { None } else { Some(ix) }
            }
        }
    }

    /// The entry that is alone on the page of `new`. Before another record is added to this page,
    /// the lattice hash must contain the newest id of this entry.
    pub(super) fn lone_entry(&self, new: &Entry, entries: &Slab<Entry>) -> Option<EntryIx> {
        match self.page_ref(new.author, new.on_page().0, entries)? {
            PageRef::One(ix) => Some(ix),
            PageRef::Many(_) => None,
        }
    }

    /// Adds the entry `ix`. The lattice hash is updated by the next call of [`Pages::changed`], and
    /// must already contain the newest id of an entry that was alone on the page
    /// ([`Pages::lone_entry`]).
    pub(super) fn insert(&mut self, ix: EntryIx, entries: &Slab<Entry>) {
        let entry = &entries[ix as usize];
        let author = entry.author;
        let (number, at) = entry.on_page();

        match self.page_ref(author, number, entries) {
            Some(PageRef::Many(page)) => self.pages[page as usize].entries[at] = ix,
            Some(PageRef::One(lone_entry)) => {
                let other = &entries[lone_entry as usize];
                let (_, other_at) = other.on_page();
                let mut both = [NONE; SLOTS];
                both[other_at] = lone_entry;
                both[at] = ix;

                let element = other.id;
                let page = Page { author, number, touched: false, element, entries: both };
                let page = PageRef::Many(self.pages.insert(page) as u32);
                let hash = self.hash(author, number);
                match self.table.find_mut(hash, |listed| *listed == PageRef::One(lone_entry)) {
                    Some(page_ref) => *page_ref = page,
                    None => unreachable!("the entry was found at this place"),
                }
            }
            None => {
                let hash = self.hash(author, number);

                // The table is moved out, because the function that rehashes it borrows `self`.
                let mut table = core::mem::take(&mut self.table);
                table.insert_unique(hash, PageRef::One(ix), |page_ref| {
                    let (author, number) = self.place(*page_ref, entries);
                    self.hash(author, number)
                });
                self.table = table;
            }
        }
    }

    /// Removes the entry `ix`. The lattice hash must contain its newest id.
    pub(super) fn remove(&mut self, ix: EntryIx, entries: &Slab<Entry>) {
        let entry = &entries[ix as usize];
        if entry.is_marker() {
            self.set.remove(&entry.id);
            return;
        }

        let (number, at) = entry.on_page();
        if let Some(PageRef::Many(page)) = self.page_ref(entry.author, number, entries) {
            self.pages[page as usize].entries[at] = NONE;
            self.touch(page);
        } else {
            self.set.remove(&entry.id);
            self.leave_table(entry.author, number, PageRef::One(ix));
        }
    }

    fn leave_table(&mut self, author: u32, number: u16, page_ref: PageRef) {
        let hash = self.hash(author, number);
        let Ok(place) = self.table.find_entry(hash, |listed| *listed == page_ref) else {
            unreachable!("the table lists every page");
        };
        place.remove();
    }

    fn touch(&mut self, page: u32) {
        if !self.pages[page as usize].touched {
            self.pages[page as usize].touched = true;
            self.touched.push(page);
        }
    }

    /// Updates the lattice hash with changed entries, each listed with the id that it contains.
    pub(super) fn changed(&mut self, changes: &[(EntryIx, Option<Hash>)], entries: &Slab<Entry>) {
        for (ix, old) in changes {
            let entry = &entries[*ix as usize];
            let (author, number) = page_of(entry);
            if let Some(PageRef::Many(page)) = self.page_ref(author, number, entries)
                && !entry.is_marker()
            {
                self.touch(page);
            } else if let Some(old) = old {
                self.set.replace(old, &entry.id);
            } else {
                self.set.add(&entry.id);
            }
        }

        let touched = core::mem::take(&mut self.touched);
        for group in touched.chunks(GROUP) {
            self.refresh(group, entries);
        }
    }

    /// Computes the elements of at most [`GROUP`] pages and removes the empty ones.
    fn refresh(&mut self, group: &[u32], entries: &Slab<Entry>) {
        let mut ids = [PageIds::default(); GROUP];
        for (ids, &page) in ids.iter_mut().zip(group) {
            for (&ix, id) in self.pages[page as usize].entries.iter().zip(ids) {
                if ix != NONE {
                    *id = entries[ix as usize].id;
                }
            }
        }

        page_elements(&ids[..group.len()], |n, element| {
            let page = &mut self.pages[group[n] as usize];
            page.touched = false;
            let before = core::mem::replace(&mut page.element, *element);
            if before != *element {
                self.set.replace(&before, element);
            }
        });

        // `page_elements` skips empty pages, so only these are still marked.
        for &page in group {
            if self.pages[page as usize].touched {
                let gone = self.pages.remove(page as usize);
                self.set.remove(&gone.element);
                self.leave_table(gone.author, gone.number, PageRef::Many(page));
            }
        }
    }

    pub(super) fn root(&self) -> Root {
        self.set.root()
    }

    /// Asserts that the table and the pages match the entries, and that no page's element is stale.
    #[cfg(test)]
    pub(super) fn check(&self, entries: &Slab<Entry>) {
        let records: Vec<&Entry> =
            entries.iter().map(|(_, e)| e).filter(|e| !e.is_marker()).collect();
        let mut places: Vec<_> = records.iter().map(|e| (e.author, e.on_page().0)).collect();
        places.sort_unstable();
        places.dedup();
        assert_eq!(self.table.len(), places.len(), "the table lists each page once");
        let many =
            self.table.iter().filter(|page_ref| matches!(page_ref, PageRef::Many(_))).count();
        assert_eq!((self.pages.len(), self.touched.len()), (many, 0));
        for (_, page) in &self.pages {
            assert!(!page.touched && page.entries.iter().any(|&ix| ix != NONE), "no page is empty");
        }
    }
}
