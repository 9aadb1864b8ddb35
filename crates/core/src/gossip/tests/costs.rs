//! The cost of answers to a peer.

use super::*;
use crate::time::cpu_time;

/// A node with 1,000 records of each author, with payloads of `len` bytes.
pub(in crate::gossip) fn side_with(authors: u8, len: usize) -> Side {
    let mut side = Side::new(1);
    for author in 0..authors {
        let key = Keypair::from_secret(&[author + 1; 32]);
        let mut chain = Chain::start(ScopeId::MESH, Incarnation(1), Default::default());
        for first in [16, 266, 516, 766] {
            let head = |slot| RecordHead::new(Slot(slot), Kind(99), Hlc::at(WallMs(1)));
            let records: Vec<_> =
                (first..first + 250).map(|slot| head(slot).encode(&vec![7; len])).collect();
            side.merge(&sign_frame(&mut chain, &records, &side.settings.mesh, &key));
        }
    }
    side.store.root();
    side
}

/// The first step of a session with `content` for the whole state and an unknown root.
fn first_step(session: u32, content: RangeContent) -> Message {
    let ranges = vec![Range { prefix: Prefix::ROOT, content }];
    Message::Ranges(Ranges { scope: ScopeId::MESH, session, step: 0, root: 1, ranges })
}

#[test]
fn the_cost_of_an_answer_does_not_depend_on_the_size_of_the_state() {
    // The list is truncated and lacks nothing, and the digests agree although the roots do not.
    let cost = |authors| {
        let mut side = side_with(authors, 1);
        let listed = side.store.items(Prefix::ROOT).take(Ranges::MAX_ITEMS).map(|i| i.listed);
        let list = RangeContent::Items { answer: true, items: listed.collect() };
        let digests = RangeContent::Branches(Box::new(side.store.children(Prefix::ROOT)));
        let mut ask = |content: &RangeContent| {
            side.later(MAX_AGE);
            let question = first_step(7, content.clone());
            let start = cpu_time();
            assert_eq!(side.take(peer(0), &question), Ok(()));
            cpu_time() - start
        };
        (0..5).map(|_| ask(&list) + ask(&digests)).min()
    };
    let small = cost(2);
    let large = cost(50);
    assert!(large < small.map(|cost| 10 * cost), "{small:?} and {large:?}");
}

#[test]
fn a_peer_pays_for_each_of_many_small_records() {
    let mut side = side_with(3, 1_000);
    let nothing = RangeContent::Branches(Box::new([Summary::default(); 16]));
    let mut sent = 0;
    for session in 0..100 {
        assert_eq!(side.take(peer(0), &first_step(session, nothing.clone())), Ok(()));
        sent += side.wire.sent.drain(..).map(|(_, message)| message.encode().len()).sum::<usize>();
        side.later(Duration::from_millis(100));
    }
    // A record of 1,000 bytes costs 1/33 of a token for its bytes, and 1/64 for its merge.
    let second = 21_000_000;
    assert!((5 * second..12 * second).contains(&sent), "{sent} bytes in 10 s");
}

/// The MiB that `peers` get together if they ask for everything for 2 s.
fn discounted_mebibytes(peers: usize) -> usize {
    let mut side = Side::new(1);
    let key = Keypair::from_secret(&[9; 32]);
    let mut chain = Chain::start(ScopeId::MESH, Incarnation(1), Default::default());
    for slot in Slot::LARGE.take(40) {
        let record = RecordHead::new(Slot(slot), Kind(99), Hlc::at(WallMs(1))).encode(&[7; 60_000]);
        side.merge(&sign_frame(&mut chain, &[record], &side.settings.mesh, &key));
    }

    let nothing = RangeContent::Branches(Box::new([Summary::default(); 16]));
    let mut sent = 0;
    for session in 0..100 {
        for from in 0..peers {
            assert_eq!(side.take(peer(from), &first_step(session, nothing.clone())), Ok(()));
        }
        sent += side.wire.sent.drain(..).map(|(_, message)| message.encode().len()).sum::<usize>();
        side.later(Duration::from_millis(20));
    }
    sent >> 20
}

#[test]
fn all_peers_share_one_budget_for_the_bulk_discount() {
    // 31 MiB a second, and a burst of 1 s.
    let one = discounted_mebibytes(1);
    assert!((85..100).contains(&one), "{one} MiB");

    // The same with a burst of 2 s, and at most 10 MiB for each peer at the full price.
    let eight = discounted_mebibytes(8);
    assert!((120..210).contains(&eight), "{eight} MiB");
}
