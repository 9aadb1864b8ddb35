//! The members that may be selected. This is a permutation of the shared list of all members, with
//! the excluded ones swapped to its end, so that a random draw takes O(1). Only the swaps are
//! stored, because the nodes of a simulation share the list. An *index* is a position in the
//! permutation, and a *place* one in the shared list.
//!
//! ```text
//!   members (shared)   a b c d e f        c is excluded: index 2 -> place 5, index 5 -> place 2
//!   by index           a b f d e | c      indexes 0 to 4 are eligible
//! ```

use foldhash::fast::FixedState;
use hashbrown::HashMap;

/// The permutation from indexes to places.
#[derive(Clone, Debug, Default)]
pub(super) struct Eligible {
    /// The place in the list of each index, where they differ.
    places: HashMap<usize, usize, FixedState>,
    /// The inverse.
    indexes: HashMap<usize, usize, FixedState>,
    excluded: usize,
    /// A Bloom filter with one hash (the low bits of the index) in front of `places`, which saves
    /// most look-ups. At most one bit in sixteen is set.
    touched: Vec<u64>,
}

/// Bits of the filter for each moved index.
const BITS_EACH: usize = 16;

impl Eligible {
    /// How many members are excluded.
    pub(super) fn excluded(&self) -> usize {
        self.excluded
    }

    /// The place of the member at `index`.
    #[inline]
    pub(super) fn place(&self, index: usize) -> usize {
        if !self.may_have_moved(index) {
            return index;
        }
        self.places.get(&index).copied().unwrap_or(index)
    }

    #[inline]
    fn may_have_moved(&self, index: usize) -> bool {
        let last = self.touched.len().wrapping_sub(1);
        let word = self.touched.get((index / 64) & last);
        word.is_some_and(|word| word & (1 << (index % 64)) != 0)
    }

    fn note_moved(&mut self, index: usize) {
        if self.places.len() * BITS_EACH > self.touched.len() * 64 {
            let words = (self.places.len() * 2 * BITS_EACH / 64).next_power_of_two();
            self.touched = vec![0; words];
            for moved in self.places.keys() {
                self.touched[(moved / 64) & (words - 1)] |= 1 << (moved % 64);
            }
        }
        let last = self.touched.len() - 1;
        self.touched[(index / 64) & last] |= 1 << (index % 64);
    }

    fn index(&self, place: usize) -> usize {
        self.indexes.get(&place).copied().unwrap_or(place)
    }

    /// Excludes the eligible member at `place`; the list has `len` members.
    pub(super) fn exclude(&mut self, place: usize, len: usize) {
        let last = len - self.excluded - 1;
        assert!(self.index(place) <= last, "it was eligible");
        self.swap(self.index(place), last);
        self.excluded += 1;
    }

    /// Makes the excluded member at `place` eligible again; the list has `len` members.
    pub(super) fn include(&mut self, place: usize, len: usize) {
        let first_excluded = len - self.excluded;
        assert!(self.index(place) >= first_excluded, "it was excluded");
        self.swap(self.index(place), first_excluded);
        self.excluded -= 1;
        self.clear_if_all_eligible();
    }

    /// A member was appended to the list, at `place`: it is eligible.
    pub(super) fn appended(&mut self, place: usize) {
        if self.excluded > 0 {
            self.swap(place, place - self.excluded);
        }
    }

    /// Mirrors a `swap_remove(place)` that is about to happen on the list of `len` members.
    pub(super) fn swap_removed(&mut self, place: usize, len: usize) {
        if self.excluded == 0 {
            return;
        }
        // Move it to the end of the eligible ones first, then to the very end.
        let eligible = len - self.excluded;
        if self.index(place) < eligible {
            self.swap(self.index(place), eligible - 1);
        } else {
            self.excluded -= 1;
        }
        self.swap(self.index(place), len - 1);
        // Drop the last index, and redirect the one that pointed at the last place.
        let index_of_last = self.index(len - 1);
        self.places.remove(&(len - 1));
        self.indexes.remove(&(len - 1));
        if index_of_last != len - 1 {
            self.link(index_of_last, place);
        }
        self.clear_if_all_eligible();
    }

    fn swap(&mut self, a: usize, b: usize) {
        let place_a = self.place(a);
        let place_b = self.place(b);
        self.link(a, place_b);
        self.link(b, place_a);
    }

    fn link(&mut self, index: usize, place: usize) {
        if index == place {
            self.places.remove(&index);
            self.indexes.remove(&place);
        } else {
            self.places.insert(index, place);
            self.note_moved(index);
            self.indexes.insert(place, index);
        }
    }

    /// If nobody is excluded, the order does not matter.
    fn clear_if_all_eligible(&mut self) {
        if self.excluded == 0 {
            self.touched = Vec::new();
            self.places.clear();
            self.indexes.clear();
        }
    }
}
