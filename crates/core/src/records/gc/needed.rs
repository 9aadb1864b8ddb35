//! Whether an own record is still needed. A value is needed while readers see it, and a deletion
//! while it hides a known value. No slot is reused while it has a needed record.

use crate::crdt::LiveRecord;
use crate::crdt::view::is_needed;
use crate::frame::SlotId;
use crate::records::context::Context;
use crate::records::own::OwnRecords;

impl OwnRecords {
    /// Whether readers would see something else without this record of the node.
    pub(crate) fn needs(&self, ctx: Context<'_>, own: &LiveRecord<'_>) -> bool {
        self.needs_counting(ctx, own, &mut 0)
    }

    /// Like [`OwnRecords::needs`], and adds the number of records read to `reads`.
    pub(crate) fn needs_counting(
        &self,
        ctx: Context<'_>,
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

/// Whether `own`, a record of this node in `slot`, is named by an erasure.
pub(crate) fn is_erased(ctx: Context<'_>, slot: SlotId, own: &LiveRecord<'_>) -> bool {
    for entry in ctx.store.entries_in(&ctx.me, slot).into_iter().flatten() {
        if ctx.store.live_record(entry).is_some_and(|stored| stored.is(own)) {
            return ctx.store.is_erased(entry);
        }
    }
    false
}
