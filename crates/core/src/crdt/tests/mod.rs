//! Tests of the views with a simple replica, in which the newest record of a slot wins and records
//! are exchanged one by one in any order. `histories` compares random histories of three replicas
//! with a model that knows all causal pasts, `folds` uses arbitrary records, and `writes` tests
//! single operations.

mod clearing;
mod folds;
mod histories;
mod writes;

use std::collections::BTreeMap;

use bytes::Bytes;

use super::drafting::draft;
use super::*;
use crate::error::WriteError;
use crate::frame::{Hash, Kind, Record, RecordHead, Slot};
use crate::identity::{Incarnation, NodeId, Seq};
use crate::time::{Hlc, WallMs};

#[derive(Clone, Debug)]
struct Stored {
    author: NodeId,
    incarnation: Incarnation,
    seq: Seq,
    id: Hash,
    bytes: Vec<u8>,
}

impl Stored {
    fn live_record(&self) -> LiveRecord<'_> {
        LiveRecord {
            author: self.author,
            incarnation: self.incarnation,
            seq: self.seq,
            id: self.id,
            record: Record::stored(&self.bytes).unwrap(),
        }
    }
}

#[derive(Clone)]
struct Replica {
    me: NodeId,
    clock: Clock,
    next: (Incarnation, Seq),
    slots: BTreeMap<(NodeId, Slot), Stored>,
}

impl Replica {
    fn new(n: u8) -> Self {
        let clock = Clock::default();
        let next = (Incarnation(1), Seq(0));
        Replica { me: NodeId([n; 32]), clock, next, slots: BTreeMap::new() }
    }

    /// Starts a new process, which has only the slots.
    fn restart(&mut self) {
        self.clock = Clock::default();
        self.next = (Incarnation(self.next.0.0 + 1), Seq(0));
    }

    fn draft(&mut self, op: &Op, wall: WallMs) -> Result<Option<Draft>, WriteError> {
        let held: Vec<_> = self.slots.values().map(Stored::live_record).collect();
        draft(op, self.me, &held, &mut self.clock, wall)
    }

    /// Writes `op` as a record with this id. Returns false if there was nothing to do.
    fn write(&mut self, op: &Op, wall: u64, id: Hash) -> Result<bool, WriteError> {
        let Some(draft) = self.draft(op, WallMs(wall))? else { return Ok(false) };
        self.store(draft, id);
        Ok(true)
    }

    fn store(&mut self, draft: Draft, id: Hash) {
        let used = self.slots.keys().filter(|(author, _)| *author == self.me).count() as u16;
        let fits = draft.payload.len() <= Slot(Slot::SMALL.start).max_payload();
        let size = if fits { Slot::SMALL } else { Slot::LARGE };
        let slot = draft.replaces.unwrap_or(Slot(size.start + used));
        let mut head = RecordHead::new(slot, draft.kind, draft.hlc);
        (head.tombstone, head.ttl_ds) = (draft.tombstone, draft.ttl_ds);
        for (head, payload) in draft.outgrown.into_iter().chain([(head, draft.payload)]) {
            let (incarnation, seq) = self.next;
            self.next.1 = Seq(seq.0 + 1);
            let bytes = head.encode(&payload);
            self.merge(&Stored { author: self.me, incarnation, seq, id, bytes });
        }
    }

    fn merge(&mut self, new: &Stored) {
        let place = (new.author, new.live_record().record.head.slot);
        let age = |stored: &Stored| (stored.incarnation, stored.seq);
        if self.slots.get(&place).is_none_or(|held| age(held) < age(new)) {
            self.slots.insert(place, new.clone());
        }
    }

    fn merge_all(&mut self, other: &Replica) {
        other.slots.values().for_each(|stored| self.merge(stored));
    }

    fn of(&self, key: &Key) -> std::vec::IntoIter<LiveRecord<'_>> {
        let of_key = |c: &LiveRecord<'_>| {
            key_of(c.record.head.kind, c.record.payload).is_some_and(|(_, of)| of == key.as_bytes())
        };
        self.slots.values().map(Stored::live_record).filter(of_key).collect::<Vec<_>>().into_iter()
    }

    fn lww(&self, key: &Key, now: u64) -> Option<Entry> {
        view::lww(self.of(key), WallMs(now))
    }

    fn multi(&self, key: &Key) -> Vec<Vec<u8>> {
        let siblings = view::multi(self.of(key), NOW);
        siblings.iter().map(|sibling| sibling.value.to_vec()).collect()
    }

    fn set(&self, key: &Key) -> Vec<Vec<u8>> {
        view::set(self.of(key), NOW).into_iter().map(<[u8]>::to_vec).collect()
    }
}

/// The time at which tests read values without a time to live.
const NOW: WallMs = WallMs(2_000_000);
/// The id of records that no model needs.
const NO_ID: Hash = [0; 32];

fn key(text: &str) -> Key {
    text.try_into().unwrap()
}

fn put(key: &Key, value: &[u8]) -> Op {
    Op::Put { key: key.clone(), value: Bytes::copy_from_slice(value) }
}

fn set(key: &Key, value: &[u8], ttl: Option<core::time::Duration>) -> Op {
    Op::Set { key: key.clone(), value: Bytes::copy_from_slice(value), ttl }
}

fn add(key: &Key, member: &[u8]) -> Op {
    Op::Add { key: key.clone(), member: Bytes::copy_from_slice(member) }
}

fn remove(key: &Key, member: &[u8]) -> Op {
    Op::Remove { key: key.clone(), member: Bytes::copy_from_slice(member) }
}
