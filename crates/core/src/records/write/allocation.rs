//! Slot allocation for the node's own records (ADR 0072). A record has *ended* when it is a
//! deletion or has expired. In order of preference, a new key gets this slot:
//!
//! ```text
//!   1. one whose record has ended before the settled time
//!   2. one that was never used
//!   3. the one whose record ended first; that record moves to a smaller or a spare slot
//!   4. the one whose value other nodes have hidden for the longest time
//!   5. one that folding the shares of a counter frees
//! ```
//!
//! The next record in a slot replaces the old one, so the old one can never come back. But another
//! author's write that a deletion hides can. So a deletion keeps its slot while it hides a known
//! write, and while an offline member may have an unknown one. Only if the spare slots are full too
//! is it freed early, and that is counted.
//!
//! The first two choices cannot destroy a record that the node lacks after a rollback of its disk
//! (ADR 0152). The wide slots are used last, so that a small mesh needs none of them.

use super::ScopeWriter;
use crate::crdt::LiveRecord;
use crate::crdt::op::MAX_VALUE;
use crate::crdt::store::EntryIx;
use crate::crdt::view::can_hide_others;
use crate::error::WriteError;
use crate::frame::{Lineage, RecordHead, SlotId};
use crate::records::context::Context;
use crate::records::gc::{SEARCH_INTERVAL, is_erased};
use crate::records::slots::{Pool, SlotState, SlotUse};
use crate::time::WallMs;

impl ScopeWriter {
    /// Checks that `agent` may have a further slot for a payload of `len` bytes. Large slots are
    /// few, so a limited agent gets seven eighths of those that the others leave.
    pub(crate) fn check_share(
        &self,
        ctx: Context<'_>,
        agent: &str,
        len: usize,
    ) -> Result<(), WriteError> {
        let (pools, _) = Pool::for_payload(len);
        if !Pool::usable(pools, ctx).all(|pool| Pool::LARGE.contains(&pool)) {
            return Ok(());
        }

        // Without a free slot, the allocation searches for one, or says that all are in use.
        let SlotUse { used, slots } = self.own.slots.in_use(Pool::LARGE, ctx);
        let free = slots.saturating_sub(used);
        if used < 7 * free || free == 0 {
            return Ok(());
        }

        // A value that another node has replaced or deleted does not count.
        let mut held = 0;
        for id in Pool::usable(Pool::LARGE, ctx).flat_map(Pool::ids) {
            if let Some(own) = self.own.record_in(ctx, SlotId(id))
                && own.record.agent == agent
                && own.shows(ctx.now.wall)
                && self.own.needs(ctx, &own)
            {
                held += 1;
            }
        }
        if held < 7 * free {
            return Ok(());
        }
        Err(WriteError::AgentShare { held, slots })
    }

    /// Allocates a slot for a payload of `len` bytes. Deletions may also use the spare slots.
    pub(crate) fn take_slot(
        &mut self,
        ctx: Context<'_>,
        len: usize,
        is_deletion: bool,
    ) -> Result<SlotId, WriteError> {
        let (pools, max_value) = Pool::for_payload(len);
        if let Some(slot) = self.take_free_slot(ctx, pools) {
            return Ok(slot);
        }

        if self.own.slots.searched.is_none_or(|last| ctx.now.mono.since(last) >= SEARCH_INTERVAL) {
            self.search(ctx);
            // An erasure may free the slots of deletions.
            self.search_soon(ctx.now.mono);
        }
        if let Some(slot) =
            self.free_or_evict_slot(ctx, pools).or_else(|| self.retained_slot(ctx, pools))
        {
            return Ok(slot);
        }

        if pools == Pool::SMALL {
            while self.gc.fold_next_counter(&mut self.own, ctx) {
                if let Some(slot) = self.free_or_evict_slot(ctx, pools) {
                    return Ok(slot);
                }
            }
            if is_deletion && let Some(slot) = self.free_or_evict_slot(ctx, Pool::SPARE) {
                return Ok(slot);
            }
        }

        let in_an_hour = WallMs(ctx.now.wall.0.saturating_add(3_600_000));
        let returning = Pool::usable(pools, ctx).map(|it| self.own.slots.ended_by(it, in_an_hour));
        Err(WriteError::QuotaExceeded {
            slots: Pool::usable(pools, ctx).map(|pool| pool.ids().len()).sum(),
            max_value: if ctx.is_wide || pools == Pool::SMALL { max_value } else { MAX_VALUE },
            returning: returning.map(Iterator::count).sum(),
        })
    }

    /// Updates the slots of own records that peers have sent. A disk that has gone back in time may
    /// have a deletion there, and the slot would be reused before the value's retention is over.
    pub(crate) fn note_returned(&mut self, ctx: Context<'_>, entries: &[EntryIx]) {
        for &entry in entries {
            if let Some((slot, returned)) = ctx.store.slot_and_record(entry)
                && self.own.record_in(ctx, slot).is_some_and(|newest| newest.is(&returned))
            {
                self.own.slots.set_state(slot, SlotState::of(&returned.record.head, ctx.now.wall));
            }
        }
    }

    /// The lineage of a record that takes `slot` for a new subject. It replaces what is there.
    pub(crate) fn lineage_in(&self, ctx: Context<'_>, slot: SlotId) -> Option<Lineage> {
        let mut lineage = Lineage::default();
        for own in self.own.records_in(ctx, slot) {
            // No floor can name an unsigned record, because its seq may still change.
            if own.id == LiveRecord::UNSIGNED {
                return None;
            }
            lineage.floor = lineage.floor.max(own.version().lineage_of_reuse().floor);
        }
        Some(lineage)
    }

