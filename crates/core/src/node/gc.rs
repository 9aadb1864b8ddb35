//! Runs [garbage collection](crate::records::gc): calls its steps in order, signs what they write,
//! and lets the stores drop what they name. The header of [`crate::records`] leads to the rules.

use std::collections::BTreeSet;

use super::{Node, Phase, Tuning};
use crate::access::proof_in;
use crate::crdt::store::EntryIx;
use crate::crdt::{Key, Store, ValueKind};
use crate::frame::{Slot, Verified};
use crate::identity::{Incarnation, NodeId, Scope};
use crate::messages::Sink;
use crate::records::gc::collector::{self, Plan};
use crate::records::gc::erasures::{self, Sweep, ToErase};
use crate::records::gc::{Archive, Due, forgetting, is_time_confirmed};
use crate::time::{Hlc, Now};

/// Called with each key whose records were dropped.
type OnChange<'a> = &'a mut dyn FnMut(Scope, ValueKind, &[u8]);

impl Node {
    /// Does the garbage collection of `scope` that is due.
    pub(super) fn gc_timeout(&mut self, now: Now, scope: Scope, sink: &mut dyn Sink) {
        self.keep_retention_notes(scope, sink);
        // The start, a write or a status request may have searched too.
        self.sync_if_released(scope, sink);
        let is_time_confirmed = self.may_drop_expired(now, scope);
        if is_time_confirmed {
            let until = self.verified_time(now).before(self.tuning.drop_delay);
            self.records.writer.scope_mut(scope).queue_expired(until);
        }

        // A retired node writes nothing: nobody could free those slots again. A frozen one does not
        // see its own records.
        if self.policy().own_exclusion().is_some() {
            self.records.writer.scope_mut(scope).gc.stop();
            return;
        }
        if self.phase() != Phase::Ready {
            return;
        }

        let gc = &mut self.records.writer.scope_mut(scope).gc;
        let Some(due) = gc.take_due(now.mono, self.tuning.gc_interval, &mut self.rng) else {
            return;
        };
        if due >= Due::Pass {
            self.begin_gc_pass(now, scope, sink);
        }
        if due >= Due::Search {
            self.void_forgotten_starts(now, scope, sink);
            self.search_hidden(now, scope, sink);
        }

        // Others free their deletion once a value is dropped. If the disk still had that value, it
        // would return at the next start.
        let may_end_retention = is_time_confirmed && !self.records.writer.has_disk_failed();
        let (writer, ctx) = self.writer_and_context(now, scope);
        writer.drop_values(ctx, may_end_retention);
        self.sign_pending(now, sink);

        self.continue_collection(now, scope, sink);
        let time = self.mesh_time(now);
        let store = &mut self.replicas[scope as usize].store;
        self.records.writer.scope_mut(scope).gc.continue_key_scan(store, time);
    }

    fn keep_retention_notes(&mut self, scope: Scope, sink: &mut dyn Sink) {
        let (store, me) = (&self.replicas[scope as usize].store, self.id());
        for note in self.records.writer.scope_mut(scope).take_retention_notes(scope, store, &me) {
            sink.keep(&note);
        }
    }

    fn may_drop_expired(&self, now: Now, scope: Scope) -> bool {
        if !self.records.writer.scope(scope).slots().has_non_live_slots() {
            return false;
        }

        let is_catching_up = self.replicas[scope as usize].gossip.is_catching_up();
        is_time_confirmed(self.clock_skew_ms(now), is_catching_up, self.store(Scope::Mesh))
    }

    /// The hourly work.
    fn begin_gc_pass(&mut self, now: Now, scope: Scope, sink: &mut dyn Sink) {
        self.sign_pending(now, sink);
        self.drop_unused_proofs();
        let (writer, ctx) = self.writer_and_context(now, scope);
        writer.begin_pass(ctx);

        let times = self.times(now);
        let gone = Archive::gone_authors(self.mesh_context());
        self.records.archive.date(times.stamping, &gone, sink);
        self.records.archive.drop_expired(times.verified.before(self.tuning.archive_time));

        self.sign_fingerprint(now, scope, sink);
        self.review_evidence(now, scope);
        self.begin_collection(now, scope, sink);
        self.release_erasures(now, scope, sink);

        // A node without writes learns from an empty batch that its disk works again.
        if self.records.writer.has_disk_failed() {
            self.persist(Vec::new(), Vec::new(), sink);
        }
    }

