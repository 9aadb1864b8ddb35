//! The rules for slots and garbage collection, with one store and without a node.

use core::time::Duration;
use std::sync::Arc;

use super::gc::erasures::ToErase;
use super::gc::{Due, Gc};
use super::slots::{Pool, Settled, SlotState};
use super::write::{ScopeWriter, Write};
use super::{Context, RETENTION, Tuning};
use crate::config::{Config, Settings};
use crate::crdt::{Clock, Edit, Key, Op, Store, ValueKind};
use crate::error::WriteError;
use crate::frame::{SlotId, Verified};
use crate::identity::{Incarnation, Keypair, NodeId, PeerIx, Scope, ScopeId, Seq, Signer};
use crate::messages::sink::WriteId;
use crate::messages::{Close, Lane, Message, Persist, Receipt, Sink};
use crate::rng::Rng;
use crate::telemetry::Event;
use crate::time::{Hlc, Now, Time, WallMs};

const SECOND: Duration = Duration::from_secs(1);

struct NoEffects;

impl Sink for NoEffects {
    fn persist(&mut self, _: Persist) {}
    fn send(&mut self, _: &[PeerIx], _: Lane, _: &Message) {}
    fn done(&mut self, _: WriteId, _: Result<Receipt, WriteError>) {}
    fn changed(&mut self, _: Scope, _: ValueKind, _: &[u8]) {}
    fn connect(&mut self, _: NodeId, _: bool) {}
    fn disconnect(&mut self, _: PeerIx, _: Close) {}
    fn emit(&mut self, _: Event) {}
}

/// Two authors that share one store, and so see each other's frames at once.
struct Authors {
    settings: Arc<Settings>,
    store: Store,
    writers: [ScopeWriter; 2],
    clock: Clock,
    tuning: Tuning,
    now: Now,
    /// All that they have signed, the oldest first.
    frames: Vec<Verified>,
}

fn keypair(author: usize) -> Keypair {
    Keypair::from_secret(&[author as u8 + 1; 32])
}

fn key(name: &str) -> Key {
    Key::try_from(name).unwrap()
}

fn set(name: &str) -> Op {
    Op::Set { key: key(name), value: "value".into(), ttl: None }
}

/// A value that does not fit into a small slot.
fn set_long(name: &str) -> Op {
    Op::Set { key: key(name), value: vec![7; 2_000].into(), ttl: None }
}

fn delete(name: &str) -> Op {
    Op::Delete { key: key(name) }
}

impl Authors {
    fn new() -> Self {
        let settings = Settings::new(Config::default()).unwrap();
        Authors {
            store: Store::new(Arc::clone(&settings), ScopeId::MESH, 1),
            settings,
            writers: [0, 1].map(|_| ScopeWriter::start(ScopeId::MESH, Incarnation(1))),
            clock: Clock::default(),
            tuning: Tuning::default(),
            now: Now { mono: Time::ZERO, wall: WallMs(1_000_000) },
            frames: Vec::new(),
        }
    }

    fn wait(&mut self, time: Duration) {
        let wall = WallMs(self.now.wall.0 + time.as_millis() as u64);
        self.now = Now { mono: self.now.mono + time, wall };
    }

    /// Calls `action` with the writer of `author`, and then signs and merges what it has written.
    fn with<T>(&mut self, author: usize, action: impl FnOnce(&mut ScopeWriter, Context) -> T) -> T {
        let ctx = Context {
            store: &self.store,
            me: keypair(author).node_id(),
            now: self.now,
            verified: self.now.wall,
            is_wide: false,
            start: Incarnation(1),
            restart: None,
            tuning: &self.tuning,
        };
        let writer = &mut self.writers[author];
        let result = action(writer, ctx);

        while !writer.own.next.is_empty() {
            let (frame, _): (Verified, _) = writer.own.next.sign(&self.settings, &keypair(author));
            self.store.merge(&frame, &mut Vec::new(), &mut |_, _| ()).unwrap();
            self.frames.push(frame);
        }
        result
    }

    /// Writes `op` two seconds later. Returns the slot of the last record that it has become.
    fn write(&mut self, author: usize, op: impl Into<Edit>) -> Result<SlotId, WriteError> {
        self.wait(2 * SECOND);
        let edit = op.into();
        let write = Write {
            id: WriteId(0),
            scope: Scope::Mesh,
            agent: "",
            edit: &edit,
            is_limited: false,
            waits_for_disk: false,
        };

        let mut clock = self.clock.clone();
        let slot = self.with(author, |writer, ctx| {
            let drafted = writer.draft(ctx, &edit, &mut clock)?;
            writer.write(ctx, &write, drafted, &mut clock, &mut NoEffects)?;
            Ok(writer.own.next.records().last().unwrap().slot)
        });
        self.clock = clock;
        slot
    }

