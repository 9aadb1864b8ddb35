//! The search for own records that hide others or are hidden. It sets the states of their slots,
//! and queues the hidden values, which are then dropped in batches.

use core::time::Duration;

use super::needed::is_erased;
use super::{BATCH_PAUSE, BATCH_SIZE, Gc, MAX_READS};
use crate::crdt::store::EntryIx;
use crate::crdt::view::is_visible;
use crate::crdt::{LiveRecord, Store, ValueKind};
use crate::frame::{RecordHead, SlotId};
use crate::identity::NodeId;
use crate::records::context::Context;
use crate::records::own::OwnRecords;
use crate::records::slots::SlotState;
use crate::rng::mix;
use crate::time::Time;

/// The minimum time between two searches.
pub(crate) const SEARCH_INTERVAL: Duration = Duration::from_secs(10);
/// The delay between a write and the search that it triggers. Younger records count as needed.
const SEARCH_DELAY: Duration = Duration::from_millis(1_100);

/// Whether readers see a value of this node.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Visibility {
    /// Readers see it.
    Shown,
    /// Readers would see it if other nodes were frozen or denied.
    HiddenByOthers,
    /// The node's own records hide it, or the mesh does not retain hidden values yet.
    Obsolete,
}

impl Gc {
    /// Schedules a search, unless one is scheduled.
    pub(crate) fn search_soon(&mut self, own: &OwnRecords, now: Time) {
        let allowed = own.slots.searched.map_or(Time::ZERO, |last| last + SEARCH_INTERVAL);
        self.next_search.get_or_insert(allowed.max(now + SEARCH_DELAY));
    }

    /// Finds out which own records hide others, and which are hidden.
    pub(crate) fn search(&mut self, own: &mut OwnRecords, ctx: Context<'_>) {
        let now = ctx.now.wall;
        own.slots.searched = Some(ctx.now.mono);
        own.slots.release_hiding(now);
        self.queues().hidden.clear();

        let mut reads = 0;
        let mut shown_again = own.slots.retained();
        let contested = contested(ctx.store, &ctx.me, ctx.now.mono);
        for entry in contested.into_iter().chain(erased_entries(ctx).take(MAX_READS)) {
            let Some((slot, _)) = ctx.store.slot_and_record(entry) else { continue };
            let Some(record) = own.record_in(ctx, slot) else { continue };
            if reads > MAX_READS {
                return;
            }

            if !record.shows(now) {
                if own.needs_counting(ctx, &record, &mut reads) {
                    own.slots.set_state(slot, SlotState::Hiding);
                }
                continue;
            }

            match visibility(own, ctx, slot, &record, &mut reads) {
                Visibility::Shown => {
                    if record.subject().is_some_and(|subject| subject.kind == ValueKind::Counter) {
                        self.note_further_share(slot);
                    }
                }
                Visibility::HiddenByOthers => {
                    shown_again.remove(&slot);
                    if own.slots.mark_retained(slot, now) >= ctx.tuning.retention {
                        self.queues().hidden.push(slot);
                    }
                }
                Visibility::Obsolete => {
                    shown_again.remove(&slot);
                    own.slots.set_state(slot, SlotState::Hidden);
                    self.queues().hidden.push(slot);
                }
            }
        }

        for slot in shown_again {
            let Some(record) = own.record_in(ctx, slot) else { continue };
            // A value that has expired meanwhile may hide others. Its slot is checked before reuse.
            let state = SlotState::of(&record.record.head, now);
            own.slots.set_state(slot, state);
        }
    }

    /// Drops the next batch of the values that a search has queued. Retained ones are dropped only
    /// if `may_end_retention`.
    pub(crate) fn drop_hidden_values(
        &mut self,
        own: &mut OwnRecords,
        ctx: Context<'_>,
        may_end_retention: bool,
    ) {
        self.next_batch = ctx.now.mono + BATCH_PAUSE;

        let mut reads = 0;
        for _ in 0..BATCH_SIZE {
            if reads > MAX_READS {
                return;
            }
            let Some(slot) = self.queues().hidden.pop() else { return };

            // The slot may have another record by now.
            let Some(record) = own.record_in(ctx, slot) else { continue };
            if !record.shows(ctx.now.wall) {
                continue;
            }

            match visibility(own, ctx, slot, &record, &mut reads) {
                Visibility::Obsolete => drop_value(own, ctx, slot, SlotState::Hidden),
                Visibility::HiddenByOthers => {
                    let retained_for = own.slots.mark_retained(slot, ctx.now.wall);
                    let is_time_verified = ctx.verified == ctx.now.wall;
                    if retained_for >= ctx.tuning.retention && may_end_retention && is_time_verified
                    {
                        // At a member that lacks what hides this value, it still hides older ones.
                        drop_value(own, ctx, slot, SlotState::EndsAt(ctx.now.wall));
                    }
                }
                Visibility::Shown => {}
            }
        }
    }
}

/// This node's entries that may hide others or be hidden. The list is rotated differently each
/// time, so that all get their turn even if a step stops early.
pub(super) fn contested(store: &Store, me: &NodeId, now: Time) -> Vec<EntryIx> {
    let mut entries = store.contested(me);
    let first = mix(now.0) as usize % entries.len().max(1);
    entries.rotate_left(first);
    entries
}

/// This node's entries that the erasures of others name.
fn erased_entries(ctx: Context<'_>) -> impl Iterator<Item = EntryIx> {
    let erasures = ctx.store.erasures_of(&ctx.me);
    let voided = erasures.filter_map(move |erasure| ctx.store.voided_by(erasure));
    voided.flat_map(|(_, entries)| entries)
}

/// Whether readers see `record`, the node's value in `slot`.
fn visibility(
    own: &OwnRecords,
    ctx: Context<'_>,
    slot: SlotId,
    record: &LiveRecord<'_>,
    reads: &mut usize,
) -> Visibility {
    let (_, mut rivals) = own.records_about(ctx, record.subject().as_slice());
    *reads += rivals.len();
    if !is_erased(ctx, slot, record) && is_visible(record, &rivals, ctx.now.wall) {
        return Visibility::Shown;
    }

    rivals.retain(|rival| rival.author == ctx.me);
    if is_visible(record, &rivals, ctx.now.wall) {
        Visibility::HiddenByOthers
    } else {
        Visibility::Obsolete
    }
}

/// Replaces the record in `slot` with one that has no value, and gives the slot this `state`.
pub(super) fn drop_value(own: &mut OwnRecords, ctx: Context<'_>, slot: SlotId, state: SlotState) {
    let Some(old) = own.record_in(ctx, slot) else { return };
    let (head, payload) = old.emptied();
    let head = old.rewritten(RecordHead { shared: false, ..head }, ctx.start);
    own.push(slot, &head, "", &payload, None, ctx.now);
    own.slots.set_state(slot, state);
}
