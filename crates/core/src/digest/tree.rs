//! A radix-16 tree over [`Position`] that finds the difference between two sets. Each subtree has
//! the sum of its tags and the number of its items. Two nodes compare the 16 children of a prefix,
//! descend where they differ, and finally list the items.
//!
//! A set of up to 32 items is one sorted list. A longer list becomes a node with 16 children, and a
//! subtree with only 16 items becomes a list again. A list can hold a whole page of 16 slots
//! and others, so that an attacker cannot make the tree deep with one or two records beside a page.
//!
//! ```text
//!   up to 32 items:  [e e e]              above:  node { sum, count, link } x 16
//!                                                   |         |
//!                                                 [e e]     node { .. } x 16   depth 0..=15
//! ```
//!
//! A change walks down once and updates the sums on its way. Positions with long common prefixes
//! make the tree at most 16 nodes deep; the lists below can have any length.

use super::nodes::Nodes;
use super::{Id, Position, Prefix, Summary, tag};

/// The maximum number of items of a list above the deepest level.
pub(super) const SPLIT_ABOVE: usize = 32;
/// A subtree with this number of items becomes a list.
pub(super) const MERGE_AT: u32 = 16;

#[derive(Clone, Copy, Debug)]
pub(super) struct Entry {
    pub(super) tag: u128,
    pub(super) at: Position,
    pub(super) item: u32,
}

/// A set of items. Each has a position, an id, and a number that the caller chooses.
#[derive(Clone, Debug)]
pub(crate) struct Tree(Shape);

#[derive(Clone, Debug)]
enum Shape {
    Flat(Bucket),
    Deep(Box<Nodes>),
}

impl Default for Tree {
    fn default() -> Self {
        Tree(Shape::Flat(Bucket::default()))
    }
}

impl Tree {
    /// Adds the item with `id` at `at`. The caller knows it as `item`.
    pub(crate) fn insert(&mut self, at: Position, id: &Id, item: u32) {
        let entry = Entry { tag: tag(id), at, item };
        match &mut self.0 {
            Shape::Flat(bucket) if bucket.len() < SPLIT_ABOVE => bucket.insert(entry),
            Shape::Flat(bucket) => {
                bucket.insert(entry);
                self.0 = Shape::Deep(Box::new(Nodes::of(bucket)));
            }
            Shape::Deep(nodes) => nodes.insert(entry),
        }
    }

    /// Removes the item with `id` at `at` and returns its number; `None` if there is none.
    pub(crate) fn remove(&mut self, at: Position, id: &Id) -> Option<u32> {
        let nodes = match &mut self.0 {
            Shape::Flat(bucket) => return bucket.remove(at, tag(id)).map(|entry| entry.item),
            Shape::Deep(nodes) => nodes,
        };
        let item = nodes.remove(at, tag(id))?;
        if nodes.total().count <= MERGE_AT {
            self.0 = Shape::Flat(nodes.flatten());
        }
        Some(item)
    }

    /// Replaces the id `old` of an item at `at` by `new`. Returns false if there is no such item.
    pub(crate) fn replace(&mut self, at: Position, old: &Id, new: &Id) -> bool {
        match &mut self.0 {
            Shape::Flat(bucket) => bucket.replace(at, tag(old), tag(new)),
            Shape::Deep(nodes) => nodes.replace(at, tag(old), tag(new)),
        }
    }

    /// The summary of the items under `prefix`.
    #[cfg(test)]
    pub(crate) fn summary(&self, prefix: Prefix) -> Summary {
        match &self.0 {
            Shape::Flat(bucket) => bucket.summary(prefix),
            Shape::Deep(nodes) => nodes.summary(prefix),
        }
    }

    /// The summaries of the children of `prefix`. A prefix with 16 nibbles has 16 empty ones.
    #[must_use]
    pub(crate) fn children(&self, prefix: Prefix) -> [Summary; 16] {
        match &self.0 {
            Shape::Flat(bucket) => bucket.children(prefix),
            Shape::Deep(nodes) => nodes.children(prefix),
        }
    }

