//! The replicated state of one scope: the current records in each slot of each author, with the
//! data that proves them. Replicas that received the same records in any order hold the same state.
//!
//! ```text
//!   Verified --merge--> authors  floors, convictions, frames
//!                         |
//!                       frames   a header and the part of its Merkle tree that proofs need
//!                         |
//!                       entries  one for each record: bytes, id -> index (above 16 entries)
//!                                                                  pages, keys, tree, lattice hash
//!   repair  <--export-- entries + frames: whole frames or proofs
//!   views   <--read---- entries of a key
//! ```
//!
//! Whether a record is accepted depends only on the record, and on the floor and convictions of its
//! author.

mod ages;
mod author;
mod denials;
mod departed;
mod entry;
pub(crate) mod erasures;
pub(crate) mod forgotten;
mod freezes;
mod ignored;
mod index;
mod keep_lists;
mod keys;
mod listing;
mod read;
mod slot;

use core::ops::RangeInclusive;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use slab::Slab;

use crate::config::Settings;
use crate::crdt::ValueKind;
use crate::crdt::value::Subject;
use crate::crdt::version::Version;
use crate::digest::{Position, Root};
use crate::error::Refused;
use crate::frame::{
    Age, Hash, Kind, Lineage, Record, SignedHeader, Slot, SlotId, Tag, Unverified, Verified,
};
use crate::identity::{Incarnation, NodeId, ScopeId};
use author::{Author, FrameState, HeaderPosition, NEWEST};
use entry::{Content, Entry, is_deletion, rank_in, subject_in};
pub(crate) use ignored::Access;
use index::Index;
pub use read::{Exported, Item};
use slot::Put;

/// The records of one scope.
pub struct Store {
    settings: Arc<Settings>,
    scope: ScopeId,
    /// The secret seed of the hash tables, so that nobody else can choose keys that collide.
    hash_seed: u64,
    authors: Vec<Author>,
    /// The number of vacant elements of `authors`.
    vacant: u32,
    /// The number of departed authors that are kept, and its limit (see [`departed`]).
    departed: u32,
    max_departed: u32,
    /// See [`Store::member_changes`].
    member_changes: u32,
    frames: Slab<FrameState>,
    entries: Slab<Entry>,
    /// `None` up to 16 entries, because a simulated node holds few records and an index takes about
    /// 3 KiB.
    index: Option<Box<Index>>,
    /// For each denied node, the incarnations that are void and the entry of the denial.
    denials: BTreeMap<NodeId, (RangeInclusive<Incarnation>, EntryIx)>,
    /// The erasures, as (erased author, slot group, eraser, entry).
    erasures: BTreeSet<(NodeId, u32, u32, EntryIx)>,
    /// `None` until the first one, because a simulation has many stores without any.
    restrictions: Option<Box<ignored::Restrictions>>,
    root: Option<Root>,
}

/// The result of a merge.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Merged {
    /// The number of records that were stored.
    pub won: u32,
    /// The number of records that were stored already, or are replaced by stored ones.
    pub stale: u32,
    /// The incarnation of the author that was convicted, because the message completed a proof of a
    /// fork.
    pub convicted: Option<Incarnation>,
}

/// What a replica knows about a message before its signature is checked.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Known {
    /// The message contains nothing new.
    Duplicate,
    /// The header was verified before, but the records are new.
    Header(Arc<SignedHeader>),
    /// Neither the header nor the records were verified before.
    Nothing,
}

/// A function that is called with the key of each view that a merge may have changed.
pub type OnChange<'a> = &'a mut dyn FnMut(ValueKind, &[u8]);

/// The index of an entry. It may be reused after the entry is removed.
pub type EntryIx = u32;

const NONE: EntryIx = u32::MAX;

