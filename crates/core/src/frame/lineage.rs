//! The lineage of a record: what its author had seen of the slot (ADR 0152). Stored records from
//! before protocol version 6 have none. It reuses two fields of the record:
//!
//! ```text
//!   flag EPHEMERAL   in a slot for applications: the record has a lineage
//!   trace field      u64 incarnation and u32 seq of the floor, then the same of the rank
//! ```
//!
//! The trace field is left out if both are zero. The trace context of such a write is in a record
//! of its own, in [`Slot::TRACE`].

use super::{RecordHead, Slot};
use crate::identity::{Incarnation, Seq};

/// The position of a record among those of its author in one scope.
pub(crate) type Age = (Incarnation, Seq);

const AGE_LEN: usize = 12;

/// Without a lineage, a record replaces all older ones in its slot.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct Lineage {
    /// The record replaces those of its slot that rank below this, whatever their subject is. It is
    /// zero if the slot was empty.
    pub(crate) floor: Age,
    /// If the record only rewrites one of an earlier start, the rank of that one. Otherwise a
    /// record ranks by its own age.
    pub(crate) rank: Option<Age>,
}

impl Lineage {
    pub(crate) fn of(head: &RecordHead) -> Option<Self> {
        if !head.has_lineage() {
            return None;
        }
        Some(head.trace.as_ref().map(Lineage::read).unwrap_or_default())
    }

    /// Decodes the trace field of a record that has a lineage.
    pub(crate) fn read(field: &[u8; 24]) -> Self {
        let (floor, rank) = field.split_at(AGE_LEN);
        let rank = Some(read_age(rank)).filter(|rank| *rank != Age::default());
        Lineage { floor: read_age(floor), rank }
    }

    /// The rank of a record of this `age`. One above the age would let a malicious author outrank
    /// its own floor or conviction.
    pub(crate) fn rank_at(self, age: Age) -> Age {
        self.rank.map_or(age, |rank| rank.min(age))
    }

    fn field(self) -> Option<[u8; 24]> {
        if self == Lineage::default() {
            return None;
        }

        let mut field = [0; 24];
        let ages = [self.floor, self.rank.unwrap_or_default()];
        for (bytes, (incarnation, seq)) in field.as_chunks_mut::<AGE_LEN>().0.iter_mut().zip(ages) {
            bytes[..8].copy_from_slice(&incarnation.0.to_le_bytes());
            bytes[8..].copy_from_slice(&u32::try_from(seq.0).unwrap_or(u32::MAX).to_le_bytes());
        }
        Some(field)
    }
}

/// The greatest seq stands for the end of its incarnation. So after four billion records of one
/// process, a floor also ends the later records that this process wrote to the slot.
fn read_age(bytes: &[u8]) -> Age {
    let incarnation = bytes.first_chunk().copied().map_or(0, u64::from_le_bytes);
    let seq = match bytes.last_chunk().copied().map_or(0, u32::from_le_bytes) {
        u32::MAX => u64::MAX,
        seq => seq.into(),
    };
    (Incarnation(incarnation), Seq(seq))
}

impl RecordHead {
    pub(crate) const fn has_lineage(&self) -> bool {
        self.ephemeral && self.slot.0 >= Slot::FIRST_SPARE.start
    }

    /// The trace context of a sampled record. [`RecordHead::trace`] of a value with a lineage holds
    /// other data, and its context is in a record of [`Slot::TRACE`].
    #[must_use]
    pub const fn trace_context(&self) -> Option<[u8; 24]> {
        if self.has_lineage() { None } else { self.trace }
    }

    /// Replaces the lineage of a record for a slot of applications.
    pub(crate) fn with_lineage(self, lineage: Option<Lineage>) -> Self {
        match lineage {
            Some(lineage) => RecordHead { ephemeral: true, trace: lineage.field(), ..self },
            None if self.has_lineage() => RecordHead { ephemeral: false, trace: None, ..self },
            None => self,
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::frame::{Kind, Record};
    use crate::time::Hlc;

    proptest! {
        #[test]
        fn a_lineage_is_read_as_it_was_written_and_is_no_trace_context(
            floor in (any::<u64>(), 0..u32::MAX),
            rank in proptest::option::of((1..u64::MAX, 0..u32::MAX)),
        ) {
            let age = |(start, seq): (u64, u32)| (Incarnation(start), Seq(seq.into()));
            let lineage = Lineage { floor: age(floor), rank: rank.map(age) };
            let head = RecordHead::new(Slot(Slot::SMALL.start), Kind::LWW, Hlc(1));

            let bytes = head.with_lineage(Some(lineage)).encode(b"");
            let read = Record::stored(&bytes).unwrap().head;
            prop_assert_eq!(Lineage::of(&read), Some(lineage));
            prop_assert_eq!(read.trace_context(), None);
            prop_assert_eq!(read.with_lineage(None), head);
        }
    }

    #[test]
    fn a_floor_beyond_32_bits_covers_the_rest_of_its_incarnation() {
        let lineage = Lineage { floor: (Incarnation(7), Seq(1 << 40)), rank: None };
        let head = RecordHead::new(Slot(Slot::SMALL.start), Kind::LWW, Hlc(1));
        let read = Lineage::of(&head.with_lineage(Some(lineage))).unwrap();
        assert_eq!(read.floor, (Incarnation(7), Seq(u64::MAX)));
    }
}
