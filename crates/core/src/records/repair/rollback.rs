//! A disk that has gone back in time lacks the node's latest records, and takes their slots for
//! free. A write then displaces them at every peer (ADR 0131), if the node has to reuse a slot
//! before all members have agreed with it.
//!
//! ```text
//!   a peer: a new incarnation displaces a value ──> it returns that record to its author
//!   the author: its disk never had that record  ──> it writes the record to a free slot
//! ```
//!
//! A *gap* is the range between the last record on the disk and the incarnation of the next start.
//! The gaps are kept with the records of others until the node has caught up, because it may
//! restart while it is offline:
//!
//! ```text
//!   u8 0xed, and for each gap: u8 scope, u64 incarnation and u64 seq of its start, u64 its end
//! ```

use std::collections::BTreeMap;

use bytes::Bytes;

use super::displaced::{self, Displaced, may_displace};
use crate::codec::{Reader, Writer};
use crate::crdt::value::Subject;
use crate::crdt::{LiveRecord, Store, ValueKind};
use crate::frame::{Header, Leaf, Record, SlotId, Verified};
use crate::identity::{Incarnation, NodeId, Scope, Seq};
use crate::messages::Sink;
use crate::records::context::Context;
use crate::records::write::ScopeWriter;
use crate::time::Time;

/// No message has this tag, so nodes of other releases skip the note.
const TAG: u8 = 0xed;
/// Two for each start without a peer. Beyond it, the oldest are dropped.
const MAX_GAPS: usize = 512;
/// The most keys that a [`Rollback`] names. Further ones are only counted.
const MAX_NAMED: usize = 10;

/// The position of a record among those of its author.
type Position = (Incarnation, Seq);

#[derive(Clone, Copy)]
struct Gap {
    scope: Scope,
    start: Position,
    end: Incarnation,
}

/// What a node has displaced of its own records, because its disk lacked them.
#[doc(hidden)]
#[derive(Clone, Default, PartialEq, Eq, Debug)]
pub struct Rollback {
    /// The number of records that were written again.
    pub rewritten: u64,
    /// The number of those that are lost: shares of counters, and records that found no slot.
    pub lost: u64,
    /// The keys of the first lost ones.
    pub lost_keys: Vec<Bytes>,
    /// When the last one was found.
    pub noticed: Option<Time>,
}

impl Rollback {
    fn count(&mut self, now: Time, key: &[u8], is_rewritten: bool) {
        self.noticed = Some(now);
        if is_rewritten {
            self.rewritten += 1;
            return;
        }

        self.lost += 1;
        if self.lost_keys.len() < MAX_NAMED {
            self.lost_keys.push(Bytes::copy_from_slice(key));
        }
    }
}

/// The ranges of the node's own records that its disk may never have had.
#[derive(Default)]
pub(crate) struct Gaps {
    all: Vec<Gap>,
    /// Whether the next start has to know them.
    are_stored: bool,
    /// All that the node wrote before a recovery. These are never stored, because only `arrived`
    /// tells a missing record from one that was replaced on purpose.
    before_recovery: Vec<Gap>,
    /// The newest record from a gap that has arrived for each slot. Several peers may send one, and
    /// it must not come back after the node has deleted it.
    arrived: BTreeMap<(Scope, SlotId), Position>,
    report: Rollback,
}

impl Gaps {
    /// Adds the gaps before the start with this `incarnation`. `stores` are by scope. The next
    /// start gets the gaps too if the node `is_catching_up`.
    pub(crate) fn open(
        &mut self,
        stores: [&Store; 2],
        me: &NodeId,
        incarnation: Incarnation,
        is_catching_up: bool,
    ) {
        for (scope, store) in Scope::ALL.into_iter().zip(stores) {
            let start = match store.head(me) {
                Some(head) => (head.fields.incarnation, head.fields.seq_end()),
                None => (Incarnation(0), Seq(0)),
            };
            self.all.push(Gap { scope, start, end: incarnation });
        }

        self.all.drain(..self.all.len().saturating_sub(MAX_GAPS));
        self.are_stored = is_catching_up;
    }

    /// Adds the gaps that a recovery may have left. The peers that answered may lack records of any
    /// age, and so may a store that was restored from a damaged log.
    pub(crate) fn open_after_recovery(
        &mut self,
        stores: [&Store; 2],
        me: &NodeId,
        incarnation: Incarnation,
    ) {
        for (scope, store) in Scope::ALL.into_iter().zip(stores) {
            let Some(head) = store.head(me) else { continue };
            self.before_recovery.push(Gap { scope, start: head.fields.floor, end: incarnation });

            for entry in store.entries_by(me) {
                if let Some((slot, held)) = store.slot_and_record(entry) {
                    self.arrived.insert((scope, slot), (held.incarnation, held.seq));
                }
            }
        }
    }

