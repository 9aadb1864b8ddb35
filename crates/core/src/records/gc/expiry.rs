//! Replaces own values that have expired by deletions, which frees their memory on every node.

use super::{BATCH_SIZE, Gc};
use crate::crdt::Store;
use crate::frame::Kind;
use crate::frame::header::MAX_AHEAD;
use crate::records::context::Context;
use crate::records::own::OwnRecords;
use crate::records::slots::{SlotState, end_of};
use crate::time::WallMs;

/// A shorter expired value stays, because its deletion would take about as much space.
pub(super) const MIN_DROPPED_BYTES: usize = 200;

/// Whether the other members confirm the time and the records from disk, or there are none. A clock
/// that is ahead would drop values that have not expired elsewhere, and an outdated disk would
/// overwrite the newer records of their slots. `skew_ms` is `None` if no peer was heard.
pub(crate) fn is_time_confirmed(
    skew_ms: Option<i64>,
    is_catching_up: bool,
    mesh_store: &Store,
) -> bool {
    // Counting scans all authors, and this runs at each timeout.
    let Some(skew_ms) = skew_ms else { return mesh_store.author_count() <= 1 };
    !is_catching_up && u128::from(skew_ms.unsigned_abs()) <= MAX_AHEAD.as_millis()
}

impl Gc {
    /// Queues the slots whose records have ended no later than `until`.
    pub(crate) fn queue_expired(&mut self, own: &OwnRecords, until: WallMs) {
        let ended = own.slots.ended_between(self.queued_until, until);
        self.queues().expired.extend(ended);
        self.queued_until = until;
    }

    /// Replaces the next batch of expired values by deletions with the same timestamp, which hide
    /// the same records.
    pub(crate) fn drop_expired_values(&mut self, own: &mut OwnRecords, ctx: Context<'_>) {
        let expired = &mut self.queues().expired;
        let batch = expired.split_off(expired.len().saturating_sub(BATCH_SIZE));

        for slot in batch {
            // The slot may have another record by now.
            let Some(old) = own.record_in(ctx, slot) else { continue };
            let Some(end) = end_of(&old.record.head, ctx.now.wall) else { continue };
            let has_value = !old.record.head.tombstone
                && matches!(old.record.head.kind, Kind::LWW | Kind::MULTI);
            if !has_value || end > self.queued_until {
                continue;
            }

            if let Some((head, payload)) = old.without_value()
                && payload.len() + MIN_DROPPED_BYTES <= old.record.payload.len()
            {
                let head = old.rewritten(head, ctx.start);
                own.push(slot, &head, "", &payload, None, ctx.now);
                own.slots.set_state(slot, SlotState::EndsAt(end));
            }
        }
    }
}
