//! A disk that has gone back in time lacks the node's latest records, and takes their slots for
//! free. Before protocol version 6, a write then displaces them at every peer (ADR 0131). From then
//! on, that happens only if the node has to reuse a slot before all members have agreed with it.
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

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;

use super::twin::Displaced;
use super::{Node, Now, Phase, Scope};
use crate::admission::CATALOGUE;
use crate::codec::{Reader, Writer};
use crate::crdt::shares::END_OF_START;
use crate::crdt::value::Subject;
use crate::crdt::version::Version;
use crate::crdt::{LiveRecord, ValueKind};
use crate::frame::{Header, Leaf, Record, Slot, SlotId, Verified};
use crate::identity::{Incarnation, NodeId, Seq};
use crate::messages::{Lane, Message, Sink};
use crate::time::Time;

/// No message has this tag, so nodes of other releases skip the note.
const TAG: u8 = 0xed;
/// Two for each start without a peer. Beyond it, the oldest are forgotten.
const MAX_GAPS: usize = 512;
/// The most keys that a [`Rollback`] names. Further ones are only counted.
const MAX_NAMED: usize = 10;
/// The most bytes that wait for a link with their authors, about 8,000 short records. Beyond it,
/// the oldest are dropped.
const MAX_UNRETURNED_BYTES: usize = 4 << 20;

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

/// Displaced records of other nodes, until there is a new link with their authors.
#[derive(Default)]
pub(super) struct Unreturned {
    messages: VecDeque<(NodeId, Scope, Bytes)>,
    bytes: usize,
}

impl Unreturned {
    fn push(&mut self, author: NodeId, scope: Scope, message: Bytes) {
        self.bytes += message.len();
        self.messages.push_back((author, scope, message));
        while self.bytes > MAX_UNRETURNED_BYTES
            && let Some((_, _, oldest)) = self.messages.pop_front()
        {
            self.bytes -= oldest.len();
        }
    }
}

#[derive(Default)]
pub(super) struct Gaps {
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
    fn contain(&self, scope: Scope, position: Position) -> bool {
        self.all
            .iter()
            .chain(&self.before_recovery)
            .any(|gap| gap.scope == scope && gap.start <= position && position.0 < gap.end)
    }

    /// The note for the next start, if that needs one.
    pub(super) fn note(&self) -> Option<Bytes> {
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
    pub(super) fn restore(&mut self, bytes: &[u8]) {
        let [TAG, rest @ ..] = bytes else { return };
        let mut note = Reader::new(rest);
        self.all.clear();
        while let Some(gap) = read_gap(&mut note) {
            self.all.push(gap);
        }
    }

    /// The node has what its peers have, so the next start needs none of these gaps.
    pub(super) fn end_note(&mut self, sink: &mut dyn Sink) {
        if core::mem::take(&mut self.are_stored) {
            sink.keep(&Bytes::from_static(&[TAG]));
            // After a power cut, the node would otherwise write again what it has replaced since.
            sink.sync_kept();
        }
    }
}

fn read_gap(note: &mut Reader<'_>) -> Option<Gap> {
    let scope = *Scope::ALL.get(usize::from(note.u8().ok()?))?;
    let start = (Incarnation(note.u64().ok()?), Seq(note.u64().ok()?));
    Some(Gap { scope, start, end: Incarnation(note.u64().ok()?) })
}

/// Whether `new` may have replaced `old` without knowing it, and so without carrying it on.
fn may_displace(new: &Version<'_>, record: &Record<'_>, old: &LiveRecord<'_>) -> bool {
    let Some(subject) = old.subject() else { return false };
    if new.names(&old.version()) {
        return false;
    }

    // The deletion of a folded share also replaces versions that are not in the sum.
    if record.head.tombstone && new.rank().1 == END_OF_START {
        return true;
    }

    // With a lineage, a part of a value that accumulates replaces only that of the same start.
    (subject.kind.accumulates() && (!record.head.has_lineage() || new.rank().0 != old.start()))
        || Subject::of(record.head.kind, record.payload) != Some(subject)
}

impl Node {
    /// What this process has displaced of the node's own records.
    #[doc(hidden)]
    #[must_use]
    pub fn rollback(&self) -> Option<&Rollback> {
        self.writer.gaps.as_ref().map(|gaps| &gaps.report)
    }

