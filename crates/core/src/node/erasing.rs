//! Erases the hidden values of authors that are gone, to free their memory. The node whose record
//! hides such a value writes an erasure, and each replica drops the value for as long as it
//! considers the author gone (ADR 0072). It archives the value first, in case the erasure is that
//! of a liar. The erased values of a live member are only hidden, and it gives them up like others.
//!
//! Live members keep hidden values for seven days, and a deletion keeps its slot that long. So a
//! node that is short of slots erases these too, which frees up to 64 slots for one.

use core::time::Duration;
use std::collections::{BTreeMap, BTreeSet};

use super::tidy::{DROP_BATCH, MAX_READS, contested};
use super::{Node, NodeId, Now, Scope};
use crate::crdt::store::EntryIx;
use crate::crdt::store::erasures::Erasure;
use crate::crdt::view::is_needed;
use crate::crdt::{LiveRecord, Store, ValueKind};
use crate::frame::{Kind, RecordHead, Slot, SlotId};
use crate::identity::{Incarnation, Seq};
use crate::membership::Presence;
use crate::messages::Sink;
use crate::time::{Hlc, Time};

/// How often a node checks for authors that have gone since their erasures arrived.
const SWEEP_EVERY: Duration = Duration::from_secs(5);
/// The maximum number of erasures that one search writes.
const MAX_WRITTEN: usize = 512;

/// The authors whose erased records were dropped.
#[derive(Default)]
pub(super) struct Swept {
    pub(super) authors: BTreeSet<NodeId>,
    next: Time,
    /// Whether all members that the lists of forgotten ones name were dropped.
    pub(super) has_applied_lists: bool,
}

/// Called with each key whose records were dropped.
pub(super) type OnErased<'a> = &'a mut dyn FnMut(Scope, ValueKind, &[u8]);

/// The records to erase, by their author and group of slots.
pub(super) type Hidden = BTreeMap<(NodeId, u32), BTreeMap<SlotId, (Incarnation, Seq)>>;

impl Node {
    pub(super) fn is_gone(&self, author: &NodeId) -> bool {
        *author != self.id() && self.presence(author) == Some(Presence::Gone)
    }

    fn apply_erasure(&mut self, now: Now, scope: Scope, erasure: EntryIx, on: OnErased<'_>) {
        let store = self.store(scope);
        let Some(eraser) = store.live_record(erasure).map(|live| live.author) else { return };
        for entry in store.voided_by(erasure).map(|(_, void)| void).unwrap_or_default() {
            self.archive_entry(now, scope, entry, eraser);
            let store = &mut self.replicas[scope as usize].store;
            store.erase(entry, &mut |kind, key| on(scope, kind, key));
        }

        // The author may have nothing but its goodbye now.
        self.replicas[scope as usize].store.drop_excess_goodbyes(&mut |_, _| ());
    }

