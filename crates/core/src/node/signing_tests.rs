//! When one node signs, in virtual time.

use core::time::Duration;
use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;

use super::Node;
use crate::config::{Config, Settings};
use crate::crdt::Key;
use crate::crdt::{Op, Store, ValueKind};
use crate::error::WriteError;
use crate::frame::{Job, Unverified, verify};
use crate::identity::{Keypair, NodeId, PeerIx};
use crate::identity::{Scope, ScopeId};
use crate::messages::sink::PersistId;
use crate::messages::sink::WriteId;
use crate::messages::{Call, Close, Input, Lane, Message, Persist};
use crate::messages::{Receipt, Sink};
use crate::node::Restored;
use crate::rng::Rng;
use crate::security::Accounts;
use crate::telemetry::Event;
use crate::time::WallMs;
use crate::time::{Now, Time};

#[derive(Default)]
struct Driver {
    is_busy: bool,
    has_more: bool,
    receipts: usize,
    persisted: Option<PersistId>,
    disk: BTreeMap<Bytes, Bytes>,
    sent: Vec<Bytes>,
    changes: usize,
    syncs: usize,
    frames_with_repeats: usize,
}

impl Sink for Driver {
    fn persist(&mut self, batch: Persist) {
        self.syncs += 1;
        self.persist_unsynced(batch);
    }
    fn persist_unsynced(&mut self, batch: Persist) {
        self.persisted = Some(batch.id);
        self.disk.extend(batch.records.into_iter().map(|record| (record.key, record.bytes)));
    }
    fn done(&mut self, _: WriteId, result: Result<Receipt, WriteError>) {
        assert!(result.unwrap().seq.is_some());
        self.receipts += 1;
    }
    fn sent_deferred(&mut self) {
        self.frames_with_repeats += 1;
    }
    fn is_busy(&self) -> bool {
        self.is_busy
    }
    fn has_more(&self) -> bool {
        self.has_more
    }
    fn send(&mut self, _: &[PeerIx], _: Lane, message: &Message) {
        if let Message::Signed(frame) = message {
            self.sent.push(frame.clone());
        }
    }
    fn changed(&mut self, _: Scope, _: ValueKind, _: &[u8]) {
        self.changes += 1;
    }
    fn connect(&mut self, _: NodeId, _: bool) {}
    fn disconnect(&mut self, _: PeerIx, _: Close) {}
    fn emit(&mut self, _: Event) {}
}

struct Author {
    node: Node,
    driver: Driver,
    now: Now,
    signed_before: u64,
}

impl Author {
    /// A node that is ready, and has just signed its member record.
    fn new(has_disk: bool) -> Self {
        let settings = Settings::new(Config { has_disk, ..Config::default() }).unwrap();
        let now = Now { mono: Time::ZERO, wall: WallMs(1_000_000) };
        let restored = Restored { new_key: true, ..Restored::default() };
        let key = Box::new(Keypair::from_secret(&[1; 32]));
        let node = Node::new(settings, key, &restored, 1, now);
        let mut author = Author { node, driver: Driver::default(), now, signed_before: 0 };
        author.handle(Input::LinkUp { node: NodeId([2; 32]), dialled: true });
        author.handle(Input::Timeout);
        author.commit();
        author.commit();
        author.pass(1);
        author.signed_before = author.node.records.writer.signings();
        author
    }

    fn handle(&mut self, input: Input<'_>) {
        self.node.handle(self.now, input, &mut self.driver);
    }

    fn commit(&mut self) {
        if let Some(id) = self.driver.persisted.take() {
            self.handle(Input::Persisted(id, Ok(())));
        }
    }

    fn pass(&mut self, micros: u64) {
        self.now.mono = self.now.mono + Duration::from_micros(micros);
        if self.node.next_timeout() <= self.now.mono {
            self.handle(Input::Timeout);
        }
    }

    fn write(&mut self) {
        let write = Op::Incr { key: Key::new(&b"k"[..]).unwrap(), by: 1 };
        self.handle(Input::Write(WriteId(0), Scope::Mesh, "", &write));
    }

    /// Leaves the send budget with a debt of about 5 ms.
    fn use_up_tokens(&mut self) {
        while self.node.send_budget.next() < self.now.mono + Duration::from_millis(5) {
            self.node.spend(self.now, 0);
        }
    }

    fn set(&mut self, key: u32, len: u32) {
        let (key, value) = (Key::new(key.to_string()).unwrap(), vec![7; len as usize].into());
        self.handle(Input::Write(WriteId(0), Scope::Mesh, "", &Op::Set { key, value, ttl: None }));
    }

