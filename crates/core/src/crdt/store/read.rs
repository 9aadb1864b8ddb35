//! Queries of a [`Store`], and the export of entries for repair as signed messages that any node
//! can verify. Records of one frame are exported together: as the whole frame if that is smaller
//! than their proofs. Headers come last, so that a floor arrives after the records above it.

use std::sync::Arc;

use bytes::Bytes;

use super::author::{Author, NEWEST};
use super::entry::{Content, KIND_OFFSET, is_deletion};
use super::{Entry, EntryIx, Hash, Kind, NONE, NodeId, SignedHeader, Slot, Store, ValueKind};
use crate::admission::Denial;
use crate::codec::Writer;
use crate::crdt::LiveRecord;
use crate::digest::{Position, Prefix, Summary, Tree};
use crate::frame::header::{HEADER_LEN, MAX_BODY};
use crate::frame::{FrameRef, Record, SlotId, Tag, merkle, write_head, write_proof};
use crate::identity::ScopeId;
use crate::time::Hlc;

/// An entry in the order of the digest tree.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Item {
    /// The position and bytes 8 to 15 of the id, by which two nodes compare their entries.
    pub listed: (Position, u64),
    /// The entry.
    pub entry: EntryIx,
    /// The length of the record in bytes; 0 for a header.
    pub len: usize,
}

impl Store {
    /// The number of entries, which includes headers, convictions and denials.
    #[must_use]
    pub fn len(&self) -> usize {
        self.entries.len()
    }

    /// Whether the scope has no entries.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// The number of authors with entries. O(n).
    #[must_use]
    pub fn author_count(&self) -> usize {
        self.authors.iter().filter(|author| !author.is_vacant()).count()
    }

    /// The scope.
    #[must_use]
    pub(crate) const fn scope(&self) -> ScopeId {
        self.scope
    }

    pub(super) fn find_frame(&self, wanted: &FrameRef) -> Option<u32> {
        let author = self.find_author(&wanted.author)?;
        let frames = &self.authors[author as usize].frames;
        let key = (wanted.incarnation, wanted.seq_lo);
        let at = frames.binary_search_by_key(&key, |&f| self.frames[f as usize].key()).ok()?;

        let frame = frames[at];
        if FrameRef::of(&self.frames[frame as usize].header.fields) != *wanted {
            return None;
        }
        Some(frame)
    }

    /// Whether the whole frame was merged, or is not worth asking for.
    #[must_use]
    pub(crate) fn has_frame(&self, wanted: &FrameRef) -> bool {
        self.find_frame(wanted).is_some_and(|f| self.frames[f as usize].complete)
            || self.is_outdated(wanted)
    }

    /// Whether a frame is older than the frames that are kept, begins below the floor, or belongs
    /// to a convicted incarnation. If a record of it is still live, repair brings it.
    fn is_outdated(&self, wanted: &FrameRef) -> bool {
        let Some(author) = self.find_author(&wanted.author) else { return false };
        let who = &self.authors[author as usize];
        let start = (wanted.incarnation, wanted.seq_lo);
        if start < who.floor() || who.refuses(wanted.incarnation).is_some() {
            return true;
        }

        let Some(&oldest) = who.frames.first() else { return false };
        who.frames.len() >= NEWEST && start < self.frames[oldest as usize].key()
    }

    /// The newest header of the author.
    #[must_use]
    pub fn head(&self, author: &NodeId) -> Option<&Arc<SignedHeader>> {
        let author = self.find_author(author)?;
        let newest = self.authors[author as usize].frames.last()?;
        Some(&self.frames[*newest as usize].header)
    }

    /// The summaries of the 16 children of `prefix`.
    #[must_use]
    pub(crate) fn children(&mut self, prefix: Prefix) -> [Summary; 16] {
        self.flush();
        match &self.index {
            Some(index) => index.tree.children(prefix),
            None => self.small_tree().children(prefix),
        }
    }