    /// Adds a record of the node itself to the next frame, in a slot that was allocated for it.
    pub(crate) fn push_new(
        &mut self,
        ctx: Context<'_>,
        slot: SlotId,
        head: RecordHead,
        agent: &str,
        payload: &[u8],
    ) {
        let head = head.with_lineage(self.lineage_in(ctx, slot));
        self.own.push(slot, &head, agent, payload, None, ctx.now);
    }

    /// A slot that was never used, or whose reuse cannot bring back a deleted value.
    pub(crate) fn take_free_slot(&mut self, ctx: Context<'_>, pools: &[Pool]) -> Option<SlotId> {
        let safe = ctx.now.wall.before(ctx.tuning.reuse_delay).min(self.own.slots.settled().time);
        for pool in Pool::usable(pools, ctx) {
            // Even the slot of a hidden record may hold a newer one at another member.
            if !self.own.slots.may_lack_records(ctx)
                && !self.own.slots.is_reuse_paused(ctx.now.mono)
                && let Some((_, slot)) = self.first_unneeded(ctx, &[pool], safe)
            {
                return Some(slot);
            }

            while let Some(slot) = self.own.slots.next_untried(pool, ctx) {
                if self.own.record_in(ctx, slot).is_none() {
                    self.own.slots.count_held(pool);
                    return Some(slot);
                }
            }
        }
        None
    }

    /// A free slot, or else the one whose record ended first.
    pub(crate) fn free_or_evict_slot(
        &mut self,
        ctx: Context<'_>,
        pools: &[Pool],
    ) -> Option<SlotId> {
        if let Some(slot) = self.take_free_slot(ctx, pools) {
            return Some(slot);
        }

        let (state, slot) = self.first_unneeded(ctx, pools, ctx.now.wall)?;
        let is_settled = state <= SlotState::EndsAt(self.own.slots.settled().time);
        if !is_settled && (pools == Pool::SPARE || !self.move_deletion(ctx, slot, pools)) {
            self.note_freed_early(ctx, slot);
        }
        Some(slot)
    }

    /// Counts the record in `slot` as freed early, if it may hide a write that has not arrived.
    fn note_freed_early(&mut self, ctx: Context<'_>, slot: SlotId) {
        let Some(own) = self.own.record_in(ctx, slot) else { return };
        let stamp = own.record.head.hlc.wall();

        if can_hide_others(&own) && stamp > self.own.slots.settled().time {
            self.own.slots.count_freed_early(stamp);
        }
    }

    /// Gives up the value that has been retained for the longest time.
    fn retained_slot(&mut self, ctx: Context<'_>, pools: &[Pool]) -> Option<SlotId> {
        loop {
            let firsts =
                Pool::usable(pools, ctx).filter_map(|pool| self.own.slots.retained_in(pool).next());
            let (_, slot) = firsts.min()?;

            // The node that hid it may have been frozen since.
            let mut records = self.own.records_in(ctx, slot);
            records.retain(|own| !is_erased(ctx, slot, own) && self.own.needs(ctx, own));
            let is_free = records.is_empty();

            self.own.slots.set_state(slot, state_of_needed(&records, ctx.now.wall));
            if is_free {
                return Some(slot);
            }
        }
    }

    /// Moves the ended record in `slot` to a small or spare slot, without its value. So a deletion
    /// can outlast the reuse of a large slot, or of a small one on a full node. Returns false if it
    /// is too long for such a slot, or if none can be had; a full spare pool evicts its oldest one.
    fn move_deletion(&mut self, ctx: Context<'_>, slot: SlotId, from: &[Pool]) -> bool {
        let Some(own) = self.own.record_in(ctx, slot) else { return false };
        let moved = if own.clears() {
            Some((own.record.head, own.record.payload.to_vec()))
        } else {
            own.without_value()
        };
        let Some((head, payload)) = moved else { return false };
        if Pool::for_payload(payload.len()).0 != Pool::SMALL {
            return false;
        }

        let small =
            if from == Pool::SMALL { None } else { self.free_or_evict_slot(ctx, Pool::SMALL) };
        let Some(to) = small.or_else(|| self.free_or_evict_slot(ctx, Pool::SPARE)) else {
            return false;
        };

        // It hides nothing that is known, or it would have kept its slot.
        self.push_new(ctx, to, RecordHead { shared: false, ..head }, "", &payload);
        true
    }

    /// Takes the slot whose record ended first, if that was no later than `until` and no reader
    /// depends on what it holds.
    fn first_unneeded(
        &mut self,
        ctx: Context<'_>,
        pools: &[Pool],
        until: WallMs,
    ) -> Option<(SlotState, SlotId)> {
        loop {
            let ended = Pool::usable(pools, ctx).map(|pool| self.own.slots.ended_by(pool, until));
            let (state, slot) = ended.filter_map(|mut of_pool| of_pool.next()).min()?;

            let mut records = self.own.records_in(ctx, slot);
            records.retain(|own| self.own.needs(ctx, own));
            let is_free = records.is_empty();

            // A needed record ends after `until`, so the loop terminates.
            self.own.slots.set_state(slot, state_of_needed(&records, ctx.now.wall));
            if is_free {
                return Some((state, slot));
            }
        }
    }
}

/// The state of a slot with these `needed` records: that of the one which ends last.
fn state_of_needed(needed: &[LiveRecord<'_>], now: WallMs) -> SlotState {
    let mut last = None;
    for own in needed {
        let state =
            if own.shows(now) { SlotState::of(&own.record.head, now) } else { SlotState::Hiding };
        last = last.max(Some(state));
    }

    // A slot without a needed record is about to get a new one.
    last.unwrap_or(SlotState::Live)
}
