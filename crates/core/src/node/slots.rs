//! The slots of the node's own records. The slot of a deleted or expired record is used for another
//! key before a slot that was never used, so that the state stays as small as what it shows.
//!
//! ```text
//!   a key is deleted, or its time to live ends
//!     only this node wrote it --1 s------.
//!     others wrote it too -----1 hour----+--> does the key read the same without the record?
//!                                        |      yes: the next new key gets the slot
//!                                        `--------- no: it hides a value of another author
//! ```
//!
//! The next record in the slot is newer than the old one, so it replaces the old one at every
//! replica, however long that was disconnected. Nothing can bring the old record back. What can
//! come back is a value of another author that a deletion hides. Therefore such a deletion keeps
//! its slot until the other author has given up the value, which it does within the hour
//! ([`Node::tidy_timeout`]).

use core::ops::Range;
use core::time::Duration;
use std::collections::{BTreeMap, BTreeSet};

use super::writer::ScopeWriter;
use super::{Node, NodeId, Now, Phase, Replica, Scope};
use crate::crdt::op::MAX_VALUE;
use crate::crdt::view::is_needed;
use crate::crdt::{LiveRecord, Store, key_of};
use crate::error::WriteError;
use crate::frame::header::MAX_AHEAD;
use crate::frame::{Kind, RecordHead, Slot};
use crate::messages::Sink;
use crate::time::{Hlc, Time};

/// The slot of a deleted or expired record is not used for this time, if there are others.
/// Meanwhile concurrent writes of other authors arrive.
const HOLD: Duration = Duration::from_secs(1);
/// The same, if other authors wrote the key. They may be disconnected for a while.
const SHARED_HOLD: Duration = Duration::from_secs(3_600);
/// The shortest time between two regular searches for records that others have hidden.
const TIDY_INTERVAL: Duration = Duration::from_secs(3_600);
/// The shortest time between two searches because no slot is left.
const SEARCH_INTERVAL: Duration = Duration::from_secs(10);

/// How many slots of one size class are in use: [`Node::slots_in_use`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct SlotUse {
    /// The slots that a new key cannot get now.
    pub used: usize,
    /// All slots of the class.
    pub slots: usize,
}

/// The slots for applications in one scope.
pub(super) struct Slots {
    small: Pool,
    large: Pool,
    /// `None` until the first call of [`Node::tidy_timeout`], which chooses a random time.
    next_tidy: Option<Time>,
    searched: Option<Time>,
}

/// The slots of one size.
struct Pool {
    all: Range<u16>,
    /// Those that were never used.
    unused: Range<u16>,
    /// Those that can be used again, by the time from which they can.
    by_time: BTreeSet<(Time, Slot)>,
    by_slot: BTreeMap<Slot, Time>,
}

impl Pool {
    const fn new(all: Range<u16>) -> Self {
        let unused = all.start..all.end;
        Pool { all, unused, by_time: BTreeSet::new(), by_slot: BTreeMap::new() }
    }

    /// The slot can be used again from `at`; with [`Time::NEVER`], it is in use.
    fn free_at(&mut self, slot: Slot, at: Time) {
        if let Some(before) = self.by_slot.remove(&slot) {
            self.by_time.remove(&(before, slot));
        }
        if at < Time::NEVER {
            self.by_slot.insert(slot, at);
            self.by_time.insert((at, slot));
        }
    }

    fn in_use(&self, now: Time) -> SlotUse {
        let free = self.by_time.range(..=(now + HOLD, Slot(u16::MAX))).count() + self.unused.len();
        SlotUse { used: self.all.len().saturating_sub(free), slots: self.all.len() }
    }

    /// Removes the slot that can be used again first, if that is until `at`.
    fn pop(&mut self, at: Time) -> Option<Slot> {
        let (_, slot) = *self.by_time.first().filter(|(from, _)| *from <= at)?;
        self.free_at(slot, Time::NEVER);
        Some(slot)
    }
}

impl Slots {
    pub(super) const fn new() -> Self {
        let small = Pool::new(Slot::SMALL);
        let large = Pool::new(Slot::LARGE);
        Slots { small, large, next_tidy: None, searched: None }
    }

    pub(super) const fn next_timeout(&self) -> Option<Time> {
        self.next_tidy
    }

    fn pool(&mut self, large: bool) -> &mut Pool {
        if large { &mut self.large } else { &mut self.small }
    }

