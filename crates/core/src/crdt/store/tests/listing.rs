//! Listings skip dead keys, and never one that has a value.

use super::*;
use crate::crdt::Key;
use crate::rng::Rng;

/// The keys that have a value, and how many were looked at in each step.
fn list(store: &mut Store, now: WallMs) -> (Vec<Key>, Vec<usize>) {
    let mut found = Vec::new();
    let mut steps = Vec::new();
    let mut after = Vec::new();
    loop {
        let mut visits = 0;
        let resume = store.scan_keys((b"", &after), now, &mut |store, key, kind| {
            visits += 1;
            let has_value = store.read(kind, key, now).is_some();
            if has_value {
                found.push(key.clone());
            }
            Some(has_value)
        });
        steps.push(visits);
        let Some(resume) = resume else { return (found, steps) };
        after = resume.as_bytes().to_vec();
    }
}

fn register(head: RecordHead, key: u16) -> Vec<u8> {
    head.encode(&Payload { key: &key.to_be_bytes(), body: Body::Lww(b"v") }.encode())
}

#[test]
fn dead_keys_are_read_once_and_in_bounded_steps() {
    let mut store = store();
    let mut chain = chain(1);
    let expiring =
        |slot| RecordHead { ttl_ds: 1, ..RecordHead::new(Slot(slot), Kind::LWW, hlc(0)) };
    for records in Vec::from_iter((17..5_017).map(|it| register(expiring(it), it))).chunks(250) {
        merge(&mut store, &frame(&mut chain, &keys(0), records));
    }
    merge(&mut store, &filled(&mut chain, &keys(0), [16]));

    assert_eq!(list(&mut store, WallMs(2_000)).1, [4_096, 905]);
    assert_eq!(list(&mut store, WallMs(2_000)).1, [1]);
    assert_eq!(store.keys(b"").len(), 5_001);
}

#[test]
fn a_dead_key_is_listed_again_whenever_it_gets_a_value() {
    for seed in 0..30 {
        let mut rng = Rng::new(seed);
        let mut store = store();
        merge(&mut store, &filled(&mut chain(1), &keys(2), 16..40));
        let mut chains = [chain(1), chain(1)];

        for step in 0..100 {
            let who = rng.below(2) as u8;
            let head = RecordHead::new(Slot(16 + rng.below(4) as u16), Kind::LWW, hlc(step));
            let mut erasure = erasures::Erasure::new(keys(1 - who).node_id(), head.slot.into());
            erasure.ages.insert(head.slot.into(), (Incarnation(1), Seq(step)));
            let record = match rng.below(6) {
                0 => RecordHead { kind: Kind::ERASURE, ..head }.encode(&erasure.encode()),
                1 | 2 => register(RecordHead { tombstone: true, ..head }, rng.below(3) as u16),
                _ => register(RecordHead { ttl_ds: rng.below(2), ..head }, rng.below(3) as u16),
            };
            merge(&mut store, &frame(&mut chains[usize::from(who)], &keys(who), &[record]));
            let access = if rng.below(8) == 0 { Access::Frozen } else { Access::ALL };
            store.set_access(&keys(who).node_id(), &access, &mut |_, _| ());

            // The clock also goes back.
            let now = WallMs(if rng.below(10) == 0 { 1_000 } else { 2_000 });
            let mut expected = Vec::from_iter(store.keys(b"").into_iter().map(|(key, _)| key));
            expected.retain(|key| store.get(key, now).is_some());
            let candidates = Vec::from_iter(store.live_keys_after(b"", b"", now).map(|it| it.0));
            assert!(expected.iter().all(|key| candidates.contains(key)), "seed {seed}");
            assert_eq!(list(&mut store, now).0, expected, "seed {seed}");
        }
    }
}
