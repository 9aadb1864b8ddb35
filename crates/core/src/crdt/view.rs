//! The values that applications read. Each is calculated from the live records of all authors of a
//! key and the current time, independently of the order of the records, so that replicas with the
//! same records show the same value. Records of other kinds and invalid payloads are ignored.
//!
//! An expired record has no value, but still overwrites what it has overwritten. Otherwise an older
//! value would become visible again.

use std::collections::BTreeSet;

use bytes::Bytes;

use super::clear::Cleared;
pub(crate) use super::needed::is_needed;
pub(crate) use super::needed::{
    can_hide, can_hide_others, hides, is_overwritten, is_visible, supersedes, visible,
};
use super::seen::{AuthorTag, Overwritten, Seen, Write};
use super::value::{Body, Payload, Subject, body_of};
use super::{Key, Store, ValueKind};
use crate::frame::header::MAX_CLOCK_SKEW;
use crate::frame::{Hash, Kind, Record, RecordHead};
use crate::identity::{Incarnation, NodeId, Seq};
use crate::time::{Hlc, WallMs};

/// The maximum number of values that [`multi`] returns.
pub(crate) const MAX_SIBLINGS: usize = 64;

/// The live record of one author of a key.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct LiveRecord<'a> {
    /// The author.
    pub author: NodeId,
    /// The incarnation of the author.
    pub incarnation: Incarnation,
    /// The sequence number.
    pub seq: Seq,
    /// The id of the record.
    pub(crate) id: Hash,
    /// The record.
    pub record: Record<'a>,
}

impl<'a> LiveRecord<'a> {
    /// The order of the records of a key: by timestamp, then author, then age.
    fn rank(&self) -> (Hlc, NodeId, Incarnation, Seq, Hash) {
        (self.record.head.hlc, self.author, self.incarnation, self.seq, self.id)
    }

    pub(super) fn body(&self) -> Option<Body<'a>> {
        self.payload().map(|payload| payload.body)
    }

    pub(super) fn payload(&self) -> Option<Payload<'a>> {
        body_of(self.record.head.kind, self.record.payload)
    }

    pub(crate) fn subject(&self) -> Option<Subject<'a>> {
        Subject::of(self.record.head.kind, self.record.payload)
    }

    /// Whether both are the same write.
    pub(crate) fn is(&self, other: &LiveRecord<'_>) -> bool {
        self.author == other.author
            && self.incarnation == other.incarnation
            && self.seq == other.seq
            && self.record.head.slot == other.record.head.slot
    }

    /// Whether the record deletes a whole value.
    pub(crate) fn clears(&self) -> bool {
        let kind = self.record.head.kind;
        ValueKind::of(kind).and_then(ValueKind::clear_kind) == Some(kind)
    }

    /// The causal metadata of the record.
    pub(super) fn write(&self, seen: Seen<'a>) -> Write<'a> {
        Write { author: AuthorTag::of(&self.author), hlc: self.record.head.hlc, seen }
    }

    /// The causal metadata of a write to a multi-value register or a set; `None` for other records.
    pub(super) fn causal_write(&self) -> Option<Write<'a>> {
        match self.body()? {
            Body::Multi { seen, .. } | Body::Add { seen, .. } | Body::Remove { seen, .. } => {
                Some(self.write(seen))
            }
            _ => None,
        }
    }

    fn entry(&self, value: &[u8], concurrent: bool) -> Entry {
        Entry {
            value: Bytes::copy_from_slice(value),
            author: self.author,
            agent: self.record.agent.into(),
            clock: self.record.head.hlc,
            concurrent,
        }
    }

    /// Whether the record has a value at `now`, which other records may hide.
    #[must_use]
    pub fn shows(&self, now: WallMs) -> bool {
        let head = &self.record.head;
        let deletes = head.tombstone || head.kind == Kind::SET_REMOVE || self.clears();
        !deletes && !self.record.expired(now)
    }

    /// The record without its value, to replace one that others hide. Its timestamp stays the same,
    /// so it does not hide anything else. `None` for counters, maxima and minima.
    #[must_use]
    pub(crate) fn without_value(&self) -> Option<(RecordHead, Vec<u8>)> {
        let Payload { key, body } = self.payload()?;
        let body = match body {
            Body::Lww(_) => Body::Lww(b""),
            Body::Multi { seen, .. } => Body::Multi { seen, value: b"" },
            Body::Add { member, seen } | Body::Remove { member, seen } => {
                Body::Remove { member, seen }
            }
            Body::Counter { .. } | Body::Max(_) | Body::Min(_) => return None,
        };

        let kind = body.kind();
        let tombstone = kind != Kind::SET_REMOVE;
        let head = RecordHead { kind, tombstone, ttl_ds: 0, ..self.record.head };
        Some((head, Payload { key, body }.encode()))
    }

    /// Like [`LiveRecord::without_value`], but for every type. It keeps the subject, which a record
    /// with a lineage needs to replace this one.
    pub(crate) fn emptied(&self) -> (RecordHead, Vec<u8>) {
        let deletion = RecordHead { tombstone: true, ttl_ds: 0, ..self.record.head };
        self.without_value().unwrap_or_else(|| (deletion, self.record.payload.to_vec()))
    }
}

