//! Slot allocation for the node's own records (ADR 0072). A record has *ended* when it is a
//! deletion or has expired. In order of preference, a new key gets this slot:
//!
//! ```text
//!   1. one whose record has ended, if every member is known to have seen that
//!   2. one that was never used
//!   3. the one whose record ended first; that record moves to a smaller or a spare slot
//!   4. the one whose value other nodes have hidden for the longest time
//! ```
//!
//! The next record in a slot is newer than the old one, so the old one can never come back. But
//! another author's write that a deletion hides can. So a deletion keeps its slot while it hides a
//! known write, and while an absent member may have an unknown one.
//!
//! The slots of protocol version 1 are used first, so that a small mesh needs nothing else.

use core::ops::Range;
use core::time::Duration;
use std::collections::{BTreeMap, BTreeSet};

use super::writer::ScopeWriter;
use super::{NodeId, Now, Tuning};
use crate::crdt::op::MAX_VALUE;
use crate::crdt::store::EntryIx;
use crate::crdt::view::is_needed;
use crate::crdt::{LiveRecord, Store};
use crate::error::WriteError;
use crate::frame::{Kind, RecordHead, Slot, SlotId};
use crate::time::{Time, WallMs};

/// How long the slot of an ended record is left unused, if there are other slots.
const HOLD_MS: u64 = 1_000;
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

    /// The pools for a payload of `len` bytes, and the longest value that they hold with any key.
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
    pub(super) tuning: &'a Tuning,
}

impl SlotContext<'_> {
    fn usable(self, pools: &[Pool]) -> impl Iterator<Item = Pool> + Clone {
        let is_wide = self.is_wide;
        pools.iter().copied().filter(move |pool| is_wide || !SlotId(pool.ids().start).is_wide())
    }
}

/// The slots for applications in one scope.
#[derive(Default)]
pub(super) struct Slots {
    /// By pool: all slots below this offset are taken.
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
    fn ending(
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
        let since = self.retained_since(slot).unwrap_or_else(|| {
            self.set_retained(slot, now);
            self.unsaved = Some(self.unsaved.map_or(now, |first| first.min(now)));
            now
        });
        Duration::from_millis(now.0.saturating_sub(since.0))
    }

    pub(super) fn retained_since(&self, slot: SlotId) -> Option<WallMs> {
        let end = self.ends.get(&slot).filter(|end| RETAINED.contains(&end.0))?;
        Some(WallMs(end.0 - RETAINED.start))
    }

    pub(super) fn set_retained(&mut self, slot: SlotId, since: WallMs) {
        self.set_end(slot, Some(WallMs(RETAINED.start + since.0.min(RETAINED.start - 1))));
    }

