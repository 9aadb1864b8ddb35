//! Erases the hidden values of authors that cannot return, to free their memory. The node whose
//! record hides such a value writes an erasure, and each replica drops the value for as long as it
//! considers the author gone (ADR 0072). It archives the value first, in case the erasure is that
//! of a liar. The erased values of a live member are only hidden, and it gives them up like others.
//!
//! Live members keep hidden values for seven days, and a killed runner can return for as long. A
//! deletion keeps its slot meanwhile. So a node that is short of slots erases these values too,
//! which frees up to 64 slots for one.

use core::time::Duration;
use std::collections::{BTreeMap, BTreeSet};

use super::MAX_READS;
use super::archive::Archive;
use super::needed::hides_a_value;
use super::search::contested;
use crate::crdt::store::EntryIx;
use crate::crdt::store::erasures::Erasure;
use crate::crdt::view::{can_hide, hides, supersedes};
use crate::crdt::{LiveRecord, Store, ValueKind};
use crate::frame::{Age, Slot, SlotId};
use crate::identity::{NodeId, Scope};
use crate::records::context::MeshContext;
use crate::time::{Time, WallMs};
use crate::timekeeping::Times;

/// How often a node checks for authors that have gone since their erasures arrived.
const SWEEP_INTERVAL: Duration = Duration::from_secs(5);

/// The records to erase, by their author and group of slots. Each group takes one erasure.
#[derive(Default)]
pub(crate) struct ToErase {
    pub(in crate::records) groups: BTreeMap<(NodeId, u32), BTreeMap<SlotId, Age>>,
}

impl ToErase {
    pub(crate) fn add(&mut self, author: NodeId, slot: SlotId, age: Age) {
        self.groups.entry((author, Erasure::group_of(slot))).or_default().insert(slot, age);
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.groups.is_empty()
    }

    fn has(&self, store: &Store, entry: EntryIx) -> bool {
        let Some((slot, live)) = store.slot_and_record(entry) else { return false };
        let group = self.groups.get(&(live.author, Erasure::group_of(slot)));
        group.and_then(|ages| ages.get(&slot)) >= Some(&(live.incarnation, live.seq))
    }
}

/// The rule by which any node erases a record that no reader sees.
pub(super) struct Rule<'a> {
    pub(super) store: &'a Store,
    pub(super) me: NodeId,
    /// The settled time.
    pub(super) settled: WallMs,
    /// Values are judged as readers see them at this time.
    pub(super) time: WallMs,
}

impl Rule<'_> {
    /// Whether `record` hides a stored value that stays after `pending` is erased.
    pub(super) fn hides_a_value(
        &self,
        record: &LiveRecord<'_>,
        pending: &ToErase,
        reads: &mut usize,
    ) -> bool {
        let is_pending = |entry, _: &LiveRecord<'_>| pending.has(self.store, entry);
        can_hide(record)
            && hides_a_value((self.store, &self.me), record, self.time, is_pending, reads)
    }

    /// Whether a member that can return may bring a write that `record` hides.
    pub(super) fn may_hide_unknown(&self, record: &LiveRecord<'_>) -> bool {
        can_hide(record) && record.record.head.hlc.wall() >= self.settled
    }
}

/// The records that own ones hide, and whose authors cannot return. If slots are scarce, also those
/// of other members that own deletions hide.
pub(crate) fn erasable(
    mesh: MeshContext<'_>,
    scope: Scope,
    now: Times,
    settled: WallMs,
    are_slots_scarce: bool,
) -> ToErase {
    let store = mesh.store(scope);
    let rule = Rule { store, me: mesh.me, settled, time: now.verified };
    // The node may run out of slots for erasures, so none of them may depend on another.
    let no_pending = ToErase::default();

    let mut to_erase = ToErase::default();
    let mut has_ended = BTreeMap::new();
    let mut reads = 0;
    for entry in contested(store, &mesh.me, now.mono) {
        let Some(own) = store.live_record(entry) else { continue };
        if !store.counts(entry) {
            continue;
        }
        let frees_slot = are_slots_scarce && !own.shows(now.verified);

        for (slot, theirs) in rivals(store, &own, &mesh.me) {
            reads += 1;
            if reads > MAX_READS {
                return to_erase;
            }

            let author = theirs.author;
            let may_erase = frees_slot
                || *has_ended
                    .entry(author)
                    .or_insert_with(|| mesh.has_ended(&author, now.verified));
            if !may_erase || !can_erase(store, &author, slot) {
                continue;
            }

            let is_unneeded = supersedes(&own, &theirs)
                || (hides(&own, &theirs, now.verified)
                    && !rule.may_hide_unknown(&theirs)
                    && !rule.hides_a_value(&theirs, &no_pending, &mut reads));
            if is_unneeded {
                to_erase.add(author, slot, (theirs.incarnation, theirs.seq));
            }
        }
    }
    to_erase
}

/// Whether an erasure may name this slot of `author`. It would void both records of a slot that has
/// two, and the records about the node itself are never erased.
fn can_erase(store: &Store, author: &NodeId, slot: SlotId) -> bool {
    slot.number().0 >= Slot::FIRST_SPARE.start && store.entries_in(author, slot)[1].is_none()
}

