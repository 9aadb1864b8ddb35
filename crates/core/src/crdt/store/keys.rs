//! The index by hash of key and member, so that a write to a large set reads only that member's
//! records.

use core::hash::{BuildHasher as _, Hasher as _};
use core::ops::RangeInclusive;
use std::collections::BTreeSet;

use foldhash::fast::FixedState;
use hashbrown::HashMap;

use super::listing::SortedKeys;
use super::{EntryIx, NodeId, Store, Subject, ValueKind, is_deletion};

/// The member hash of a record that applies to a whole value.
const WHOLE: u32 = 0;

#[derive(Default)]
pub(super) struct Keys {
    /// One entry of a whole value for each hash of a key. Most keys have no other. Hashes can
    /// collide, so a lookup compares the subjects as well.
    plain: HashMap<u32, EntryIx, FixedState>,
    /// The other entries that a view shows, each with the hashes of its key and its member. In a
    /// hash table, many records of one key would make each other slow.
    further: BTreeSet<(u32, u32, EntryIx)>,
    pub(super) sorted: SortedKeys,
}

/// The hashes of the key and the member. No member has the hash [`WHOLE`].
fn hashes(subject: Subject<'_>, seed: u64) -> (u32, u32) {
    let key = hash(subject.kind, subject.key, seed);
    let member = match subject.member {
        Some(member) => hash(subject.kind, member, seed).max(WHOLE + 1),
        None => WHOLE,
    };
    (key, member)
}

fn hash(kind: ValueKind, bytes: &[u8], seed: u64) -> u32 {
    let mut hasher = FixedState::with_seed(seed).build_hasher();
    hasher.write_u8(kind as u8);
    hasher.write(bytes);
    hasher.finish() as u32
}

impl Keys {
    fn range(&self, key: u32, members: RangeInclusive<u32>) -> impl Iterator<Item = EntryIx> {
        let plain = if members.contains(&WHOLE) { self.plain.get(&key).copied() } else { None };
        let range = (key, *members.start(), 0)..=(key, *members.end(), EntryIx::MAX);
        plain.into_iter().chain(self.further.range(range).map(|&(.., ix)| ix))
    }

    fn insert(&mut self, key: u32, member: u32, ix: EntryIx) {
        if member != WHOLE || *self.plain.entry(key).or_insert(ix) != ix {
            self.further.insert((key, member, ix));
        }
    }

    fn remove(&mut self, key: u32, member: u32, ix: EntryIx) {
        if self.plain.get(&key) == Some(&ix) {
            self.plain.remove(&key);
        } else {
            self.further.remove(&(key, member, ix));
        }
    }

    /// All entries of the keys that have further ones, sorted by their hashes.
    fn of_shared_keys(&self) -> Vec<(u32, u32, EntryIx)> {
        let mut all = Vec::from_iter(self.further.iter().copied());
        let keys = BTreeSet::from_iter(all.iter().map(|&(key, ..)| key));
        for key in keys {
            all.extend(self.plain.get(&key).map(|&ix| (key, WHOLE, ix)));
        }
        all.sort_unstable();
        all
    }
}

impl Store {
    pub(super) fn link_key(&mut self, ix: EntryIx) {
        let Some(index) = &mut self.index else { return };
        let Some(subject) = self.entries[ix as usize].subject() else { return };

        let (key, member) = hashes(subject, self.hash_seed);
        index.keys.insert(key, member, ix);
        index.keys.sorted.insert(subject.kind, subject.key);
    }

    pub(super) fn unlink_key(&mut self, ix: EntryIx) {
        self.revive_key(ix);
        let Some(index) = &mut self.index else { return };
        let Some(subject) = self.entries[ix as usize].subject() else { return };

        let (key, member) = hashes(subject, self.hash_seed);
        index.keys.remove(key, member, ix);

        // Unless hashes collide, the first entry decides whether the key is still in use.
        for other in index.keys.range(key, WHOLE..=u32::MAX) {
            if self.entries[other as usize].key() == Some((subject.kind, subject.key)) {
                return;
            }
        }

        index.keys.sorted.remove(subject.kind, subject.key);
    }

    pub(super) fn entries_of(&self, kind: ValueKind, key: &[u8]) -> Vec<EntryIx> {
        self.entries_about(Subject { kind, key, member: None }).collect()
    }

    /// The entries that matter for `subject`. For a member of a set, these are its records and the
    /// deletions of the whole set.
    pub(crate) fn entries_about(&self, subject: Subject<'_>) -> impl Iterator<Item = EntryIx> {
        self.stored_about(subject).filter(|&ix| self.counts(ix))
    }

    /// Like [`Store::entries_about`], but includes the records that the view ignores.
    pub(crate) fn stored_about(&self, subject: Subject<'_>) -> impl Iterator<Item = EntryIx> {
        let (key, member) = hashes(subject, self.hash_seed);
        let member_range = match (subject.kind, member) {
            (ValueKind::Set, WHOLE) => Some(WHOLE + 1..=u32::MAX),
            (ValueKind::Set, _) => Some(member..=member),
            _ => None,
        };

        // One of the two sources is empty. Chaining them gives both cases one iterator type.
        let indexed = self.index.iter().flat_map(move |index| {
            let ranges = core::iter::once(WHOLE..=WHOLE).chain(member_range.clone());
            ranges.flat_map(move |members| index.keys.range(key, members))
        });
        let unindexed = if self.index.is_none() { Some(self.all_entries()) } else { None };

        indexed.chain(unindexed.into_iter().flatten()).filter(move |&ix| {
            self.entries[ix as usize].subject().is_some_and(|other| subject.is_affected_by(&other))
        })
    }

    /// Whether a view may change when this record is replaced by one of another key. Removing a
    /// deletion changes nothing unless there are other records that it may hide.
    pub(super) fn affects_view(&self, ix: EntryIx) -> bool {
        let entry = &self.entries[ix as usize];
        let Some(subject) = entry.subject() else { return false };
        if !self.allows(entry.author, Some(subject.key)) {
            return false;
        }

        !is_deletion(entry.bytes()) || self.entries_about(subject).any(|other| other != ix)
    }

    /// The entries of `author` that share their subject with another record, and so may hide it or
    /// be hidden. Most records share it with none, and are not read.
    pub(crate) fn contested(&self, author: &NodeId) -> Vec<EntryIx> {
        let Some(number) = self.find_author(author) else { return Vec::new() };
        let Some(index) = &self.index else { return self.entries_by(author) };

        let by_hash = index.keys.of_shared_keys();
        let mut contested = Vec::new();
        for same_key in by_hash.chunk_by(|a, b| a.0 == b.0) {
            if same_key.len() == 1 {
                continue;
            }

            // A record of the whole value sorts first, and affects the records of every member.
            let has_whole = same_key[0].1 == WHOLE;
            for same_member in same_key.chunk_by(|a, b| a.1 == b.1) {
                if has_whole || same_member.len() > 1 {
                    contested.extend(same_member.iter().map(|&(.., ix)| ix));
                }
            }
        }

        contested.retain(|&ix| self.entries[ix as usize].author == number);
        contested
    }
}
