//! The rows in which the disk stores the node's own records: one for each record, with its header
//! and its Merkle proof, under a key that follows from its slot.

use std::collections::BTreeSet;

use bytes::Bytes;

use crate::crdt::Store;
use crate::crdt::store::EntryIx;
use crate::frame::{Hash, Slot, SlotId, Verified, merkle, write_proof};
use crate::identity::{NodeId, ScopeId};
use crate::messages::sink::Stored;

/// The key under which the disk stores the record of `slot`.
fn disk_key(scope: ScopeId, slot: SlotId) -> Bytes {
    let scope = scope.0.to_le_bytes();
    if slot.is_wide() {
        // Big-endian, so that a start reads the records of one frame consecutively.
        return [&scope[..], &slot.0.to_be_bytes()].concat().into();
    }
    [&scope[..], &slot.number().0.to_le_bytes()].concat().into()
}

/// The same for its second record. The row is never deleted: a replaced record changes nothing.
fn second_disk_key(scope: ScopeId, slot: SlotId) -> Bytes {
    [&scope.0.to_le_bytes()[..], &slot.0.to_be_bytes(), &[2]].concat().into()
}

/// The rows for an own frame that was merged into `store`.
pub(crate) fn of_frame(store: &Store, frame: &Verified) -> Vec<Stored> {
    let me = &frame.header().fields.author;
    let mut rows = of_leaves(frame);
    if !store.has_seconds(me) {
        return rows;
    }

    // A new record would overwrite the row of the other record of its slot.
    let mut seconds = Vec::new();
    for leaf in frame.leaves() {
        seconds.extend(store.entries_in(me, frame.slot(leaf))[1]);
    }
    let of_both = of_entries(store, me, &seconds);
    rows.retain(|row| of_both.iter().all(|other| other.key != row.key));
    rows.extend(of_both);
    rows
}

fn of_leaves(frame: &Verified) -> Vec<Stored> {
    let scope = frame.header().fields.scope;
    let leaves = frame.leaves();
    let ids: Vec<Hash> = leaves.iter().map(|leaf| leaf.id).collect();
    let indexes: Vec<u16> = leaves.iter().map(|leaf| leaf.index).collect();
    let paths = merkle::paths(&ids, &indexes);

    let mut rows = Vec::with_capacity(leaves.len());
    for (leaf, path) in leaves.iter().zip(&paths) {
        let record = frame.record_bytes(leaf);
        let bytes = write_proof(frame.header(), &[(leaf.index, path, record)]);
        rows.push(Stored { key: disk_key(scope, SlotId::of(record)), bytes });
    }
    rows
}

/// The disk rows for the node's own records among `entries`, and for the others in their slots.
pub(crate) fn of_entries(store: &Store, me: &NodeId, entries: &[EntryIx]) -> Vec<Stored> {
    let head = store.entry_at(me, Slot::HEAD);
    let mut slots = BTreeSet::new();
    for &entry in entries {
        if head == Some(entry) {
            slots.insert(SlotId::from(Slot::HEAD));
        } else if let Some((slot, _)) = store.slot_and_record(entry) {
            slots.insert(slot);
        }
    }

    let mut rows = Vec::new();
    for slot in slots {
        let both = store.entries_in(me, slot);
        for (entry, key_of) in both.into_iter().zip([disk_key, second_disk_key]) {
            if let Some(entry) = entry
                && let Some(bytes) = store.export(&[entry], usize::MAX).messages.pop()
            {
                rows.push(Stored { key: key_of(store.scope(), slot), bytes });
            }
        }
    }
    rows
}