    pub(crate) const fn report(&self) -> &Rollback {
        &self.report
    }

    pub(crate) fn contain(&self, scope: Scope, position: Position) -> bool {
        self.all
            .iter()
            .chain(&self.before_recovery)
            .any(|gap| gap.scope == scope && gap.start <= position && position.0 < gap.end)
    }

    /// The note for the next start, if that needs one.
    pub(crate) fn note(&self) -> Option<Bytes> {
        if !self.are_stored {
            return None;
        }
        let mut note = Writer::default();
        note.u8(TAG);
        for Gap { scope, start: (incarnation, seq), end } in &self.all {
            note.u8(*scope as u8).u64(incarnation.0).u64(seq.0).u64(end.0);
        }
        Some(note.into_vec().into())
    }

    /// Reads `bytes` if they are such a note. It replaces the notes before it.
    pub(crate) fn restore(&mut self, bytes: &[u8]) {
        let [TAG, rest @ ..] = bytes else { return };
        let mut note = Reader::new(rest);
        self.all.clear();
        while let Some(gap) = read_gap(&mut note) {
            self.all.push(gap);
        }
    }

    /// The node has what its peers have, so the next start needs none of these gaps.
    pub(crate) fn end_note(&mut self, sink: &mut dyn Sink) {
        if core::mem::take(&mut self.are_stored) {
            sink.keep(&Bytes::from_static(&[TAG]));
            // After a power cut, the node would otherwise write again what it has replaced since.
            sink.sync_kept();
        }
    }

    /// Writes the records of `message` again that have lost their slots. It has to be an own
    /// message from a gap. Returns whether any record has asked for a slot.
    pub(crate) fn rewrite_displaced(
        &mut self,
        writer: &mut ScopeWriter,
        ctx: Context<'_>,
        scope: Scope,
        message: &Verified,
    ) -> bool {
        let mut has_tried = false;

        // The last record that a frame has for a slot is the one that counts.
        for leaf in message.leaves().iter().rev() {
            let slot = SlotId::of(message.record_bytes(leaf));
            let position = (message.header().fields.incarnation, message.seq(leaf));
            if self.arrived.get(&(scope, slot)) >= Some(&position) {
                continue;
            }
            self.arrived.insert((scope, slot), position);

            let Some(record) = message.record(leaf) else { continue };
            let Some(subject) = Subject::of(record.head.kind, record.payload) else { continue };
            if !self.is_replaced_unseen(ctx.store, scope, message, leaf)
                || has_successor(writer, ctx, &record, subject)
            {
                continue;
            }

            // A share does not show which increments it includes, so a copy could count twice.
            let mut is_rewritten = false;
            if subject.kind != ValueKind::Counter {
                has_tried = true;
                is_rewritten = displaced::rewrite(writer, ctx, vec![Displaced::of(&record)]);
            }
            self.report.count(ctx.now.mono, subject.key, is_rewritten);
        }
        has_tried
    }

    /// Whether a later start has replaced this record of `message` without having seen it.
    fn is_replaced_unseen(
        &self,
        store: &Store,
        scope: Scope,
        message: &Verified,
        leaf: &Leaf,
    ) -> bool {
        let by = store.effect_of(message, leaf).replaced_by.and_then(|it| store.live_record(it));
        let (Some(by), Some(record)) = (by, message.record(leaf)) else { return false };
        let Header { author, incarnation, .. } = message.header().fields;
        let old = LiveRecord { author, incarnation, seq: message.seq(leaf), id: leaf.id, record };

        // A start that the disk has lost has ended its own records on purpose.
        let is_from_gap = self.contain(scope, (by.incarnation, by.seq));
        by.incarnation > incarnation
            && (!by.record.head.has_lineage()
                || (!is_from_gap && may_displace(&by.version(), &by.record, &old)))
    }
}

fn read_gap(note: &mut Reader<'_>) -> Option<Gap> {
    let scope = *Scope::ALL.get(usize::from(note.u8().ok()?))?;
    let start = (Incarnation(note.u64().ok()?), Seq(note.u64().ok()?));
    Some(Gap { scope, start, end: Incarnation(note.u64().ok()?) })
}

/// Whether an own record is a copy of `record`, or a later write of its subject.
fn has_successor(
    writer: &ScopeWriter,
    ctx: Context<'_>,
    record: &Record<'_>,
    subject: Subject<'_>,
) -> bool {
    let (_, records) = writer.own.records_about(ctx, &[subject]);
    for own in records {
        if own.author != ctx.me || own.subject() != Some(subject) {
            continue;
        }
        let is_copy = own.record.head.hlc == record.head.hlc;
        if is_copy || (own.record.head.hlc > record.head.hlc && !subject.kind.accumulates()) {
            return true;
        }
    }
    false
}
