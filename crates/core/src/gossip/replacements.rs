//! The order in which a repair sends deletions.
//!
//! An author empties the slot of a value that has moved to a larger slot, or that a newer write has
//! hidden for the retention time. The emptied record is a deletion. A peer that got it before the
//! newer value would show the key as missing, although nobody has deleted it. So a repair sends
//! that value first, even if the peer may have it already.
//!
//! That always covers a value that has moved. After the retention time, a deletion can also hide an
//! older value of the peer, of which this node cannot know.
//!
//! A frame that is pushed or requested comes without the newer value. A node that lacks it leaves
//! such a frame to the next repair.

use core::time::Duration;
use std::collections::{BTreeMap, BTreeSet};

use crate::crdt::store::{EntryIx, Exported};
use crate::crdt::value::{Subject, key_of};
use crate::crdt::view::is_visible;
use crate::crdt::{Store, ValueKind};
use crate::frame::{Kind, Verified};
use crate::time::{Hlc, WallMs};

/// The deletions of a repair that a newer value has to precede, each with that value.
pub(super) struct Replacements {
    value_by_deletion: BTreeMap<EntryIx, EntryIx>,
}

/// The values that a store holds of one subject, hidden ones too.
#[derive(Clone, Copy)]
struct Values {
    oldest: Hlc,
    newest: (Hlc, EntryIx),
}

impl Replacements {
    /// Finds them among `entries`. `is_slot_used` tells whether the peer may have an older record
    /// in the slot of an entry.
    pub(super) fn among(
        store: &Store,
        entries: &[EntryIx],
        now: WallMs,
        is_slot_used: impl Fn(EntryIx) -> bool,
    ) -> Self {
        // Each subject is read once, because a key can have a deletion of each member.
        let mut by_subject = BTreeMap::new();
        let mut value_by_deletion = BTreeMap::new();

        for &entry in entries {
            let Some((subject, deleted_at)) = deletion_in(store, entry) else { continue };
            let values = by_subject
                .entry((subject.kind, subject.key, subject.member))
                .or_insert_with(|| values_of(store, subject, now));
            let Some(Values { oldest, newest: (written_at, value) }) = *values else { continue };

            // A new member has nothing that the deletion could take away, and would get a value
            // again with each of its deletions.
            let may_hide_a_value = is_slot_used(entry) || oldest <= deleted_at;
            if written_at > deleted_at && may_hide_a_value {
                value_by_deletion.insert(entry, value);
            }
        }
        Replacements { value_by_deletion }
    }

    /// Adds the values to the `entries` of the repair, unless they are among them.
    pub(super) fn add_values(&self, entries: &mut Vec<EntryIx>) {
        let mut missing = BTreeSet::from_iter(self.value_by_deletion.values().copied());
        for entry in entries.iter() {
            missing.remove(entry);
        }
        entries.extend(missing);
    }

    /// Like [`Store::export`], with each value before its deletions.
    pub(super) fn export(&self, store: &Store, entries: &[EntryIx], budget: usize) -> Exported {
        let mut exported = Exported::default();
        let mut sent = BTreeSet::new();

        // The budget never ends between a value and its deletion. Otherwise values that the peer
        // has already could use up the budget of every repair.
        for (&deletion, &value) in &self.value_by_deletion {
            if exported.len >= budget {
                break;
            }
            for entry in [value, deletion] {
                if sent.insert(entry) {
                    exported.append(store.export(&[entry], usize::MAX));
                }
            }
        }

        let mut rest = entries.to_vec();
        rest.retain(|entry| !sent.contains(entry));
        exported.append(store.export(&rest, budget.saturating_sub(exported.len)));
        exported
    }
}

/// The newer value that has to precede `entry`, if that is such a deletion.
pub(crate) fn value_before(store: &Store, entry: EntryIx, now: WallMs) -> Option<EntryIx> {
    Replacements::among(store, &[entry], now, |_| true).value_by_deletion.remove(&entry)
}

