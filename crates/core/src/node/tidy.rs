//! Garbage collection. It drops the node's own values that other records hide, and erases the
//! values of gone authors that its own records hide. After that, the slots of the deletions can be
//! reused. A value that only other nodes hide is retained for seven days first (ADR 0095).
//!
//! A search for such values runs once an hour, when slots are scarce, and soon after a write that
//! hides some. Own values that have expired are replaced by deletions, which frees their space on
//! every node.
//!
//! These records only rewrite older ones, and must not replace a later write that the node has
//! forgotten after a rollback of its disk. From protocol version 6 on, they inherit the rank of
//! what they rewrite. Before that, they wait until all members have agreed with the node.

use core::time::Duration;
use std::collections::BTreeSet;

use super::allocation::is_erased;
use super::collector::Collector;
use super::slots::{HIDDEN, HIDING, SEARCH_INTERVAL, SlotContext, end_of};
use super::writer::ScopeWriter;
use super::{Node, NodeId, Now, Phase, Replica, Scope};
use crate::crdt::shares::{self, Fold, Owner, Rewrite};
use crate::crdt::store::EntryIx;
use crate::crdt::value::Subject;
use crate::crdt::view::is_needed;
use crate::crdt::{Key, LiveRecord, Store, ValueKind};
use crate::frame::header::MAX_AHEAD;
use crate::frame::{Kind, RecordHead, SlotId};
use crate::messages::Sink;
use crate::rng::mix;
use crate::time::{Time, WallMs};

/// The delay between a write and the search that it triggers. Younger records count as needed.
const SEARCH_DELAY: Duration = Duration::from_millis(1_100);
/// The maximum number of values dropped in one batch, and the pause between batches, so that
/// garbage collection stays well within the peers' rate limit.
pub(super) const DROP_BATCH: (usize, Duration) = (512, Duration::from_millis(200));

/// An expired value is dropped after this time, when it has expired by every member's clock. A node
/// that keeps writing has reused most slots by then.
const EXPIRED_FOR_MS: u64 = 15_000;
/// A shorter expired value stays, because its deletion would take about as much space.
pub(super) const MIN_DROPPED_BYTES: usize = 200;

/// The maximum number of records that one step reads. A malicious author can give one key so many
/// that it would take minutes to compare each with all others.
pub(super) const MAX_READS: usize = 1 << 20;

/// This node's entries that may hide others or be hidden. The list is rotated differently each
/// time, so that all get their turn even if a step stops early.
pub(super) fn contested(store: &Store, me: &NodeId, now: Now) -> Vec<EntryIx> {
    let mut entries = store.contested(me);
    let first = mix(now.mono.0) as usize % entries.len().max(1);
    entries.rotate_left(first);
    entries
}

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

/// The timers and the pending work of garbage collection in one scope.
#[derive(Default)]
pub(super) struct Tidy {
    /// `None` until the first call of [`Node::tidy_timeout`], which chooses a random time.
    regular: Option<Time>,
    soon: Option<Time>,
    /// When the next batch is due.
    resume: Time,
    /// The end time up to which expired values were queued.
    collected: WallMs,
    /// Whether all members have agreed since this start. Only kept before protocol version 6.
    has_settled: bool,
    /// Allocated on first use, because a simulation has many nodes.
    queues: Option<Box<Queues>>,
}

#[derive(Default)]
struct Queues {
    /// The slots whose hidden values are still to be dropped.
    hidden: Vec<SlotId>,
    /// The slots whose values may have expired.
    expired: Vec<SlotId>,
    /// The slots of shares whose counter may have further ones of this node.
    shares: BTreeSet<SlotId>,
    /// The key after which the scan for dead keys goes on.
    scanned: Option<Vec<u8>>,
    /// `None` until this node has had former members to look after.
    collector: Option<Box<Collector>>,
}

impl Queues {
    fn has_work(&self) -> bool {
        !self.hidden.is_empty()
            || !self.expired.is_empty()
            || self.scanned.is_some()
            || self.collector.as_deref().is_some_and(Collector::has_work)
    }
}

impl Tidy {
    pub(super) fn next_timeout(&self) -> Option<Time> {
        let queues = self.queues.as_deref();
        let has_work = queues.is_some_and(Queues::has_work);
        [self.regular, self.soon, has_work.then_some(self.resume)].into_iter().flatten().min()
    }

    fn queues(&mut self) -> &mut Queues {
        self.queues.get_or_insert_default()
    }

    /// Starts the scan for dead keys, unless it is running.
    pub(super) fn begin_scan(&mut self) {
        self.queues().scanned.get_or_insert_default();
    }