    /// Notes that a record with this head was written.
    pub(super) fn wrote(&mut self, head: &RecordHead, now: Now) {
        if head.slot.0 >= Slot::SMALL.start {
            let large = head.slot.0 >= Slot::LARGE.start;
            self.pool(large).free_at(head.slot, free_from(head, now));
        }
    }
}

/// The time from which the slot of a record can be used again, if nobody writes the key meanwhile.
fn free_from(head: &RecordHead, now: Now) -> Time {
    let hold = if head.shared { SHARED_HOLD } else { HOLD };
    let lifetime = if head.tombstone || head.kind == Kind::SET_REMOVE {
        // A deletion with a time to live may hide values that cannot arrive yet.
        Duration::from_millis(u64::from(head.ttl_ds) * 100)
    } else if head.ttl_ds > 0 {
        let end = head.hlc.wall().0.saturating_add(u64::from(head.ttl_ds) * 100);
        Duration::from_millis(end.saturating_sub(now.wall.0))
    } else {
        return Time::NEVER;
    };
    now.mono + lifetime + hold
}

impl ScopeWriter {
    /// Finds a slot for a payload of `len` bytes of another key.
    pub(super) fn take_slot(
        &mut self,
        store: &Store,
        me: NodeId,
        now: Now,
        len: usize,
    ) -> Result<Slot, WriteError> {
        let large = len > Slot(Slot::SMALL.start).max_payload();
        if let Some(slot) = self.find_slot(store, me, now, large) {
            return Ok(slot);
        }
        if self.slots.searched.is_none_or(|last| now.mono.since(last) >= SEARCH_INTERVAL) {
            self.search(store, me, now);
            if let Some(slot) = self.find_slot(store, me, now, large) {
                return Ok(slot);
            }
        }
        let pool = self.slots.pool(large);
        let within_the_hour = (now.mono + SHARED_HOLD, Slot(u16::MAX));
        Err(WriteError::QuotaExceeded {
            slots: pool.all.len(),
            max_value: if large { MAX_VALUE } else { 1_024 },
            returning: pool.by_time.range(..within_the_hour).count(),
        })
    }

    fn find_slot(&mut self, store: &Store, me: NodeId, now: Now, large: bool) -> Option<Slot> {
        // Without unused slots, nothing is held back.
        let held = if self.slots.pool(large).unused.is_empty() { HOLD } else { Duration::ZERO };
        while let Some(slot) = self.slots.pool(large).pop(now.mono + held) {
            match self.needed_until(store, me, slot, now) {
                None => return Some(slot),
                // This is later than what is popped here, so the loop ends.
                Some(until) => self.slots.pool(large).free_at(slot, until),
            }
        }
        while let Some(slot) = self.slots.pool(large).unused.next().map(Slot) {
            // A peer may have returned a record that this node had lost.
            if self.own_record(store, me, slot).is_none() {
                return Some(slot);
            }
        }
        None
    }

    /// The time until which the record in a slot is needed; `None` if it is not.
    fn needed_until(&self, store: &Store, me: NodeId, slot: Slot, now: Now) -> Option<Time> {
        let own = self.own_record(store, me, slot)?;
        let (_, key) = key_of(own.record.head.kind, own.record.payload)?;
        if !is_needed(&own, &self.live_records(store, me, key), now.wall) {
            return None;
        }
        let hides = !own.shows(now.wall);
        Some(if hides { now.mono + SHARED_HOLD } else { free_from(&own.record.head, now) })
    }

    /// Goes through all records of this node, to find the slots that can be used again. Returns
    /// those whose values are hidden by other authors.
    pub(super) fn search(&mut self, store: &Store, me: NodeId, now: Now) -> Vec<Slot> {
        self.slots.searched = Some(now.mono);
        let stored = store.entries_by(&me).into_iter().filter_map(|entry| store.live_record(entry));
        let mut used: Vec<Slot> = stored.map(|own| own.record.head.slot).collect();
        used.extend(self.next.records.iter().map(|waiting| waiting.slot));
        let mut hidden = Vec::new();
        for large in [false, true] {
            let all = self.slots.pool(large).all.clone();
            let last = used.iter().map(|slot| slot.0).filter(|slot| all.contains(slot)).max();
            let unused = last.map_or(all.start, |last| last + 1);
            for slot in (all.start..unused).map(Slot) {
                let own = self.own_record(store, me, slot);
                let free = match own.filter(|own| !own.shows(now.wall)) {
                    Some(ended) => free_from(&ended.record.head, now),
                    None => self.needed_until(store, me, slot, now).unwrap_or(now.mono),
                };
                if own.is_some() && free == now.mono {
                    hidden.push(slot);
                }
                let pool = self.slots.pool(large);
                let known = pool.by_slot.get(&slot).copied().unwrap_or(Time::NEVER);
                pool.free_at(slot, free.min(known));
            }
            self.slots.pool(large).unused = unused..all.end;
        }
        hidden
    }
}

