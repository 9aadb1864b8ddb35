//! Which record of a slot replaces which (ADR 0152). A later start of an author need not have seen
//! what an earlier one wrote, because its disk may have gone back in time. So a record replaces an
//! older one only if one of these holds:
//!
//! ```text
//!   1. it has no lineage, as before protocol version 6
//!   2. the older one ranks below its floor
//!   3. both have the same floor and the same subject
//! ```
//!
//! A slot keeps the two newest records that no other replaces. If `a` replaces `b`, it also
//! replaces all that `b` does, so the result does not depend on the order of arrival.

use super::value::{Subject, ValueKind};
use super::view::LiveRecord;
use crate::frame::{Age, Hash, Lineage, Record, RecordHead};
use crate::identity::{Incarnation, Seq};

/// The first bytes of the payload say what an erasure or a retirement is about.
const NAME_LEN: usize = 36;

/// A record as the rule for merging sees it.
#[derive(Clone, Copy)]
pub(crate) struct Version<'a> {
    age: Age,
    rank: Age,
    id: &'a Hash,
    /// `None` without a lineage.
    floor: Option<Age>,
    record: Record<'a>,
}

impl<'a> Version<'a> {
    pub(crate) fn new(age: Age, id: &'a Hash, record: Record<'a>) -> Self {
        let lineage = Lineage::of(&record.head);
        let rank = lineage.map_or(age, |lineage| lineage.rank_at(age));
        Version { age, rank, id, floor: lineage.map(|lineage| lineage.floor), record }
    }

    /// The age of the write that the record stands for.
    pub(crate) const fn rank(&self) -> Age {
        self.rank
    }

    /// Of two rewrites of one write, a deletion is the later: its value may have moved elsewhere.
    fn order(&self) -> (Age, bool, Age, &Hash) {
        (self.rank, self.rank != self.age && self.record.head.tombstone, self.age, self.id)
    }

    pub(crate) fn is_newer_than(&self, other: &Version<'_>) -> bool {
        self.order() > other.order()
    }

    pub(crate) fn replaces(&self, other: &Version<'_>) -> bool {
        if !self.is_newer_than(other) {
            return false;
        }
        let Some(floor) = self.floor else { return true };
        other.rank < floor || (self.floor == other.floor && self.has_subject_of(other))
    }

    /// Whether the floor shows that the author has replaced this very record on purpose.
    pub(crate) fn names(&self, other: &Version<'_>) -> bool {
        self.floor == Some(just_above(other.rank))
    }

    /// The deletion of a whole value is a subject of its own, because a later write does not hide
    /// what it hides. So is each start's part of a value that accumulates.
    fn has_subject_of(&self, other: &Version<'_>) -> bool {
        let [own, theirs] = [self.record, other.record];
        let Some(subject) = Subject::of(own.head.kind, own.payload) else {
            return own.head.kind == theirs.head.kind
                && own.payload.iter().take(NAME_LEN).eq(theirs.payload.iter().take(NAME_LEN))
                && Subject::of(theirs.head.kind, theirs.payload).is_none();
        };

        let clear_kind = subject.kind.clear_kind();
        (Some(own.head.kind) == clear_kind) == (Some(theirs.head.kind) == clear_kind)
            && (!subject.kind.accumulates() || self.rank.0 == other.rank.0)
            && Subject::of(theirs.head.kind, theirs.payload) == Some(subject)
    }

    /// The lineage of a record with another subject that takes this one's slot.
    pub(crate) const fn lineage_of_reuse(&self) -> Lineage {
        Lineage { floor: just_above(self.rank), rank: None }
    }

    /// The lineage of the next write to this record's subject. It keeps the floor, so that it does
    /// not end a record of another subject that the author may have lost.
    pub(crate) fn lineage_of_update(&self) -> Lineage {
        Lineage { floor: self.floor.unwrap_or(just_above(self.rank)), rank: None }
    }
}

const fn just_above((incarnation, seq): Age) -> Age {
    (incarnation, Seq(seq.0.saturating_add(1)))
}

impl ValueKind {
    /// Whether a write to such a value builds on the author's last one, instead of replacing it.
    pub(crate) const fn accumulates(self) -> bool {
        matches!(self, ValueKind::Counter | ValueKind::Max | ValueKind::Min)
    }
}

impl LiveRecord<'_> {
    /// The id of an own record that waits for its frame.
    pub(crate) const UNSIGNED: Hash = [0xff; 32];

    pub(crate) fn version(&self) -> Version<'_> {
        Version::new((self.incarnation, self.seq), &self.id, self.record)
    }

    /// The start of the author that made the write which this record stands for.
    pub(crate) fn start(&self) -> Incarnation {
        self.version().rank.0
    }

    /// The lineage of the next write to this record's subject.
    pub(crate) fn lineage_of_update(&self) -> Option<Lineage> {
        // No floor can name an unsigned record, because its seq may still change.
        if self.id == Self::UNSIGNED && !self.record.head.has_lineage() {
            return None;
        }
        Some(self.version().lineage_of_update())
    }

    /// Gives `head` the lineage of a record that only rewrites this one, as in garbage collection.
    /// It inherits the rank, so that it loses to a later write which the author has lost.
    /// `start` is the author's incarnation.
    pub(crate) fn rewritten(&self, head: RecordHead, start: Incarnation) -> RecordHead {
        let rank = Some(self.version().rank).filter(|rank| rank.0 != start);
        head.with_lineage(self.lineage_of_update().map(|lineage| Lineage { rank, ..lineage }))
    }
}