    /// Searches, and drops what is due, after `time`.
    fn collect_after(&mut self, time: Duration, author: usize, may_end_retention: bool) {
        self.wait(time);
        self.with(author, |writer, ctx| {
            writer.search(ctx);
            writer.drop_values(ctx, may_end_retention);
        });
    }

    fn state(&self, author: usize, slot: SlotId) -> SlotState {
        self.writers[author].own.slots.state(slot)
    }

    /// Pretends that all members agree with `author`.
    fn settle(&mut self, author: usize) {
        let settled = Settled { time: self.now.wall, ..Settled::default() };
        self.writers[author].own.slots.set_settled(settled);
    }
}

#[test]
fn the_slot_of_a_deletion_is_reused_only_when_all_members_have_seen_it() {
    let mut authors = Authors::new();
    let slot = authors.write(0, set("a")).unwrap();
    assert_eq!(authors.state(0, slot), SlotState::Live);

    assert_eq!(authors.write(0, delete("a")), Ok(slot));
    assert_eq!(authors.state(0, slot), SlotState::EndsAt(authors.now.wall));
    assert_ne!(authors.write(0, set("b")), Ok(slot));

    authors.settle(0);
    assert_eq!(authors.write(0, set("c")), Ok(slot));
}

#[test]
fn a_deletion_keeps_its_slot_until_the_value_that_it_hides_is_dropped() {
    let mut authors = Authors::new();
    let value = authors.write(0, set("a")).unwrap();
    let deletion = authors.write(1, delete("a")).unwrap();

    authors.collect_after(2 * SECOND, 0, true);
    let retained = SlotState::Retained { since: authors.now.wall };
    authors.collect_after(RETENTION - SECOND, 0, true);
    authors.collect_after(Duration::ZERO, 1, true);
    assert_eq!(authors.state(0, value), retained);
    assert_eq!(authors.state(1, deletion), SlotState::Hiding);

    authors.settle(1);
    assert_ne!(authors.write(1, set("b")), Ok(deletion));

    // Without a confirmed time, the retention does not end.
    authors.collect_after(SECOND, 0, false);
    assert_eq!(authors.state(0, value), retained);
    authors.collect_after(SECOND, 0, true);
    assert_eq!(authors.state(0, value), SlotState::EndsAt(authors.now.wall));

    authors.collect_after(SECOND, 1, true);
    authors.settle(1);
    assert_eq!(authors.write(1, set("c")), Ok(deletion));
}

#[test]
fn a_full_node_moves_a_deletion_that_a_member_may_lack_to_a_spare_slot() {
    let mut authors = Authors::new();
    authors.tuning.slots_per_pool = 1;
    let slot = authors.write(0, set("a")).unwrap();
    assert!(matches!(authors.write(0, set("b")), Err(WriteError::QuotaExceeded { .. })));

    authors.write(0, delete("a")).unwrap();
    assert_eq!(authors.write(0, set("b")), Ok(slot));

    let spare = SlotId(Pool::FirstSpare.ids().start);
    let moved = authors.store.record_in(&keypair(0).node_id(), spare).unwrap();
    assert!(moved.record.head.tombstone && moved.subject().unwrap().key == b"a");
}

#[test]
fn a_full_node_gives_up_the_value_that_it_has_retained_longest() {
    let mut authors = Authors::new();
    authors.tuning.slots_per_pool = 2;
    authors.write(0, set("a")).unwrap();
    let longest = authors.write(0, set("b")).unwrap();

    for name in ["b", "a"] {
        authors.write(1, delete(name)).unwrap();
        authors.collect_after(2 * SECOND, 0, true);
    }
    assert_eq!(authors.write(0, set("c")), Ok(longest));
}

#[test]
fn a_full_node_counts_a_deletion_as_freed_early_only_when_the_spare_slots_are_full() {
    let mut authors = Authors::new();
    authors.tuning.slots_per_pool = 1;
    let spare = Pool::FirstSpare.ids().len();

    for number in 0..spare + 3 {
        authors.write(0, set(&number.to_string())).unwrap();
        let freed = authors.writers[0].own.slots.freed_early().count;
        assert_eq!(freed as usize, number.saturating_sub(spare));
        authors.write(0, delete(&number.to_string())).unwrap();
    }

    // The oldest have gone first.
    let is_kept = |name: &[u8]| !authors.store.live_records(ValueKind::Lww, name).is_empty();
    assert_eq!([b"0", b"1", b"2"].map(|name| is_kept(name)), [false, false, true]);
}

