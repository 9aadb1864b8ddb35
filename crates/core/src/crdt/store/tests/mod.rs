//! The store is compared with a model that is calculated from everything that was ever signed.
//!
//! ```text
//!   authors --sign--> messages --knows, verify, merge--> replicas --audit
//!                        `------> model: what every replica must hold in the end
//! ```

mod bounds;
mod denials;
mod departed;
mod digests;
mod knows;
mod laws;
mod lineages;
mod listing;
mod proofs;
mod script;

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use super::index::root_of;
use super::*;
use crate::config::Config;
use crate::crdt::value::{Body, Payload};
use crate::digest::{Prefix, Summary};
use crate::frame::{Chain, Job, RecordHead, merkle, sign_frame, verify, write_head};
use crate::identity::{Keypair, Seq, Signer as _};
use crate::time::{Hlc, WallMs};

/// No budget.
const ALL: usize = usize::MAX;

fn settings() -> Arc<Settings> {
    Settings::new(Config::default()).unwrap()
}

fn store() -> Store {
    Store::new(settings(), ScopeId::MESH, 7)
}

fn keys(n: u8) -> Keypair {
    Keypair::from_secret(&[n + 1; 32])
}

fn chain(incarnation: u64) -> Chain {
    Chain::start(ScopeId::MESH, Incarnation(incarnation), Default::default())
}

fn hlc(n: u64) -> Hlc {
    Hlc::at(WallMs(1_000 + n))
}

/// A register with this key in `slot`.
fn lww(slot: u16, key: u8, value: u64) -> Vec<u8> {
    let value = value.to_le_bytes();
    let payload = Payload { key: &[b'k', key], body: Body::Lww(&value) }.encode();
    RecordHead::new(Slot(slot), Kind::LWW, hlc(u64::from(key))).encode(&payload)
}

/// The next frame of `chain`.
fn frame(chain: &mut Chain, who: &Keypair, records: &[Vec<u8>]) -> Verified {
    sign_frame(chain, records, &settings().mesh, who)
}

/// One record in each of `slots`.
fn filled(chain: &mut Chain, who: &Keypair, slots: impl IntoIterator<Item = u16>) -> Verified {
    let seq = chain.next.0;
    let records: Vec<_> = slots.into_iter().map(|slot| lww(slot, slot as u8, seq)).collect();
    frame(chain, who, &records)
}

fn open(store: &Store, bytes: &Bytes) -> Result<Verified, Refused> {
    let settings = &store.settings;
    verify(Job::new(Unverified::read(bytes)?, settings.mesh))
}

/// Merges a message. Returns `None` if it is refused.
fn merge(store: &mut Store, v: &Verified) -> Option<Merged> {
    store.merge(v, &mut Vec::new(), &mut |_, _| ()).ok()
}

fn knows(store: &Store, bytes: &Bytes) -> Result<Known, Refused> {
    store.knows(&Unverified::read(bytes).unwrap())
}

/// Handles a message as a node does. Returns `Ok(None)` for a duplicate.
fn deliver(store: &mut Store, bytes: &Bytes) -> Result<Option<Merged>, Refused> {
    let message = Unverified::read(bytes)?;
    let known = store.knows(&message)?;
    let job = Job::new(message, store.settings.mesh);
    let verified = match known {
        Known::Duplicate => return Ok(None),
        Known::Header(header) => verify(job.with_known_header(&header))?,
        Known::Nothing => verify(job)?,
    };
    store.merge(&verified, &mut Vec::new(), &mut |_, _| ()).map(Some)
}

/// Sends all entries, or only convictions and denials, from one replica to another.
fn repair(from: &Store, to: &mut Store, convictions_only: bool) {
    let wanted = |ix: &EntryIx| !convictions_only || from.entries[*ix as usize].is_marker();
    let entries: Vec<EntryIx> = from.all_entries().filter(wanted).collect();
    for message in from.export(&entries, ALL).messages {
        let _ = deliver(to, &message);
    }
}

fn merge_all<'a>(store: &mut Store, all: impl IntoIterator<Item = &'a Verified>) {
    for v in all {
        merge(store, v);
    }
}

fn deliver_all(store: &mut Store, messages: &[Bytes]) {
    for message in messages {
        deliver(store, message).unwrap();
    }
}

/// All records, by author and slot.
type State = BTreeMap<(NodeId, Slot), (Incarnation, Seq, Hash, Vec<u8>)>;

fn state(store: &Store) -> State {
    let live_records = store.all_entries().filter_map(|ix| store.live_record(ix));
    live_records
        .map(|c| {
            let bytes = c.record.head.encode(c.record.payload);
            ((c.author, c.record.head.slot), (c.incarnation, c.seq, c.id, bytes))
        })
        .collect()
}

/// Asserts the invariants of a store.
fn audit(store: &mut Store) {
    let records = audit_frames(store);
    audit_heads_and_markers(store, records);
    audit_index(store);
    audit_digests(store);
}