impl Node {
    /// How many slots for small values and for large ones this node uses in `scope`.
    pub fn slots_in_use(&mut self, now: Now, scope: Scope) -> [SlotUse; 2] {
        let me = self.id();
        let now = Now { wall: self.mesh_time(now), ..now };
        let Replica { store, writer, .. } = &mut self.replicas[scope as usize];
        let count = |slots: &Slots| [&slots.small, &slots.large].map(|pool| pool.in_use(now.mono));
        // Only a search finds the keys that others deleted. It pays when room is short.
        let is_short = count(&writer.slots).iter().any(|pool| 4 * pool.used >= 3 * pool.slots);
        let is_due = |last| now.mono.since(last) >= SEARCH_INTERVAL;
        if is_short && writer.slots.searched.is_some_and(is_due) {
            writer.search(store, me, now);
        }
        count(&writer.slots)
    }

    /// Once an hour, removes the own values that other authors have overwritten or deleted, so that
    /// these authors can use the slots of their deletions again. Forgets unused proofs, too.
    pub(super) fn tidy_timeout(&mut self, now: Now, scope: Scope, sink: &mut impl Sink) {
        let me = self.id();
        let now = Now { wall: self.mesh_time(now), ..now };
        let Replica { store, writer, .. } = &mut self.replicas[scope as usize];
        let next = writer.slots.next_tidy;
        if self.phase != Phase::Ready || next.is_some_and(|at| now.mono < at) {
            return;
        }
        // The first search is at a random time within the first interval.
        let wait = next.map_or(Duration::ZERO, |_| TIDY_INTERVAL);
        writer.slots.next_tidy = Some(now.mono + wait + self.rng.part_of(TIDY_INTERVAL));
        if next.is_none() {
            return;
        }
        for slot in writer.search(store, me, now) {
            let own = writer.own_record(store, me, slot);
            if let Some((head, payload)) = own.and_then(|own| own.without_value()) {
                writer.push(&head, "", &payload, None, now);
            }
        }
        self.sign_all(now, sink);
        self.forget_unused_proofs();
    }

    /// Signs all records of the node again, those with timestamps in the future with the current
    /// time. Peers refused whatever it signed while its clock was ahead.
    pub(super) fn sign_all_again(&mut self, now: Now, sink: &mut impl Sink) {
        let me = self.id();
        let now = Now { wall: self.mesh_time(now), ..now };
        for Replica { store, writer, .. } in &mut self.replicas {
            let entries = store.entries_by(&me).into_iter();
            let mut own: Vec<_> = entries.filter_map(|entry| store.live_record(entry)).collect();
            own.sort_by_key(|own| own.record.head.hlc);
            for LiveRecord { record, .. } in own {
                let hlc = match record.head.hlc.ahead_of(now.wall) > MAX_AHEAD {
                    true => self.writer.clock.stamp(now.wall, Hlc::default()),
                    false => record.head.hlc,
                };
                let head = RecordHead { hlc, ..record.head };
                writer.push(&head, record.agent, record.payload, None, now);
            }
        }
        self.sign_all(now, sink);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::time::WallMs;

    #[test]
    fn a_deletion_with_a_time_to_live_keeps_its_slot_for_that_time_however_old_it_is() {
        let now = Now { mono: Time::ZERO, wall: WallMs(1 << 40) };
        let plain = RecordHead::new(Slot(Slot::SMALL.start), Kind::SET_REMOVE, Hlc(1));
        assert_eq!(free_from(&plain, now), now.mono + HOLD);
        let lasting = RecordHead { ttl_ds: 600, ..plain };
        assert_eq!(free_from(&lasting, now), now.mono + HOLD + Duration::from_secs(60));
    }
}
