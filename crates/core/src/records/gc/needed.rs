//! Whether a record is still needed. A value is needed while readers see it, and any record while
//! it hides a stored value. No slot is reused, and no record erased, while it is needed.

use crate::crdt::store::EntryIx;
use crate::crdt::view::{hides, is_needed};
use crate::crdt::{LiveRecord, Store};
use crate::frame::SlotId;
use crate::identity::NodeId;
use crate::records::context::Context;
use crate::records::own::OwnRecords;
use crate::time::WallMs;

/// Whether `record` hides a stored value as readers see it at `time`, and adds the number of
/// records read to `reads`. A value for which `is_exempt` holds does not count.
///
/// The values of frozen authors count, and so do those that other nodes than `me` have erased. A
/// freeze or an unfreeze may leave `record` as the only one that hides them.
pub(super) fn hides_a_value(
    (store, me): (&Store, &NodeId),
    record: &LiveRecord<'_>,
    time: WallMs,
    is_exempt: impl Fn(EntryIx, &LiveRecord<'_>) -> bool,
    reads: &mut usize,
) -> bool {
    let Some(subject) = record.subject() else { return false };
    for entry in store.stored_about(subject) {
        *reads += 1;
        if let Some(value) = store.live_record(entry)
            && value.shows(time)
            && !is_exempt(entry, &value)
            && store.may_count(entry)
            && !store.is_erased_by(entry, me)
            && hides(record, &value, time)
        {
            return true;
        }
    }
    false
}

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
        if is_needed(own, &records, wall) {
            return true;
        }

        // A value that is not needed is superseded, or hides nothing. The stored records of this
        // node may have been replaced in the next frame, and were among `records` otherwise.
        let is_own = |_, value: &LiveRecord<'_>| value.author == ctx.me;
        !own.shows(wall) && hides_a_value((ctx.store, &ctx.me), own, ctx.verified, is_own, reads)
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
