//! The table of the node's own slots in one scope: their pools, which ones are taken, and when
//! their records end. [`super::allocation`] chooses among them.

use core::ops::Range;
use core::time::Duration;
use std::collections::{BTreeMap, BTreeSet};

use super::{NodeId, Now, Tuning};
use crate::crdt::Store;
use crate::crdt::op::MAX_VALUE;
use crate::digest::SLOTS_OF_PAGE;
use crate::frame::{Kind, RecordHead, Slot, SlotId};
use crate::identity::Incarnation;
use crate::time::{Time, WallMs};

/// The minimum time between two searches for hidden records.
pub(super) const SEARCH_INTERVAL: Duration = Duration::from_secs(10);
/// The end time of a record that may hide others: never, until a search finds that it hides
/// nothing.
pub(super) const HIDING: WallMs = WallMs(u64::MAX);
/// The end time of a record that is itself hidden: its slot can be reused at once.
pub(super) const HIDDEN: WallMs = WallMs(0);
/// The end times of values that other nodes hide, which are retained in case those are frozen or
/// denied. The offset from the start is the mesh time at which this node noticed that: the
/// timestamps of the others prove nothing.
const RETAINED: Range<u64> = 1 << 62..1 << 63;

/// How many slots of one size class are in use: [`Node::slots_in_use`](super::Node::slots_in_use).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct SlotUse {
    /// The slots that a new key cannot get now.
    pub used: usize,
    /// All slots of the class.
    pub slots: usize,
}

/// Slots of one size and purpose. The `First` pools are those of protocol version 1, and the spare
/// ones are reserved for deletions.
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
    pub(super) const SPARE: &[Pool] = &[Pool::FirstSpare, Pool::Spare];

    pub(super) const fn ids(self) -> Range<u32> {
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

    /// The pools for a payload of `len` bytes, and the longest value that they hold with any key.
    pub(super) const fn for_payload(len: usize) -> (&'static [Pool], usize) {
        if len <= Slot(Slot::SMALL.start).max_payload() {
            (Pool::SMALL, 1_024)
        } else if len <= Slot(Slot::MEDIUM.start).max_payload() {
            (&[Pool::FirstLarge, Pool::Medium], 4_096)
        } else {
            (Pool::LARGE, MAX_VALUE)
        }
    }
}

/// Whether this slot is for the values of applications, and not for a record of the node itself.
pub(super) fn is_for_values(slot: SlotId) -> bool {
    Pool::of(slot).is_some()
}

/// Whether this slot is reserved for deletions.
pub(super) fn is_spare(slot: SlotId) -> bool {
    Pool::of(slot).is_some_and(|pool| Pool::SPARE.contains(&pool))
}

/// The inputs to slot allocation.
#[derive(Clone, Copy)]
pub(super) struct SlotContext<'a> {
    pub(super) store: &'a Store,
    pub(super) me: NodeId,
    /// In mesh time.
    pub(super) now: Now,
    /// See [`Node::verified_time`](super::Node::verified_time).
    pub(super) verified: WallMs,
    /// Whether all members accept the slots of protocol version 2.
    pub(super) is_wide: bool,
    /// Whether values that others hide are retained. Before protocol version 3, the others could
    /// not free the slots of their deletions meanwhile.
    pub(super) retains: bool,
    /// The node's incarnation, if its records get a lineage: from protocol version 6 on.
    pub(super) start: Option<Incarnation>,
    /// A random number for this start, unless it is the first one of the node's key.
    pub(super) restart: Option<u64>,
    pub(super) tuning: &'a Tuning,
}

impl SlotContext<'_> {
    pub(super) fn usable(self, pools: &[Pool]) -> impl Iterator<Item = Pool> + Clone {
        let is_wide = self.is_wide;
        pools.iter().copied().filter(move |pool| is_wide || !SlotId(pool.ids().start).is_wide())
    }
}

/// The slots for applications in one scope.
#[derive(Default)]
pub(super) struct Slots {
    /// By pool: so many slots are taken, counted from the first one of this start.
    filled: [u32; Pool::ALL.len()],
    /// By pool: the number of slots with records.
    held: [u32; Pool::ALL.len()],
    /// The slots whose records are deletions or expire, sorted by end time.
    by_end: BTreeSet<(Pool, WallMs, SlotId)>,
    ends: BTreeMap<SlotId, WallMs>,
    /// The last time at which all members were in sync with this node. They have seen every record
    /// that ended before it.
    pub(super) settled: WallMs,
    /// `None` until the first search.
    pub(super) searched: Option<Time>,
    /// The earliest time of a retained slot that is not on disk yet.
    unsaved: Option<WallMs>,
}

impl Slots {
    pub(super) fn has_ended_records(&self) -> bool {
        !self.ends.is_empty()
    }

    pub(super) fn uses_wide_slots(&self) -> bool {
        self.held[Pool::Small as usize..].iter().any(|held| *held > 0)
    }

    /// Whether members may hold records of this node that its disk lacks. Only their agreement
    /// since this start shows that the disk has not gone back in time.
    pub(super) fn may_lack_records(&self, ctx: SlotContext<'_>) -> bool {
        ctx.restart.is_some() && self.settled == WallMs(0)
    }

    /// The next slot of `pool` that this start has not considered yet. Each start begins at a
    /// random page, so that the writes after several rollbacks rarely meet in one slot.
    pub(super) fn next_untried(&mut self, pool: Pool, ctx: SlotContext<'_>) -> Option<SlotId> {
        let mut count = pool.ids().len() as u32;
        if !Pool::SPARE.contains(&pool) {
            count = count.min(ctx.tuning.slots_per_pool);
        }
        let tried = self.filled[pool as usize];
        if tried >= count {
            return None;
        }
        self.filled[pool as usize] += 1;

        let first = (ctx.restart.unwrap_or(0) % u64::from(count)) as u32;
        let first_of_page = first - first % u32::from(SLOTS_OF_PAGE);
        Some(SlotId(pool.ids().start + (first_of_page + tried) % count))
    }

