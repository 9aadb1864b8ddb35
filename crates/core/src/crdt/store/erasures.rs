//! Erasures: records that list the records of an author that is gone, so that replicas can drop
//! them. Such an author can no longer delete its own values. An erasure is kept, which stops old
//! copies from coming back. Whether the author is gone is decided by the node, not here (ADR 0072).
//! The view ignores an erased record in any case, if the erasure's author may write its key.
//!
//! ```text
//!   [u8; 32] author, u32 group: the id of a slot divided by 64
//!   at most 64 times, ascending: u8 the rest of the id, u64 incarnation, u64 sequence number
//! ```

use std::collections::BTreeMap;

use super::entry::KIND_OFFSET;
use super::{Age, Entry, EntryIx, Kind, NONE, NodeId, OnChange, Record, Slot, SlotId, Store};
use crate::codec::{Reader, Writer};
use crate::identity::{Incarnation, Seq};
use crate::time::Hlc;

/// The number of slots that one erasure covers, chosen so that a full erasure fits a small slot.
const GROUP: u32 = 64;

/// The content of an erasure.
pub(crate) struct Erasure {
    pub(crate) author: NodeId,
    group: u32,
    /// In each of these slots, the record of this age and all older ones are void.
    pub(crate) ages: BTreeMap<SlotId, Age>,
}

impl Erasure {
    /// The longest payload.
    pub(crate) const MAX_LEN: usize = 36 + 17 * GROUP as usize;

    /// An empty erasure for the group of `slot`.
    pub(crate) const fn new(author: NodeId, slot: SlotId) -> Self {
        Erasure { author, group: Self::group_of(slot), ages: BTreeMap::new() }
    }

    pub(crate) const fn group_of(slot: SlotId) -> u32 {
        slot.0 / GROUP
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut w = Writer::default();
        w.bytes(&self.author.0).u32(self.group);
        for (slot, (incarnation, seq)) in &self.ages {
            w.u8((slot.0 % GROUP) as u8).u64(incarnation.0).u64(seq.0);
        }
        w.into_vec()
    }

    /// Decodes a record as an erasure; `None` unless it is valid and names only application slots.
    pub(crate) fn read(record: &Record<'_>) -> Option<Self> {
        if record.head.kind != Kind::ERASURE {
            return None;
        }

        let mut r = Reader::new(record.payload);
        let author = NodeId(r.array().ok()?);
        let group = r.u32().ok()?;

        let mut ages = BTreeMap::new();
        while r.remaining() > 0 {
            let rest = u32::from(r.u8().ok()?);
            if rest >= GROUP {
                return None;
            }

            let slot = SlotId(group.checked_mul(GROUP)? + rest);
            let rises = ages.last_key_value().is_none_or(|(last, _)| *last < slot);
            let exists = SlotId::new(slot.number(), slot.part()) == slot;
            let is_of_application = (Slot::FIRST_SPARE.start..Slot::END).contains(&slot.number().0);
            if !(rises && exists && is_of_application) {
                return None;
            }

            ages.insert(slot, (Incarnation(r.u64().ok()?), Seq(r.u64().ok()?)));
        }
        if ages.is_empty() {
            return None;
        }
        Some(Erasure { author, group, ages })
    }
}

fn erasure_in(entry: &Entry) -> Option<(Erasure, Hlc)> {
    if entry.is_marker() || entry.bytes().get(KIND_OFFSET) != Some(&Kind::ERASURE.0) {
        return None;
    }

    let record = Record::stored(entry.bytes())?;
    Some((Erasure::read(&record)?, record.head.hlc))
}

impl Store {
    pub(super) fn link_erasure(&mut self, ix: EntryIx) {
        self.index_forgotten(ix, true);
        if let Some((erasure, _)) = erasure_in(&self.entries[ix as usize]) {
            let eraser = self.entries[ix as usize].author;
            self.erasures.insert((erasure.author, erasure.group, eraser, ix));
            self.revive_keys_of(&erasure);
        }
    }

    pub(super) fn unlink_erasure(&mut self, ix: EntryIx) {
        self.index_forgotten(ix, false);
        if let Some((erasure, _)) = erasure_in(&self.entries[ix as usize]) {
            let eraser = self.entries[ix as usize].author;
            self.erasures.remove(&(erasure.author, erasure.group, eraser, ix));
            self.revive_keys_of(&erasure);
        }
    }

    fn revive_keys_of(&mut self, erasure: &Erasure) {
        for slot in erasure.ages.keys() {
            for ix in self.entries_in(&erasure.author, *slot).into_iter().flatten() {
                self.revive_key(ix);
            }
        }
    }

    pub(crate) fn has_erasures(&self) -> bool {
        !self.erasures.is_empty()
    }