impl Store {
    /// An empty scope. `hash_seed` is secret.
    #[must_use]
    pub fn new(settings: Arc<Settings>, scope: ScopeId, hash_seed: u64) -> Self {
        Store {
            settings,
            scope,
            hash_seed,
            authors: Vec::new(),
            vacant: 0,
            departed: 0,
            max_departed: departed::MAX_DEPARTED,
            member_changes: 0,
            frames: Slab::new(),
            entries: Slab::new(),
            index: None,
            denials: BTreeMap::new(),
            erasures: BTreeSet::new(),
            restrictions: None,
            root: None,
        }
    }

    /// What this replica knows about `message`.
    ///
    /// # Errors
    /// Returns the reason if the message would be refused even with a valid signature.
    pub(crate) fn knows(&self, message: &Unverified) -> Result<Known, Refused> {
        let header = message.header();
        let fields = &header.fields;
        let Some(author) = self.find_author(&fields.author) else { return Ok(Known::Nothing) };
        let who = &self.authors[author as usize];

        if message.tag() == Tag::Conviction {
            let proven = who.proofs().any(|p| p[0].fields.incarnation == fields.incarnation);
            let known = proven || who.identity_convicted();
            return Ok(if known { Known::Duplicate } else { Known::Nothing });
        }

        if let Some(why) = who.refuses(fields.incarnation) {
            return Err(why);
        }
        if (fields.incarnation, fields.seq_end()) <= who.floor() {
            return Err(Refused::Floored);
        }

        let lowest = who.lowest_rank();
        let nothing_new = message
            .encoded_records()
            .all(|(seq, bytes)| !self.may_keep(author, lowest, (fields.incarnation, seq), bytes));

        match self.locate_header(author, header) {
            HeaderPosition::Kept(frame) if *self.frames[frame as usize].header == **header => {
                let state = &self.frames[frame as usize];
                // A rewrite is needed again if an erasure or a denial drops what has replaced it.
                let is_rewrite = |(_, record): (_, Record<'_>)| {
                    Lineage::of(&record.head).is_some_and(|lineage| lineage.rank.is_some())
                };
                // So is any record whose successor an erasure has dropped.
                let complete = message.tag() == Tag::Frame
                    && state.complete
                    && self.erasures_of(&fields.author).next().is_none();
                if nothing_new || (complete && !message.records().any(is_rewrite)) {
                    return Ok(Known::Duplicate);
                }
                Ok(Known::Header(Arc::clone(&state.header)))
            }
            // The same fields with another signature, or a fork.
            HeaderPosition::Kept(_) | HeaderPosition::Forks(_) => Ok(Known::Nothing),
            HeaderPosition::Free(at) => {
                // The frame would be dropped right after the merge.
                let old = at + NEWEST <= who.frames.len();
                Ok(if old && nothing_new { Known::Duplicate } else { Known::Nothing })
            }
        }
    }

    /// Whether a merge may store the unverified record `bytes`.
    fn may_keep(&self, author: u32, lowest: Age, age: Age, bytes: &[u8]) -> bool {
        let stored = self.find_both(author, SlotId::of(bytes));
        if stored.into_iter().flatten().any(|ix| self.age(&self.entries[ix as usize]) == age) {
            return false;
        }

        // The id only decides between equal ages.
        let Some(record) = Record::stored(bytes) else { return false };
        let version = Version::new(age, &[0; 32], record);
        version.rank() >= lowest && self.effect(stored, &version).is_kept
    }

    /// Merges a verified message and appends the entries that changed to `changed`.
    ///
    /// # Errors
    /// Returns the reason if the whole message is refused. Then no record changed.
    ///
    /// # Panics
    /// Panics if the message belongs to another scope.
    pub fn merge(
        &mut self,
        v: &Verified,
        changed: &mut Vec<EntryIx>,
        on: OnChange<'_>,
    ) -> Result<Merged, Refused> {
        let fields = &v.header().fields;
        assert_eq!(fields.scope, self.scope, "the message belongs to this scope");

        if is_purge_without_record(v) {
            return Ok(Merged::default());
        }

        let author = self.author_for(v.header());
        let merged = self.merge_of(author, v, changed, on);
        self.update_departures(author, v, on);
        merged
    }

