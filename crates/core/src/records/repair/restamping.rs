//! Lowers the stamps that this node has signed while its clock was ahead, because peers refuse them
//! (ADR 0113). [`crate::timekeeping`] decides when.
//!
//! What readers see does not change, even if the clock is wrong now and was right before. A record
//! stays above the records of its key that it was above. If one of those is in the future too, the
//! record waits until the author of that one has lowered it.

use std::collections::BTreeSet;

use crate::crdt::view::is_overwritten;
use crate::crdt::{Clock, LiveRecord, Store};
use crate::frame::header::MAX_AHEAD;
use crate::frame::{RecordHead, SlotId};
use crate::identity::{Incarnation, NodeId};
use crate::records::slots::is_for_values;
use crate::records::write::ScopeWriter;
use crate::time::{Hlc, Now, Time, WallMs};
use crate::timekeeping::{AcceptedClock, StepBack, TOLERANCE_MS};

/// One lowering, to the time of a clock that is taken for right.
#[derive(Clone, Copy)]
pub(crate) struct Lowering(pub(crate) AcceptedClock);

/// The result of a lowering in one scope.
pub(crate) struct Lowered {
    /// The latest of the new stamps.
    pub(crate) latest: Hlc,
    /// Whether some records have to wait for those of other authors.
    pub(crate) is_blocked: bool,
}

impl Lowering {
    /// Writes the records of `me` again whose frames are in the future. All have to be signed.
    /// `start` is the node's incarnation.
    pub(crate) fn rewrite(
        self,
        writer: &mut ScopeWriter,
        store: &Store,
        me: &NodeId,
        start: Incarnation,
        now: Time,
    ) -> Lowered {
        let mut refused = Vec::new();
        for entry in store.entries_by(me) {
            // An erasure would not name the new record, and its peers have accepted the old one.
            let is_future = store.frame_stamp(entry).is_some_and(|stamp| self.is_future(stamp));
            if is_future && !store.is_erased(entry) {
                refused.extend(store.slot_and_record(entry));
            }
        }
        refused.sort_by_key(|(_, own)| (own.record.head.hlc, own.incarnation, own.seq));

        let now = Now { mono: now, wall: self.0.time };
        let mut clock = Clock::default();
        let mut waiting = BTreeSet::new();
        for (slot, own) in refused {
            let record = own.record;
            let rewritten = |head: RecordHead| {
                if is_for_values(slot) {
                    own.rewritten(head, start)
                } else {
                    head.with_lineage(None)
                }
            };

            if !self.is_future(record.head.hlc) {
                let head = rewritten(record.head);
                writer.own.push(slot, &head, record.agent, record.payload, None, now);
            } else if let Some((head, payload)) = self.lower(store, &own, &waiting, &mut clock) {
                let head = rewritten(head);
                writer.own.push(slot, &head, record.agent, &payload, None, now);
            } else {
                waiting.insert(slot);
            }
        }
        Lowered { latest: clock.last(), is_blocked: !waiting.is_empty() }
    }

    fn is_future(self, stamp: Hlc) -> bool {
        stamp.ahead_of(self.0.time) > MAX_AHEAD
    }

    /// The latest time at which a record with this stamp can have been written.
    fn written_at(self, stamp: Hlc) -> WallMs {
        let Some((StepBack { from, by_ms }, last)) = self.0.step else { return self.0.time };
        if stamp > last || stamp <= self.0.keep_expiry_up_to {
            return self.0.time;
        }
        WallMs(stamp.wall().max(from).0.saturating_sub(by_ms)).min(self.0.time)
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
        if head.ttl_ds > 0 && old <= self.0.keep_expiry_up_to {
            let lowered_ds = old.ahead_of(head.hlc.wall()).as_millis().div_ceil(100);
            head.ttl_ds = head.ttl_ds.saturating_add(u32::try_from(lowered_ds).unwrap_or(u32::MAX));
        }
        Some((head, payload))
    }
}
