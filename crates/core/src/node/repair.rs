//! Connects [repair](crate::records::repair) with the links, the merge of received records, and the
//! phase of the node.

use super::phase::Stop;
use super::{DroppedRecords, Node, Phase, Rollback};
use crate::crdt::store::EntryIx;
use crate::error::WriteError;
use crate::frame::{Header, Verified};
use crate::identity::{Incarnation, NodeId, PeerIx, Scope};
use crate::messages::{Close, FIRST_PAGE, Lane, Message, Page, Recovered, Sink};
use crate::records::repair::displaced::{self, Displaced};
use crate::records::repair::recovery::{self, Recovery};
use crate::records::repair::{Lowering, dropped, twin};
use crate::records::write::rows;
use crate::security::{RECOVERY_PAGE_COST, Request};
use crate::time::{Hlc, Now, Time};
use crate::timekeeping::AcceptedClock;

/// Recovery after the loss of the disk.
impl Node {
    /// Makes a recovering node ignore its peers' recovery requests until its own recovery ends.
    /// Otherwise two nodes with empty disks can tell each other that there is nothing. Nodes that
    /// found a mesh together must not call this, because they rely on exactly that.
    pub const fn answer_only_when_recovered(&mut self) {
        self.records.repair.answer_only_when_recovered();
    }

    /// Whether the node is recovering and ignores recovery requests. If all nodes do, none
    /// finishes.
    #[must_use]
    pub fn recovers_silently(&self) -> bool {
        self.records.repair.recovery().is_some_and(Recovery::is_silent)
    }

    /// Sends a peer one page of that peer's records.
    pub(super) fn on_recover(&mut self, now: Now, from: PeerIx, page: Page, sink: &mut dyn Sink) {
        let Some(node) = self.registry.get(from).map(|peer| peer.id) else { return };
        let Some(link) = self.links.get(from) else { return };
        if now.mono < recovery::first_answer(self.records.writer.process().started) {
            // The peer would repeat its request late if it takes other traffic for the answer.
            self.records.repair.postpone_request(from, page);
            return;
        }
        if self.recovers_silently() || !self.debts.allows(from, Request::Recovery, now.mono) {
            return;
        }

        self.debts.charge(from, Request::Recovery, RECOVERY_PAGE_COST, now.mono);
        recovery::send_page(stores!(self), link, &node, page, sink);
    }

    /// When the requests are due that came too soon after the start.
    pub(super) fn early_requests_due(&self) -> Option<Time> {
        let has_any = self.records.repair.has_postponed_requests();
        has_any.then(|| recovery::first_answer(self.records.writer.process().started))
    }

    pub(super) fn answer_early_requests(&mut self, now: Now, sink: &mut dyn Sink) {
        if self.early_requests_due().is_some_and(|due| due <= now.mono) {
            for (peer, page) in self.records.repair.take_postponed_requests() {
                self.on_recover(now, peer, page, sink);
            }
        }
    }

    /// Handles the end of a page, which a recovery or the exchange with a twin has requested.
    pub(super) fn on_recovered(
        &mut self,
        now: Now,
        from: PeerIx,
        answer: &Recovered,
        sink: &mut dyn Sink,
    ) {
        if self.records.repair.on_end_of_page(from, answer) {
            self.continue_recovery(now, sink);
        } else if let Some(page) = answer.next
            && self.records.repair.suspects_twin(now.mono)
        {
            sink.send(&[from], Lane::Control, &Message::Recover(page));
        }
    }

    /// Counts a message with own records, if it may be a part of a page.
    pub(super) fn count_recovered(&mut self, via: PeerIx, lane: Lane) {
        if lane == Lane::Bulk {
            self.records.repair.count_recovered(via);
        }
    }

    /// Ends the recovery if enough peers have answered.
    pub(super) fn continue_recovery(&mut self, now: Now, sink: &mut dyn Sink) {
        if self.phase() != Phase::Recovering {
            return;
        }

        let region = self.settings.scope_id(Scope::Region);
        if self.records.repair.advance_recovery(now.mono, region, sink) {
            self.complete_recovery(sink);
        }
    }

    /// Ends the recovery with those of its own records that the node has so far.
    pub fn end_recovery(&mut self, sink: &mut impl Sink) {
        self.complete_recovery(sink);
    }