    /// The entries under `prefix` in ascending order. The iterator is lazy.
    pub(crate) fn items(&mut self, prefix: Prefix) -> impl Iterator<Item = Item> {
        self.flush();

        // One of the two sources is empty. Chaining them gives both cases one iterator type.
        let unindexed: Vec<_> = match &self.index {
            Some(_) => Vec::new(),
            None => self.small_tree().items(prefix).collect(),
        };
        let indexed = self.index.iter().flat_map(move |index| index.tree.items(prefix));

        unindexed.into_iter().chain(indexed).map(|(at, tag, entry)| {
            let len = self.entries[entry as usize].bytes().len();
            Item { listed: (at, tag), entry, len }
        })
    }

    fn small_tree(&self) -> Tree {
        let mut tree = Tree::default();
        for (ix, entry) in &self.entries {
            tree.insert(self.position(entry), &entry.id, ix as EntryIx);
        }
        tree
    }

    pub(super) fn position(&self, entry: &Entry) -> Position {
        entry.position(&self.authors)
    }

    /// The live records of one key that the view does not ignore, in no particular order.
    #[must_use]
    pub fn live_records(&self, kind: ValueKind, key: &[u8]) -> Vec<LiveRecord<'_>> {
        let entries = self.entries_of(kind, key);
        entries.into_iter().filter_map(|ix| self.live_record(ix)).collect()
    }

    /// The record of an entry; `None` for headers, convictions and denials.
    #[must_use]
    pub fn live_record(&self, ix: EntryIx) -> Option<LiveRecord<'_>> {
        let entry = self.entries.get(ix as usize)?;
        if entry.is_marker() {
            return None;
        }

        let record = Record::stored(entry.bytes())?;
        let (incarnation, seq) = self.age(entry);
        let author = *self.authors[entry.author as usize].id();
        Some(LiveRecord { author, incarnation, seq, id: entry.id, record })
    }

    /// Whether an entry is a record that deletes something, without decoding it.
    pub(crate) fn is_deletion(&self, ix: EntryIx) -> bool {
        let content = self.entries.get(ix as usize).map(|entry| &entry.content);
        matches!(content, Some(Content::Record(bytes)) if is_deletion(bytes))
    }

    /// The kind of an entry's record, without decoding it.
    pub(crate) fn kind_of(&self, ix: EntryIx) -> Option<Kind> {
        let entry = self.entries.get(ix as usize).filter(|entry| !entry.is_marker())?;
        entry.bytes().get(KIND_OFFSET).copied().map(Kind)
    }

    /// The record in a slot; the newer one, if there are two.
    #[must_use]
    pub fn record(&self, author: &NodeId, slot: Slot) -> Option<LiveRecord<'_>> {
        self.live_record(self.entry_at(author, slot)?)
    }

    /// The record in any slot, also in a wide one.
    #[must_use]
    pub(crate) fn record_in(&self, author: &NodeId, slot: SlotId) -> Option<LiveRecord<'_>> {
        self.live_record(self.entry_in(author, slot)?)
    }

    pub(crate) fn entry_in(&self, author: &NodeId, slot: SlotId) -> Option<EntryIx> {
        self.find_slot(self.find_author(author)?, slot)
    }

    /// The slot and the record of an entry.
    pub(crate) fn slot_and_record(&self, ix: EntryIx) -> Option<(SlotId, LiveRecord<'_>)> {
        let live = self.live_record(ix)?;
        Some((self.entries[ix as usize].slot_id(), live))
    }

    /// The entry in a slot, which may be [`Slot::HEAD`].
    #[must_use]
    pub fn entry_at(&self, author: &NodeId, slot: Slot) -> Option<EntryIx> {
        self.find_slot(self.find_author(author)?, slot)
    }

    /// The records of one author and its newest header.
    #[must_use]
    pub fn entries_by(&self, author: &NodeId) -> Vec<EntryIx> {
        let Some(author) = self.find_author(author) else { return Vec::new() };
        let who = &self.authors[author as usize];
        let records = who.frames.iter().flat_map(|&f| self.frames[f as usize].live());
        records.chain(self.find_slot(author, Slot::HEAD)).collect()
    }

    /// The number of application records of `author`, and the XOR of their ids. That includes its
    /// list of retired members.
    pub(crate) fn holdings(&self, author: &NodeId) -> (usize, Hash) {
        let (mut count, mut sum) = (0, Hash::default());
        for ix in self.entries_by(author) {
            let Entry { slot, id, .. } = self.entries[ix as usize];
            let is_of_application = (Slot::FIRST_SPARE.start..Slot::END).contains(&slot.0);
            count += usize::from(is_of_application);

            if is_of_application || slot == Slot::RETIRED {
                for (sum, byte) in sum.iter_mut().zip(id) {
                    *sum ^= byte;
                }
            }
        }
        (count, sum)
    }

    /// The records, headers and convictions of all authors but `own`, in the order in which
    /// [`Store::export`] needs the fewest messages.
    #[must_use]
    pub fn entries_of_others(&self, own: &NodeId) -> Vec<EntryIx> {
        let own = self.find_author(own);
        let mut others = Vec::new();
        for (ix, entry) in &self.entries {
            if entry.slot != Slot::DENIAL && Some(entry.author) != own {
                others.push((ix, entry));
            }
        }

        others.sort_unstable_by_key(|(_, e)| (e.slot == Slot::HEAD, e.frame, e.index));
        others.into_iter().map(|(ix, _)| ix as EntryIx).collect()
    }

    /// The number of entries of all authors but `own`, and the bytes of their records. O(n).
    #[must_use]
    pub fn size_of_others(&self, own: &NodeId) -> (usize, usize) {
        let own = self.find_author(own);

        let mut count = 0;
        let mut bytes = 0;
        for (_, entry) in &self.entries {
            if Some(entry.author) != own {
                count += 1;
                bytes += entry.bytes().len();
            }
        }
        (count, bytes)
    }

    /// The authors of these entries, each once.
    #[must_use]
    pub(crate) fn authors_of(&self, entries: &[EntryIx]) -> Vec<NodeId> {
        let entries = entries.iter().filter_map(|&ix| self.entries.get(ix as usize));
        let mut authors: Vec<u32> = entries.map(|e| e.author).filter(|&a| a != NONE).collect();
        authors.sort_unstable();
        authors.dedup();
        authors.into_iter().map(|author| *self.authors[author as usize].id()).collect()
    }

    /// One page of an author's entries: from the slot `from` on, with about `budget` bytes of
    /// records. Also returns the slot at which the next page starts, if any. The newest header is
    /// the last entry.
    #[must_use]
    pub(crate) fn part_of(
        &self,
        author: &NodeId,
        from: Slot,
        budget: usize,
    ) -> (Vec<EntryIx>, Option<Slot>) {
        let mut page = self.entries_by(author);
        page.retain(|&ix| self.entries[ix as usize].slot >= from);
        page.sort_unstable_by_key(|&ix| self.entries[ix as usize].slot);

        let mut len = 0;
        let mut last_slot = None;
        for (count, &ix) in page.iter().enumerate() {
            let entry = &self.entries[ix as usize];
            // A request can resume only at a slot number, so keep the parts of a slot together.
            if len >= budget && last_slot != Some(entry.slot) {
                page.truncate(count);
                return (page, Some(entry.slot));
            }

            len += HEADER_LEN + entry.bytes().len();
            last_slot = Some(entry.slot);
        }
        (page, None)
    }

    /// All entries.
    pub fn all_entries(&self) -> impl Iterator<Item = EntryIx> + '_ {
        self.entries.iter().map(|(ix, _)| ix as EntryIx)
    }

    /// All authors, in no particular order.
    pub fn authors(&self) -> impl Iterator<Item = &NodeId> {
        self.authors.iter().filter(|a| !a.is_vacant()).map(Author::id)
    }
}

