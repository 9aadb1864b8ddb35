//! Slot allocation for the node's own records (ADR 0072). A record has *ended* when it is a
//! deletion or has expired. In order of preference, a new key gets this slot:
//!
//! ```text
//!   1. one whose record has ended, if every member is known to have seen that
//!   2. one that was never used
//!   3. the one whose record ended first; that record moves to a smaller or a spare slot
//!   4. the one whose value other nodes have hidden for the longest time
//!   5. one that folding the shares of a counter frees
//! ```
//!
//! The next record in a slot replaces the old one, so the old one can never come back. But another
//! author's write that a deletion hides can. So a deletion keeps its slot while it hides a known
//! write, and while an offline member may have an unknown one.
//!
//! The first two choices cannot destroy a record that the node has forgotten after a rollback of
//! its disk (ADR 0152). The slots of protocol version 1 are used first, so that a small mesh needs
//! nothing else.

use super::slots::{HIDDEN, HIDING, Pool, SEARCH_INTERVAL, SlotContext, SlotUse, end_of};
use super::writer::ScopeWriter;
use crate::crdt::LiveRecord;
use crate::crdt::op::MAX_VALUE;
use crate::crdt::store::EntryIx;
use crate::crdt::view::is_needed;
use crate::error::WriteError;
use crate::frame::{Lineage, RecordHead, SlotId};
use crate::time::WallMs;

/// How long the slot of an ended record is left unused, if there are other slots.
const HOLD_MS: u64 = 1_000;

