//! Lowers the stamps that this node has signed while its clock was ahead, because peers refuse them
//! (ADR 0113). [`crate::timekeeping`] decides when.
//!
//! What readers see does not change, even if the clock is wrong now and was right before. A record
//! stays above the records of its key that it was above. If one of those is in the future too, the
//! record waits until the author of that one has lowered it.

use std::collections::BTreeSet;

use super::slots::is_for_values;
use super::{Node, Now, Replica};
use crate::crdt::store::EntryIx;
use crate::crdt::view::is_overwritten;
use crate::crdt::{Clock, LiveRecord, Store};
use crate::frame::header::MAX_AHEAD;
use crate::frame::{RecordHead, SlotId};
use crate::messages::Sink;
use crate::time::{Hlc, WallMs};
use crate::timekeeping::{StepBack, TOLERANCE_MS};

/// The inputs to one lowering.
#[derive(Clone, Copy)]
pub(super) struct Lowering {
    /// The time that is taken for right.
    pub(super) time: WallMs,
    /// The step that has set the clock right, and the latest stamp before it.
    pub(super) step: Option<(StepBack, Hlc)>,
    /// Values with stamps up to this one keep their expiry. For later ones, the time to live counts
    /// from the new stamp.
    pub(super) keep_expiry_up_to: Hlc,
}

impl Lowering {
    fn is_future(self, stamp: Hlc) -> bool {
        stamp.ahead_of(self.time) > MAX_AHEAD
    }

    /// The latest time at which a record with this stamp can have been written.
    fn written_at(self, stamp: Hlc) -> WallMs {
        let step = self.step.filter(|(_, last)| stamp <= *last && stamp > self.keep_expiry_up_to);
        step.map_or(self.time, |(StepBack { from, by_ms }, _)| {
            WallMs(stamp.wall().max(from).0.saturating_sub(by_ms)).min(self.time)
        })
    }

    /// The new head and payload of `own`, whose stamp is in the future; `None` if it has to wait.
    /// `waiting` has the slots of the own records with lower stamps that have to.
    fn lower(
        self,
        store: &Store,
        own: &LiveRecord<'_>,
        waiting: &BTreeSet<SlotId>,
        clock: &mut Clock,
    ) -> Option<(RecordHead, Vec<u8>)> {
        let (old, written_at) = (own.record.head.hlc, self.written_at(own.record.head.hlc));
        let entries = own.subject().into_iter().flat_map(|subject| store.entries_about(subject));
        let (slots, records): (Vec<_>, Vec<_>) =
            entries.filter_map(|entry| store.slot_and_record(entry)).unzip();
        let mut above = Hlc::default();
        for (slot, other) in slots.iter().zip(&records) {
            let (stamp, is_own) = (other.record.head.hlc, other.author == own.author);
            if (stamp, other.author) >= (old, own.author) {
                continue;
            }
            if self.is_future(stamp) {
                if !is_own || waiting.contains(slot) {
                    return None;
                }
            } else if is_own || stamp.wall().0 <= written_at.0.saturating_add(TOLERANCE_MS) {
                // A write that another node made later stays the later one.
                above = above.max(stamp);
            }
        }
        // The record that overwrites this one names the old stamp, which will not count any more.
        let (mut head, payload) = match own.without_value() {
            Some(emptied) if is_overwritten(own, &records) => emptied,
            _ => (own.record.head, own.record.payload.to_vec()),
        };
        head.hlc = clock.stamp(written_at, above);
        if head.ttl_ds > 0 && old <= self.keep_expiry_up_to {
            let lowered_ds = old.ahead_of(head.hlc.wall()).as_millis().div_ceil(100);
            head.ttl_ds = head.ttl_ds.saturating_add(u32::try_from(lowered_ds).unwrap_or(u32::MAX));
        }
        Some((head, payload))
    }
}

impl Node {
    /// Signs the own records again whose frames are in the future. Returns a clock that follows the
    /// new stamps, and whether some records have to wait.
    pub(super) fn lower_stamps(
        &mut self,
        now: Now,
        lowering: Lowering,
        sink: &mut dyn Sink,
    ) -> (Clock, bool) {
        self.sign_pending(now, sink);
        let (me, at) = (self.id(), Now { wall: lowering.time, ..now });
        let start = self.lineage_start();
        let (mut latest, mut is_blocked) = (Hlc::at(lowering.time), false);
        for Replica { store, writer, .. } in &mut self.replicas {
            // An erasure would not name the new record, and its peers have accepted the old one.
            let is_refused = |entry: &EntryIx| {
                store.frame_stamp(*entry).is_some_and(|stamp| lowering.is_future(stamp))
                    && !store.is_erased(*entry)
            };
            let entries = store.entries_by(&me).into_iter().filter(is_refused);
            let mut own: Vec<_> =
                entries.filter_map(|entry| store.slot_and_record(entry)).collect();
            own.sort_by_key(|(_, own)| (own.record.head.hlc, own.incarnation, own.seq));
            let (mut clock, mut waiting) = (Clock::default(), BTreeSet::new());
            for (slot, own) in own {
                let record = own.record;
                let start = if is_for_values(slot) { start } else { None };
                if !lowering.is_future(record.head.hlc) {
                    let head = own.rewritten(record.head, start);
                    writer.push(slot, &head, record.agent, record.payload, None, at);
                } else if let Some((head, payload)) =
                    lowering.lower(store, &own, &waiting, &mut clock)
                {
                    let head = own.rewritten(head, start);
                    writer.push(slot, &head, record.agent, &payload, None, at);
                } else {
                    waiting.insert(slot);
                }
            }
            latest = latest.max(clock.last());
            is_blocked |= !waiting.is_empty();
        }
        self.sign_pending(now, sink);
        (Clock::after(latest), is_blocked)
    }
}
