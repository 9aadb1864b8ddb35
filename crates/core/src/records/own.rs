//! The node's own records in one scope, as a write sees them: the signed ones in the store, and
//! those in the next frame.

use super::context::Context;
use super::next_frame::{NextFrame, Unsigned};
use super::slots::{SlotState, Slots};
use crate::crdt::value::Subject;
use crate::crdt::{Key, LiveRecord, key_of};
use crate::frame::{Chain, Record, RecordHead, SlotId};
use crate::identity::{Incarnation, NodeId, ScopeId, Seq};
use crate::messages::sink::WriteId;
use crate::time::Now;

/// The unsigned records of the node in one scope, and the states of its slots.
pub(crate) struct OwnRecords {
    pub(super) next: NextFrame,
    pub(super) slots: Slots,
}

impl OwnRecords {
    pub(crate) fn start(scope: ScopeId, incarnation: Incarnation) -> Self {
        OwnRecords { next: NextFrame::start(scope, incarnation), slots: Slots::default() }
    }

    pub(crate) const fn incarnation(&self) -> Incarnation {
        self.next.chain.incarnation
    }

    /// Adds a record to the next frame.
    pub(crate) fn push(
        &mut self,
        slot: SlotId,
        head: &RecordHead,
        agent: &str,
        payload: &[u8],
        write: Option<(WriteId, Key)>,
        now: Now,
    ) -> Seq {
        self.slots.set_state(slot, SlotState::after_write(head, now.wall));
        let bytes = head.encode_in(slot, agent, payload);
        self.next.push(Unsigned { slot, hlc: head.hlc, bytes, write })
    }

    /// The record that this node last wrote into `slot`, which may not be signed yet.
    pub(crate) fn record_in<'a>(
        &'a self,
        ctx: Context<'a>,
        slot: SlotId,
    ) -> Option<LiveRecord<'a>> {
        match self.next.records().iter().rposition(|waiting| waiting.slot == slot) {
            Some(at) => self.waiting_record(at, ctx.me),
            None => ctx.store.record_in(&ctx.me, slot),
        }
    }

    /// The records that `slot` holds once the next frame is signed.
    pub(crate) fn records_in<'a>(&'a self, ctx: Context<'a>, slot: SlotId) -> Vec<LiveRecord<'a>> {
        let mut records = Vec::from_iter(ctx.store.records_in(&ctx.me, slot));
        for (at, waiting) in self.next.records().iter().enumerate() {
            if waiting.slot == slot {
                records.extend(self.waiting_record(at, ctx.me));
            }
        }
        records.retain(|own| !self.is_replaced(slot, own));
        records
    }

    /// Whether an unsigned record replaces `own`, which is in `slot`.
    fn is_replaced(&self, slot: SlotId, own: &LiveRecord<'_>) -> bool {
        // The last one usually decides.
        for (at, waiting) in self.next.records().iter().enumerate().rev() {
            if waiting.slot == slot
                && let Some(next) = self.waiting_record(at, own.author)
                && next.version().replaces(&own.version())
            {
                return true;
            }
        }
        false
    }

    /// Whether a record of `key` waits for its frame.
    pub(crate) fn has_unsigned(&self, key: &Key) -> bool {
        for waiting in self.next.records() {
            if let Some(record) = Record::stored(&waiting.bytes)
                && let Some((_, written)) = key_of(record.head.kind, record.payload)
                && written == key.as_bytes()
            {
                return true;
            }
        }
        false
    }

    fn waiting_record(&self, at: usize, me: NodeId) -> Option<LiveRecord<'_>> {
        let record = Record::stored(&self.next.records()[at].bytes)?;
        let Chain { incarnation, next, .. } = self.next.chain;
        let seq = Seq(next.0 + at as u64);
        Some(LiveRecord { author: me, incarnation, seq, id: LiveRecord::UNSIGNED, record })
    }

    /// The records that affect `subjects`, and their slots. Unsigned records count like stored
    /// ones.
    pub(crate) fn records_about<'a>(
        &'a self,
        Context { store, me, .. }: Context<'a>,
        subjects: &[Subject<'_>],
    ) -> (Vec<SlotId>, Vec<LiveRecord<'a>>) {
        let mut slots = Vec::new();
        let mut records = Vec::new();

        for entry in subjects.iter().flat_map(|subject| store.entries_about(*subject)) {
            if let Some((slot, live)) = store.slot_and_record(entry)
                && (live.author != me || !self.is_replaced(slot, &live))
            {
                slots.push(slot);
                records.push(live);
            }
        }

        for (at, waiting) in self.next.records().iter().enumerate() {
            if let Some(live) = self.waiting_record(at, me)
                && let Some(subject) = live.subject()
                && subjects.iter().any(|wanted| wanted.is_affected_by(&subject))
                && !self.is_replaced(waiting.slot, &live)
            {
                slots.push(waiting.slot);
                records.push(live);
            }
        }
        (slots, records)
    }
}
