//! The slots of the node's own records, and which one a new key gets (ADR 0072).
//!
//! ```text
//!   1. one whose record has ended, if every member is known to have seen that
//!   2. one that was never used
//!   3. the one whose record ended first; that record moves to a smaller or a spare slot
//! ```
//!
//! The next record in a slot is newer than the old one, so nothing can bring the old one back. What
//! can come back is a write of another author that a deletion hides. So a deletion keeps its slot
//! while it hides a known write, and while an absent member may have an unknown one.
//!
//! The slots of protocol version 1 are used first, so that a small mesh needs nothing else.

use core::ops::Range;
use core::time::Duration;
use std::collections::{BTreeMap, BTreeSet};

use super::writer::ScopeWriter;
use super::{NodeId, Now};
use crate::crdt::op::MAX_VALUE;
use crate::crdt::view::is_needed;
use crate::crdt::{LiveRecord, Store};
use crate::error::WriteError;
use crate::frame::{Kind, RecordHead, Slot, SlotId};
use crate::time::{Time, WallMs};

/// The slot of a deleted or expired record is not used for this time, if there are others.
const HOLD_MS: u64 = 1_000;
/// The shortest time between two searches for records that others have hidden.
pub(super) const SEARCH_INTERVAL: Duration = Duration::from_secs(10);
/// Stands for the end of a record that may hide others, until a search finds that it does not.
pub(super) const HIDING: WallMs = WallMs(u64::MAX);
/// Stands for the end of a record that is hidden itself, and so protects nothing.
pub(super) const HIDDEN: WallMs = WallMs(0);

/// How many slots of one size class are in use: [`Node::slots_in_use`](super::Node::slots_in_use).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct SlotUse {
    /// The slots that a new key cannot get now.
    pub used: usize,
    /// All slots of the class.
    pub slots: usize,
}

/// Slots of one size and purpose.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum Pool {
    FirstSpare,
    FirstSmall,
    FirstLarge,
    Small,
    Spare,
    Medium,
    Large,
}

impl Pool {
    const ALL: [Pool; 7] = {
        use Pool::{FirstLarge, FirstSmall, FirstSpare, Large, Medium, Small, Spare};
        [FirstSpare, FirstSmall, FirstLarge, Small, Spare, Medium, Large]
    };
    pub(super) const SMALL: &[Pool] = &[Pool::FirstSmall, Pool::Small];
    pub(super) const LARGE: &[Pool] = &[Pool::FirstLarge, Pool::Large];
    const SPARE: &[Pool] = &[Pool::FirstSpare, Pool::Spare];

    const fn ids(self) -> Range<u32> {
        SlotId::all_of(&match self {
            Pool::FirstSpare => Slot::FIRST_SPARE,
            Pool::FirstSmall => Slot::SMALL,
            Pool::FirstLarge => Slot::LARGE,
            Pool::Small => Slot::MORE_SMALL,
            Pool::Spare => Slot::SPARE,
            Pool::Medium => Slot::MEDIUM,
            Pool::Large => Slot::MORE_LARGE,
        })
    }

    fn of(slot: SlotId) -> Option<Pool> {
        Pool::ALL.into_iter().find(|pool| pool.ids().contains(&slot.0))
    }

    /// The pools for a payload of `len` bytes, and the longest value that they are sure to hold.
    const fn for_payload(len: usize) -> (&'static [Pool], usize) {
        if len <= Slot(Slot::SMALL.start).max_payload() {
            (Pool::SMALL, 1_024)
        } else if len <= Slot(Slot::MEDIUM.start).max_payload() {
            (&[Pool::FirstLarge, Pool::Medium], 4_096)
        } else {
            (Pool::LARGE, MAX_VALUE)
        }
    }
}

/// Whether only deletions get this slot.
pub(super) fn is_spare(slot: SlotId) -> bool {
    Pool::of(slot).is_some_and(|pool| Pool::SPARE.contains(&pool))
}

/// What the choice of a slot depends on.
#[derive(Clone, Copy)]
pub(super) struct Room<'a> {
    pub(super) store: &'a Store,
    pub(super) me: NodeId,
    /// In mesh time.
    pub(super) now: Now,
    /// Whether all members accept the slots of protocol version 2.
    pub(super) is_wide: bool,
}

impl Room<'_> {
    fn usable(self, pools: &[Pool]) -> impl Iterator<Item = Pool> + Clone {
        let is_wide = self.is_wide;
        pools.iter().copied().filter(move |pool| is_wide || !SlotId(pool.ids().start).is_wide())
    }
}

