//! Limits for the memory that an author can use, whatever it signs.

use core::time::Duration;

use super::*;
use crate::codec::Writer;
use crate::crdt::store::index::MAX_CHANGES;
use crate::frame::{FrameRef, write_proof};
use crate::time::cpu_time;

/// The bytes on the heap for one author.
fn heap(store: &Store, who: &Keypair) -> usize {
    let author = &store.authors[store.find_author(&who.node_id()).unwrap() as usize];
    let frames = author.frames.iter().map(|&f| {
        let state = &store.frames[f as usize];
        crate::frame::header::HEADER_LEN
            + 32 * state.tree().map_or(0, <[Hash]>::len)
            + state.reserved()
    });
    let entries = store.entries_by(&who.node_id()).into_iter().map(|ix| {
        let e = &store.entries[ix as usize];
        e.bytes().len() + 32 * e.path.as_ref().map_or(0, |path| path.len())
    });
    frames.sum::<usize>() + entries.sum::<usize>()
}

#[test]
fn an_author_cannot_exceed_its_slots() {
    let mut chain = chain(1);
    let who = keys(0);
    let mut store = store();
    for round in 0..6u64 {
        let records: Vec<_> = (0..64).map(|slot| lww(slot, slot as u8, round)).collect();
        for some in records.chunks(1 + 9 * round as usize) {
            merge(&mut store, &frame(&mut chain, &who, some));
        }
        audit(&mut store);
        assert_eq!(store.len(), 64 + 1);
        assert!(store.frames.len() <= 64 + NEWEST);
    }
    let beyond = frame(&mut chain, &who, &[lww(Slot::END, 1, 1)]);
    assert_eq!(deliver(&mut store, beyond.bytes()), Err(Refused::SlotLimit));
}

#[test]
fn a_single_live_record_keeps_its_path_and_no_tree() {
    let settings = settings();
    let who = keys(0);
    let all: Vec<_> = (16..272).map(|slot| lww(slot, 1, 0)).collect();
    // The last record stays live: it is older than the frame that overwrote the others, or newer,
    // or the frame itself overwrote them.
    let outlived = |store: &mut Store, chain: &mut Chain| {
        merge(store, &sign_frame(chain, &all, &settings.mesh, &who));
        merge(store, &sign_frame(chain, &all[..255], &settings.mesh, &who));
    };
    let late = |store: &mut Store, chain: &mut Chain| {
        let first = sign_frame(chain, &all, &settings.mesh, &who);
        merge(store, &sign_frame(chain, &all[..255], &settings.mesh, &who));
        merge(store, &first);
    };
    let replaced_inside = |store: &mut Store, chain: &mut Chain| {
        let same: Vec<_> = (0..256).map(|n| lww(16, 1, n)).collect();
        merge(store, &sign_frame(chain, &same, &settings.mesh, &who));
    };
    type Way<'a> = &'a dyn Fn(&mut Store, &mut Chain);
    for way in [&outlived as Way<'_>, &late, &replaced_inside] {
        let mut store = Store::new(Arc::clone(&settings), ScopeId::MESH, 7);
        way(&mut store, &mut chain(1));
        audit(&mut store);
        let first = FrameRef::of(&store.frames[store.authors[0].frames[0] as usize].header.fields);
        let [lives] = store.entries_of_frame(&first)[..] else { panic!("one record is live") };
        let e = &store.entries[lives as usize];
        let state = &store.frames[e.frame as usize];
        assert_eq!(e.path.as_ref().map(|path| path.len()), Some(8));
        assert!(state.tree().is_none() && state.reserved() <= 24, "{}", state.reserved());
    }
}

#[test]
fn frames_without_live_records_keep_only_their_headers() {
    let settings = settings();
    let mut chain = chain(1);
    let who = keys(0);
    let all: Vec<_> = (16..272).map(|slot| lww(slot, 1, 0)).collect();
    let mut frames: Vec<_> =
        (0..12).map(|_| sign_frame(&mut chain, &all, &settings.mesh, &who)).collect();
    let mut stores = [7, 8].map(|seed| Store::new(Arc::clone(&settings), ScopeId::MESH, seed));
    for store in &mut stores {
        merge_all(store, &frames);
        frames.reverse();
        audit(store);
        assert_eq!((store.len(), store.frames.len()), (256 + 1, NEWEST));
        let records = 256 * all[0].len();
        assert!(heap(store, &who) <= NEWEST * 216 + records + 256 * (2 * 32 + 8));
    }
}