/// Signed messages that carry entries.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Exported {
    /// The messages, in the order in which they have to be sent.
    pub messages: Vec<Bytes>,
    /// The length of all messages in bytes.
    pub len: usize,
    /// The number of entries that exceeded the budget.
    pub(crate) left_out: usize,
}

impl Exported {
    fn push(&mut self, message: Bytes) {
        self.len += message.len();
        self.messages.push(message);
    }

    pub(crate) fn append(&mut self, later: Exported) {
        self.len += later.len;
        self.left_out += later.left_out;
        self.messages.extend(later.messages);
    }
}

/// Whether two entries that are neighbours in the order of an export are records of one frame.
fn are_exported_together(entry: &Entry, next: &Entry) -> bool {
    entry.frame == next.frame && !entry.is_marker() && next.slot != Slot::HEAD
}

/// The bytes that a record takes in a proof: its index, its Merkle path and the record itself.
fn proof_len(entry: &Entry, records_in_frame: usize) -> usize {
    2 + 32 * merkle::siblings(usize::from(entry.index), records_in_frame) + entry.bytes().len()
}

fn denial_message(statement: &[u8]) -> Bytes {
    let tag = Denial::decode(statement).map_or(Denial::TAG, |denial| denial.tag());
    [&[tag], statement].concat().into()
}