/// The slots for applications in one scope.
#[derive(Default)]
pub(super) struct Slots {
    /// By pool: the slots below this offset have records.
    filled: [u32; Pool::ALL.len()],
    /// By pool: the number of slots with records.
    held: [u32; Pool::ALL.len()],
    /// The slots whose records are deleted or expire, by the time of that.
    by_end: BTreeSet<(Pool, WallMs, SlotId)>,
    ends: BTreeMap<SlotId, WallMs>,
    /// Every member has seen what ended before this time, and had nothing that this node lacked.
    pub(super) settled: WallMs,
    /// `None` until the first search.
    pub(super) searched: Option<Time>,
}

impl Slots {
    pub(super) fn has_ended_records(&self) -> bool {
        !self.ends.is_empty()
    }

    pub(super) fn uses_wide_slots(&self) -> bool {
        self.held[Pool::Small as usize..].iter().any(|held| *held > 0)
    }

    /// Notes when the record in `slot` ends; `None` if it lasts.
    pub(super) fn set_end(&mut self, slot: SlotId, end: Option<WallMs>) {
        let Some(pool) = Pool::of(slot) else { return };
        if let Some(before) = self.ends.remove(&slot) {
            self.by_end.remove(&(pool, before, slot));
        }
        if let Some(end) = end {
            self.ends.insert(slot, end);
            self.by_end.insert((pool, end, slot));
        }
    }

    /// Notes that a record with this head was written.
    pub(super) fn wrote(&mut self, slot: SlotId, head: &RecordHead, now: WallMs) {
        let hides = head.shared && is_deletion(head) && head.ttl_ds == 0;
        self.set_end(slot, if hides { Some(HIDING) } else { end_of(head, now) });
    }

    /// The slots of `pool` whose records end in this time, the first one first.
    fn ending(
        &self,
        pool: Pool,
        from: WallMs,
        to: WallMs,
    ) -> impl Iterator<Item = (WallMs, SlotId)> {
        let range = (pool, from, SlotId(0))..=(pool, to, SlotId(u32::MAX));
        self.by_end.range(range).map(|&(_, end, slot)| (end, slot))
    }

    /// Takes the records that may hide others for ended ones, until a search says otherwise.
    pub(super) fn release_hiding(&mut self, now: WallMs) {
        let hiding = Pool::ALL.into_iter().flat_map(|pool| self.ending(pool, HIDING, HIDING));
        for (_, slot) in Vec::from_iter(hiding) {
            self.set_end(slot, Some(now));
        }
    }

    pub(super) fn in_use(&self, pools: &[Pool], room: Room<'_>) -> SlotUse {
        let mut all = SlotUse { used: 0, slots: 0 };
        for pool in room.usable(pools) {
            let ended = self.ending(pool, HIDDEN, room.now.wall).count();
            all.used += (self.held[pool as usize] as usize).saturating_sub(ended);
            all.slots += pool.ids().len();
        }
        all
    }

    /// Reads from the records which slots are in use. Peers may have returned or dropped some.
    pub(super) fn load(&mut self, room: Room<'_>) {
        let known = core::mem::take(&mut self.ends);
        self.by_end.clear();
        (self.filled, self.held) = Default::default();
        let entries = room.store.entries_by(&room.me).into_iter();
        for (slot, own) in entries.filter_map(|entry| room.store.slot_and_record(entry)) {
            let Some(pool) = Pool::of(slot) else { continue };
            self.held[pool as usize] += 1;
            let end = end_of(&own.record.head, room.now.wall);
            self.set_end(slot, end.map(|end| known.get(&slot).copied().unwrap_or(end)));
        }
    }
}

fn is_deletion(head: &RecordHead) -> bool {
    head.tombstone || head.kind == Kind::SET_REMOVE
}

/// The time from which a record has no value; `None` if it lasts.
pub(super) fn end_of(head: &RecordHead, now: WallMs) -> Option<WallMs> {
    let lifetime = u64::from(head.ttl_ds) * 100;
    let begin = match (is_deletion(head), lifetime) {
        (false, 0) => return None,
        (false, _) => head.hlc.wall(),
        (true, 0) => head.hlc.wall().min(now),
        // A deletion with a time to live may hide values that cannot arrive yet.
        (true, _) => now,
    };
    Some(WallMs(begin.0.saturating_add(lifetime)))
}

impl ScopeWriter {
    /// Finds a slot for a payload of `len` bytes of another key. Deletions have spare slots.
    pub(super) fn take_slot(
        &mut self,
        room: Room<'_>,
        len: usize,
        is_deletion: bool,
    ) -> Result<SlotId, WriteError> {
        let (pools, max_value) = Pool::for_payload(len);
        let may_spare = is_deletion && pools == Pool::SMALL;
        let is_due = |last| room.now.mono.since(last) >= SEARCH_INTERVAL;
        let mut found = self.free_slot(room, pools);
        if found.is_none() && self.slots.searched.is_none_or(is_due) {
            self.search(room);
        }
        found = found.or_else(|| self.any_slot(room, pools));
        found = found.or_else(|| may_spare.then(|| self.any_slot(room, Pool::SPARE)).flatten());
        found.ok_or_else(|| {
            let in_an_hour = WallMs(room.now.wall.0.saturating_add(3_600_000));
            let returning = |pool| self.slots.ending(pool, HIDDEN, in_an_hour).count();
            WriteError::QuotaExceeded {
                slots: room.usable(pools).map(|pool| pool.ids().len()).sum(),
                max_value: if room.is_wide || pools == Pool::SMALL { max_value } else { MAX_VALUE },
                returning: room.usable(pools).map(returning).sum(),
            }
        })
    }

