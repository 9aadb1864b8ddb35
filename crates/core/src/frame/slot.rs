//! Slots: the numbered cells in which an author keeps its records. Their numbers and sizes are the
//! same in every mesh, and bound the memory per author: 380 MiB, or 36 MiB without the wide slots
//! (ADR 0040). A slot may hold two records, which doubles that (ADR 0152).

use core::ops::Range;

use crate::digest::SLOTS_OF_PAGE;

/// A numbered cell that holds one record of an author at a time. The number determines the maximum
/// payload, so a record's size can be checked without any other state.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Slot(pub u16);

impl Slot {
    /// The member record of the author: its region and addresses.
    pub const MEMBER: Slot = Slot(0);
    /// The members that the author suspects to have failed.
    pub const SUSPICIONS: Slot = Slot(1);
    /// The groups that the author leads or has led, by scope.
    pub(crate) const GROUPS: [Slot; 2] = [Slot(2), Slot(3)];
    /// The index of the author's agents.
    pub const AGENTS: Slot = Slot(4);
    /// The members that the author has retired.
    pub(crate) const RETIRED: Slot = Slot(5);
    /// Hashes of the names that the author's agents have had.
    pub const AGENT_NAMES: Slot = Slot(6);
    /// The trace context of the author's last sampled write, or its fingerprint.
    pub const TRACE: Slot = Slot(7);
    /// The 16,384 slots of applications for values of up to 1 KiB. The slots below are reserved.
    pub const SMALL: Range<u16> = 16..16_400;
    /// The 256 slots of applications for larger values.
    pub const LARGE: Range<u16> = 16_400..16_656;
    /// The numbers of 131,072 further slots for values of up to 1 KiB. From here on, each number
    /// stands for 16 slots ([`SlotId`]), the *wide* slots.
    pub(crate) const MORE_SMALL: Range<u16> = 16_656..24_848;
    /// The numbers of 16,384 slots for deletions by a node whose other slots are all in use.
    pub(crate) const SPARE: Range<u16> = 24_848..25_872;
    /// The numbers of 16,384 slots for values of up to 4 KiB.
    pub const MEDIUM: Range<u16> = 25_872..26_896;
    /// The numbers of 1,536 further slots for larger values.
    pub(crate) const MORE_LARGE: Range<u16> = 26_896..26_992;
    /// The first number that no record may have.
    pub const END: u16 = Self::MORE_LARGE.end;
    /// Reserved slots for such deletions that are not wide.
    pub(crate) const FIRST_SPARE: Range<u16> = 8..16;
    /// The slot field of topic messages. Messages are not stored in slots; this gives them the size
    /// limit of a large value.
    pub(crate) const MESSAGE: Slot = Slot(Self::LARGE.start);
    /// Where a replica keeps a denial. This slot is not used on the wire.
    pub(crate) const DENIAL: Slot = Slot(0xfffd);
    /// Where a replica keeps the proof that an author forked. This slot is not used on the wire.
    pub(crate) const CONVICTION: Slot = Slot(0xfffe);
    /// Where a replica keeps the newest header of an author. This slot is not used on the wire.
    pub const HEAD: Slot = Slot(0xffff);

    /// The longest payload in this slot. A small one can hold a key of 255 bytes and a value of
    /// 1 KiB. Reserved slots can hold certificates.
    #[must_use]
    pub const fn max_payload(self) -> usize {
        if self.0 < Self::SMALL.start {
            16_384
        } else if self.0 < Self::SMALL.end || (self.is_wide() && self.0 < Self::SPARE.end) {
            1_280
        } else if self.is_wide() && self.0 < Self::MEDIUM.end {
            4_352
        } else {
            u16::MAX as usize
        }
    }

    /// Whether this number stands for 16 slots.
    #[must_use]
    pub(crate) const fn is_wide(self) -> bool {
        self.0 >= Self::LARGE.end && self.0 < Self::END
    }

    pub(crate) const fn parts(self) -> u16 {
        if self.is_wide() { SLOTS_OF_PAGE } else { 1 }
    }
}

/// Identifies one slot: its number and, if the number is wide (stands for 16 slots), the part.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct SlotId(pub(crate) u32);

const PARTS: u32 = SLOTS_OF_PAGE as u32;

impl SlotId {
    /// The offset of the part in a record.
    pub(super) const PART_AT: usize = 22;

    /// The slot `part` of `number`. A number that stands for one slot has only that.
    #[must_use]
    pub const fn new(number: Slot, part: u8) -> Self {
        let first = number.0 as u32;
        SlotId(if number.is_wide() { first * PARTS + part as u32 % PARTS } else { first })
    }

    /// The slot of an encoded record.
    ///
    /// # Panics
    /// Panics if the bytes are shorter than any record.
    #[must_use]
    pub const fn of(record: &[u8]) -> Self {
        SlotId::new(Slot(u16::from_le_bytes([record[0], record[1]])), record[Self::PART_AT])
    }

    /// The ids of all slots with these numbers, which are either all wide or not.
    pub(crate) const fn all_of(numbers: &Range<u16>) -> Range<u32> {
        let parts = Slot(numbers.start).parts() as u32;
        numbers.start as u32 * parts..numbers.end as u32 * parts
    }

    pub(crate) const fn is_wide(self) -> bool {
        self.0 > u16::MAX as u32
    }

    /// The number, which determines the longest payload.
    #[must_use]
    pub(crate) const fn number(self) -> Slot {
        Slot(if self.is_wide() { self.0 / PARTS } else { self.0 } as u16)
    }

    pub(crate) const fn part(self) -> u8 {
        if self.is_wide() { (self.0 % PARTS) as u8 } else { 0 }
    }

    /// The slot's page in the digests, and its offset within that page.
    pub(crate) const fn on_page(self) -> (u16, usize) {
        ((self.0 / PARTS) as u16, (self.0 % PARTS) as usize)
    }

    /// The same for the second record of the slot.
    pub(crate) const fn on_second_page(self) -> (u16, usize) {
        let (page, at) = self.on_page();
        (page | 0x8000, at)
    }
}

impl From<Slot> for SlotId {
    fn from(number: Slot) -> Self {
        SlotId::new(number, 0)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn no_two_slots_share_a_place_on_a_page() {
        let numbers = (0..Slot::END).map(Slot).chain([Slot::HEAD]);
        let mut places = BTreeSet::new();
        for number in numbers {
            for part in 0..number.parts() as u8 {
                let slot = SlotId::new(number, part);
                assert_eq!((slot.number(), slot.part()), (number, part));
                assert!(places.insert(slot.on_page()), "{slot:?}");
                assert!(places.insert(slot.on_second_page()), "{slot:?}");
            }
        }
    }
}