/// Whether `frame` empties the slot of a value that `store` still shows after the `retention`. The
/// store then lacks the write that has hidden this value.
pub(crate) fn overtakes_newer_value(
    store: &Store,
    frame: &Verified,
    now: WallMs,
    retention: Duration,
) -> bool {
    for leaf in frame.leaves() {
        let Some(record) = frame.record(leaf) else { continue };
        let is_deletion = record.head.tombstone || record.head.kind == Kind::SET_REMOVE;
        if !is_deletion || record.head.hlc.wall() > now.before(retention) {
            continue;
        }

        // Unlike the deletion of a program, an emptied record has the time of its value.
        let author = &frame.header().fields.author;
        let Some(value) = store.record_in(author, frame.slot(leaf)) else { continue };
        let Some(subject) = value.subject() else { continue };
        if value.record.head.hlc != record.head.hlc || !value.shows(now) || !is_one_value(subject) {
            continue;
        }

        // A value that moves to another slot brings its newer record along.
        let rivals = store.entries_about(subject).filter_map(|entry| store.live_record(entry));
        if is_visible(&value, &Vec::from_iter(rivals), now)
            && count_records_of(frame, subject.key) == 1
        {
            return true;
        }
    }
    false
}

fn count_records_of(frame: &Verified, key: &[u8]) -> usize {
    let records = frame.leaves().iter().filter_map(|leaf| frame.record(leaf));
    let keys = records.filter_map(|record| key_of(record.head.kind, record.payload));
    keys.filter(|(_, other)| *other == key).count()
}

/// Exports the `entries` of frames that a peer has asked for, and keeps the frames whole. One with
/// a deletion comes last if another one has the newer value.
pub(super) fn export_frames(
    store: &Store,
    entries: &[EntryIx],
    now: WallMs,
    budget: usize,
) -> Exported {
    let frame_of = |entry| store.frame_ref(entry).map(|it| (it.author, it.incarnation, it.seq_lo));
    let frames = BTreeSet::from_iter(entries.iter().copied().map(frame_of));

    let mut late_frames = BTreeSet::new();
    for (deletion, value) in Replacements::among(store, entries, now, |_| true).value_by_deletion {
        if frame_of(deletion) != frame_of(value) && frames.contains(&frame_of(value)) {
            late_frames.insert(frame_of(deletion));
        }
    }

    let (late, early): (Vec<_>, Vec<_>) =
        entries.iter().partition(|&&entry| late_frames.contains(&frame_of(entry)));
    let mut exported = store.export(&early, budget);
    exported.append(store.export(&late, budget.saturating_sub(exported.len)));
    exported
}

/// The subject and time of `entry`, if it deletes a register or a member of a set.
fn deletion_in(store: &Store, entry: EntryIx) -> Option<(Subject<'_>, Hlc)> {
    if !store.is_deletion(entry) {
        return None;
    }
    let deletion = store.live_record(entry)?;
    let subject = deletion.subject()?;
    is_one_value(subject).then_some((subject, deletion.record.head.hlc))
}

/// Whether `subject` is a register or a member of a set. Of the other values, the newest record is
/// not the one that readers see.
const fn is_one_value(subject: Subject<'_>) -> bool {
    match subject.kind {
        ValueKind::Lww | ValueKind::Multi => true,
        ValueKind::Set => subject.member.is_some(),
        _ => false,
    }
}

fn values_of(store: &Store, subject: Subject<'_>, now: WallMs) -> Option<Values> {
    let mut values: Option<Values> = None;
    for entry in store.entries_about(subject) {
        let Some(live) = store.live_record(entry) else { continue };
        if !live.shows(now) {
            continue;
        }

        let time = live.record.head.hlc;
        let found = values.get_or_insert(Values { oldest: time, newest: (time, entry) });
        found.oldest = found.oldest.min(time);
        found.newest = found.newest.max((time, entry));
    }
    values
}