    /// A slot that can be used without any risk.
    fn free_slot(&mut self, room: Room<'_>, pools: &[Pool]) -> Option<SlotId> {
        let safe = WallMs(room.now.wall.0.saturating_sub(HOLD_MS)).min(self.slots.settled);
        for pool in room.usable(pools) {
            if let Some((_, slot)) = self.first_unneeded(room, &[pool], safe) {
                return Some(slot);
            }
            let ids = pool.ids();
            while let Some(id) = ids.clone().nth(self.slots.filled[pool as usize] as usize) {
                self.slots.filled[pool as usize] += 1;
                if self.own_record(room, SlotId(id)).is_none() {
                    self.slots.held[pool as usize] += 1;
                    return Some(SlotId(id));
                }
            }
        }
        None
    }

    /// A free slot, or else the one whose record ended first.
    fn any_slot(&mut self, room: Room<'_>, pools: &[Pool]) -> Option<SlotId> {
        self.free_slot(room, pools).or_else(|| {
            let (end, slot) = self.first_unneeded(room, pools, room.now.wall)?;
            if end > self.slots.settled && pools != Pool::SPARE {
                self.move_deletion(room, slot, pools);
            }
            Some(slot)
        })
    }

    /// Writes the ended record in `slot` again without its value, so that a deletion lasts as long
    /// after a large value or on a full node as any other.
    fn move_deletion(&mut self, room: Room<'_>, slot: SlotId, from: &[Pool]) {
        let Some(own) = self.own_record(room, slot) else { return };
        let whole = own.clears().then(|| (own.record.head, own.record.payload.to_vec()));
        let moved = whole.or_else(|| own.without_value());
        let is_small = |(_, it): &(_, Vec<u8>)| Pool::for_payload(it.len()).0 == Pool::SMALL;
        let Some((head, payload)) = moved.filter(is_small) else { return };
        let small = (from != Pool::SMALL).then(|| self.any_slot(room, Pool::SMALL)).flatten();
        if let Some(to) = small.or_else(|| self.any_slot(room, Pool::SPARE)) {
            // It hides nothing that is known, or it would have kept its slot.
            self.push(to, &RecordHead { shared: false, ..head }, "", &payload, None, room.now);
        }
    }

    /// Takes the slot whose record ended first, if that was by `until` and it matters to nobody.
    fn first_unneeded(
        &mut self,
        room: Room<'_>,
        pools: &[Pool],
        until: WallMs,
    ) -> Option<(WallMs, SlotId)> {
        loop {
            let first = |pool| self.slots.ending(pool, HIDDEN, until).next();
            let (end, slot) = room.usable(pools).filter_map(first).min()?;
            let needed = self.own_record(room, slot).filter(|own| self.needs(room, own));
            let later = needed.map(|own| match own.shows(room.now.wall) {
                true => end_of(&own.record.head, room.now.wall),
                false => Some(HIDING),
            });
            // Either end is after `until`, so the loop ends.
            self.slots.set_end(slot, later.flatten());
            if later.is_none() {
                return Some((end, slot));
            }
        }
    }

    /// Whether readers would see something else without this record of the node.
    pub(super) fn needs(&self, room: Room<'_>, own: &LiveRecord<'_>) -> bool {
        self.needs_counting(room, own, &mut 0)
    }

    /// Does the same, and adds the number of records that it has read to `reads`.
    pub(super) fn needs_counting(
        &self,
        room: Room<'_>,
        own: &LiveRecord<'_>,
        reads: &mut usize,
    ) -> bool {
        let Some(subject) = own.subject() else { return own.shows(room.now.wall) };
        let (_, records) = self.records_about(room, &[subject]);
        *reads += records.len();
        is_needed(own, &records, room.now.wall)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::time::Hlc;

    #[test]
    fn a_deletion_with_a_time_to_live_keeps_its_slot_for_that_time_however_old_it_is() {
        let now = WallMs(1 << 40);
        let plain = RecordHead::new(Slot(Slot::SMALL.start), Kind::SET_REMOVE, Hlc::at(WallMs(1)));
        assert_eq!(end_of(&plain, now), Some(WallMs(1)));
        let lasting = RecordHead { ttl_ds: 600, ..plain };
        assert_eq!(end_of(&lasting, now), Some(WallMs(now.0 + 60_000)));
    }
}
