//! Positions between an author and its readers, under seeded loss, disorder and restarts.

use core::time::Duration;
use std::collections::BTreeMap;

use bytes::Bytes;

use super::{Node, Restored};
use crate::config::{Config, Settings};
use crate::crdt::{Key, Op, ValueKind};
use crate::error::WriteError;
use crate::frame::{Job, Unverified, verify};
use crate::identity::{Incarnation, Keypair, NodeId, PeerIx, Scope, Signer as _};
use crate::messages::sink::{PersistId, WriteId};
use crate::messages::{Close, Input, Lane, Message, Persist, Receipt, Sink};
use crate::position::{EVERYTHING, End, NOTHING, VERSION};
use crate::reached::comparison::Query;
use crate::records::Tuning;
use crate::rng::Rng;
use crate::telemetry::Event;
use crate::time::{Now, Time, WallMs};

const KEYS: u64 = 40;

#[derive(Default)]
struct Driver {
    unanswered: Option<PersistId>,
    incarnation: Option<Incarnation>,
    own_records: BTreeMap<Bytes, Bytes>,
    kept: Vec<Bytes>,
    frames: Vec<Bytes>,
    /// The numbers of the acknowledged writes. Write `n` stores `n` under the key `n % KEYS`.
    acknowledged: Vec<u64>,
}

impl Sink for Driver {
    fn persist(&mut self, batch: Persist) {
        self.unanswered = Some(batch.id);
        self.incarnation = batch.incarnation;
        self.own_records.extend(batch.records.into_iter().map(|row| (row.key, row.bytes)));
        self.own_records.retain(|_, bytes| !bytes.is_empty());
    }
    fn keep(&mut self, message: &Bytes) {
        self.kept.push(message.clone());
    }
    fn done(&mut self, id: WriteId, result: Result<Receipt, WriteError>) {
        self.acknowledged.extend(result.is_ok().then_some(id.0));
    }
    fn send(&mut self, _: &[PeerIx], _: Lane, message: &Message) {
        if let Message::Signed(frame) = message {
            self.frames.push(frame.clone());
        }
    }
    fn changed(&mut self, _: Scope, _: ValueKind, _: &[u8]) {}
    fn connect(&mut self, _: NodeId, _: bool) {}
    fn disconnect(&mut self, _: PeerIx, _: Close) {}
    fn emit(&mut self, _: Event) {}
}

/// A node with a link to each other one. Number 1 is the author.
struct Side {
    number: u8,
    node: Node,
    driver: Driver,
    now: Now,
}

fn keypair(number: u8) -> Keypair {
    Keypair::from_secret(&[number; 32])
}

fn id(number: u8) -> NodeId {
    keypair(number).node_id()
}

fn key_of(write: u64) -> Key {
    Key::new((write % KEYS).to_string()).unwrap()
}

impl Side {
    fn new(number: u8, has_disk: bool) -> Self {
        let now = Now { mono: Time::ZERO, wall: WallMs(1_000_000) };
        Self::start(number, has_disk, Driver::default(), now, VERSION)
    }

    fn start(number: u8, has_disk: bool, driver: Driver, now: Now, protocol: u8) -> Self {
        let restored = Restored {
            incarnation: driver.incarnation,
            records: driver.own_records.values().cloned().collect(),
            others: driver.kept.clone(),
            outdated: false,
            new_key: driver.incarnation.is_none(),
        };
        let settings = Settings::new(Config { has_disk, ..Config::default() }).unwrap();
        let mut node = Node::new(settings, Box::new(keypair(number)), &restored, 1, now);
        node.set_tuning(Tuning { protocol, ..Tuning::default() });
        node.version.found(&node.settings, &keypair(1), VERSION);

        let mut side = Side { number, node, driver: Driver { unanswered: None, ..driver }, now };
        for other in (1..=3).filter(|other| *other != number) {
            side.handle(Input::LinkUp { node: id(other), dialled: true });
        }
        if number == 1 {
            side.handle(Input::Timeout);
            side.pass(1);
        }
        side
    }

    /// Kills the node, and starts it from its disk.
    fn restart(self) -> Self {
        Self::start(self.number, true, self.driver, self.now, VERSION)
    }

    fn handle(&mut self, input: Input<'_>) {
        self.node.handle(self.now, input, &mut self.driver);
    }

