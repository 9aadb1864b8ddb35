//! The records of one slot: usually one, and two after its author's disk has gone back in time
//! ([`version`](crate::crdt::version)). The newer one is the *first*, and has the slot's position
//! in the digests. The *second* lies on a page of its own.

use super::entry::{Content, Entry, KIND_OFFSET, lineage_in};
use super::{Age, EntryIx, Hash, NodeId, OnChange, Record, SlotId, Store, Subject};
use crate::crdt::LiveRecord;
use crate::crdt::version::Version;
use crate::frame::{Leaf, Verified};

/// A verified record that is about to be put into its slot.
pub(super) struct Put<'a> {
    pub(super) author: u32,
    pub(super) frame: u32,
    pub(super) leaf: &'a Leaf,
    pub(super) bytes: &'a [u8],
    pub(super) age: Age,
    pub(super) subject: Option<Subject<'a>>,
}

impl Put<'_> {
    /// The Merkle path that came with the record, if any.
    fn path(&self) -> Option<Box<[Hash]>> {
        if self.leaf.path.is_empty() { None } else { Some(self.leaf.path.clone()) }
    }
}

/// What the merge of a record would do to its slot.
#[derive(Clone, Copy, Default)]
pub(crate) struct Effect {
    /// Whether the record is new and would be stored.
    pub(crate) is_kept: bool,
    /// The stored record that replaces it, if any.
    pub(crate) replaced_by: Option<EntryIx>,
    /// The stored records that it replaces.
    pub(crate) replaces: [Option<EntryIx>; 2],
    /// The stored record that would be the third, and so be dropped without a successor.
    pub(crate) pushes_out: Option<EntryIx>,
}

impl Effect {
    pub(crate) fn dropped(&self) -> impl Iterator<Item = EntryIx> + use<> {
        self.replaces.into_iter().flatten().chain(self.pushes_out)
    }
}

impl Store {
    /// The first record of a slot, or the author's newest header.
    pub(super) fn find_slot(&self, author: u32, slot: impl Into<SlotId>) -> Option<EntryIx> {
        self.find_on_page(author, slot.into().on_page())
    }

    pub(super) fn find_second(&self, author: u32, slot: SlotId) -> Option<EntryIx> {
        if !self.authors[author as usize].has_seconds {
            return None;
        }
        self.find_on_page(author, slot.on_second_page())
    }

    pub(super) fn find_both(&self, author: u32, slot: SlotId) -> [Option<EntryIx>; 2] {
        [self.find_slot(author, slot), self.find_second(author, slot)]
    }

    fn find_on_page(&self, author: u32, place: (u16, usize)) -> Option<EntryIx> {
        if let Some(index) = &self.index {
            return index.pages.find(author, place, &self.entries);
        }

        for (ix, entry) in &self.entries {
            if entry.author == author && entry.on_page() == place && !entry.is_marker() {
                return Some(ix as EntryIx);
            }
        }
        None
    }

    /// The entries of a slot, the newer one first.
    pub(crate) fn entries_in(&self, author: &NodeId, slot: SlotId) -> [Option<EntryIx>; 2] {
        self.find_author(author).map_or([None; 2], |author| self.find_both(author, slot))
    }

    /// Their records.
    pub(crate) fn records_in(
        &self,
        author: &NodeId,
        slot: SlotId,
    ) -> impl Iterator<Item = LiveRecord<'_>> + use<'_> {
        self.entries_in(author, slot).into_iter().flatten().filter_map(|ix| self.live_record(ix))
    }

    /// Whether a slot of `author` has had two records at this replica.
    pub(crate) fn has_seconds(&self, author: &NodeId) -> bool {
        self.find_author(author).is_some_and(|author| self.authors[author as usize].has_seconds)
    }

    pub(crate) fn is_second(&self, ix: EntryIx) -> bool {
        self.entries[ix as usize].is_second
    }

    pub(super) fn age(&self, record: &Entry) -> Age {
        self.frames[record.frame as usize].age(record.index)
    }

