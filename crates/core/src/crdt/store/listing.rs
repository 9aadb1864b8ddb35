//! Lists keys in order. Deleted and expired keys keep their records, for as long as a member is
//! offline or their slots are not needed. So the keys that were found without a value move to a map
//! of their own, which a listing skips, until one of their records changes.

use core::ops::Bound::{self, Excluded, Included, Unbounded};
use std::collections::{BTreeMap, BTreeSet};

use super::{EntryIx, Store, Subject, ValueKind};
use crate::crdt::Key;
use crate::time::WallMs;

/// Keys, each with a [`bit`] for every type of which it has entries.
type KeyMap = BTreeMap<Box<[u8]>, u8>;

/// About how many records one call of [`Store::scan_keys`] reads, which takes a few milliseconds.
const READS_PER_SCAN: usize = 4_096;

/// Each key with records is in one of the two maps.
#[derive(Default)]
pub(super) struct SortedKeys {
    live: KeyMap,
    dead: KeyMap,
    /// The latest expiry among the dead keys. For a clock before that, they may have values.
    dead_from: WallMs,
}

const fn bit(kind: ValueKind) -> u8 {
    const { assert!(ValueKind::ALL.len() <= u8::BITS as usize) };
    1 << (kind as u8)
}

fn kinds_in(bits: u8) -> impl Iterator<Item = ValueKind> {
    ValueKind::ALL.into_iter().filter(move |kind| bits & bit(*kind) != 0)
}

fn range<'a>(prefix: &'a [u8], after: &'a [u8]) -> (Bound<&'a [u8]>, Bound<&'a [u8]>) {
    (if after < prefix { Included(prefix) } else { Excluded(after) }, Unbounded)
}

impl SortedKeys {
    pub(super) fn insert(&mut self, kind: ValueKind, key: &[u8]) {
        self.revive(key);
        *self.live.entry(key.into()).or_default() |= bit(kind);
    }

    pub(super) fn remove(&mut self, kind: ValueKind, key: &[u8]) {
        self.revive(key);
        if let Some(bits) = self.live.get_mut(key) {
            *bits &= !bit(kind);
            if *bits == 0 {
                self.live.remove(key);
            }
        }
    }

    fn revive(&mut self, key: &[u8]) {
        if let Some((key, bits)) = self.dead.remove_entry(key) {
            self.live.insert(key, bits);
        }
    }

    /// The keys that have a value at `at` or later, and perhaps others. `None` stands for all keys.
    fn after<'a>(
        &'a self,
        prefix: &'a [u8],
        after: &'a [u8],
        at: Option<WallMs>,
    ) -> impl Iterator<Item = (&'a [u8], ValueKind)> {
        let skips_dead = at.is_some_and(|at| at >= self.dead_from);
        let mut live = self.live.range::<[u8], _>(range(prefix, after)).peekable();
        let mut dead = self.dead.range::<[u8], _>(range(prefix, after)).peekable();

        let merged = core::iter::from_fn(move || {
            if skips_dead {
                return live.next();
            }
            dead.next_if(|it| live.peek().is_none_or(|next| it.0 < next.0)).or_else(|| live.next())
        });
        merged.flat_map(|(key, &bits)| kinds_in(bits).map(|kind| (&**key, kind)))
    }
}

impl Store {
    /// Lists the key of this entry again, because its value may have changed.
    #[inline]
    pub(super) fn revive_key(&mut self, ix: EntryIx) {
        let entry = &mut self.entries[ix as usize];
        if core::mem::take(&mut entry.has_dead_key)
            && let Some(index) = &mut self.index
            && let Some((_, key)) = entry.key()
        {
            index.keys.sorted.revive(key);
        }
    }