    /// Adds the gaps of this start. A node that recovers gets them at the end of its recovery.
    pub(super) fn open_gaps(&mut self, has_run_before: bool) {
        let earlier = self.writer.gaps.take();
        if !has_run_before || self.recovery.is_some() {
            return;
        }

        let mut gaps = earlier.unwrap_or_default();
        for scope in Scope::ALL {
            let start = match self.store(scope).head(&self.id()) {
                Some(head) => (head.fields.incarnation, head.fields.seq_end()),
                None => (Incarnation(0), Seq(0)),
            };
            gaps.all.push(Gap { scope, start, end: self.writer_incarnation() });
        }
        gaps.all.drain(..gaps.all.len().saturating_sub(MAX_GAPS));
        gaps.are_stored = self.replicas[Scope::Mesh as usize].gossip.is_catching_up();
        self.writer.gaps = Some(gaps);
    }

    /// Adds the gaps that a recovery may have left. The peers that answered may lack records of any
    /// age, and so may a store that was restored from a damaged log.
    pub(super) fn open_gaps_after_recovery(&mut self) {
        self.open_gaps(true);
        let mut gaps = self.writer.gaps.take().unwrap_or_default();

        for scope in Scope::ALL {
            let store = self.store(scope);
            let Some(head) = store.head(&self.id()) else { continue };
            let end = self.writer_incarnation();
            gaps.before_recovery.push(Gap { scope, start: head.fields.floor, end });

            for entry in store.entries_by(&self.id()) {
                if let Some((slot, held)) = store.slot_and_record(entry) {
                    gaps.arrived.insert((scope, slot), (held.incarnation, held.seq));
                }
            }
        }
        self.writer.gaps = Some(gaps);
    }

    /// Whether the frame with this header is the node's own, and its disk may never have had it.
    pub(super) fn is_in_gap(&self, scope: Scope, fields: &Header) -> bool {
        let Some(gaps) = &self.writer.gaps else { return false };
        fields.author == self.id() && gaps.contain(scope, (fields.incarnation, fields.seq_lo))
    }

    /// The current index of the node's agents, if the frame with this header may replace it with an
    /// outdated one. A process writes no index if the index on its disk is still right. A later
    /// index that the disk has lost would then win when a peer returns it, until an agent changes.
    pub(super) fn agent_index_at_risk(
        &mut self,
        now: Now,
        scope: Scope,
        fields: &Header,
    ) -> Option<Vec<u8>> {
        let is_own = scope == Scope::Mesh && fields.author == self.id();
        if !is_own || fields.incarnation >= self.writer_incarnation() {
            return None;
        }

        let (writer, context) = self.writer_and_context(now, scope);
        let current = writer.own_record(context, Slot::AGENTS.into());
        Some(current.map(|live| live.record.payload.to_vec()).unwrap_or_default())
    }

    /// Sends the author of `message` the records of its earlier starts that `message` is about to
    /// displace. Usually it has replaced them on purpose, and ignores them.
    pub(super) fn return_displaced(
        &mut self,
        now: Now,
        scope: Scope,
        message: &Verified,
        sink: &mut dyn Sink,
    ) {
        let Header { author, incarnation, .. } = &message.header().fields;
        if *author == self.id() {
            return;
        }

        let store = self.store(scope);
        let mut displaced = Vec::new();
        let mut of_files = Vec::new();
        for leaf in message.leaves() {
            for entry in store.entries_in(author, message.slot(leaf)).into_iter().flatten() {
                // The header is quicker to read than the record.
                if store.header_of(entry).is_some_and(|old| old.incarnation < *incarnation)
                    && let Some(old) = store.live_record(entry)
                    && !old.record.expired(self.mesh_time(now))
                    && let Some(subject) = old.subject()
                    && let Some(record) = message.record(leaf)
                    && let new = Version::new((*incarnation, message.seq(leaf)), &leaf.id, record)
                    && new.replaces(&old.version())
                    && may_displace(&new, &record, &old)
                    && !displaced.contains(&entry)
                {
                    displaced.push(entry);
                    let is_file = matches!(subject.key.strip_prefix(CATALOGUE), Some([b'f', ..]));
                    if is_file && !old.record.head.tombstone {
                        of_files.push(entry);
                    }
                }
            }
        }

        if displaced.is_empty() {
            return;
        }

        let returned = store.export(&displaced, usize::MAX).messages;
        // A file without a name would lose its bytes before its author has written the name again.
        for bytes in store.export(&of_files, usize::MAX).messages {
            self.archive.get_or_insert_default().add(now.mono, *author, &bytes);
        }

        // A link may be dead already, so the next one gets these records too.
        let link = self.peer(author).and_then(|peer| self.links.get(peer));
        let linked = link.filter(|link| link.in_scope(scope).is_some()).map(|link| link.peer);
        for bytes in returned {
            if let Some(peer) = linked {
                sink.send(&[peer], Lane::Bulk, &Message::Signed(bytes.clone()));
            }
            self.writer.unreturned.get_or_insert_default().push(*author, scope, bytes);
        }
    }