    /// Whether a replica that gets only `messages` has the state of the node.
    fn is_complete(&mut self, messages: impl IntoIterator<Item = Bytes>) -> bool {
        let settings = &self.node.settings;
        let mut replica = Store::new(Arc::clone(settings), ScopeId::MESH, 1);
        for bytes in messages {
            let message = verify(Job::new(Unverified::read(&bytes).unwrap(), settings.mesh));
            replica.merge(&message.unwrap(), &mut Vec::new(), &mut |_, _| ()).unwrap();
        }
        replica.root() == self.node.root(Scope::Mesh)
    }

    fn call(&mut self) {
        let call = Call { id: 1, is_answer: false, body: Bytes::new() };
        self.node.send_call(self.now, &NodeId([2; 32]), call, &mut self.driver);
    }

    fn publish(&mut self) {
        let (topic, text) = (Key::new(&b"t"[..]).unwrap(), Bytes::from_static(b"x"));
        self.handle(Input::Publish(WriteId(0), Scope::Mesh, "", &topic, &text));
    }

    fn frames(&self) -> u64 {
        self.node.records.writer.signings() - self.signed_before
    }
}

#[test]
fn a_write_is_signed_at_once_and_those_during_its_commit_share_the_next_frame() {
    let mut author = Author::new(true);
    author.write();
    assert_eq!(author.frames(), 1);
    (0..50).for_each(|_| author.write());
    author.pass(300);
    assert_eq!((author.frames(), author.driver.receipts), (1, 0));
    author.commit();
    assert_eq!((author.frames(), author.driver.receipts), (2, 1));
    author.commit();
    assert_eq!((author.frames(), author.driver.receipts), (2, 51));
}

#[test]
fn a_stalled_disk_does_not_keep_writes_and_messages_from_the_peers() {
    let mut author = Author::new(true);
    author.write();
    author.pass(1);
    author.publish();
    author.write();
    assert_eq!(author.frames(), 2);
    author.pass(2_000);
    assert_eq!((author.frames(), author.node.records.writer.has_unsigned()), (3, false));
}

#[test]
fn writes_that_are_at_hand_together_share_a_frame() {
    let mut author = Author::new(true);
    author.driver.has_more = true;
    (0..50).for_each(|_| author.write());
    author.driver.has_more = false;
    author.node.sign_due(author.now, false, &mut author.driver);
    author.commit();
    assert_eq!((author.frames(), author.driver.receipts), (1, 50));
}

#[test]
fn a_lone_message_leaves_at_once_and_a_stream_of_them_in_batches() {
    let mut author = Author::new(true);
    for sent in 1..=100 {
        author.pass(1_500);
        author.publish();
        assert_eq!(author.frames(), sent);
    }
    for _ in 0..8_000 {
        author.pass(125);
        author.publish();
    }
    assert_eq!(author.frames(), 100 + 500);
}

#[test]
fn a_reader_does_not_wait_for_the_timer() {
    let mut author = Author::new(false);
    author.write();
    author.write();
    author.pass(1);
    let mark = author.node.mark();
    assert!(!author.node.shows(mark));
    author.node.sign_due(author.now, true, &mut author.driver);
    assert!(author.node.shows(mark));
}

#[test]
fn an_author_with_a_fast_disk_stays_within_the_rate_limit_of_its_peers() {
    let mut author = Author::new(true);
    let (mut at_peer, peer) = (Accounts::default(), PeerIx::new(1, 1));
    let rate = author.node.settings.rate_limit_per_peer;
    let mut written = 0;
    while author.now.mono < Time::from_ms(10_000) {
        written += 1;
        author.set(written % 100, 256);
        author.pass(400);
        author.commit();
        assert_eq!(author.driver.receipts, written as usize, "only the disk delays a write");
        for frame in author.driver.sent.drain(..) {
            assert!(at_peer.allows(peer, author.now.mono));
            at_peer.charge(peer, frame.len(), rate, author.now.mono);
        }
    }
    // The burst allowance, plus nine tenths of the rate.
    assert!((10_800..11_000).contains(&author.frames()), "{}", author.frames());
    assert_eq!(author.driver.changes, written as usize, "a watch reports each write once");
}

#[test]
fn deferred_writes_are_on_disk_at_once_and_reach_a_peer_without_repair() {
    for seed in 0..16 {
        let (mut author, mut rng) = (Author::new(true), Rng::new(seed));
        for _ in 0..200 {
            author.use_up_tokens();
            match rng.below(8) {
                0 => author.write(),
                1 => author.set(rng.below(6), rng.below(5_000)),
                2 | 3 => author.set(rng.below(6), rng.below(100)),
                4 => author.pass(rng.below(1_000).into()),
                _ => author.commit(),
            }
        }
        author.pass(100_000);
        author.node.sign_all(author.now, &mut author.driver);
        author.commit();
        assert!(author.is_complete(author.driver.sent.clone()), "{seed}");

        let receipts = author.driver.receipts;
        author.use_up_tokens();
        author.set(9, 1);
        author.commit();
        assert_eq!(author.driver.receipts, receipts + 1);
        assert!(author.is_complete(author.driver.disk.clone().into_values()), "{seed}");
        assert!(!author.is_complete(author.driver.sent.clone()), "{seed}");
        match seed % 3 {
            0 => author.pass(2_000),
            1 => author.call(),
            _ => author.node.stop(author.now, &mut author.driver),
        }
        assert!(author.is_complete(author.driver.sent.clone()), "{seed}");
        assert!(author.is_complete(author.driver.disk.clone().into_values()), "{seed}");
    }
}