/// Asserts that frames and live records refer to each other, and that each live record can be
/// proven. Returns the number of records.
fn audit_frames(store: &Store) -> usize {
    let mut records = 0;
    let mut frames = 0;
    for (a, author) in store.authors.iter().enumerate() {
        frames += author.frames.len();
        let keys: Vec<_> = author.frames.iter().map(|&f| store.frames[f as usize].key()).collect();
        assert!(keys.is_sorted_by(|a, b| a < b), "frames are sorted");
        for (at, &frame) in author.frames.iter().enumerate() {
            let state = &store.frames[frame as usize];
            let count = usize::from(state.header.fields.count);
            assert_eq!(state.header.fields.author, *author.id());
            let newest = at + NEWEST >= author.frames.len();
            assert!(
                newest || state.live_count() > 0,
                "only the newest eight may have no live records"
            );
            let tree = store.tree_of(frame);
            if let Some(tree) = tree.as_deref() {
                assert_eq!(tree.last(), Some(&state.header.fields.root));
                assert_eq!(tree, merkle::tree(&tree[..count]));
            }
            if let Some(tree) = state.tree() {
                let paths = state.live_count() * merkle::siblings(0, count);
                assert!(paths >= tree.len(), "the tree is kept while it is smaller than the paths");
            }
            for ix in state.live() {
                let e = &store.entries[ix as usize];
                assert_eq!((e.author as usize, e.frame), (a, frame));
                assert!(store.age(e) >= author.floor(), "records are above the floor");
                assert!(
                    count == 1 || e.path.is_some() || tree.is_some(),
                    "the record can be proven"
                );
                records += 1;
            }
        }
    }
    assert_eq!(store.frames.len(), frames, "all frames are referenced");
    records
}

fn audit_heads_and_markers(store: &Store, records: usize) {
    let mut expected = records;
    for (a, author) in store.authors.iter().enumerate() {
        if author.is_vacant() {
            continue;
        }
        let head = store.entry_at(author.id(), Slot::HEAD);
        assert_eq!(head.is_some(), !author.frames.is_empty(), "an author with frames has a HEAD");
        if let Some(head) = head {
            let e = &store.entries[head as usize];
            let header = store.head(author.id()).unwrap();
            assert_eq!(Some(&e.frame), author.frames.last(), "HEAD is the newest header");
            assert_eq!(e.id, header.id(&store.settings.mesh));
            assert_eq!(author.floor(), header.fields.floor);
        }
        let markers = store.entries.iter().filter(|(_, e)| e.author == a as u32 && e.is_marker());
        let convictions = author.proofs().count();
        let wanted = if author.identity_convicted() { 1 } else { convictions };
        assert_eq!(
            markers.count(),
            wanted,
            "one entry for each incarnation, or one for the identity"
        );
        let live =
            author.frames.iter().map(|&f| store.frames[f as usize].header.fields.incarnation);
        assert!(live.into_iter().all(|i| author.refuses(i).is_none()), "no frame is convicted");
        expected += usize::from(head.is_some()) + wanted;
    }
    assert_eq!(store.len(), expected + store.denials().count(), "all entries are referenced");
}

/// Asserts that the index gives the same answers as a search through all entries.
fn audit_index(store: &Store) {
    let mut by_key: BTreeMap<(ValueKind, Vec<u8>), BTreeSet<EntryIx>> = BTreeMap::new();
    for (ix, e) in &store.entries {
        if !e.is_marker() {
            let id = *store.authors[e.author as usize].id();
            assert_eq!(
                store.entries_in(&id, e.slot_id())[usize::from(e.is_second)],
                Some(ix as EntryIx)
            );
            assert!(store.entry_in(&id, e.slot_id()).is_some(), "a second record has a first");
        }
        if let Some((kind, key)) = e.key() {
            by_key.entry((kind, key.to_vec())).or_default().insert(ix as EntryIx);
        }
    }
    for ((kind, key), expected) in &by_key {
        let found = store.entries_of(*kind, key);
        assert_eq!(found.len(), expected.len(), "the index lists each entry once");
        assert_eq!(&found.into_iter().collect::<BTreeSet<_>>(), expected);
    }
    let there = store.authors.iter().enumerate().filter(|(_, author)| !author.is_vacant());
    assert_eq!(there.clone().count(), store.author_count());
    for (a, author) in there {
        assert_eq!(store.find_author(author.id()), Some(a as u32));
        let by_author = |ix: &EntryIx| {
            let e = &store.entries[*ix as usize];
            e.author == a as u32 && !e.is_marker()
        };
        let expected: BTreeSet<EntryIx> = store.all_entries().filter(by_author).collect();
        let found = store.entries_by(author.id());
        assert_eq!(found.len(), expected.len());
        assert_eq!(found.into_iter().collect::<BTreeSet<_>>(), expected);
    }
}

/// Asserts that the root and the tree match the entries.
fn audit_digests(store: &mut Store) {
    assert_eq!(store.root(), root_of(&store.entries), "the root matches the entries");
    if let Some(index) = &store.index {
        index.pages.check(&store.entries);
    }
    let mut expected: Vec<Item> = Vec::new();
    let mut children = [Summary::default(); 16];
    for (ix, e) in &store.entries {
        let at = e.position(&store.authors);
        let tag = crate::digest::tag(&e.id);
        children[usize::from(at.nibble(0))] += Summary::one(tag);
        let listed = (at, (tag >> 64) as u64);
        expected.push(Item { listed, entry: ix as EntryIx, len: e.bytes().len() });
    }
    expected.sort_unstable_by_key(|item| (item.listed, item.entry));
    assert_eq!(store.items(Prefix::ROOT).collect::<Vec<_>>(), expected);
    assert_eq!(store.children(Prefix::ROOT), children);
}