/// The older records of other authors that affect the subject of `own`, with their slots, oldest
/// first. The erasures of other nodes than `me` are disregarded, because those may be frozen later.
fn rivals<'a>(
    store: &'a Store,
    own: &LiveRecord<'a>,
    me: &NodeId,
) -> Vec<(SlotId, LiveRecord<'a>)> {
    let Some(subject) = own.subject() else { return Vec::new() };

    let mut rivals = Vec::new();
    for entry in store.stored_about(subject) {
        if let Some((slot, live)) = store.slot_and_record(entry)
            && live.author != *me
            && live.record.head.hlc < own.record.head.hlc
            && store.is_allowed(entry)
            && !store.is_erased_by(entry, me)
        {
            rivals.push((slot, live));
        }
    }
    rivals.sort_by_key(|(_, live)| live.record.head.hlc);
    rivals
}

/// Archives and drops the records that `erasure` names. Their author has to be gone.
pub(crate) fn apply(
    store: &mut Store,
    archive: &mut Archive,
    now: Times,
    erasure: EntryIx,
    on_change: &mut dyn FnMut(ValueKind, &[u8]),
) {
    let Some(eraser) = store.live_record(erasure).map(|live| live.author) else { return };
    if let Some((_, voided)) = store.voided_by(erasure) {
        for entry in voided {
            archive.add_entry(now, eraser, store, entry);
            store.erase(entry, &mut |kind, key| on_change(kind, key));
        }
    }

    // The author may have nothing but its goodbye now.
    store.drop_excess_goodbyes(&mut |_, _| ());
}

/// Drops the records among `changed` that were erased before they arrived. Their `author` has to be
/// gone.
pub(crate) fn apply_to_arrived(
    store: &mut Store,
    archive: &mut Archive,
    now: Times,
    author: &NodeId,
    changed: &mut Vec<EntryIx>,
) {
    let mut erasures = BTreeSet::new();
    for &entry in changed.iter() {
        if let Some((slot, _)) = store.slot_and_record(entry) {
            erasures.extend(store.erasures_near(author, slot));
        }
    }

    for erasure in erasures {
        // The merge has reported these keys already.
        apply(store, archive, now, erasure, &mut |_, _| ());
    }
    changed.retain(|entry| store.frame_ref(*entry).is_some());
}

/// Which erasures and lists of forgotten members this replica has applied. They may arrive before
/// it considers their subject gone. The state is allocated on first use.
#[derive(Default)]
pub(crate) struct Sweep(Option<Box<Swept>>);

#[derive(Default)]
struct Swept {
    /// The authors whose erased records were dropped.
    authors: BTreeSet<NodeId>,
    next: Time,
    /// Whether all members that the lists of forgotten ones name were dropped.
    has_applied_lists: bool,
}

impl Sweep {
    /// Forgets what was swept, so that the next sweep is due at once and repeats all.
    pub(crate) fn restart(&mut self) {
        self.0 = None;
    }

    /// Returns true once after each change of the lists of forgotten members.
    pub(crate) fn take_changed_lists(&mut self) -> bool {
        let swept = self.0.get_or_insert_default();
        let have_changed = !swept.has_applied_lists;
        swept.has_applied_lists = true;
        have_changed
    }

    pub(crate) fn lists_changed(&mut self) {
        if let Some(swept) = &mut self.0 {
            swept.has_applied_lists = false;
        }
    }

    /// Notes that the erasures and lists of some author may have begun or ceased to count.
    pub(crate) fn access_changed(&mut self) {
        if let Some(swept) = &mut self.0 {
            swept.authors.clear();
            swept.has_applied_lists = false;
        }
    }

    /// Notes that erased records of `author` are kept, because it is not gone now. It may be gone
    /// again before the next sweep.
    pub(crate) fn note_kept(&mut self, author: &NodeId) {
        if let Some(swept) = &mut self.0 {
            swept.authors.remove(author);
        }
    }

    pub(crate) fn is_due(&self, now: Time) -> bool {
        self.0.as_ref().is_none_or(|swept| now >= swept.next)
    }

    /// The authors that are gone, and that an erasure names.
    pub(crate) fn erased_authors(mesh: MeshContext<'_>) -> BTreeSet<NodeId> {
        let mut erased = BTreeSet::new();
        for author in mesh.store(Scope::Mesh).authors() {
            let is_named = mesh.stores.iter().any(|it| it.erasures_of(author).next().is_some());
            if is_named && mesh.is_gone(author) {
                erased.insert(*author);
            }
        }
        erased
    }

    /// Begins a sweep. Returns those of the `erased` authors whose erasures are not applied yet.
    pub(crate) fn begin(&mut self, now: Time, erased: BTreeSet<NodeId>) -> Vec<NodeId> {
        let swept = self.0.get_or_insert_default();
        let new = Vec::from_iter(erased.difference(&swept.authors).copied());
        swept.authors = erased;
        swept.next = now + SWEEP_INTERVAL;
        new
    }
}
