//! The laws of merging, for records with and without a lineage, also from a hostile author who
//! chooses floors and ranks at random.

use super::*;
use crate::rng::Rng;
use crate::sized;

const STARTS: u32 = 3;

fn any_age(rng: &mut Rng) -> Age {
    (Incarnation(10 + u64::from(rng.below(STARTS + 1))), Seq(rng.below(8).into()))
}

fn any_record(rng: &mut Rng) -> Vec<u8> {
    let key = [b'k', rng.below(3) as u8];
    let (kind, payload) = match rng.below(6) {
        0 => (Kind::MAX, Payload { key: &key, body: Body::Max(1) }.encode()),
        1 => (Kind::CLEAR_MAX, [&[2], &key[..]].concat()),
        2 => (Kind(200), key.to_vec()),
        _ => (Kind::LWW, Payload { key: &key, body: Body::Lww(b"v") }.encode()),
    };

    let mut lineage = None;
    if rng.below(5) > 0 {
        let floor = if rng.below(3) == 0 { any_age(rng) } else { Age::default() };
        let rank = (rng.below(3) == 0).then(|| any_age(rng));
        lineage = Some(Lineage { floor, rank });
    }

    let head = RecordHead::new(Slot(16 + rng.below(2) as u16), kind, hlc(0));
    RecordHead { tombstone: rng.below(4) == 0, ..head }.with_lineage(lineage).encode(&payload)
}

/// The frames of an author that may raise the floor of its headers, and may fork one start.
fn any_messages(rng: &mut Rng) -> Vec<Bytes> {
    let mut messages = Vec::new();
    let mut floor = Age::default();

    for start in 10..10 + u64::from(STARTS) {
        let mut chain = Chain::start(ScopeId::MESH, Incarnation(start), floor);
        for _ in 0..3 {
            if rng.below(20) == 0 {
                chain.floor = (chain.incarnation, chain.next);
            }
            let mut fork = chain.clone();
            let records = Vec::from_iter((0..=rng.below(3)).map(|_| any_record(rng)));
            let signed = frame(&mut chain, &keys(0), &records);
            messages.push(signed.bytes().clone());

            if start == 10 && rng.below(20) == 0 {
                let other = frame(&mut fork, &keys(0), &[lww(99, 0, 0)]);
                messages.push(write_head(signed.header(), Some(other.header())));
            }
        }
        floor = chain.floor;
    }
    messages
}

/// A replica that has got these messages. A large one has an index.
fn replica(messages: &[Bytes], is_large: bool) -> Store {
    let mut store = store();
    if is_large {
        merge(&mut store, &filled(&mut chain(1), &keys(1), 16..40));
    }
    for message in messages {
        let _ = deliver(&mut store, message);
    }
    audit(&mut store);
    store
}

fn merged(mut into: Store, from: &Store) -> Store {
    repair(from, &mut into, false);
    audit(&mut into);
    into
}

#[test]
fn merging_is_commutative_associative_and_idempotent() {
    for seed in 0..sized(150, 10_000) {
        let mut rng = Rng::new(seed);
        let messages = any_messages(&mut rng);
        let chosen = [(); 3].map(|()| {
            let count = rng.below(7);
            Vec::from_iter(
                (0..count).map(|_| messages[rng.below(messages.len() as u32) as usize].clone()),
            )
        });
        let is_large = seed.is_multiple_of(3);
        let [a, b, c] = chosen.each_ref().map(|messages| || replica(messages, is_large));

        assert_eq!(merged(a(), &a()).root(), a().root(), "seed {seed}");
        assert_eq!(merged(a(), &b()).root(), merged(b(), &a()).root(), "seed {seed}");
        let all = merged(merged(a(), &b()), &c()).root();
        assert_eq!(merged(a(), &merged(b(), &c())).root(), all, "seed {seed}");
        assert_eq!(replica(&chosen.concat(), is_large).root(), all, "seed {seed}");
    }
}

fn value(key: u8, lineage: Lineage) -> Vec<u8> {
    let head = RecordHead::new(Slot(16), Kind::LWW, hlc(0)).with_lineage(Some(lineage));
    head.encode(&Payload { key: &[key], body: Body::Lww(b"v") }.encode())
}

fn keys_in(store: &Store) -> Vec<u8> {
    store.keys(b"").into_iter().map(|(key, _)| key.as_bytes()[0]).collect()
}

#[test]
fn a_slot_keeps_two_subjects_until_a_floor_or_a_record_without_a_lineage_ends_them() {
    let mut store = store();
    let mut write = |start: u64, record: Vec<u8>| {
        merge(&mut store, &frame(&mut chain(start), &keys(0), &[record]));
        audit(&mut store);
        keys_in(&store)
    };
    let above = |start| Lineage { floor: (Incarnation(start), Seq(1)), rank: None };

    assert_eq!(write(1, value(b'a', Lineage::default())), b"a");
    assert_eq!(write(2, value(b'b', Lineage::default())), b"ab");
    assert_eq!(write(3, value(b'a', Lineage::default())), b"ab");
    assert_eq!(write(4, value(b'c', Lineage::default())), b"ac", "the third is the oldest");
    assert_eq!(write(5, value(b'd', above(3))), b"cd");
    assert_eq!(write(6, lww(16, 0, 0)), b"k");
    assert_eq!(write(7, value(b'e', Lineage::default())), b"ek");
}

#[test]
fn a_purge_whose_records_all_rank_below_its_floor_reaches_every_replica_or_none() {
    let earlier = frame(&mut chain(1), &keys(0), &[value(b'a', Lineage::default())]);
    let mut purging = Chain::start(ScopeId::MESH, Incarnation(2), (Incarnation(2), Seq(0)));
    let rewrite = Lineage { rank: Some((Incarnation(1), Seq(0))), ..Lineage::default() };
    let purge = frame(&mut purging, &keys(0), &[value(b'a', rewrite)]);

    let mut first = replica(&[earlier.bytes().clone(), purge.bytes().clone()], false);
    let mut second = merged(replica(&[earlier.bytes().clone()], false), &first);
    assert_eq!(first.root(), second.root());
}