    /// Calls `visit` for the keys that begin with `prefix`, follow `after` and may have a value at
    /// `now`. It returns whether the key has one of that type, or `None` to end the scan. The work
    /// is bounded: if keys are left, this returns the one after which to go on.
    pub(crate) fn scan_keys(
        &mut self,
        (prefix, after): (&[u8], &[u8]),
        now: WallMs,
        visit: &mut dyn FnMut(&Store, &Key, ValueKind) -> Option<bool>,
    ) -> Option<Key> {
        // The clock was ahead when it found these keys expired.
        if let Some(index) = &mut self.index
            && now < index.keys.sorted.dead_from
        {
            let SortedKeys { live, dead, dead_from } = &mut index.keys.sorted;
            live.append(dead);
            *dead_from = WallMs(0);
        }

        let mut empty = Vec::new();
        let mut reads = 0;
        let mut last = None;
        let mut resume = None;
        for (key, kind) in self.sorted_keys(prefix, after, Some(now)) {
            if reads >= READS_PER_SCAN && last.as_ref() != Some(&key) {
                resume = last;
                break;
            }
            reads += self.stored_about(Subject { kind, key: key.as_bytes(), member: None }).count();

            let Some(has_value) = visit(self, &key, kind) else { break };
            if !has_value {
                empty.push(key.clone());
            }
            last = Some(key);
        }

        for key in empty {
            self.unlist_if_dead(&key, now);
        }
        resume
    }

    fn unlist_if_dead(&mut self, key: &Key, now: WallMs) {
        let Some(index) = &self.index else { return };
        let Some(&bits) = index.keys.sorted.live.get(key.as_bytes()) else { return };

        let mut entries = Vec::new();
        for kind in kinds_in(bits) {
            if self.read(kind, key, now).is_some() {
                return;
            }
            entries.extend(self.stored_about(Subject { kind, key: key.as_bytes(), member: None }));
        }

        let mut dead_from = WallMs(0);
        for ix in entries {
            if let Some(live) = self.live_record(ix)
                && live.record.expired(now)
            {
                let head = live.record.head;
                dead_from = dead_from.max(WallMs(head.hlc.wall().0 + u64::from(head.ttl_ds) * 100));
            }
            self.entries[ix as usize].has_dead_key = true;
        }

        let Some(index) = &mut self.index else { return };
        let sorted = &mut index.keys.sorted;
        sorted.dead.extend(sorted.live.remove_entry(key.as_bytes()));
        sorted.dead_from = sorted.dead_from.max(dead_from);
    }

    /// Like `keys_after`, but leaves out the keys that are known to be dead at `now`.
    pub fn live_keys_after<'a>(
        &'a self,
        prefix: &'a [u8],
        after: &'a [u8],
        now: WallMs,
    ) -> impl Iterator<Item = (Key, ValueKind)> {
        let stored = self.sorted_keys(prefix, after, Some(now));
        stored.filter(|(key, kind)| self.has_counting_record(*kind, key.as_bytes()))
    }

    /// The keys that begin with `prefix`, follow `after` and have records that the view reads, in
    /// order and with their types.
    pub(crate) fn keys_after<'a>(
        &'a self,
        prefix: &'a [u8],
        after: &'a [u8],
    ) -> impl Iterator<Item = (Key, ValueKind)> {
        let stored = self.stored_keys_after(prefix, after);
        stored.filter(|(key, kind)| self.has_counting_record(*kind, key.as_bytes()))
    }

    /// Like `keys_after`, but includes the keys that have only ignored records.
    pub fn stored_keys_after<'a>(
        &'a self,
        prefix: &'a [u8],
        after: &'a [u8],
    ) -> impl Iterator<Item = (Key, ValueKind)> {
        self.sorted_keys(prefix, after, None)
    }

    fn sorted_keys<'a>(
        &'a self,
        prefix: &'a [u8],
        after: &'a [u8],
        at: Option<WallMs>,
    ) -> impl Iterator<Item = (Key, ValueKind)> {
        let indexed = self.index.iter().flat_map(move |it| it.keys.sorted.after(prefix, after, at));

        let mut unindexed = BTreeSet::new();
        if self.index.is_none() {
            for (_, entry) in &self.entries {
                if let Some((kind, key)) = entry.key()
                    && key >= prefix
                    && key > after
                {
                    unindexed.insert((key, kind));
                }
            }
        }

        let wanted = indexed.chain(unindexed).take_while(move |(key, _)| key.starts_with(prefix));
        wanted.filter_map(|(key, kind)| Some((Key::try_from(key).ok()?, kind)))
    }
}