#[test]
fn a_proof_reserves_memory_for_its_own_records_only() {
    let mut chain = chain(1);
    let who = keys(0);
    let records: Vec<_> = (0..256).map(|n| lww(16, 1, n)).collect();
    let v = frame(&mut chain, &who, &records);
    let ids: Vec<Hash> = v.leaves().iter().map(|leaf| leaf.id).collect();
    let path = &merkle::paths(&ids, &[255])[0];
    let proof = write_proof(v.header(), &[(255, path, &records[255])]);
    let mut claims = proof.to_vec();
    claims[1 + 216..][..2].copy_from_slice(&256u16.to_le_bytes());
    assert!(Unverified::read(&claims.into()).is_err());
    let mut store = store();
    deliver(&mut store, &proof).unwrap();
    assert!(heap(&store, &who) <= 216 + 8 * 32 + records[255].len() + 16);
    // All records are proven at once, and only the newest one is not stale.
    let paths = merkle::paths(&ids, &(0..256).collect::<Vec<_>>());
    let parts: Vec<_> = (0..256).map(|i| (i as u16, &paths[i][..], &records[i][..])).collect();
    let mut store = super::store();
    deliver(&mut store, &write_proof(v.header(), &parts)).unwrap();
    assert!(heap(&store, &who) <= 216 + 8 * 32 + records[255].len() + 16);
    audit(&mut store);
}

#[test]
fn a_convicted_identity_leaves_one_entry() {
    let who = keys(0);
    let mut stores = [store(), store()];
    let forks: Vec<[Verified; 2]> = (1..=5)
        .map(|i| [1, 2].map(|n| frame(&mut chain(i), &who, &[lww(16, 1, n), lww(17, 2, n)])))
        .collect();
    let proof = |pair: &[Verified; 2]| write_head(pair[0].header(), Some(pair[1].header()));
    for (n, pair) in forks.iter().enumerate() {
        let merged = deliver(&mut stores[0], &proof(pair));
        assert_eq!(matches!(merged, Ok(Some(_))), n < 3);
        assert_eq!(stores[0].len(), [1, 2, 1, 1, 1][n]);
        audit(&mut stores[0]);
    }
    let live = filled(&mut chain(9), &who, 0..40);
    merge(&mut stores[1], &live);
    for pair in forks.iter().rev() {
        let _ = deliver(&mut stores[1], &proof(pair));
        audit(&mut stores[1]);
    }
    assert_eq!(deliver(&mut stores[0], live.bytes()), Err(Refused::Convicted));
    let [a, b] = &mut stores;
    assert_eq!(a.root(), b.root(), "the incarnations do not matter");
    assert_eq!((a.frames.len(), b.frames.len(), b.len()), (0, 0, 1));
    // The entry is exported with proofs that convict the identity again.
    let mut third = store();
    repair(b, &mut third, true);
    assert_eq!(third.root(), b.root());
}

#[test]
fn each_conviction_is_exported_with_its_own_proof() {
    let mut from = store();
    for n in 0..20 {
        for incarnation in 1..=2 {
            let pair = [1, 2].map(|v| frame(&mut chain(incarnation), &keys(n), &[lww(16, 1, v)]));
            let _ = deliver(&mut from, &write_head(pair[0].header(), Some(pair[1].header())));
        }
    }
    let all: Vec<EntryIx> = from.all_entries().collect();
    assert_eq!(all.len(), 40);
    let out = from.export(&all, ALL);
    assert_eq!((out.messages.len(), out.left_out), (40, 0));
    let out = from.export(&all, 1_000);
    assert_eq!((out.messages.len(), out.left_out), (3, 37));
    audit(&mut from);
}

#[test]
fn extreme_floors_and_sequence_numbers_are_handled() {
    let who = keys(0);
    let mut store = store();
    let top = u64::MAX - 2;
    let mut last = Chain { next: Seq(top), last_root: [1; 32], ..chain(u64::MAX) };
    last.floor = (last.incarnation, Seq(top));
    merge(&mut store, &filled(&mut chain(1), &who, 16..20));
    let v = frame(&mut last, &who, &[lww(16, 1, 1), lww(17, 1, 1)]);
    deliver(&mut store, v.bytes()).unwrap();
    audit(&mut store);
    assert_eq!(state(&store).len(), 2);
    assert_eq!(
        deliver(&mut store, filled(&mut chain(1), &who, [18]).bytes()),
        Err(Refused::Floored)
    );
    let mut w = Writer::default();
    w.u8(Tag::Head as u8);
    v.header().write(&mut w);
    assert_eq!(deliver(&mut store, &w.into_vec().into()), Ok(None));
}

/// This holds even if nobody asks for a root.
#[test]
fn the_number_of_waiting_changes_is_bounded() {
    let settings = settings();
    let mut store = Store::new(Arc::clone(&settings), ScopeId::MESH, 7);
    let mut writers: Vec<_> = (0..5).map(|n| (chain(1), keys(n))).collect();
    for round in 0..2 {
        for (chain, who) in &mut writers {
            for first in [0, 256, 512, 768] {
                let records: Vec<_> = (first..first + 256).map(|s| lww(s, 1, round)).collect();
                merge(&mut store, &sign_frame(chain, &records, &settings.mesh, who));
                let waiting = store.index.as_ref().map_or(0, |index| index.waiting());
                assert!(waiting < MAX_CHANGES);
            }
        }
    }
    assert_eq!(store.len(), 5 * 1_024 + 5);
    audit_digests(&mut store);
}