    /// Notes that an unused slot of `pool` gets a record.
    pub(super) const fn count_held(&mut self, pool: Pool) {
        self.held[pool as usize] += 1;
    }

    /// Sets the end time of the record in `slot`; `None` if it has none.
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

    /// The slots of `pool` whose records end between `from` and `to`, earliest first.
    pub(super) fn ending(
        &self,
        pool: Pool,
        from: WallMs,
        to: WallMs,
    ) -> impl Iterator<Item = (WallMs, SlotId)> {
        let range = (pool, from, SlotId(0))..=(pool, to, SlotId(u32::MAX));
        self.by_end.range(range).map(|&(_, end, slot)| (end, slot))
    }

    /// The slots whose records end after `from`, and no later than `to`.
    pub(super) fn ended_between(&self, from: WallMs, to: WallMs) -> Vec<SlotId> {
        if from >= to {
            return Vec::new();
        }

        let first = WallMs(from.0 + 1);
        let ended = Pool::ALL.into_iter().flat_map(|pool| self.ending(pool, first, to));
        ended.map(|(_, slot)| slot).collect()
    }

    /// Marks all [`HIDING`] records as ended. The search that follows marks again those that still
    /// hide something.
    pub(super) fn release_hiding(&mut self, now: WallMs) {
        let hiding = Pool::ALL.into_iter().flat_map(|pool| self.ending(pool, HIDING, HIDING));
        for (_, slot) in hiding.collect::<Vec<_>>() {
            self.set_end(slot, Some(now));
        }
    }

    /// Marks the value in `slot` as retained, unless it is already. Returns for how long it has
    /// been.
    pub(super) fn retain(&mut self, slot: SlotId, now: WallMs) -> Duration {
        if let Some(since) = self.retained_since(slot) {
            return Duration::from_millis(now.0.saturating_sub(since.0));
        }

        self.set_retained(slot, now);
        self.unsaved = Some(self.unsaved.map_or(now, |first| first.min(now)));
        Duration::ZERO
    }

    pub(super) fn retained_since(&self, slot: SlotId) -> Option<WallMs> {
        let end = self.ends.get(&slot).filter(|end| RETAINED.contains(&end.0))?;
        Some(WallMs(end.0 - RETAINED.start))
    }

    pub(super) fn set_retained(&mut self, slot: SlotId, since: WallMs) {
        self.set_end(slot, Some(WallMs(RETAINED.start + since.0.min(RETAINED.start - 1))));
    }

    pub(super) fn retained_in(&self, pool: Pool) -> impl Iterator<Item = (WallMs, SlotId)> {
        self.ending(pool, WallMs(RETAINED.start), WallMs(RETAINED.end))
    }

    /// The slots that have become retained since the last call.
    pub(super) fn take_newly_retained(&mut self) -> Vec<SlotId> {
        let Some(since) = self.unsaved.take() else { return Vec::new() };
        let from = WallMs(RETAINED.start.saturating_add(since.0).min(RETAINED.end));
        let new = Pool::ALL.into_iter().flat_map(|it| self.ending(it, from, WallMs(RETAINED.end)));
        new.map(|(_, slot)| slot).collect()
    }

    /// The slots with retained values.
    pub(super) fn retained(&self) -> BTreeSet<SlotId> {
        Pool::ALL.into_iter().flat_map(|pool| self.retained_in(pool)).map(|it| it.1).collect()
    }

    /// Whether three quarters of the slots for any size of values are in use.
    pub(super) fn are_scarce(&self, ctx: SlotContext<'_>) -> bool {
        for pools in [Pool::SMALL, &[Pool::Medium], Pool::LARGE] {
            let SlotUse { used, slots } = self.in_use(pools, ctx);
            if used > 0 && 4 * used >= 3 * slots {
                return true;
            }
        }
        false
    }

    pub(super) fn in_use(&self, pools: &[Pool], ctx: SlotContext<'_>) -> SlotUse {
        let mut all = SlotUse { used: 0, slots: 0 };
        for pool in ctx.usable(pools) {
            let ended = self.ending(pool, HIDDEN, ctx.now.wall).chain(self.retained_in(pool));
            let ended = ended.count();
            all.used += (self.held[pool as usize] as usize).saturating_sub(ended);
            all.slots += pool.ids().len();
        }
        all
    }

    /// Rebuilds the table from the stored records, because peers may have returned or dropped some.
    pub(super) fn load(&mut self, ctx: SlotContext<'_>) {
        let known = core::mem::take(&mut self.ends);
        self.by_end.clear();
        self.filled = Default::default();
        self.held = Default::default();

        for entry in ctx.store.entries_by(&ctx.me) {
            let Some((slot, own)) = ctx.store.slot_and_record(entry) else { continue };
            let Some(pool) = Pool::of(slot) else { continue };
            // The second record of a slot is looked at before that is reused.
            if ctx.store.is_second(entry) {
                continue;
            }
            self.held[pool as usize] += 1;

            // A search may have found a better end time than the record shows.
            let end = end_of(&own.record.head, ctx.now.wall);
            let known = known.get(&slot).filter(|it| end.is_some() || RETAINED.contains(&it.0));
            self.set_end(slot, known.copied().or(end));
        }
    }
}

fn is_deletion(head: &RecordHead) -> bool {
    head.tombstone || head.kind == Kind::SET_REMOVE
}

/// The time from which a record has no value; `None` if it has a value without expiry.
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
