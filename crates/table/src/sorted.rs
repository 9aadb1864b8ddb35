//! A sorted map and a sorted set for the indexes of tasks (ADR 0119). Their entries lie in chunks,
//! which clones share until they change them. So a snapshot of a million tasks costs no copy, and
//! an entry takes little more than its own size, where a B-tree takes up to twice that.

use std::fmt;
use std::ops::{Bound, RangeBounds};
use std::sync::Arc;

type Chunk<K, V> = Arc<Vec<(K, V)>>;

/// The most entries of a chunk, and by how many its capacity grows.
const CHUNK: usize = 256;
const GROWTH: usize = 16;

#[derive(Clone)]
pub(crate) struct SortedMap<K, V> {
    /// Each with its first key. None is empty.
    chunks: Vec<(K, Chunk<K, V>)>,
    len: usize,
}

impl<K, V> Default for SortedMap<K, V> {
    fn default() -> Self {
        SortedMap { chunks: Vec::new(), len: 0 }
    }
}

impl<K: Clone + Ord, V: Clone> SortedMap<K, V> {
    pub(crate) const fn len(&self) -> usize {
        self.len
    }

    pub(crate) const fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// The chunk in which `key` belongs, and its position there or where it would be inserted.
    fn search(&self, key: &K) -> (usize, Result<usize, usize>) {
        let chunk = self.chunks.partition_point(|(first, _)| first <= key).saturating_sub(1);
        let entries = self.chunks.get(chunk).map_or(&[][..], |(_, entries)| entries);
        (chunk, entries.binary_search_by(|(other, _)| other.cmp(key)))
    }

    pub(crate) fn get(&self, key: &K) -> Option<&V> {
        let (chunk, Ok(at)) = self.search(key) else { return None };
        let (_, entries) = &self.chunks[chunk];
        Some(&entries[at].1)
    }

    pub(crate) fn get_mut(&mut self, key: &K) -> Option<&mut V> {
        let (chunk, Ok(at)) = self.search(key) else { return None };
        let (_, entries) = &mut self.chunks[chunk];
        Some(&mut Arc::make_mut(entries)[at].1)
    }

    pub(crate) fn insert(&mut self, key: K, value: V) {
        let (chunk, at) = match self.search(&key) {
            (chunk, Ok(at)) => {
                let (_, entries) = &mut self.chunks[chunk];
                Arc::make_mut(entries)[at].1 = value;
                return;
            }
            (chunk, Err(at)) => (chunk, at),
        };
        self.len += 1;

        // Ascending keys leave full chunks behind.
        if self.chunks.is_empty() || (at == CHUNK && chunk + 1 == self.chunks.len()) {
            self.chunks.push((key.clone(), Arc::new(vec![(key, value)])));
            return;
        }

        let (first, entries) = &mut self.chunks[chunk];
        let entries = Arc::make_mut(entries);
        if entries.len() == entries.capacity() {
            // By itself, the vector would double its capacity.
            entries.reserve_exact(entries.len().min(GROWTH));
        }
        entries.insert(at, (key, value));
        first.clone_from(&entries[0].0);

        if entries.len() > CHUNK {
            let upper = entries.split_off(CHUNK / 2);
            shrink(entries);
            self.chunks.insert(chunk + 1, (upper[0].0.clone(), Arc::new(upper)));
        }
    }

    pub(crate) fn remove(&mut self, key: &K) -> Option<V> {
        let (chunk, Ok(at)) = self.search(key) else { return None };
        self.len -= 1;

        let (first, entries) = &mut self.chunks[chunk];
        let entries = Arc::make_mut(entries);
        let (_, value) = entries.remove(at);
        if entries.is_empty() {
            self.chunks.remove(chunk);
            return Some(value);
        }
        first.clone_from(&entries[0].0);

        if entries.capacity() > entries.len() * 3 / 2 + GROWTH {
            shrink(entries);
        }
        self.join_if_small(chunk);
        self.join_if_small(chunk.saturating_sub(1));
        Some(value)
    }

    /// Appends the next chunk to this one, if both together fill at most half of one.
    fn join_if_small(&mut self, chunk: usize) {
        if let Some([(_, lower), (_, upper)]) = self.chunks.get_mut(chunk..chunk + 2)
            && lower.len() + upper.len() <= CHUNK / 2
        {
            *lower = Arc::new([&lower[..], &upper[..]].concat());
            self.chunks.remove(chunk + 1);
        }
    }

    pub(crate) fn first_key(&self) -> Option<&K> {
        self.chunks.first().map(|(first, _)| first)
    }

    pub(crate) fn last_key(&self) -> Option<&K> {
        let (_, entries) = self.chunks.last()?;
        entries.last().map(|(key, _)| key)
    }