    fn complete_recovery(&mut self, sink: &mut dyn Sink) {
        let Some(recovery) = self.finish_recovery() else { return };

        let me = self.id();
        let mut last = Incarnation::default();
        for store in stores!(self) {
            if let Some(head) = store.head(&me) {
                last = last.max(head.fields.incarnation);
            }
            let rows = rows::of_entries(store, &me, &store.entries_by(&me));
            self.records.writer.add_recovered(rows);
        }
        self.start_above(last);

        self.open_gaps(true);
        let incarnation = self.writer_incarnation();
        self.records.repair.open_gaps_of_recovery(stores!(self), &me, incarnation);
        sink.emit(recovery.report());
    }
}

/// Own records that come back from peers, and rollbacks of the disk.
impl Node {
    /// What this process has displaced of the node's own records.
    #[doc(hidden)]
    #[must_use]
    pub fn rollback(&self) -> Option<&Rollback> {
        self.records.repair.rollback()
    }

    /// What this process has dropped because a slot had no place for it.
    #[doc(hidden)]
    #[must_use]
    pub fn dropped_records(&self) -> Option<&DroppedRecords> {
        self.records.repair.dropped()
    }

    /// Adds the gaps of this start. A node that recovers gets them at the end of its recovery.
    pub(super) fn open_gaps(&mut self, has_run_before: bool) {
        if !has_run_before || self.records.repair.is_recovering() {
            self.records.repair.forget_gaps();
            return;
        }

        let (me, incarnation) = (self.id(), self.writer_incarnation());
        let is_catching_up = self.replicas[Scope::Mesh as usize].gossip.is_catching_up();
        self.records.repair.open_gaps(stores!(self), &me, incarnation, is_catching_up);
    }

    /// Whether the frame with this header is the node's own, and its disk may never have had it.
    pub(super) fn is_in_gap(&self, scope: Scope, fields: &Header) -> bool {
        fields.author == self.id() && self.records.repair.is_in_gap(scope, fields)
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
        if self.keeps_key_against(now, fields) {
            // The node cannot write until its next incarnation is on disk.
            let (writer, ctx) = self.writer_and_context(now, Scope::Mesh);
            let index = writer.agent_index(ctx).to_vec();
            self.records.repair.keep_agent_index(index);
            return None;
        }

        let is_own = scope == Scope::Mesh && fields.author == self.id();
        if !is_own || fields.incarnation >= self.writer_incarnation() {
            return None;
        }

        let (writer, ctx) = self.writer_and_context(now, scope);
        Some(writer.agent_index(ctx).to_vec())
    }

    /// Sends the author of `message` the records of its earlier starts that `message` is about to
    /// displace.
    pub(super) fn return_displaced(
        &mut self,
        now: Now,
        scope: Scope,
        message: &Verified,
        sink: &mut dyn Sink,
    ) {
        let author = message.header().fields.author;
        if author == self.id() {
            return;
        }

        let store = &self.replicas[scope as usize].store;
        let mut entries = displaced::about_to_be_displaced(store, message, self.mesh_time(now));
        if entries.is_empty() {
            return;
        }

        let link = self.peer(&author).and_then(|peer| self.links.get(peer));
        for bytes in store.export(&entries, usize::MAX).messages {
            self.records.repair.return_displaced(author, link, scope, bytes, sink);
        }

        entries.retain(|entry| displaced::names_file(store, *entry));
        for bytes in store.export(&entries, usize::MAX).messages {
            self.records.archive.add(now.mono, author, &bytes);
        }
    }

    /// Sends `to` its displaced records over a new link.
    pub(super) fn send_unreturned(&mut self, to: &NodeId, sink: &mut dyn Sink) {
        if let Some(link) = self.peer(to).and_then(|peer| self.links.get(peer)) {
            self.records.repair.send_unreturned(to, link, sink);
        }
    }

    /// Notes the visible records that the merge of `message` is about to push out of their slots.
    pub(super) fn note_pushed_out(&mut self, now: Now, scope: Scope, message: &Verified) {
        let (store, author) = (self.store(scope), message.header().fields.author);
        if store.has_seconds(&author) {
            let keys = dropped::about_to_be_pushed_out(store, message, self.mesh_time(now));
            self.records.repair.note_dropped(now.mono, author, keys);
        }
    }