    fn merge_of(
        &mut self,
        author: u32,
        v: &Verified,
        changed: &mut Vec<EntryIx>,
        on: OnChange<'_>,
    ) -> Result<Merged, Refused> {
        let incarnation = v.header().fields.incarnation;
        let mut merged = Merged::default();

        // A message with a second header is the proof of a fork.
        if let Some(other) = v.other() {
            if self.convict(author, incarnation, [v.header(), other], changed, on) {
                merged.convicted = Some(incarnation);
            }
            return Ok(merged);
        }

        if let Some(why) = self.authors[author as usize].refuses(incarnation) {
            return Err(why);
        }

        match self.note_header(author, v.header()) {
            Ok(frame) => {
                self.merge_records(v, author, frame, &mut merged, changed, on);
                self.advance_head(author, changed, on);
                self.drop_dead_frames(author, frame);
                self.flush_if_many();
            }
            Err(conflicting) => {
                self.convict(author, incarnation, [&conflicting, v.header()], changed, on);
                merged.convicted = Some(incarnation);
            }
        }
        Ok(merged)
    }

    fn merge_records(
        &mut self,
        v: &Verified,
        author: u32,
        frame: u32,
        merged: &mut Merged,
        changed: &mut Vec<EntryIx>,
        on: OnChange<'_>,
    ) {
        let lowest = self.authors[author as usize].lowest_rank();
        let incarnation = v.header().fields.incarnation;
        self.frames[frame as usize].reserve(v.leaves().len());
        let first = changed.len();
        // All slots are looked up before the first record is written, so that the processor can
        // wait for several cache misses at once.
        let destinations: Vec<_> =
            v.leaves().iter().map(|leaf| self.destination(author, v.record_bytes(leaf))).collect();
        let fills_empty_slots = destinations.iter().all(|(entry, ..)| entry.is_none());

        // Merge the newest record first, so that a record overwritten within the same frame is
        // never stored.
        for (leaf, (stored, same_key, subject)) in v.leaves().iter().zip(destinations).rev() {
            let age = (incarnation, v.seq(leaf));
            let put = Put { author, frame, leaf, bytes: v.record_bytes(leaf), age, subject };
            if rank_in(put.bytes, age) >= lowest
                && let Some(entry) = self.put(&put, (stored, same_key), on)
            {
                merged.won += 1;
                changed.push(entry);
            } else {
                merged.stale += 1;
            }
        }
        changed[first..].reverse();

        if let Some(tree) = v.tree() {
            self.frames[frame as usize].set_complete(tree, merged.won > 0);
            // Slots that were overwritten once probably will be again, which needs the tree.
            if fills_empty_slots {
                self.frames[frame as usize].omit_tree();
            }
        }
        self.shrink_frame(frame);
    }

    /// Stores the newest header as the entry HEAD and applies its floor.
    fn advance_head(&mut self, author: u32, changed: &mut Vec<EntryIx>, on: OnChange<'_>) {
        let Some(&newest) = self.authors[author as usize].frames.last() else { return };
        let header = Arc::clone(&self.frames[newest as usize].header);
        let id = header.id(&self.settings.mesh);
        if let Some(entry) = self.put_head(author, newest, id) {
            changed.push(entry);
            self.set_newest(author, header, on);
        }
    }

