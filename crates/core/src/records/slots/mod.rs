//! The table of the node's own slots in one scope: which ones are taken, and in which
//! [state](SlotState). `write/allocation.rs` chooses among them.

mod limits;
mod pool;
mod state;

use core::ops::RangeInclusive;
use core::time::Duration;
use std::collections::{BTreeMap, BTreeSet};

use super::context::Context;
use crate::digest::SLOTS_OF_PAGE;
use crate::frame::SlotId;
use crate::time::{Time, WallMs};
pub(crate) use limits::SlotLimits;
pub(crate) use pool::{Pool, is_for_values, is_spare};
use state::PackedState;
pub(crate) use state::{SlotState, end_of};

/// The retained state that is sorted last.
const LAST_RETAINED: SlotState = SlotState::Retained { since: WallMs(u64::MAX) };

/// How many slots of one size class are in use: see `Node::slots_in_use`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct SlotUse {
    /// The slots that a new key cannot get now.
    pub used: usize,
    /// All slots of the class.
    pub slots: usize,
}

impl SlotUse {
    /// Whether three quarters of the slots are in use.
    pub(crate) const fn is_scarce(self) -> bool {
        self.used > 0 && 4 * self.used >= 3 * self.slots
    }
}

/// Up to which time the other members have passed on their records (`gc/settled.rs`). The default
/// says that nothing is known.
#[derive(Clone, Copy, Default)]
pub(crate) struct Settled {
    /// The settled time: no member that can return may bring an earlier write.
    pub(crate) time: WallMs,
    /// The same for the permanent members alone, which get the last writes of those that end.
    pub(crate) permanent: WallMs,
    /// Whether each present member has sent an equal root since this start, or has joined since.
    pub(crate) have_all_agreed: bool,
}

/// The deletions that a full node has freed before they were settled.
#[derive(Clone, Copy, Default)]
pub(crate) struct FreedEarly {
    pub(crate) count: u64,
    /// The latest of their stamps.
    pub(crate) until: WallMs,
}

/// The slots for applications in one scope.
#[derive(Default)]
pub(crate) struct Slots {
    /// By pool: so many slots are taken, counted from the first one of this start.
    filled: [u32; Pool::ALL.len()],
    /// By pool: the number of slots with records.
    held: [u32; Pool::ALL.len()],
    /// The slots that are not [`SlotState::Live`], and the same sorted by pool and state.
    states: BTreeMap<SlotId, PackedState>,
    by_state: BTreeSet<(Pool, PackedState, SlotId)>,
    /// When the states were last compared with the records of others; `None` until then.
    pub(super) searched: Option<Time>,
    /// Allocated on first use, because a simulation has many nodes.
    freeing: Option<Box<Freeing>>,
}

/// What only a node needs that has ended or hidden records.
#[derive(Default)]
struct Freeing {
    settled: Settled,
    freed_early: FreedEarly,
    /// The earliest time of a retained slot that is not on disk yet.
    unsaved: Option<WallMs>,
    /// See [`Slots::take_released`].
    has_released: bool,
    /// See [`Slots::pause_reuse`].
    paused_until: Time,
    /// See [`Slots::set_others_unstored`].
    are_others_unstored: bool,
}

impl Slots {
    pub(crate) fn settled(&self) -> Settled {
        let Some(freeing) = &self.freeing else { return Settled::default() };

        // A record may seem to hide nothing only because of others that are in memory. The next
        // start would lack those, and show what it has hidden.
        if freeing.are_others_unstored {
            return Settled { time: WallMs(0), permanent: WallMs(0), ..freeing.settled };
        }
        freeing.settled
    }

    /// Notes whether the disk has failed to store records of others. Nothing is settled meanwhile.
    pub(crate) fn set_others_unstored(&mut self, are_unstored: bool) {
        if are_unstored || self.freeing.is_some() {
            self.freeing.get_or_insert_default().are_others_unstored = are_unstored;
        }
    }

    pub(crate) fn set_settled(&mut self, settled: Settled) {
        self.freeing.get_or_insert_default().settled = settled;
    }

    pub(crate) fn freed_early(&self) -> FreedEarly {
        self.freeing.as_ref().map(|freeing| freeing.freed_early).unwrap_or_default()
    }

