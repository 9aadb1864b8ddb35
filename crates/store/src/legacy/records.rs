//! Assigns each record of release 5034089 a slot in the current layout, and signs it again. It
//! keeps its payload and its timestamp, so all values merge as before.
//!
//! A folder and each of its backups may be upgraded at different times, which must not look like a
//! fork. So each record gets its own frame, at a position derived from its old position and its new
//! slot. Two upgrades then sign either identical frames or frames that are not adjacent.

use std::collections::BTreeSet;
use std::ops::Range;
use std::path::Path;

use bytes::Bytes;
use knhk_mesh_core::frame::{
    Chain, Hash, Header, Kind, RecordHead, SignedHeader, Slot, sign_frame, write_head,
};
use knhk_mesh_core::identity::{Incarnation, Keypair, MeshId, ScopeId, Seq, Signer};
use sha2::{Digest as _, Sha256};

use super::frames::{Age, OldHeader, OldRecord};
use crate::error::UpgradeError;

/// The TTL of a tombstone: 30 days, in tenths of a second. It may hide a value of a node that is
/// not upgraded yet, and that this node cannot see until then.
const TOMBSTONE_TTL_DS: u32 = 30 * 24 * 36_000;
/// A backup's incarnations are lowered by about 34 years. So in each slot, whatever peers hold of
/// the upgraded folder is newer than the backup.
const BACKUP_LOWERED_BY: u64 = 1 << 54;
/// The previous root in every frame. It is never checked, because no frame is adjacent to another.
const NO_ROOT: Hash = [0xff; 32];

/// A record with its new author and slot.
pub(super) struct Placed {
    /// 0 for the node itself, otherwise the number of an extra key derived from the node's key.
    author: u16,
    slot: Slot,
    record: OldRecord,
}

/// Assigns a slot to each record. Records that do not fit into the node's slots go to extra keys,
/// if the mesh is open and so accepts them.
pub(super) fn place(
    records: Vec<OldRecord>,
    is_open: bool,
    is_backup: bool,
    path: &Path,
) -> Result<Vec<Placed>, UpgradeError> {
    let is_small = |old: &OldRecord| old.payload.len() <= Slot(Slot::SMALL.start).max_payload();
    let (small, large): (Vec<_>, Vec<_>) = records.into_iter().partition(is_small);
    let mut placed = Vec::new();
    for (mut records, slots, what) in [
        (small, Slot::SMALL, "values, counters, members of sets and deletions"),
        (large, Slot::LARGE, "values and members of sets above 1 KiB"),
    ] {
        records.sort_by_key(|old| (rank(old.head.kind), old.head.slot));
        let up_to_rank = |max| records.partition_point(|old| rank(old.head.kind) <= max);
        let (held, room) = (if is_open { up_to_rank(0) } else { records.len() }, slots.len());
        if held > room {
            return Err(UpgradeError::NoRoom { path: path.into(), what, held, room });
        }
        // A node that needs extra keys keeps half of its slots free for new writes.
        let own = if records.len() <= room { room } else { up_to_rank(1).clamp(room / 2, room) };
        let further = records.split_off(own.min(records.len()));
        place_own(records, &slots, &mut placed);
        let places = (1..).flat_map(|author| slots.clone().map(move |slot| (author, Slot(slot))));
        let further = places.zip(further);
        placed.extend(further.map(|((author, slot), record)| Placed { author, slot, record }));
    }
    let has_moved = |entry: &Placed| entry.author != 0 || entry.slot != entry.record.head.slot;
    if is_backup
        && placed.iter().any(|entry| entry.record.head.kind == Kind::COUNTER && has_moved(entry))
    {
        return Err(UpgradeError::Ambiguous { path: path.into() });
    }
    Ok(placed)
}

/// The order in which records get the node's own slots. Sets and multi-value registers need them,
/// because other records name their author.
fn rank(kind: Kind) -> u8 {
    match kind {
        Kind::MULTI | Kind::SET_ADD | Kind::SET_REMOVE => 0,
        Kind::COUNTER => 1,
        _ => 2,
    }
}

/// A record keeps its slot if that is one of `slots`, and otherwise gets a free one.
fn place_own(records: Vec<OldRecord>, slots: &Range<u16>, placed: &mut Vec<Placed>) {
    let taken: BTreeSet<Slot> = records.iter().map(|old| old.head.slot).collect();
    let free = slots.clone().map(Slot).filter(|slot| !taken.contains(slot));
    let (stay, go): (Vec<_>, Vec<_>) =
        records.into_iter().partition(|old| slots.contains(&old.head.slot.0));
    let all = stay.into_iter().map(|old| (old.head.slot, old)).chain(free.zip(go));
    placed.extend(all.map(|(slot, record)| Placed { author: 0, slot, record }));
}

/// Signs the records of one node for `mesh`. Each result is a row of the store: key and message.
pub(super) struct Signing<'a> {
    pub(super) key: &'a Keypair,
    pub(super) mesh: &'a MeshId,
    pub(super) is_backup: bool,
}

