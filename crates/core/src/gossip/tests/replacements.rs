//! A node that catches up shows a key at all times, unless somebody has deleted it.

use super::*;
use crate::crdt::Key;
use crate::crdt::value::{Body, Payload};

const KEYS: u16 = 100;

/// An author that signs each record in a frame of its own.
struct Writer {
    keypair: Keypair,
    chain: Chain,
}

impl Writer {
    fn new(number: u8) -> Self {
        let chain = Chain::start(ScopeId::MESH, Incarnation(1), Default::default());
        Writer { keypair: Keypair::from_secret(&[number + 1; 32]), chain }
    }

    /// Writes each key with the timestamp `time`, into the slots from `first` on. An empty `value`
    /// empties the slots.
    fn write(&mut self, sides: &mut [&mut Side], first: u16, time: u64, value: &[u8]) {
        for number in 0..KEYS {
            let head = RecordHead::new(Slot(first + number), Kind::LWW, Hlc::at(WallMs(time)));
            let head = RecordHead { tombstone: value.is_empty(), ..head };
            let payload = Payload { key: key(number).as_bytes(), body: Body::Lww(value) }.encode();

            let mesh = sides[0].settings.mesh;
            let frame = sign_frame(&mut self.chain, &[head.encode(&payload)], &mesh, &self.keypair);
            for side in sides.iter_mut() {
                side.merge(&frame);
            }
        }
    }
}

fn key(number: u16) -> Key {
    Key::try_from(format!("key-{number}").as_str()).unwrap()
}

/// Delivers what `source` has sent, and reads all keys after each message. Returns the bytes.
fn deliver(source: &mut Side, behind: &mut Side, shows_all_keys: bool) -> usize {
    let mut len = 0;
    while let Some((_, message)) = source.wire.sent.pop_front() {
        len += message.encode().len();
        behind.take(peer(0), &message).unwrap();

        if shows_all_keys {
            for key in (0..KEYS).map(key) {
                assert!(behind.store.get(&key, behind.now.wall).is_some(), "{key} is missing");
            }
        }
    }
    len
}

/// Runs sessions until both have the same records. Returns the bytes that `source` has sent.
fn catch_up(source: &mut Side, behind: &mut Side, shows_all_keys: bool) -> usize {
    let mut len = 0;
    for _ in 0..2 * KEYS {
        if source.store.root() == behind.store.root() {
            return len;
        }

        behind.start();
        while let Some((_, message)) = behind.wire.sent.pop_front() {
            source.take(peer(0), &message).unwrap();
            len += deliver(source, behind, shows_all_keys);
        }
        source.later(MAX_AGE);
        behind.later(MAX_AGE);
    }
    panic!("the sessions make no progress");
}

/// A source whose values have moved to large slots, and a node that has missed that.
fn with_moved_values(len: usize) -> (Side, Side) {
    let (mut source, mut behind, mut author) = (Side::new(1), Side::new(2), Writer::new(0));
    author.write(&mut [&mut source, &mut behind], Slot::SMALL.start, 1, b"short");
    author.write(&mut [&mut source], Slot::SMALL.start, 1, b"");
    author.write(&mut [&mut source], Slot::LARGE.start, 2, &vec![7; len]);
    (source, behind)
}

#[test]
fn a_session_never_hides_a_value_that_has_moved_to_a_larger_slot() {
    // The longer values need several sessions.
    for len in [2_000, 60_000] {
        let (mut source, mut behind) = with_moved_values(len);
        catch_up(&mut source, &mut behind, true);
    }
}

#[test]
fn values_that_a_peer_has_already_do_not_use_up_the_budget_of_each_session() {
    let (mut source, mut behind) = with_moved_values(64_000);
    for entry in Vec::from_iter(source.store.all_entries()) {
        if !source.store.is_deletion(entry) {
            let message = source.store.export(&[entry], usize::MAX).messages.remove(0);
            behind.merge_bytes(&message).unwrap();
        }
    }

    catch_up(&mut source, &mut behind, true);
}

#[test]
fn requested_frames_never_hide_a_value_that_has_moved() {
    let (mut source, mut behind) = with_moved_values(2_000);
    let frames = source.store.all_entries().filter_map(|entry| source.store.frame_ref(entry));
    let frames = Vec::from_iter(frames);

    let (gossip, mut context) = source.context();
    gossip.on_want(&mut context, peer(0), &frames);
    deliver(&mut source, &mut behind, true);
    assert_eq!(behind.store.get(&key(0), behind.now.wall).unwrap().value.len(), 2_000);
}

#[test]
fn a_node_that_returns_after_the_retention_shows_its_own_value_until_it_has_the_newest() {
    let (mut source, mut laptop) = (Side::new(1), Side::new(2));
    let [mut of_laptop, mut second, mut third] = [0, 1, 2].map(Writer::new);
    of_laptop.write(&mut [&mut source, &mut laptop], Slot::SMALL.start, 1, b"of the laptop");
    second.write(&mut [&mut source], Slot::SMALL.start, 2, b"");
    third.write(&mut [&mut source], Slot::SMALL.start, 3, b"newest");

    catch_up(&mut source, &mut laptop, true);
}

#[test]
fn a_new_member_gets_a_value_once_however_many_authors_have_dropped_theirs() {
    const LEN: usize = 60_000;
    let mut source = Side::new(1);
    for author in 1..6 {
        Writer::new(author).write(&mut [&mut source], Slot::SMALL.start, 1, b"");
    }
    Writer::new(0).write(&mut [&mut source], Slot::LARGE.start, 2, &vec![7; LEN]);

    let sent = catch_up(&mut source, &mut Side::new(2), false);
    assert!(sent < usize::from(KEYS) * LEN * 11 / 10, "{sent} bytes");
}