    /// `None` for an entry that is no record.
    pub(super) fn version(&self, ix: EntryIx) -> Option<Version<'_>> {
        let entry = &self.entries[ix as usize];
        Some(Version::new(self.age(entry), &entry.id, Record::stored(entry.bytes())?))
    }

    /// What merging this record of `message` would do now.
    pub(crate) fn effect_of(&self, message: &Verified, leaf: &Leaf) -> Effect {
        let stored = self.entries_in(&message.header().fields.author, message.slot(leaf));
        let age = (message.header().fields.incarnation, message.seq(leaf));
        match message.record(leaf) {
            Some(record) => self.effect(stored, &Version::new(age, &leaf.id, record)),
            None => Effect::default(),
        }
    }

    pub(super) fn effect(&self, stored: [Option<EntryIx>; 2], new: &Version<'_>) -> Effect {
        let mut effect = Effect::default();
        let mut newer = 0;
        let mut staying = 0;

        for (way, ix) in stored.into_iter().enumerate() {
            let Some(old) = ix.and_then(|ix| self.version(ix)) else { continue };
            if new.replaces(&old) {
                effect.replaces[way] = ix;
                continue;
            }
            if old.replaces(new) {
                return Effect { replaced_by: ix, ..Effect::default() };
            }

            if old.is_newer_than(new) {
                newer += 1;
            } else if !new.is_newer_than(&old) {
                // This very record is stored.
                return Effect::default();
            }
            staying += 1;
        }

        effect.is_kept = newer < 2;
        if effect.is_kept && staying == 2 {
            effect.pushes_out = stored[1];
        }
        effect
    }

    /// Stores a record, unless its slot has no place for it. `first` is the result of an earlier
    /// [`Store::find_slot`], and `same_key` whether that entry had the record's subject.
    pub(super) fn put(
        &mut self,
        put: &Put<'_>,
        (first, same_key): (Option<EntryIx>, bool),
        on: OnChange<'_>,
    ) -> Option<EntryIx> {
        // Another record of the same message may have filled or changed the slot meanwhile.
        let slot = SlotId::of(put.bytes);
        let (stored, same_key) = match first {
            Some(ix) if !self.authors[put.author as usize].has_seconds => {
                let old = &self.entries[ix as usize];
                let is_unchanged = old.frame != put.frame;
                ([first, None], same_key && (is_unchanged || old.subject() == put.subject))
            }
            _ => (self.find_both(put.author, slot), false),
        };

        let entry = match first {
            Some(ix) if same_key && self.is_decided_by_age(ix, put) => {
                if put.age <= self.age(&self.entries[ix as usize]) {
                    return None;
                }
                self.supersede(ix, put, same_key, on);
                ix
            }
            _ => self.put_by_version(put, stored, same_key, on)?,
        };
        self.root = None;

        match put.subject {
            Some(Subject { kind, key, .. }) if self.allows(put.author, Some(key)) => on(kind, key),
            Some(_) => {}
            None => self.report_erased(entry, on),
        }
        Some(entry)
    }

    /// Whether of two records of one subject, the later simply replaces the earlier. That is the
    /// usual overwrite, for which neither has to be decoded.
    fn is_decided_by_age(&self, stored: EntryIx, put: &Put<'_>) -> bool {
        let old = &self.entries[stored as usize];
        let (age, lineage) = (self.age(old), lineage_in(put.bytes));
        age.0 == put.age.0
            && age.1 != put.age.1
            && old.bytes()[KIND_OFFSET] == put.bytes[KIND_OFFSET]
            && lineage_in(old.bytes()) == lineage
            && lineage.is_none_or(|lineage| lineage.rank.is_none())
    }

    fn put_by_version(
        &mut self,
        put: &Put<'_>,
        stored: [Option<EntryIx>; 2],
        same_key: bool,
        on: OnChange<'_>,
    ) -> Option<EntryIx> {
        let slot = SlotId::of(put.bytes);
        if stored[0].is_none() {
            return Some(self.add_record(put, slot, false));
        }

        let version = Version::new(put.age, &put.leaf.id, Record::stored(put.bytes)?);
        let effect = self.effect(stored, &version);
        if !effect.is_kept {
            return None;
        }

        let mut dropped = effect.dropped();
        let entry = match dropped.next() {
            Some(entry) => {
                self.supersede(entry, put, same_key, on);
                entry
            }
            None => self.add_record(put, slot, true),
        };
        for other in dropped {
            self.release(other);
            self.remove_entry(other, on);
        }
        self.sort_slot(put.author, slot);
        Some(entry)
    }

    fn add_record(&mut self, put: &Put<'_>, slot: SlotId, is_second: bool) -> EntryIx {
        self.authors[put.author as usize].has_seconds |= is_second;
        let entry = self.add_entry(Entry {
            author: put.author,
            frame: put.frame,
            slot: slot.number(),
            part: slot.part(),
            is_second,
            index: put.leaf.index,
            dirty: false,
            has_dead_key: false,
            id: put.leaf.id,
            content: Content::Record(put.bytes.into()),
            path: put.path(),
        });
        self.frames[put.frame as usize].add(put.leaf.index, entry);
        entry
    }

    fn supersede(&mut self, entry: EntryIx, put: &Put<'_>, same_key: bool, on: OnChange<'_>) {
        // The record is added before the old one is released, because a frame without live records
        // is dropped.
        self.frames[put.frame as usize].add(put.leaf.index, entry);

        if !same_key {
            // Before the release, which may drop the frame that has the age of the old record.
            if let Some((kind, key)) = self.entries[entry as usize].key()
                && self.affects_view(entry)
            {
                on(kind, key);
            }
            self.report_erased(entry, on);
            self.unlink_key(entry);
            self.unlink_erasure(entry);
        }

        self.revive_key(entry);
        self.release(entry);
        self.overwrite(entry, put);

        if !same_key {
            self.link_key(entry);
            self.link_erasure(entry);
        }
    }

    fn overwrite(&mut self, entry: EntryIx, put: &Put<'_>) {
        let stored = &mut self.entries[entry as usize];
        // The index notes the old id, so this comes first.
        if let Some(index) = &mut self.index {
            index.changes(entry, stored);
        }

        stored.id = put.leaf.id;
        stored.frame = put.frame;
        stored.index = put.leaf.index;
        match &mut stored.content {
            Content::Record(bytes) if bytes.len() == put.bytes.len() => {
                bytes.copy_from_slice(put.bytes);
            }
            content => *content = Content::Record(put.bytes.into()),
        }
        stored.path = put.path();
    }

    /// Makes the newer record of a slot its first, so that replicas have equal digests.
    fn sort_slot(&mut self, author: u32, slot: SlotId) {
        let Some(second) = self.find_second(author, slot) else { return };
        let Some(first) = self.find_slot(author, slot) else { return };

        if let (Some(upper), Some(lower)) = (self.version(first), self.version(second))
            && lower.is_newer_than(&upper)
        {
            self.change_ways(&[first, second]);
        }
    }

    /// Makes each first record of `entries` the second of its slot, and each second the first.
    pub(super) fn change_ways(&mut self, entries: &[EntryIx]) {
        for &ix in entries {
            self.index_remove(ix);
        }
        for &ix in entries {
            self.entries[ix as usize].is_second ^= true;
            self.index_insert(ix);
        }
    }

    /// Removes the records of `author` that rank below `floor`, also if they were rewritten later.
    /// Otherwise a rewrite would outlast the record that has replaced it at another replica.
    pub(super) fn drop_ranked_below(&mut self, author: u32, floor: Age, on: OnChange<'_>) {
        for frame in self.authors[author as usize].frames.clone() {
            for entry in self.frames[frame as usize].live() {
                if self.version(entry).is_some_and(|version| version.rank() < floor) {
                    self.release(entry);
                    self.remove_entry(entry, on);
                }
            }
        }
    }
}