impl Signing<'_> {
    pub(super) fn record(&self, Placed { author, slot, record }: &Placed) -> (Vec<u8>, Bytes) {
        let deletes = record.head.tombstone || record.head.kind == Kind::SET_REMOVE;
        let ttl_ds = if deletes { TOMBSTONE_TTL_DS } else { record.head.ttl_ds };
        // It is not known whether others wrote the key.
        let head = RecordHead { slot: *slot, shared: true, ttl_ds, ..record.head };
        let agent = if record.agent == 0 { String::new() } else { record.agent.to_string() };
        let (incarnation, next) = self.position(record.age, *slot);
        let floor = self.floor(record.floor);
        let mut chain =
            Chain { scope: ScopeId::MESH, incarnation, next, last_root: NO_ROOT, floor };
        let further = (*author > 0).then(|| self.extra_key(*author));
        let bytes = [head.encode_by(&agent, &record.payload)];
        let frame = sign_frame(&mut chain, &bytes, self.mesh, further.as_ref().unwrap_or(self.key));
        let mut row = row_of(*slot);
        row.extend(further.iter().flat_map(|key| key.node_id().0));
        (row, frame.bytes().clone())
    }

    /// The newest header, whose floor keeps dead records of an older backup from coming back.
    pub(super) fn head(&self, newest: &OldHeader) -> (Vec<u8>, Bytes) {
        let (incarnation, seq_lo) = self.position(newest.last, Slot::HEAD);
        let fields = Header {
            scope: ScopeId::MESH,
            author: self.key.node_id(),
            incarnation,
            seq_lo,
            count: 1,
            body_len: 0,
            hlc_max: newest.hlc_max,
            floor: self.floor(newest.floor),
            prev_root: NO_ROOT,
            root: newest.root,
        };
        (row_of(Slot::HEAD), write_head(&SignedHeader::sign(fields, self.mesh, self.key), None))
    }

    /// All sequence numbers are odd, so no frame has to continue the chain of another one.
    fn position(&self, age: Age, slot: Slot) -> (Incarnation, Seq) {
        let (incarnation, Seq(first)) = self.floor(age);
        (incarnation, Seq(first | u64::from(slot.0) << 1 | 1))
    }

    fn floor(&self, (incarnation, seq): Age) -> (Incarnation, Seq) {
        let incarnation = match incarnation.checked_sub(BACKUP_LOWERED_BY) {
            Some(lowered) if self.is_backup => lowered,
            _ => incarnation,
        };
        (Incarnation(incarnation), Seq(seq << 17))
    }

    fn extra_key(&self, number: u16) -> Keypair {
        let hash = Sha256::new().chain_update(b"knhk-mesh further key v1\0");
        let hash = hash.chain_update(self.key.secret()).chain_update(number.to_le_bytes());
        Keypair::from_secret(&hash.finalize().into())
    }
}

/// The key of a slot of the mesh's scope in a store of format 3.
fn row_of(slot: Slot) -> Vec<u8> {
    [&ScopeId::MESH.0.to_le_bytes()[..], &slot.0.to_le_bytes()].concat()
}

#[cfg(test)]
mod tests {
    use knhk_mesh_core::frame::Unverified;
    use knhk_mesh_core::time::Hlc;

    use super::*;

    /// Records in the first `count` application slots.
    fn records(count: u16, kind: Kind, len: usize) -> Vec<OldRecord> {
        let record = |n: u16| OldRecord {
            age: (1 << 55, n.into()),
            floor: (0, 0),
            head: RecordHead::new(Slot(Slot::SMALL.start + n), kind, Hlc(1)),
            agent: 0,
            payload: vec![0; len],
        };
        (0..count).map(record).collect()
    }

    fn places(records: Vec<OldRecord>, is_open: bool) -> Result<Vec<Placed>, UpgradeError> {
        place(records, is_open, false, Path::new("state"))
    }

    #[test]
    fn every_record_of_a_full_folder_gets_a_place_of_its_own() {
        for len in [10, 1_281] {
            let mut all = records(64_984, Kind::LWW, len);
            all.iter_mut().rev().take(200).for_each(|old| old.head.kind = Kind::SET_ADD);
            let placed = places(all, true).unwrap();
            let distinct: BTreeSet<_> =
                placed.iter().map(|entry| (entry.author, entry.slot)).collect();
            assert_eq!(distinct.len(), 64_984);
            assert!(placed.iter().all(|entry| len <= entry.slot.max_payload()));
            assert!(
                placed.iter().all(|entry| entry.record.head.kind == Kind::LWW || entry.author == 0)
            );
        }
    }

    #[test]
    fn what_has_no_place_is_refused() {
        assert!(places(records(256, Kind::LWW, 2_000), false).is_ok());
        for (kind, is_open) in [(Kind::LWW, false), (Kind::SET_ADD, true)] {
            let refused = places(records(257, kind, 2_000), is_open);
            assert!(matches!(refused, Err(UpgradeError::NoRoom { held: 257, room: 256, .. })));
        }
        let backup = place(records(16_385, Kind::COUNTER, 20), true, true, Path::new("state"));
        assert!(matches!(backup, Err(UpgradeError::Ambiguous { .. })));
    }

    #[test]
    fn two_upgrades_that_choose_different_slots_are_no_fork() {
        let key = Keypair::from_secret(&[1; 32]);
        let signing = Signing { key: &key, mesh: &MeshId([2; 32]), is_backup: false };
        let both = [0, 1].map(|skipped| records(4, Kind::LWW, 2_000).split_off(skipped));
        let placed = both.into_iter().flat_map(|records| places(records, false).unwrap());
        let frames: Vec<_> =
            placed.map(|entry| Unverified::read(&signing.record(&entry).1).unwrap()).collect();
        for frame in &frames {
            assert!(frames.iter().all(|other| !frame.header().equivocates(other.header())));
        }
    }
}