    pub(super) fn collector(&mut self) -> &mut Collector {
        self.queues().collector.get_or_insert_default()
    }

    pub(super) fn has_collected(&self) -> bool {
        self.queues.as_ref().is_some_and(|queues| queues.collector.is_some())
    }

    /// Notes that the share in `slot` is not the node's only one of its counter.
    pub(super) fn note_further_share(&mut self, slot: SlotId) {
        self.queues().shares.insert(slot);
    }
}

impl ScopeWriter {
    pub(super) fn search_soon(&mut self, now: Now) {
        let allowed = self.slots.searched.map_or(Time::ZERO, |last| last + SEARCH_INTERVAL);
        self.tidy.soon.get_or_insert(allowed.max(now.mono + SEARCH_DELAY));
    }

    /// Finds out which own records hide others, and which are hidden.
    pub(super) fn search(&mut self, ctx: SlotContext<'_>) {
        let SlotContext { store, me, now, .. } = ctx;
        self.slots.searched = Some(now.mono);
        self.slots.release_hiding(now.wall);
        self.tidy.queues().hidden.clear();
        let mut reads = 0;
        let mut shown_again = self.slots.retained();
        let erased = store.erasures_of(&me).filter_map(|erasure| store.voided_by(erasure));
        let erased = erased.flat_map(|(_, void)| void).take(MAX_READS);
        for entry in contested(store, &me, now).into_iter().chain(erased) {
            let slot = store.slot_and_record(entry).map(|(slot, _)| slot);
            let Some((slot, own)) = slot.and_then(|slot| Some((slot, self.own_record(ctx, slot)?)))
            else {
                continue;
            };
            if reads > MAX_READS {
                return;
            }
            if !own.shows(now.wall) {
                if self.needs_counting(ctx, &own, &mut reads) {
                    self.slots.set_end(slot, Some(HIDING));
                }
                continue;
            }
            let is_share = own.subject().is_some_and(|it| it.kind == ValueKind::Counter);
            match self.visibility(ctx, slot, &own, &mut reads) {
                Visibility::Shown => {
                    if is_share {
                        self.tidy.note_further_share(slot);
                    }
                    continue;
                }
                Visibility::HiddenByOthers
                    if self.slots.retain(slot, now.wall) < ctx.tuning.retention => {}
                Visibility::HiddenByOthers => self.tidy.queues().hidden.push(slot),
                Visibility::Obsolete => {
                    self.slots.set_end(slot, Some(HIDDEN));
                    self.tidy.queues().hidden.push(slot);
                }
            }
            shown_again.remove(&slot);
        }
        for slot in shown_again {
            let Some(own) = self.own_record(ctx, slot) else { continue };
            // A value that has expired meanwhile may hide others. Its slot is checked before reuse.
            let end = end_of(&own.record.head, now.wall);
            self.slots.set_end(slot, end);
        }
    }

    fn visibility(
        &self,
        ctx: SlotContext<'_>,
        slot: SlotId,
        own: &LiveRecord<'_>,
        reads: &mut usize,
    ) -> Visibility {
        let is_erased = is_erased(ctx, slot, own);
        let (_, mut records) = self.records_about(ctx, own.subject().as_slice());
        *reads += records.len();
        if !is_erased && is_needed(own, &records, ctx.now.wall) {
            return Visibility::Shown;
        }
        records.retain(|live| live.author == ctx.me);
        let is_retained = ctx.retains && is_needed(own, &records, ctx.now.wall);
        if is_retained { Visibility::HiddenByOthers } else { Visibility::Obsolete }
    }

    /// Replaces the record in `slot` with one that has no value.
    pub(super) fn drop_value(&mut self, ctx: SlotContext<'_>, slot: SlotId) {
        let Some(own) = self.own_record(ctx, slot) else { return };
        let blank = RecordHead { kind: Kind::LWW, tombstone: true, ttl_ds: 0, ..own.record.head };
        let (head, payload) = match ctx.start {
            Some(_) => own.emptied(),
            None => own.without_value().unwrap_or((blank, Vec::new())),
        };

        let head = own.rewritten(RecordHead { shared: false, ..head }, ctx.start);
        self.push(slot, &head, "", &payload, None, ctx.now);
        self.slots.set_end(slot, Some(HIDDEN));
    }

    /// Whether a record that rewrites `own` cannot replace a later write which the node lacks.
    fn may_rewrite(&self, ctx: SlotContext<'_>, own: &LiveRecord<'_>) -> bool {
        ctx.start.is_some()
            || own.incarnation == self.next.chain.incarnation
            || ctx.restart.is_none()
            || self.tidy.has_settled
    }

