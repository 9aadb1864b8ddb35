//! The writer of one scope. It joins the node's own records with their garbage collection, because
//! a write that finds no free slot has to collect first.

use bytes::Bytes;

use crate::crdt::Store;
use crate::frame::{RecordHead, Slot};
use crate::identity::{Incarnation, NodeId, Scope, ScopeId, Seq};
use crate::records::context::{Context, MeshContext};
use crate::records::gc::{Evidence, Gc, SEARCH_INTERVAL, retention};
use crate::records::next_frame::Unsigned;
use crate::records::own::OwnRecords;
use crate::records::slots::{Pool, SlotUse, Slots};
use crate::time::{Time, WallMs};
use crate::timekeeping::Times;

/// The node's own records in one scope, and the state of their garbage collection.
pub(crate) struct ScopeWriter {
    pub(in crate::records) own: OwnRecords,
    pub(crate) gc: Gc,
    pub(crate) evidence: Evidence,
}

impl ScopeWriter {
    pub(crate) fn start(scope: ScopeId, incarnation: Incarnation) -> Self {
        let own = OwnRecords::start(scope, incarnation);
        ScopeWriter { own, gc: Gc::default(), evidence: Evidence::default() }
    }

    pub(crate) const fn slots(&self) -> &Slots {
        &self.own.slots
    }

    /// Finds the states of all slots, when the node becomes ready to write.
    pub(crate) fn open(&mut self, ctx: Context<'_>) {
        self.own.slots.load(ctx);
        self.search(ctx);
        self.own.slots.pause_reuse(ctx.now.mono + ctx.tuning.reuse_delay);

        if ctx.restart.is_some() {
            self.gc.begin_key_scan();
        }
        if ctx.store.has_erasures() {
            self.search_soon(ctx.now.mono);
        }
    }

    /// Adds a record about the node itself to the next frame. Its head names a reserved slot.
    pub(crate) fn push_reserved(&mut self, head: &RecordHead, payload: &[u8]) {
        let bytes = head.encode(payload);
        self.own.next.push(Unsigned { slot: head.slot.into(), hlc: head.hlc, bytes, write: None });
    }

    /// The index of the node's agents that it has written last; empty if there is none.
    pub(crate) fn agent_index<'a>(&'a self, ctx: Context<'a>) -> &'a [u8] {
        self.own.record_in(ctx, Slot::AGENTS.into()).map_or(&[], |live| live.record.payload)
    }

    /// Lets the next frame void all records that the node has signed so far.
    pub(crate) const fn raise_floor(&mut self) {
        let chain = &mut self.own.next.chain;
        chain.floor = (chain.incarnation, chain.next);
    }

    /// Lets the next frame void the records of all starts up to `last`. Returns whether that is
    /// new.
    pub(crate) fn void_starts(&mut self, last: Incarnation) -> bool {
        let floor = &mut self.own.next.chain.floor;
        let before = *floor;
        *floor = before.max((Incarnation(last.0.saturating_add(1)), Seq(0)));
        *floor > before
    }

    /// How many slots for small, medium and large values are in use.
    pub(crate) fn slots_in_use(&mut self, ctx: Context<'_>) -> [SlotUse; 3] {
        let counted = Pool::SIZE_CLASSES.map(|pools| self.own.slots.in_use(pools, ctx));

        // Only a search finds the keys that others have deleted. It is worth its cost when slots
        // are scarce.
        let since_search = self.own.slots.searched.map(|last| ctx.now.mono.since(last));
        if since_search < Some(SEARCH_INTERVAL) || !counted.iter().any(|it| it.is_scarce()) {
            return counted;
        }

        self.search(ctx);
        // An erasure may free the slots of deletions.
        self.search_soon(ctx.now.mono);
        Pool::SIZE_CLASSES.map(|pools| self.own.slots.in_use(pools, ctx))
    }

    /// Whether any decision depends on the settled time.
    pub(crate) fn needs_evidence(&self) -> bool {
        self.own.slots.has_non_live_slots() || self.gc.collector().is_some()
    }

    /// Computes the settled time again.
    pub(crate) fn update_settled(&mut self, mesh: MeshContext<'_>, scope: Scope, now: Times) {
        let started = WallMs(self.own.incarnation().started_ms());
        self.own.slots.set_settled(self.evidence.scan(mesh, scope, now, started));
    }

    /// See [`Slots::set_others_unstored`].
    pub(crate) fn set_others_unstored(&mut self, are_unstored: bool) {
        self.own.slots.set_others_unstored(are_unstored);
    }

    /// See [`Gc::search`].
    pub(crate) fn search(&mut self, ctx: Context<'_>) {
        self.gc.search(&mut self.own, ctx);
    }

    pub(crate) fn search_soon(&mut self, now: Time) {
        self.gc.search_soon(&self.own, now);
    }

    /// Begins the hourly pass. All own records have to be signed.
    pub(crate) fn begin_pass(&mut self, ctx: Context<'_>) {
        self.own.slots.load(ctx);
        self.gc.begin_key_scan();
    }

    /// See [`Gc::queue_expired`].
    pub(crate) fn queue_expired(&mut self, until: WallMs) {
        self.gc.queue_expired(&self.own, until);
    }

    /// Drops the next batches of hidden and of expired values.
    pub(crate) fn drop_values(&mut self, ctx: Context<'_>, may_end_retention: bool) {
        self.gc.drop_hidden_values(&mut self.own, ctx, may_end_retention);
        self.gc.drop_expired_values(&mut self.own, ctx);
    }

    /// See [`Slots::take_released`].
    pub(crate) fn take_released(&mut self) -> bool {
        self.own.slots.take_released()
    }

    /// The notes for the disk about the values that have become retained since the last call.
    pub(crate) fn take_retention_notes(
        &mut self,
        scope: Scope,
        store: &Store,
        me: &NodeId,
    ) -> Vec<Bytes> {
        let slots = self.own.slots.take_newly_retained();
        retention::encode(&self.own.slots, scope, store, me, &slots)
    }
}