    fn pass(&mut self, ms: u64) {
        self.now = Now {
            mono: self.now.mono + Duration::from_millis(ms),
            wall: WallMs(self.now.wall.0 + ms),
        };
        if self.node.next_timeout() <= self.now.mono {
            self.handle(Input::Timeout);
        }
        while let Some(batch) = self.driver.unanswered.take() {
            self.handle(Input::Persisted(batch, Ok(())));
        }
    }

    fn write(&mut self, number: u64, len: usize) {
        let mut value = number.to_le_bytes().to_vec();
        value.resize(len, 0);
        let op = Op::Set { key: key_of(number), value: value.into(), ttl: None };
        self.handle(Input::Write(WriteId(number), Scope::Mesh, "", &op));
    }

    /// Leaves the send budget with a debt, so that the next writes are deferred.
    fn use_up_tokens(&mut self) {
        while self.node.send_budget.next() < self.now.mono + Duration::from_millis(5) {
            self.node.spend(self.now, 0);
        }
    }

    /// The own position, and the writes that were acknowledged before it.
    fn position(&mut self) -> (End, Vec<u64>) {
        let acknowledged = self.driver.acknowledged.clone();
        (self.node.position(self.now, &mut self.driver).mesh, acknowledged)
    }

    fn receive(&mut self, frame: &Bytes, now: Now) {
        self.now = now;
        let job = Job::new(Unverified::read(frame).unwrap(), self.node.settings.mesh);
        let via = self.node.peer(&id(1)).unwrap();
        self.handle(Input::Verified(via, Lane::Broadcast, &verify(job).unwrap()));
    }

    fn reached(&self) -> End {
        self.node.reached(&id(1))[0]
    }

    /// Compares the author's records with `source`. Returns the number of messages in each page.
    fn compare(&mut self, source: &Side) -> Vec<usize> {
        self.now = source.now;
        let via = self.node.peer(&id(source.number)).unwrap();
        let asker = source.node.peer(&id(self.number)).unwrap();
        let mut next = Some(self.reached());
        let mut reached = None;
        let mut pages = Vec::new();

        while let Some(from) = next {
            let query = Query::new(self.node.store(Scope::Mesh), id(1), from);
            let page = source.node.answer_query(source.now, asker, &query).unwrap();
            for message in &page.messages {
                self.node.merge_from_page(self.now, via, message, &mut self.driver).unwrap();
            }
            reached.get_or_insert(page.reached);
            pages.push(page.messages.len());
            next = page.next;
        }
        self.node.note_compared(Scope::Mesh, id(1), reached.unwrap(), &mut self.driver);
        pages
    }

    /// Whether it shows each of these writes, or a later one of the same key.
    fn shows(&self, writes: &[u64]) -> bool {
        writes.iter().all(|write| {
            let entry = self.node.store(Scope::Mesh).get(&key_of(*write), self.now.wall);
            entry.is_some_and(|it| u64::from_le_bytes(*it.value.first_chunk().unwrap()) >= *write)
        })
    }
}

#[test]
fn a_reached_position_shows_its_writes_under_loss_disorder_and_restarts() {
    for seed in 1..=crate::sized(6, 200) {
        let (mut rng, has_disk) = (Rng::new(seed), seed % 2 == 0);
        let mut author = Side::new(1, has_disk);
        let (mut bob, mut cat) = (Side::new(2, true), Side::new(3, true));
        let mut positions = Vec::new();

        for number in 0..150 {
            author.write(number, 8);
            match rng.below(20) {
                0..=3 => author.use_up_tokens(),
                4..=9 => positions.push(author.position()),
                10 => drop(bob.compare(&author)),
                11 => drop(cat.compare(&bob)),
                12 => bob = bob.restart(),
                13 if has_disk => author = author.restart(),
                _ => {}
            }
            author.pass(rng.below(3).into());

            // Some frames stay behind, and each reader loses a fifth.
            while !author.driver.frames.is_empty() && rng.below(4) > 0 {
                let at = rng.below(author.driver.frames.len() as u32) as usize;
                let frame = author.driver.frames.remove(at);
                for reader in [&mut bob, &mut cat] {
                    if rng.below(5) > 0 {
                        reader.receive(&frame, author.now);
                    }
                }
            }

            for reader in [&bob, &cat] {
                let last = positions.iter().rfind(|(end, _)| *end <= reader.reached());
                assert!(last.is_none_or(|(_, writes)| reader.shows(writes)), "seed {seed}");
            }
        }

        let (end, writes) = author.position();
        author.pass(50);
        bob.compare(&author);
        cat.compare(&bob);
        assert!(writes.len() > 100, "seed {seed}");
        assert!(cat.reached() >= end && cat.shows(&writes), "seed {seed}");
    }
}