impl Store {
    /// Exports `entries` as messages until they have `budget` bytes. The last message may exceed
    /// the budget. Entries that no longer exist are skipped. A message has at most 256 KiB besides
    /// its header.
    #[must_use]
    pub fn export(&self, entries: &[EntryIx], budget: usize) -> Exported {
        let mut wanted: Vec<(EntryIx, &Entry)> =
            entries.iter().filter_map(|&ix| Some((ix, self.entries.get(ix as usize)?))).collect();
        wanted.sort_unstable_by_key(|(ix, e)| (e.slot == Slot::HEAD, e.frame, e.index, *ix));
        wanted.dedup_by_key(|(ix, _)| *ix);

        let mut out = Exported::default();
        // Sorted, because the groups are.
        let mut frames_sent: Vec<u32> = Vec::new();
        for group in wanted.chunk_by(|a, b| are_exported_together(a.1, b.1)) {
            if out.len >= budget {
                out.left_out += group.len();
                continue;
            }

            let (_, first) = group[0];
            let frame = first.frame;
            match first.slot {
                // The records of the frame were sent with their header.
                Slot::HEAD if frames_sent.binary_search(&frame).is_ok() => {}
                Slot::HEAD => out.push(write_head(&self.frames[frame as usize].header, None)),
                Slot::CONVICTION => self.export_conviction(first, &mut out),
                Slot::DENIAL if matches!(first.content, Content::KeepList(_)) => {
                    out.push(Bytes::copy_from_slice(first.bytes()));
                }
                Slot::DENIAL => out.push(denial_message(first.bytes())),
                _ => {
                    self.export_records(group, budget, &mut out);
                    frames_sent.push(frame);
                }
            }
        }
        out
    }

    /// Encodes one record. Unlike [`Store::export`], this never includes others of its frame.
    pub(crate) fn export_alone(&self, ix: EntryIx) -> Option<Bytes> {
        let entry = self.entries.get(ix as usize)?;
        Some(self.proof(entry.frame, &[(ix, entry)]))
    }

    fn export_conviction(&self, marker: &Entry, out: &mut Exported) {
        for [a, b] in self.authors[marker.author as usize].proofs_at(self.position(marker)) {
            out.push(write_head(a, Some(b)));
        }
    }