    /// Erases the records of others that own ones hide, and then updates the states of the slots.
    fn search_hidden(&mut self, now: Now, scope: Scope, sink: &mut dyn Sink) {
        // Erasures that still wait for their frame would be replaced instead of extended.
        self.sign_pending(now, sink);
        let (writer, ctx) = self.writer_and_context(now, scope);
        let (is_scarce, settled) = (writer.slots().are_scarce(ctx), writer.slots().settled().time);
        let (mesh, times) = (self.mesh_context(), self.times(now));
        let hidden = erasures::erasable(mesh, scope, times, settled, is_scarce);
        self.write_erasures(now, scope, hidden, sink);

        let (writer, ctx) = self.writer_and_context(now, scope);
        writer.search(ctx);
        self.sync_if_released(scope, sink);
    }

    /// A search releases a deletion if the value that it hid has been replaced. The replacement has
    /// to be on disk before the deletion's slot is reused, or a power cut would bring the value
    /// back. The sync has [`Tuning::reuse_delay`] for that.
    fn sync_if_released(&mut self, scope: Scope, sink: &mut dyn Sink) {
        if self.records.writer.scope_mut(scope).take_released() {
            sink.sync_kept();
        }
    }

    fn write_erasures(&mut self, now: Now, scope: Scope, to_erase: ToErase, sink: &mut dyn Sink) {
        if to_erase.is_empty() {
            return;
        }

        let hlc = self.next_stamp(now);
        let (writer, ctx) = self.writer_and_context(now, scope);
        writer.write_erasures(ctx, hlc, to_erase);
        self.sign_pending(now, sink);
    }

