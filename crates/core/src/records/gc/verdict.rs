//! What the collector does with one record of a former member (ADR 0156).
//!
//! A deletion or an expired value may still hide an older write that only an offline member has. So
//! it stays until it is settled. The collector replaces a long value by a deletion of its own,
//! which hides the same.

use std::collections::{BTreeMap, BTreeSet};

use super::archive::Archive;
use super::erasures::{Rule, ToErase};
use super::expiry::MIN_DROPPED_BYTES;
use crate::admission::CATALOGUE;
use crate::crdt::store::EntryIx;
use crate::crdt::store::erasures::Erasure;
use crate::crdt::value::Subject;
use crate::crdt::view::visible;
use crate::crdt::{LiveRecord, Store, ValueKind};
use crate::frame::{Age, Kind, SlotId};
use crate::identity::{NodeId, Scope};
use crate::records::context::MeshContext;
use crate::records::slots::{Pool, Settled, end_of};
use crate::time::{Hlc, WallMs};

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Verdict {
    Keep,
    Erase,
    /// Erase it after writing a deletion in its place.
    Replace,
}

/// A [`Subject`] that can be sorted.
type SubjectKey<'a> = (ValueKind, &'a [u8], Option<&'a [u8]>);

/// One step of a pass, which decides about some records.
pub(super) struct Step<'a> {
    mesh: MeshContext<'a>,
    store: &'a Store,
    archive: &'a Archive,
    former: &'a BTreeSet<NodeId>,
    settled: Settled,
    /// Seven days before the verified time. Records are judged as readers saw them then.
    then: WallMs,
    /// The visible records of former members, so that a counter is added up only once.
    visible: BTreeMap<SubjectKey<'a>, BTreeSet<(Hlc, NodeId)>>,
    /// The number of records that the step has read.
    pub(super) reads: usize,
}

impl<'a> Step<'a> {
    pub(super) const fn new(
        mesh: MeshContext<'a>,
        scope: Scope,
        archive: &'a Archive,
        former: &'a BTreeSet<NodeId>,
        settled: Settled,
        then: WallMs,
    ) -> Self {
        let store = mesh.store(scope);
        Step { mesh, store, archive, former, settled, then, visible: BTreeMap::new(), reads: 0 }
    }

    /// Decides about `live`, a record of a former member. The records in `pending` are erased
    /// together with it.
    pub(super) fn judge(
        &mut self,
        entry: EntryIx,
        live: &LiveRecord<'a>,
        pending: &ToErase,
    ) -> Verdict {
        let store = self.store;
        let head = &live.record.head;
        let Some(subject) = live.subject() else {
            let is_blank = head.tombstone && head.kind == Kind::LWW;
            return if is_blank { Verdict::Erase } else { Verdict::Keep };
        };

        // Nobody reads what the member had no right to write, or that it held a copy of a file.
        let is_holder = matches!(subject.key.strip_prefix(CATALOGUE), Some([b'h', ..]));
        let rights = self.mesh.policy().rights_of(&live.author);
        if is_holder || !store.is_allowed(entry) {
            let is_forbidden =
                rights.is_some_and(|it| it.require_key(&live.author, subject.key).is_err());
            return if is_holder || is_forbidden { Verdict::Erase } else { Verdict::Keep };
        }

        let has_ended = end_of(head, head.hlc.wall()).is_some_and(|end| end <= self.then);
        if !has_ended && (!live.shows(self.then) || self.is_visible(subject, live)) {
            return Verdict::Keep;
        }

        // The record that hides this one also hides all older ones.
        if subject.kind == ValueKind::Lww && !has_ended {
            return Verdict::Erase;
        }

        let rule = Rule { store, me: self.mesh.me, settled: self.settled.time, time: self.then };
        if rule.hides_a_value(live, pending, &mut self.reads) {
            return Verdict::Keep;
        }
        if !rule.may_hide_unknown(live) {
            return Verdict::Erase;
        }

        let is_long = live.record.payload.len() >= subject.key.len() + MIN_DROPPED_BYTES;
        if subject.kind == ValueKind::Lww && is_long { Verdict::Replace } else { Verdict::Keep }
    }

    /// Whether this node has known for seven days that `author` is gone. Its stamps prove nothing,
    /// and a freeze in that time has to bring back what it hides.
    fn is_long_gone(&self, author: &NodeId) -> bool {
        self.former.contains(author)
            && self.archive.gone_since(author).is_some_and(|it| it <= self.then)
    }

    /// Whether no former member hides `live`. A present one erases what it hides itself.
    fn is_visible(&mut self, subject: Subject<'a>, live: &LiveRecord<'_>) -> bool {
        if !self.is_long_gone(&live.author) {
            return true;
        }

        let key = (subject.kind, subject.key, subject.member);
        if !self.visible.contains_key(&key) {
            let store = self.store;
            let entries = store.entries_about(subject);
            let mut records = Vec::from_iter(entries.filter_map(|entry| store.live_record(entry)));
            self.reads += records.len();
            records.retain(|other| self.is_long_gone(&other.author));
            self.visible.insert(key, visible(subject, &records, self.then));
        }
        self.visible[&key].contains(&(live.record.head.hlc, live.author))
    }

    /// Whether the collector repeats what `eraser` says about a slot of `author`. The eraser may
    /// have had no right to erase a record that is still stored, or on its way.
    pub(super) fn may_adopt(
        &self,
        eraser: &NodeId,
        author: &NodeId,
        slot: SlotId,
        age: Age,
    ) -> bool {
        let store = self.store;
        let Some(head) = store.head(author).map(|head| &head.fields) else { return false };

        // A limited member must not fill the collector's slots. A new key begins with these groups.
        let first_groups = [Pool::FirstSmall, Pool::FirstLarge]
            .map(|pool| Erasure::group_of(SlotId(pool.ids().start)));
        if self.mesh.policy().is_limited(eraser) && !first_groups.contains(&Erasure::group_of(slot))
        {
            return false;
        }

        self.is_long_gone(eraser)
            && self.former.contains(author)
            && head.hlc_max.wall() < self.settled.permanent
            && age < (head.incarnation, head.seq_end())
            && store.entry_in(author, slot).is_none()
    }
}
