//! The entries of a store, and what can be read from their bytes.

use super::author::Author;
use super::denials;
use crate::crdt::ValueKind;
use crate::crdt::value::Subject;
use crate::digest::Position;
use crate::frame::record::RECORD_HEAD_LEN;
use crate::frame::{Age, Hash, Kind, Lineage, Slot, SlotId};

// Offsets and flags in the head of an encoded record, as `Record::read` decodes it.
pub(super) const KIND_OFFSET: usize = 2;
const FLAGS_OFFSET: usize = 3;
const AGENT_LEN_OFFSET: usize = 4;
const TOMBSTONE_FLAG: u8 = 1;
const LINEAGE_FLAG: u8 = 2;
const TRACE_FLAG: u8 = 4;
const TRACE_LEN: usize = 24;

/// A replicated record, header, conviction or denial. The incarnation and sequence number of a
/// record follow from its frame ([`Store::age`](super::Store::age)).
pub(super) struct Entry {
    /// The author; [`NONE`](super::NONE) for denials.
    pub(super) author: u32,
    pub(super) frame: u32,
    pub(super) slot: Slot,
    pub(super) part: u8,
    /// Whether it is the older of two records in its slot.
    pub(super) is_second: bool,
    pub(super) index: u16,
    /// Whether the digests do not contain the last change yet.
    pub(super) dirty: bool,
    /// Whether listings may be skipping its key (see [`listing`](super::listing)).
    pub(super) has_dead_key: bool,
    pub(super) id: Hash,
    pub(super) content: Content,
    /// The Merkle path of the record, if the frame does not keep its tree.
    pub(super) path: Option<Box<[Hash]>>,
}

pub(super) enum Content {
    Record(Box<[u8]>),
    /// The newest header of an author. The header itself is stored in `frame`.
    Head,
    /// A conviction, identified by its position in the digest tree. The proof is stored in its
    /// author.
    Conviction(Position),
    /// An encoded [`Denial`](crate::admission::Denial).
    Denial(Box<[u8]>),
    /// An encoded freeze or unfreeze, and its position in the digest tree.
    Freeze(Box<(Position, Vec<u8>)>),
    /// The message of a part of a keep list, and its position in the digest tree.
    KeepList(Box<(Position, Vec<u8>)>),
}

impl Entry {
    pub(super) fn position(&self, authors: &[Author]) -> Position {
        match &self.content {
            Content::Conviction(at) => *at,
            Content::Denial(statement) => denials::position(statement),
            Content::Freeze(stored) | Content::KeepList(stored) => stored.0,
            _ => Position::on_page(authors[self.author as usize].salt, self.on_page()),
        }
    }

    pub(super) const fn slot_id(&self) -> SlotId {
        SlotId::new(self.slot, self.part)
    }

    /// Its page in the digests, and its offset within that page.
    pub(super) const fn on_page(&self) -> (u16, usize) {
        if self.is_second { self.slot_id().on_second_page() } else { self.slot_id().on_page() }
    }

    pub(super) const fn is_marker(&self) -> bool {
        !matches!(self.content, Content::Record(_) | Content::Head)
    }

    /// The record or the denial; empty for headers and convictions.
    pub(super) fn bytes(&self) -> &[u8] {
        match &self.content {
            Content::Record(bytes) | Content::Denial(bytes) => bytes,
            Content::Freeze(stored) | Content::KeepList(stored) => &stored.1,
            Content::Head | Content::Conviction(_) => &[],
        }
    }

    /// The kind and key of the view that shows this record.
    pub(super) fn key(&self) -> Option<(ValueKind, &[u8])> {
        self.subject().map(|subject| (subject.kind, subject.key))
    }

    pub(super) fn subject(&self) -> Option<Subject<'_>> {
        match &self.content {
            Content::Record(bytes) => subject_in(bytes),
            _ => None,
        }
    }
}

/// The subject of a record that was read before. The payload follows the fixed fields, the trace
/// field and the agent, so the record need not be decoded again.
pub(super) fn subject_in(bytes: &[u8]) -> Option<Subject<'_>> {
    let (head, rest) = bytes.split_at_checked(RECORD_HEAD_LEN)?;
    let trace_len = if head[FLAGS_OFFSET] & TRACE_FLAG == 0 { 0 } else { TRACE_LEN };
    let payload = rest.get(trace_len + usize::from(head[AGENT_LEN_OFFSET])..)?;
    Subject::of(Kind(head[KIND_OFFSET]), payload)
}

/// The lineage of a record that was read before.
pub(super) fn lineage_in(bytes: &[u8]) -> Option<Lineage> {
    let flags = bytes[FLAGS_OFFSET];
    if flags & LINEAGE_FLAG == 0 || SlotId::of(bytes).number().0 < Slot::FIRST_SPARE.start {
        return None;
    }
    if flags & TRACE_FLAG == 0 {
        return Some(Lineage::default());
    }
    bytes[RECORD_HEAD_LEN..].first_chunk().map(Lineage::read)
}

/// The rank of a record of this `age` that was read before.
pub(super) fn rank_in(bytes: &[u8], age: Age) -> Age {
    lineage_in(bytes).map_or(age, |lineage| lineage.rank_at(age))
}

/// Whether the record `bytes` deletes a register or a member of a set.
pub(super) fn is_deletion(bytes: &[u8]) -> bool {
    bytes[FLAGS_OFFSET] & TOMBSTONE_FLAG != 0 || Kind(bytes[KIND_OFFSET]) == Kind::SET_REMOVE
}