    /// The erasures that name records of `author`.
    pub(crate) fn erasures_of(&self, author: &NodeId) -> impl Iterator<Item = EntryIx> + use<'_> {
        let range = (*author, 0, 0, 0)..=(*author, u32::MAX, u32::MAX, EntryIx::MAX);
        self.erasures.range(range).map(|&(.., ix)| ix)
    }

    /// The erasures of `author` that cover the group of `slot`.
    pub(crate) fn erasures_near(
        &self,
        author: &NodeId,
        slot: SlotId,
    ) -> impl Iterator<Item = EntryIx> + use<'_> {
        let group = Erasure::group_of(slot);
        let near = (*author, group, 0, 0)..=(*author, group, u32::MAX, EntryIx::MAX);
        self.erasures.range(near).map(|&(.., ix)| ix)
    }

    /// If the entry is an erasure, returns the erased author and the entries that it makes void.
    /// Like a deletion, an erasure does not affect later writes.
    pub(crate) fn voided_by(&self, erasure: EntryIx) -> Option<(NodeId, Vec<EntryIx>)> {
        let (author, mut named) = self.named_by(erasure)?;
        named.retain(|&ix| self.may_erase(erasure, ix));
        Some((author, named))
    }

    /// Like [`Store::voided_by`], whatever the author of the erasure may write.
    pub(super) fn named_by(&self, entry: EntryIx) -> Option<(NodeId, Vec<EntryIx>)> {
        let (erasure, written) = erasure_in(self.entries.get(entry as usize)?)?;
        let author = self.find_author(&erasure.author)?;

        let mut named = Vec::new();
        for ix in erasure.ages.keys().flat_map(|slot| self.find_both(author, *slot)).flatten() {
            // An erasure may name its own slot, and has no frame while it is being removed.
            if ix != entry && self.names(&erasure, written, ix) {
                named.push(ix);
            }
        }
        Some((erasure.author, named))
    }

    fn names(&self, erasure: &Erasure, written: Hlc, ix: EntryIx) -> bool {
        let Some((slot, live)) = self.slot_and_record(ix) else { return false };

        // If erasures could erase each other, the result would depend on their order. A list of
        // forgotten members stands for erasures.
        if matches!(live.record.head.kind, Kind::ERASURE | Kind::FORGOTTEN) {
            return false;
        }

        let Some(&erased_up_to) = erasure.ages.get(&slot) else { return false };
        (live.incarnation, live.seq) <= erased_up_to && live.record.head.hlc < written
    }

    fn may_erase(&self, erasure: EntryIx, ix: EntryIx) -> bool {
        let key = self.entries[ix as usize].key().map(|(_, key)| key);
        self.allows(self.entries[erasure as usize].author, key)
    }

    /// Whether an erasure makes the record of this entry void.
    pub(crate) fn is_erased(&self, ix: EntryIx) -> bool {
        self.has_erasures() && self.is_erased_by_any(ix, 0, NONE - 1)
    }

    /// Whether an erasure of `eraser` makes the record of this entry void.
    pub(crate) fn is_erased_by(&self, ix: EntryIx, eraser: &NodeId) -> bool {
        if !self.has_erasures() {
            return false;
        }

        let Some(eraser) = self.find_author(eraser) else { return false };
        self.is_erased_by_any(ix, eraser, eraser)
    }

    /// Checks the erasures of the authors from `first` to `last`. Those of one that may not write
    /// the key are skipped in one step, so that they cannot slow reads down.
    fn is_erased_by_any(&self, ix: EntryIx, mut first: u32, last: u32) -> bool {
        let entry = &self.entries[ix as usize];
        let Some(author) = self.authors.get(entry.author as usize) else { return false };
        let id = *author.id();
        let group = Erasure::group_of(entry.slot_id());

        while first <= last {
            let remaining = (id, group, first, 0)..=(id, group, last, NONE);
            let Some(&(.., eraser, erasure)) = self.erasures.range(remaining).next() else { break };

            if self.may_erase(erasure, ix) {
                let by_eraser = (id, group, eraser, 0)..=(id, group, eraser, NONE);
                for &(.., erasure) in self.erasures.range(by_eraser) {
                    if let Some((decoded, written)) = erasure_in(&self.entries[erasure as usize])
                        && self.names(&decoded, written, ix)
                    {
                        return true;
                    }
                }
            }
            first = eraser + 1;
        }
        false
    }

    /// Drops a record that [`Store::voided_by`] has just returned.
    pub(crate) fn erase(&mut self, ix: EntryIx, on: OnChange<'_>) {
        // The frame is accepted again if its author turns out not to be gone.
        self.frames[self.entries[ix as usize].frame as usize].complete = false;
        let author = self.entries[ix as usize].author;
        self.release(ix);
        self.remove_entry(ix, on);
        self.update_departed(author);
    }
}