    /// The items under `prefix` in ascending order: position, upper half of the tag, and number.
    /// The iterator is lazy.
    pub(crate) fn items(&self, prefix: Prefix) -> impl Iterator<Item = (Position, u64, u32)> {
        let (flat, deep) = match &self.0 {
            Shape::Flat(bucket) => (Some(bucket), None),
            Shape::Deep(nodes) => (None, Some(nodes)),
        };
        let below = deep.into_iter().flat_map(move |nodes| nodes.buckets(prefix));
        let entries = flat.into_iter().chain(below).flat_map(move |bucket| bucket.within(prefix));
        entries.map(|entry| (entry.at, (entry.tag >> 64) as u64, entry.item))
    }

    /// The number of items.
    #[cfg(test)]
    pub(crate) fn len(&self) -> usize {
        match &self.0 {
            Shape::Flat(bucket) => bucket.len(),
            Shape::Deep(nodes) => nodes.total().count as usize,
        }
    }

    /// Whether there are no items.
    #[cfg(test)]
    pub(crate) fn is_empty(&self) -> bool {
        self.len() == 0
    }
}

/// A list that is sorted by position and tag.
#[derive(Clone, Debug, Default)]
pub(super) struct Bucket(Vec<Entry>);

impl Bucket {
    pub(super) fn of_sorted(entries: &[Entry]) -> Self {
        Bucket(entries.to_vec())
    }

    pub(super) fn len(&self) -> usize {
        self.0.len()
    }

    pub(super) fn entries(&self) -> &[Entry] {
        &self.0
    }

    /// The index of `(at, tag)`, or where to insert it.
    fn search(&self, at: Position, tag: u128) -> Result<usize, usize> {
        let i = self.0.partition_point(|e| (e.at, e.tag) < (at, tag));
        match self.0.get(i) {
            Some(e) if e.at == at && e.tag == tag => Ok(i),
            _ => Err(i),
        }
    }

    pub(super) fn insert(&mut self, entry: Entry) {
        let (Ok(i) | Err(i)) = self.search(entry.at, entry.tag);
        if self.0.len() < 4 {
            self.0.reserve_exact(1);
        }
        self.0.insert(i, entry);
    }

    pub(super) fn remove(&mut self, at: Position, tag: u128) -> Option<Entry> {
        let i = self.search(at, tag).ok()?;
        let entry = self.0.remove(i);
        if self.0.is_empty() {
            self.0 = Vec::new();
        }
        Some(entry)
    }

    pub(super) fn replace(&mut self, at: Position, old: u128, new: u128) -> bool {
        let Ok(from) = self.search(at, old) else { return false };
        // The order can change only among items with the same position, and usually there is one.
        let (Ok(to) | Err(to)) = self.search(at, new);
        self.0[from].tag = new;
        if to > from + 1 {
            self.0[from..to].rotate_left(1);
        } else if to < from {
            self.0[to..=from].rotate_right(1);
        }
        true
    }

    fn within(&self, prefix: Prefix) -> &[Entry] {
        let start = self.0.partition_point(|e| e.at < prefix.first());
        let inside = &self.0[start..];
        &inside[..inside.partition_point(|e| prefix.contains(e.at))]
    }

    pub(super) fn summary(&self, prefix: Prefix) -> Summary {
        let mut all = Summary::default();
        self.within(prefix).iter().for_each(|e| all += Summary::one(e.tag));
        all
    }

    pub(super) fn children(&self, prefix: Prefix) -> [Summary; 16] {
        let mut children = [Summary::default(); 16];
        if prefix.depth() < Prefix::MAX_DEPTH {
            for e in self.within(prefix) {
                children[usize::from(e.at.nibble(prefix.depth()))] += Summary::one(e.tag);
            }
        }
        children
    }
}

#[cfg(test)]
impl Tree {
    fn check_shape(&self) {
        assert!(size_of::<Entry>() <= 32 && size_of::<Tree>() <= 32);
        match &self.0 {
            Shape::Flat(bucket) => assert!(bucket.len() <= SPLIT_ABOVE),
            Shape::Deep(nodes) => {
                assert!(nodes.total().count > MERGE_AT);
                nodes.check_shape();
            }
        }
    }
}

#[cfg(test)]
#[path = "tree_tests.rs"]
mod tests;