/// A value of a register, and its origin.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Entry {
    /// The value.
    pub value: Bytes,
    /// The node that signed it.
    pub author: NodeId,
    /// The agent of that node that wrote it; empty if it was the node itself.
    pub agent: String,
    /// The time of the write, by the hybrid logical clock of the author.
    pub clock: Hlc,
    /// Whether another author wrote something else concurrently. A multi-value register keeps both
    /// values. A last-writer-wins register keeps one: the other was written or deleted at most
    /// 500 ms earlier. Clocks may differ by this much, so either write may have been the last one.
    pub concurrent: bool,
}

/// The value of a key, by type.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Value {
    /// The value of a last-writer-wins register.
    Lww(Entry),
    /// The values of a multi-value register, the newest first.
    Multi(Vec<Entry>),
    /// The sum of a counter.
    Counter(i128),
    /// The members of a set, sorted.
    Set(Vec<Bytes>),
    /// The greatest value that was offered.
    Max(i64),
    /// The smallest value that was offered.
    Min(i64),
}

/// Returns the value with the latest timestamp of a last-writer-wins register, or `None` if that
/// record is deleted or expired. Between equal timestamps the greater author wins, then the newer
/// record.
#[must_use]
pub(crate) fn lww<'a>(
    live_records: impl Iterator<Item = LiveRecord<'a>> + Clone,
    now: WallMs,
) -> Option<Entry> {
    let mut registers = live_records.filter_map(|live| match live.body()? {
        Body::Lww(value) => Some((live, value)),
        _ => None,
    });
    let (winner, value) = registers.clone().max_by_key(|(live, _)| live.rank())?;
    if !winner.shows(now) {
        return None;
    }

    let hlc = winner.record.head.hlc;
    let window = MAX_CLOCK_SKEW.as_millis() as u64;
    let concurrent = registers.any(|(live, other)| {
        let differs = live.record.head.tombstone || other != value;
        let close = hlc.wall().0 - live.record.head.hlc.wall().0 <= window;
        live.author != winner.author && differs && close && !live.record.expired(now)
    });
    Some(winner.entry(value, concurrent))
}

/// Returns the values of a multi-value register that no other write has overwritten, newest first,
/// and at most [`MAX_SIBLINGS`]. Several values were written concurrently. A value that was written
/// concurrently with a deletion remains.
#[must_use]
pub(crate) fn multi<'a>(
    live_records: impl Iterator<Item = LiveRecord<'a>> + Clone,
    now: WallMs,
) -> Vec<Entry> {
    let cleared = Cleared::by(ValueKind::Multi, live_records.clone());
    let registers = live_records.filter_map(|live| match live.body()? {
        Body::Multi { seen, value } => Some((live, live.write(seen), value)),
        _ => None,
    });
    let overwritten = Overwritten::by(registers.clone().map(|(_, write, _)| write));

    let mut shown = Vec::new();
    for (live, write, value) in registers {
        if cleared.is_visible(&live, now) && !overwritten.covers(&write) {
            shown.push((live, value));
        }
    }
    shown.sort_unstable_by_key(|(live, _)| core::cmp::Reverse(live.rank()));
    shown.truncate(MAX_SIBLINGS);

    let concurrent = shown.len() > 1;
    shown.into_iter().map(|(live, value)| live.entry(value, concurrent)).collect()
}

/// Returns the value of a PN-counter: all increments minus all decrements.
#[cfg(test)]
pub(crate) fn counter<'a>(live_records: impl Iterator<Item = LiveRecord<'a>>, now: WallMs) -> i128 {
    sum_of_shares(&live_records.collect::<Vec<_>>(), now).unwrap_or(0)
}

/// The value of a counter; `None` if no share counts.
pub(super) fn sum_of_shares(records: &[LiveRecord<'_>], now: WallMs) -> Option<i128> {
    let cleared = Cleared::by(ValueKind::Counter, records.iter().copied());
    let shares = records.iter().filter_map(|live| cleared.rest_of(live, now));
    shares.map(|share| share.sum()).reduce(|sum, share| sum + share)
}

/// Returns the members of an add-wins set in ascending order. A member that was added and removed
/// concurrently remains.
#[must_use]
pub(crate) fn set<'a>(
    live_records: impl Iterator<Item = LiveRecord<'a>>,
    now: WallMs,
) -> Vec<&'a [u8]> {
    let records: Vec<_> = live_records.collect();
    let cleared = Cleared::by(ValueKind::Set, records.iter().copied());

    let mut writes = Vec::new();
    for live in &records {
        let (member, seen, adds) = match live.body() {
            Some(Body::Add { member, seen }) => (member, seen, cleared.is_visible(live, now)),
            Some(Body::Remove { member, seen }) => (member, seen, false),
            _ => continue,
        };
        writes.push((member, live.write(seen), adds));
    }
    writes.sort_unstable_by_key(|&(member, ..)| member);

    let mut members = Vec::new();
    for member_writes in writes.chunk_by(|a, b| a.0 == b.0) {
        let (member, ..) = member_writes[0];
        let overwritten = Overwritten::by(member_writes.iter().map(|&(_, write, _)| write));
        if member_writes.iter().any(|(_, write, adds)| *adds && !overwritten.covers(write)) {
            members.push(member);
        }
    }
    members
}