impl ScopeWriter {
    /// Checks that `agent` may have a further slot for a payload of `len` bytes. Large slots are
    /// few, so a limited agent gets seven eighths of those that the others leave.
    pub(super) fn check_share(
        &self,
        ctx: SlotContext<'_>,
        agent: &str,
        len: usize,
    ) -> Result<(), WriteError> {
        let (pools, _) = Pool::for_payload(len);
        if !ctx.usable(pools).all(|pool| Pool::LARGE.contains(&pool)) {
            return Ok(());
        }

        // Without a free slot, the allocation searches for one, or says that all are in use.
        let SlotUse { used, slots } = self.slots.in_use(Pool::LARGE, ctx);
        let free = slots.saturating_sub(used);
        if used < 7 * free || free == 0 {
            return Ok(());
        }

        // A value that another node has replaced or deleted does not count.
        let mut held = 0;
        for id in ctx.usable(Pool::LARGE).flat_map(Pool::ids) {
            if let Some(own) = self.own_record(ctx, SlotId(id))
                && own.record.agent == agent
                && own.shows(ctx.now.wall)
                && self.needs(ctx, &own)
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
    pub(super) fn take_slot(
        &mut self,
        ctx: SlotContext<'_>,
        len: usize,
        is_deletion: bool,
    ) -> Result<SlotId, WriteError> {
        let (pools, max_value) = Pool::for_payload(len);
        if let Some(slot) = self.free_slot(ctx, pools) {
            return Ok(slot);
        }

        if self.slots.searched.is_none_or(|last| ctx.now.mono.since(last) >= SEARCH_INTERVAL) {
            self.search(ctx);
            // An erasure may free the slots of deletions.
            self.search_soon(ctx.now);
        }
        if let Some(slot) = self.any_slot(ctx, pools).or_else(|| self.retained_slot(ctx, pools)) {
            return Ok(slot);
        }

        if pools == Pool::SMALL {
            while self.fold_next_counter(ctx) {
                if let Some(slot) = self.any_slot(ctx, pools) {
                    return Ok(slot);
                }
            }
            if is_deletion && let Some(slot) = self.any_slot(ctx, Pool::SPARE) {
                return Ok(slot);
            }
        }

        let in_an_hour = WallMs(ctx.now.wall.0.saturating_add(3_600_000));
        let returning = ctx.usable(pools).map(|it| self.slots.ending(it, HIDDEN, in_an_hour));
        Err(WriteError::QuotaExceeded {
            slots: ctx.usable(pools).map(|pool| pool.ids().len()).sum(),
            max_value: if ctx.is_wide || pools == Pool::SMALL { max_value } else { MAX_VALUE },
            returning: returning.map(Iterator::count).sum(),
        })
    }

    /// Updates the slots of own records that peers have sent. A disk that has gone back in time may
    /// have a deletion there, and the slot would be reused before the value's retention is over.
    pub(super) fn note_recovered(&mut self, ctx: SlotContext<'_>, entries: &[EntryIx]) {
        for &entry in entries {
            if let Some((slot, recovered)) = ctx.store.slot_and_record(entry)
                && self.own_record(ctx, slot).is_some_and(|newest| newest.is(&recovered))
            {
                self.slots.set_end(slot, end_of(&recovered.record.head, ctx.now.wall));
            }
        }
    }

    /// The lineage of a record that takes `slot` for a new subject. It replaces what is there.
    pub(super) fn lineage_in(&self, ctx: SlotContext<'_>, slot: SlotId) -> Option<Lineage> {
        ctx.start?;

        let mut lineage = Lineage::default();
        for own in self.own_records(ctx, slot) {
            // No floor can name an unsigned record, because its seq may still change.
            if own.id == LiveRecord::UNSIGNED {
                return None;
            }
            lineage.floor = lineage.floor.max(own.version().lineage_of_reuse().floor);
        }
        Some(lineage)
    }

    /// Adds a record of the node itself to the next frame, in a slot that was allocated for it.
    pub(super) fn push_new(
        &mut self,
        ctx: SlotContext<'_>,
        slot: SlotId,
        head: RecordHead,
        agent: &str,
        payload: &[u8],
    ) {
        let head = head.with_lineage(self.lineage_in(ctx, slot));
        self.push(slot, &head, agent, payload, None, ctx.now);
    }

    /// A slot that was never used, or whose reuse cannot bring back a deleted value.
    pub(super) fn free_slot(&mut self, ctx: SlotContext<'_>, pools: &[Pool]) -> Option<SlotId> {
        let safe = WallMs(ctx.now.wall.0.saturating_sub(HOLD_MS)).min(self.slots.settled);
        for pool in ctx.usable(pools) {
            // Even the slot of a hidden record may hold a forgotten one at another member.
            if !self.slots.may_lack_records(ctx)
                && let Some((_, slot)) = self.first_unneeded(ctx, &[pool], safe)
            {
                return Some(slot);
            }

            while let Some(slot) = self.slots.next_untried(pool, ctx) {
                if self.own_record(ctx, slot).is_none() {
                    self.slots.count_held(pool);
                    return Some(slot);
                }
            }
        }
        None
    }

    /// A free slot, or else the one whose record ended first.
    pub(super) fn any_slot(&mut self, ctx: SlotContext<'_>, pools: &[Pool]) -> Option<SlotId> {
        if let Some(slot) = self.free_slot(ctx, pools) {
            return Some(slot);
        }

        let (end, slot) = self.first_unneeded(ctx, pools, ctx.now.wall)?;
        if end > self.slots.settled && pools != Pool::SPARE {
            self.move_deletion(ctx, slot, pools);
        }
        Some(slot)
    }

    /// Gives up the value that has been retained for the longest time.
    fn retained_slot(&mut self, ctx: SlotContext<'_>, pools: &[Pool]) -> Option<SlotId> {
        loop {
            let firsts = ctx.usable(pools).filter_map(|pool| self.slots.retained_in(pool).next());
            let (_, slot) = firsts.min()?;

            // The node that hid it may have been frozen since.
            let mut records = self.own_records(ctx, slot);
            records.retain(|own| !is_erased(ctx, slot, own) && self.needs(ctx, own));
            let is_free = records.is_empty();

            self.slots.set_end(slot, last_end(&records, ctx.now.wall));
            if is_free {
                return Some(slot);
            }
        }
    }

    /// Moves the ended record in `slot` to a small or spare slot, without its value. So a deletion
    /// lasts just as long if it replaced a large value, or if the node is full.
    fn move_deletion(&mut self, ctx: SlotContext<'_>, slot: SlotId, from: &[Pool]) {
        let Some(own) = self.own_record(ctx, slot) else { return };
        let moved = match own.clears() {
            true => Some((own.record.head, own.record.payload.to_vec())),
            false => own.without_value(),
        };
        let Some((head, payload)) = moved else { return };
        if Pool::for_payload(payload.len()).0 != Pool::SMALL {
            return;
        }

        let small = if from == Pool::SMALL { None } else { self.any_slot(ctx, Pool::SMALL) };
        if let Some(to) = small.or_else(|| self.any_slot(ctx, Pool::SPARE)) {
            // It hides nothing that is known, or it would have kept its slot.
            self.push_new(ctx, to, RecordHead { shared: false, ..head }, "", &payload);
        }
    }

    /// Takes the slot whose record ended first, if that was no later than `until` and no reader
    /// depends on what it holds.
    fn first_unneeded(
        &mut self,
        ctx: SlotContext<'_>,
        pools: &[Pool],
        until: WallMs,
    ) -> Option<(WallMs, SlotId)> {
        loop {
            let ended = ctx.usable(pools).map(|pool| self.slots.ending(pool, HIDDEN, until));
            let (end, slot) = ended.filter_map(|mut of_pool| of_pool.next()).min()?;

            let mut records = self.own_records(ctx, slot);
            records.retain(|own| self.needs(ctx, own));
            let is_free = records.is_empty();

            // A needed record ends after `until`, so the loop terminates.
            self.slots.set_end(slot, last_end(&records, ctx.now.wall));
            if is_free {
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
        let wall = ctx.now.wall;
        let Some(subject) = own.subject() else { return own.shows(wall) };
        let (_, records) = self.records_about(ctx, &[subject]);
        *reads += records.len();
        if own.shows(wall) {
            return is_needed(own, &records, wall);
        }

        // A freeze or an unfreeze may leave a deletion as the only record that hides a value.
        for entry in ctx.store.stored_about(subject) {
            *reads += 1;
            if ctx.store.may_count(entry)
                && !ctx.store.is_erased_by(entry, &ctx.me)
                && let Some(other) = ctx.store.live_record(entry)
                && other.author != ctx.me
                && other.shows(ctx.verified)
                && is_needed(own, &[other], ctx.verified)
            {
                return true;
            }
        }
        is_needed(own, &records, wall)
    }
}

/// When the last of a slot's `needed` records ends; `None` if one never does, or there is none.
fn last_end(needed: &[LiveRecord<'_>], now: WallMs) -> Option<WallMs> {
    let mut last = None;
    for own in needed {
        let end = if own.shows(now) { end_of(&own.record.head, now)? } else { HIDING };
        last = last.max(Some(end));
    }
    last
}

/// Whether `own`, a record of this node in `slot`, is named by an erasure.
pub(super) fn is_erased(ctx: SlotContext<'_>, slot: SlotId, own: &LiveRecord<'_>) -> bool {
    for entry in ctx.store.entries_in(&ctx.me, slot).into_iter().flatten() {
        if ctx.store.live_record(entry).is_some_and(|stored| stored.is(own)) {
            return ctx.store.is_erased(entry);
        }
    }
    false
}