#[test]
fn requests_after_each_write_do_not_take_an_author_beyond_its_budget() {
    let mut author = Author::new(true);
    author.use_up_tokens();
    let mut written = 0;
    while author.now.mono < Time::from_ms(1_000) {
        if author.driver.receipts == written {
            written += 1;
            (0..crate::pacer::CALL_DISCOUNT).for_each(|_| author.call());
            author.commit();
            author.write();
        }
        author.pass(100);
        author.commit();
    }
    // A frame and its requests cost 1.2 of the 909 tokens of a second; the debt adds a few.
    assert!((757..775).contains(&author.frames()), "{}", author.frames());
}

#[test]
fn each_write_takes_one_sync_although_a_deferred_one_is_stored_twice() {
    for writes in [1, 2] {
        let mut author = Author::new(true);
        author.use_up_tokens();
        (author.driver.syncs, author.driver.frames_with_repeats) = (0, 0);
        // The second write finds the disk busy, and shares the frame that repeats the first.
        (0..writes).for_each(|key| author.set(key, 1));
        assert_eq!((author.frames(), author.driver.syncs), (0, 1));
        author.pass(30_000);
        assert_eq!((author.frames(), author.driver.syncs), (1, writes as usize));
        assert_eq!(author.driver.frames_with_repeats, 1);
        assert_eq!(author.driver.receipts, 0);
        author.commit();
        assert_eq!(author.driver.receipts, writes as usize);
    }
}

#[test]
fn a_writer_waits_when_the_deferred_records_reach_their_limit() {
    let mut author = Author::new(true);
    author.use_up_tokens();
    for key in 0..10 {
        author.set(key, 900);
        author.commit();
    }
    assert_eq!(author.driver.receipts, 3);
    author.pass(2_000);
    author.commit();
    assert_eq!((author.frames(), author.driver.receipts), (1, 10));
}

#[test]
fn without_spare_tokens_a_frame_waits_for_the_timer_and_no_longer() {
    let mut author = Author::new(true);
    author.node.spend(author.now, 100 << 20);
    author.write();
    author.pass(1_998);
    assert_eq!(author.frames(), 0);
    author.pass(1);
    assert_eq!(author.frames(), 1);
}

#[test]
fn busy_links_slow_writers_down_and_do_not_stop_them() {
    let Author { mut node, mut driver, mut now, .. } = Author::new(false);
    let batch = node.settings.batch_size;
    driver.is_busy = true;
    let (key, text) = (Key::new(&b"k"[..]).unwrap(), Bytes::from_static(&[7; 256]));
    for n in 0..4 * batch as u64 {
        let (id, agent) = (WriteId(n), "");
        let write = Op::Set { key: key.clone(), value: text.clone(), ttl: None };
        let input = match n % 2 {
            0 => Input::Write(id, Scope::Mesh, agent, &write),
            _ => Input::Publish(id, Scope::Region, agent, &key, &text),
        };
        node.handle(now, input, &mut driver);
    }
    for _ in 1..100 {
        now.mono = now.mono + Duration::from_millis(1);
        node.handle(now, Input::Timeout, &mut driver);
        assert_eq!(driver.receipts, 2 * batch, "two frames are full");
    }
    now.mono = now.mono + Duration::from_millis(1);
    node.handle(now, Input::Timeout, &mut driver);
    assert_eq!(driver.receipts, 4 * batch, "the frames were signed all the same");
}

/// Writes 30 MB within half a second, or until the node holds back its receipts.
fn write_bulk(author: &mut Author) {
    for written in 0..500 {
        if written > author.driver.receipts + 10 {
            return;
        }
        author.set(0, 60_000);
        author.pass(1_000);
    }
}

#[test]
fn a_node_without_links_does_not_pace_its_writes() {
    let mut author = Author::new(false);
    let peer = author.node.peer(&NodeId([2; 32])).unwrap();
    author.handle(Input::LinkDown(peer));
    write_bulk(&mut author);
    assert_eq!(author.driver.receipts, 500);
}

#[test]
fn large_frames_get_the_bulk_discount() {
    let mut author = Author::new(false);
    write_bulk(&mut author);
    // At the full price, half of the burst would be 15 MB.
    assert_eq!(author.driver.receipts, 500);
}