    fn retained_in(&self, pool: Pool) -> impl Iterator<Item = (WallMs, SlotId)> {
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
        let classes = [Pool::SMALL, &[Pool::Medium], Pool::LARGE].into_iter();
        classes
            .map(|pools| self.in_use(pools, ctx))
            .any(|it| it.used > 0 && 4 * it.used >= 3 * it.slots)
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
        (self.filled, self.held) = Default::default();
        let entries = ctx.store.entries_by(&ctx.me).into_iter();
        for (slot, own) in entries.filter_map(|entry| ctx.store.slot_and_record(entry)) {
            let Some(pool) = Pool::of(slot) else { continue };
            self.held[pool as usize] += 1;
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

impl ScopeWriter {
    /// Checks that `agent` may have a further slot for a payload of `len` bytes. Large slots are
    /// few, so a limited agent gets seven eighths of those that the others leave.
    pub(super) fn check_share(
        &self,
        ctx: SlotContext<'_>,
        agent: &str,
        len: usize,
    ) -> Result<(), WriteError> {
        let pools = Pool::for_payload(len).0;
        if !ctx.usable(pools).all(|pool| Pool::LARGE.contains(&pool)) {
            return Ok(());
        }
        let SlotUse { used, slots } = self.slots.in_use(Pool::LARGE, ctx);
        let free = slots.saturating_sub(used);
        // Without a free slot, the allocation searches for one, or says that all are in use.
        if used < 7 * free || free == 0 {
            return Ok(());
        }
        let all = ctx.usable(Pool::LARGE).flat_map(Pool::ids);
        let own = all.filter_map(|id| self.own_record(ctx, SlotId(id)));
        // A value that another node has replaced or deleted does not count.
        let is_held = |own: &LiveRecord<'_>| {
            own.record.agent == agent && own.shows(ctx.now.wall) && self.needs(ctx, own)
        };
        let held = own.filter(is_held).count();
        if held < 7 * free {
            return Ok(());
        }
        Err(WriteError::AgentShare { held, slots })
    }

    /// Allocates a slot for a payload of `len` bytes. Deletions may also use the spare slots.
    pub(super) fn take_slot(
        &mut self,
        ctx: SlotContext<'_>,
        len: usize,
        is_deletion: bool,
    ) -> Result<SlotId, WriteError> {
        let (pools, max_value) = Pool::for_payload(len);
        let may_spare = is_deletion && pools == Pool::SMALL;
        let is_due = |last| ctx.now.mono.since(last) >= SEARCH_INTERVAL;
        let mut found = self.free_slot(ctx, pools);
        if found.is_none() && self.slots.searched.is_none_or(is_due) {
            self.search(ctx);
            // An erasure may free the slots of deletions.
            self.search_soon(ctx.now);
        }
        found = found.or_else(|| self.any_slot(ctx, pools));
        found = found.or_else(|| self.retained_slot(ctx, pools));
        found = found.or_else(|| may_spare.then(|| self.any_slot(ctx, Pool::SPARE)).flatten());
        found.ok_or_else(|| {
            let in_an_hour = WallMs(ctx.now.wall.0.saturating_add(3_600_000));
            let returning = |pool| self.slots.ending(pool, HIDDEN, in_an_hour).count();
            WriteError::QuotaExceeded {
                slots: ctx.usable(pools).map(|pool| pool.ids().len()).sum(),
                max_value: if ctx.is_wide || pools == Pool::SMALL { max_value } else { MAX_VALUE },
                returning: ctx.usable(pools).map(returning).sum(),
            }
        })
    }

    /// A slot that was never used, or whose reuse cannot bring back a deleted value.
    fn free_slot(&mut self, ctx: SlotContext<'_>, pools: &[Pool]) -> Option<SlotId> {
        let safe = WallMs(ctx.now.wall.0.saturating_sub(HOLD_MS)).min(self.slots.settled);
        for pool in ctx.usable(pools) {
            if let Some((_, slot)) = self.first_unneeded(ctx, &[pool], safe) {
                return Some(slot);
            }

            let mut ids = pool.ids();
            if !Pool::SPARE.contains(&pool) {
                ids.end = ids.end.min(ids.start.saturating_add(ctx.tuning.slots_per_pool));
            }
            while let Some(id) = ids.clone().nth(self.slots.filled[pool as usize] as usize) {
                self.slots.filled[pool as usize] += 1;
                if self.own_record(ctx, SlotId(id)).is_none() {
                    self.slots.held[pool as usize] += 1;
                    return Some(SlotId(id));
                }
            }
        }
        None
    }

    /// A free slot, or else the one whose record ended first.
    fn any_slot(&mut self, ctx: SlotContext<'_>, pools: &[Pool]) -> Option<SlotId> {
        self.free_slot(ctx, pools).or_else(|| {
            let (end, slot) = self.first_unneeded(ctx, pools, ctx.now.wall)?;
            if end > self.slots.settled && pools != Pool::SPARE {
                self.move_deletion(ctx, slot, pools);
            }
            Some(slot)
        })
    }

    /// Gives up the value that has been retained for the longest time.
    fn retained_slot(&mut self, ctx: SlotContext<'_>, pools: &[Pool]) -> Option<SlotId> {
        loop {
            let first = |pool| self.slots.retained_in(pool).next();
            let (_, slot) = ctx.usable(pools).filter_map(first).min()?;
            // The node that hid it may have been frozen since.
            let is_back = |own: &LiveRecord<'_>| !is_erased(ctx, slot, own) && self.needs(ctx, own);
            let back = self.own_record(ctx, slot).filter(is_back);
            let end = back.map(|own| end_of(&own.record.head, ctx.now.wall));
            self.slots.set_end(slot, end.flatten());
            if end.is_none() {
                return Some(slot);
            }
        }
    }

    /// Moves the ended record in `slot` to a small or spare slot, without its value. So a deletion
    /// lasts just as long if it replaced a large value, or if the node is full.
    fn move_deletion(&mut self, ctx: SlotContext<'_>, slot: SlotId, from: &[Pool]) {
        let Some(own) = self.own_record(ctx, slot) else { return };
        let whole = own.clears().then(|| (own.record.head, own.record.payload.to_vec()));
        let moved = whole.or_else(|| own.without_value());
        let is_small =
            |(_, payload): &(_, Vec<u8>)| Pool::for_payload(payload.len()).0 == Pool::SMALL;
        let Some((head, payload)) = moved.filter(is_small) else { return };
        let small = (from != Pool::SMALL).then(|| self.any_slot(ctx, Pool::SMALL)).flatten();
        if let Some(to) = small.or_else(|| self.any_slot(ctx, Pool::SPARE)) {
            // It hides nothing that is known, or it would have kept its slot.
            self.push(to, &RecordHead { shared: false, ..head }, "", &payload, None, ctx.now);
        }
    }

    /// Takes the slot whose record ended first, if that was no later than `until` and no reader
    /// depends on it.
    fn first_unneeded(
        &mut self,
        ctx: SlotContext<'_>,
        pools: &[Pool],
        until: WallMs,
    ) -> Option<(WallMs, SlotId)> {
        loop {
            let first = |pool| self.slots.ending(pool, HIDDEN, until).next();
            let (end, slot) = ctx.usable(pools).filter_map(first).min()?;
            let needed = self.own_record(ctx, slot).filter(|own| self.needs(ctx, own));
            let later = needed.map(|own| match own.shows(ctx.now.wall) {
                true => end_of(&own.record.head, ctx.now.wall),
                false => Some(HIDING),
            });
            // Both end times are after `until`, so the loop terminates.
            self.slots.set_end(slot, later.flatten());
            if later.is_none() {
                return Some((end, slot));
            }
        }
    }

    /// Whether readers would see something else without this record of the node.
    pub(super) fn needs(&self, ctx: SlotContext<'_>, own: &LiveRecord<'_>) -> bool {
        self.needs_counting(ctx, own, &mut 0)
    }

    /// Like [`ScopeWriter::needs`], and adds the number of records read to `reads`.
    pub(super) fn needs_counting(
        &self,
        ctx: SlotContext<'_>,
        own: &LiveRecord<'_>,
        reads: &mut usize,
    ) -> bool {
        let Some(subject) = own.subject() else { return own.shows(ctx.now.wall) };
        let (store, wall) = (ctx.store, ctx.now.wall);
        let (_, records) = self.records_about(ctx, &[subject]);
        *reads += records.len();
        if own.shows(wall) {
            return is_needed(own, &records, wall);
        }
        // A freeze or an unfreeze may leave a deletion as the only record that hides a value.
        let stored = store.stored_about(subject).inspect(|_| *reads += 1);
        let mut others = stored
            .filter(|entry| store.may_count(*entry) && !store.is_erased_by(*entry, &ctx.me))
            .filter_map(|entry| store.live_record(entry))
            .filter(|live| live.author != ctx.me && live.shows(ctx.verified));
        others.any(|other| is_needed(own, &[other], ctx.verified)) || is_needed(own, &records, wall)
    }
}

/// Whether `own`, the newest record of this node in `slot`, is named by an erasure.
pub(super) fn is_erased(ctx: SlotContext<'_>, slot: SlotId, own: &LiveRecord<'_>) -> bool {
    let is_stored = |entry: &EntryIx| ctx.store.live_record(*entry).is_some_and(|it| it.is(own));
    ctx.store.entry_in(&ctx.me, slot).filter(is_stored).is_some_and(|it| ctx.store.is_erased(it))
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