    /// Handles a record of the node itself that arrived from a peer.
    pub(super) fn on_own_record(
        &mut self,
        now: Now,
        via: PeerIx,
        lane: Lane,
        scope: Scope,
        message: &Verified,
        sink: &mut dyn Sink,
    ) {
        self.count_recovered(via, lane);

        // The peer may hold records that this process did not write.
        let fields = &message.header().fields;
        let chain = &self.records.writer.next_records(scope).chain;
        let is_ahead = (fields.incarnation, fields.seq_end()) > (chain.incarnation, chain.next);
        if !is_ahead || self.is_yielding() {
            return;
        }

        if self.keeps_key_against(now, fields) {
            self.sign_pending(now, sink);
            let next = twin::keeping_incarnation(fields.incarnation);
            return self.start_above(Incarnation(next.0 - 1));
        }

        let now = Now { wall: self.mesh_time(now), ..now };
        if self.is_of_twin(now, fields) {
            self.yield_to_twin(now, sink);
        } else {
            self.start_above(fields.incarnation);
        }
    }

    /// Writes own records again after the merge of `message`: those that it has `displaced`, and
    /// its own if they are from a gap and have lost their slots.
    pub(super) fn rewrite_displaced(
        &mut self,
        now: Now,
        scope: Scope,
        message: &Verified,
        displaced: Vec<Displaced>,
    ) {
        if !displaced.is_empty() {
            let (records, ctx) = self.records_context(now, scope);
            records.repair.rewrite_displaced(records.writer.scope_mut(scope), ctx, displaced);
        }

        let may_write = matches!(self.phase(), Phase::Starting | Phase::Ready);
        if !may_write || !self.is_in_gap(scope, &message.header().fields) {
            return;
        }

        let (records, ctx) = self.records_context(now, scope);
        records.repair.rewrite_from_gap(records.writer.scope_mut(scope), ctx, scope, message);
    }

    /// Stores the records that this node signed earlier and a peer has returned, and updates the
    /// states of their slots.
    pub(super) fn keep_returned(
        &mut self,
        now: Now,
        scope: Scope,
        changed: &[EntryIx],
        sink: &mut dyn Sink,
    ) {
        // A recovery stores all its records at its end.
        if matches!(self.phase(), Phase::Starting | Phase::Ready) {
            let rows = rows::of_entries(self.store(scope), &self.id(), changed);
            if !rows.is_empty() {
                self.persist(Vec::new(), rows, sink);
            }
        }

        let (writer, ctx) = self.writer_and_context(now, scope);
        writer.note_returned(ctx, changed);
    }

    /// Handles a fork that was signed with the node's own key.
    pub(super) fn own_key_convicted(
        &mut self,
        scope: Scope,
        incarnation: Incarnation,
        sink: &mut dyn Sink,
    ) {
        if self.store(scope).is_convicted(&self.id()) {
            self.halt(Stop::Convicted);
            self.refuse_waiting(&WriteError::Convicted, sink);
        } else {
            self.start_above(incarnation);
        }
    }

    /// Signs the own records again whose frames are ahead of the `accepted` clock. Returns the
    /// latest of the new stamps, and whether some records have to wait.
    pub(super) fn lower_stamps(
        &mut self,
        now: Now,
        accepted: AcceptedClock,
        sink: &mut dyn Sink,
    ) -> (Hlc, bool) {
        self.sign_pending(now, sink);

        let (me, start) = (self.id(), self.writer_incarnation());
        let mut latest = Hlc::at(accepted.time);
        let mut is_blocked = false;
        for (scope, store) in Scope::ALL.into_iter().zip(stores!(self)) {
            let writer = self.records.writer.scope_mut(scope);
            let lowered = Lowering(accepted).rewrite(writer, store, &me, start, now.mono);
            latest = latest.max(lowered.latest);
            is_blocked |= lowered.is_blocked;
        }

        self.sign_pending(now, sink);
        (latest, is_blocked)
    }
}

/// Twins: two processes with one key.
impl Node {
    /// Holds writes until `until`, because another process may be using this key. With `None` they
    /// resume at the next timeout.
    pub fn hold_writes(&mut self, until: Option<Time>) {
        self.records.repair.hold_writes(until);
    }

