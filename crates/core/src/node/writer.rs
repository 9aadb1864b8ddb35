//! The node's own records. A write becomes a record of the next frame ([`super::frames`]). It is
//! acknowledged when it is on disk, or at once if there is no disk.
//!
//! ```text
//!   Write --draft--> next frame --> signed --> store, tree, disk
//!                        |                                   |
//!   done(Receipt) <------'---------------- Persisted --------'
//! ```
//!
//! Each scope has its own [`ScopeWriter`]. A write also sees the records that are not signed yet.

use core::time::Duration;

use bytes::Bytes;

use super::frames::{NextFrame, Sending, Unsigned};
use super::publisher::end_of_log;
use super::rollback::{Gaps, Unreturned};
use super::slot_limits::Agreements;
use super::slots::{SlotContext, Slots};
use super::tidy::Tidy;
use super::twin::Twin;
use super::{Node, NodeId, Now, Phase, Replica, Restored, Scope};
use crate::config::Mode;
use crate::crdt::store::EntryIx;
use crate::crdt::value::Subject;
use crate::crdt::{Clock, Key, LiveRecord, key_of};
use crate::disk::{Disk, DiskQueue};
use crate::error::{StoreFault, WriteError};
use crate::frame::header::MAX_AHEAD;
use crate::frame::{
    Chain, Hash, Header, Leaf, Record, RecordHead, SlotId, Verified, merkle, write_proof,
};
use crate::identity::{Incarnation, ScopeId, Seq};
use crate::messages::sink::{PersistId, Stored, WriteId};
use crate::messages::{Message, Persist, Receipt, Sink};
use crate::partition::{Detector, PartitionStatus};
use crate::time::{Hlc, Time, WallMs};

/// The time after which a failed write of the incarnation to disk is repeated.
const DISK_RETRY: Duration = Duration::from_secs(1);
/// When the application should retry a write that was refused because of a partition. A node
/// without its quorum dials twice a second, and recovery takes at least a second.
const RETRY_PARTITIONED_MS: u32 = 2_000;
const RETRY_RECOVERING_MS: u32 = 500;

/// The node's own records in one scope.
pub(super) struct ScopeWriter {
    pub(super) next: NextFrame,
    pub(super) slots: Slots,
    pub(super) tidy: Tidy,
    pub(super) agreements: Agreements,
}

/// The writer state that all scopes share: the clock, and the writes that wait for the disk.
pub(super) struct Writer {
    pub(super) clock: Clock,
    pub(super) disk: DiskQueue,
    /// Whether the disk has refused the last batch.
    pub(super) has_disk_failed: bool,
    /// Whether the incarnation is being written to disk.
    incarnation_sent: bool,
    /// The earliest time to write the incarnation to disk.
    send_incarnation_at: Time,
    /// Records that peers returned, to be written to disk with the incarnation.
    pub(super) recovered: Vec<Stored>,
    /// The start of this process.
    since: Time,
    /// Whether the disk is known to have the incarnations of all earlier processes.
    knows_past: bool,
    /// Whether an earlier process may have used the node's key.
    pub(super) has_past: bool,
    pub(super) twin: Twin,
    /// `None` at the first start, and after a recovery.
    pub(super) gaps: Option<Box<Gaps>>,
    pub(super) unreturned: Option<Box<Unreturned>>,
}

impl ScopeWriter {
    pub(super) fn start(scope: ScopeId, incarnation: Incarnation) -> Self {
        let (slots, tidy, agreements) = Default::default();
        ScopeWriter { next: NextFrame::start(scope, incarnation), slots, tidy, agreements }
    }

    /// Adds a record to the next frame.
    pub(super) fn push(
        &mut self,
        slot: SlotId,
        head: &RecordHead,
        agent: &str,
        payload: &[u8],
        write: Option<(WriteId, Key)>,
        now: Now,
    ) -> Seq {
        self.slots.wrote(slot, head, now.wall);
        let bytes = head.encode_in(slot, agent, payload);
        self.next.push(Unsigned { slot, hlc: head.hlc, bytes, write })
    }