    /// The first entry in the slot of the record `bytes`, whether that has the same subject, and
    /// the subject.
    fn destination<'a>(
        &self,
        author: u32,
        bytes: &'a [u8],
    ) -> (Option<EntryIx>, bool, Option<Subject<'a>>) {
        let subject = subject_in(bytes);
        let entry = self.find_slot(author, SlotId::of(bytes));

        // Records without a subject may be erasures, which have an index of their own.
        let same_key = match entry.and_then(|ix| self.entries[ix as usize].subject()) {
            Some(stored) => subject == Some(stored),
            None => false,
        };
        (entry, same_key, subject)
    }

    fn add_entry(&mut self, entry: Entry) -> EntryIx {
        if self.entries.capacity() < 8 {
            self.entries.reserve_exact(1);
        }
        let ix = self.entries.insert(entry) as EntryIx;

        self.root = None;
        self.index_insert(ix);
        self.link_erasure(ix);
        ix
    }

    /// Stores the newest header of the author as its entry HEAD; `None` if it is stored already.
    fn put_head(&mut self, author: u32, frame: u32, id: Hash) -> Option<EntryIx> {
        let Some(entry) = self.find_slot(author, Slot::HEAD) else {
            return Some(self.add_marker(author, frame, Slot::HEAD, id, Content::Head));
        };
        let head = &mut self.entries[entry as usize];
        if head.id == id {
            return None;
        }

        self.root = None;
        if let Some(index) = &mut self.index {
            index.changes(entry, head);
        }
        head.id = id;
        head.frame = frame;
        Some(entry)
    }

    fn put_conviction(&mut self, author: u32, at: Position, id: Hash) -> EntryIx {
        self.add_marker(author, NONE, Slot::CONVICTION, id, Content::Conviction(at))
    }

    fn put_denial(&mut self, id: Hash, statement: Box<[u8]>) -> EntryIx {
        self.add_marker(NONE, NONE, Slot::DENIAL, id, Content::Denial(statement))
    }

    fn add_marker(
        &mut self,
        author: u32,
        frame: u32,
        slot: Slot,
        id: Hash,
        content: Content,
    ) -> EntryIx {
        self.add_entry(Entry {
            author,
            frame,
            slot,
            part: 0,
            is_second: false,
            index: 0,
            dirty: false,
            has_dead_key: false,
            id,
            content,
            path: None,
        })
    }

    fn remove_conviction(&mut self, at: Position, author: u32) {
        let found = self.entries.iter().find(|(_, entry)| {
            entry.author == author && entry.is_marker() && entry.position(&self.authors) == at
        });
        if let Some((ix, _)) = found {
            self.remove_entry(ix as EntryIx, &mut |_, _| ());
        }
    }

    /// Removes the entry HEAD of the author if its frame is one of `frames`.
    fn remove_head_of(&mut self, author: u32, frames: &[u32]) {
        if let Some(entry) = self.find_slot(author, Slot::HEAD)
            && frames.contains(&self.entries[entry as usize].frame)
        {
            self.remove_entry(entry, &mut |_, _| ());
        }
    }

    /// Removes an entry. The caller removes it from the list of its frame.
    fn remove_entry(&mut self, entry: EntryIx, on: OnChange<'_>) {
        self.root = None;

        let removed = &self.entries[entry as usize];
        match removed.key() {
            Some((kind, key)) if self.allows(removed.author, Some(key)) => on(kind, key),
            Some(_) => {}
            None => self.report_erased(entry, on),
        }

        self.index_remove(entry);
        self.unlink_erasure(entry);
        let removed = self.entries.remove(entry as usize);
        if removed.slot == Slot::MEMBER {
            self.member_changes = self.member_changes.wrapping_add(1);
        }

        if !removed.is_marker()
            && let Some(second) = self.find_second(removed.author, removed.slot_id())
        {
            self.change_ways(&[second]);
        }
    }

    /// The root over all entries. Two replicas with equal roots hold the same state.
    pub fn root(&mut self) -> Root {
        if let Some(root) = self.root {
            return root;
        }

        self.flush();
        let root = match &self.index {
            Some(index) => index.root(),
            None => index::root_of(&self.entries),
        };
        self.root = Some(root);
        root
    }
}

/// Whether a message voids all earlier records of its author, and brings none that would stay, such
/// as a goodbye. Replicas ignore it, because nothing would ever remove its header.
fn is_purge_without_record(message: &Verified) -> bool {
    let fields = &message.header().fields;
    if fields.floor < (fields.incarnation, fields.seq_lo) || message.other().is_some() {
        return false;
    }

    message.leaves().iter().all(|leaf| {
        rank_in(message.record_bytes(leaf), (fields.incarnation, message.seq(leaf))) < fields.floor
    })
}

#[cfg(test)]
mod tests;