    /// Whether this process gives way to another one with its key, and is still handing over its
    /// records.
    #[must_use]
    pub const fn is_yielding(&self) -> bool {
        self.records.repair.twin().is_yielding()
    }

    /// The phase as applications see it.
    pub(super) const fn shown_phase(&self) -> Phase {
        if self.is_yielding() && self.phase().takes_part() { Phase::KeyInUse } else { self.phase() }
    }

    /// Whether another running process has signed this header of the node's key. `now` is in mesh
    /// time.
    fn is_of_twin(&self, now: Now, fields: &Header) -> bool {
        let own = self.writer_incarnation();
        fields.incarnation == twin::keeping_incarnation(own)
            || self.records.writer.process().is_signed_by_twin(fields, own, now)
    }

    /// Whether this header is of a twin that started while this process was online. The twin has
    /// less to lose then. Otherwise it may have replaced this process long ago.
    fn keeps_key_against(&self, now: Now, fields: &Header) -> bool {
        let own = self.writer_incarnation();
        if fields.author != self.id() || fields.incarnation <= own {
            return false;
        }
        let has_twin_kept_it = fields.incarnation == twin::keeping_incarnation(own);
        if has_twin_kept_it || self.shown_phase() != Phase::Ready {
            return false;
        }

        // A person has put this process in the place of the original, which may boot at any time.
        if self.records.writer.process().past.is_restored {
            return true;
        }

        // An earlier process whose clock was ahead looks the same, and has to be outranked too.
        let age_of_twin_ms = self.mesh_time(now).0.saturating_sub(fields.incarnation.started_ms());
        age_of_twin_ms < self.records.repair.twin().online_ms()
    }

    /// Gives a new peer the newest records of this process, and asks for those of a twin.
    pub(super) fn exchange_own_records(&self, now: Now, peer: PeerIx, sink: &mut dyn Sink) {
        let Some(link) = self.links.get(peer) else { return };
        if !self.records.repair.suspects_twin(now.mono) {
            return;
        }

        sink.send(&[peer], Lane::Control, &Message::Recover(FIRST_PAGE));
        let (me, incarnation) = (self.id(), self.writer_incarnation());
        for scope in Scope::ALL {
            if link.in_scope(scope).is_some() {
                twin::offer_newest(self.store(scope), &me, incarnation, peer, sink);
            }
        }
    }

    /// Stops writing, because another process keeps the same key. If both went on, each would start
    /// higher incarnations than the other, and this could end in a fork.
    pub(super) fn yield_to_twin(&mut self, now: Now, sink: &mut dyn Sink) {
        if !self.phase().takes_part() || self.is_yielding() {
            return;
        }

        self.refuse_waiting(&WriteError::KeyInUse, sink);
        self.records.repair.yield_to_twin(now.mono, self.phase() == Phase::Ready);
        self.twin_timeout(now, sink);
    }

    pub(super) fn twin_timeout(&mut self, now: Now, sink: &mut dyn Sink) {
        let has_handed_over = self.records.repair.on_twin_timeout(now.mono);
        if !has_handed_over || !self.phase().takes_part() {
            return;
        }

        self.sign_pending(now, sink);
        self.halt(Stop::KeyInUse);
        for peer in Vec::from_iter(self.linked()) {
            self.end_link(peer, Close::Duplicate, sink);
        }
    }

    /// The records of this node that would be lost by merging `message`, if it comes from a twin.
    pub(super) fn displaced_by(
        &mut self,
        now: Now,
        scope: Scope,
        message: &Verified,
        sink: &mut dyn Sink,
    ) -> Vec<Displaced> {
        let fields = &message.header().fields;
        let own = self.writer_incarnation();
        if self.phase() != Phase::Ready || fields.incarnation <= own || fields.author != self.id() {
            return Vec::new();
        }

        // Sign first, or queued records would be acknowledged and then lose their slots.
        self.sign_pending(now, sink);

        let by_mesh_time = Now { wall: self.mesh_time(now), ..now };
        let is_twin = self.is_yielding() || self.is_of_twin(by_mesh_time, fields);
        let (writer, ctx) = self.writer_and_context(now, scope);
        twin::displaced_by(writer, ctx, message, is_twin)
    }
}