#[test]
fn an_old_frame_can_overwrite_its_own_last_live_record() {
    let who = keys(0);
    let mut chain = chain(1);
    let mut store = store();
    let records = [lww(20, 1, 1), lww(20, 1, 2)];
    let old = frame(&mut chain, &who, &records);
    for _ in 0..2 * NEWEST {
        merge(&mut store, &filled(&mut chain, &who, [30]));
    }
    let ids: Vec<Hash> = old.leaves().iter().map(|leaf| leaf.id).collect();
    let paths = merkle::paths(&ids, &[0, 1]);
    for (index, path) in (0..).zip(&paths) {
        let record = &records[usize::from(index)][..];
        let proof = crate::frame::write_proof(old.header(), &[(index, path, record)]);
        let merged = deliver(&mut store, &proof).unwrap().unwrap();
        assert_eq!(merged.won, 1);
        audit(&mut store);
    }
    assert_eq!(state(&store)[&(who.node_id(), Slot(20))].1, Seq(1));
}

#[test]
fn dropping_an_author_removes_everything_of_it() {
    let gone = keys(0);
    let stays = keys(1);
    let kept = filled(&mut chain(1), &stays, 0..30);
    let forks = [1, 2].map(|n| frame(&mut chain(1), &gone, &[lww(16, 1, n)]));
    let later = filled(&mut chain(5), &gone, 0..20);
    let mut clean = store();
    merge(&mut clean, &kept);
    let histories: [&[&Verified]; 4] =
        [&[], &[&later], &[&forks[0], &forks[1]], &[&forks[0], &forks[1], &later]];
    for history in histories {
        let mut store = store();
        merge(&mut store, &kept);
        merge_all(&mut store, history.iter().copied());
        let mut reported = 0;
        store.drop_up_to(&gone.node_id(), Incarnation(u64::MAX), &mut |_, _| reported += 1);
        assert_eq!(
            reported > 0,
            history.iter().any(|v| v.leaves().len() > 1),
            "the removed keys are reported"
        );
        assert_eq!(store.root(), clean.root());
        assert_eq!(store.len(), clean.len());
    }
}

#[test]
fn replacing_a_record_takes_the_same_time_if_many_share_its_key() {
    let settings = settings();
    // The fastest of four turns, in each of which all 16,000 records get another key.
    let cost = |key: fn(u16, u8) -> u8| {
        let mut store = Store::new(Arc::clone(&settings), ScopeId::MESH, 7);
        let mut writers: Vec<_> = (0..16).map(|n| (chain(1), keys(n))).collect();
        let mut turn = |turn| {
            let mut spent = Duration::ZERO;
            for (chain, who) in &mut writers {
                for first in [0, 250, 500, 750] {
                    let records: Vec<_> =
                        (first..first + 250).map(|slot| lww(slot, key(slot, turn), 0)).collect();
                    let frame = sign_frame(chain, &records, &settings.mesh, who);
                    let start = cpu_time();
                    merge(&mut store, &frame);
                    spent += cpu_time() - start;
                }
            }
            spent
        };
        turn(0);
        (1..5).map(turn).min()
    };
    let one_key = cost(|_, turn| turn);
    let many_keys = cost(|slot, turn| (slot as u8).wrapping_add(turn));
    assert!(one_key < many_keys.map(|cost| 5 * cost), "{one_key:?} and {many_keys:?}");
}

#[test]
fn a_small_frame_of_new_records_keeps_no_hashes_and_still_proves_each() {
    let mut chain = chain(1);
    let who = keys(0);
    let records: Vec<_> = (16..24).map(|slot| lww(slot, 1, 0)).collect();
    let mut from = store();
    merge(&mut from, &frame(&mut chain, &who, &records));
    assert_eq!(heap(&from, &who), 216 + 8 * (records[0].len() + 8));

    for slot in 16..24 {
        let proof = from.export_alone(from.entry_at(&who.node_id(), Slot(23)).unwrap()).unwrap();
        assert!(deliver(&mut store(), &proof).is_ok());
        merge(&mut from, &frame(&mut chain, &who, &[lww(slot, 1, 1)]));
        audit(&mut from);
    }
}

#[test]
fn a_key_leaves_the_index_with_its_last_record() {
    let mut chain = chain(1);
    let who = keys(0);
    let mut store = store();
    let records: Vec<_> = (16..40).map(|slot| lww(slot, 1, 0)).collect();
    merge(&mut store, &frame(&mut chain, &who, &records));

    for slot in 16..40 {
        merge(&mut store, &frame(&mut chain, &who, &[lww(slot, 2, 0)]));
        let listed = store.stored_keys_after(b"k", b"").count();
        assert_eq!(listed, if slot < 39 { 2 } else { 1 });
    }
}