    /// The record that this node last wrote into `slot`, which may not be signed yet.
    pub(super) fn own_record<'a>(
        &'a self,
        ctx: SlotContext<'a>,
        slot: SlotId,
    ) -> Option<LiveRecord<'a>> {
        match self.next.records.iter().rposition(|waiting| waiting.slot == slot) {
            Some(at) => self.waiting_record(at, ctx.me),
            None => ctx.store.record_in(&ctx.me, slot),
        }
    }

    /// The records that `slot` holds once the next frame is signed.
    pub(super) fn own_records<'a>(
        &'a self,
        ctx: SlotContext<'a>,
        slot: SlotId,
    ) -> Vec<LiveRecord<'a>> {
        let mut records = Vec::from_iter(ctx.store.records_in(&ctx.me, slot));
        for (at, waiting) in self.next.records.iter().enumerate() {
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
        for (at, waiting) in self.next.records.iter().enumerate().rev() {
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
    pub(super) fn has_unsigned(&self, key: &Key) -> bool {
        let records = self.next.records.iter().filter_map(|waiting| Record::stored(&waiting.bytes));
        let mut keys = records.filter_map(|record| key_of(record.head.kind, record.payload));
        keys.any(|(_, written)| written == key.as_bytes())
    }

    fn waiting_record(&self, at: usize, me: NodeId) -> Option<LiveRecord<'_>> {
        let record = Record::stored(&self.next.records[at].bytes)?;
        let Chain { incarnation, next, .. } = self.next.chain;
        let seq = Seq(next.0 + at as u64);
        Some(LiveRecord { author: me, incarnation, seq, id: LiveRecord::UNSIGNED, record })
    }

    /// The records that affect `subjects`, and their slots. Unsigned records count like stored
    /// ones.
    pub(super) fn records_about<'a>(
        &'a self,
        SlotContext { store, me, .. }: SlotContext<'a>,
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

        for (at, waiting) in self.next.records.iter().enumerate() {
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

impl Writer {
    pub(super) fn new(now: Time) -> Self {
        Writer {
            clock: Clock::default(),
            disk: DiskQueue::default(),
            has_disk_failed: false,
            incarnation_sent: false,
            send_incarnation_at: Time::ZERO,
            recovered: Vec::new(),
            since: now,
            knows_past: false,
            has_past: false,
            twin: Twin::default(),
            gaps: None,
            unreturned: None,
        }
    }

    /// The time at which the incarnation has to be written to disk.
    pub(super) fn next_timeout(&self, phase: Phase) -> Option<Time> {
        (phase == Phase::Starting && !self.incarnation_sent).then_some(self.send_incarnation_at)
    }

    pub(super) fn started_within(&self, age: Duration, now: Time) -> bool {
        now.since(self.since) < age
    }

    /// Whether another process with this key signed the header while this one (incarnation `own`)
    /// was running; `now` is in mesh time. An earlier timestamp belongs to an earlier process of
    /// this node. So does one ahead of mesh time: the clock was wrong then.
    pub(super) fn is_of_other_process(&self, fields: &Header, own: Incarnation, now: Now) -> bool {
        let stamp = fields.hlc_max;
        let is_later = self.knows_past && fields.incarnation > own;
        let tolerance = if is_later { Duration::ZERO } else { CLOCK_TOLERANCE };
        let up = now.mono.since(self.since).saturating_sub(tolerance);
        let since = now.wall.0.saturating_sub(up.as_millis() as u64);
        // A record that is written again keeps its old stamp, but not its incarnation.
        let began = fields.incarnation.started_ms();
        let began_meanwhile = is_later && since < began && began <= now.wall.0;
        (began_meanwhile || stamp.wall().0 > since)
            && stamp.ahead_of(now.wall) <= MAX_AHEAD
            && !up.is_zero()
    }
}

/// The largest difference between the clocks of two successive processes of a node.
const CLOCK_TOLERANCE: Duration = Duration::from_secs(10);

/// Checks that peers will not refuse `stamp`. Their clocks may be behind `wall` by `lead`. A
/// stamp may follow the node's `last` one, which is lowered later if it is in the future.
pub(super) fn check_stamp(
    stamp: Hlc,
    last: Hlc,
    wall: WallMs,
    lead: Duration,
) -> Result<(), WriteError> {
    let ahead = stamp.ahead_of(wall.max(last.wall())) + lead;
    if ahead <= MAX_AHEAD {
        return Ok(());
    }
    Err(WriteError::WrongClock { ahead_ms: i64::try_from(ahead.as_millis()).unwrap_or(i64::MAX) })
}

impl Node {
    pub(super) const fn writer_incarnation(&self) -> Incarnation {
        self.replicas[0].writer.next.chain.incarnation
    }

    /// Chooses the first incarnation of this process. `signed` is the highest one of its records.
    pub(super) fn begin_process(
        &mut self,
        now: Now,
        restored: &Restored,
        signed: Option<Incarnation>,
    ) {
        let is_first = restored.new_key && self.settings.has_disk;
        self.writer.knows_past = (is_first || restored.incarnation.is_some()) && !restored.outdated;
        self.writer.has_past = !restored.new_key || restored.incarnation.is_some();
        // If the clock was ahead earlier, the incarnation follows from the disk alone. Add an
        // offset, so that two copies of that disk do not get the same one: their frames would be a
        // fork.
        let last = restored.incarnation.max(signed);
        let is_ahead = last > Some(Incarnation::after(None, now.wall));
        let offset = if is_ahead { now.wall.0 % (1 << 24) } else { 0 };
        self.begin(Incarnation(Incarnation::after(last, now.wall).0.saturating_add(offset)));
    }

    /// Starts new chains in `incarnation`, which continue the floors and the clock of the newest
    /// headers. Waiting records are kept.
    pub(super) fn begin(&mut self, incarnation: Incarnation) {
        let me = self.id();
        for Replica { store, writer, publisher, .. } in &mut self.replicas {
            let chain = &mut writer.next.chain;
            if incarnation != chain.incarnation {
                *chain = Chain::start(store.scope(), incarnation, chain.floor);
                let messages = &mut publisher.chain;
                *messages = Chain::start(messages.scope, incarnation, end_of_log(messages));
                self.writer.incarnation_sent = false;
            }
            if let Some(head) = store.head(&me) {
                chain.floor = chain.floor.max(head.fields.floor);
                let last = self.writer.clock.last().max(head.fields.hlc_max);
                self.writer.clock = Clock::after(last);
            }
        }
    }

    /// Abandons the current incarnation. Writes wait until one above `last` is on disk.
    pub(super) fn start_above(&mut self, last: Incarnation) {
        let next = Incarnation(last.0.saturating_add(1));
        self.begin(next.max(self.writer_incarnation()));
        if self.phase == Phase::Ready {
            self.phase = Phase::Starting;
        }
    }

    pub(super) fn may_write(&self) -> Result<(), WriteError> {
        let recovering = match self.membership.partition() {
            PartitionStatus::Healthy => return Ok(()),
            PartitionStatus::Recovering => true,
            PartitionStatus::Partitioned { .. } => false,
        };
        if self.settings.mode != Mode::ReadOnly {
            return Ok(());
        }

        let counted = self.membership.detector().map(Detector::counted);
        let Some((reachable, required)) = counted else { return Ok(()) };
        let retry_after_ms = if recovering { RETRY_RECOVERING_MS } else { RETRY_PARTITIONED_MS };
        Err(WriteError::Partitioned { recovering, reachable, required, retry_after_ms })
    }

    pub(super) fn write_timeout(&mut self, now: Now, sink: &mut dyn Sink) {
        self.twin_timeout(now, sink);
        if self.writer.next_timeout(self.phase).is_some_and(|at| at <= now.mono) {
            self.writer.incarnation_sent = true;
            if let Some(note) = self.writer.gaps.as_deref().and_then(Gaps::note) {
                sink.keep(&note);
            }
            let records = self.writer.recovered.clone();
            self.persist(Vec::new(), records, sink);
        }
        self.fill_frames(now, sink);
    }

    /// Signs the next frame, and gives it to the store, the disk and, unless deferred, the peers.
    pub(super) fn sign_records(
        &mut self,
        now: Now,
        scope: Scope,
        mut sending: Sending,
        sink: &mut dyn Sink,
    ) {
        let Replica { store, writer, .. } = &mut self.replicas[scope as usize];
        let (frame, writes) = writer.next.sign(&self.settings, &*self.signer);
        let repeats = if let Sending::Now { repeated } = &sending { repeated.len() } else { 0 };
        let mut changed = Vec::new();
        // The node cannot refuse its own frame: if its key was convicted, its phase is `Convicted`.
        let _ = store.merge(&frame, &mut changed, &mut |kind, key| {
            if !sending.take_repeated(kind, key) {
                sink.changed(scope, kind, key);
            }
        });
        // The disk comes first, so that the sink can hold the frame back until it is stored.
        if repeats == frame.leaves().len() && self.settings.has_disk {
            // The originals have their own sync.
            let batch = self.next_batch(writes, self.to_store(scope, &frame), sink);
            sink.persist_unsynced(batch);
        } else if self.settings.has_disk {
            self.persist(writes, self.to_store(scope, &frame), sink);
        }
        if matches!(sending, Sending::Now { .. }) {
            self.charge_own(now, scope, &frame, sink);
            let (gossip, mut context) = self.gossip_context(scope, now, sink);
            gossip.note_frame(&context, &frame);
            let message = Message::Signed(frame.bytes().clone());
            gossip.push(&mut context, &message, None);
            if scope == Scope::Mesh && (self.presences.own.stopped || self.has_said_goodbye()) {
                self.send_to_other_regions(&message, sink);
            }
        } else {
            self.replicas[scope as usize].gossip.note_unsent(&changed);
        }
        if repeats > 0 {
            sink.sent_deferred();
        }
        self.after_merge(now, scope, &self.id(), &changed, frame.header().fields.hlc_max, sink);
    }

    /// What the disk needs of an own frame that was merged.
    fn to_store(&self, scope: Scope, frame: &Verified) -> Vec<Stored> {
        let mut stored = own_records(frame);
        let store = self.store(scope);
        if !store.has_seconds(&self.id()) {
            return stored;
        }

        // A new record would overwrite the row of the other record of its slot.
        let mut seconds = Vec::new();
        for leaf in frame.leaves() {
            seconds.extend(store.entries_in(&self.id(), frame.slot(leaf))[1]);
        }
        let of_both = self.recovered(scope, &seconds);
        stored.retain(|row| of_both.iter().all(|other| other.key != row.key));
        stored.extend(of_both);
        stored
    }

    /// The incarnation that each batch stores: none while the node lacks its own records.
    pub(super) fn incarnation_for_disk(&self) -> Option<Incarnation> {
        (!self.lacks_own_records()).then_some(self.writer_incarnation())
    }

    fn disk(&mut self) -> Disk<'_> {
        Disk { incarnation: self.incarnation_for_disk(), queue: &mut self.writer.disk }
    }

    /// Writes a batch to disk; `writes` are acknowledged when it is stored.
    pub(super) fn persist(
        &mut self,
        writes: Vec<(WriteId, Receipt)>,
        records: Vec<Stored>,
        sink: &mut dyn Sink,
    ) -> PersistId {
        self.disk().persist(writes, records, sink)
    }

    /// Makes the batch that has to be given to `sink` next.
    pub(super) fn next_batch(
        &mut self,
        writes: Vec<(WriteId, Receipt)>,
        records: Vec<Stored>,
        sink: &mut dyn Sink,
    ) -> Persist {
        self.disk().next_batch(writes, records, sink)
    }

    pub(super) fn on_persisted(
        &mut self,
        now: Now,
        id: PersistId,
        result: &Result<(), StoreFault>,
        sink: &mut dyn Sink,
    ) {
        self.writer.has_disk_failed = result.is_err();
        self.writer.disk.on_persisted(id, result, sink);
        let started = self.writer.incarnation_sent && self.phase == Phase::Starting;
        if !started || !self.writer.disk.is_idle() {
            return;
        }
        if result.is_err() {
            // The node must not sign before its incarnation is on disk, so it tries again.
            self.writer.incarnation_sent = false;
            self.writer.send_incarnation_at = now.mono + DISK_RETRY;
            return;
        }
        self.writer.recovered = Vec::new();
        self.phase = Phase::Ready;
        self.announce(now, Scope::Mesh, false, sink);
        for scope in Scope::ALL {
            let (writer, ctx) = self.writer_and_context(now, scope);
            writer.slots.load(ctx);
            writer.search(ctx);
            if ctx.restart.is_some() {
                writer.tidy.begin_scan();
            }
            if ctx.store.has_erasures() {
                writer.search_soon(now);
            }
            self.tidy_timeout(now, scope, sink);
        }
        self.fill_frames(now, sink);
    }

    /// Writes records to disk that this node signed earlier and a peer returned.
    pub(super) fn store_recovered(
        &mut self,
        scope: Scope,
        changed: &[EntryIx],
        sink: &mut dyn Sink,
    ) {
        if !matches!(self.phase, Phase::Starting | Phase::Ready) {
            return;
        }
        let records = self.recovered(scope, changed);
        if !records.is_empty() {
            self.persist(Vec::new(), records, sink);
        }
    }
}

/// The key under which the disk stores the record of `slot`.
pub(super) fn disk_key(scope: ScopeId, slot: SlotId) -> Bytes {
    let scope = scope.0.to_le_bytes();
    match slot.is_wide() {
        // Big-endian, so that a start reads the records of one frame consecutively.
        true => [&scope[..], &slot.0.to_be_bytes()].concat().into(),
        false => [&scope[..], &slot.number().0.to_le_bytes()].concat().into(),
    }
}

/// The same for its second record. The row is never deleted: a replaced record changes nothing.
pub(super) fn second_disk_key(scope: ScopeId, slot: SlotId) -> Bytes {
    [&scope.0.to_le_bytes()[..], &slot.0.to_be_bytes(), &[2]].concat().into()
}

fn own_records(frame: &Verified) -> Vec<Stored> {
    let scope = frame.header().fields.scope;
    let leaves = frame.leaves();
    let ids: Vec<Hash> = leaves.iter().map(|leaf| leaf.id).collect();
    let indexes: Vec<u16> = leaves.iter().map(|leaf| leaf.index).collect();
    let paths = merkle::paths(&ids, &indexes);
    let record = |(leaf, path): (&Leaf, &Vec<Hash>)| {
        let bytes = frame.record_bytes(leaf);
        let slot = SlotId::of(bytes);
        let proof = write_proof(frame.header(), &[(leaf.index, path, bytes)]);
        Stored { key: disk_key(scope, slot), bytes: proof }
    };
    leaves.iter().zip(&paths).map(record).collect()
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use crate::config::{Config, Settings};
    use crate::crdt::ValueKind;
    use crate::frame::{Kind, Slot, sign_frame};
    use crate::identity::{Keypair, PeerIx};
    use crate::messages::{Close, Input, Lane, Message};
    use crate::node::Restored;
    use crate::telemetry::Event;

    /// A disk that never acknowledges anything.
    #[derive(Default)]
    pub(in crate::node) struct Stalled(Vec<PersistId>);

    impl Sink for Stalled {
        fn persist(&mut self, batch: Persist) {
            self.0.push(batch.id);
        }
        fn send(&mut self, _: &[PeerIx], _: Lane, _: &Message) {}
        fn done(&mut self, _: WriteId, _: Result<Receipt, WriteError>) {}
        fn changed(&mut self, _: Scope, _: ValueKind, _: &[u8]) {}
        fn connect(&mut self, _: NodeId, _: bool) {}
        fn disconnect(&mut self, _: PeerIx, _: Close) {}
        fn emit(&mut self, _: Event) {}
    }

    #[test]
    fn records_that_a_peer_returns_do_not_accumulate_while_the_disk_stalls() {
        let settings = Settings::new(Config::default()).unwrap();
        let (mesh, keypair) = (settings.mesh, || Keypair::from_secret(&[1; 32]));
        let mut now = Now { mono: Time::ZERO, wall: WallMs(1_000_000) };
        let restored = Restored { new_key: true, ..Restored::default() };
        let mut node = Node::new(settings, Box::new(keypair()), &restored, 1, now);
        let mut disk = Stalled::default();
        let peer = NodeId([2; 32]);
        node.handle(now, Input::LinkUp { node: peer, dialled: true }, &mut disk);
        let via = node.peer(&peer).unwrap();
        let mut earlier_chain = Chain::start(ScopeId::MESH, Incarnation(1), Default::default());
        for stamp in 1..=300 {
            now.mono = now.mono + Duration::from_millis(100);
            let head = RecordHead::new(Slot(16), Kind::MEMBER, Hlc::at(WallMs(stamp)));
            let frame = sign_frame(&mut earlier_chain, &[head.encode(b"")], &mesh, &keypair());
            node.handle(now, Input::Verified(via, Lane::Bulk, &frame), &mut disk);
        }
        assert_eq!(disk.0.len(), 300);
        assert_eq!(node.writer.disk.len(), 1);
    }
}