    /// A time after which no deletion was freed early; zero if there is no sign that any was. The
    /// count ends with the process, but a full spare pool is on the disk: deletions move there
    /// before they are freed.
    pub(crate) fn freed_early_until(&self) -> WallMs {
        let counted = self.freed_early().until;
        let pools = if self.uses_wide_slots() { Pool::SPARE } else { &[Pool::FirstSpare] };
        if pools.iter().any(|pool| (self.held[*pool as usize] as usize) < pool.ids().len()) {
            return counted;
        }

        let firsts = pools.iter().filter_map(|pool| self.ended_by(*pool, WallMs(u64::MAX)).next());
        match firsts.min() {
            Some((SlotState::EndsAt(oldest), _)) => counted.max(oldest),
            _ => counted,
        }
    }

    /// Counts a deletion with this `stamp` as freed before it was settled.
    pub(crate) fn count_freed_early(&mut self, stamp: WallMs) {
        let freed = &mut self.freeing.get_or_insert_default().freed_early;
        freed.count += 1;
        freed.until = freed.until.max(stamp);
    }

    /// Whether any slot has another state than [`SlotState::Live`].
    pub(crate) fn has_non_live_slots(&self) -> bool {
        !self.states.is_empty()
    }

    pub(crate) fn uses_wide_slots(&self) -> bool {
        self.held[Pool::Small as usize..].iter().any(|held| *held > 0)
    }

    /// Whether members may hold records of this node that its disk lacks. Only their agreement
    /// since this start shows that the disk has not gone back in time.
    pub(crate) fn may_lack_records(&self, ctx: Context<'_>) -> bool {
        ctx.restart.is_some() && !self.settled().have_all_agreed
    }

    /// The next slot of `pool` that this start has not considered yet. Each start begins at a
    /// random page, so that the writes after several rollbacks rarely meet in one slot.
    pub(crate) fn next_untried(&mut self, pool: Pool, ctx: Context<'_>) -> Option<SlotId> {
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
    pub(crate) const fn count_held(&mut self, pool: Pool) {
        self.held[pool as usize] += 1;
    }

    pub(crate) fn state(&self, slot: SlotId) -> SlotState {
        self.states.get(&slot).map_or(SlotState::Live, |packed| SlotState::from(*packed))
    }

    /// Sets the state of `slot`, unless it is reserved for a record about the node itself.
    pub(crate) fn set_state(&mut self, slot: SlotId, state: SlotState) {
        let Some(pool) = Pool::of(slot) else { return };

        if let Some(before) = self.states.remove(&slot) {
            self.by_state.remove(&(pool, before, slot));
        }
        if state != SlotState::Live {
            self.states.insert(slot, state.into());
            self.by_state.insert((pool, state.into(), slot));
        }
    }

    /// The slots of `pool` that have one of these `states`, sorted by state.
    fn in_states(
        &self,
        pool: Pool,
        states: &RangeInclusive<SlotState>,
    ) -> impl Iterator<Item = (SlotState, SlotId)> + use<'_> {
        let first = (pool, PackedState::from(*states.start()), SlotId(0));
        let last = (pool, PackedState::from(*states.end()), SlotId(u32::MAX));
        self.by_state.range(first..=last).map(|&(_, state, slot)| (state.into(), slot))
    }

    /// The slots of all pools that have one of these `states`.
    fn all_in_states(&self, states: &RangeInclusive<SlotState>) -> Vec<SlotId> {
        let mut slots = Vec::new();
        for pool in Pool::ALL {
            slots.extend(self.in_states(pool, states).map(|(_, slot)| slot));
        }
        slots
    }

    /// The slots of `pool` whose records are hidden or end no later than `time`, earliest first.
    pub(crate) fn ended_by(
        &self,
        pool: Pool,
        time: WallMs,
    ) -> impl Iterator<Item = (SlotState, SlotId)> {
        self.in_states(pool, &(SlotState::Hidden..=SlotState::EndsAt(time)))
    }

    /// The slots whose records end after `from`, and no later than `to`.
    pub(crate) fn ended_between(&self, from: WallMs, to: WallMs) -> Vec<SlotId> {
        if from >= to {
            return Vec::new();
        }
        self.all_in_states(&(SlotState::EndsAt(WallMs(from.0 + 1))..=SlotState::EndsAt(to)))
    }