    /// The chunk, and the position in it, at which the keys from `key` on begin.
    fn position_before(&self, key: &K) -> (usize, usize) {
        let (chunk, Ok(at) | Err(at)) = self.search(key);
        (chunk, at)
    }

    /// The chunk, and the position in it, at which the keys above `key` begin.
    fn position_after(&self, key: &K) -> (usize, usize) {
        match self.search(key) {
            (chunk, Ok(at)) => (chunk, at + 1),
            (chunk, Err(at)) => (chunk, at),
        }
    }

    pub(crate) fn range<R: RangeBounds<K>>(
        &self,
        range: R,
    ) -> impl DoubleEndedIterator<Item = &(K, V)> + use<'_, K, V, R> {
        let (first_chunk, start) = match range.start_bound() {
            Bound::Included(key) => self.position_before(key),
            Bound::Excluded(key) => self.position_after(key),
            Bound::Unbounded => (0, 0),
        };
        let (last_chunk, end) = match range.end_bound() {
            Bound::Included(key) => self.position_after(key),
            Bound::Excluded(key) => self.position_before(key),
            Bound::Unbounded => (self.chunks.len(), 0),
        };

        (first_chunk..self.chunks.len().min(last_chunk + 1)).flat_map(move |chunk| {
            let (_, entries) = &self.chunks[chunk];
            let from = if chunk == first_chunk { start } else { 0 };
            let to = if chunk == last_chunk { end } else { entries.len() };
            entries.get(from..to).unwrap_or_default()
        })
    }

    pub(crate) fn iter(&self) -> impl DoubleEndedIterator<Item = &(K, V)> {
        self.chunks.iter().flat_map(|(_, entries)| entries.iter())
    }

    pub(crate) fn into_entries(self) -> impl Iterator<Item = (K, V)> {
        self.chunks.into_iter().flat_map(|(_, entries)| Arc::unwrap_or_clone(entries))
    }
}

/// Copies the entries, because an allocator may shrink a block in place and keep all of it.
fn shrink<T>(entries: &mut Vec<T>) {
    let mut smaller = Vec::with_capacity(entries.len() + GROWTH);
    smaller.append(entries);
    *entries = smaller;
}

impl<K: Clone + Ord + fmt::Debug, V: Clone + fmt::Debug> fmt::Debug for SortedMap<K, V> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.iter()).finish()
    }
}

pub(crate) type SortedSet<K> = SortedMap<K, ()>;

impl<K: Clone + Ord> SortedSet<K> {
    /// Adds `key`, or removes it.
    pub(crate) fn set(&mut self, key: K, is_in: bool) {
        if is_in {
            self.insert(key, ());
        } else {
            self.remove(&key);
        }
    }

    pub(crate) fn contains(&self, key: &K) -> bool {
        self.get(key).is_some()
    }

    pub(crate) fn keys_in<R: RangeBounds<K>>(
        &self,
        range: R,
    ) -> impl DoubleEndedIterator<Item = K> + use<'_, K, R> {
        self.range(range).map(|(key, ())| key.clone())
    }

    pub(crate) fn keys(&self) -> impl DoubleEndedIterator<Item = K> {
        self.iter().map(|(key, ())| key.clone())
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(48))]

        #[test]
        fn it_behaves_like_a_b_tree_and_a_clone_does_not_change(
            runs in vec((any::<bool>(), 0..1_500_u32, 0..600_u32, 1..4_usize), 0..24),
        ) {
            let mut map = SortedMap::default();
            let mut model = BTreeMap::new();
            for (run, (inserts, from, len, step)) in runs.into_iter().enumerate() {
                let (clone, before) = (map.clone(), model.clone());
                for key in (from..from + len).step_by(step) {
                    if inserts {
                        map.insert(key, run);
                        model.insert(key, run);
                    } else {
                        prop_assert_eq!(map.remove(&key), model.remove(&key));
                    }
                }
                prop_assert!(clone.into_entries().eq(before));
                prop_assert_eq!(map.len(), model.len());
                prop_assert_eq!(map.first_key(), model.keys().next());
                prop_assert_eq!(map.last_key(), model.keys().next_back());
                let range = (Bound::Excluded(from / 2), Bound::Included(from + len));
                let backwards = map.range(range).rev().map(|(k, v)| (k, v));
                prop_assert!(backwards.eq(model.range(range).rev()));
                prop_assert!(map.range(from..).map(|(k, v)| (k, v)).eq(model.range(from..)));
                prop_assert!(map.range(..from).map(|(k, v)| (k, v)).eq(model.range(..from)));
            }
        }
    }
}