#[test]
fn after_one_comparison_frames_alone_reach_each_position_unless_writes_were_deferred() {
    for has_disk in [false, true] {
        let (mut author, mut bob) = (Side::new(1, has_disk), Side::new(2, true));
        bob.compare(&author);

        let mut comparisons = 0;
        for round in 0..10 {
            author.use_up_tokens();
            for number in 3 * round..3 * round + 3 {
                author.write(number, 8);
                author.pass(0);
            }
            let (end, writes) = author.position();
            author.pass(30);

            for frame in core::mem::take(&mut author.driver.frames) {
                bob.receive(&frame, author.now);
            }
            if bob.reached() < end {
                bob.compare(&author);
                comparisons += 1;
            }
            assert!(end > NOTHING && bob.reached() >= end && bob.shows(&writes), "round {round}");
        }
        // Without a disk, a write is acknowledged unsigned, so the budget defers none.
        assert_eq!(comparisons > 0, has_disk);

        let reached = bob.reached();
        assert_eq!(bob.restart().reached(), reached);
    }
}

#[test]
fn a_position_is_empty_until_the_first_write_and_covers_earlier_starts() {
    let mut author = Side::new(1, true);
    assert_eq!(author.position().0, NOTHING);
    author.write(0, 8);
    author.pass(5);
    let (before, writes) = author.position();

    let mut author = author.restart();
    let mut bob = Side::new(2, true);
    assert!(author.position().0 >= before);

    // Bob gets all frames of the second start, and none of the first.
    author.pass(5);
    for frame in core::mem::take(&mut author.driver.frames) {
        if Unverified::read(&frame).unwrap().header().fields.incarnation > before.0 {
            bob.receive(&frame, author.now);
        }
    }
    assert!(bob.reached() < before);
    bob.compare(&author);
    assert!(bob.reached() >= before && bob.shows(&writes));
}

#[test]
fn a_comparison_has_bounded_pages_and_sends_only_what_is_missing() {
    let mut author = Side::new(1, true);
    for number in 0..KEYS {
        author.write(number, 20_000);
        author.pass(20);
    }

    let mut bob = Side::new(2, true);
    let pages = bob.compare(&author);
    assert!(pages.len() >= 8 && pages.iter().all(|messages| *messages <= 8), "{pages:?}");
    assert!(bob.shows(&author.driver.acknowledged));

    // Without its note, it has the records and no proof of that.
    bob.driver.kept.retain(|message| Unverified::read(message).is_ok());
    let mut bob = bob.restart();
    assert_eq!(bob.reached(), NOTHING);
    assert_eq!(bob.compare(&author), [0]);
    assert!(bob.reached() >= author.position().0);
}

#[test]
fn nobody_can_declare_writes_as_reached_that_are_not_signed_yet() {
    let (mut author, mut bob) = (Side::new(1, true), Side::new(2, true));
    bob.compare(&author);
    bob.node.note_compared(Scope::Mesh, id(1), EVERYTHING, &mut bob.driver);

    author.write(0, 8);
    author.pass(5);
    assert!(bob.reached() < author.position().0);
}

#[test]
fn a_member_of_the_last_release_gets_no_position_after_the_mesh_has_moved() {
    let mut author = Side::new(1, true);
    author.write(0, 8);
    author.pass(5);

    for (number, protocol) in [(2, VERSION - 1), (3, VERSION)] {
        let mut receiver = Side::start(number, true, Driver::default(), author.now, protocol);
        receiver.handle(Input::Timeout);
        receiver.pass(5);

        let query = Query::new(author.node.store(Scope::Mesh), id(number), NOTHING);
        let asker = receiver.node.peer(&id(1)).unwrap();
        let via = author.node.peer(&id(number)).unwrap();
        for message in receiver.node.answer_query(receiver.now, asker, &query).unwrap().messages {
            author.node.merge_from_page(author.now, via, &message, &mut author.driver).unwrap();
        }
        assert_eq!(author.node.announced_by(&id(number)).unwrap().protocol, protocol);

        let written = author.node.position_for(author.now, &id(number), &mut author.driver);
        assert_eq!(written.is_empty(), protocol < VERSION);
    }
}