    /// Marks all [`SlotState::Hiding`] records as ended. The search that follows marks again those
    /// that still hide something.
    pub(crate) fn release_hiding(&mut self, now: WallMs) {
        for slot in self.all_in_states(&(SlotState::Hiding..=SlotState::Hiding)) {
            self.set_state(slot, SlotState::EndsAt(now));
            self.freeing.get_or_insert_default().has_released = true;
        }
    }

    /// Keeps the slots of ended records unused until `time`, if there are others. At a start, any
    /// of them may have been released by a record that has just arrived.
    pub(crate) fn pause_reuse(&mut self, time: Time) {
        if self.has_non_live_slots() {
            let freeing = self.freeing.get_or_insert_default();
            freeing.paused_until = time;
            freeing.has_released = true;
        }
    }

    pub(crate) fn is_reuse_paused(&self, now: Time) -> bool {
        self.freeing.as_ref().is_some_and(|freeing| now < freeing.paused_until)
    }

    /// Whether a record may have stopped hiding another one since the last call.
    pub(crate) fn take_released(&mut self) -> bool {
        self.freeing.as_mut().is_some_and(|freeing| core::mem::take(&mut freeing.has_released))
    }

    /// Marks the value in `slot` as retained, unless it is already. Returns for how long it has
    /// been.
    pub(crate) fn mark_retained(&mut self, slot: SlotId, now: WallMs) -> Duration {
        if let SlotState::Retained { since } = self.state(slot) {
            return Duration::from_millis(now.0.saturating_sub(since.0));
        }

        self.set_state(slot, SlotState::Retained { since: now });
        let unsaved = &mut self.freeing.get_or_insert_default().unsaved;
        *unsaved = Some(unsaved.map_or(now, |first| first.min(now)));
        Duration::ZERO
    }

    /// The slots of `pool` with retained values, the longest retained first.
    pub(crate) fn retained_in(&self, pool: Pool) -> impl Iterator<Item = (SlotState, SlotId)> {
        self.in_states(pool, &(SlotState::Retained { since: WallMs(0) }..=LAST_RETAINED))
    }

    /// The slots with retained values.
    pub(crate) fn retained(&self) -> BTreeSet<SlotId> {
        let retained = Pool::ALL.into_iter().flat_map(|pool| self.retained_in(pool));
        retained.map(|(_, slot)| slot).collect()
    }

    /// The slots that have become retained since the last call.
    pub(crate) fn take_newly_retained(&mut self) -> Vec<SlotId> {
        let unsaved = self.freeing.as_mut().and_then(|freeing| freeing.unsaved.take());
        let Some(since) = unsaved else { return Vec::new() };
        self.all_in_states(&(SlotState::Retained { since }..=LAST_RETAINED))
    }

    /// Whether three quarters of the slots for any size of values are in use.
    pub(crate) fn are_scarce(&self, ctx: Context<'_>) -> bool {
        Pool::SIZE_CLASSES.iter().any(|pools| self.in_use(pools, ctx).is_scarce())
    }

    pub(crate) fn in_use(&self, pools: &[Pool], ctx: Context<'_>) -> SlotUse {
        let mut all = SlotUse { used: 0, slots: 0 };
        for pool in Pool::usable(pools, ctx) {
            let ended = self.ended_by(pool, ctx.now.wall).count();
            let available = ended + self.retained_in(pool).count();
            all.used += (self.held[pool as usize] as usize).saturating_sub(available);
            all.slots += pool.ids().len();
        }
        all
    }

    /// Rebuilds the table from the stored records, because peers may have returned or dropped some.
    pub(crate) fn load(&mut self, ctx: Context<'_>) {
        let known = core::mem::take(&mut self.states);
        self.by_state.clear();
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

            // A search may have found out more than the record shows.
            let by_record = SlotState::of(&own.record.head, ctx.now.wall);
            let state = match known.get(&slot).copied().map(SlotState::from) {
                Some(retained @ SlotState::Retained { .. }) => retained,
                Some(known) if by_record != SlotState::Live => known,
                _ => by_record,
            };
            self.set_state(slot, state);
        }
    }
}