/// Returns the greatest candidate.
#[must_use]
pub(crate) fn max<'a>(
    live_records: impl Iterator<Item = LiveRecord<'a>>,
    now: WallMs,
) -> Option<i64> {
    candidates(ValueKind::Max, &live_records.collect::<Vec<_>>(), now).max()
}

/// Returns the smallest candidate.
#[must_use]
pub(crate) fn min<'a>(
    live_records: impl Iterator<Item = LiveRecord<'a>>,
    now: WallMs,
) -> Option<i64> {
    candidates(ValueKind::Min, &live_records.collect::<Vec<_>>(), now).min()
}

fn candidates(
    kind: ValueKind,
    records: &[LiveRecord<'_>],
    now: WallMs,
) -> impl Iterator<Item = i64> {
    let cleared = Cleared::by(kind, records.iter().copied());
    let visible = records.iter().filter(move |live| cleared.is_visible(live, now));
    visible.filter_map(move |live| match (kind, live.body()?) {
        (ValueKind::Max, Body::Max(value)) | (ValueKind::Min, Body::Min(value)) => Some(value),
        _ => None,
    })
}

/// The values of the keys in this scope.
impl Store {
    /// The value of type `kind` under `key`; `None` if it was never written, is deleted or has
    /// expired.
    #[must_use]
    pub fn read(&self, kind: ValueKind, key: &Key, now: WallMs) -> Option<Value> {
        match kind {
            ValueKind::Lww => self.get(key, now).map(Value::Lww),
            ValueKind::Multi => {
                let siblings = self.siblings(key, now);
                if siblings.is_empty() {
                    return None;
                }
                Some(Value::Multi(siblings))
            }
            ValueKind::Counter => self.counter(key, now).map(Value::Counter),
            ValueKind::Set => {
                let members = self.members_of(key, now)?;
                if members.is_empty() {
                    return None;
                }
                Some(Value::Set(members.into_iter().map(Bytes::copy_from_slice).collect()))
            }
            ValueKind::Max => self.max(key, now).map(Value::Max),
            ValueKind::Min => self.min(key, now).map(Value::Min),
        }
    }

    /// The author and the time of the newest write of `key`, which may have been a deletion.
    #[must_use]
    pub fn last_write(&self, kind: ValueKind, key: &Key) -> Option<(NodeId, Hlc)> {
        let records = self.live_records(kind, key.as_bytes());
        let newest = records.iter().max_by_key(|live| live.rank())?;
        Some((newest.author, newest.record.head.hlc))
    }

    /// The keys that begin with `prefix` and have records, with their types.
    #[must_use]
    pub fn keys(&self, prefix: &[u8]) -> BTreeSet<(Key, ValueKind)> {
        self.keys_after(prefix, &[]).collect()
    }

    /// The last-writer-wins register `key`.
    #[must_use]
    pub fn get(&self, key: &Key, now: WallMs) -> Option<Entry> {
        lww(self.live_records(ValueKind::Lww, key.as_bytes()).into_iter(), now)
    }

    /// The multi-value register `key`, newest first.
    #[must_use]
    pub fn siblings(&self, key: &Key, now: WallMs) -> Vec<Entry> {
        multi(self.live_records(ValueKind::Multi, key.as_bytes()).into_iter(), now)
    }

    /// The counter `key`; `None` if it was never written, was deleted or has expired.
    #[must_use]
    pub fn counter(&self, key: &Key, now: WallMs) -> Option<i128> {
        sum_of_shares(&self.live_records(ValueKind::Counter, key.as_bytes()), now)
    }

    /// The members of the set `key` in ascending order; `None` if it was never written.
    #[must_use]
    pub fn members_of(&self, key: &Key, now: WallMs) -> Option<Vec<&[u8]>> {
        let records = self.live_records(ValueKind::Set, key.as_bytes());
        if records.is_empty() {
            return None;
        }
        Some(set(records.into_iter(), now))
    }

    /// The maximum `key`.
    #[must_use]
    pub fn max(&self, key: &Key, now: WallMs) -> Option<i64> {
        max(self.live_records(ValueKind::Max, key.as_bytes()).into_iter(), now)
    }

    /// The minimum `key`.
    #[must_use]
    pub fn min(&self, key: &Key, now: WallMs) -> Option<i64> {
        min(self.live_records(ValueKind::Min, key.as_bytes()).into_iter(), now)
    }
}
