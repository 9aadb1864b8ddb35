//! Gives up the node's own values that other records hide, and erases those of authors that are
//! gone and which its own records hide. After that, the deletions can give up their slots.
//!
//! A search runs once an hour, when room is short, and soon after a write that leaves such work.

use core::time::Duration;

use super::slots::{HIDDEN, HIDING, Room, SEARCH_INTERVAL};
use super::writer::ScopeWriter;
use super::{Node, Now, Phase, Replica, Scope};
use crate::crdt::LiveRecord;
use crate::frame::header::MAX_AHEAD;
use crate::frame::{Kind, RecordHead, SlotId};
use crate::messages::Sink;
use crate::time::{Hlc, Time};

/// The shortest time between two regular searches.
const TIDY_INTERVAL: Duration = Duration::from_secs(3_600);
/// The time from a write to its search. Records that are younger count as needed.
const SOON: Duration = Duration::from_millis(1_100);
/// The most values that are given up at a time, and the pause after them, so that tidying stays
/// well within the rate limit of the peers.
const AT_A_TIME: (usize, Duration) = (512, Duration::from_millis(200));

/// When a node tidies in one scope, and what is left to do.
#[derive(Default)]
pub(super) struct Tidy {
    /// `None` until the first call of [`Node::tidy_timeout`], which chooses a random time.
    regular: Option<Time>,
    soon: Option<Time>,
    /// The slots whose values are hidden, and when to go on with them.
    hidden: Vec<SlotId>,
    resume: Time,
}

impl Tidy {
    pub(super) fn next_timeout(&self) -> Option<Time> {
        let resume = (!self.hidden.is_empty()).then_some(self.resume);
        [self.regular, self.soon, resume].into_iter().flatten().min()
    }
}

impl ScopeWriter {
    pub(super) fn search_soon(&mut self, now: Now) {
        let allowed = self.slots.searched.map_or(Time::ZERO, |last| last + SEARCH_INTERVAL);
        self.tidy.soon.get_or_insert(allowed.max(now.mono + SOON));
    }

    /// Finds out which own records hide others, and which are hidden.
    pub(super) fn search(&mut self, room: Room<'_>) {
        let Room { store, me, now, .. } = room;
        self.slots.searched = Some(now.mono);
        self.slots.release_hiding(now.wall);
        self.tidy.hidden.clear();
        for (slot, _) in store.contested(&me).into_iter().filter_map(|it| store.slot_and_record(it))
        {
            let Some(own) = self.own_record(room, slot) else { continue };
            match (own.shows(now.wall), self.needs(room, &own)) {
                (false, true) => self.slots.set_end(slot, Some(HIDING)),
                (true, false) => {
                    self.slots.set_end(slot, Some(HIDDEN));
                    self.tidy.hidden.push(slot);
                }
                _ => {}
            }
        }
    }

    /// Replaces the record in `slot` with one that has no value.
    pub(super) fn give_up(&mut self, room: Room<'_>, slot: SlotId) {
        let Some(own) = self.own_record(room, slot) else { return };
        let blank = RecordHead { kind: Kind::LWW, tombstone: true, ttl_ds: 0, ..own.record.head };
        let (head, payload) = own.without_value().unwrap_or((blank, Vec::new()));
        self.push(slot, &RecordHead { shared: false, ..head }, "", &payload, None, room.now);
    }

    fn give_up_hidden(&mut self, room: Room<'_>) {
        let (most, pause) = AT_A_TIME;
        self.tidy.resume = room.now.mono + pause;
        for slot in self.tidy.hidden.split_off(self.tidy.hidden.len().saturating_sub(most)) {
            // The slot may have another record by now.
            let is_hidden =
                |own: LiveRecord<'_>| own.shows(room.now.wall) && !self.needs(room, &own);
            if self.own_record(room, slot).is_some_and(is_hidden) {
                self.give_up(room, slot);
            }
        }
    }
}

impl Node {
    pub(super) fn tidy_timeout(&mut self, now: Now, scope: Scope, sink: &mut impl Sink) {
        let tidy = &mut self.replicas[scope as usize].writer.tidy;
        if self.phase != Phase::Ready {
            return;
        }
        // The first search is at a random time within the first interval.
        let regular =
            *tidy.regular.get_or_insert_with(|| now.mono + self.rng.part_of(TIDY_INTERVAL));
        if tidy.next_timeout().is_some_and(|at| now.mono < at) {
            return;
        }
        let is_regular = regular <= now.mono;
        if tidy.soon.take_if(|at| *at <= now.mono).is_some() || is_regular {
            if is_regular {
                tidy.regular = Some(now.mono + TIDY_INTERVAL + self.rng.part_of(TIDY_INTERVAL));
                self.sign_all(now, sink);
                self.forget_unused_proofs();
                self.forget_agreements(scope);
                let (writer, room) = self.writer_and_room(now, scope);
                writer.slots.load(room);
            }
            self.obey_erasures(now, scope);
            self.erase_hidden(now, scope, sink);
            let (writer, room) = self.writer_and_room(now, scope);
            writer.search(room);
        }
        let (writer, room) = self.writer_and_room(now, scope);
        writer.give_up_hidden(room);
        self.sign_all(now, sink);
    }

    /// Signs all records of the node again, those with timestamps in the future with the current
    /// time. Peers refused whatever it signed while its clock was ahead.
    pub(super) fn sign_all_again(&mut self, now: Now, sink: &mut impl Sink) {
        let me = self.id();
        let now = Now { wall: self.mesh_time(now), ..now };
        for Replica { store, writer, .. } in &mut self.replicas {
            let entries = store.entries_by(&me).into_iter();
            let mut own = Vec::from_iter(entries.filter_map(|entry| store.slot_and_record(entry)));
            own.sort_by_key(|(_, own)| own.record.head.hlc);
            for (slot, LiveRecord { record, .. }) in own {
                let hlc = match record.head.hlc.ahead_of(now.wall) > MAX_AHEAD {
                    true => self.writer.clock.stamp(now.wall, Hlc::default()),
                    false => record.head.hlc,
                };
                let head = RecordHead { hlc, ..record.head };
                writer.push(slot, &head, record.agent, record.payload, None, now);
            }
        }
        self.sign_all(now, sink);
    }
}