    fn export_records(&self, records: &[(EntryIx, &Entry)], budget: usize, out: &mut Exported) {
        let frame = records[0].1.frame;
        let fields = &self.frames[frame as usize].header.fields;
        let count = usize::from(fields.count);

        let proofs_len = 2 + records.iter().map(|(_, e)| proof_len(e, count)).sum::<usize>();
        if fields.body_len as usize <= proofs_len
            && let Some(whole) = self.whole_frame(frame)
        {
            out.push(whole);
            return;
        }

        let mut rest = records;
        while !rest.is_empty() && out.len < budget {
            let mut len = 0;
            let mut fitting: usize = 0;
            for (_, entry) in rest {
                len += proof_len(entry, count);
                if len > MAX_BODY {
                    break;
                }
                fitting += 1;
            }

            let (now, later) = rest.split_at(fitting.max(1));
            out.push(self.proof(frame, now));
            rest = later;
        }
        out.left_out += rest.len();
    }

    fn proof(&self, frame: u32, records: &[(EntryIx, &Entry)]) -> Bytes {
        let state = &self.frames[frame as usize];
        let count = usize::from(state.header.fields.count);
        let tree_paths: Vec<Vec<Hash>> = match self.tree_of(frame) {
            Some(tree) => {
                records.iter().map(|(_, e)| merkle::path_in(&tree, count, e.index)).collect()
            }
            None => Vec::new(),
        };

        let mut parts: Vec<(u16, &[Hash], &[u8])> = Vec::with_capacity(records.len());
        for (i, (_, entry)) in records.iter().enumerate() {
            let path: &[Hash] = match (&entry.path, tree_paths.get(i)) {
                (Some(own_path), _) => own_path,
                (None, Some(tree_path)) => tree_path,
                // The only record of a frame has an empty path.
                (None, None) => &[],
            };
            parts.push((entry.index, path, entry.bytes()));
        }
        write_proof(&state.header, &parts)
    }

    /// The whole frame, if all its records are live. An author can sign a wrong length or timestamp
    /// and send proofs only; such a frame would be refused, so it is exported as proofs again.
    fn whole_frame(&self, frame: u32) -> Option<Bytes> {
        let state = &self.frames[frame as usize];
        let fields = &state.header.fields;
        if state.live_count() != usize::from(fields.count) {
            return None;
        }

        let len_on_wire = 1 + HEADER_LEN + fields.body_len as usize;
        let mut w = Writer::with_capacity(len_on_wire);
        w.u8(Tag::Frame as u8);
        state.header.write(&mut w);

        let mut latest = None;
        for entry in state.live() {
            let bytes = self.entries[entry as usize].bytes();
            latest = latest.max(Record::stored(bytes).map(|record| record.head.hlc));
            w.bytes(bytes);
        }

        if w.len() != len_on_wire || latest != Some(fields.hlc_max) {
            return None;
        }
        Some(Bytes::from(w.into_vec()))
    }

    /// The live records of a frame that a peer asks for, or the newest header of its author if
    /// there are none.
    #[must_use]
    pub(crate) fn entries_of_frame(&self, wanted: &FrameRef) -> Vec<EntryIx> {
        let Some(frame) = self.find_frame(wanted) else { return Vec::new() };
        let live = self.frames[frame as usize].live();
        if live.is_empty() {
            self.entry_at(&wanted.author, Slot::HEAD).into_iter().collect()
        } else {
            live
        }
    }

    /// The reference to an entry's frame; `None` for convictions and denials.
    #[must_use]
    pub fn frame_ref(&self, entry: EntryIx) -> Option<FrameRef> {
        self.header_of(entry).map(FrameRef::of)
    }

    /// The latest timestamp in the frame of an entry, by which peers accept or refuse the entry.
    pub(crate) fn frame_stamp(&self, entry: EntryIx) -> Option<Hlc> {
        self.header_of(entry).map(|fields| fields.hlc_max)
    }

    pub(crate) fn header_of(&self, entry: EntryIx) -> Option<&crate::frame::Header> {
        let entry = self.entries.get(entry as usize)?;
        if entry.is_marker() {
            return None;
        }
        Some(&self.frames[entry.frame as usize].header.fields)
    }
}