    /// Sends `to` its displaced records over a new link, and forgets them.
    pub(super) fn send_unreturned(&mut self, to: &NodeId, sink: &mut dyn Sink) {
        let Some(link) = self.peer(to).and_then(|peer| self.links.get(peer)) else { return };
        let Some(Unreturned { messages, bytes }) = self.writer.unreturned.as_deref_mut() else {
            return;
        };
        messages.retain(|(author, scope, message)| {
            if author != to || link.in_scope(*scope).is_none() {
                return true;
            }
            sink.send(&[link.peer], Lane::Bulk, &Message::Signed(message.clone()));
            *bytes -= message.len();
            false
        });
    }

    /// Writes the records of `message` again that are from a gap, and have lost their slots.
    pub(super) fn rewrite_displaced(&mut self, now: Now, scope: Scope, message: &Verified) {
        let fields = &message.header().fields;
        if !self.is_in_gap(scope, fields) || !matches!(self.phase, Phase::Starting | Phase::Ready) {
            return;
        }
        let Some(mut gaps) = self.writer.gaps.take() else { return };

        // The last record that a frame has for a slot is the one that counts.
        for leaf in message.leaves().iter().rev() {
            let slot = SlotId::of(message.record_bytes(leaf));
            let position = (fields.incarnation, message.seq(leaf));
            if gaps.arrived.get(&(scope, slot)) >= Some(&position) {
                continue;
            }
            gaps.arrived.insert((scope, slot), position);

            let Some(record) = message.record(leaf) else { continue };
            let Some(subject) = Subject::of(record.head.kind, record.payload) else { continue };
            if !self.is_replaced_unseen(scope, &gaps, message, leaf)
                || self.has_successor(now, scope, &record, subject)
            {
                continue;
            }

            // A share does not show which increments it includes, so a copy could count twice.
            let is_rewritten = subject.kind != ValueKind::Counter
                && self.rescue(now, scope, vec![Displaced::of(&record)]);
            let report = &mut gaps.report;
            report.noticed = Some(now.mono);
            if is_rewritten {
                report.rewritten += 1;
            } else {
                report.lost += 1;
                if report.lost_keys.len() < MAX_NAMED {
                    report.lost_keys.push(Bytes::copy_from_slice(subject.key));
                }
            }
        }
        self.writer.gaps = Some(gaps);
    }

    /// Whether a later start has replaced this record of `message` without having seen it.
    fn is_replaced_unseen(
        &self,
        scope: Scope,
        gaps: &Gaps,
        message: &Verified,
        leaf: &Leaf,
    ) -> bool {
        let store = self.store(scope);
        let by = store.effect_of(message, leaf).replaced_by.and_then(|it| store.live_record(it));
        let (Some(by), Some(record)) = (by, message.record(leaf)) else { return false };
        let Header { author, incarnation, .. } = message.header().fields;
        let old = LiveRecord { author, incarnation, seq: message.seq(leaf), id: leaf.id, record };

        // A forgotten start has ended its own records on purpose.
        let is_forgotten = gaps.contain(scope, (by.incarnation, by.seq));
        by.incarnation > incarnation
            && (!by.record.head.has_lineage()
                || (!is_forgotten && may_displace(&by.version(), &by.record, &old)))
    }

    /// Whether an own record is a copy of `record`, or a later write of its subject.
    fn has_successor(
        &mut self,
        now: Now,
        scope: Scope,
        record: &Record<'_>,
        subject: Subject<'_>,
    ) -> bool {
        let (writer, context) = self.writer_and_context(now, scope);
        let (_, records) = writer.records_about(context, &[subject]);
        for own in records {
            if own.author != context.me || own.subject() != Some(subject) {
                continue;
            }
            let is_copy = own.record.head.hlc == record.head.hlc;
            if is_copy || (own.record.head.hlc > record.head.hlc && !subject.kind.accumulates()) {
                return true;
            }
        }
        false
    }
}