    fn next_stamp(&mut self, now: Now) -> Hlc {
        let time = self.mesh_time(now);
        self.records.writer.next_stamp(time)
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

    /// Begins the hourly pass over the former members for which this node is the collector.
    fn begin_collection(&mut self, now: Now, scope: Scope, sink: &mut dyn Sink) {
        let (mesh, times) = (self.mesh_context(), self.times(now));
        let former = collector::former_members(mesh, scope, times);
        if former.is_empty() || !self.may_collect(now) {
            return;
        }

        let plan = Plan::new(mesh, scope, former);
        if scope == Scope::Mesh {
            // A member is forgotten in both scopes. A region without records has no rounds.
            let mut settled = self.settled(Scope::Mesh).permanent;
            if !self.store(Scope::Region).is_empty() {
                self.review_evidence(now, Scope::Region);
                settled = settled.min(self.settled(Scope::Region).permanent);
            }

            let forgettable = forgetting::forgettable(self.mesh_context(), &plan.assigned, settled);
            self.list_as_forgotten(now, &forgettable, sink);
        }
        self.records.writer.scope_mut(scope).gc.collector_mut().begin(plan);
    }

    /// Judges the next records of former members, and erases those that nobody needs.
    fn continue_collection(&mut self, now: Now, scope: Scope, sink: &mut dyn Sink) {
        if !self.records.writer.scope(scope).gc.collector().is_some_and(|it| it.has_work()) {
            return;
        }

        self.update_settled(now, scope);
        let (mesh, times, settled) = (mesh_context!(self), self.times(now), self.settled(scope));
        let collector = self.records.writer.scope_mut(scope).gc.collector_mut();
        let verdicts = collector.step(mesh, scope, times, &self.records.archive, settled);
        if verdicts.is_empty() || !self.may_collect(now) {
            return;
        }

        let (writer, ctx) = self.writer_and_context(now, scope);
        let to_erase = writer.write_replacements(ctx, verdicts);
        self.write_erasures(now, scope, to_erase, sink);
    }

    /// Whether this node can write, and sees all records of its scopes.
    fn may_collect(&self, now: Now) -> bool {
        self.may_write().is_ok()
            && self.check_clock(now).is_ok()
            && !self.is_refetching()
            // With a smaller quota than the others, this node would lack some of their records.
            && (!self.has_small_room() || self.members_with_other_room().is_empty())
    }

    fn list_as_forgotten(&mut self, now: Now, nodes: &BTreeSet<NodeId>, sink: &mut dyn Sink) {
        // A listed key may have joined again at a member that has been offline. A list that is
        // stamped after the end of that pass would drop its new values.
        let Tuning { retention, .. } = *self.tuning;
        let earliest = self.mesh_time(now).before(retention - retention / 100);
        if nodes.is_empty() || self.settled(Scope::Mesh).permanent < earliest {
            return;
        }

        let hlc = self.next_stamp(now);
        let (writer, ctx) = self.writer_and_context(now, Scope::Mesh);
        writer.list_as_forgotten(ctx, hlc, nodes);
        self.sign_pending(now, sink);
    }

    /// Frees the slots of this node's erasures of forgotten members.
    fn release_erasures(&mut self, now: Now, scope: Scope, sink: &mut dyn Sink) {
        let me = self.id();
        let may_list = self.own_rights().is_all() && !self.is_ephemeral(&me);
        let has_lists = self.store(Scope::Mesh).has_forgotten_members();
        if !may_list || !has_lists || self.check_clock(now).is_err() {
            return;
        }

        let (settled, start) = (self.settled(scope).time, self.writer_incarnation());
        let mut releases =
            forgetting::releasable_erasures(self.mesh_context(), scope, settled, start);
        let mut unlisted = BTreeSet::from_iter(releases.iter().map(|it| it.member));
        unlisted.retain(|node| !forgetting::has_listed(self.store(Scope::Mesh), &me, node));
        self.list_as_forgotten(now, &unlisted, sink);
        releases.retain(|it| forgetting::has_listed(self.store(Scope::Mesh), &me, &it.member));

        let (writer, ctx) = self.writer_and_context(now, scope);
        writer.release_erasures(ctx, releases);
    }

    /// Whether an inviter has listed `node` as a former member, and its records are dropped. An
    /// inviter could also admit any key, so that says as much as the pass did.
    #[must_use]
    pub fn is_forgotten_member(&self, node: &NodeId) -> bool {
        self.policy().is_forgotten_member(node)
    }

    /// The author of a list of forgotten members because of which `message` is not merged.
    pub(super) fn forgetter_of_message(&self, message: &Verified) -> Option<NodeId> {
        let author = &message.header().fields.author;
        if self.store(Scope::Mesh).lists_naming(author).is_empty() {
            return None;
        }

        // The pass that this node knows may have been renewed since.
        let mesh = self.mesh_context();
        let member = message.leaves().iter().rfind(|it| message.slot(it) == Slot::MEMBER.into());
        let proof = member.and_then(|leaf| proof_in(author, &message.record(leaf)?));
        if proof.is_some_and(|proof| forgetting::is_readmitted(mesh, &proof)) {
            return None;
        }
        forgetting::forgetter(mesh, author)
    }

    /// Drops the records among `changed` that were erased before they arrived.
    pub(super) fn drop_erased(
        &mut self,
        now: Now,
        scope: Scope,
        author: &NodeId,
        changed: &mut Vec<EntryIx>,
    ) {
        if self.store(scope).erasures_of(author).next().is_none() {
            return;
        }
        if !self.mesh_context().is_gone(author) {
            return self.records.sweep.note_kept(author);
        }

        let times = self.times(now);
        let store = &mut self.replicas[scope as usize].store;
        erasures::apply_to_arrived(store, &mut self.records.archive, times, author, changed);
    }

    /// Applies the erasures among `changed`.
    pub(super) fn apply_erasures(
        &mut self,
        now: Now,
        scope: Scope,
        changed: &[EntryIx],
        sink: &mut dyn Sink,
    ) {
        if !self.store(scope).has_erasures() {
            return;
        }

        for &entry in changed {
            let Some((author, voided)) = self.store(scope).voided_by(entry) else { continue };
            if voided.is_empty() {
                continue;
            }

            if author == self.id() {
                self.records.writer.scope_mut(scope).search_soon(now.mono);
            } else if self.mesh_context().is_gone(&author) {
                let on_change = &mut |scope, kind, key: &[u8]| sink.changed(scope, kind, key);
                self.apply_erasure(now, scope, entry, on_change);
            } else {
                self.records.sweep.note_kept(&author);
            }
        }
    }

    fn apply_erasure(&mut self, now: Now, scope: Scope, erasure: EntryIx, on_change: OnChange<'_>) {
        let times = self.times(now);
        let store = &mut self.replicas[scope as usize].store;
        erasures::apply(store, &mut self.records.archive, times, erasure, &mut |kind, key| {
            on_change(scope, kind, key);
        });
    }

    /// Applies new lists of forgotten members, and the erasures of the authors that have gone since
    /// the last time.
    pub(super) fn sweep_erased(&mut self, now: Now, on_change: OnChange<'_>) {
        let has_lists = self.store(Scope::Mesh).has_forgotten_members();
        if has_lists && self.records.sweep.take_changed_lists() {
            for node in forgetting::listed_nodes(self.mesh_context()) {
                self.drop_if_forgotten(now, &node, on_change);
            }
        }

        let has_erasures = Scope::ALL.into_iter().any(|scope| self.store(scope).has_erasures());
        if !has_erasures || !self.records.sweep.is_due(now.mono) {
            return;
        }

        let erased = Sweep::erased_authors(self.mesh_context());
        for author in self.records.sweep.begin(now.mono, erased) {
            for scope in Scope::ALL {
                for erasure in Vec::from_iter(self.store(scope).erasures_of(&author)) {
                    self.apply_erasure(now, scope, erasure, on_change);
                }
            }
        }
    }

    /// Raises the floor above the starts of this key that the mesh has forgotten, so that no old
    /// disk or backup brings back their deleted values.
    fn void_forgotten_starts(&mut self, now: Now, scope: Scope, sink: &mut dyn Sink) {
        let me = self.id();
        let Some((_, last)) = forgetting::forgotten_starts(self.mesh_context(), &me) else {
            return;
        };

        // A malicious list must not make this node void anything that it holds.
        let store = self.store(scope);
        let mut own =
            store.entries_by(&me).into_iter().filter_map(|entry| store.live_record(entry));
        if own.any(|live| live.start() <= last) {
            return;
        }

        // The floor is in the header of the next frame. In the region, that is the next write.
        if self.records.writer.scope_mut(scope).void_starts(last) && scope == Scope::Mesh {
            self.announce(now, scope, false, sink);
        }
    }

    /// Drops what the disk had of the forgotten memberships of keys that have joined again. Peers
    /// are not refused such records, or a malicious list could keep replicas apart.
    pub(super) fn drop_forgotten_starts(&mut self, now: Now) {
        if !self.store(Scope::Mesh).has_forgotten_members() {
            return;
        }

        let times = self.times(now);
        for node in forgetting::listed_nodes(self.mesh_context()) {
            if node != self.id()
                && let Some((forgetter, last)) =
                    forgetting::forgotten_starts(self.mesh_context(), &node)
            {
                let stores = self.replicas.each_mut().map(|replica| &mut replica.store);
                let (archive, on_change) = (&mut self.records.archive, &mut |_, _, _: &[u8]| ());
                forgetting::drop_records(
                    stores,
                    archive,
                    times,
                    (&node, last),
                    forgetter,
                    on_change,
                );
            }
        }
    }

    /// Drops all that this replica has of `node`, if a list of forgotten members applies to it.
    fn drop_if_forgotten(&mut self, now: Now, node: &NodeId, on_change: OnChange<'_>) {
        let denial = self.store(Scope::Mesh).denial_of(node);
        if denial.is_some_and(|it| forgetting::is_forgotten_departure(self.mesh_context(), &it)) {
            self.replicas[Scope::Mesh as usize].store.remove_denial(node, &mut |_, _| ());
        }
        let Some(forgetter) = forgetting::forgetter(self.mesh_context(), node) else { return };

        let times = self.times(now);
        let stores = self.replicas.each_mut().map(|replica| &mut replica.store);
        let archive = &mut self.records.archive;
        let all = (node, Incarnation(u64::MAX));
        forgetting::drop_records(stores, archive, times, all, forgetter, on_change);

        self.presences.remove_stopped(node);
        self.note_limits(node);
        if self.peer(node).is_none_or(|peer| !self.has_link(peer)) {
            self.registry.forget(node);
        }
    }
}