    /// Drops the records among `changed` that were erased before they arrived.
    pub(super) fn drop_erased(
        &mut self,
        now: Now,
        scope: Scope,
        author: &NodeId,
        changed: &mut Vec<EntryIx>,
    ) {
        let store = self.store(scope);
        if store.erasures_of(author).next().is_none() || !self.is_gone(author) {
            return;
        }
        let slots = changed.iter().filter_map(|entry| store.slot_and_record(*entry));
        let near = slots.flat_map(|(slot, _)| store.erasures_near(author, slot));
        for erasure in near.collect::<BTreeSet<_>>() {
            // The merge has reported these keys already.
            self.apply_erasure(now, scope, erasure, &mut |_, _, _| ());
        }
        changed.retain(|entry| self.store(scope).frame_ref(*entry).is_some());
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
            match self.store(scope).voided_by(entry).filter(|(_, void)| !void.is_empty()) {
                Some((author, _)) if author == self.id() => {
                    self.replicas[scope as usize].writer.search_soon(now);
                }
                Some((author, _)) if self.is_gone(&author) => {
                    self.apply_erasure(now, scope, entry, &mut |at, of, key| {
                        sink.changed(at, of, key);
                    });
                }
                _ => {}
            }
        }
    }

    /// Applies the erasures of the authors that have gone since the last time.
    pub(super) fn sweep_erased(&mut self, now: Now, on: OnErased<'_>) {
        if self.store(Scope::Mesh).has_forgotten_members()
            && !core::mem::replace(&mut self.swept.get_or_insert_default().has_applied_lists, true)
        {
            self.drop_forgotten(now, on);
        }

        let has_erasures = Scope::ALL.into_iter().any(|scope| self.store(scope).has_erasures());
        if !has_erasures || now.mono < self.swept.get_or_insert_default().next {
            return;
        }
        let is_named = |author: &NodeId| {
            Scope::ALL
                .into_iter()
                .any(|scope| self.store(scope).erasures_of(author).next().is_some())
        };
        let authors = self.store(Scope::Mesh).authors().copied();
        let gone: BTreeSet<_> =
            authors.filter(|author| is_named(author) && self.is_gone(author)).collect();
        let swept = self.swept.get_or_insert_default();
        let newly_gone = Vec::from_iter(gone.difference(&swept.authors).copied());
        swept.authors = gone;
        swept.next = now.mono + SWEEP_EVERY;

        for author in newly_gone {
            for scope in Scope::ALL {
                for erasure in self.store(scope).erasures_of(&author).collect::<Vec<_>>() {
                    self.apply_erasure(now, scope, erasure, on);
                }
            }
        }
    }

    /// Deletes this node's records that were erased while the other nodes considered this one gone.
    /// Only replicas of protocol version 2 need that at once, because they show such records.
    pub(super) fn obey_erasures(&mut self, now: Now, scope: Scope) {
        if self.mesh_version() >= 3 {
            return;
        }
        let (writer, ctx) = self.writer_and_context(now, scope);
        let void =
            ctx.store.erasures_of(&ctx.me).filter_map(|erasure| ctx.store.voided_by(erasure));
        let void: BTreeSet<_> = void.flat_map(|(_, void)| void).collect();
        let void = void.into_iter().filter_map(|entry| ctx.store.slot_and_record(entry));
        // Skip deletions: they take no space, and may hide something.
        let mut values = void.filter(|(_, void)| void.shows(ctx.now.wall));
        for (slot, void) in values.by_ref().take(DROP_BATCH.0) {
            if writer.own_record(ctx, slot).is_some_and(|own| own.is(&void)) {
                writer.drop_value(ctx, slot);
            }
        }
        if values.next().is_some() {
            writer.search_soon(now);
        }
    }

    /// Erases the records of authors that are gone, where own records hide them. If slots are
    /// scarce, also erases those of other members that own deletions hide.
    pub(super) fn erase_hidden(&mut self, now: Now, scope: Scope, sink: &mut dyn Sink) {
        if !self.all_read_version_2() {
            return;
        }
        // Sign first: erasures still waiting for their frame would be replaced instead of extended.
        self.sign_pending(now, sink);
        let (writer, ctx) = self.writer_and_context(now, scope);
        // A member of protocol version 2 would show the values again.
        let is_short = writer.slots.are_scarce(ctx)
            && self.mesh_version() >= 3
            && self.announced_by_members().all(|(_, announced)| announced.protocol >= 3);
        self.write_erasures(now, scope, self.erasable(now, scope, is_short), sink);
    }

    /// Extends this node's erasures, which have to be signed, or writes new ones.
    pub(super) fn write_erasures(
        &mut self,
        now: Now,
        scope: Scope,
        hidden: Hidden,
        sink: &mut dyn Sink,
    ) {
        let mut hidden = hidden.into_iter();
        if hidden.len() == 0 {
            return;
        }
        let hlc = self.writer.clock.stamp(self.mesh_time(now), Hlc::default());
        let (writer, ctx) = self.writer_and_context(now, scope);
        for ((author, _), ages) in hidden.by_ref().take(MAX_WRITTEN) {
            let Some(&first) = ages.keys().next() else { continue };
            let near = ctx.store.erasures_near(&author, first);
            // The older of two records in a slot is never continued in place (ADR 0152).
            let near = near.filter(|entry| !ctx.store.is_second(*entry));
            let mut near = near.filter_map(|entry| ctx.store.slot_and_record(entry));
            let own = near.find(|(_, live)| live.author == ctx.me);
            let earlier = own.and_then(|(_, live)| Erasure::read(&live.record));
            let mut erasure = earlier.unwrap_or_else(|| Erasure::new(author, first));
            for (slot, age) in ages {
                let known = erasure.ages.entry(slot).or_insert(age);
                *known = age.max(*known);
            }
            let lineage = own.and_then(|(_, live)| live.lineage_of_update(ctx.start));
            let slot = own.map(|(slot, _)| slot);
            // Without a slot, the values stay hidden as they are.
            let Some(slot) = slot.or_else(|| writer.take_slot(ctx, Erasure::MAX_LEN, true).ok())
            else {
                break;
            };
            let head = RecordHead::new(slot.number(), Kind::ERASURE, hlc);
            let lineage = if own.is_some() { lineage } else { writer.lineage_in(ctx, slot) };
            writer.push(slot, &head.with_lineage(lineage), "", &erasure.encode(), None, ctx.now);
        }
        if hidden.next().is_some() {
            writer.search_soon(now);
        }
        self.sign_pending(now, sink);
    }

    fn erasable(&self, now: Now, scope: Scope, is_short: bool) -> Hidden {
        let (store, me, wall) = (self.store(scope), self.id(), self.verified_time(now));
        let mut is_gone = BTreeMap::new();
        let (mut hidden, mut reads) = (Hidden::new(), 0);
        let counting = contested(store, &me, now).into_iter().filter(|entry| store.counts(*entry));
        for own in counting.filter_map(|entry| store.live_record(entry)) {
            let frees_slot = is_short && !own.shows(wall);
            let all: Vec<_> = rivals(store, &own, me).collect();
            reads += all.len();
            let hides_all_older = own.clears() || own.record.head.kind == Kind::LWW;
            for (slot, theirs) in &all {
                let author = theirs.author;
                if theirs.record.head.hlc >= own.record.head.hlc
                    || slot.number().0 < Slot::FIRST_SPARE.start
                    // An erasure names a slot, and would also void the other record in it.
                    || store.entries_in(&author, *slot)[1].is_some()
                    || !((frees_slot && author != me)
                        || *is_gone.entry(author).or_insert_with(|| self.is_gone(&author)))
                {
                    continue;
                }
                // Keep that author's deletions of whole values: they may hide writes of others,
                // including writes that have not arrived yet.
                let is_hidden = hides_all_older
                    || (!theirs.clears() && reads <= MAX_READS && {
                        reads += all.len();
                        !is_needed(
                            theirs,
                            &all.iter().map(|rival| rival.1).collect::<Vec<_>>(),
                            wall,
                        )
                    });
                if is_hidden {
                    let group = hidden.entry((author, Erasure::group_of(*slot))).or_default();
                    group.insert(*slot, (theirs.incarnation, theirs.seq));
                }
            }
            if reads > MAX_READS {
                break;
            }
        }
        hidden
    }
}

/// The records that affect the subject of `live`. The erasures of other nodes than `me` are
/// disregarded, because those nodes may be frozen later.
fn rivals<'a>(
    store: &'a Store,
    live: &LiveRecord<'a>,
    me: NodeId,
) -> impl Iterator<Item = (SlotId, LiveRecord<'a>)> + use<'a> {
    let entries = live.subject().into_iter().flat_map(|subject| store.stored_about(subject));
    let entries = entries.filter(move |it| store.is_allowed(*it) && !store.is_erased_by(*it, &me));
    entries.filter_map(|entry| store.slot_and_record(entry))
}