    /// Folds the node's shares of the counter `key`, and lets them expire together.
    pub(super) fn tidy_shares(&mut self, ctx: SlotContext<'_>, key: &[u8], fold: Fold) {
        let subject = Subject { kind: ValueKind::Counter, key, member: None };
        let (slots, records) = self.records_about(ctx, &[subject]);

        let is_alone_in_slot = |position: usize| self.own_records(ctx, slots[position]).len() == 1;
        let owner = Owner { id: ctx.me, start: ctx.start, is_alone_in_slot: &is_alone_in_slot };

        let mut rewritten = Vec::new();
        for rewrite in shares::tidy(key, &records, &owner, fold, ctx.now.wall) {
            let Rewrite { position, head, payload } = rewrite;
            let agent = records[position].record.agent.to_owned();
            rewritten.push((slots[position], RecordHead { shared: false, ..head }, agent, payload));
        }

        for (slot, head, agent, payload) in rewritten {
            self.push(slot, &head, &agent, &payload, None, ctx.now);
        }
    }

    /// Folds all shares of one counter, to free slots. Returns false if no counter is left.
    pub(super) fn fold_next_counter(&mut self, ctx: SlotContext<'_>) -> bool {
        let Some(slot) = self.tidy.queues().shares.pop_first() else { return false };
        if let Some(own) = self.own_record(ctx, slot)
            && let Some(Subject { kind: ValueKind::Counter, key, .. }) = own.subject()
        {
            let key = key.to_vec();
            self.tidy_shares(ctx, &key, Fold::All);
        }
        true
    }

    /// Queues the slots whose records have ended long enough before the verified time `now`.
    fn collect_expired(&mut self, now: WallMs) {
        let until = WallMs(now.0.saturating_sub(EXPIRED_FOR_MS));
        let ended = self.slots.ended_between(self.tidy.collected, until);
        self.tidy.queues().expired.extend(ended);
        self.tidy.collected = until;
    }

    /// Replaces expired values by deletions with the same timestamp, which hide the same records.
    fn drop_expired_values(&mut self, ctx: SlotContext<'_>) {
        let expired = &mut self.tidy.queues().expired;
        for slot in expired.split_off(expired.len().saturating_sub(DROP_BATCH.0)) {
            // The slot may have another record by now.
            let Some(own) = self.own_record(ctx, slot) else { continue };
            let head = own.record.head;
            let has_value = !head.tombstone && matches!(head.kind, Kind::LWW | Kind::MULTI);
            let end = end_of(&head, ctx.now.wall).filter(|end| *end <= self.tidy.collected);
            if has_value
                && end.is_some()
                && self.may_rewrite(ctx, &own)
                && let Some((head, payload)) = own.without_value()
                && payload.len() + MIN_DROPPED_BYTES <= own.record.payload.len()
            {
                let head = own.rewritten(head, ctx.start);
                self.push(slot, &head, "", &payload, None, ctx.now);
                self.slots.set_end(slot, end);
            }
        }
    }

    fn drop_hidden_values(&mut self, ctx: SlotContext<'_>, may_end_retention: bool) {
        let (batch_size, pause) = DROP_BATCH;
        self.tidy.resume = ctx.now.mono + pause;
        let mut reads = 0;
        for _ in 0..batch_size {
            if reads > MAX_READS {
                return;
            }
            let Some(slot) = self.tidy.queues().hidden.pop() else { return };

            // The slot may have another record by now.
            let Some(own) = self.own_record(ctx, slot) else { continue };
            if !own.shows(ctx.now.wall) || !self.may_rewrite(ctx, &own) {
                continue;
            }

            let is_over = match self.visibility(ctx, slot, &own, &mut reads) {
                Visibility::Obsolete => true,
                Visibility::HiddenByOthers => {
                    let may_end = may_end_retention && ctx.verified == ctx.now.wall;
                    self.slots.retain(slot, ctx.now.wall) >= ctx.tuning.retention && may_end
                }
                Visibility::Shown => false,
            };
            if is_over {
                self.drop_value(ctx, slot);
            }
        }
    }
}