#[test]
fn a_reset_keeps_an_earlier_one_that_subtracts_a_share_which_is_erased_since() {
    let mut authors = Authors::new();
    let add = |by| Op::Incr { key: key("counter"), by };
    let share = authors.write(1, add(1_000)).unwrap();
    authors.write(0, Edit::Clear(key("counter"))).unwrap();

    let mut to_erase = ToErase::default();
    to_erase.add(keypair(1).node_id(), share, (Incarnation(1), Seq(0)));
    authors.wait(SECOND);
    let hlc = Hlc::at(authors.now.wall);
    authors.with(0, |writer, ctx| writer.write_erasures(ctx, hlc, to_erase));
    authors.write(0, add(1)).unwrap();
    authors.write(0, Edit::Clear(key("counter"))).unwrap();

    // The author of the share may still add to it, without having seen either reset.
    let records = authors.store.live_records(ValueKind::Counter, b"counter");
    let lengths = records.iter().filter(|live| live.clears()).map(|live| live.record.payload.len());
    assert_eq!(lengths.max(), Some(1 + "counter".len() + 32));
}

#[test]
fn a_key_is_never_missing_if_a_frame_ends_where_its_value_moves_to_a_larger_slot() {
    let mut authors = Authors::new();
    authors.settings = Settings::new(Config { batch_size: 1, ..Config::default() }).unwrap();
    authors.write(0, set("k")).unwrap();
    authors.write(0, set_long("k")).unwrap();

    let mut replica = Store::new(Arc::clone(&authors.settings), ScopeId::MESH, 1);
    let mut lengths = Vec::new();
    for frame in &authors.frames {
        replica.merge(frame, &mut Vec::new(), &mut |_, _| ()).unwrap();
        lengths.push(replica.get(&key("k"), authors.now.wall).map(|entry| entry.value.len()));
    }
    assert_eq!(lengths, [Some(5), Some(2_000), Some(2_000)]);
}

#[test]
fn the_slot_that_a_value_has_left_is_reused_only_when_all_members_have_seen_the_move() {
    let mut authors = Authors::new();
    let slot = authors.write(0, set("k")).unwrap();
    authors.settle(0);
    authors.write(0, set_long("k")).unwrap();
    assert_ne!(authors.write(0, set("a")), Ok(slot));

    authors.settle(0);
    assert_eq!(authors.write(0, set("b")), Ok(slot));
}

// This pins a limit of monotonic reads, which docs/GUARANTEES.md states. An erasure has to count by
// itself, because the record that has caused it may be freed.
#[test]
fn a_replica_that_gets_an_erasure_before_its_cause_shows_an_older_value_until_then() {
    let mut authors = Authors::new();
    let value = |text: &'static str| Op::Set { key: key("k"), value: text.into(), ttl: None };
    authors.write(0, value("old")).unwrap();
    let slot = authors.write(1, value("of a former member")).unwrap();
    authors.write(0, value("new")).unwrap();

    let mut to_erase = ToErase::default();
    to_erase.add(keypair(1).node_id(), slot, (Incarnation(1), Seq(0)));
    authors.wait(SECOND);
    let hlc = Hlc::at(authors.now.wall);
    authors.with(0, |writer, ctx| writer.write_erasures(ctx, hlc, to_erase));

    let mut replica = Store::new(Arc::clone(&authors.settings), ScopeId::MESH, 1);
    for (frame, shown) in [(0, "old"), (1, "of a former member"), (3, "old"), (2, "new")] {
        replica.merge(&authors.frames[frame], &mut Vec::new(), &mut |_, _| ()).unwrap();
        assert_eq!(replica.get(&key("k"), authors.now.wall).unwrap().value, shown);
    }
}

#[test]
fn a_pass_is_due_within_the_first_interval_and_then_after_one_or_two() {
    let (mut gc, mut rng) = (Gc::default(), Rng::new(1));
    let interval = 3_600 * SECOND;
    assert_eq!(gc.take_due(Time::ZERO, interval, &mut rng), None);

    let first = gc.next_timeout().unwrap();
    assert!(first <= Time::ZERO + interval);
    assert_eq!(gc.take_due(first, interval, &mut rng), Some(Due::Pass));
    assert!((interval..=2 * interval).contains(&gc.next_timeout().unwrap().since(first)));
}