impl Node {
    pub(super) fn tidy_timeout(&mut self, now: Now, scope: Scope, sink: &mut dyn Sink) {
        let is_excluded = self.policy().own_exclusion().is_some();
        self.keep_retention(scope, sink);
        if self.lineage_start().is_none() {
            self.update_settled_for_tidy(now, scope);
        }
        let is_time_confirmed = self.may_drop_expired(now, scope);
        if is_time_confirmed {
            let time = self.verified_time(now);
            self.replicas[scope as usize].writer.collect_expired(time);
        }
        let tidy = &mut self.replicas[scope as usize].writer.tidy;
        // A retired node writes nothing: nobody could free those slots again. A frozen one does not
        // see its own records.
        if is_excluded {
            *tidy = Tidy::default();
        }
        if self.phase != Phase::Ready || is_excluded {
            return;
        }
        let interval = self.tuning.tidy_interval;
        // The first search is at a random time within the first interval.
        let regular = *tidy.regular.get_or_insert_with(|| now.mono + self.rng.part_of(interval));
        if tidy.next_timeout().is_some_and(|at| now.mono < at) {
            return;
        }
        let is_regular = regular <= now.mono;
        if tidy.soon.take_if(|at| *at <= now.mono).is_some() || is_regular {
            if is_regular {
                tidy.regular = Some(now.mono + interval + self.rng.part_of(interval));
                self.sign_pending(now, sink);
                self.drop_unused_proofs();
                let (writer, ctx) = self.writer_and_context(now, scope);
                writer.slots.load(ctx);
                writer.tidy.begin_scan();
                self.date_archive(now, sink);
                self.expire_archive(now);
                self.begin_collection(now, scope, sink);
                self.release_erasures(now, scope, sink);
                self.forget_agreements(scope);
                // A node without writes learns from an empty batch that its disk works again.
                if self.writer.has_disk_failed {
                    self.persist(Vec::new(), Vec::new(), sink);
                }
            }
            self.obey_erasures(now, scope);
            self.erase_hidden(now, scope, sink);
            let (writer, ctx) = self.writer_and_context(now, scope);
            writer.search(ctx);
        }
        // Others free their deletion once a value is dropped. If the disk still had that value, it
        // would return at the next start.
        let may_end_retention = is_time_confirmed && !self.writer.has_disk_failed;
        let (writer, ctx) = self.writer_and_context(now, scope);
        writer.drop_hidden_values(ctx, may_end_retention);
        writer.drop_expired_values(ctx);
        self.sign_pending(now, sink);
        self.continue_collection(now, scope, sink);
        self.scan_for_dead_keys(now, scope);
    }

    fn scan_for_dead_keys(&mut self, now: Now, scope: Scope) {
        let time = self.mesh_time(now);
        let Replica { store, writer, .. } = &mut self.replicas[scope as usize];
        let Some(after) = writer.tidy.queues().scanned.take() else { return };

        // The store checks each key for which the visitor has seen no value.
        let last = store.scan_keys((&[], &after), time, &mut |_, _, _| Some(false));
        writer.tidy.queues().scanned = last.map(|key| key.as_bytes().to_vec());
    }

    /// Calls `visit` for the keys of `scope` that begin with `prefix`, follow `after` and may have
    /// a value. It returns whether the key has one of that type, or `None` to end the scan. The
    /// work is bounded: if keys are left, this returns the one after which to go on.
    #[doc(hidden)]
    pub fn scan_keys(
        &mut self,
        now: Now,
        scope: Scope,
        (prefix, after): (&[u8], &[u8]),
        visit: &mut dyn FnMut(&Store, &Key, ValueKind) -> Option<bool>,
    ) -> Option<Key> {
        let time = self.mesh_time(now);
        self.replicas[scope as usize].store.scan_keys((prefix, after), time, visit)
    }

    /// Once all members have agreed, what was not rewritten until then gets its turn.
    fn update_settled_for_tidy(&mut self, now: Now, scope: Scope) {
        if !self.writer.has_past || self.replicas[scope as usize].writer.tidy.has_settled {
            return;
        }

        self.update_settled(now, scope);
        let writer = &mut self.replicas[scope as usize].writer;
        if writer.slots.settled > WallMs(0) {
            writer.tidy.has_settled = true;
            writer.tidy.collected = WallMs(0);
            writer.search_soon(now);
        }
    }

    /// Whether the other members confirm the time and the records from disk, or there are none. A
    /// clock that is ahead would drop values that have not expired elsewhere, and an outdated disk
    /// would overwrite the newer records of their slots.
    fn may_drop_expired(&self, now: Now, scope: Scope) -> bool {
        let Replica { writer, gossip, .. } = &self.replicas[scope as usize];
        if !writer.slots.has_ended_records() {
            return false;
        }
        match self.clock_skew_ms(now) {
            Some(_) if gossip.is_catching_up() => false,
            Some(skew) => u128::from(skew.unsigned_abs()) <= MAX_AHEAD.as_millis(),
            None => self.store(Scope::Mesh).author_count() <= 1,
        }
    }
}
